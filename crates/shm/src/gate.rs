//! The *gate* is a header word that says whether the server may serve this memory. Each bit is one
//! reason to keep it closed, such as a restore in progress. This module also manages the restore
//! epoch, which grows with each restore of a snapshot.
//!
//! A restore closes the gate, writes the memory, raises the restore epoch, and reopens the gate, in
//! that order. A client that reads the segment directly checks both words after its read (see the
//! module `client_read`).

use crate::cut::follows;
use crate::layout::{GATE_LOST, GATE_NEW, GATE_OPEN, GATE_REMOVAL, GATE_RESTORING, GATE_UNCHANGED};
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Acquire, SeqCst};

/// Whether a segment holds everything that was ever written to its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryState {
    /// The segment was just created, and the server doesn't know yet whether it had an earlier
    /// segment, whose data would now be lost.
    New,
    /// The segment contains everything that was written to the server.
    Accepted,
    /// The segment replaces an earlier one whose data was lost.
    Lost,
}

impl Segment {
    /// Returns the restore epoch, which grows each time a snapshot is restored. The server rejects
    /// requests that carry a different epoch.
    #[inline]
    pub fn restore_epoch(&self) -> u64 {
        self.header().restore_epoch.load(Acquire)
    }

    /// Raises the restore epoch after a snapshot was restored. Does nothing and returns `false` if
    /// `epoch` isn't newer, or is implausibly far ahead.
    pub fn raise_restore_epoch(&self, epoch: u64) -> bool {
        let raise = |current| follows(current, epoch).then_some(epoch);
        self.header()
            .restore_epoch
            .try_update(SeqCst, SeqCst, raise)
            .is_ok()
    }

    /// Whether the server must reject requests for this memory. The state is stored in the segment,
    /// so after a crash the next server won't serve partially restored or lost memory either.
    ///
    /// This load and all changes of the gate word are SeqCst. A thread registers its operation as
    /// in progress before it calls this. So either the thread that closes the gate sees the
    /// registration, or this call sees the closed gate.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.gate() != GATE_OPEN
    }

    /// Whether a restore has started but not finished.
    pub fn is_restoring(&self) -> bool {
        self.gate() & GATE_RESTORING != 0
    }

    /// Closes the memory to requests for a restore, and records that the restore hasn't written
    /// anything yet.
    pub fn close_unchanged(&self) {
        self.change_gate(
            GATE_RESTORING | GATE_UNCHANGED,
            GATE_RESTORING | GATE_UNCHANGED,
        );
    }

    /// Whether a restore has closed the memory to requests, but hasn't written anything yet.
    pub fn is_closed_unchanged(&self) -> bool {
        self.gate() & GATE_UNCHANGED != 0
    }

    /// Pass `true` to close the memory to requests before a restore starts writing, and `false`
    /// once the restore has finished.
    pub fn set_restoring(&self, restoring: bool) {
        self.change_gate(
            GATE_RESTORING | GATE_UNCHANGED,
            if restoring { GATE_RESTORING } else { 0 },
        );
    }

    /// Returns whether this segment holds the server's data, is new, or replaces lost memory.
    pub fn memory_state(&self) -> MemoryState {
        match self.gate() {
            gate if gate & GATE_LOST != 0 => MemoryState::Lost,
            gate if gate & GATE_NEW != 0 => MemoryState::New,
            _ => MemoryState::Accepted,
        }
    }

    /// Records whether this segment holds the server's data. New and lost memory is closed to
    /// requests until the state becomes [`MemoryState::Accepted`].
    pub fn set_memory_state(&self, state: MemoryState) {
        let bit = match state {
            MemoryState::New => GATE_NEW,
            MemoryState::Accepted => 0,
            MemoryState::Lost => GATE_LOST,
        };
        self.change_gate(GATE_NEW | GATE_LOST, bit);
    }

    /// Whether the memory is closed to requests because the server has been removed from the
    /// cluster, or is about to be.
    pub fn is_closed_for_removal(&self) -> bool {
        self.gate() & GATE_REMOVAL != 0
    }

    /// Closes the memory to requests for the server's removal from the cluster, or reopens it if
    /// the removal was rejected.
    pub fn set_closed_for_removal(&self, is_closed: bool) {
        self.change_gate(GATE_REMOVAL, if is_closed { GATE_REMOVAL } else { 0 });
    }

    #[inline]
    fn gate(&self) -> u32 {
        self.header().gate.load(SeqCst)
    }

    /// Atomically replaces the bits of the gate word that `mask` selects with `bits`.
    fn change_gate(&self, mask: u32, bits: u32) {
        let changed = self
            .header()
            .gate
            .try_update(SeqCst, SeqCst, |gate| Some((gate & !mask) | bits));
        debug_assert!(changed.is_ok());
    }
}
