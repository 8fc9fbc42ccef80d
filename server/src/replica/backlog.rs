//! Lets a client's request wait for as long as its Paxos messages are queued on a slow link.
//!
//! A round that has no majority after [`OP_TIMEOUT`] normally fails, so that the client can try
//! another replica. If the links are merely slow, that makes things worse, because each retry
//! queues the same blocks again. We therefore keep waiting while a majority of the replicas is
//! *in contact* (frames move in both directions), but each such majority includes a link that is
//! *backlogged* (it hasn't answered a recent probe). Meanwhile we send keepalives to the client.
//!
//! Only requests that have already waited for [`CHECK_INTERVAL`] send probes, so a healthy network
//! pays nothing.

use std::time::{Duration, Instant};

use mcomp_net::TransferDeadline;
use mcomp_wire::replica::{BlockMessage, LINK_PROBE_ATTEMPT, ReplicaMessage};
use mcomp_wire::timeouts::{KEEPALIVE_INTERVAL, OP_TIMEOUT};

use super::Replicas;
use crate::session::waiting_client::{Readmission, WaitingClient};

/// How often a waiting request checks its links.
const CHECK_INTERVAL: Duration = KEEPALIVE_INTERVAL;
/// The minimum time between two probes on one link, however many requests are waiting for it.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// A link is backlogged if a probe has gone unanswered for this long. The probe of the previous
/// check must count.
const MIN_BACKLOG: Duration = Duration::from_millis(120);
/// An operation needs only a few round trips. If it takes this many, the backlog isn't the reason.
const MAX_ROUND_TRIPS: u32 = 16;

/// Measures how long our messages and their replies are queued on the link to one server.
#[derive(Debug, Default)]
pub(super) struct LinkProbes {
    /// When we sent the latest probe.
    sent_at: Option<Instant>,
    /// Since when we have been waiting for replies. `None` if the latest probe has been answered.
    waiting_since: Option<Instant>,
}

impl LinkProbes {
    /// Returns whether the caller should send another probe, and if so records that.
    pub(super) fn take_turn(&mut self, now: Instant) -> bool {
        if self.sent_at.is_some_and(|at| now < at + PROBE_INTERVAL) {
            return false;
        }
        if self.sent_at.is_some_and(|at| now > at + OP_TIMEOUT.get()) {
            // No request has been waiting meanwhile, and the earlier probes might have been lost.
            self.waiting_since = None;
        }
        self.sent_at = Some(now);
        self.waiting_since.get_or_insert(now);
        true
    }

    /// Records the reply to the probe that we sent at `sent_at`.
    pub(super) fn note_reply(&mut self, sent_at: Instant) {
        let has_later_probes = self.sent_at.is_some_and(|latest| sent_at < latest);
        self.waiting_since = has_later_probes.then_some(sent_at);
    }

    /// Returns the link's current round-trip time, or zero unless it is backlogged.
    pub(super) fn backlog(&self, now: Instant) -> Duration {
        let waited = now - self.waiting_since.unwrap_or(now);
        if waited < MIN_BACKLOG {
            return Duration::ZERO;
        }
        waited
    }
}

/// Decides how long one request waits, either for its operations or for the throttle.
pub(super) struct RequestWait<'a> {
    /// `None` if the deadline can't move, as for the server's own operations.
    client: Option<WaitingClient<'a>>,
    /// The deadline on a healthy network.
    usual_deadline: Instant,
    deadline: TransferDeadline,
    progressed_at: Instant,
    longest_backlog: Duration,
}

