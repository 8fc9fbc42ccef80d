//! The source's side of a move. It sends its blocks when the target asks for them, and closes its
//! memory to clients for the final copy pass.

use std::time::Duration;

use mcomp_moves::Gate;
use mcomp_shm::mutant;
use mcomp_wire::control::encode;
use mcomp_wire::moves::{CopyRequest, MovePhase};
use mcomp_wire::{BLOCK_SIZE, Status};
use uuid::Uuid;

use super::blocker::{self, Blocker};
use crate::context::ServerContext;
use crate::memory::RequestError;
use crate::outgoing_copy::{OutgoingCopy, Pass};

/// How long we wait for the thread that applies log entries before we give up on closing the
/// memory. Clients are still being served during this wait.
const GATE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerContext {
    /// Executes one of the requests with which a move's target copies our memory, and returns the
    /// body of the reply. `connection` is the ID of the connection that it arrived on.
    pub(crate) fn copy_memory(
        &self,
        connection: u64,
        request: CopyRequest,
    ) -> Result<Vec<u8>, RequestError> {
        if let CopyRequest::Begin { attempt, token } = request {
            return self
                .begin_copy(connection, attempt, token)
                .map(|blocks| encode(&blocks));
        }
        let mut outgoing = self.outgoing.lock();
        let Some(copy) = outgoing
            .as_mut()
            .filter(|copy| copy.connection == connection)
        else {
            let message = "no copy is in progress on this connection";
            return Err(RequestError::new(Status::NotFound, message));
        };
        match (request, copy.pass) {
            (CopyRequest::Next, Pass::Early | Pass::Last) => self.next_part(copy),
            (CopyRequest::Close, Pass::Early) if copy.is_between_passes() => {
                let closed = self.close(copy);
                self.moves
                    .set_blocker(copy.attempt, blocker::text_of(&closed));
                closed.map(|()| Vec::new()).map_err(busy)
            }
            (CopyRequest::Finish, Pass::Ended) => {
                let words = self
                    .progress_records
                    .while_unchanged(|| self.segment.inherited_words());
                Ok(encode(&words))
            }
            _ => Err(RequestError::new(
                Status::Malformed,
                format!("{request:?} is out of order in this copy"),
            )),
        }
    }

    /// Discards the state of the outgoing copy if it belongs to this connection, which has closed.
    pub(crate) fn discard_copy_of(&self, connection: u64) {
        let Some(copy) = self
            .outgoing
            .lock()
            .take_if(|copy| copy.connection == connection)
        else {
            return;
        };
        if self.moves.log().undecided == Some(copy.attempt) {
            self.moves.set_phase(copy.attempt, MovePhase::Waiting);
        }
    }

    /// Discards the outgoing copy unless it belongs to the given move attempt. If the copy is
    /// locked right now, we leave it to be discarded when its connection closes.
    pub(super) fn discard_copy_unless(&self, attempt: Option<u64>) {
        if let Some(mut outgoing) = self.outgoing.try_lock() {
            outgoing.take_if(|copy| Some(copy.attempt) != attempt);
        }
    }

    /// Starts a new copy, after verifying that the peer really is the move's target. Returns the
    /// number of blocks that have ever been written, for progress reports.
    fn begin_copy(&self, connection: u64, attempt: u64, token: Uuid) -> Result<u64, RequestError> {
        let view = self.moves.move_status().view;
        self.closed_gate(attempt).map_err(busy)?;
        if !self.connector.confirms_at(&view.target, self.id, token) {
            let message = format!(
                "the target of the move does not confirm this connection at {:?}",
                view.target
            );
            return Err(RequestError::new(Status::Denied, message));
        }
        *self.outgoing.lock() = Some(OutgoingCopy::new(
            connection,
            attempt,
            self.segment.blocks(),
        ));
        let written_bytes = self.segment.bytes_used();
        self.moves.note_copy_started(attempt, written_bytes);
        Ok(written_bytes / BLOCK_SIZE)
    }

    /// Returns the gate value that would close our memory for this move attempt, without storing
    /// it. Fails unless we are that attempt's source and are serving our memory.
    fn closed_gate(&self, attempt: u64) -> Result<Gate, Blocker> {
        let gate = self
            .segment
            .move_gate()
            .closed_for(attempt, &self.moves.log());
        let gate = gate.ok_or(Blocker::NotTheSource { attempt })?;
        if self.segment.is_closed() {
            return Err(Blocker::NotServing { server: self.id });
        }
        Ok(gate)
    }

    fn next_part(&self, copy: &mut OutgoingCopy) -> Result<Vec<u8>, RequestError> {
        if copy.is_between_passes() {
            self.forget_plain_blocks(copy);
        }
        let mut bytes = Vec::new();
        let part = copy.next_part(&self.segment, &mut bytes);
        let part = part.map_err(|block| busy(Blocker::StillWritable { block }))?;
        self.moves
            .add_copied(copy.attempt, part.blocks.len() as u64 * BLOCK_SIZE);
        Ok([encode(&part), bytes].concat())
    }

    /// Makes the next copy pass resend the blocks that mappings without userfaultfd may have
    /// modified, since we can't detect their stores. Returns whether there are any such blocks.
    fn forget_plain_blocks(&self, copy: &mut OutgoingCopy) -> bool {
        let Some(blocks) = self.unreplicated_pager().take_plain_blocks() else {
            return false;
        };
        copy.forget(blocks);
        true
    }

    /// Closes the memory to clients for the final copy pass. On error, the memory stays open,
    /// unless something else such as a restore has closed it.
    fn close(&self, copy: &mut OutgoingCopy) -> Result<(), Blocker> {
        self.check_in_place()?;
        if self.forget_plain_blocks(copy) {
            return Err(Blocker::PlainMappingEnded);
        }
        // This recall is best effort. If a pager doesn't return a block, or fetches it again, it
        // simply keeps the block, because the target inherits our record of who holds what.
        let _ = self.unreplicated_pager().recall_all();
        let gate_guard = self
            .moves
            .try_lock_gate_for(GATE_LOCK_TIMEOUT)
            .ok_or(Blocker::Zeroing)?;
        let open = self.segment.move_gate();
        let closed = self.closed_gate(copy.attempt)?;
        self.cuts.interrupt("the server is being moved", || {
            if !self.moves.close(&gate_guard, closed) {
                return Err(Blocker::Restoring);
            }
            // Check for local mappings again now that the memory is closed. A program acquires its
            // mapping's file lock before it checks that the memory is open, so we see every mapping
            // that was allowed in.
            let checked = self.check_in_place();
            if checked.is_err() {
                self.moves.set_gate(&gate_guard, open);
            }
            checked
        })?;
        drop(gate_guard);
        self.quiesce(copy.connection);
        mutant::freeze_at("move-closed");
        copy.pass = Pass::Last;
        Ok(())
    }
}

fn busy(blocker: Blocker) -> RequestError {
    RequestError::new(Status::Busy, blocker.to_string())
}
