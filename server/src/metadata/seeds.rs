//! The thread that polls other known servers (the *seeds*) for the current server list.
//!
//! Raft alone can't bring every process up to date. The leader sends nothing to a process that has
//! been replaced or removed, and a process might not know the leader's address. Voters that missed
//! an `mcomp member recover` can even elect their own leader on the old log. So we poll at startup,
//! while we have no leader or aren't a member, and while we lead a cluster that isn't ready.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError};
use std::time::Duration;

use mcomp_meta::check_records;
use mcomp_wire::Kind;
use mcomp_wire::members::MemberState;
use mcomp_wire::meta::{MembersReport, Query, QueryResult};

use super::DriverEvent;
use super::driver::{DriverStatus, MetadataSummary};
use crate::peers::backoff::interval_factor;
use crate::peers::peer_connect::PeerConnector;

/// Delay between the startup poll and the first regular round. Most servers find their leader
/// within this time.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// Delay between polling rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for connecting, and for each reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of servers that we poll per round; in large clusters we poll fewer. The next
/// round continues with the remaining servers.
const MAX_ASKED: usize = 8;

/// Polls until the sending end of `wakes` is dropped. `has_log` says whether this server had a
/// metadata log when it started.
pub(super) fn run(
    connector: &PeerConnector,
    status: &Arc<DriverStatus>,
    driver: &SyncSender<DriverEvent>,
    wakes: &Receiver<()>,
    has_log: bool,
) {
    let poll = |(server, address): &(u32, String)| {
        let Some((list, is_ready)) = ask(connector, *server, address) else {
            return false;
        };
        // If the driver's queue is full, we'll ask again in the next round.
        let _ = driver.try_send(DriverEvent::Heard {
            list: Box::new(list),
            is_ready,
        });
        true
    };
    let is_stopping = || wakes.try_recv() == Err(TryRecvError::Disconnected);
    if has_log {
        // Poll more servers than there are voters, because all the voters might be stuck on an
        // obsolete log.
        let seeds = connector.book.seeds(connector.disk());
        for seed in seeds.iter().take(MAX_ASKED) {
            if is_stopping() {
                break;
            }
            poll(seed);
        }
    }
    let _ = driver.send(DriverEvent::SeedsAsked);
    let mut delay = FIRST_DELAY;
    let mut next = 0;
    while wakes.recv_timeout(delay) != Err(RecvTimeoutError::Disconnected) {
        delay = INTERVAL;
        let summary = status.summary();
        if connector.take_stray_bootstrap() && summary.leads {
            invite_server_zero(connector, &status.roster().list);
        }
        if !needs_list(&summary) {
            continue;
        }
        let seeds = connector.book.seeds(connector.disk());
        let count = MAX_ASKED
            .div_ceil(interval_factor(seeds.len() as u32) as usize)
            .min(seeds.len());
        for seed in seeds.iter().cycle().skip(next).take(count) {
            if is_stopping() {
                break;
            }
            next += 1;
            let has_replied = poll(seed);
            // One reply is normally enough. A leader keeps asking, because the first servers to
            // reply might be its own followers on an obsolete log.
            if has_replied && !summary.leads {
                break;
            }
        }
        // After a recovery, the first address saved in our segment is the server that bootstrapped
        // the new log. All other servers might still have the old list.
        if !summary.has_log
            && let Some(seed) = connector.book.kept().first()
            && !is_stopping()
        {
            poll(seed);
        }
        next %= seeds.len().max(1);
    }
}

/// Invites server 0 to rejoin our cluster after it has bootstrapped a separate one by mistake.
///
/// This happens if server 0 loses both its disk and its memory while its mcomp.cfg still lists it
/// as the only server. The first invitation makes it abandon its new cluster, and the next one
/// gives it our addresses.
fn invite_server_zero(connector: &PeerConnector, list: &MembersReport) {
    if let Some(address) = list.address(0)
        && let Err(error) = connector.invite(address, 0, list)
    {
        tracing::debug!(address, %error, "cannot invite server 0 back to this cluster");
    }
}

fn needs_list(summary: &MetadataSummary) -> bool {
    let is_member = matches!(
        summary.member_state,
        Some(MemberState::Present | MemberState::Target)
    );
    summary.leader.is_none() || !is_member || (summary.leads && !summary.is_ready)
}

/// Asks a server for its server list, and whether it considers the cluster ready. Returns `None` if
/// the server is unreachable or has no valid list.
fn ask(connector: &PeerConnector, server: u32, address: &str) -> Option<(MembersReport, bool)> {
    let mut connection = connector.open(address, server, TIMEOUT).ok()?;
    let mut query = |query: Query| connection.call(Kind::Query, &query).ok();
    let QueryResult::Members(list) = query(Query::LocalMembers)? else {
        return None;
    };
    let QueryResult::Consensus(report) = query(Query::Consensus)? else {
        return None;
    };
    (!list.servers.is_empty() && check_records(&list).is_ok()).then_some((list, report.is_ready))
}
