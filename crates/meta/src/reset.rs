//! Replaces the whole allocation table when a snapshot is restored.
//!
//! The snapshot's table is uploaded in parts, and takes effect atomically with the last part. From
//! the first part on we refuse new allocations, because a server would zero their memory while the
//! restore is writing to it. We validate each part on arrival. The last part arrives after the
//! memory has been overwritten, and by then it is too late to fail over an earlier one.
//!
//! The upload belongs to a session, and is dropped if that session ends. Installing the table ends
//! all sessions, including the uploader's, so that delayed commands from before the restore have no
//! effect.

use std::ops::Range;

use mcomp_wire::meta::{
    Allocation, Command, CommandRequest, CommandResult, are_extents, reserved_ranges,
};
use mcomp_wire::{Space, Status, limits};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::allocator::Run;
use crate::history::{AllocationMap, Entries};
use crate::records::AllocationEntry;
use crate::state::{ApplyContext, IncomingTable, InvariantResult};
use crate::table::{check_labels, check_name};
use crate::{CommandError, MetadataState};

/// The serialized form of an [`IncomingTable`].
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredTable {
    session: Uuid,
    parts: u32,
    allocations: Entries,
}

impl MetadataState {
    /// Adds one part of a restored allocation table. For the final part, `last` is `Some(above)`:
    /// we then install the table, and continue generations and fencing tokens above that number.
    pub(crate) fn replace_allocations(
        &mut self,
        session: Uuid,
        part: u32,
        last: Option<u64>,
        allocations: Vec<Allocation>,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        if part == 0 {
            self.incoming = Some(Box::new(IncomingTable {
                session,
                parts: 0,
                table: MetadataState::new(self.space),
            }));
        }
        let Some(incoming) = self
            .incoming
            .as_mut()
            .filter(|incoming| incoming.session == session && incoming.parts == part)
        else {
            let message = format!(
                "part {part} of an allocation table is not the next part: start again with part 0"
            );
            return Err(CommandError::new(Status::Invalid, message));
        };
        if let Some(above) = last.filter(|above| *above > limits::MAX_SERIAL_GIVEN) {
            let message = format!(
                "fences cannot continue above {above}: the maximum is {}",
                limits::MAX_SERIAL_GIVEN
            );
            return Err(CommandError::new(Status::Invalid, message));
        }
        incoming.parts = incoming.parts.saturating_add(1);
        if let Err(error) = incoming.add_all(allocations) {
            self.incoming = None;
            return Err(error);
        }
        if let Some(above) = last {
            let incoming = self.incoming.take().expect("a part was added");
            // A child can arrive before its parent, so we can't check this any earlier.
            incoming
                .table
                .check_children()
                .map_err(|problem| CommandError::new(Status::BadData, problem))?;
            self.install_table(incoming.table, session, above);
            context.result.effects.extend(self.guards());
        }
        Ok(CommandResult::Done)
    }

    /// Replaces this state's allocations with `table`, dropping all sessions, leases and locks. The
    /// memory is not zeroed, because the restore has already filled it.
    fn install_table(&mut self, mut table: MetadataState, session: Uuid, above: u64) {
        table.serial = self.serial.max(above);
        let mut entries = std::mem::take(&mut table.allocations).into_entries();
        for allocation in entries.values_mut() {
            table.serial += 1;
            allocation.generation = table.serial;
            // The snapshot might come from a cluster whose clock is ahead of ours.
            allocation.created_ms = allocation.created_ms.min(self.now_ms);
        }
        table.allocations = AllocationMap::new(entries, self.index);
        table.replaced_by = Some(session);
        let before = std::mem::replace(self, table);
        self.inherit(before);
    }

    /// Whether `request` retries the last part of an allocation table that is already installed.
    /// Installing the table ended the sender's session, so its reply cache cannot tell us.
    pub(crate) fn is_repeated_replacement(&self, request: &CommandRequest) -> bool {
        matches!(
            request.command,
            Command::ReplaceAllocations { last: true, .. }
        ) && self.replaced_by == Some(request.session)
    }

