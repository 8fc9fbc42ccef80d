//! Builds the initial state of a new Raft log. At the cluster's first start this state is empty.
//! After `mcomp member recover`, it continues from the most up-to-date surviving log.

use mcomp_wire::members::{ListPosition, ServerLocation, ServerRecord, VersionRange};
use mcomp_wire::meta::{LOST, MembersReport, Owner};
use mcomp_wire::recover::{Contents, LogReport, newest_memory, process_of};
use mcomp_wire::{Space, limits};

use crate::apply::first_serial;
use crate::history::AllocationMap;
use crate::{Entry, MetadataState, Stamp};

/// How far a recovery advances the log index. Entries might be missing from the surviving logs, and
/// an absent server might have applied them, so we must not reuse their indices.
pub const RECOVERY_GAP: u64 = 1 << 30;

impl MetadataState {
    /// Turns this state into the initial state of a new log, which starts at `position`.
    ///
    /// Each of the participating `processes` is recorded with its disk ID, and all other disk IDs
    /// are forgotten. A server that has neither an old record nor a participating process gets its
    /// address from `listed`.
    ///
    /// # Errors
    /// Returns the ID of a server whose address is unknown.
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
        members.position = position;
        // Abandon any move in progress. A lost entry might have cancelled it, which would leave the
        // target with a stale copy.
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

    /// Derives the state with which a recovery continues from this one. `unix_ms` is the current
    /// Unix time.
    ///
    /// Log entries might have been lost, so clients cannot rely on anything that they hold. We
    /// therefore drop all sessions, leases, locks and mapping references, and give each allocation
    /// a new generation, which invalidates old handles. Names and the contents of the memory
    /// survive. If lost entries were applied to the memory, a parent might have had further
    /// children, so we label the surviving ones [`LOST`].
    #[must_use]
    pub fn recovered(mut self, unix_ms: u64, reports: &[LogReport]) -> MetadataState {
        self.follow_segments(reports);
        // We must continue above any serial number that the lost entries used. A number derived
        // from the clock does that. If the clock is evidently behind, we skip far ahead instead.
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
        // The log can end beyond `self.index`, with entries that don't concern the state.
        let end = reports
            .iter()
            .map(|report| report.end)
            .max()
            .unwrap_or_default();
        let has_lost_entries = reports
            .iter()
            .any(|report| report.memory.applied > end.index);
        let mut entries = self.allocations.clone().into_entries();
        for (allocation, owner) in entries.values_mut().zip(owners) {
            serial = serial.saturating_add(1);
            allocation.generation = serial;
            allocation.owner = owner;
            allocation.lease = None;
            if has_lost_entries && matches!(owner, Owner::Parent { .. }) {
                allocation.labels = vec![(LOST.0.to_owned(), LOST.1.to_owned())];
            }
        }
        // Drop allocations on servers that have since been removed. A lost entry must have freed
        // them. That entry also freed all their children or siblings.
        entries.retain(|addr, allocation| {
            allocation
                .runs(*addr)
                .all(|run| run.addr + run.capacity <= self.space.size())
        });
        for (&(parent, _), child) in &self.children {
            if !entries.contains_key(&parent) || !entries.contains_key(child) {
                for sibling in self.children_of(parent, 0) {
                    entries.remove(&sibling);
                }
            }
        }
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

    /// Adopts the cluster's ID and size from the servers' shared memory segments, if those reflect
    /// entries that this log has lost.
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

    /// Raises the restore and membership epochs above any that the servers' segments have seen.
    fn continue_above(&mut self, reports: &[LogReport]) {
        let known = self.members.clone();
        for LogReport { memory, .. } in reports {
            self.restore_epoch = self
                .restore_epoch
                .max(memory.restore_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.raise_epoch(memory.membership_epoch.min(limits::MAX_SERIAL_GIVEN));
            self.log_was_lost |= memory.membership_epoch > 0;
        }
        // If a server's memory differs from our record but has voted on replicated blocks, a lost
        // entry must have admitted it. Drop our outdated record, or we would reject that memory as
        // stale.
        self.members.members.retain(|server, member| {
            let memory = process_of(*server, &known, reports).map(|process| process.memory);
            memory.is_none_or(|memory| memory.id == member.memory || memory.membership_epoch == 0)
        });
        self.restore_epoch += 1;
        self.members.epoch += 1;
    }

    /// Returns the restore epoch that the last `mcomp member recover` assigned to all servers, or 0
    /// if there was none. Servers reject requests from earlier epochs.
    pub fn restore_epoch(&self) -> u64 {
        self.restore_epoch
    }
}

/// Builds the record for `server` in a new log. Returns `None` if its address is unknown.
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
            // The server has moved, and we infer the move attempt from its segment. If this segment
            // is open while another process holds a copy from the same attempt, this is the source
            // and the attempt was cancelled.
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
