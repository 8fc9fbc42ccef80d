//! The thread that asks other servers for the list of servers, while this one has no leader or is not a server itself.
//!
//! No leader sends messages to a process that was replaced, has missed a recovery, or does not know the leader's address.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;

use mcomp_meta::check_records;
use mcomp_wire::Kind;
use mcomp_wire::members::Standing;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};

use super::DriverEvent;
use super::driver::DriverStatus;
use crate::patience::patience;
use crate::peer_connect::PeerConnector;

/// Delay before the first round, in which most servers find their leader.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// Delay between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a connection, and for each reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of servers that are asked in one round of a small cluster. The next round continues with the others.
const MAX_ASKED: usize = 8;

/// Runs until the sender of `stop` is dropped.
pub(super) fn run(
    connector: &PeerConnector,
    status: &Arc<DriverStatus>,
    driver: &SyncSender<DriverEvent>,
    stop: &Receiver<()>,
) {
    let sleeps = |duration| stop.recv_timeout(duration) == Err(RecvTimeoutError::Timeout);
    let (mut delay, mut next) = (FIRST_DELAY, 0);
    while sleeps(std::mem::replace(&mut delay, INTERVAL)) {
        let summary = status.summary();
        if summary.leader.is_some() && matches!(summary.standing, Some(Standing::Present | Standing::Target)) {
            continue;
        }
        let seeds = connector.book.seeds(connector.disk());
        let most = MAX_ASKED.div_ceil(patience(seeds.len() as u32) as usize);
        for _ in (0..seeds.len().min(most)).take_while(|_| sleeps(Duration::ZERO)) {
            let (server, address) = &seeds[next % seeds.len()];
            next += 1;
            if let Some((list, is_ready)) = ask(connector, *server, address) {
                // With a full queue, the next round asks again.
                let _ = driver.try_send(DriverEvent::Heard { list: Box::new(list), is_ready });
                break;
            }
        }
    }
}

/// The list of a server that has one, and whether the cluster is ready according to that server.
fn ask(connector: &PeerConnector, server: u32, address: &str) -> Option<(MembersReport, bool)> {
    let mut connection = connector.open(address, server, TIMEOUT).ok()?;
    let mut query = |query: Query| connection.call(Kind::Query, &query).ok();
    let QueryResult::Members(list) = query(Query::LocalMembers)? else { return None };
    let QueryResult::Consensus(report) = query(Query::Consensus)? else { return None };
    (!list.servers.is_empty() && check_records(&list).is_ok()).then_some((list, report.is_ready))
}
