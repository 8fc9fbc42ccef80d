//! The cluster's time: milliseconds that pass while there is a leader.
//!
//! The log contains the time of each entry. A new leader adds the time since it applied the last
//! entry, so a change of the leader costs no time, and nothing ends before its time has really
//! passed. Time without a leader is different, because nothing can be renewed then. It counts too,
//! except for the last [`GRACE_MS`] before the next deadline.

/// Time that a new leader leaves before the next deadline, for renewals that could not arrive
/// without a leader.
const GRACE_MS: u64 = 2000;

/// The cluster's time at this server: exact on the leader, an estimate elsewhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The latest time of this machine's clock; 0 before the first one is known.
    local_ms: u64,
    /// The start of the leadership in the cluster's time and in local time, if this server is
    /// leader.
    leading_since: Option<(u64, u64)>,
    /// The last entry with a time that was applied.
    applied: AppliedTime,
    /// Index of an entry, and local time at which it had been applied according to another server.
    heard: (u64, u64),
    /// Local time of the last message from a leader.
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
    /// The clock of a server that starts with this time in its log.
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

    /// Sets the time of this machine's clock, which also runs while the machine sleeps. Earlier
    /// times are ignored.
    pub(crate) fn set(&mut self, local_ms: u64) {
        if self.local_ms == 0 {
            self.applied.at_ms = local_ms;
        }
        self.local_ms = self.local_ms.max(local_ms);
    }

    pub(crate) fn local_ms(&self) -> u64 {
        self.local_ms
    }

    /// Makes this server's clock the cluster's clock. `next_expiry_ms` is the next deadline in the
    /// cluster's time.
    pub(crate) fn start_leading(&mut self, next_expiry_ms: Option<u64>) {
        let AppliedTime {
            cluster_ms, at_ms, ..
        } = self.applied;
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

    /// Notes a message from the present leader.
    pub(crate) fn heard_leader(&mut self) {
        self.heard_at_ms = self.local_ms;
    }

    /// Notes the time in the log after an entry was applied.
    pub(crate) fn entry_applied(&mut self, index: u64, cluster_ms: u64) {
        self.applied = AppliedTime {
            index,
            cluster_ms,
            at_ms: self.local_ms,
        };
        self.use_heard();
    }

    /// Notes that another server applied an entry so long ago. All servers have the same entry at
    /// an index.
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

    /// Index of the last entry with a time, and the time since it was applied.
    pub(crate) fn elapsed(&self) -> (u64, u64) {
        (self.applied.index, self.local_ms - self.applied.at_ms)
    }

    /// The cluster's time, if this server is leader.
    pub(crate) fn leader_ms(&self) -> Option<u64> {
        self.leading_since
            .map(|(cluster_ms, since_ms)| cluster_ms + (self.local_ms - since_ms))
    }

    /// The cluster's time as far as this server knows. It is never ahead of the time that has
    /// really passed.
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
