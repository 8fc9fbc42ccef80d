//! Redo slots: per-thread write-ahead records, from which the next server replays a write that a
//! crash interrupted.
//!
//! A writer first logs the new bytes and their destination in its slot. Only then does it store the
//! slot's index in the block's table entry and make the block's `seq` odd. If the server is killed
//! during the copy, recovery finds the odd `seq`, replays the write from the slot, and makes `seq`
//! even. Because that comes last, recovery can itself be interrupted and rerun.
//!
//! - **Stale records.** Recovery ignores a block whose `seq` is even. The logged write has
//!   completed, and other writers may have changed the block since.
//! - **Complete records.** A killed thread has executed all its instructions up to some point, and
//!   none after it. So, as with a signal handler, only program order matters, and compiler fences
//!   are enough. We overwrite a record only after its previous block is even again, and we make a
//!   block odd only after its record is complete.
//! - **Progress.** The record can also hold a word for the session's progress record, which
//!   recovery stores together with the bytes (see the module `resume`).
//! - **Streams.** While its thread has a stream open, the slot holds the up-to-date value of the
//!   stream's record, which recovery writes back (see the module `stream`).
//! - **Lock order.** A thread locks one slot, before it locks any block. It unlocks the slot after
//!   finishing the last block of its write, or of a series of writes.

use mcomp_wire::limits::MAX_AXES;
use mcomp_wire::{ListedBlock, Pattern, StridedRange};

use crate::copy;
use crate::export;
use crate::layout::{
    BLOCK_BYTES, FLAG_LOST, FLAG_TORN, REGISTER_BYTES, RedoRecord, SLOT_BYTES_OF_PAGE, SLOT_FILL,
    SLOT_LISTED, SLOT_REGISTER, SLOT_STRIDED,
};
use crate::map::Map;
use crate::mutant;
use crate::register;
use crate::resume::Execution;
use crate::semaphore::{self, SemaphoreGuard};
use crate::span::{BlockSpan, SelectedPart, Shape};
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::{compiler_fence, fence};
use crate::sync::thread_number;

/// A redo slot that the calling thread has locked. The thread logs each write here before applying
/// it, so that recovery can replay it after a crash.
pub(crate) struct RedoSlot<'a> {
    map: &'a Map,
    index: u32,
    record: &'a RedoRecord,
    /// The resumable request that the writes belong to, if any.
    execution: Option<&'a Execution<'a>>,
    _guard: SemaphoreGuard<'a>,
}

