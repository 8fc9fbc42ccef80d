//! Reference counts for allocations that programs have mapped.
//!
//! A mapped allocation behaves like an open file. Freeing it removes its name immediately, but its
//! memory is not reused until the last reference is dropped. References belong to sessions, so a
//! dead program's references expire with its session.
//!
//! Small allocations share a block (a slab) with others. If a machine becomes unresponsive, its
//! pager can hold that block long after the last reference is gone, and a new allocation in the
//! block would have to wait for it. So taking a reference closes the slab to new allocations.

use mcomp_wire::Status;
use mcomp_wire::meta::CommandResult;

use crate::allocator::Run;
use crate::entry::CommandId;
use crate::records::Retained;
use crate::state::ApplyContext;
use crate::{CommandError, MetadataState};

impl MetadataState {
    pub(crate) fn retain(
        &mut self,
        id: CommandId,
        addr: u64,
        generation: u64,
        size: u64,
    ) -> Result<CommandResult, CommandError> {
        let own = self
            .retained
            .get(&addr)
            .filter(|retained| retained.generation == generation);
        let present = match own.and_then(|retained| retained.freed.as_ref()) {
            Some(runs) => runs.iter().map(|run| run.capacity).sum(),
            None => self.find(addr, Some(generation))?.size,
        };
        if present < size {
            let message = format!(
                "the allocation at {addr} has only {present} of {size} bytes: it has shrunk"
            );
            return Err(CommandError::new(Status::OutOfRange, message));
        }
        self.change_session(id.session, |session| {
            session.references.insert(id.number, addr)
        });
        let retained = self.retained.entry(addr).or_insert(Retained {
            generation,
            count: 0,
            freed: None,
        });
        retained.count += 1;
        self.allocator.close_slab(addr);
        Ok(CommandResult::Done)
    }

    pub(crate) fn unretain(
        &mut self,
        id: CommandId,
        context: &mut ApplyContext,
    ) -> Result<CommandResult, CommandError> {
        let addr = self
            .change_session(id.session, |session| session.references.remove(&id.number))
            .flatten();
        let Some(addr) = addr else {
            let message = format!("command {} of this session holds no reference", id.number);
            return Err(CommandError::new(Status::NotFound, message));
        };
        self.end_reference(addr, context);
        Ok(CommandResult::Done)
    }

    pub(crate) fn end_reference(&mut self, addr: u64, context: &mut ApplyContext) {
        let retained = self
            .retained
            .get_mut(&addr)
            .expect("each reference is counted");
        retained.count -= 1;
        if retained.count > 0 {
            return;
        }
        let freed = retained.freed.take();
        self.retained.remove(&addr);
        for run in freed.unwrap_or_default() {
            self.free_memory(run, context);
        }
    }

    /// Fails if the allocation at `addr` is mapped. Call this before moving or shrinking it.
    pub(crate) fn check_unmapped(&self, addr: u64) -> Result<(), CommandError> {
        if !self.retained.contains_key(&addr) {
            return Ok(());
        }
        let message = format!(
            "the allocation at {addr} is mapped, so it cannot move or shrink: end its mappings \
             (`mcomp map ls`) first"
        );
        Err(CommandError::new(Status::Locked, message))
    }

    /// Returns the memory that has been freed but cannot be reused yet, because programs still map
    /// it.
    pub(crate) fn withheld(&self) -> impl Iterator<Item = Run> {
        self.retained
            .values()
            .flat_map(|retained| retained.freed.iter().flatten().copied())
    }
}