impl<'a> RequestWait<'a> {
    pub(super) fn new(client: Option<WaitingClient<'a>>, deadline: Instant) -> RequestWait<'a> {
        let now = Instant::now();
        let usual_deadline = match client {
            // A pipelined write can be overdue by the time that we start waiting for it.
            Some(_) => deadline.max(now + 3 * CHECK_INTERVAL),
            None => deadline,
        };
        RequestWait {
            client,
            usual_deadline,
            deadline: TransferDeadline::since(deadline - OP_TIMEOUT.get(), OP_TIMEOUT.get())
                .not_before(usual_deadline),
            progressed_at: now,
            longest_backlog: Duration::ZERO,
        }
    }

    /// Returns when the caller should next call [`RequestWait::can_continue`].
    pub(super) fn next_check(&self) -> Instant {
        match self.client {
            Some(_) => Instant::now() + CHECK_INTERVAL,
            None => self.usual_deadline,
        }
    }

    /// Records that the request is still getting somewhere, so that it isn't taken for stuck.
    pub(super) fn note_progress(&mut self) {
        self.progressed_at = Instant::now();
    }

    /// Returns whether the request should go on waiting for the replicas of `block`.
    #[cold]
    pub(super) fn can_continue(&mut self, replicas: &Replicas, block: u64) -> bool {
        let now = Instant::now();
        if let Some(client) = self.client {
            match client.readmit_if_awaited() {
                Readmission::Granted => {}
                Readmission::Refused => self.client = None,
                Readmission::Revoked => return false,
            }
        }
        let Some(client) = self.client else {
            return now < self.usual_deadline;
        };
        let backlog = replicas.probe_links(block, now);
        replicas.throttle.note_backlog(backlog, now);
        let waited = now - self.progressed_at;
        self.longest_backlog = self.longest_backlog.max(backlog.min(waited));
        let is_stuck = waited > OP_TIMEOUT.get() + self.longest_backlog * MAX_ROUND_TRIPS;
        if is_stuck {
            return false;
        }
        if !backlog.is_zero() {
            if !client.send_keepalive() {
                return false;
            }
            self.deadline.renew(now);
        }
        !self.deadline.left().is_zero()
    }
}

impl Replicas {
    /// Probes the links to the other replicas of `block`, and returns the backlog of the quickest
    /// majority that is in contact. Returns zero if there is no such majority.
    fn probe_links(&self, block: u64, now: Instant) -> Duration {
        let Some(home) = self.home(block) else {
            return Duration::ZERO;
        };
        let membership = self.membership.read();
        let mut out = self.outgoing(&membership);
        // Our own replica has no backlog.
        let mut backlogs = vec![Duration::ZERO];
        for replica in 0..self.replicas as u8 {
            let server = self.server(home, replica);
            let Some(probes) = self.transport.link_probes(server) else {
                continue;
            };
            if probes.lock().take_turn(now) {
                let nanos = (now - self.started_at).as_nanos() as u64;
                let probe = BlockMessage {
                    block,
                    attempt: LINK_PROBE_ATTEMPT,
                    payload: ReplicaMessage::Probe(nanos),
                };
                out.push(server, &probe);
            }
            if self.transport.is_in_contact(server, now) {
                backlogs.push(probes.lock().backlog(now));
            }
        }
        backlogs.sort_unstable();
        let last_of_majority = backlogs.get(self.replicas as usize / 2);
        last_of_majority.copied().unwrap_or_default()
    }

    /// Handles the reply to a probe of the link to `server`, which echoes the probe's timestamp.
    pub(super) fn on_link_probe_reply(&self, server: u32, nanos: u64) {
        if let Some(probes) = self.transport.link_probes(server) {
            let sent_at = self.started_at + Duration::from_nanos(nanos);
            probes.lock().note_reply(sent_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_is_the_age_of_the_latest_answered_probe() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let mut probes = LinkProbes::default();
        assert!(probes.take_turn(at(0)) && !probes.take_turn(at(50)));
        assert_eq!(probes.backlog(at(50)), Duration::ZERO);
        assert!(probes.take_turn(at(150)) && probes.take_turn(at(300)));
        assert_eq!(probes.backlog(at(900)), Duration::from_millis(900));
        probes.note_reply(at(150));
        assert_eq!(probes.backlog(at(900)), Duration::from_millis(750));
        probes.note_reply(at(300));
        assert_eq!(probes.backlog(at(900)), Duration::ZERO);

        assert!(probes.take_turn(at(1000)) && probes.take_turn(at(60_000)));
        assert_eq!(probes.backlog(at(60_000)), Duration::ZERO, "one was lost");
    }
}
