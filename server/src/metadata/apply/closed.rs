//! Handles log entries while the memory is closed because the server is moving to another process.
//!
//! We apply nothing to closed memory, and don't advance its applied index. The applier only keeps
//! the fencing tokens and the state of the move up to date. When the memory reopens, it asks for
//! the whole metadata state, as after a Raft snapshot, and uses the applied index in the segment to
//! find the work that it has skipped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_moves::MoveAction;

use super::{Applier, ApplyBatch};
use crate::metadata::DriverEvent;

/// How long the applier waits for the whole state before asking again. The Raft driver drops the
/// request if its queue or its disk is full.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Whether the applier is applying batches to the memory, or has skipped some and needs the whole
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyMode {
    Applying,
    Skipping,
    /// The applier has skipped batches, and asked for the whole state at this time.
    Asked(Instant),
}

impl ApplyMode {
    /// Returns when the applier should repeat its request for the whole state.
    pub(super) fn due(self) -> Option<Instant> {
        if let ApplyMode::Asked(at) = self {
            Some(at + ASK_AGAIN)
        } else {
            None
        }
    }
}

impl Applier {
    /// Opens or closes the memory if the batch has decided a move, and then applies the batch if
    /// the memory is open.
    pub(super) fn handle_batch(&mut self, mut batch: ApplyBatch) {
        let moves = Arc::clone(&self.moves);
        let gate_guard = moves.lock_gate();
        if let Some(view) = batch.moves.take() {
            moves.set_view(&gate_guard, view);
        }
        let has_all = self.mode == ApplyMode::Applying || batch.full_state.is_some();
        match moves.next_step() {
            Some(MoveAction::Set(gate)) if gate.is_closed() => moves.set_gate(&gate_guard, gate),
            Some(MoveAction::Set(gate)) if has_all => {
                // Bring the fences and the `ended` index up to date before we open the memory, so
                // that the very first request or direct read respects all leases and frees.
                self.apply_fences(&batch);
                self.segment.raise_ended_index(batch.log_id, batch.index);
                moves.set_gate(&gate_guard, gate);
            }
            _ => {}
        }
        if has_all && moves.may_apply() {
            self.mode = ApplyMode::Applying;
            return self.apply_entries(batch);
        }
        self.apply_fences(&batch);
        self.fences
            .publish(self.segment.applied_index(batch.log_id), batch.index, None);
        self.skip();
    }

    /// Resumes the work left over from earlier batches, unless a move has closed the memory.
    pub(super) fn continue_work(&mut self) {
        let moves = Arc::clone(&self.moves);
        let _gate_guard = moves.lock_gate();
        if self.mode == ApplyMode::Applying && moves.may_apply() {
            self.prepare_pending(false)
        } else {
            self.skip()
        }
    }

    fn apply_fences(&self, batch: &ApplyBatch) {
        match &batch.full_state {
            Some(state) => self.fences.apply(batch.index, state.guards().iter()),
            None => self
                .fences
                .apply(batch.index, batch.effects.iter().map(|(_, effect)| effect)),
        }
    }

    /// Discards all pending work, which we can later derive from the whole state. Asks for that
    /// state if the memory is open or about to open.
    fn skip(&mut self) {
        self.pending.clear();
        if let Some(freed) = &mut self.freed {
            freed.clear();
        }
        if !self.moves.may_apply() && !matches!(self.moves.next_step(), Some(MoveAction::Set(_))) {
            self.mode = ApplyMode::Skipping;
        } else if self.mode.due().is_none_or(|due| due <= Instant::now()) {
            let _ = self.events.try_send(DriverEvent::FullState);
            self.mode = ApplyMode::Asked(Instant::now());
        }
    }
}
