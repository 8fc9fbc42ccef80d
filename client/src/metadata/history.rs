//! The allocations together with their recent changes, from which a snapshot computes the table of
//! its cut.

use std::ops::RangeInclusive;

use mcomp_wire::lineage::SnapshotRecords;
use mcomp_wire::meta::{Allocation, AllocationChange, ChangesReport, Query, QueryResult};

use crate::{Cluster, Error};

/// All allocations, and the changes that lead back to those of earlier log entries.
#[derive(Clone, Debug, Default)]
pub struct AllocationHistory {
    /// The allocations by address. Each part of a long list is from another instant.
    pub allocations: Vec<Allocation>,
    /// The changes in log order, up to the last part of `allocations`.
    pub changes: Vec<AllocationChange>,
}

impl Cluster {
    /// Returns the index of a committed log entry. No command that had a reply before this call has
    /// a higher one.
    pub fn log_index(&self) -> Result<u64, Error> {
        Ok(self.changes((u64::MAX, 0), 0)?.index)
    }

    /// Returns the records of snapshots and restores.
    pub fn snapshot_records(&self) -> Result<SnapshotRecords, Error> {
        match self.query(&Query::Snapshots)? {
            QueryResult::Snapshots(records) => Ok(records),
            _ => Err(self.unexpected_reply()),
        }
    }

    /// Returns the allocations and their changes. Undoing the changes from the last one on yields
    /// the allocations after each of the log entries in `entries`, which must be committed.
    ///
    /// Returns `None` if the changes are no longer known, because there were too many, or a restore
    /// has run since.
    pub fn allocation_history(
        &self,
        entries: RangeInclusive<u64>,
    ) -> Result<Option<AllocationHistory>, Error> {
        let mut history = AllocationHistory::default();
        let mut next_part = Some(0);
        let mut next_change = (entries.start() + 1, 0);
        while let Some(from) = next_part {
            let QueryResult::Allocations { allocations, next } =
                self.query(&Query::Allocations { from })?
            else {
                return Err(self.unexpected_reply());
            };
            history.allocations.extend(allocations);
            next_part = next;
            // The servers keep few changes, so these are fetched after each part.
            match self.append_changes(&mut history.changes, next_change, *entries.end())? {
                Some(next) => next_change = next,
                None => return Ok(None),
            }
        }
        Ok(Some(history))
    }

    /// Appends the changes from `from` until now. Returns the start of later ones, or `None` if
    /// some are unknown.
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
        match self.query(&Query::Changes { from, all_until })? {
            QueryResult::Changes(report) => Ok(report),
            _ => Err(self.unexpected_reply()),
        }
    }
}
