//! Fetches the allocations together with their recent changes. A snapshot uses them to reconstruct
//! which allocations existed at the instant it was taken.

use mcomp_wire::lineage::{SnapshotEvent, SnapshotRecords};
use mcomp_wire::meta::{
    Allocation, AllocationChange, ChangesReport, Command, CommandRequest, Query, QueryResult,
};
use uuid::Uuid;

use super::Admin;
use crate::Error;

/// All allocations, plus the recent changes that can be undone to get the allocations at an earlier
/// position in the metadata log.
#[derive(Clone, Debug, Default)]
pub struct AllocationHistory {
    /// The allocations, sorted by address. A long list is fetched in pages, each at a different
    /// time.
    pub allocations: Vec<Allocation>,
    /// The changes in log order, up to the time when the last page of `allocations` was fetched.
    pub changes: Vec<AllocationChange>,
}

impl Admin<'_> {
    /// Returns the index of a committed entry in the metadata log. It is at least as high as the
    /// index of every command that was acknowledged before this call.
    pub fn log_index(&self) -> Result<u64, Error> {
        Ok(self.changes((u64::MAX, 0), 0)?.index)
    }

    /// Returns what the metadata has recorded about past snapshots and restores.
    pub fn snapshot_records(&self) -> Result<SnapshotRecords, Error> {
        match self.cluster.query(&Query::Snapshots)? {
            QueryResult::Snapshots(records) => Ok(records),
            _ => Err(self.cluster.unexpected_reply()),
        }
    }

    /// Returns the allocations and their recent changes. By undoing the changes from newest to
    /// oldest, the caller can reconstruct the allocations as of the log entry at `index`, which
    /// must already be committed.
    ///
    /// Returns `None` if the servers no longer know all the changes, either because there were too
    /// many or because a restore has happened since.
    pub fn allocation_history(&self, index: u64) -> Result<Option<AllocationHistory>, Error> {
        let mut history = AllocationHistory::default();
        let mut next_part = Some(0);
        let mut next_change = (index + 1, 0);
        while let Some(from) = next_part {
            let QueryResult::Allocations { allocations, next } =
                self.cluster.query(&Query::Allocations { from })?
            else {
                return Err(self.cluster.unexpected_reply());
            };
            history.allocations.extend(allocations);
            next_part = next;
            // The servers keep only a limited number of changes, so we fetch them after every page
            // instead of once at the end.
            match self.append_changes(&mut history.changes, next_change, index)? {
                Some(next) => next_change = next,
                None => return Ok(None),
            }
        }
        Ok(Some(history))
    }

    /// Appends all changes to allocations from position `from` in the metadata log up to now.
    /// Returns the position at which to continue later, or `None` if the servers no longer know
    /// some of the changes.
    fn append_changes(
        &self,
        changes: &mut Vec<AllocationChange>,
        mut from: (u64, u64),
        all_until: u64,
    ) -> Result<Option<(u64, u64)>, Error> {
        let mut now = u64::MAX;
        while from.0 <= now {
            let report = self.changes(from, all_until)?;
            if from.0 <= report.complete_after || report.index < all_until {
                return Ok(None);
            }
            changes.extend(report.changes);
            now = now.min(report.index);
            from = report.next;
        }
        Ok(Some(from))
    }

    fn changes(&self, from: (u64, u64), all_until: u64) -> Result<ChangesReport, Error> {
        match self.cluster.query(&Query::Changes { from, all_until })? {
            QueryResult::Changes(report) => Ok(report),
            _ => Err(self.cluster.unexpected_reply()),
        }
    }

    /// Records a snapshot or a restore in the metadata. Requires [`Role::Node`](crate::Role::Node)
    /// or [`Role::Admin`](crate::Role::Admin).
    pub fn record(&self, event: SnapshotEvent) -> Result<(), Error> {
        // This command needs no session. The random ID only serves to route the reply back to us.
        let request = CommandRequest {
            session: Uuid::new_v4(),
            ..CommandRequest::without_session(Command::Record(event))
        };
        self.cluster.send_without_session(&request)
    }
}
