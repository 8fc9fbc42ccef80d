//! Copies one segment as it was at a cut, into compressed chunks.
//!
//! A few threads share the blocks in stripes. Each thread reads its stripe, skips blocks that need
//! not be in the file, and compresses the others in chunks. A full snapshot skips blocks that are
//! zero. An incremental one finds the changed blocks in the block table, and reads no others. Both
//! report all blocks that were torn or lost at the cut.
//!
//! Servers never wait for a copy: it reads a read-only mapping. If the cut ends before the copy,
//! the copy fails.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mcomp_shm::{BlockMeta, CutError, SegmentReader, ShmError, in_background};
use mcomp_wire::Space;
use mcomp_wire::control::SnapshotCollect;
use uuid::Uuid;

use crate::file::{BLOCK_BYTES, BlockRange, Chunker, EncodedChunk, FileError, MAX_CHUNK_BLOCKS};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Maximum number of chunks that wait for the network.
const QUEUE: usize = 8;

/// Maximum number of threads that copy and compress.
const MAX_WORKERS: usize = 4;

/// Blocks of one stripe, as many as in the longest chunk. Stripes are short, because a thread in
/// the background checks after each one whether it must yield.
const STRIPE_BLOCKS: u64 = MAX_CHUNK_BLOCKS;

/// Time after which a half-written block means that its server is frozen or dead.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Reason why a segment cannot be copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    /// The segment cannot be mapped.
    #[error(
        "the snapshot process cannot read the segment of server {server}: {source}; it must run \
         on the machine of the server, as the same user"
    )]
    Segment { server: u32, source: ShmError },
    /// The segment is not the one that was cut.
    #[error(
        "the segment on this machine is {found}, but the cut has segment {wanted}: the server has \
         new memory, or runs elsewhere"
    )]
    OtherSegment { found: Uuid, wanted: Uuid },
    /// The segment does not contain the requested blocks.
    #[error("server {server} has no replica of the memory of server {home}")]
    NoCopy { server: u32, home: u32 },
    /// The cut has ended, or a block cannot be read.
    #[error(transparent)]
    Cut(#[from] CutError),
    /// A chunk cannot be compressed.
    #[error(transparent)]
    Encode(#[from] FileError),
    /// A copying thread has ended without an error message, so it has probably panicked.
    #[error(
        "a copying thread has stopped: {left} blocks are missing; see the messages of the \
         snapshot process"
    )]
    Incomplete { left: u64 },
    /// A thread cannot be started.
    #[error("cannot start a thread (ulimit -u, or a limit on tasks): {0}: try again later")]
    Thread(#[from] std::io::Error),
}

/// A copy in progress. Its chunks come in any order.
pub(crate) struct Collection {
    parts: Receiver<CollectedItem>,
    progress: Arc<CollectProgress>,
}

/// Progress of a copy.
#[derive(Debug, Default)]
pub(crate) struct CollectProgress {
    /// Blocks of the stripes whose chunks have all been sent. Relaxed: during the copy it is only
    /// displayed. The final read comes after the last sender was dropped, which orders it.
    done: AtomicU64,
    blocks: u64,
}

/// Data that all threads of a copy share.
struct CollectWork {
    reader: SegmentReader,
    request: SnapshotCollect,
    /// First address of the copied memory.
    base: u64,
    /// Index of its first block in the segment.
    first: u64,
    /// First block that no thread has taken. Relaxed: each value is handed out once.
    next: AtomicU64,
    progress: Arc<CollectProgress>,
}

impl Collection {
    /// Maps the segment of `server`, and starts to copy it.
    pub(crate) fn start(
        cluster: &str,
        server: u32,
        space: Space,
        request: SnapshotCollect,
    ) -> Result<Collection, CollectError> {
        let reader = SegmentReader::open(cluster, server)
            .map_err(|source| CollectError::Segment { server, source })?;
        let found = Uuid::from_bytes(reader.segment_id());
        if found != request.segment {
            return Err(CollectError::OtherSegment {
                found,
                wanted: request.segment,
            });
        }
        let blocks = space.k() / BLOCK_BYTES;
        // With replicated memory, a segment contains the blocks of its own server, and those of the
        // servers before it.
        let no_copy = CollectError::NoCopy {
            server,
            home: request.home,
        };
        if request.home >= space.n() || server >= space.n() {
            return Err(no_copy);
        }
        let replica = (server + space.n() - request.home) % space.n();
        let replicas = (reader.blocks() / blocks) as u32;
        let first = reader.part_of_replica(replica, replicas).ok_or(no_copy)? * blocks;
        let progress = Arc::new(CollectProgress {
            done: AtomicU64::new(0),
            blocks,
        });
        let base = u64::from(request.home) * space.k();
        let next = AtomicU64::new(0);
        let work = Arc::new(CollectWork {
            reader,
            request,
            base,
            first,
            next,
            progress: Arc::clone(&progress),
        });
        let (sender, parts) = sync_channel(QUEUE);
        for index in 0..workers() {
            let work = Arc::clone(&work);
            let sender = sender.clone();
            let name = format!("copy-{index}");
            let copy = move || {
                let mut copied = CopiedBlocks::new();
                in_background(work.progress.blocks * BLOCK_BYTES, || {
                    work.copy_next(&mut copied, &sender)
                });
            };
            std::thread::Builder::new()
                .name(name)
                .stack_size(512 << 10)
                .spawn(copy)?;
        }
        Ok(Collection { parts, progress })
    }

