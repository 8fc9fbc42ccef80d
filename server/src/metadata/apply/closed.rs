//! Entries that arrive while a move keeps the memory closed, and the entry that opens it.
//!
//! Closed memory gets no entry applied, and reports none. The applier follows only the fences and
//! the move. Afterwards it continues from the whole state, as after a Raft snapshot: the applied
//! index in the segment tells the missing work.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_moves::Step;

use super::{Applier, ApplyBatch};
use crate::metadata::DriverEvent;

/// Time after which the applier asks for the whole state again. A driver with a full queue or a
/// full disk drops the request.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Whether the memory has all batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyMode {
    Applying,
    Skipping,
    /// The applier has asked for the whole state at this time.
    Asked(Instant),
}

impl ApplyMode {
    /// Time at which the applier asks again.
    pub(super) fn due(self) -> Option<Instant> {
        if let ApplyMode::Asked(at) = self {
            Some(at + ASK_AGAIN)
        } else {
            None
        }
    }
}

impl Applier {
    /// Sets the gate as the batch demands, and applies the batch if the gate allows that.
    pub(super) fn handle_batch(&mut self, mut batch: ApplyBatch) {
        let moves = Arc::clone(&self.moves);
        let turn = moves.turn();
        if let Some(view) = batch.moves.take() {
            moves.follow(&turn, view);
        }
        let has_all = self.mode == ApplyMode::Applying || batch.whole.is_some();
        match moves.next_step() {
            Some(Step::Set(gate)) if gate.is_closed() => moves.set_gate(&turn, gate),
            Some(Step::Set(gate)) if has_all => {
                // Requests and readers must meet all leases and ends from the first instant.
                self.apply_fences(&batch);
                self.segment.raise_ended_index(batch.log_id, batch.index);
                moves.set_gate(&turn, gate);
            }
            _ => {}
        }
        if has_all && moves.may_apply() {
            self.mode = ApplyMode::Applying;
            return self.apply_entries(batch);
        }
        self.apply_fences(&batch);
        self.fences
            .publish(self.segment.applied_index(batch.log_id), batch.index);
        self.skip();
    }

    /// Continues the work of earlier batches, if the gate allows that.
    pub(super) fn continue_work(&mut self) {
        let moves = Arc::clone(&self.moves);
        let _turn = moves.turn();
        if self.mode == ApplyMode::Applying && moves.may_apply() {
            self.prepare_pending(false)
        } else {
            self.skip()
        }
    }

    fn apply_fences(&self, batch: &ApplyBatch) {
        match &batch.whole {
            Some(state) => self.fences.apply(batch.index, state.guards().iter()),
            None => self
                .fences
                .apply(batch.index, batch.effects.iter().map(|(_, effect)| effect)),
        }
    }

    /// Drops all work. Asks for the whole state if the memory can continue with it.
    fn skip(&mut self) {
        self.pending.clear();
        if let Some(freed) = &mut self.freed {
            freed.clear();
        }
        if !self.moves.may_apply() && !matches!(self.moves.next_step(), Some(Step::Set(_))) {
            self.mode = ApplyMode::Skipping;
        } else if self.mode.due().is_none_or(|due| due <= Instant::now()) {
            let _ = self.events.try_send(DriverEvent::WholeState);
            self.mode = ApplyMode::Asked(Instant::now());
        }
    }
}
