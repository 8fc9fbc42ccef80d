//! The present servers of a cluster, with a client of them. The client keeps the list; this is its
//! copy as a configuration.

use std::time::Duration;

use mcomp_client::{Cluster, Error, Options, ServerStatus};
use mcomp_config::Config;

use crate::health::votes;
use crate::process::{NoStatus, ProcessStatus};
use crate::topology::Topology;

/// mcomp.cfg with the servers that a client knows.
#[derive(Clone, Debug)]
pub struct PresentServers {
    /// mcomp.cfg as it was read.
    listed: Config,
    config: Config,
    cluster: Cluster,
}

impl PresentServers {
    /// Asks the servers of mcomp.cfg for the list. Without a reply, the list is that of mcomp.cfg.
    pub fn find(config: &Config) -> Result<PresentServers, Error> {
        let listed = PresentServers::listed(config, config.client().timeout)?;
        Ok(listed.renewed().unwrap_or(listed))
    }

    /// Begins with the servers of mcomp.cfg, and sends nothing. `timeout` limits the wait for each
    /// later reply.
    pub fn listed(config: &Config, timeout: Duration) -> Result<PresentServers, Error> {
        let cluster = Cluster::with_options(Options {
            timeout,
            ..Options::from_config(config)
        })?;
        Ok(PresentServers::with_client(config, cluster))
    }

    /// Begins with the servers that an existing client knows.
    pub(crate) fn with_client(config: &Config, cluster: Cluster) -> PresentServers {
        PresentServers {
            listed: config.clone(),
            config: cluster.config_with_servers(config),
            cluster,
        }
    }

    /// mcomp.cfg with these servers.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Client of these servers.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Renews the list, and returns the status of each server on it.
    pub fn request_statuses(&mut self) -> Vec<ProcessStatus<ServerStatus>> {
        let mut statuses = self.cluster.statuses();
        if statuses.iter().any(Result::is_ok) {
            // The records also have the snapshot processes and the zones. Without a reply, the old
            // list stays.
            let _ = self.cluster.renew_servers();
        }
        self.config = self.cluster.config_with_servers(&self.listed);
        statuses.truncate(self.config.n() as usize);
        statuses.extend((statuses.len() as u32..self.config.n()).map(|id| self.cluster.status(id)));
        let process = |(id, status): (u32, Result<ServerStatus, Error>)| ProcessStatus {
            id,
            address: self.cluster.address(id),
            status: status.map_err(NoStatus::from),
        };
        (0..).zip(statuses).map(process).collect()
    }

    /// Asks for the zones and the voters. `servers` has the replies of
    /// [`PresentServers::request_statuses`].
    pub fn request_topology(&self, servers: &[ProcessStatus<ServerStatus>]) -> Topology {
        let listed = Topology::listed(&self.config);
        let replying = || servers.iter().filter(|server| server.status.is_ok());
        let following = replying().filter(|server| server.status.as_ref().is_ok_and(votes));
        let ask = |server: &ProcessStatus<ServerStatus>| {
            Some((server.id, self.cluster.consensus(server.id).ok()?))
        };
        let Some((asked, report)) = following.chain(replying().take(1)).find_map(ask) else {
            return listed;
        };
        // Other servers learn of a change after the leader.
        let leader =
            replying().find(|server| Some(server.id) == report.leader && server.id != asked);
        let (asked, report) = leader.and_then(ask).unwrap_or((asked, report));
        listed.with_reports(
            self.cluster.members_known_to(asked).ok().as_ref(),
            Some(report),
        )
    }

    /// The same servers, with the keys and settings of a reloaded mcomp.cfg.
    pub(crate) fn reloaded(
        &self,
        listed: &Config,
        timeout: Duration,
    ) -> Result<PresentServers, Error> {
        let reloaded = PresentServers::listed(&listed.with_servers_of(&self.config), timeout)?;
        Ok(PresentServers {
            listed: listed.clone(),
            ..reloaded
        })
    }

    /// Asks for the list, and returns it if it has changed.
    pub(crate) fn renewed(&self) -> Option<PresentServers> {
        self.cluster.renew_servers().ok()?;
        let config = self.cluster.config_with_servers(&self.listed);
        (config.servers() != self.config.servers()).then(|| PresentServers {
            config,
            ..self.clone()
        })
    }
}