    /// Waits up to `timeout` for the next chunk.
    pub(crate) fn next(&self, timeout: Duration) -> CollectedItem {
        use std::sync::mpsc::RecvTimeoutError;
        match self.parts.recv_timeout(timeout) {
            Ok(item) => item,
            Err(RecvTimeoutError::Timeout) => CollectedItem::Nothing,
            Err(RecvTimeoutError::Disconnected) => {
                // A thread that panics drops its sender like one that has finished, but its last
                // blocks are missing.
                let done = self.progress.done.load(Ordering::Relaxed);
                match self.progress.blocks.saturating_sub(done) {
                    0 => CollectedItem::Done,
                    left => CollectedItem::Failed(CollectError::Incomplete { left }),
                }
            }
        }
    }

    /// Bytes of memory processed so far, and in total.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let done = self.progress.done.load(Ordering::Relaxed);
        (done * BLOCK_BYTES, self.progress.blocks * BLOCK_BYTES)
    }
}

/// Result of [`Collection::next`].
pub(crate) enum CollectedItem {
    /// A chunk.
    Chunk(EncodedChunk),
    /// Addresses of blocks that were torn or lost at the cut.
    PoisonedBlocks(Vec<Range<u64>>),
    /// No chunk within the timeout.
    Nothing,
    /// The copy is complete.
    Done,
    /// The copy has failed.
    Failed(CollectError),
}

fn workers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_WORKERS)
}

impl CollectWork {
    /// Copies the next stripe. Ends if there is none left, or if the receiver has gone.
    fn copy_next(
        &self,
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> ControlFlow<()> {
        let Some(stripe) = self.next_stripe() else {
            return ControlFlow::Break(());
        };
        match self.copy_stripe(stripe, copied, parts) {
            Ok(true) => ControlFlow::Continue(()),
            Ok(false) => ControlFlow::Break(()),
            Err(error) => {
                let _ = parts.send(CollectedItem::Failed(error));
                ControlFlow::Break(())
            }
        }
    }

    fn next_stripe(&self) -> Option<Range<u64>> {
        let first = self.next.fetch_add(STRIPE_BLOCKS, Ordering::Relaxed);
        let end = self
            .progress
            .blocks
            .min(first.saturating_add(STRIPE_BLOCKS));
        (first < end).then_some(first..end)
    }

    /// Sends the marks and the chunks of a stripe. False if the receiver has gone.
    fn copy_stripe(
        &self,
        stripe: Range<u64>,
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        let blocks: Vec<_> = stripe
            .map(|block| self.meta(block).map(|meta| (block, meta)))
            .collect::<Result<_, _>>()?;
        let poison = self.poison(&blocks);
        if !poison.is_empty() && parts.send(CollectedItem::PoisonedBlocks(poison)).is_err() {
            return Ok(false);
        }
        let is_receiver_alive = if self.request.since == 0 {
            self.copy_non_zero(&blocks, copied, parts)?
        } else {
            self.copy_changed(&blocks, copied, parts)?
        };
        if !is_receiver_alive {
            return Ok(false);
        }
        self.progress
            .done
            .fetch_add(blocks.len() as u64, Ordering::Relaxed);
        Ok(true)
    }

    /// Addresses of the runs of torn blocks.
    fn poison(&self, blocks: &[(u64, BlockMeta)]) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        for group in blocks.chunk_by(|(_, one), (_, next)| one.is_torn == next.is_torn) {
            let (first, meta) = group[0];
            if meta.is_torn {
                let start = self.base + first * BLOCK_BYTES;
                ranges.push(start..start + group.len() as u64 * BLOCK_BYTES);
            }
        }
        ranges
    }

