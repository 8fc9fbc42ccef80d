//! Gives the memory of an on-demand segment's area back to the system, without losing a write.
//!
//! The caller knows that no allocation overlaps the area. But programs can use any memory by plain
//! address, so every block must also be *handle-only* (see the module `omitted`).
//!
//! - **Writers.** A plain write first clears that flag under the block's lock. We check the flags
//!   and release the area under the locks of all its blocks. So either we see the write coming, or
//!   the writer finds the area released, and reserves it again.
//! - **Readers.** Clearing the reserved bit turns the whole area into zeros at one instant. We then
//!   advance each `seq` before we punch the hole, so a reader that is still copying tries again.
//! - **Snapshots.** We release nothing during a cut. The blocks count as changed, so that the next
//!   increment overrides what its parent has saved for them.
//! - **Crashes.** The next server punches every area that isn't reserved.

use std::ops::Range;

use crate::error::NoMemory;
use crate::export;
use crate::layout::{FLAG_HANDLE_ONLY, FLAG_OMITTED, FLAG_TORN};
use crate::segment::Segment;
use crate::semaphore;
use crate::sync::atomic::Ordering::{Relaxed, Release};

/// The outcome of [`Segment::release_area`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    /// The area has no memory now.
    Yes,
    /// The area holds data that somebody might need, or the system can't punch holes.
    No,
    /// A snapshot, a mapping or another thread needs the area for now.
    NotYet,
}

impl Segment {
    /// Records that these blocks are about to be written or mapped by plain address, and reserves
    /// their memory. They are neither released nor omitted from snapshots, until an allocation has
    /// taken them and is freed.
    #[inline]
    pub fn use_by_address(&self, blocks: Range<u64>) -> Result<(), NoMemory> {
        self.set_plain_use(true);
        for block in blocks.clone() {
            if !self.map.is_reserved(block) {
                self.reserve_for_write(block..blocks.end)?;
            }
            let flags = &self.map.entry(block).flags;
            if flags.load(Relaxed) & FLAG_HANDLE_ONLY != 0 {
                let _guard = self.lock_reserved_block(block)?;
                flags.fetch_and(!FLAG_HANDLE_ONLY, Relaxed);
            }
        }
        Ok(())
    }

    /// Frees the data pages of the area that consists of `blocks`, which then reads as zeros. No
    /// allocation and no mapping may overlap it.
    pub fn release_area(&self, blocks: Range<u64>) -> Released {
        let shadow = self.lock_shadow();
        if shadow.is_in_use {
            return Released::NotYet;
        }
        if !self.can_punch_holes() {
            return Released::No;
        }
        let _areas = self.areas.lock();
        if !self.map.is_reserved(blocks.start) {
            return Released::Yes;
        }
        let mut guards = Vec::new();
        for block in blocks.clone() {
            let entry = self.map.entry(block);
            let Some(guard) = semaphore::try_lock(&entry.sem) else {
                return Released::NotYet;
            };
            guards.push(guard);
            let flags = entry.flags.load(Relaxed);
            if flags & FLAG_HANDLE_ONLY == 0 {
                return Released::No;
            }
            if flags & FLAG_TORN != 0 || export::is_exported(entry) || self.holders(block) != 0 {
                return Released::NotYet;
            }
        }
        for block in blocks.clone() {
            let entry = self.map.entry(block);
            let is_omitted = entry.flags.load(Relaxed) & FLAG_OMITTED != 0;
            if !is_omitted && entry.change_epoch.load(Relaxed) != 0 {
                self.mark_changed(block..block + 1);
                entry.flags.fetch_or(FLAG_OMITTED, Relaxed);
            }
        }
        self.map.clear_reserved(blocks.start);
        for block in blocks.clone() {
            let seq = &self.map.entry(block).seq;
            seq.store(seq.load(Relaxed).wrapping_add(2), Release);
        }
        self.punch_blocks(blocks);
        Released::Yes
    }
}
