//! The present servers of a cluster: those of mcomp.cfg, and those that were added since it was written.
//!
//! A server that votes knows the added ones. They have no snapshot process here, because only mcomp.cfg has its address.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error, Options, ServerStatus};
use mcomp_config::{Config, HostPort};

use crate::health::votes;
use crate::process::{NoStatus, ProcessStatus};
use crate::topology::Topology;

/// List of the present servers, with a client of all of them. It never shrinks.
#[derive(Debug)]
pub struct PresentServers {
    /// mcomp.cfg as it was read.
    listed: Config,
    config: Config,
    cluster: Cluster,
    /// Time limit for the reply of a server.
    timeout: Duration,
}

/// The cluster has a server without a valid address.
#[derive(Debug, thiserror::Error)]
#[error("the address of server {server} is unknown: add the server to {}", path.display())]
pub struct UnknownAddress {
    server: u32,
    path: PathBuf,
}

impl PresentServers {
    /// Asks the servers of mcomp.cfg for the added ones. Without a reply, the list is that of mcomp.cfg.
    pub fn find(config: &Config) -> Result<PresentServers, Error> {
        let mut present = PresentServers::listed(config, config.client().timeout)?;
        present.request_statuses();
        Ok(present)
    }

    /// Begins with the servers of mcomp.cfg, and sends nothing. `timeout` limits the wait for each later reply.
    pub fn listed(config: &Config, timeout: Duration) -> Result<PresentServers, Error> {
        let cluster = Cluster::with_options(Options { timeout, ..Options::from_config(config) })?;
        Ok(PresentServers { timeout, ..PresentServers::with_client(config, cluster) })
    }

    /// Begins with the servers of mcomp.cfg, and with an existing client of them.
    pub(crate) fn with_client(config: &Config, cluster: Cluster) -> PresentServers {
        PresentServers { listed: config.clone(), config: config.clone(), cluster, timeout: config.client().timeout }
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
        let servers = request_from_servers(&self.cluster);
        let mut voters = servers.iter().filter(|server| server.status.as_ref().is_ok_and(votes));
        let report = voters.find_map(|voter| self.cluster.members_known_to(voter.id).ok());
        let Some(renewed) = report.and_then(|report| self.renewed(&report)) else { return servers };
        *self = renewed;
        request_from_servers(&self.cluster)
    }

    /// Asks for the zones and the voters. `servers` has the replies of [`PresentServers::request_statuses`].
    pub fn request_topology(&self, servers: &[ProcessStatus<ServerStatus>]) -> Topology {
        let listed = Topology::listed(&self.config);
        let replying = || servers.iter().filter(|server| server.status.is_ok());
        let following = replying().filter(|server| server.status.as_ref().is_ok_and(votes));
        let ask = |server: &ProcessStatus<ServerStatus>| Some((server.id, self.cluster.consensus(server.id).ok()?));
        let Some((asked, report)) = following.chain(replying().take(1)).find_map(ask) else { return listed };
        // Other servers learn of a change after the leader.
        let leader = replying().find(|server| Some(server.id) == report.leader && server.id != asked);
        let (asked, report) = leader.and_then(ask).unwrap_or((asked, report));
        listed.with_reports(self.cluster.members_known_to(asked).ok().as_ref(), Some(report))
    }

    /// The same servers, with the keys and settings of a reloaded mcomp.cfg.
    pub(crate) fn reloaded(&self, listed: &Config) -> Result<PresentServers, Error> {
        let reloaded = PresentServers::listed(&listed.with_servers_of(&self.config), self.timeout)?;
        Ok(PresentServers { listed: listed.clone(), ..reloaded })
    }

    /// The list according to the report of a voter, if it has changed.
    pub(crate) fn renewed(&self, report: &MembersReport) -> Option<PresentServers> {
        let config = with_present_servers(&self.listed, report).ok()?;
        // A voter may lag behind the one that sent the last report.
        if config.n() < self.config.n() || config.servers() == self.config.servers() {
            return None;
        }
        let renewed = PresentServers::listed(&config, self.timeout).ok()?;
        Some(PresentServers { listed: self.listed.clone(), ..renewed })
    }
}

/// mcomp.cfg with exactly the servers of a report.
pub fn with_present_servers(config: &Config, report: &MembersReport) -> Result<Config, UnknownAddress> {
    let n = report.shape.servers();
    let mut addresses: BTreeMap<u32, HostPort> = BTreeMap::new();
    for server in config.n()..n {
        let address = report.added.get(&server).and_then(|address| address.parse().ok());
        let address = address.ok_or_else(|| UnknownAddress { server, path: config.path().to_owned() })?;
        addresses.insert(server, address);
    }
    Ok(config.with_servers(n, &addresses))
}

fn request_from_servers(cluster: &Cluster) -> Vec<ProcessStatus<ServerStatus>> {
    let servers = (0..).zip(cluster.statuses());
    let process = |(id, status): (u32, Result<ServerStatus, Error>)| ProcessStatus {
        id,
        address: cluster.address(id),
        status: status.map_err(NoStatus::from),
    };
    servers.map(process).collect()
}
