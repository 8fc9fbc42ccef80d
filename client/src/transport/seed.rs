//! Fetches the server list from a *seed*, which is any address at which we expect a server. Every
//! server can answer from its own state, so this works without a Raft leader.
//!
//! We might know nothing but the address. In its handshake, a seed therefore tells us its server
//! ID, and its cluster's name and dimensions.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use mcomp_config::HostPort;
use mcomp_net::{Cancellation, HelperThreads, PeerAddress};
use mcomp_process::thread;
use mcomp_wire::control::{Hello, Introduction, features};
use mcomp_wire::meta::{MembersReport, Query, QueryResult};
use mcomp_wire::{Kind, ReplicaPlacement, Space};

use crate::Error;
use crate::error::ServerLabel;
use crate::transport::connector::Connector;

/// An address at which we can ask for the cluster's server list.
#[derive(Clone, Debug)]
pub(crate) struct Seed {
    /// The ID of the server that we expect at this address. The guess can be wrong, because we only
    /// use it to find a local Unix socket and in error messages.
    pub(crate) server: u32,
    pub(crate) address: String,
}

/// A server's validated answer to our request for the server list.
#[derive(Debug)]
pub(crate) struct SeedReply {
    pub(crate) seed: Seed,
    pub(crate) introduction: Introduction,
    pub(crate) cluster_id: Option<u64>,
    /// The server list, or `None` if the server that answered has no metadata log yet.
    pub(crate) report: Option<Arc<MembersReport>>,
}

impl Seed {
    /// Builds a handshake message that any server of our cluster accepts, whatever its server ID.
    pub(crate) fn hello(&self, connector: &Connector) -> Hello {
        connector.hello(self.server, features::SEED)
    }

    /// Connects to this address and asks for the server list. `timeout` applies separately to the
    /// handshake and to the query.
    pub(crate) fn ask(
        &self,
        connector: &Connector,
        hello: &Hello,
        timeout: Duration,
    ) -> Result<SeedReply, Error> {
        let label = self.label();
        let opened = connector.open(&PeerAddress::new(&self.address), hello, timeout);
        let mut connection = opened.map_err(|error| label.not_connected(error, timeout))?;
        let welcome = &connection.handshake().welcome;
        let cluster_id = welcome.cluster_id();
        let introduction = welcome
            .introduction()
            .ok_or_else(|| label.protocol("it does not name its cluster"))?;
        let no_reply = |error| label.no_reply(error, false, timeout);
        connection
            .set_request_timeout(timeout)
            .map_err(|error| no_reply(error.into()))?;
        let result = connection
            .call(Kind::Query, &Query::LocalMembers)
            .map_err(no_reply)?;
        connection.close();
        let report = match result {
            QueryResult::Members(report) if report.servers.is_empty() => None,
            QueryResult::Members(report)
                if is_valid_list(&report, introduction.k, introduction.replicas) =>
            {
                Some(Arc::new(report))
            }
            _ => return Err(label.protocol("its list of servers is invalid")),
        };
        Ok(SeedReply {
            seed: self.clone(),
            introduction,
            cluster_id,
            report,
        })
    }

    pub(crate) fn label(&self) -> ServerLabel {
        ServerLabel::fixed(self.server, &self.address)
    }
}

/// Whether `report` is a valid server list for a cluster with `k` bytes per server and this number
/// of replicas.
pub(crate) fn is_valid_list(report: &MembersReport, k: u64, replicas: u32) -> bool {
    ReplicaPlacement::new(report.shape, replicas).is_some()
        && Space::new(k, report.shape.servers()).is_some()
        && report.servers.len() >= report.shape.servers() as usize
        && report
            .servers
            .iter()
            .all(|record| record.location.address.parse::<HostPort>().is_ok())
}

/// Returns the reply that contains the most recent server list, together with that list.
pub(crate) fn newest(replies: &[SeedReply]) -> Option<(&SeedReply, &Arc<MembersReport>)> {
    let lists = replies
        .iter()
        .filter_map(|reply| Some((reply, reply.report.as_ref()?)));
    lists.max_by_key(|(_, report)| report.position)
}

/// Fails if the replies don't all come from the same cluster. Servers that don't know their cluster
/// ID yet are ignored.
pub(crate) fn check_one_cluster(replies: &[SeedReply]) -> Result<(), Error> {
    let mut identified = replies.iter().filter(|reply| reply.cluster_id.is_some());
    let Some(first) = identified.next() else {
        return Ok(());
    };
    match identified.find(|other| other.cluster_id != first.cluster_id) {
        Some(other) => Err(other.seed.label().other_cluster_than(&first.seed.label())),
        None => Ok(()),
    }
}

/// Calls `ask` for all targets in parallel, and returns the results in the same order. This way,
/// several dead servers cost only one timeout.
pub(crate) fn ask_all<S: Sync, T: Send>(
    targets: &[S],
    cancellation: &Cancellation,
    ask: impl Fn(&S) -> T + Sync,
) -> Vec<T> {
    if let [only] = targets {
        return vec![ask(only)];
    }
    let helpers = HelperThreads::new(cancellation);
    let mut replies: Vec<Option<T>> = targets.iter().map(|_| None).collect();
    thread::scope(|scope| {
        let (end, running) = channel::<Infallible>();
        for (target, reply) in targets.iter().zip(&mut replies) {
            let helpers = helpers.clone();
            let end = end.clone();
            let ask = &ask;
            // If we can't spawn a thread, the reply stays `None`, and we ask this target ourselves
            // below.
            let _ = scope.spawn(c"mcomp-ask", move || {
                helpers.register_current_thread();
                *reply = Some(ask(target));
                drop(end);
            });
        }
        drop(end);
        helpers.receive(&running);
    });
    targets
        .iter()
        .zip(replies)
        .map(|(target, reply)| reply.unwrap_or_else(|| ask(target)))
        .collect()
}
