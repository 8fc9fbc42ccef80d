//! Replacement for `src/segment.rs`: the server's side of a segment in an array.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};

use crate::areas::AreaLock;
use crate::export::PageTables;
use crate::layout::{BLOCK_BYTES, SegmentHeader};
use crate::map::{Map, Regions};
use crate::mutant::Mutant;
use crate::reader::SegmentReader;
use crate::shadow::Shadow;
use crate::span::{Span, Word8};
use crate::sync::atomic::{AtomicU32, AtomicU64};

pub(crate) struct Segment {
    pub(crate) map: Arc<Map>,
    pub(crate) shadow: Mutex<Shadow>,
    pub(crate) areas: AreaLock,
    pub(crate) torn: AtomicU64,
    pub(crate) mutant: Mutant,
    pub(crate) page_tables: OnceLock<Arc<dyn PageTables>>,
    pub(crate) faults: AtomicU64,
    /// Empty in models without streams, whose cuts would only take more steps.
    pub(crate) stream_locks: Vec<AtomicU32>,
}

impl Segment {
    /// A segment whose threads never compete for a block, with a redo slot for each thread.
    pub(crate) fn without_conflicts(blocks: u64) -> Arc<Segment> {
        Segment::new(blocks, 8, false)
    }

    /// A segment whose threads may compete for blocks and slots.
    pub(crate) fn with_conflicts(blocks: u64, slot_count: u32) -> Arc<Segment> {
        Segment::new(blocks, slot_count, true)
    }

    fn new(blocks: u64, slot_count: u32, has_conflicts: bool) -> Arc<Segment> {
        Arc::new(Segment::over(
            Map::new(Regions {
                k_bytes: blocks * BLOCK_BYTES as u64,
                slot_count,
                progress_count: 2,
                has_conflicts,
            })
            .into(),
        ))
    }

    /// A server on the memory of an earlier one.
    pub(crate) fn over(map: Arc<Map>) -> Segment {
        Segment {
            map,
            shadow: Mutex::new(Shadow { is_in_use: false }),
            areas: AreaLock::default(),
            torn: AtomicU64::plain("torn", 0),
            mutant: Mutant::None,
            page_tables: OnceLock::new(),
            faults: AtomicU64::shared("faults", 0, 0),
            stream_locks: Vec::new(),
        }
    }

    /// A server on the same memory, with a stream lock of its own.
    pub(crate) fn with_streams(&self) -> Arc<Segment> {
        Arc::new(Segment {
            stream_locks: vec![AtomicU32::shared("stream_sem", 0, 0)],
            ..Segment::over(Arc::clone(&self.map))
        })
    }

    pub(crate) fn set_plain_use(&self, _: bool) {}

    pub(crate) fn path(&self) -> &Path {
        Path::new("model")
    }

    pub(crate) fn reader(&self) -> SegmentReader {
        SegmentReader {
            map: Arc::clone(&self.map),
            mutant: Mutant::None,
        }
    }

    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    pub(crate) fn torn_blocks(&self) -> u64 {
        self.torn.load(std::sync::atomic::Ordering::Relaxed)
    }

    pub(crate) fn blocks(&self) -> u64 {
        self.map.regions().blocks()
    }

    /// The span of a block.
    pub(crate) fn block(&self, block: u64) -> Span {
        self.part(block, 0, BLOCK_BYTES as u64)
    }

    /// The span of a part of a block.
    pub(crate) fn part(&self, block: u64, within: u64, len_bytes: u64) -> Span {
        Span::new(
            block * BLOCK_BYTES as u64 + within,
            len_bytes,
            self.map.regions().k_bytes,
        )
        .expect("inside")
    }

    pub(crate) fn word8(&self, offset: u64) -> Word8 {
        Word8::new(offset, self.map.regions().k_bytes).expect("inside")
    }
}

/// Bytes of a block in which both words have this value.
pub(crate) fn full_of(value: u64) -> [u8; BLOCK_BYTES] {
    bytes_of([value, value])
}

pub(crate) fn bytes_of(words: [u64; 2]) -> [u8; BLOCK_BYTES] {
    std::array::from_fn(|at| words[at / 8].to_le_bytes()[at % 8])
}

pub(crate) fn words_of(bytes: &[u8; BLOCK_BYTES]) -> [u64; 2] {
    std::array::from_fn(|word| u64::from_le_bytes(std::array::from_fn(|at| bytes[8 * word + at])))
}

/// The value of both words. Panics if they differ.
pub(crate) fn value_of(bytes: &[u8; BLOCK_BYTES]) -> u64 {
    let [low, high] = words_of(bytes);
    assert_eq!(low, high, "a mix of two writes");
    low
}
