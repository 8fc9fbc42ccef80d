//! The cluster time: a clock in milliseconds that survives changes of leader, and by which leases
//! and sessions expire.
//!
//! The leader stamps each log entry with the cluster time. A new leader continues from the last
//! stamp plus the time that has passed since it applied that entry. So an election loses no time,
//! and the cluster time never runs ahead of real time.
//!
//! Clients cannot renew anything while there is no leader, though. Leaderless time therefore counts
//! only up to [`GRACE_MS`] before the next deadline, which gives clients a chance to renew. The
//! same holds while the leader itself is stalled, because a lone voter is never deposed for that.

/// Time without a leader stops counting this long before the next lease or session deadline, so
/// that clients can catch up on their renewals once there is a leader again.
const GRACE_MS: u64 = 2000;

/// A leader that hasn't read its clock for this long was stopped or blocked, and has served nobody.
const STALL_MS: u64 = 1000;
/// How much of a stall always counts, so that deadlines still pass if the leader stalls all the
/// time.
const MIN_COUNTED_MS: u64 = 250;

/// This server's view of the cluster time: exact on the leader, an estimate elsewhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The latest reading of this machine's clock, or 0 before the first reading.
    local_ms: u64,
    /// The cluster time and the local time at which this server began to lead. `None` unless it is
    /// the leader.
    leading_since: Option<(u64, u64)>,
    /// The most recently applied entry that carries a timestamp.
    applied: AppliedTime,
    /// The latest hint from a peer: an entry's index, and the local time at which the peer applied
    /// that entry.
    heard: (u64, u64),
    /// Local time at which we last heard from a leader, or stopped being the leader ourselves.
    heard_at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct AppliedTime {
    index: u64,
    cluster_ms: u64,
    /// Local time when the entry was applied.
    at_ms: u64,
}

impl Clock {
    /// Creates the clock of a starting server, whose state has the timestamp `cluster_ms` as of
    /// entry `index`.
    pub(crate) fn new(index: u64, cluster_ms: u64) -> Clock {
        let applied = AppliedTime {
            index,
            cluster_ms,
            at_ms: 0,
        };
        Clock {
            local_ms: 0,
            leading_since: None,
            applied,
            heard: (0, 0),
            heard_at_ms: 0,
        }
    }

    /// Records a reading of this machine's clock, which must keep running while the machine is
    /// suspended. Readings that go backwards are ignored.
    pub(crate) fn set(&mut self, local_ms: u64) {
        if self.local_ms == 0 {
            self.applied.at_ms = local_ms;
        }
        self.local_ms = self.local_ms.max(local_ms);
    }

    /// Like [`Clock::set`], for a caller that reads its clock at least once per tick. If we are the
    /// leader and were stalled, that time counts only up to the grace period before
    /// `next_expiry_ms`.
    pub(crate) fn set_polled(
        &mut self,
        local_ms: u64,
        next_expiry_ms: impl FnOnce() -> Option<u64>,
    ) {
        let gap_ms = local_ms.saturating_sub(self.local_ms);
        if gap_ms >= STALL_MS
            && let Some(before_ms) = self.leader_ms()
            && let Some(expiry_ms) = next_expiry_ms()
        {
            let latest_ms = expiry_ms
                .saturating_sub(GRACE_MS)
                .max(before_ms + MIN_COUNTED_MS);
            self.leading_since = Some((latest_ms.min(before_ms + gap_ms), local_ms));
        }
        self.set(local_ms);
    }

    pub(crate) fn local_ms(&self) -> u64 {
        self.local_ms
    }

    /// Starts to advance the cluster time by this machine's clock, because this server has become
    /// the leader. `next_expiry_ms` is the earliest pending deadline, in cluster time.
    pub(crate) fn start_leading(&mut self, next_expiry_ms: Option<u64>) {
        let AppliedTime {
            cluster_ms, at_ms, ..
        } = self.applied;
        // Time during which there was a leader always counts. The rest counts only up to the grace
        // period before the next deadline.
        let with_leader_ms = cluster_ms + self.heard_at_ms.saturating_sub(at_ms);
        let latest_ms = next_expiry_ms
            .unwrap_or(u64::MAX)
            .saturating_sub(GRACE_MS)
            .max(with_leader_ms);
        self.leading_since = Some((self.estimate_ms().min(latest_ms), self.local_ms));
    }

    pub(crate) fn stop_leading(&mut self) {
        if self.leading_since.take().is_some() {
            self.heard_at_ms = self.local_ms;
        }
    }

