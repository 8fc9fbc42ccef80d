//! The source of a move: it replies to the requests of the target, and closes its memory for the
//! last pass.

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

/// Time for which the close waits for the thread that applies entries. The memory is served
/// meanwhile.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerContext {
    /// Executes a request that has arrived over this connection, and returns the body of its reply.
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

    /// Forgets the copy of a connection that has ended.
    pub(crate) fn end_copy_of(&self, connection: u64) {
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

    /// Forgets a copy for another attempt. A copy that is in use ends with its connection.
    pub(super) fn end_copy_unless(&self, attempt: Option<u64>) {
        if let Some(mut outgoing) = self.outgoing.try_lock() {
            outgoing.take_if(|copy| Some(copy.attempt) != attempt);
        }
    }

    /// Returns the number of written blocks.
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
        self.moves.note_beginning(attempt, written_bytes);
        Ok(written_bytes / BLOCK_SIZE)
    }

    /// The gate with which this process would close now.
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

    /// Lets the next pass repeat the blocks that plain mappings may have changed. Returns whether
    /// there are any.
    fn forget_plain_blocks(&self, copy: &mut OutgoingCopy) -> bool {
        let Some(blocks) = self.own_pager().take_plain_blocks() else {
            return false;
        };
        copy.forget(blocks);
        true
    }

    /// Closes the memory for the last pass. After an error it is open.
    fn close(&self, copy: &mut OutgoingCopy) -> Result<(), Blocker> {
        self.check_in_place()?;
        if self.forget_plain_blocks(copy) {
            return Err(Blocker::PlainMappingEnded);
        }
        // A pager keeps the blocks that it does not return, or fetches again. The target inherits
        // their holders.
        let _ = self.own_pager().recall_all();
        let turn = self
            .moves
            .turn_within(TURN_TIMEOUT)
            .ok_or(Blocker::Zeroing)?;
        let open = self.segment.move_gate();
        let closed = self.closed_gate(copy.attempt)?;
        self.cuts.interrupt("the server is being moved", || {
            if !self.moves.close(&turn, closed) {
                return Err(Blocker::Restoring);
            }
            // A mapping takes its file lock and then checks the gate. So this sees each mapping
            // that was admitted.
            let checked = self.check_in_place();
            if checked.is_err() {
                self.moves.set_gate(&turn, open);
            }
            checked
        })?;
        drop(turn);
        self.quiesce(copy.connection);
        mutant::freeze_at("move-closed");
        copy.pass = Pass::Last;
        Ok(())
    }
}

fn busy(blocker: Blocker) -> RequestError {
    RequestError::new(Status::Busy, blocker.to_string())
}
