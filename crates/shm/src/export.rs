//! Exported blocks: blocks that programs on this machine write directly through their own mappings,
//! without involving the server.
//!
//! Two fields of the block table tell the state of a block:
//!
//! | `seq` | `writer` | state | who can store |
//! |---|---|---|---|
//! | even | any value | idle | nobody |
//! | odd | redo slot + 1 | being changed | one server thread |
//! | odd | [`EXPORTED`] or more | exported, and not locked | programs |
//!
//! A page is writable in a program only while its block is exported. This invariant holds after
//! every single step, so it also holds if the server is killed. The next server leaves such a block
//! exported, because no redo slot holds its bytes. The only exception is a *plain* mapping, made
//! without userfaultfd: we can't intercept its stores, so snapshots of its blocks aren't exact.
//!
//! - **Taking a block back.** A server thread that needs an exported block locks it, write-protects
//!   the page in the programs, and makes `seq` even. Accessing one aligned word needs none of this,
//!   because the processor does that atomically.
//! - **Snapshots.** Holding back replies doesn't stop programs that see the memory directly. So a
//!   snapshot cut takes all blocks back, and page faults wait until the cut is released, as do the
//!   server's own writes to mapped blocks. Otherwise a program could load a value from after the
//!   cut and store it on a server that hasn't made its cut yet.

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

/// Marks a block as exported, which means that a program can store to it directly. The block's
/// `writer` field holds this constant plus the ID of the program's mapping.
pub(crate) const EXPORTED: u32 = 1 << 31;

/// The value of a block's `writer` field if more than one mapping can store to the block.
const EXPORTED_TO_SEVERAL: u32 = u32::MAX;

/// When we write-protect many blocks, we bridge gaps of up to this many blocks that don't need it,
/// because one system call for a longer range is cheaper than two calls.
const GAP_BLOCKS: u64 = 16;

/// The maximum number of blocks that we lock and write-protect with one system call.
const BATCH_BLOCKS: u64 = 1024;

/// Controls the page tables of the local programs that map the segment.
pub trait PageTables: Send + Sync {
    /// Write-protects `blocks` in the given mapping, or in all mappings if it is `None`. When this
    /// returns, no store through those mappings is still in flight.
    ///
    /// # Errors
    /// [`MissingProgram`] if a mapping that predates this server might store to the blocks, but
    /// hasn't re-registered yet, or if the kernel refuses to write-protect a mapping.
    fn protect(&self, mapping: Option<u32>, blocks: Range<u64>) -> Result<(), MissingProgram>;

    /// Returns the ranges of blocks that programs have mapped. The ranges may overlap.
    ///
    /// # Errors
    /// [`MissingProgram`], as for [`PageTables::protect`].
    fn mapped(&self) -> Result<Vec<Range<u64>>, MissingProgram>;

    /// Whether any program has mapped the block.
    fn is_mapped(&self, block: u64) -> bool;
}

/// We can't control a program's page table. Usually, the program mapped the segment under an
/// earlier server, and hasn't registered its mapping with this server yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingProgram;

/// Whether local programs can currently store to the block through their own mappings.
#[inline]
pub(crate) fn is_exported(entry: &BlockEntry) -> bool {
    if entry.seq.load(Relaxed).is_multiple_of(2) {
        return false;
    }
    // `begin_change` stores `writer` before it makes `seq` odd. Without this fence, we could still
    // load the `writer` of an earlier export, and mistake a server's half-done write for an export.
    fence(Acquire);
    entry.writer.load(Relaxed) >= EXPORTED
}

/// Reads `part` without a lock from an exported block, to which programs may be storing
/// concurrently. This is atomic only if the part lies within one aligned word.
///
/// Returns `None` for any other part, or if the block wasn't exported throughout the read.
#[cold]
pub(crate) fn read_word(map: &Map, part: BlockSpan) -> Option<[u8; 8]> {
    let first = part.within / 8;
    let last = (part.within + part.len_bytes - 1) / 8;
    let entry = map.entry(part.block);
    let seq = entry.seq.load(Relaxed);
    if first != last || !is_exported(entry) {
        return None;
    }
    // Pairs with the release fence in `export`. Having seen that the block is exported, we also see
    // that the server's previous change is complete.
    fence(Acquire);
    let word = map.word(part.block, first * 8).load(Relaxed);
    fence(Acquire);
    let mut bytes = word.to_le_bytes();
    bytes.rotate_left(part.within % 8);
    (seq % 2 == 1 && entry.seq.load(Relaxed) == seq).then_some(bytes)
}

impl Segment {
    /// Gives the segment control over the page tables of the programs that map it. Until then, it
    /// can neither grant nor revoke their write access.
    ///
    /// # Panics
    /// If called twice.
    pub fn set_page_tables(&self, tables: Arc<dyn PageTables>) {
        assert!(
            self.page_tables.set(tables).is_ok(),
            "a segment has one set of page tables"
        );
    }

    /// Handles a program's page fault on the block `blocks.start`. The rest of `blocks` is
    /// read-ahead.
    ///
    /// We call `grant` with the blocks that it should make accessible to the mapping. For a write
    /// fault (`stores`), we first mark those blocks as exported, and cut the read-ahead short at
    /// the first block that another thread has locked.
    ///
    /// If a snapshot is holding back replies, this waits for its release.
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
            // Keep the blocks locked until their pages are writable. Otherwise another thread could
            // write-protect a page just before our grant makes it writable.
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

    /// Counts a page fault as in progress, after waiting for any snapshot that holds back replies.
    /// Both sides use SeqCst, so either a new snapshot cut sees our count and waits for us, or we
    /// see its hold and wait for the release.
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

