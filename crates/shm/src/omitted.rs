//! Leaves the bytes of freed allocations out of snapshots.
//!
//! Programs can use any memory by plain address, so a free block is not necessarily garbage. Nor
//! can we go by the order of a write and a free, because a server might learn of the free only
//! after the program's next write. We therefore track how a block was written. It is *handle-only*
//! from the time that it is zeroed or restored as a whole for an allocation, until somebody writes
//! to it or maps it by plain address.
//!
//! Before each snapshot cut, the server flags the blocks that are both free and handle-only as
//! *omitted*. The snapshot reads them as zeros, and they need no shadow pages. The memory itself
//! doesn't change, so a free has nothing to clear.

use std::ops::Range;

use crate::layout::{FLAG_HANDLE_ONLY, FLAG_OMITTED};
use crate::segment::Segment;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};

impl Segment {
    /// Whether any block of an unreplicated segment might have been written by plain address. If
    /// not, all bytes outside of the allocations are garbage, even those that we can't omit.
    #[inline]
    pub fn has_plain_use(&self) -> bool {
        self.map.header().plain_use.load(SeqCst) != 0
    }

    /// Sets [`Segment::has_plain_use`], before the write in question. Only a restore may clear it.
    #[inline]
    pub fn set_plain_use(&self, has_plain_use: bool) {
        if self.has_plain_use() != has_plain_use {
            self.map
                .header()
                .plain_use
                .store(has_plain_use.into(), SeqCst);
        }
    }

    /// Whether all of an unreplicated block's bytes were written through an allocation, as opposed
    /// to by plain address. A replicated block records this in its register instead.
    #[inline]
    pub fn is_handle_only(&self, block: u64) -> bool {
        self.map.peek(block).flags.load(Relaxed) & FLAG_HANDLE_ONLY != 0
    }

    /// Sets the result of [`Segment::is_handle_only`] for those `blocks` that have memory. The
    /// others are always handle-only once they get it.
    pub fn set_handle_only(&self, blocks: Range<u64>, is_handle_only: bool) {
        if !is_handle_only {
            self.set_plain_use(true);
        }
        for block in self.map.reserved_ranges(blocks).flatten() {
            self.store_handle_only(block, is_handle_only);
        }
    }

    #[inline]
    pub(crate) fn store_handle_only(&self, block: u64, is_handle_only: bool) {
        let flags = &self.map.entry(block).flags;
        let was_handle_only = flags.load(Relaxed) & FLAG_HANDLE_ONLY != 0;
        if is_handle_only && !was_handle_only {
            flags.fetch_or(FLAG_HANDLE_ONLY, Relaxed);
        } else if was_handle_only && !is_handle_only {
            flags.fetch_and(!FLAG_HANDLE_ONLY, Relaxed);
        }
    }

    /// Decides for every block whether the next snapshot reads it as zeros. Call this while no cut
    /// is active. `is_garbage` must not lock the block, because we call it again under that lock
    /// before we act on its answer.
    pub fn omit_from_snapshot(&self, is_garbage: impl Fn(u64) -> bool) {
        for block in self.map.reserved_blocks() {
            let was_ever_written = self.map.entry(block).change_epoch.load(Relaxed) != 0;
            if !was_ever_written || is_garbage(block) == self.is_omitted(block) {
                continue;
            }
            let guard = self.lock_block(block);
            let flags = &self.map.entry(block).flags;
            if !guard.is_exported() && is_garbage(block) {
                flags.fetch_or(FLAG_OMITTED, Relaxed);
            } else {
                flags.fetch_and(!FLAG_OMITTED, Relaxed);
            }
            // An incremental snapshot has to override what its parent has saved for this block.
            self.mark_changed(block..block + 1);
        }
    }

    /// Has snapshots read a block again, because a program can now store to it without our
    /// noticing.
    pub fn stop_omitting(&self, block: u64) {
        let _guard = self.lock_block(block);
        self.map
            .entry(block)
            .flags
            .fetch_and(!FLAG_OMITTED, Relaxed);
    }

    pub(crate) fn is_omitted(&self, block: u64) -> bool {
        self.map.peek(block).flags.load(Relaxed) & FLAG_OMITTED != 0
    }
}
