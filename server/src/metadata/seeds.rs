//! The thread that asks other servers for the list of servers.
//!
//! No leader sends messages to a process that was replaced or removed, or does not know the
//! leader's address. Voters that have missed a recovery may even elect a leader of their own. So a
//! server asks at its start, while it has no leader or is not a server itself, and as the leader of
//! a cluster that is not ready.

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

/// Delay after the start, in which most servers find their leader.
const FIRST_DELAY: Duration = Duration::from_millis(500);
/// Delay between two rounds.
const INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a connection, and for each reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of servers that are asked in one round of a small cluster. The next round
/// continues with the others.
const MAX_ASKED: usize = 8;

/// Runs until the sender of `wakes` is dropped. `has_log` says whether this server has started with
/// a log.
pub(super) fn run(
    connector: &PeerConnector,
    status: &Arc<DriverStatus>,
    driver: &SyncSender<DriverEvent>,
    wakes: &Receiver<()>,
    has_log: bool,
) {
    let hear = |(server, address): &(u32, String)| {
        let Some((list, is_ready)) = ask(connector, *server, address) else {
            return false;
        };
        // With a full queue, the next round asks again.
        let _ = driver.try_send(DriverEvent::Heard {
            list: Box::new(list),
            is_ready,
        });
        true
    };
    let is_stopping = || wakes.try_recv() == Err(TryRecvError::Disconnected);
    if has_log {
        // More servers than there are voters, because all of those may have an old log.
        let seeds = connector.book.seeds(connector.disk());
        for seed in seeds.iter().take(MAX_ASKED) {
            if is_stopping() {
                break;
            }
            hear(seed);
        }
    }
    let _ = driver.send(DriverEvent::SeedsAsked);
    let mut delay = FIRST_DELAY;
    let mut next = 0;
    while wakes.recv_timeout(delay) != Err(RecvTimeoutError::Disconnected) {
        delay = INTERVAL;
        let summary = status.summary();
        if connector.has_met_stray_founder() && summary.leads {
            invite_founder(connector, &status.roster().list);
        }
        if !needs_list(&summary) {
            continue;
        }
        let seeds = connector.book.seeds(connector.disk());
        let most = MAX_ASKED
            .div_ceil(interval_factor(seeds.len() as u32) as usize)
            .min(seeds.len());
        for seed in seeds.iter().cycle().skip(next).take(most) {
            if is_stopping() {
                break;
            }
            next += 1;
            let has_replied = hear(seed);
            // Most servers that a leader asks first may be its own followers in an old log.
            if has_replied && !summary.leads {
                break;
            }
        }
        // After a recovery, this is the founder. All other seeds may have an old list.
        if !summary.has_log
            && let Some(seed) = connector.book.kept().first()
            && !is_stopping()
        {
            hear(seed);
        }
        next %= seeds.len().max(1);
    }
}

/// Invites server 0 back after it has founded another cluster. It does that after the loss of its
/// disk and its memory, if its mcomp.cfg is from the time when it was the only server. It gives
/// that cluster up, and takes the addresses of the next invitation.
fn invite_founder(connector: &PeerConnector, list: &MembersReport) {
    if let Some(address) = list.address(0)
        && let Err(error) = connector.invite(address, 0, list)
    {
        tracing::debug!(address, %error, "server 0 does not return to this cluster");
    }
}

fn needs_list(summary: &MetadataSummary) -> bool {
    let is_member = matches!(
        summary.member_state,
        Some(MemberState::Present | MemberState::Target)
    );
    summary.leader.is_none() || !is_member || (summary.leads && !summary.is_ready)
}

/// The list of a server that has one, and whether the cluster is ready according to that server.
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
