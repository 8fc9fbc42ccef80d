//! Exported blocks: programs of this machine have them mapped, and store to them without the
//! server.
//!
//! | `seq` | `writer` | state | stores |
//! |---|---|---|---|
//! | even | any value | at rest | none |
//! | odd | redo slot + 1 | changing | by one thread of the server |
//! | odd | [`EXPORTED`] or more | exported; its semaphore is free | by programs |
//!
//! A page is writable in a program only while its block is exported. This is true after each single
//! step, so also if the server is killed there. The next server leaves such a block exported,
//! because no redo slot has its bytes. Only plain mappings store without an export, and the
//! guarantees of cuts do not cover their blocks.
//!
//! - **Taking back.** A thread that needs the bytes of an exported block locks it, protects the
//!   page in the programs, and makes `seq` even. One aligned word needs none of that: the processor
//!   loads, stores or changes it in one step.
//! - **Cuts.** Programs see memory and not replies. So the switch takes all blocks back. Until the
//!   release, faults wait, and so do changes of blocks that a program maps. Otherwise a program
//!   could load a value of the new epoch, and store it on a server that has not switched.

use std::ops::Range;
use std::sync::Arc;

use crate::change::BlockGuard;
use crate::error::{BlockError, ShmError};
use crate::layout::BlockEntry;
use crate::map::Map;
use crate::segment::Segment;
use crate::semaphore;
use crate::span::BlockSpan;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use crate::sync::atomic::fence;
use crate::sync::{self, yield_now};

/// Lowest value of `writer` for an exported block: this plus the number of the mapping through
/// which programs store.
pub(crate) const EXPORTED: u32 = 1 << 31;

/// Value of `writer` for a block that several mappings may change.
const EXPORTED_TO_SEVERAL: u32 = u32::MAX;

/// Blocks between two exported ones that are protected with them. One call for a longer run costs
/// less than two calls.
const GAP_BLOCKS: u64 = 16;

/// Maximum number of blocks that are locked for one call.
const BATCH_BLOCKS: u64 = 1024;

/// Page tables of the programs that map the segment.
pub trait PageTables: Send + Sync {
    /// Protects blocks from the stores of one mapping, or of all. When it returns, no such store is
    /// under way.
    ///
    /// # Errors
    /// [`MissingProgram`]: nothing is known of a mapping from the time of an earlier server, which may store to the blocks.
    fn protect(&self, mapping: Option<u32>, blocks: Range<u64>) -> Result<(), MissingProgram>;

    /// Blocks that are mapped. Ranges may overlap.
    ///
    /// # Errors
    /// [`MissingProgram`] as for [`PageTables::protect`].
    fn mapped(&self) -> Result<Vec<Range<u64>>, MissingProgram>;

    /// Whether a program maps the block.
    fn is_mapped(&self, block: u64) -> bool;
}

/// A program that maps the segment has not registered its mapping with this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingProgram;

/// Whether programs may store to the block.
#[inline]
pub(crate) fn is_exported(entry: &BlockEntry) -> bool {
    entry.seq.load(Relaxed) % 2 == 1 && entry.writer.load(Relaxed) >= EXPORTED
}

/// Reads a part of an exported block that lies in one aligned word. Returns `None` for any other
/// part, and if the block is not exported all the time.
#[cold]
pub(crate) fn read_word(map: &Map, part: BlockSpan) -> Option<[u8; 8]> {
    let first = part.within / 8;
    let last = (part.within + part.len_bytes - 1) / 8;
    let entry = map.entry(part.block);
    let seq = entry.seq.load(Relaxed);
    if first != last || !is_exported(entry) {
        return None;
    }
    // A thread that sees the writer of an export also sees that the change before it has ended.
    fence(Acquire);
    let word = map.word(part.block, first * 8).load(Relaxed);
    fence(Acquire);
    let mut bytes = word.to_le_bytes();
    bytes.rotate_left(part.within % 8);
    (seq % 2 == 1 && entry.seq.load(Relaxed) == seq).then_some(bytes)
}

