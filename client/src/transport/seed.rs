//! Asking a seed for the list of servers. Any server is a seed, and needs no leader for that.
//!
//! The client knows only the address of a seed. So the seed tells its id, and the name and sizes of
//! its cluster.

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

/// An address to ask.
#[derive(Clone, Debug)]
pub(crate) struct Seed {
    /// Id of the server that is expected there. It only serves to find the Unix socket, and for
    /// errors.
    pub(crate) server: u32,
    pub(crate) address: String,
}

/// The checked reply of a seed.
#[derive(Debug)]
pub(crate) struct SeedReply {
    pub(crate) seed: Seed,
    pub(crate) introduction: Introduction,
    pub(crate) cluster_id: Option<u64>,
    /// `None` if the seed has no log.
    pub(crate) report: Option<Arc<MembersReport>>,
}

impl Seed {
    /// A HELLO that each server of the client's cluster accepts.
    pub(crate) fn hello(&self, connector: &Connector) -> Hello {
        connector.hello(self.server, features::SEED)
    }

    /// Asks for the list. `timeout` limits the handshake, and then the query.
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
                if is_possible(&report, introduction.k, introduction.replicas) =>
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

/// Whether a report has the servers of a cluster with these sizes.
pub(crate) fn is_possible(report: &MembersReport, k: u64, replicas: u32) -> bool {
    ReplicaPlacement::new(report.shape, replicas).is_some()
        && Space::new(k, report.shape.servers()).is_some()
        && report.servers.len() >= report.shape.servers() as usize
        && report
            .servers
            .iter()
            .all(|record| record.location.address.parse::<HostPort>().is_ok())
}

/// The reply with the newest list.
pub(crate) fn newest(replies: &[SeedReply]) -> Option<(&SeedReply, &Arc<MembersReport>)> {
    let lists = replies
        .iter()
        .filter_map(|reply| Some((reply, reply.report.as_ref()?)));
    lists.max_by_key(|(_, report)| report.position)
}

/// Fails if the replies come from two clusters.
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

/// Calls `ask` for all targets at once, so that several dead servers cost no more time than one.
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
            // If the system has no thread left, the caller's thread asks below.
            let _ = scope.spawn(c"mcomp-ask", move || {
                helpers.join();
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
