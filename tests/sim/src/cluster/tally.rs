//! Counts of the events in a history. A change of the servers counts when the log has made it, and
//! not when it is requested.

use mcomp_wire::meta::MembersReport;

use super::Cluster;

/// Counts of events, so that tests can check that they have occurred.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Replies to clients.
    pub replies: u64,
    /// Crashes.
    pub crashes: u64,
    /// Restarts without a disk.
    pub lost_disks: u64,
    /// Reads that were up to date.
    pub reads: u64,
    /// Interrupted links.
    pub cuts: u64,
    /// Changes of the leader.
    pub leaders: u64,
    /// Raft snapshots that servers received.
    pub images: u64,
    /// Candidates that were frozen during their election.
    pub frozen_candidates: u64,
    /// Servers that were added.
    pub additions: u64,
    /// Servers that were removed.
    pub removals: u64,
    /// Those of them that were removed after a check of their memory.
    pub checked_removals: u64,
    /// Those that were the leader.
    pub removed_leaders: u64,
    /// Those that were dead, and never returned.
    pub dead_removals: u64,
    /// Additions of an id that was removed before.
    pub readditions: u64,
    /// Moves that a Join has decided.
    pub joined_moves: u64,
    /// Moves that a DecideMove has switched.
    pub switched_moves: u64,
    /// Moves that a DecideMove has cancelled.
    pub cancelled_moves: u64,
    /// Processes that have ended, because they were moved or removed.
    pub departures: u64,
    /// Logs that an operator has bootstrapped.
    pub recoveries: u64,
    /// Restored allocation tables that were put in force.
    pub restores: u64,
}

impl std::iter::Sum for Tally {
    fn sum<I: Iterator<Item = Tally>>(tallies: I) -> Tally {
        tallies.fold(Tally::default(), |sum, one| Tally {
            replies: sum.replies + one.replies,
            crashes: sum.crashes + one.crashes,
            lost_disks: sum.lost_disks + one.lost_disks,
            reads: sum.reads + one.reads,
            cuts: sum.cuts + one.cuts,
            leaders: sum.leaders + one.leaders,
            images: sum.images + one.images,
            frozen_candidates: sum.frozen_candidates + one.frozen_candidates,
            additions: sum.additions + one.additions,
            removals: sum.removals + one.removals,
            checked_removals: sum.checked_removals + one.checked_removals,
            removed_leaders: sum.removed_leaders + one.removed_leaders,
            dead_removals: sum.dead_removals + one.dead_removals,
            readditions: sum.readditions + one.readditions,
            joined_moves: sum.joined_moves + one.joined_moves,
            switched_moves: sum.switched_moves + one.switched_moves,
            cancelled_moves: sum.cancelled_moves + one.cancelled_moves,
            departures: sum.departures + one.departures,
            recoveries: sum.recoveries + one.recoveries,
            restores: sum.restores + one.restores,
        })
    }
}

impl Cluster {
    /// Counts the changes from the newest list so far to the next one of the same log.
    pub(super) fn count_changes(&mut self, next: &MembersReport) {
        if next.position.log_number != self.list.position.log_number {
            return;
        }
        let servers = self.list.servers.len();
        if next.servers.len() > servers {
            self.tally.additions += 1;
            self.tally.readditions += u64::from(
                next.removed
                    .iter()
                    .any(|removed| removed.server as usize == servers),
            );
        }
        if next.servers.len() < servers {
            let at = self.machine_at(&self.list.servers[servers - 1].location.address);
            self.tally.removals += 1;
            self.tally.checked_removals += u64::from(self.list.open_removal().is_some());
            self.tally.removed_leaders += u64::from(self.leader == Some(at));
            self.tally.dead_removals += u64::from(self.servers[at].is_dead);
        }
        if let Some(moving) = self.list.moving.as_ref().filter(|_| next.moving.is_none()) {
            let is_switched = next.address(moving.server) == Some(&moving.target.location.address);
            match (self.moves_by_join, is_switched) {
                (true, true) => self.tally.joined_moves += 1,
                (true, false) => {}
                (false, true) => self.tally.switched_moves += 1,
                (false, false) => self.tally.cancelled_moves += 1,
            }
        }
    }
}