impl Segment {
    /// Sets the page tables of the programs that map this segment. Without them, no block can be
    /// exported or taken back.
    ///
    /// # Panics
    /// If they are set already.
    pub fn set_page_tables(&self, tables: Arc<dyn PageTables>) {
        assert!(
            self.page_tables.set(tables).is_ok(),
            "a segment has one set of page tables"
        );
    }

    /// Serves a fault of a mapping at `blocks.start`. `grant` lets it load the given blocks, or
    /// store to them if `stores` is set. Further blocks of the range are exported as far as no
    /// other thread uses them.
    ///
    /// Waits while a cut withholds replies.
    pub fn serve_fault(
        &self,
        mapping: u32,
        blocks: Range<u64>,
        stores: bool,
        grant: impl FnOnce(Range<u64>),
    ) {
        self.enter_fault();
        if stores {
            let first = semaphore::lock(&self.map.entry(blocks.start).sem);
            self.export(blocks.start, mapping);
            // The semaphores stay locked until the pages are writable: a thread that takes a block
            // back comes after that.
            let mut more = Vec::new();
            for block in blocks.start + 1..blocks.end {
                let Some(guard) = semaphore::try_lock(&self.map.entry(block).sem) else {
                    break;
                };
                self.export(block, mapping);
                more.push(guard);
            }
            grant(blocks.start..blocks.start + 1 + more.len() as u64);
            drop((first, more));
        } else {
            grant(blocks);
        }
        self.faults.fetch_sub(1, SeqCst);
    }

    /// Registers a fault. Either the switch of a cut sees it and waits, or it sees the hold and
    /// waits for the release.
    fn enter_fault(&self) {
        loop {
            self.faults.fetch_add(1, SeqCst);
            let held = self.header().hold.load(SeqCst);
            if held == 0 {
                return;
            }
            self.faults.fetch_sub(1, SeqCst);
            sync::wait_while(&self.header().hold, held);
        }
    }

    /// Exports a locked block. Its page may become writable afterwards.
    fn export(&self, block: u64, mapping: u32) {
        let entry = self.map.entry(block);
        let writer = EXPORTED + mapping;
        if !is_exported(entry) {
            // Counterpart of the first acquire fence in `read_word`.
            fence(Release);
            self.begin_change(block, entry.seq.load(Relaxed), writer);
        } else if entry.writer.load(Relaxed) != writer {
            entry.writer.store(EXPORTED_TO_SEVERAL, Relaxed);
        }
    }

    /// Takes back a locked block that is exported: programs can load it, and not store to it.
    ///
    /// # Errors
    /// [`BlockError::Mapped`]; the block is still exported then.
    #[cold]
    pub(crate) fn take_back(
        &self,
        block: u64,
        guard: &mut BlockGuard<'_>,
    ) -> Result<(), BlockError> {
        let entry = self.map.entry(block);
        let writer = entry.writer.load(Relaxed);
        debug_assert!(
            writer >= EXPORTED,
            "block {block} is locked, and slot {writer} changes it"
        );
        let mapping = (writer != EXPORTED_TO_SEVERAL).then(|| writer - EXPORTED);
        let tables = self.page_tables.get().ok_or(BlockError::Mapped { block })?;
        tables
            .protect(mapping, block..block + 1)
            .map_err(|MissingProgram| BlockError::Mapped { block })?;
        self.end_export(entry);
        guard.seq = guard.seq.wrapping_add(1);
        Ok(())
    }

    /// Makes the `seq` of an exported block even. Its page is protected.
    fn end_export(&self, entry: &BlockEntry) {
        entry
            .seq
            .store(entry.seq.load(Relaxed).wrapping_add(1), Release);
    }

    /// Whether the block is exported to this mapping, and no thread is taking it back.
    pub fn stays_exported(&self, block: u64, mapping: u32) -> bool {
        let entry = self.map.entry(block);
        let Some(_guard) = semaphore::try_lock(&entry.sem) else {
            return false;
        };
        is_exported(entry)
            && [EXPORTED + mapping, EXPORTED_TO_SEVERAL].contains(&entry.writer.load(Relaxed))
    }

    /// Stops the stores of all programs. Replies are withheld already, so no block is exported
    /// again before the release. Returns whether any block is mapped.
    pub(crate) fn suspend_stores(&self) -> Result<bool, ShmError> {
        while self.page_tables.get().is_some() && self.faults.load(SeqCst) != 0 {
            yield_now();
        }
        self.take_back_all()
    }

