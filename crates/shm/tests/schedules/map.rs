//! Replacement for `src/map.rs`: a segment in an array.

use std::cell::UnsafeCell;
use std::sync::OnceLock;

use crate::copy;
use crate::layout::{BLOCK_BYTES, BlockEntry, ProgressRecord, RedoRecord, SegmentHeader};
use crate::machine;
use crate::sync::atomic::AtomicU64;

const WORDS: usize = BLOCK_BYTES / 8;

/// Size of a model.
#[derive(Clone, Copy)]
pub(crate) struct Regions {
    pub(crate) k_bytes: u64,
    pub(crate) slot_count: u32,
    pub(crate) progress_count: u32,
    /// Whether threads may compete for a semaphore. Otherwise semaphores are plain words, and no
    /// steps of the schedule.
    pub(crate) has_conflicts: bool,
}

impl Regions {
    /// The blocks of a model are not replicated.
    pub(crate) fn has_registers(&self) -> bool {
        false
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.k_bytes / BLOCK_BYTES as u64
    }
}

/// A segment in an array.
///
/// For blocks and shadow pages the array only provides addresses, by which `copy` finds the words
/// of the model's memory. The pages of redo slots are in the array itself.
pub(crate) struct Map {
    regions: Regions,
    header: SegmentHeader,
    entries: Vec<BlockEntry>,
    slots: Vec<RedoRecord>,
    progress: Vec<ProgressRecord>,
    words: Vec<AtomicU64>,
    array: Box<[UnsafeCell<u64>]>,
    /// The reserved bit of the only area. Models that never release it do without.
    pub(crate) reserved: OnceLock<AtomicU64>,
}

// SAFETY: the threads of a model run one at a time, in one system thread.
unsafe impl Send for Map {}
// SAFETY: as for Send.
unsafe impl Sync for Map {}

impl Map {
    pub(crate) fn new(regions: Regions) -> Map {
        let (blocks, slots) = (regions.blocks() as usize, regions.slot_count as usize);
        let array: Box<[_]> = (0..(2 * blocks + slots + 1) * WORDS)
            .map(|_| UnsafeCell::new(0))
            .collect();
        let mut words = Vec::new();
        for (at, cell) in array[..2 * blocks * WORDS].iter().enumerate() {
            let name = if at < blocks * WORDS {
                "data"
            } else {
                "shadow"
            };
            let named = machine::named(name, (at / WORDS % blocks) as u64, 0);
            copy::register(cell.get().addr(), named);
            words.push(AtomicU64::of(named));
        }
        Map {
            regions,
            header: SegmentHeader::new(),
            entries: (0..regions.blocks())
                .map(|block| BlockEntry::new(block, regions.has_conflicts))
                .collect(),
            slots: (0..regions.slot_count)
                .map(|slot| RedoRecord::new(slot.into(), regions.has_conflicts))
                .collect(),
            progress: (0..regions.progress_count)
                .map(|_| ProgressRecord {
                    word: AtomicU64::plain("progress", 0),
                    chain_start: AtomicU64::plain("chain_start", 0),
                    old_value: AtomicU64::plain("old_value", 0),
                })
                .collect(),
            words,
            array,
            reserved: OnceLock::new(),
        }
    }

    pub(crate) fn regions(&self) -> &Regions {
        &self.regions
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        &self.header
    }

    pub(crate) fn entry(&self, block: u64) -> &BlockEntry {
        &self.entries[block as usize]
    }

    pub(crate) fn slot(&self, slot: u32) -> &RedoRecord {
        &self.slots[slot as usize]
    }

    pub(crate) fn progress(&self, record: u32) -> &ProgressRecord {
        &self.progress[record as usize]
    }

    pub(crate) fn block(&self, block: u64) -> *mut u8 {
        self.page(block)
    }

    pub(crate) fn shadow(&self, block: u64) -> *mut u8 {
        self.page(self.regions.blocks() + block)
    }

    pub(crate) fn slot_page(&self, slot: u32) -> *mut u8 {
        // A thread dies by unwinding, which runs destructors. Their writes go to a spare page,
        // because a killed thread would not make them.
        let index = if std::thread::panicking() {
            self.regions.slot_count
        } else {
            slot
        };
        self.page(2 * self.regions.blocks() + u64::from(index))
    }

    pub(crate) fn slot_register(&self, slot: u32) -> *mut u8 {
        unreachable!("slot {slot} has no register, because the blocks are not replicated")
    }

    pub(crate) fn word(&self, block: u64, within: usize) -> &AtomicU64 {
        &self.words[block as usize * WORDS + within / 8]
    }

    /// Words of all shadow pages.
    pub(crate) fn shadow_words(&self) -> impl Iterator<Item = &AtomicU64> {
        self.words[self.words.len() / 2..].iter()
    }

    fn page(&self, page: u64) -> *mut u8 {
        UnsafeCell::raw_get(self.array[page as usize * WORDS..][..WORDS].as_ptr()).cast()
    }
}
