//! References: allocations that programs map.
//!
//! A mapped allocation is like an open file. A free removes its name at once, and its memory stays
//! until the last reference has ended. References belong to sessions, so those of a dead program
//! end too.
//!
//! A small allocation shares its block with others. A pager may keep that block long after the last
//! reference, if its machine is silent. A new allocation in the block would wait for that machine,
//! so the first reference closes the slab.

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

    /// Rejects a change that would take memory from under a mapping.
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

    /// Memory that is neither allocated nor free, because it still has references.
    pub(crate) fn withheld(&self) -> impl Iterator<Item = Run> {
        self.retained
            .values()
            .flat_map(|retained| retained.freed.iter().flatten().copied())
    }
}
