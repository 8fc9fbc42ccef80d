//! Divides blocks into chunks.
//!
//! A chunk starts and ends with a block that must be recorded. It may include gaps of fewer than
//! [`GAP_BLOCKS`] other blocks. Compressed, sixteen unnecessary blocks need less space than another
//! table entry and read. A chunk has at most [`MAX_CHUNK_BLOCKS`] blocks.
//!
//! So two chunks that are not full are at least 17 blocks apart, from start to start. The chunk
//! table has 32 bytes for each chunk, and stays below 1/1000 of the memory.
//!
//! This module only computes with block numbers. A full snapshot must record the blocks that are
//! not zero, an incremental one those that have changed. The caller also copies the blocks in gaps.
//! They come from the same cut, so their contents are correct.

/// Size of a gap that ends a chunk.
pub const GAP_BLOCKS: u64 = 16;

/// Maximum number of blocks in a chunk: 1 MiB.
pub const MAX_CHUNK_BLOCKS: u64 = 256;

/// The blocks of one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockRange {
    /// Number of the first block.
    pub first: u64,
    /// Number of blocks.
    pub blocks: u64,
}

/// Divides an ascending sequence of blocks into chunks.
///
/// A chunk is returned as soon as no later block can extend it. So a caller that copies the blocks
/// needs space for [`MAX_CHUNK_BLOCKS`] blocks, and no more.
#[derive(Debug, Default)]
pub struct Chunker {
    /// First and last recorded block of the open chunk.
    open: Option<(u64, u64)>,
    /// Lowest number that the next block can have.
    next: u64,
}

impl Chunker {
    /// Starts with no blocks.
    pub fn new() -> Chunker {
        Chunker::default()
    }

    /// First block of the open chunk, if there is one.
    pub fn open_at(&self) -> Option<u64> {
        self.open.map(|(first, _)| first)
    }

    /// Adds the next block, and returns the chunk that it completes. `wanted` means that the block
    /// must be recorded. Blocks must ascend, and skipped ones count as not wanted.
    ///
    /// # Panics
    ///
    /// If blocks do not ascend, which is a bug of the caller.
    pub fn push(&mut self, block: u64, wanted: bool) -> Option<BlockRange> {
        assert!(
            block >= self.next,
            "block {block} came after block {}",
            self.next.saturating_sub(1)
        );
        self.next = block.saturating_add(1);
        let done = self.close_before(block, wanted);
        if wanted {
            let first = self.open.map_or(block, |(first, _)| first);
            self.open = Some((first, block));
        }
        // Only one of the two can return a chunk. After the first one, the open chunk has at most
        // this block.
        done.or_else(|| self.close_when_full(block))
    }

    /// Returns the chunk that is still open after the last block.
    pub fn finish(mut self) -> Option<BlockRange> {
        self.close()
    }

    fn close_before(&mut self, block: u64, wanted: bool) -> Option<BlockRange> {
        let (first, last) = self.open?;
        let gap = block - last - u64::from(wanted);
        if gap >= GAP_BLOCKS || block - first >= MAX_CHUNK_BLOCKS {
            self.close()
        } else {
            None
        }
    }

    fn close_when_full(&mut self, block: u64) -> Option<BlockRange> {
        let (first, _) = self.open?;
        if block - first + 1 >= MAX_CHUNK_BLOCKS {
            self.close()
        } else {
            None
        }
    }

    fn close(&mut self) -> Option<BlockRange> {
        self.open.take().map(|(first, last)| BlockRange {
            first,
            blocks: last - first + 1,
        })
    }
}

/// The chunks for the given block numbers, which must ascend. Otherwise the iterator panics, like
/// [`Chunker::push`].
pub fn chunk_runs(wanted: impl IntoIterator<Item = u64>) -> impl Iterator<Item = BlockRange> {
    let mut blocks = wanted.into_iter();
    let mut chunker = Some(Chunker::new());
    std::iter::from_fn(move || {
        for block in blocks.by_ref() {
            if let Some(range) = chunker.as_mut()?.push(block, true) {
                return Some(range);
            }
        }
        chunker.take()?.finish()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges(wanted: &[u64]) -> Vec<(u64, u64)> {
        chunk_runs(wanted.iter().copied())
            .map(|r| (r.first, r.blocks))
            .collect()
    }

    #[test]
    fn a_gap_of_sixteen_blocks_ends_a_chunk() {
        assert_eq!(ranges(&[]), []);
        assert_eq!(ranges(&[7]), [(7, 1)]);
        assert_eq!(ranges(&[0, 16]), [(0, 17)]);
        assert_eq!(ranges(&[0, 17]), [(0, 1), (17, 1)]);
    }

    #[test]
    fn a_chunk_has_at_most_256_blocks() {
        let all: Vec<u64> = (3..600).collect();
        assert_eq!(ranges(&all), [(3, 256), (259, 256), (515, 85)]);
        // The gap must not extend the chunk beyond its limit, so it ends with the last wanted
        // block.
        let mut sparse: Vec<u64> = (0..=250).collect();
        sparse.push(256);
        assert_eq!(ranges(&sparse), [(0, 251), (256, 1)]);
    }

    #[test]
    fn a_chunk_ends_as_soon_as_no_block_can_extend_it() {
        let mut chunker = Chunker::new();
        assert_eq!(chunker.push(0, true), None);
        for block in 1..16 {
            assert_eq!(chunker.push(block, false), None);
        }
        assert_eq!(
            chunker.push(16, false),
            Some(BlockRange {
                first: 0,
                blocks: 1
            })
        );
        assert_eq!(chunker.finish(), None);
    }

    proptest! {
        #[test]
        fn chunks_contain_all_wanted_blocks(
            flags in proptest::collection::vec(prop::bool::weighted(0.15), 0..2000)
        ) {
            let mut chunker = Chunker::new();
            let mut found = Vec::new();
            for (block, wanted) in flags.iter().enumerate() {
                found.extend(chunker.push(block as u64, *wanted));
                if let Some(first) = chunker.open_at() {
                    prop_assert!(block as u64 - first < MAX_CHUNK_BLOCKS);
                }
            }
            found.extend(chunker.finish());

            let wanted: Vec<u64> =
                (0..flags.len()).filter(|b| flags[*b]).map(|b| b as u64).collect();
            prop_assert_eq!(&found, &chunk_runs(wanted.iter().copied()).collect::<Vec<_>>());
            for range in &found {
                let end = range.first + range.blocks;
                prop_assert!(range.blocks >= 1 && range.blocks <= MAX_CHUNK_BLOCKS);
                prop_assert!(flags[range.first as usize] && flags[end as usize - 1]);
            }
            for pair in found.windows(2) {
                prop_assert!(pair[0].first + pair[0].blocks <= pair[1].first);
            }
            for block in wanted {
                prop_assert!(found.iter().any(|r| r.first <= block && block < r.first + r.blocks));
            }
        }
    }
}
