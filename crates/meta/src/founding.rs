//! The state with which a log begins: an empty one at the first start, or that of the best old log after a recovery.

use mcomp_wire::limits;
use mcomp_wire::members::{ListPosition, ServerLocation, ServerRecord, VersionRange};
use mcomp_wire::meta::Owner;
use mcomp_wire::recover::LogReport;

use crate::apply::first_serial;
use crate::history::AllocationMap;
use crate::{Entry, MetadataState, Stamp};

/// Entries that a recovery skips. A server that did not take part may have applied some of them.
pub const RECOVERY_GAP: u64 = 1 << 30;

impl MetadataState {
    /// Makes this the first state of the log at `position`. Each of `processes` gets its record and its disk id, and all
    /// other disks are forgotten. A state without records takes them from `listed`, which has one for each server.
    pub fn found(&mut self, position: ListPosition, stamp: Stamp, listed: &[ServerLocation], processes: &[LogReport]) {
        self.apply(position.index, Entry { stamp, request: None });
        let members = &mut self.members;
        members.position = position;
        if members.servers.is_empty() {
            let record = |location: &ServerLocation| ServerRecord { location: location.clone(), ..Default::default() };
            members.servers = listed.iter().map(record).collect();
            members.version = VersionRange::OWN.max;
        }
        let targets = members.moving.iter_mut().map(|moving| &mut moving.target);
        members.servers.iter_mut().chain(targets).for_each(|record| record.disk = None);
        members.leaving.clear();
        let mut elsewhere = Vec::new();
        for process in processes {
            match self.record_mut(process.server, |record| record.location.address == process.location.address) {
                Some(record) => record.disk = Some(process.disk),
                None => elsewhere.push(process),
            }
        }
        elsewhere.into_iter().for_each(|process| self.place_process(process));
    }

    /// Records a process at an address without a record. It is the server if no other process is, and leaves otherwise.
    fn place_process(&mut self, process: &LogReport) {
        let record = ServerRecord { location: process.location.clone(), disk: Some(process.disk), versions: None };
        match self.members.servers.get_mut(process.server as usize) {
            Some(present) if present.disk.is_none() => *present = record,
            _ => self.members.leaving.push((process.server, record)),
        }
    }

    /// The state that continues this one after a recovery at the time of day `unix_ms`.
    ///
    /// Entries may be missing, so programs must not rely on anything that they hold. All sessions, leases, locks and
    /// references end, and each allocation gets a new generation. Names and the contents of the memory remain.
    #[must_use]
    pub fn recovered(self, unix_ms: u64, reports: &[LogReport]) -> MetadataState {
        // The missing entries have used lower numbers than a new log would, unless the clock is wrong.
        let by_clock = Some(first_serial(unix_ms)).filter(|serial| *serial > self.serial);
        let mut serial = by_clock.unwrap_or(self.serial.saturating_add(RECOVERY_GAP));
        let owners: Vec<Owner> = self.all_allocations().map(|allocation| allocation.owner_after_restore()).collect();
        let mut entries = self.allocations.clone().into_entries();
        for (allocation, owner) in entries.values_mut().zip(owners) {
            serial = serial.saturating_add(1);
            (allocation.generation, allocation.owner, allocation.lease) = (serial, owner, None);
        }
        let allocations = AllocationMap::new(entries, self.index);
        let mut next = MetadataState { allocations, serial, ..MetadataState::new(self.space) };
        next.derive().expect("the allocations are those of a valid state");
        next.inherit(self);
        next.members.removal = None;
        next.continue_above(reports);
        next
    }

    /// Raises the epochs above those of the segments.
    fn continue_above(&mut self, reports: &[LogReport]) {
        for LogReport { server, memory, .. } in reports {
            self.restore_epoch = self.restore_epoch.max(memory.restore_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.raise_epoch(memory.membership_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.log_was_lost |= memory.membership_epoch > 0;
            // A missing entry has accepted memory that has voted since. That memory must not count as outdated.
            let is_reported = |id| reports.iter().any(|report| report.memory.id == id);
            let is_superseded = self.members.members.get(server).is_some_and(|member| !is_reported(member.memory));
            if is_superseded && memory.membership_epoch > 0 {
                self.members.members.remove(server);
            }
        }
        self.restore_epoch += 1;
        self.members.epoch += 1;
    }

    /// Restore epoch that the last recovery has given to all segments; 0 without one.
    pub fn restore_epoch(&self) -> u64 {
        self.restore_epoch
    }
}
