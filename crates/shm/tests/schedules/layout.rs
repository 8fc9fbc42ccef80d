//! Replacement for `src/layout.rs`: the words of a header, a block and a redo slot that the
//! protocol uses.
//!
//! Words whose memory order matters are words of the model's memory. The others are plain, which
//! keeps models small.

use mcomp_wire::limits::MAX_AXES;

use crate::sync::atomic::{AtomicU32, AtomicU64};

/// Two words, the minimum for a mix of two writes.
pub(crate) const BLOCK_BYTES: usize = 16;
pub(crate) const GATE_OPEN: u32 = 0;
pub(crate) const GATE_RESTORING: u32 = 1;
pub(crate) const GATE_NEW: u32 = 2;
pub(crate) const GATE_LOST: u32 = 4;
pub(crate) const GATE_UNCHANGED: u32 = 8;
pub(crate) const GATE_REMOVAL: u32 = 64;
pub(crate) const FLAG_TORN: u32 = 1;
pub(crate) const FLAG_EXCLUSIVE: u32 = 4;
pub(crate) const FLAG_LOST: u32 = 8;
pub(crate) const FLAG_FREED: u32 = 16;
pub(crate) const FLAG_HANDLE_ONLY: u32 = 64;
pub(crate) const FLAG_OMITTED: u32 = 128;
pub(crate) const TORN_AT_CUT: u64 = 1 << 63;
pub(crate) const SLOT_BYTES_OF_PAGE: u32 = 1;
pub(crate) const SLOT_FILL: u32 = 2;
pub(crate) const SLOT_REGISTER: u32 = 3;
pub(crate) const SLOT_STRIDED: u32 = 4;
pub(crate) const SLOT_LISTED: u32 = 5;
pub(crate) const REGISTER_BYTES: usize = 512;

/// Epoch before the first cut.
pub(crate) const FIRST_EPOCH: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentState {
    Serving,
    Clean,
    Retired,
}

impl SegmentState {
    pub(crate) fn from_word(word: u32) -> SegmentState {
        [
            SegmentState::Retired,
            SegmentState::Serving,
            SegmentState::Clean,
        ][word as usize]
    }
}

pub(crate) struct SegmentHeader {
    pub(crate) cut: AtomicU64,
    pub(crate) hold: AtomicU64,
    pub(crate) ended: AtomicU64,
    pub(crate) state: AtomicU32,
    pub(crate) gate: AtomicU32,
    pub(crate) restore_epoch: AtomicU64,
    pub(crate) applied_log: AtomicU64,
    pub(crate) applied_index: AtomicU64,
    pub(crate) log_path: [AtomicU64; 2],
    pub(crate) seeds: [AtomicU64; 2],
}

impl SegmentHeader {
    pub(crate) fn new() -> SegmentHeader {
        SegmentHeader {
            cut: AtomicU64::shared("cut", 0, FIRST_EPOCH << 1),
            hold: AtomicU64::shared("hold", 0, 0),
            ended: AtomicU64::shared("ended", 0, 0),
            state: AtomicU32::plain("state", 1),
            gate: AtomicU32::shared("gate", 0, GATE_OPEN),
            restore_epoch: AtomicU64::shared("restore_epoch", 0, 1),
            applied_log: AtomicU64::plain("applied_log", 0),
            applied_index: AtomicU64::plain("applied_index", 0),
            log_path: std::array::from_fn(|_| AtomicU64::plain("log_path", 0)),
            seeds: std::array::from_fn(|_| AtomicU64::plain("seeds", 0)),
        }
    }
}

pub(crate) struct BlockEntry {
    pub(crate) sem: AtomicU32,
    pub(crate) writer: AtomicU32,
    pub(crate) seq: AtomicU64,
    pub(crate) shadow_epoch: AtomicU64,
    pub(crate) change_epoch: AtomicU64,
    pub(crate) shadow_change: AtomicU64,
    pub(crate) flags: AtomicU32,
}

impl BlockEntry {
    pub(crate) fn new(block: u64, has_conflicts: bool) -> BlockEntry {
        BlockEntry {
            sem: semaphore("sem", block, has_conflicts),
            writer: AtomicU32::shared("writer", block, 0),
            seq: AtomicU64::shared("seq", block, 0),
            shadow_epoch: AtomicU64::shared("shadow_epoch", block, 0),
            change_epoch: AtomicU64::shared("change_epoch", block, 0),
            shadow_change: AtomicU64::shared("shadow_change", block, 0),
            flags: AtomicU32::plain("flags", 0),
        }
    }
}

pub(crate) struct RedoRecord {
    pub(crate) sem: AtomicU32,
    pub(crate) kind: AtomicU32,
    pub(crate) block: AtomicU64,
    pub(crate) within: AtomicU32,
    pub(crate) len_bytes: AtomicU32,
    pub(crate) byte: AtomicU32,
    pub(crate) progress_record: AtomicU32,
    pub(crate) progress_word: AtomicU64,
    pub(crate) skip: AtomicU64,
    pub(crate) run: AtomicU64,
    pub(crate) axis_count: AtomicU64,
    pub(crate) axes: [[AtomicU64; 2]; MAX_AXES],
    pub(crate) starts: [AtomicU64; 1],
    pub(crate) stream_record: AtomicU64,
    pub(crate) stream_applied: AtomicU64,
    pub(crate) stream_end: AtomicU64,
}

pub(crate) struct ProgressRecord {
    pub(crate) word: AtomicU64,
    pub(crate) chain_start: AtomicU64,
    pub(crate) old_value: AtomicU64,
}

impl RedoRecord {
    pub(crate) fn new(slot: u64, has_conflicts: bool) -> RedoRecord {
        RedoRecord {
            sem: semaphore("slot_sem", slot, has_conflicts),
            kind: AtomicU32::plain("record", 0),
            block: AtomicU64::plain("record", 0),
            within: AtomicU32::plain("record", 0),
            len_bytes: AtomicU32::plain("record", 0),
            byte: AtomicU32::plain("record", 0),
            progress_record: AtomicU32::plain("record", 0),
            progress_word: AtomicU64::plain("next_progress", 0),
            skip: AtomicU64::plain("record", 0),
            run: AtomicU64::plain("record", 0),
            axis_count: AtomicU64::plain("record", 0),
            axes: [(); MAX_AXES].map(|()| [(); 2].map(|()| AtomicU64::plain("record", 0))),
            starts: [AtomicU64::plain("record", 0)],
            stream_record: AtomicU64::plain("stream_record", 0),
            stream_applied: AtomicU64::plain("stream_applied", 0),
            stream_end: AtomicU64::plain("stream_end", 0),
        }
    }
}

fn semaphore(name: &'static str, of: u64, has_conflicts: bool) -> AtomicU32 {
    if has_conflicts {
        AtomicU32::shared(name, of, 0)
    } else {
        AtomicU32::plain(name, 0)
    }
}