    /// Copies the blocks that have changed since the parent's cut. False if the receiver has gone.
    fn copy_changed(
        &self,
        blocks: &[(u64, BlockMeta)],
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        let mut chunker = Chunker::new();
        let mut ranges = Vec::new();
        for (block, meta) in blocks {
            ranges.extend(chunker.push(*block, meta.change_epoch >= self.request.since));
        }
        ranges.extend(chunker.finish());
        for range in ranges {
            copied.keep_from(None);
            for block in range.first..range.first + range.blocks {
                self.copy_block(block, copied)?;
            }
            if parts.send(self.encode(range, copied)?).is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies the blocks that are not zero. False if the receiver has gone.
    fn copy_non_zero(
        &self,
        blocks: &[(u64, BlockMeta)],
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        copied.keep_from(None);
        let mut chunker = Chunker::new();
        for &(block, meta) in blocks {
            let wanted = self.take_block(block, meta, chunker.open_at().is_some(), copied)?;
            if let Some(range) = chunker.push(block, wanted)
                && parts.send(self.encode(range, copied)?).is_err()
            {
                return Ok(false);
            }
            copied.keep_from(chunker.open_at());
        }
        match chunker.finish() {
            Some(range) => Ok(parts.send(self.encode(range, copied)?).is_ok()),
            None => Ok(true),
        }
    }

    /// Whether the block must be in a full snapshot. It is copied if so, or if an open chunk may
    /// include it in a gap.
    fn take_block(
        &self,
        block: u64,
        meta: BlockMeta,
        has_open_chunk: bool,
        copied: &mut CopiedBlocks,
    ) -> Result<bool, CollectError> {
        // A block that was never written is zero.
        if meta.change_epoch == 0 && !has_open_chunk {
            return Ok(false);
        }
        let wanted = *self.copy_block(block, copied)? != [0; BLOCK];
        if !wanted && !has_open_chunk {
            copied.forget_last();
        }
        Ok(wanted)
    }

    fn meta(&self, block: u64) -> Result<BlockMeta, CutError> {
        self.reader.cut_meta(
            self.first + block,
            self.request.epoch,
            Instant::now() + BLOCK_TIMEOUT,
        )
    }

    fn copy_block<'a>(
        &self,
        block: u64,
        copied: &'a mut CopiedBlocks,
    ) -> Result<&'a [u8; BLOCK], CutError> {
        let bytes = copied.space_for(block);
        self.reader.cut_block(
            self.first + block,
            self.request.epoch,
            bytes,
            Instant::now() + BLOCK_TIMEOUT,
        )?;
        Ok(bytes)
    }

    fn encode(
        &self,
        range: BlockRange,
        copied: &CopiedBlocks,
    ) -> Result<CollectedItem, CollectError> {
        let addr = self.base + range.first * BLOCK_BYTES;
        let chunk = EncodedChunk::encode(
            self.request.cut,
            addr,
            copied.bytes(range),
            self.request.level,
        )?;
        Ok(CollectedItem::Chunk(chunk))
    }
}

/// Copies of consecutive blocks, from block `first` on. There is space for one chunk and one more
/// block, which is the maximum.
struct CopiedBlocks {
    first: u64,
    blocks: usize,
    bytes: Vec<u8>,
}

impl CopiedBlocks {
    fn new() -> CopiedBlocks {
        CopiedBlocks {
            first: 0,
            blocks: 0,
            bytes: vec![0; (MAX_CHUNK_BLOCKS as usize + 1) * BLOCK],
        }
    }

    /// Returns space for `block`, which must follow the last one unless there are no blocks.
    fn space_for(&mut self, block: u64) -> &mut [u8; BLOCK] {
        if self.blocks == 0 {
            self.first = block;
        }
        debug_assert_eq!(
            self.first + self.blocks as u64,
            block,
            "blocks are copied in order"
        );
        let at = self.blocks * BLOCK;
        self.blocks += 1;
        self.bytes[at..]
            .first_chunk_mut()
            .expect("space for a chunk and a block")
    }

    fn forget_last(&mut self) {
        self.blocks -= 1;
    }

    fn bytes(&self, range: BlockRange) -> &[u8] {
        let at = (range.first - self.first) as usize * BLOCK;
        &self.bytes[at..at + range.blocks as usize * BLOCK]
    }

    /// Removes the blocks before `block`, or all blocks.
    fn keep_from(&mut self, block: Option<u64>) {
        match block {
            None => self.blocks = 0,
            Some(block) if block > self.first => {
                let removed = (block - self.first) as usize;
                self.bytes
                    .copy_within(removed * BLOCK..self.blocks * BLOCK, 0);
                self.first = block;
                self.blocks -= removed;
            }
            Some(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collection(done: u64) -> Collection {
        let (_, parts) = sync_channel(1);
        Collection {
            parts,
            progress: Arc::new(CollectProgress {
                done: AtomicU64::new(done),
                blocks: 8,
            }),
        }
    }

    /// A thread that panics drops its sender, like one that has finished.
    #[test]
    fn a_copy_is_incomplete_after_a_thread_has_panicked() {
        assert!(matches!(
            collection(8).next(Duration::ZERO),
            CollectedItem::Done
        ));
        let left = match collection(5).next(Duration::ZERO) {
            CollectedItem::Failed(CollectError::Incomplete { left }) => left,
            _ => panic!("an incomplete copy must fail"),
        };
        assert_eq!(left, 3);
    }
}
