//! Persists the state of a move to another machine, which decides whether this segment may be
//! served. The crate `moves` defines the protocol.
//!
//! The move's stage and attempt number share one header word, so a crash can't leave them
//! inconsistent. Requests and direct readers check only a summary bit in the header's `gate` word.
//! We set that bit before entering a closed stage, and clear it only after returning to the open
//! stage.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use mcomp_moves::{Gate, Stage};

use crate::error::ShmError;
use crate::gate::MemoryState;
use crate::layout::{GATE_MOVE, GATE_OPEN};
use crate::reader::SegmentReader;
use crate::segment::Segment;

/// The stages of a move, indexed by their number in the header. Any other number is treated as
/// [`Stage::Gone`].
const STAGES: [Stage; 5] = [
    Stage::Open,
    Stage::Closed,
    Stage::Gone,
    Stage::Incoming,
    Stage::Complete,
];
/// The low bits of the header's `move_gate` word hold the stage. The rest holds the attempt number.
const STAGE_BITS: u32 = 3;

impl Segment {
    /// Returns the stage and attempt number of the last move to or from this segment.
    pub fn move_gate(&self) -> Gate {
        let gate = gate_of(self.header().move_gate.load(SeqCst));
        let is_empty = gate.stage == Stage::Open && self.memory_state() == MemoryState::New;
        if is_empty {
            Gate {
                stage: Stage::Empty,
                ..gate
            }
        } else {
            gate
        }
    }

    /// Whether a move to or from another machine keeps the memory closed to requests. If so,
    /// [`Segment::is_closed`] is true as well.
    pub fn is_closed_by_move(&self) -> bool {
        self.header().gate.load(SeqCst) & GATE_MOVE != 0
    }

    /// Closes the memory for a move, and stores `gate` as the move's state. Does nothing and
    /// returns `false` if the memory is already closed for any reason.
    pub fn close_for_move(&self, gate: Gate) -> bool {
        let was_open = self
            .header()
            .gate
            .compare_exchange(GATE_OPEN, GATE_MOVE, SeqCst, SeqCst)
            .is_ok();
        if was_open {
            self.set_move_gate(gate);
        }
        was_open
    }

    /// Stores the state of a move, and closes or opens the memory accordingly. Only one thread at a
    /// time may call this.
    pub fn set_move_gate(&self, gate: Gate) {
        let header = self.header();
        let number = STAGES
            .iter()
            .position(|stage| *stage == gate.stage)
            .unwrap_or_default();
        if gate.is_closed() {
            header.gate.fetch_or(GATE_MOVE, SeqCst);
        }
        header
            .move_gate
            .store((gate.attempt << STAGE_BITS) | number as u64, SeqCst);
        if !gate.is_closed() {
            header.gate.fetch_and(!GATE_MOVE, SeqCst);
        }
    }

    /// Deletes the segment of a server that another process has replaced. We keep it if it holds
    /// the only copy of its data, or if its path now refers to another file.
    ///
    /// # Errors
    /// Fails if the file can't be removed.
    pub fn unlink_if_replaced(&self, is_replicated: bool) -> Result<(), ShmError> {
        let is_only_copy = !is_replicated && self.move_gate().stage != Stage::Gone;
        if is_only_copy || self.has_lost_name() {
            return Ok(());
        }
        self.retire();
        self.file.unlink()
    }
}

impl SegmentReader {
    /// Returns the stage of the last move to or from this segment. This is never [`Stage::Empty`].
    pub fn move_stage(&self) -> Stage {
        gate_of(self.header().move_gate.load(Relaxed)).stage
    }
}

fn gate_of(word: u64) -> Gate {
    let stage = STAGES
        .get((word % (1 << STAGE_BITS)) as usize)
        .copied()
        .unwrap_or(Stage::Gone);
    Gate {
        stage,
        attempt: word >> STAGE_BITS,
    }
}
