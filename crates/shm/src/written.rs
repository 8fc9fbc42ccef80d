//! Tells whether a block holds data that a program could miss if the segment were discarded. We
//! check this before removing a server from the cluster, and before the first allocation.
//!
//! Freeing an allocation leaves its bytes in place, but sets the *freed* flag on its blocks. The
//! flag is cleared by the block's next write (module `change`), or when a remote pager gets write
//! access (module `holders`). It thus distinguishes leftovers of an allocation from data that a
//! program wrote to a plain address. A missing flag is harmless: the block merely counts as
//! written.
//!
//! The *allocated* flag lets a server discover frees whose individual log entries it never saw.

use crate::layout::{BLOCK_BYTES, FLAG_ALLOCATED, FLAG_EXCLUSIVE, FLAG_FREED};
use crate::segment::Segment;
use crate::sync::atomic::Ordering::Relaxed;

/// How an unreplicated block came by its contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockUse {
    /// The block was written through plain addresses outside any allocation, or we don't know.
    #[default]
    Plain,
    /// The block belongs to a live allocation.
    Allocated,
    /// The block holds only leftovers of a freed allocation.
    Freed,
}

impl Segment {
    /// Returns whether the block belongs to a live allocation, a freed allocation, or neither.
    pub fn block_use(&self, block: u64) -> BlockUse {
        match self.map.peek(block).flags.load(Relaxed) & (FLAG_ALLOCATED | FLAG_FREED) {
            FLAG_ALLOCATED => BlockUse::Allocated,
            FLAG_FREED => BlockUse::Freed,
            _ => BlockUse::Plain,
        }
    }

    /// Records whether the block belongs to a live allocation, a freed allocation, or neither.
    pub fn set_block_use(&self, block: u64, block_use: BlockUse) {
        let flag = match block_use {
            BlockUse::Plain => 0,
            BlockUse::Allocated => FLAG_ALLOCATED,
            BlockUse::Freed => FLAG_FREED,
        };
        let changed = |flags: u32| {
            let new = (flags & !(FLAG_ALLOCATED | FLAG_FREED)) | flag;
            (new != flags).then_some(new)
        };
        // An error just means that the flags already have the desired value.
        let _ = self
            .map
            .entry(block)
            .flags
            .try_update(Relaxed, Relaxed, changed);
    }

    /// Whether the block might hold data that matters, meaning anything other than zeros or
    /// leftovers of a freed allocation.
    pub fn is_written(&self, block: u64) -> bool {
        let entry = self.map.peek(block);
        let flags = entry.flags.load(Relaxed);
        if flags & (FLAG_FREED | FLAG_EXCLUSIVE) != 0 {
            return flags & FLAG_FREED == 0;
        }
        entry.change_epoch.load(Relaxed) != 0 && !self.is_zero(block)
    }

    /// Whether the block is readable, and contains only zeros.
    pub fn is_zero(&self, block: u64) -> bool {
        let span = self
            .span(block * BLOCK_BYTES as u64, BLOCK_BYTES as u64)
            .expect("a block of the segment");
        matches!(self.compare(span, &[0; BLOCK_BYTES]), Ok(None))
    }
}
