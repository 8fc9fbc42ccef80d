//! The gate, which is closed while the memory must not be served, and the restore epoch.
//!
//! A restore closes the gate, writes, raises the restore epoch and opens the gate, in this order. A
//! client that has read the segment directly checks both afterwards (`client_read`).

use crate::cut::follows;
use crate::layout::{GATE_LOST, GATE_NEW, GATE_OPEN, GATE_REMOVAL, GATE_RESTORING, GATE_UNCHANGED};
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Acquire, SeqCst};

/// Whether a segment contains the memory of its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryState {
    /// The segment is new. The server does not know yet whether it had another one.
    New,
    /// The segment contains everything that was written to the server.
    Accepted,
    /// The segment has replaced memory that was lost.
    Lost,
}

impl Segment {
    /// Restore epoch: requests with another one are rejected.
    #[inline]
    pub fn restore_epoch(&self) -> u64 {
        self.header().restore_epoch.load(Acquire)
    }

    /// Raises the restore epoch. Returns `false`, without effect, if `epoch` is not newer or
    /// impossibly far ahead.
    pub fn raise_restore_epoch(&self, epoch: u64) -> bool {
        let raise = |current| follows(current, epoch).then_some(epoch);
        self.header()
            .restore_epoch
            .fetch_update(SeqCst, SeqCst, raise)
            .is_ok()
    }

    /// Whether the memory must not be served. The gate stays closed when the server is killed, so
    /// the next server does not serve partly restored or lost memory.
    ///
    /// SeqCst, like all changes of the gate: a thread registers its operation and then calls this.
    /// Either the thread that closes the gate sees the registration, or this call sees the closed
    /// gate.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.gate() != GATE_OPEN
    }

    /// Whether a restore has begun and not ended.
    pub fn is_restoring(&self) -> bool {
        self.gate() & GATE_RESTORING != 0
    }

    /// Closes the gate for a restore that has not written yet.
    pub fn close_unchanged(&self) {
        self.change_gate(
            GATE_RESTORING | GATE_UNCHANGED,
            GATE_RESTORING | GATE_UNCHANGED,
        );
    }

    /// Whether a restore has closed the gate, and has not written yet.
    pub fn is_closed_unchanged(&self) -> bool {
        self.gate() & GATE_UNCHANGED != 0
    }

    /// Closes the gate before a restore writes, opens it when the restore has ended.
    pub fn set_restoring(&self, restoring: bool) {
        self.change_gate(
            GATE_RESTORING | GATE_UNCHANGED,
            if restoring { GATE_RESTORING } else { 0 },
        );
    }

    /// Whether this is the memory of the server.
    pub fn memory_state(&self) -> MemoryState {
        match self.gate() {
            gate if gate & GATE_LOST != 0 => MemoryState::Lost,
            gate if gate & GATE_NEW != 0 => MemoryState::New,
            _ => MemoryState::Accepted,
        }
    }

    /// Closes the gate for new and lost memory, or opens it.
    pub fn set_memory_state(&self, state: MemoryState) {
        let bit = match state {
            MemoryState::New => GATE_NEW,
            MemoryState::Accepted => 0,
            MemoryState::Lost => GATE_LOST,
        };
        self.change_gate(GATE_NEW | GATE_LOST, bit);
    }

    /// Whether the gate is closed because the server is removed, or is about to be.
    pub fn is_closed_for_removal(&self) -> bool {
        self.gate() & GATE_REMOVAL != 0
    }

    /// Closes the gate for the removal of the server, or opens it after a rejected one.
    pub fn set_closed_for_removal(&self, is_closed: bool) {
        self.change_gate(GATE_REMOVAL, if is_closed { GATE_REMOVAL } else { 0 });
    }

    #[inline]
    fn gate(&self) -> u32 {
        self.header().gate.load(SeqCst)
    }

    /// Replaces the bits of `mask`.
    fn change_gate(&self, mask: u32, bits: u32) {
        let changed = self
            .header()
            .gate
            .fetch_update(SeqCst, SeqCst, |gate| Some((gate & !mask) | bits));
        debug_assert!(changed.is_ok());
    }
}
