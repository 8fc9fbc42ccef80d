//! Tracks the current members of a cluster, which can differ from the servers in mcomp.cfg after
//! servers were added, moved or removed.
//!
//! The client library maintains the member list. We keep a client, and mirror its list in a
//! `Config` for code that expects one.

use std::time::Duration;

use mcomp_client::admin::ServerStatus;
use mcomp_client::meta::ConsensusReport;
use mcomp_client::{Cluster, Error, Options};
use mcomp_config::Config;

use crate::health::can_vote;
use crate::process::{NoStatus, ProcessStatus};
use crate::topology::Topology;

/// A client for a cluster, together with a copy of the configuration that lists the cluster's
/// current members instead of the servers in mcomp.cfg.
#[derive(Clone, Debug)]
pub struct CurrentMembers {
    /// The configuration exactly as it was read from mcomp.cfg.
    listed: Config,
    config: Config,
    cluster: Cluster,
}

impl CurrentMembers {
    /// Asks the servers in mcomp.cfg for the current member list. If none of them replies, we fall
    /// back to the servers in mcomp.cfg.
    pub fn find(config: &Config) -> Result<CurrentMembers, Error> {
        let listed = CurrentMembers::listed(config, config.client().command_timeout)?;
        Ok(listed.refreshed().unwrap_or(listed))
    }

    /// Starts out with the servers in mcomp.cfg, without contacting them. `timeout` applies to each
    /// later request.
    pub fn listed(config: &Config, timeout: Duration) -> Result<CurrentMembers, Error> {
        let cluster = Cluster::with_options(Options {
            timeout,
            ..Options::for_command(config)
        })?;
        Ok(CurrentMembers::with_client(config, cluster))
    }

    /// Starts out with the member list that an existing client already knows.
    pub(crate) fn with_client(config: &Config, cluster: Cluster) -> CurrentMembers {
        CurrentMembers {
            listed: config.clone(),
            config: cluster.admin().config_with_servers(config),
            cluster,
        }
    }

    /// Returns the configuration from mcomp.cfg, with its servers replaced by the current members.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the client for the cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Refreshes the member list, and fetches the status of each member.
    pub fn request_statuses(&mut self) -> Vec<ProcessStatus<ServerStatus>> {
        let mut statuses = self.cluster.admin().statuses();
        if statuses.iter().any(Result::is_ok) {
            // Fetch the full member list, which also contains the zones and the addresses of the
            // snapshot processes. If that fails, we keep the old list.
            let _ = self.cluster.admin().renew_servers();
        }
        self.config = self.cluster.admin().config_with_servers(&self.listed);
        statuses.truncate(self.config.n() as usize);
        statuses.extend(
            (statuses.len() as u32..self.config.n()).map(|id| self.cluster.admin().status(id)),
        );
        let process = |(id, status): (u32, Result<ServerStatus, Error>)| ProcessStatus {
            id,
            address: self.cluster.admin().address(id),
            status: status.map_err(NoStatus::from),
        };
        (0..).zip(statuses).map(process).collect()
    }

    /// Fetches the servers' zones and the Raft voters. `servers` is the result of
    /// [`CurrentMembers::request_statuses`], which tells us which servers are worth asking.
    pub fn request_topology(&self, servers: &[ProcessStatus<ServerStatus>]) -> Topology {
        let listed = Topology::listed(&self.config);
        let Some((server, report)) = self.request_consensus(servers) else {
            return listed;
        };
        let members = self.cluster.admin().members_known_to(server).ok();
        listed.with_reports(members.as_ref(), Some(report))
    }

    /// Fetches the Raft status from the best-informed server that replies, and returns that
    /// server's ID with it.
    fn request_consensus(
        &self,
        servers: &[ProcessStatus<ServerStatus>],
    ) -> Option<(u32, ConsensusReport)> {
        let reachable: Vec<_> = servers
            .iter()
            .filter(|server| server.status.is_ok())
            .collect();
        let up_to_date = reachable
            .iter()
            .filter(|server| server.status.as_ref().is_ok_and(can_vote));
        let mut candidates = up_to_date.chain(reachable.first()).map(|server| server.id);
        let (asked, report) =
            candidates.find_map(|id| Some((id, self.cluster.admin().consensus(id).ok()?)))?;
        // Prefer the Raft leader's answer, because followers learn of a membership change later.
        if let Some(leader) = report.leader
            && leader != asked
            && reachable.iter().any(|server| server.id == leader)
            && let Ok(report) = self.cluster.admin().consensus(leader)
        {
            return Some((leader, report));
        }
        Some((asked, report))
    }

    /// Returns a copy that keeps the current member list, but uses the keys and settings of
    /// `listed`, a reloaded mcomp.cfg.
    pub(crate) fn reloaded(
        &self,
        listed: &Config,
        timeout: Duration,
    ) -> Result<CurrentMembers, Error> {
        let reloaded = CurrentMembers::listed(&listed.with_servers_of(&self.config), timeout)?;
        Ok(CurrentMembers {
            listed: listed.clone(),
            ..reloaded
        })
    }

    /// Fetches the member list, and returns an updated copy of `self` if the list has changed.
    /// Returns `None` if it is unchanged or the request fails.
    pub(crate) fn refreshed(&self) -> Option<CurrentMembers> {
        self.cluster.admin().renew_servers().ok()?;
        let config = self.cluster.admin().config_with_servers(&self.listed);
        (config.servers() != self.config.servers()).then(|| CurrentMembers {
            config,
            ..self.clone()
        })
    }
}
