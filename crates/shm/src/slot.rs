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
//! - **Lock order.** A thread locks one slot, before it locks any block. It unlocks the slot after
//!   finishing the last block of its write, or of a series of writes.

use mcomp_wire::limits::MAX_AXES;
use mcomp_wire::{Pattern, StridedRange};

use crate::copy;
use crate::export;
use crate::layout::{
    BLOCK_BYTES, FLAG_LOST, FLAG_TORN, REGISTER_BYTES, RedoRecord, SLOT_BYTES_OF_PAGE, SLOT_FILL,
    SLOT_REGISTER, SLOT_STRIDED,
};
use crate::map::Map;
use crate::mutant;
use crate::register;
use crate::resume::Execution;
use crate::semaphore::{self, SemaphoreGuard};
use crate::span::{BlockSpan, SelectedPart};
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
        let index = thread_number() % map.regions().slot_count;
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
        let range = part.range();
        let in_page = BlockSpan {
            block: part.block(),
            within: range.addr as usize,
            len_bytes: range.len as usize,
            skip_bytes: 0,
        };
        self.place(&in_page, packed);
        let record = self.record;
        let mut kind = SLOT_BYTES_OF_PAGE;
        if !range.pattern.is_contiguous() {
            let axes = range.pattern.axes();
            record.skip.store(range.skip, Relaxed);
            record.run.store(range.pattern.run(), Relaxed);
            record.axis_count.store(axes.len() as u64, Relaxed);
            for (fields, (count, stride)) in record.axes.iter().zip(axes) {
                fields[0].store(count, Relaxed);
                fields[1].store(stride, Relaxed);
            }
            kind = SLOT_STRIDED;
        }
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
    pattern: Pattern,
    /// The position of the write's first byte in `pattern`.
    skip: u64,
    from: RedoSource,
    /// The index of a progress record, and the word to store there along with the bytes.
    progress: Option<(u32, u64)>,
}

/// Where recovery finds the bytes of the write that it replays.
enum RedoSource {
    Page { slot: u32 },
    Byte(u8),
    Register { slot: u32 },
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
        let mut kind = record.kind.load(Relaxed);
        let mut pattern = Pattern::CONTIGUOUS;
        let mut skip = 0;
        if kind == SLOT_STRIDED {
            kind = SLOT_BYTES_OF_PAGE;
            pattern = pattern_of(record)?;
            skip = record.skip.load(Relaxed);
        }
        if skip.checked_add(len_bytes as u64)? > pattern.selected_len() {
            return None;
        }
        let fill_byte = u8::try_from(record.byte.load(Relaxed));
        let from = match (kind, fill_byte) {
            (SLOT_BYTES_OF_PAGE, _) => RedoSource::Page { slot },
            (SLOT_FILL, Ok(byte)) => RedoSource::Byte(byte),
            (SLOT_REGISTER, _) if map.regions().has_registers() && len_bytes == BLOCK_BYTES => {
                RedoSource::Register { slot }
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
            pattern,
            skip,
            from,
            progress,
        };
        (checked.target().span() <= (BLOCK_BYTES - within) as u64).then_some(checked)
    }

    /// Returns the bytes that the write changes, with an address that is an offset in the block.
    fn target(&self) -> StridedRange<'_> {
        StridedRange {
            addr: self.part.within as u64,
            len: self.part.len_bytes as u64,
            skip: self.skip,
            pattern: &self.pattern,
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
        let mut page = [0; BLOCK_BYTES];
        let bytes = &mut page[..len_bytes];
        match self.from {
            // SAFETY: `in_slot` has checked that the range lies within one block, and the slot's
            // page is one block long.
            RedoSource::Page { slot } => unsafe {
                copy::from_shared(
                    map.slot_page(slot).add(within),
                    bytes.as_mut_ptr(),
                    len_bytes,
                );
            },
            RedoSource::Byte(byte) => bytes.fill(byte),
            RedoSource::Register { slot } => {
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
        // SAFETY: `in_slot` has checked that the target lies inside its block, which is mapped
        // writably. `bytes` is exactly as long as the target.
        unsafe { copy::scatter(bytes.as_ptr(), map.block(block), self.target()) };
        if let Some((number, word)) = self.progress {
            mutant!(NoProgress, return);
            map.progress(number).word.store(word, Relaxed);
        }
    }
}

/// Reads the pattern of a strided write from its redo record. Returns `None` if it is damaged.
fn pattern_of(record: &RedoRecord) -> Option<Pattern> {
    let axes: [(u64, u64); MAX_AXES] = std::array::from_fn(|index| {
        let [count, stride] = &record.axes[index];
        (count.load(Relaxed), stride.load(Relaxed))
    });
    let axes = axes.get(..record.axis_count.load(Relaxed) as usize)?;
    let pattern = Pattern::new(record.run.load(Relaxed), axes).ok()?;
    pattern.check_ascending().ok()?;
    Some(pattern)
}