    /// Marks a locked block as writable through `mapping`. Only after this may the caller make the
    /// page writable.
    fn export(&self, block: u64, mapping: u32) {
        let entry = self.map.entry(block);
        let writer = EXPORTED + mapping;
        if !is_exported(entry) {
            // Pairs with the first acquire fence in `read_word`.
            fence(Release);
            self.begin_change(block, entry.seq.load(Relaxed), writer);
        } else if entry.writer.load(Relaxed) != writer {
            entry.writer.store(EXPORTED_TO_SEVERAL, Relaxed);
        }
    }

    /// Revokes the programs' write access to a locked, exported block. They can still read it.
    ///
    /// # Errors
    /// [`BlockError::Mapped`] if we can't reach a program's mapping. The block then stays exported.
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

    /// Marks a block as no longer exported by making its `seq` even. The caller must already have
    /// write-protected the page in all programs.
    fn end_export(&self, entry: &BlockEntry) {
        entry
            .seq
            .store(entry.seq.load(Relaxed).wrapping_add(1), Release);
    }

    /// Whether `mapping` currently has write access to the block. Returns `false` if the block is
    /// locked, since another thread might be revoking that access.
    pub fn stays_exported(&self, block: u64, mapping: u32) -> bool {
        let entry = self.map.entry(block);
        let Some(_guard) = semaphore::try_lock(&entry.sem) else {
            return false;
        };
        is_exported(entry)
            && [EXPORTED + mapping, EXPORTED_TO_SEVERAL].contains(&entry.writer.load(Relaxed))
    }

    /// Revokes the write access of all programs for a snapshot cut, and returns whether any block
    /// is mapped. The caller has already started the hold, which makes new page faults wait, so no
    /// block becomes writable again before the release.
    pub(crate) fn suspend_stores(&self) -> Result<bool, ShmError> {
        while self.page_tables.get().is_some() && self.faults.load(SeqCst) != 0 {
            yield_now();
        }
        self.take_back_all()
    }

    /// Revokes the write access of all programs to all blocks. Returns whether any block is mapped.
    ///
    /// # Errors
    /// [`ShmError::Mapped`] if we can't reach a program's mapping. Some blocks then stay writable.
    pub fn take_back_all(&self) -> Result<bool, ShmError> {
        let Some(tables) = self.page_tables.get() else {
            return Ok(false);
        };
        let missing = |MissingProgram| ShmError::Mapped {
            path: self.path().to_owned(),
        };
        let mut mapped = tables.mapped().map_err(missing)?;
        // Many programs can map the same large array, and we want to scan it only once.
        mapped.sort_unstable_by_key(|blocks| blocks.start);
        let mut scanned = 0;
        for blocks in &mapped {
            self.take_back_range(blocks.start.max(scanned)..blocks.end)?;
            scanned = scanned.max(blocks.end);
        }
        Ok(!mapped.is_empty())
    }

    /// Revokes the programs' write access to a range of blocks. Nearby blocks are batched into one
    /// system call.
    ///
    /// # Errors
    /// The same as for [`Segment::take_back_all`].
    pub fn take_back_range(&self, blocks: Range<u64>) -> Result<(), ShmError> {
        for part in self.map.table_ranges(blocks) {
            self.take_back_in_batches(part)?;
        }
        Ok(())
    }

    fn take_back_in_batches(&self, mut blocks: Range<u64>) -> Result<(), ShmError> {
        let Some(tables) = self.page_tables.get() else {
            return Ok(());
        };
        let entry = |block: u64| self.map.entry(block);
        while let Some(first) = blocks.find(|block| is_exported(entry(*block))) {
            // Keep the whole batch locked until we are done. Otherwise a page fault could make a
            // page writable again before we have made its block's `seq` even.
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

    /// Marks blocks as dirty in the current snapshot epoch, so that incremental snapshots include
    /// them. This is for mappings without userfaultfd, whose stores we can't observe.
    pub fn mark_changed(&self, blocks: Range<u64>) {
        let epoch = self.epoch();
        for block in blocks.filter(|block| self.map.has_table(*block)) {
            // An error just means that the block is already marked with this epoch or a later one.
            let _ = self
                .map
                .entry(block)
                .change_epoch
                .try_update(Relaxed, Relaxed, |old| (old < epoch).then_some(epoch));
        }
    }

    /// Waits for the server's writes that were in progress at a snapshot cut, so that no program
    /// can see one of them half done. We find these writes through the redo slots.
    pub(crate) fn await_changes(&self) {
        for slot in 0..self.map.regions().slot_count {
            let block = self.map.slot(slot).block.load(SeqCst);
            if block >= self.blocks() {
                continue;
            }
            let entry = self.map.peek(block);
            let seq = entry.seq.load(SeqCst);
            while seq % 2 == 1
                && entry.writer.load(Relaxed) == slot + 1
                && entry.seq.load(Acquire) == seq
            {
                yield_now();
            }
        }
    }

    /// Whether the block's first write after the snapshot cut of `epoch` must wait until the cut is
    /// released. That is the case if a program maps the block, because it would see the write at
    /// once.
    pub(crate) fn is_change_held(&self, block: u64, epoch: u64) -> bool {
        // If `hold` contains another epoch, the next cut has begun, and we must not wait: that cut
        // waits for page faults, which may in turn be waiting for this block. Relaxed is enough,
        // because `hold` is stored before the cut word, which we have already seen.
        self.page_tables.get().is_some_and(|tables| {
            self.header().hold.load(Relaxed) == epoch && tables.is_mapped(block)
        })
    }

    /// Calls `act` on `part` if it is exactly one aligned word of an exported block, and otherwise
    /// returns `None`. An atomic access to one word lets the programs keep their write access. The
    /// block must be locked.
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
