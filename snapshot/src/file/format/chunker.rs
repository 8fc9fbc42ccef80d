//! Groups the blocks that a snapshot has to store into chunks.
//!
//! A full snapshot has to store every nonzero block, and an incremental one every changed block. We
//! call these blocks *wanted*. A chunk starts and ends with a wanted block and spans at most
//! [`MAX_CHUNK_BLOCKS`] blocks. It bridges gaps of fewer than [`GAP_BLOCKS`] unwanted blocks, which
//! costs some space but saves a chunk table entry and a separate read.
//!
//! As a result, consecutive chunks start at least 17 blocks apart. At 32 bytes per entry, or 64 in
//! a signed file, the chunk table therefore stays below 1/1000 of the size of the memory.
//!
//! This module only deals with block numbers. The caller copies the contents, including the blocks
//! in the gaps. Storing those is harmless, because they are read as of the same instant as all
//! other blocks.

/// A gap of this many consecutive blocks that don't need to be stored ends a chunk. Shorter gaps
/// are included in the chunk.
pub const GAP_BLOCKS: u64 = 16;

/// Maximum number of blocks in a chunk, which amounts to 1 MiB.
pub const MAX_CHUNK_BLOCKS: u64 = 256;

/// The contiguous range of blocks that makes up one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockRange {
    /// Index of the first block.
    pub first: u64,
    /// Number of blocks in the range.
    pub blocks: u64,
}

/// Groups an ascending sequence of blocks into the chunks of a snapshot file.
///
/// Each chunk is returned as soon as no later block could extend it. A caller that copies the
/// blocks as it goes therefore never has to buffer more than [`MAX_CHUNK_BLOCKS`] of them.
#[derive(Debug, Default)]
pub struct Chunker {
    /// The first and last block that must be stored in the chunk under construction, if there is
    /// one.
    open: Option<(u64, u64)>,
    /// The lowest block index that `push` accepts next.
    next: u64,
}

impl Chunker {
    /// Creates a chunker that hasn't seen any blocks yet.
    pub fn new() -> Chunker {
        Chunker::default()
    }

    /// Returns the first block of the chunk under construction, if there is one.
    pub fn open_at(&self) -> Option<u64> {
        self.open.map(|(first, _)| first)
    }

    /// Processes the next block, and returns a chunk if one is now complete. `wanted` says whether
    /// the block must be stored in the snapshot. Any blocks that the caller skips count as not
    /// wanted.
    ///
    /// # Panics
    ///
    /// If `block` isn't greater than the previous block.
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
        // We can't lose a chunk here. If `close_before` closed one, the new chunk contains at most
        // this block, so it can't be full as well.
        done.or_else(|| self.close_when_full(block))
    }

    /// Returns the final, partially filled chunk, if there is one. Call this after pushing the last
    /// block.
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

/// Groups the indices of the blocks that must be stored into chunks. Like [`Chunker::push`], the
/// iterator panics unless the indices are strictly ascending.
pub fn chunk_ranges(wanted: impl IntoIterator<Item = u64>) -> impl Iterator<Item = BlockRange> {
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
        chunk_ranges(wanted.iter().copied())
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
            prop_assert_eq!(&found, &chunk_ranges(wanted.iter().copied()).collect::<Vec<_>>());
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