    /// Takes back all blocks. Returns whether any block is mapped.
    ///
    /// # Errors
    /// [`ShmError::Mapped`]; some blocks are still exported then.
    pub fn take_back_all(&self) -> Result<bool, ShmError> {
        let Some(tables) = self.page_tables.get() else {
            return Ok(false);
        };
        let missing = |MissingProgram| ShmError::Mapped {
            path: self.path().to_owned(),
        };
        let mapped = tables.mapped().map_err(missing)?;
        for blocks in &mapped {
            self.take_back_range(blocks.clone())?;
        }
        Ok(!mapped.is_empty())
    }

    /// Takes back the exported blocks of a range, with one system call for each run of them.
    ///
    /// # Errors
    /// As for [`Segment::take_back_all`].
    pub fn take_back_range(&self, mut blocks: Range<u64>) -> Result<(), ShmError> {
        let Some(tables) = self.page_tables.get() else {
            return Ok(());
        };
        let entry = |block: u64| self.map.entry(block);
        while let Some(first) = blocks.find(|block| is_exported(entry(*block))) {
            // All are locked until the end: otherwise a fault could make a page writable again
            // before `seq` is even.
            let mut locked = vec![(first, semaphore::lock(&entry(first).sem))];
            let mut end = first + 1;
            for block in first + 1..blocks.end.min(first + BATCH_BLOCKS) {
                if block - end > GAP_BLOCKS {
                    break;
                }
                if is_exported(entry(block)) {
                    let Some(guard) = semaphore::try_lock(&entry(block).sem) else {
                        break;
                    };
                    locked.push((block, guard));
                    end = block + 1;
                }
            }
            let protected = tables.protect(None, first..end);
            protected.map_err(|MissingProgram| ShmError::Mapped {
                path: self.path().to_owned(),
            })?;
            for (block, _guard) in locked {
                if is_exported(entry(block)) {
                    self.end_export(entry(block));
                }
            }
            blocks.start = end;
        }
        Ok(())
    }

    /// Marks blocks as changed in the present epoch, because a program stores to them without an
    /// export.
    pub fn mark_changed(&self, blocks: Range<u64>) {
        let epoch = self.epoch();
        for block in blocks {
            // An error means that the block has this epoch already, or a later one.
            let _ = self
                .map
                .entry(block)
                .change_epoch
                .fetch_update(Relaxed, Relaxed, |old| (old < epoch).then_some(epoch));
        }
    }

    /// Waits until no program can see a change of the old epoch that has not ended. Each change
    /// names its redo slot.
    pub(crate) fn await_changes(&self) {
        for slot in 0..self.map.regions().slot_count {
            let block = self.map.slot(slot).block.load(SeqCst);
            if block >= self.blocks() {
                continue;
            }
            let entry = self.map.entry(block);
            let seq = entry.seq.load(SeqCst);
            while seq % 2 == 1
                && entry.writer.load(Relaxed) == slot + 1
                && entry.seq.load(Acquire) == seq
            {
                yield_now();
            }
        }
    }

    /// Whether the first change of a block after the cut of `epoch` must wait for the release.
    pub(crate) fn is_change_held(&self, block: u64, epoch: u64) -> bool {
        // Another epoch: the next switch has begun. It waits for faults, and one of them may wait
        // for this block. Relaxed: the hold is stored before the cut word, which this thread has
        // seen.
        self.page_tables.get().is_some_and(|tables| {
            self.header().hold.load(Relaxed) == epoch && tables.is_mapped(block)
        })
    }

    /// Executes `act` on an aligned word of a locked block if the block is exported. It stays
    /// exported.
    #[inline]
    pub(crate) fn in_exported_word<T>(
        &self,
        part: BlockSpan,
        act: impl FnOnce(&sync::atomic::AtomicU64) -> T,
    ) -> Option<T> {
        let is_word = part.len_bytes == 8 && part.within.is_multiple_of(8);
        if !is_word || !is_exported(self.map.entry(part.block)) {
            return None;
        }
        Some(act(self.map.word(part.block, part.within)))
    }
}