impl<'a> RedoSlot<'a> {
    /// Locks the calling thread's redo slot. Threads are assigned to slots round-robin, so the lock
    /// is uncontended until more threads have written than there are slots.
    #[inline]
    pub(crate) fn lock(map: &'a Map) -> RedoSlot<'a> {
        RedoSlot::lock_for(map, None)
    }

    /// Like [`RedoSlot::lock`], for the writes of a resumable request. The caller must precede each
    /// of them with [`RedoSlot::begin_part`].
    #[inline]
    pub(crate) fn lock_for(map: &'a Map, execution: Option<&'a Execution<'a>>) -> RedoSlot<'a> {
        RedoSlot::lock_at(map, thread_number() % map.regions().slot_count, execution)
    }

    #[inline]
    fn lock_at(map: &'a Map, index: u32, execution: Option<&'a Execution<'a>>) -> RedoSlot<'a> {
        let record = map.slot(index);
        let guard = semaphore::lock(&record.sem);
        let progress_record = execution.map_or(0, |execution| execution.record_index() + 1);
        record.progress_record.store(progress_record, Relaxed);
        RedoSlot {
            map,
            index,
            record,
            execution,
            _guard: guard,
        }
    }

    /// Returns the resumable request that the writes belong to, if any.
    #[inline]
    pub(crate) fn execution(&self) -> Option<&'a Execution<'a>> {
        self.execution
    }

    /// Advances to the request's next per-block part, and logs its progress word. Returns `false`
    /// if the caller must skip the part, because an earlier execution of the request has applied
    /// it.
    #[inline]
    pub(crate) fn begin_part(&self) -> bool {
        let Some(execution) = self.execution else {
            return true;
        };
        let Some(word) = execution.next_part() else {
            return false;
        };
        // Recovery needs the previous word until our previous write is complete.
        compiler_fence(SeqCst);
        self.record.progress_word.store(word, Relaxed);
        true
    }

    /// Applies the current part with `change` instead of logging it. See
    /// [`Execution::without_redo`].
    #[inline]
    pub(crate) fn without_redo<T>(&self, change: impl FnOnce() -> T) -> T {
        match self.execution {
            Some(execution) => execution.without_redo(change),
            None => change(),
        }
    }

    /// Logs that the stream whose record is at `offset` is open, and hasn't advanced yet.
    pub(crate) fn open_stream(&self, offset: u64) {
        self.record.stream_applied.store(0, Relaxed);
        compiler_fence(SeqCst);
        self.record.stream_record.store(offset + 1, Relaxed);
        compiler_fence(SeqCst);
    }

    /// Logs that the next write advances the open stream to the position `end`.
    #[inline]
    pub(crate) fn record_stream_end(&self, end: u64) {
        // Recovery needs the previous position until our previous write is complete.
        compiler_fence(SeqCst);
        self.record.stream_end.store(end, Relaxed);
    }

    /// Advances the open stream to the position `end`. The `seq` of the block that we have changed
    /// must still be odd.
    #[inline]
    pub(crate) fn advance_stream(&self, end: u64) {
        self.record.stream_applied.store(end, Relaxed);
    }

    /// Logs that the record of the open stream is up to date.
    pub(crate) fn close_stream(&self) {
        compiler_fence(SeqCst);
        self.record.stream_record.store(0, Relaxed);
        compiler_fence(SeqCst);
    }

    /// Returns the value that identifies this slot in a block's `writer` field.
    #[inline]
    pub(crate) fn writer(&self) -> u32 {
        self.index + 1
    }

    /// Returns the address in the slot's page at which the new bytes for `part` belong. We use the
    /// same offset as in the block, because some processors copy slowly between addresses whose
    /// page offsets differ by just a few bytes.
    #[inline]
    pub(crate) fn page_at(&self, part: &BlockSpan) -> *mut u8 {
        // The caller is about to overwrite the page, which recovery needs until our previous write
        // is complete. Keep the compiler from reordering the two.
        compiler_fence(SeqCst);
        assert!(part.within + part.len_bytes <= BLOCK_BYTES, "{part:?}");
        // SAFETY: the page is `BLOCK_BYTES` long, and the assertion shows that the address lies
        // inside it.
        unsafe { self.map.slot_page(self.index).add(part.within) }
    }

    /// Logs that `bytes` are about to be written to `part`.
    #[inline]
    pub(crate) fn record(&self, part: &BlockSpan, bytes: &[u8]) {
        self.place(part, bytes);
        self.record_placed(part);
    }

    /// Logs that `packed` is about to be written to the selected bytes of a block.
    #[inline]
    pub(crate) fn record_selected(&self, part: SelectedPart<'_>, packed: &[u8]) {
        let in_page = BlockSpan {
            block: part.block(),
            within: match part.shape() {
                Shape::Strided(range) => range.addr as usize,
                Shape::Listed(_) => 0,
            },
            len_bytes: part.len_bytes(),
            skip_bytes: 0,
        };
        self.place(&in_page, packed);
        let kind = match part.shape() {
            Shape::Strided(range) if range.pattern.is_contiguous() => SLOT_BYTES_OF_PAGE,
            Shape::Strided(range) => {
                store_pattern(self.record, range);
                SLOT_STRIDED
            }
            Shape::Listed(listed) => {
                store_list(self.record, listed);
                SLOT_LISTED
            }
        };
        self.describe(&in_page, kind, 0);
    }

    #[inline]
    fn place(&self, part: &BlockSpan, bytes: &[u8]) {
        assert_eq!(part.len_bytes, bytes.len(), "bytes of a part");
        // SAFETY: the slot's page has room for the part at this address. No other thread uses the
        // page while we hold the slot's lock, and the next server reads it only after this process
        // has exited.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.page_at(part), bytes.len()) };
    }

    /// Logs a write to `part` whose new bytes the caller has already put at [`RedoSlot::page_at`].
    #[inline]
    pub(crate) fn record_placed(&self, part: &BlockSpan) {
        self.describe(part, SLOT_BYTES_OF_PAGE, 0);
    }

    /// Logs that `part` is about to be filled with `byte`.
    #[inline]
    pub(crate) fn record_fill(&self, part: &BlockSpan, byte: u8) {
        self.describe(part, SLOT_FILL, byte);
    }

    /// Logs the new contents and Paxos state (`register`) of a replicated block.
    pub(crate) fn record_block(
        &self,
        part: &BlockSpan,
        page: &[u8; BLOCK_BYTES],
        register: &[u8; REGISTER_BYTES],
    ) {
        // SAFETY: `page` and the slot's page are both one block long, and no other thread uses the
        // latter while we hold the slot's lock.
        unsafe { std::ptr::copy_nonoverlapping(page.as_ptr(), self.page_at(part), BLOCK_BYTES) };
        self.record_placed_block(part, register);
    }

    /// Logs the new Paxos state (`register`) of a replicated block, whose new contents the caller
    /// has already put at [`RedoSlot::page_at`].
    pub(crate) fn record_placed_block(&self, part: &BlockSpan, register: &[u8; REGISTER_BYTES]) {
        // SAFETY: the slot has `REGISTER_BYTES` of space for a register, and no other thread uses
        // that space while we hold the slot's lock.
        unsafe {
            std::ptr::copy_nonoverlapping(
                register.as_ptr(),
                self.map.slot_register(self.index),
                REGISTER_BYTES,
            );
        }
        self.describe(part, SLOT_REGISTER, 0);
    }

    /// Fills in the slot's record. The compiler fences keep these stores after the previous write
    /// has finished, and before the next block's `seq` becomes odd.
    #[inline]
    fn describe(&self, part: &BlockSpan, kind: u32, byte: u8) {
        mutant!(NoRecord, return);
        compiler_fence(SeqCst);
        let record = self.record;
        record.kind.store(kind, Relaxed);
        record.block.store(part.block, Relaxed);
        record.within.store(part.within as u32, Relaxed);
        record.len_bytes.store(part.len_bytes as u32, Relaxed);
        record.byte.store(u32::from(byte), Relaxed);
        compiler_fence(SeqCst);
    }
}

/// What crash recovery did with one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RedoOutcome {
    /// The server wasn't writing to the block, so there was nothing to do. This includes blocks
    /// that programs are writing through their own mappings.
    Whole,
    /// An interrupted write was replayed from its redo slot.
    Repaired,
    /// A write was interrupted, but its redo record is missing or damaged. The block is now
    /// poisoned.
    Torn,
}

/// Replays the block's interrupted write, if there is one, and dates the change to the snapshot
/// epoch `epoch`. No other server thread may be running, but read-only processes may be reading
/// concurrently.
pub(crate) fn redo(map: &Map, block: u64, epoch: u64) -> RedoOutcome {
    let entry = map.entry(block);
    let seq = entry.seq.load(Relaxed);
    if seq.is_multiple_of(2) || export::is_exported(entry) {
        return RedoOutcome::Whole;
    }
    // As for any write, a reader that sees a byte that we store below must also see the odd `seq`.
    fence(Release);
    let outcome = match CheckedRecord::of(map, block) {
        Some(record) => {
            record.apply(map);
            entry.change_epoch.store(epoch, Relaxed);
            if record.part.is_whole() {
                entry.flags.fetch_and(!(FLAG_TORN | FLAG_LOST), Relaxed);
            }
            RedoOutcome::Repaired
        }
        None => {
            entry.flags.fetch_or(FLAG_TORN, Relaxed);
            RedoOutcome::Torn
        }
    };
    // Make `seq` even last, so that if we are killed earlier, the next server recovers the block
    // again.
    entry.seq.store(seq.wrapping_add(1), Release);
    outcome
}

/// If the slot's thread was killed with an open stream, writes the stream's count to its record,
/// as a change of the snapshot epoch `epoch`. All blocks must have been replayed already, and
/// the slot must be unlocked.
pub(crate) fn close_interrupted_stream(map: &Map, slot: u32, epoch: u64) {
    let record = map.slot(slot);
    let Some(offset) = record.stream_record.load(Relaxed).checked_sub(1) else {
        return;
    };
    let applied = record.stream_applied.load(Relaxed);
    let block = offset / BLOCK_BYTES as u64;
    let within = (offset % BLOCK_BYTES as u64) as usize;
    if applied != 0 && block < map.regions().blocks() && within.is_multiple_of(8) {
        let entry = map.entry(block);
        if export::is_exported(entry) {
            map.word(block, within).store(applied, Relaxed);
        } else {
            // Log the write as if the server had been killed in the middle of it, and replay it.
            let part = BlockSpan {
                block,
                within,
                len_bytes: 8,
                skip_bytes: 0,
            };
            let own = RedoSlot::lock_at(map, slot, None);
            // The slot may still announce a part that never began, and the replay would count it.
            own.record_stream_end(applied);
            own.record(&part, &applied.to_le_bytes());
            entry.writer.store(own.writer(), Relaxed);
            entry.seq.store(entry.seq.load(Relaxed) | 1, Release);
            redo(map, block, epoch);
        }
    }
    compiler_fence(SeqCst);
    record.stream_record.store(0, Relaxed);
}

/// Replays every redo slot, even those whose write had completed. This is a deliberate bug that
/// only tests enable; see [`mutant::Mutant::RedoEven`].
pub(crate) fn redo_all(map: &Map) {
    for slot in 0..map.regions().slot_count {
        if let Some(record) = CheckedRecord::in_slot(map, slot) {
            record.apply(map);
        }
    }
}

/// A redo record whose fields have been bounds-checked. We can't trust the raw record, because the
/// segment may be damaged.
struct CheckedRecord {
    /// Where the new bytes are in the slot's page. Without gaps, that is also their place in the
    /// block.
    part: BlockSpan,
    target: RedoTarget,
    from: RedoSource,
    /// The index of a progress record, and the word to store there along with the bytes.
    progress: Option<(u32, u64)>,
    /// The slot that holds the record.
    slot: u32,
}

/// Which bytes of its block a replayed write changes.
#[expect(clippy::large_enum_variant)] // there is only one at a time
enum RedoTarget {
    /// `skip` is the position of the write's first byte in `pattern`.
    Strided { pattern: Pattern, skip: u64 },
    /// The arguments of [`ListedBlock::new`].
    Listed {
        head: u16,
        run: u16,
        offsets: Vec<[u8; 2]>,
    },
}

/// Where recovery finds the bytes of the write that it replays.
enum RedoSource {
    Page,
    Byte(u8),
    Register,
}

impl CheckedRecord {
    /// Finds the redo record of the write that was interrupted in `block`, if it is intact.
    fn of(map: &Map, block: u64) -> Option<CheckedRecord> {
        let slot = map.entry(block).writer.load(Relaxed).checked_sub(1)?;
        CheckedRecord::in_slot(map, slot).filter(|record| record.part.block == block)
    }

    /// Reads the record in a redo slot. Returns `None` unless it describes a valid write to this
    /// segment.
    fn in_slot(map: &Map, slot: u32) -> Option<CheckedRecord> {
        if slot >= map.regions().slot_count {
            return None;
        }
        let record = map.slot(slot);
        let block = record.block.load(Relaxed);
        let within = record.within.load(Relaxed) as usize;
        let len_bytes = record.len_bytes.load(Relaxed) as usize;
        let fits = within < BLOCK_BYTES && (1..=BLOCK_BYTES - within).contains(&len_bytes);
        if block >= map.regions().blocks() || !fits {
            return None;
        }
        let kind = record.kind.load(Relaxed);
        let target = match kind {
            SLOT_STRIDED => load_pattern(record)?,
            SLOT_LISTED => load_list(record)?,
            _ => RedoTarget::Strided {
                pattern: Pattern::CONTIGUOUS,
                skip: 0,
            },
        };
        let fill_byte = u8::try_from(record.byte.load(Relaxed));
        let from = match (kind, fill_byte) {
            (SLOT_BYTES_OF_PAGE | SLOT_STRIDED | SLOT_LISTED, _) => RedoSource::Page,
            (SLOT_FILL, Ok(byte)) => RedoSource::Byte(byte),
            (SLOT_REGISTER, _) if map.regions().has_registers() && len_bytes == BLOCK_BYTES => {
                RedoSource::Register
            }
            _ => return None,
        };
        let progress = match record.progress_record.load(Relaxed) {
            0 => None,
            number if number > map.regions().progress_count => return None,
            number => Some((number - 1, record.progress_word.load(Relaxed))),
        };
        let checked = CheckedRecord {
            part: BlockSpan {
                block,
                within,
                len_bytes,
                skip_bytes: 0,
            },
            target,
            from,
            progress,
            slot,
        };
        checked.shape().is_some().then_some(checked)
    }

    /// Returns the bytes that the write changes, or `None` unless they lie inside the block and are
    /// as many as were logged.
    fn shape(&self) -> Option<Shape<'_>> {
        let BlockSpan {
            within, len_bytes, ..
        } = self.part;
        match &self.target {
            RedoTarget::Strided { pattern, skip } => {
                let range = StridedRange {
                    addr: within as u64,
                    len: len_bytes as u64,
                    skip: *skip,
                    pattern,
                };
                let fits = skip.checked_add(range.len)? <= pattern.selected_len()
                    && range.span() <= (BLOCK_BYTES - within) as u64;
                fits.then_some(Shape::Strided(range))
            }
            RedoTarget::Listed { head, run, offsets } => {
                let listed = ListedBlock::new(0, *head, *run, offsets)?;
                (listed.selected_len() == len_bytes).then_some(Shape::Listed(listed))
            }
        }
    }

    /// Replays the logged write. This is idempotent, because the record holds the resulting bytes.
    fn apply(&self, map: &Map) {
        let BlockSpan {
            block,
            within,
            len_bytes,
            ..
        } = self.part;
        let slot = self.slot;
        let mut page = [0; BLOCK_BYTES];
        let bytes = &mut page[..len_bytes];
        match self.from {
            // SAFETY: `in_slot` has checked that the range lies within one block, and the slot's
            // page is one block long.
            RedoSource::Page => unsafe {
                copy::from_shared(
                    map.slot_page(slot).add(within),
                    bytes.as_mut_ptr(),
                    len_bytes,
                );
            },
            RedoSource::Byte(byte) => bytes.fill(byte),
            RedoSource::Register => {
                let mut register = [0; REGISTER_BYTES];
                // SAFETY: the slot's page and register have the sizes that we copy, and `in_slot`
                // has checked that `bytes` is a whole block.
                unsafe {
                    copy::from_shared(map.slot_page(slot), bytes.as_mut_ptr(), BLOCK_BYTES);
                    copy::from_shared(
                        map.slot_register(slot),
                        register.as_mut_ptr(),
                        REGISTER_BYTES,
                    );
                }
                register::store(map, block, &register);
            }
        }
        let target = self.shape().expect("checked by `in_slot`");
        // SAFETY: `in_slot` has checked that the target lies inside its block, which is mapped
        // writably. `bytes` is exactly as long as the target.
        unsafe { copy::scatter(bytes.as_ptr(), map.block(block), target) };
        // Without an open stream, neither of these words has a meaning.
        let record = map.slot(slot);
        let stream_end = record.stream_end.load(Relaxed);
        record.stream_applied.store(stream_end, Relaxed);
        if let Some((number, word)) = self.progress {
            mutant!(NoProgress, return);
            map.progress(number).word.store(word, Relaxed);
        }
    }
}

#[inline]
fn store_pattern(record: &RedoRecord, range: StridedRange<'_>) {
    let axes = range.pattern.axes();
    record.skip.store(range.skip, Relaxed);
    record.run.store(range.pattern.run(), Relaxed);
    record.axis_count.store(axes.len() as u64, Relaxed);
    for (fields, (count, stride)) in record.axes.iter().zip(axes) {
        fields[0].store(count, Relaxed);
        fields[1].store(stride, Relaxed);
    }
}

/// Reads the pattern of a strided write from its redo record. Returns `None` if it is damaged.
fn load_pattern(record: &RedoRecord) -> Option<RedoTarget> {
    let axes: [(u64, u64); MAX_AXES] = std::array::from_fn(|index| {
        let [count, stride] = &record.axes[index];
        (count.load(Relaxed), stride.load(Relaxed))
    });
    let axes = axes.get(..record.axis_count.load(Relaxed) as usize)?;
    let pattern = Pattern::new(record.run.load(Relaxed), axes).ok()?;
    pattern.check_ascending().ok()?;
    let skip = record.skip.load(Relaxed);
    Some(RedoTarget::Strided { pattern, skip })
}

#[inline]
fn store_list(record: &RedoRecord, listed: ListedBlock<'_>) {
    let mut valid_words = 0u64;
    let mut word = 0;
    for offset in listed.offsets() {
        let index = offset / 64;
        // The offsets ascend, so a word that is valid already is the previous one. Whether it is,
        // is a coin toss for random offsets, so we avoid a branch.
        let is_same_word = valid_words & (1 << index) != 0;
        word = std::hint::select_unpredictable(is_same_word, word, 0) | (1 << (offset % 64));
        record.starts[index].store(word, Relaxed);
        valid_words |= 1 << index;
    }
    record.skip.store(listed.head() as u64, Relaxed);
    record.run.store(listed.run() as u64, Relaxed);
    record.axis_count.store(valid_words, Relaxed);
}

/// Reads the ranges of a listed write from its redo record. Returns `None` if it is damaged.
fn load_list(record: &RedoRecord) -> Option<RedoTarget> {
    let valid_words = record.axis_count.load(Relaxed);
    let mut offsets = Vec::new();
    for (index, word) in (0u16..).zip(&record.starts) {
        if valid_words & (1 << index) == 0 {
            continue;
        }
        let word = word.load(Relaxed);
        for bit in (0..64).filter(|bit| word & (1 << bit) != 0) {
            offsets.push((index * 64 + bit).to_le_bytes());
        }
    }
    Some(RedoTarget::Listed {
        head: record.skip.load(Relaxed).try_into().ok()?,
        run: record.run.load(Relaxed).try_into().ok()?,
        offsets,
    })
}
