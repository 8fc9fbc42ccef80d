//! The state with which a log begins: an empty one at the first start, or that of the best old log
//! after a recovery.

use mcomp_wire::members::{ListPosition, ServerLocation, ServerRecord, VersionRange};
use mcomp_wire::meta::{MembersReport, Owner};
use mcomp_wire::recover::{Contents, LogReport, newest_memory, process_of};
use mcomp_wire::{Space, limits};

use crate::apply::first_serial;
use crate::history::AllocationMap;
use crate::{Entry, MetadataState, Stamp};

/// Entries that a recovery skips. A server that did not take part may have applied some of them.
pub const RECOVERY_GAP: u64 = 1 << 30;

impl MetadataState {
    /// Makes this the first state of the log at `position`. Each of `processes` gets its record and
    /// its disk id, and all other disks are forgotten. A server with neither a record nor a process
    /// gets its location from `listed`.
    ///
    /// # Errors
    /// The id of a server without any location.
    pub fn bootstrap(
        &mut self,
        position: ListPosition,
        stamp: Stamp,
        listed: &[ServerLocation],
        processes: &[LogReport],
    ) -> Result<(), u32> {
        self.apply(
            position.index,
            Entry {
                stamp,
                request: None,
            },
        );
        let members = &mut self.members;
        if members.servers.is_empty() {
            let newest = processes
                .iter()
                .filter_map(|process| process.versions)
                .map(|versions| versions.max);
            members.version = newest.fold(VersionRange::OWN.max, u16::min);
        }
        let record_of = |server| bootstrap_record(server, members, listed, processes).ok_or(server);
        members.servers = (0..members.shape.servers())
            .map(record_of)
            .collect::<Result<_, _>>()?;
        // A missing entry may have cancelled the move, so that its target has a stale copy.
        members.position = position;
        members.moving = None;
        members.leaving = Vec::new();
        for process in processes {
            if members.process(process.server, process.disk).is_none() {
                let location = process.location.clone();
                let disk = Some(process.disk);
                members.leaving.push((
                    process.server,
                    ServerRecord {
                        location,
                        disk,
                        ..ServerRecord::default()
                    },
                ));
            }
        }
        Ok(())
    }

    /// The state that continues this one after a recovery at the time of day `unix_ms`.
    ///
    /// Entries may be missing, so programs must not rely on anything that they hold. All sessions,
    /// leases, locks and references end, and each allocation gets a new generation. Names and the
    /// contents of the memory remain.
    #[must_use]
    pub fn recovered(mut self, unix_ms: u64, reports: &[LogReport]) -> MetadataState {
        self.follow_segments(reports);
        // The missing entries have used lower numbers than a new log would, unless the clock is
        // wrong.
        let by_clock = first_serial(unix_ms);
        let mut serial = if by_clock > self.serial {
            by_clock
        } else {
            self.serial.saturating_add(RECOVERY_GAP)
        };
        let owners: Vec<Owner> = self
            .all_allocations()
            .map(|allocation| allocation.owner_after_restore())
            .collect();
        let mut entries = self.allocations.clone().into_entries();
        for (allocation, owner) in entries.values_mut().zip(owners) {
            serial = serial.saturating_add(1);
            allocation.generation = serial;
            allocation.owner = owner;
            allocation.lease = None;
        }
        // A missing entry has freed the memory of a server that was removed since.
        entries.retain(|addr, allocation| {
            allocation
                .runs(*addr)
                .all(|run| run.addr + run.capacity <= self.space.size())
        });
        let allocations = AllocationMap::new(entries, self.index);
        let mut next = MetadataState {
            allocations,
            serial,
            ..MetadataState::new(self.space)
        };
        next.derive()
            .expect("the allocations are those of a valid state");
        next.inherit(self);
        next.members.removal = None;
        next.continue_above(reports);
        next
    }

    /// Takes the id and the size of the cluster from the segments, if the log lacks them.
    fn follow_segments(&mut self, reports: &[LogReport]) {
        if self.log_id == 0 {
            self.log_id = reports
                .iter()
                .map(|report| report.memory.log_id)
                .max()
                .unwrap_or(0);
        }
        let Some(memory) = newest_memory(reports) else {
            return;
        };
        if !memory.has_later_size(&self.members, self.index) || !memory.size.is_sound() {
            return;
        }
        let Some(space) = Space::new(self.space.k(), memory.size.n) else {
            return;
        };
        let members = &mut self.members;
        let servers = memory.size.servers();
        let first_servers = if members.servers.is_empty() {
            space.n()
        } else {
            members.first_servers.min(space.n())
        };
        members.shape = memory.size;
        members.first_servers = first_servers;
        members.removals = memory.removals.unwrap_or(members.removals);
        members.servers.truncate(servers as usize);
        members.members.retain(|server, _| *server < servers);
        self.memories.retain(|server, _| *server < servers);
        self.space = space;
    }

    /// Raises the epochs above those of the segments.
    fn continue_above(&mut self, reports: &[LogReport]) {
        let known = self.members.clone();
        for LogReport { memory, .. } in reports {
            self.restore_epoch = self
                .restore_epoch
                .max(memory.restore_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.raise_epoch(memory.membership_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.log_was_lost |= memory.membership_epoch > 0;
        }
        // A missing entry has accepted memory that has voted since. That memory must not count as
        // stale.
        self.members.members.retain(|server, member| {
            let memory = process_of(*server, &known, reports).map(|process| process.memory);
            memory.is_none_or(|memory| memory.id == member.memory || memory.membership_epoch == 0)
        });
        self.restore_epoch += 1;
        self.members.epoch += 1;
    }

    /// Restore epoch that the last recovery has given to all segments; 0 without one.
    pub fn restore_epoch(&self) -> u64 {
        self.restore_epoch
    }
}

/// The first record of `server` in a new log.
fn bootstrap_record(
    server: u32,
    members: &MembersReport,
    listed: &[ServerLocation],
    processes: &[LogReport],
) -> Option<ServerRecord> {
    let old = members.servers.get(server as usize).cloned();
    let at = |location: &ServerLocation| ServerRecord {
        location: location.clone(),
        ..ServerRecord::default()
    };
    let Some(process) = process_of(server, members, processes) else {
        let record = old.or_else(|| listed.get(server as usize).map(at))?;
        return Some(ServerRecord {
            disk: None,
            ..record
        });
    };
    let known_switch = old.as_ref().map_or(0, |old| old.switched);
    let record = match old {
        Some(old) if old.location.address == process.location.address => old,
        _ => {
            // Open memory beside a copy of the same attempt is that of the source: the attempt was
            // cancelled.
            let is_copied = |attempt| {
                processes
                    .iter()
                    .any(|other| other.memory.contents == Contents::Copy(attempt))
            };
            let switched = match process.memory.contents {
                Contents::Open(attempt) if is_copied(attempt) => 0,
                Contents::Open(attempt) | Contents::Copy(attempt) => attempt,
                _ => known_switch,
            };
            ServerRecord {
                switched,
                ..at(&process.location)
            }
        }
    };
    Some(ServerRecord {
        disk: Some(process.disk),
        ..record
    })
}