    /// Rejects commands that allocate or publish memory while a restore is uploading its allocation
    /// table.
    pub(crate) fn check_no_restore(&self, command: &Command) -> Result<(), CommandError> {
        let zeroes = matches!(
            command,
            Command::Allocate(_)
                | Command::AddChild { .. }
                | Command::Resize { .. }
                | Command::Replace { .. }
                | Command::Publish(_)
        );
        if zeroes && self.incoming.is_some() {
            let message = "a restore is under way: allocate memory when it is done";
            return Err(CommandError::new(Status::Restoring, message));
        }
        Ok(())
    }

    /// Returns the allocated address ranges of the table that a restore has uploaded so far.
    pub fn incoming_ranges(&self) -> Vec<Range<u64>> {
        match &self.incoming {
            Some(incoming) => incoming.table.allocated_ranges(),
            None => Vec::new(),
        }
    }

    /// Discards the partial allocation table that `session` was uploading, if any.
    pub(crate) fn drop_incoming(&mut self, session: Uuid) {
        self.incoming
            .take_if(|incoming| incoming.session == session);
    }

    fn add_restored(&mut self, allocation: Allocation) -> Result<(), CommandError> {
        let owner = allocation.owner_after_restore();
        let Allocation {
            addr,
            size,
            capacity,
            name,
            labels,
            created_ms,
            extents,
            ..
        } = allocation;
        let bad = |problem: &str| {
            CommandError::new(
                Status::BadData,
                format!("the allocation at {addr}, {size} bytes, {problem}"),
            )
        };
        if size == 0 || size > capacity {
            return Err(bad("is empty or larger than its capacity"));
        }
        check_labels(&labels)?;
        if !are_extents(&extents, addr, size, capacity) {
            return Err(bad("has invalid extents"));
        }
        for (addr, capacity) in reserved_ranges(addr, capacity, &extents) {
            self.allocator
                .reserve(Run { addr, capacity })
                .map_err(|_| bad("overlaps another one, or does not fit"))?;
        }
        self.extents
            .extend(extents.iter().map(|extent| (extent.addr, addr)));
        if let Some(name) = &name {
            check_name(name)?;
            if self.names.insert(name.clone(), addr).is_some() {
                return Err(bad("has the name of another one"));
            }
        }
        self.requested_bytes += size;
        self.text_bytes += crate::size::of_texts(name.as_ref(), &labels);
        let zeroed = vec![(addr, 0)];
        let allocation = AllocationEntry {
            size,
            capacity,
            generation: 0,
            name,
            owner,
            lease: None,
            labels,
            created_ms,
            zeroed,
            extents,
            children_version: 0,
        };
        self.link_owner(addr, owner);
        self.allocations.insert(addr, Box::new(allocation));
        Ok(())
    }
}

impl IncomingTable {
    fn add_all(&mut self, allocations: Vec<Allocation>) -> Result<(), CommandError> {
        if self.table.allocations.len() + allocations.len() > limits::MAX_ALLOCATIONS {
            let message = format!(
                "the allocation table exceeds the limit of {} allocations",
                limits::MAX_ALLOCATIONS
            );
            return Err(CommandError::new(Status::Full, message));
        }
        self.table.check_memory_for_allocation(None)?;
        for allocation in allocations {
            self.table.add_restored(allocation)?;
        }
        Ok(())
    }

    pub(crate) fn into_stored(self) -> StoredTable {
        StoredTable {
            session: self.session,
            parts: self.parts,
            allocations: self.table.allocations.into_entries(),
        }
    }

    /// Deserializes an allocation table that a restore has partially uploaded. The caller checks
    /// its invariants together with the rest of the state.
    pub(crate) fn from_stored(stored: StoredTable, space: Space) -> InvariantResult<IncomingTable> {
        let allocations = AllocationMap::new(stored.allocations, 0);
        let mut table = MetadataState {
            allocations,
            ..MetadataState::new(space)
        };
        table.derive()?;
        Ok(IncomingTable {
            session: stored.session,
            parts: stored.parts,
            table,
        })
    }
}
