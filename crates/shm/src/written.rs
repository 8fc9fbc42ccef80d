//! Written blocks: those whose bytes a program may miss if the segment is dropped.
//!
//! A free leaves the bytes of an allocation in place, and gives its blocks the flag *freed*. The
//! next change of a block clears the flag (`change`), and so does a pager's right to store
//! (`holders`). So the flag tells the remains of an allocation from bytes that were written by
//! plain addresses. A missing flag only makes a block count as written.
//!
//! The flag *allocated* lets a server find the frees that it has not seen one by one.

use crate::layout::{BLOCK_BYTES, FLAG_ALLOCATED, FLAG_EXCLUSIVE, FLAG_FREED};
use crate::segment::Segment;
use crate::sync::atomic::Ordering::Relaxed;

/// Origin of the bytes of a block without replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockUse {
    /// Plain addresses, or an unknown one.
    #[default]
    Plain,
    /// An allocation.
    Allocated,
    /// An allocation that was freed.
    Freed,
}

impl Segment {
    /// Origin of the bytes of a block.
    pub fn block_use(&self, block: u64) -> BlockUse {
        match self.map.entry(block).flags.load(Relaxed) & (FLAG_ALLOCATED | FLAG_FREED) {
            FLAG_ALLOCATED => BlockUse::Allocated,
            FLAG_FREED => BlockUse::Freed,
            _ => BlockUse::Plain,
        }
    }

    /// Sets the origin of the bytes of a block.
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
        // An error means that the block has this flag already.
        let _ = self
            .map
            .entry(block)
            .flags
            .fetch_update(Relaxed, Relaxed, changed);
    }

    /// Whether a block may have other bytes than zeros and those of a freed allocation.
    pub fn is_written(&self, block: u64) -> bool {
        let entry = self.map.entry(block);
        let flags = entry.flags.load(Relaxed);
        if flags & (FLAG_FREED | FLAG_EXCLUSIVE) != 0 {
            return flags & FLAG_FREED == 0;
        }
        if entry.change_epoch.load(Relaxed) == 0 {
            return false;
        }
        let span = self
            .span(block * BLOCK_BYTES as u64, BLOCK_BYTES as u64)
            .expect("a block of the segment");
        !matches!(self.compare(span, &[0; BLOCK_BYTES]), Ok(None))
    }
}