    /// Records that a message from the current leader has arrived.
    pub(crate) fn heard_leader(&mut self) {
        self.heard_at_ms = self.local_ms;
    }

    /// Records that entry `index` was just applied, and advanced the state's time to `cluster_ms`.
    pub(crate) fn entry_applied(&mut self, index: u64, cluster_ms: u64) {
        self.applied = AppliedTime {
            index,
            cluster_ms,
            at_ms: self.local_ms,
        };
        self.use_heard();
    }

    /// Records that a peer applied entry `index` `ms` milliseconds ago. If we applied the same
    /// entry later, for example while replaying the log after a restart, the peer's time improves
    /// our estimate.
    pub(crate) fn heard_elapsed(&mut self, index: u64, ms: u64) {
        self.heard = (index, self.local_ms.saturating_sub(ms));
        self.use_heard();
    }

    fn use_heard(&mut self) {
        let (index, at_ms) = self.heard;
        if index == self.applied.index {
            self.applied.at_ms = self.applied.at_ms.min(at_ms);
        }
    }

    /// Returns the index of the last applied entry with a timestamp, and the milliseconds since it
    /// was applied.
    pub(crate) fn elapsed(&self) -> (u64, u64) {
        (self.applied.index, self.local_ms - self.applied.at_ms)
    }

    /// Returns the cluster time if this server is the leader.
    pub(crate) fn leader_ms(&self) -> Option<u64> {
        self.leading_since
            .map(|(cluster_ms, since_ms)| cluster_ms + (self.local_ms - since_ms))
    }

    /// Returns the best available estimate of the cluster time. The estimate never advances by more
    /// than the real time that has passed since the last applied entry.
    pub(crate) fn estimate_ms(&self) -> u64 {
        self.leader_ms()
            .unwrap_or(self.applied.cluster_ms + self.elapsed().1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower that applied an entry at local time 1000, and heard from the leader until 1900.
    fn follower() -> Clock {
        let mut clock = Clock::new(0, 0);
        clock.set(1000);
        clock.entry_applied(7, 50_000);
        clock.set(1900);
        clock.heard_leader();
        clock
    }

    fn time_at(mut clock: Clock, local_ms: u64, next_expiry_ms: Option<u64>) -> u64 {
        clock.set(local_ms);
        clock.start_leading(next_expiry_ms);
        clock.leader_ms().unwrap()
    }

    #[test]
    fn a_new_leader_continues_the_time() {
        assert_eq!(time_at(follower(), 3000, None), 52_000);
        assert_eq!(time_at(follower(), 3000, Some(60_000)), 52_000);
    }

    #[test]
    fn time_without_a_leader_leaves_time_for_renewals() {
        assert_eq!(time_at(follower(), 9000, Some(55_000)), 53_000);
        assert_eq!(
            time_at(follower(), 9000, Some(51_000)),
            50_900,
            "the deadline was close before"
        );
    }

    #[test]
    fn a_stall_of_the_leader_leaves_time_for_renewals() {
        let time_after = |gap_ms: u64, expiry_ms| {
            let mut leader = follower();
            leader.start_leading(None);
            leader.set_polled(1900 + gap_ms, || Some(expiry_ms));
            leader.leader_ms().unwrap()
        };
        assert_eq!(time_after(100, 50_950), 51_000, "that is no stall");
        assert_eq!(time_after(3000, 60_000), 53_900);
        assert_eq!(time_after(20_000, 60_000), 58_000);
        assert_eq!(time_after(20_000, 51_000), 51_150, "time always advances");
    }

    #[test]
    fn a_restarted_server_continues_from_the_log() {
        assert_eq!(time_at(Clock::new(7, 50_000), 3000, None), 50_000);
        let mut leader = Clock::new(7, 50_000);
        leader.set(3000);
        leader.start_leading(None);
        leader.set(4000);
        leader.stop_leading();
        assert_eq!(
            time_at(leader, 4500, Some(51_500)),
            51_000,
            "it led for one second"
        );
    }

    /// The other server sends a message before this one has applied the entry, and one for an older
    /// entry.
    #[test]
    fn a_restarted_server_learns_the_time_from_others() {
        let mut clock = Clock::new(6, 40_000);
        clock.set(100_000);
        clock.heard_elapsed(7, 3000);
        clock.set(101_000);
        clock.entry_applied(7, 50_000);
        clock.heard_elapsed(6, 60_000);
        assert_eq!(time_at(clock, 101_000, None), 54_000);
    }
}
