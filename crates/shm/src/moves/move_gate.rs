//! The gate of a move: whether the memory is leaving this segment, or arriving in it (crate
//! `moves`).
//!
//! One word has the stage and the attempt, so a kill never separates them. Readers and requests
//! check only one bit of the header's `gate`. That bit is set before the word closes, and cleared
//! after the word has opened.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use mcomp_moves::{Gate, Stage};

use crate::error::ShmError;
use crate::gate::MemoryState;
use crate::layout::{GATE_MOVE, GATE_OPEN};
use crate::reader::SegmentReader;
use crate::segment::Segment;

/// The stages by their numbers in the word. Any other number means [`Stage::Gone`].
const STAGES: [Stage; 5] = [
    Stage::Open,
    Stage::Closed,
    Stage::Gone,
    Stage::Incoming,
    Stage::Complete,
];
/// Low bits of the word, which have the stage. The others have the attempt.
const STAGE_BITS: u32 = 3;

impl Segment {
    /// The gate of a move.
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

    /// Whether a move keeps the memory closed. It is a part of [`Segment::is_closed`].
    pub fn is_closed_by_move(&self) -> bool {
        self.header().gate.load(SeqCst) & GATE_MOVE != 0
    }

    /// Like [`Segment::set_move_gate`] for a gate that is closed. Returns `false` without a change
    /// if the memory is closed already, for any reason.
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

    /// Sets the gate of a move. One thread at a time may call this.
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

    /// Deletes the segment of a process that another one has replaced, unless it has the only copy
    /// of some memory.
    ///
    /// # Errors
    /// The file cannot be removed.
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
    /// The stage of a move. It is never [`Stage::Empty`].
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
