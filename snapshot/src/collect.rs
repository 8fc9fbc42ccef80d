//! Copies one server's segment, as it was at a snapshot's cut, into compressed chunks.
//!
//! A few worker threads divide the blocks among themselves in stripes. Each worker skips the blocks
//! that the file doesn't need and compresses the rest. A full snapshot skips all-zero blocks. An
//! incremental snapshot finds the changed blocks in the segment's block table, and reads only those
//! and the short gaps between them. Both kinds report every poisoned (torn or lost) block.
//!
//! The copy reads through a read-only mapping, so it never blocks the server. If the server aborts
//! the cut before we are done, the copy fails.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_shm::{BlockMeta, CutError, SegmentReader, ShmError, in_background};
use mcomp_wire::control::{ServerStatus, SnapshotCollect};
use mcomp_wire::{Kind, Space};
use uuid::Uuid;

use crate::connect::connect_any_size;
use crate::file::{
    BLOCK_BYTES, BlockRange, Chunker, EncodedChunk, FileError, MAX_CHUNK_BLOCKS, chunk_ranges,
};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Maximum number of compressed chunks queued for sending.
const QUEUE: usize = 8;

/// Maximum number of threads that copy and compress.
const MAX_WORKERS: usize = 4;

/// Number of blocks that a worker claims at a time, which equals the maximum chunk length. Stripes
/// are short because a low-priority worker can check whether it is being starved only between
/// stripes.
const STRIPE_BLOCKS: u64 = MAX_CHUNK_BLOCKS;

/// If a block stays half written for this long, we assume that its server is frozen or dead.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a segment could not be copied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CollectError {
    /// The segment cannot be mapped.
    #[error(
        "the snapshot process cannot read the segment of server {server}: {source}; it must run \
         on the machine of the server, as the same user"
    )]
    Segment { server: u32, source: ShmError },
    /// The local segment is not the one that the server reported when the snapshot was cut.
    #[error(
        "the segment on this machine is {found}, but the cut has segment {wanted}: the server has \
         new memory, or runs elsewhere"
    )]
    OtherSegment { found: Uuid, wanted: Uuid },
    /// The segment does not contain the requested blocks.
    #[error("server {server} has no replica of the memory of server {home}")]
    NoCopy { server: u32, home: u32 },
    /// The server has ended the snapshot cut, or a block cannot be read.
    #[error(transparent)]
    Cut(#[from] CutError),
    /// A chunk cannot be compressed.
    #[error(transparent)]
    Encode(#[from] FileError),
    /// A worker thread exited without reporting an error, so it probably panicked.
    #[error(
        "a copying thread has stopped: {left} blocks are missing; see the messages of the \
         snapshot process"
    )]
    Incomplete { left: u64 },
    /// A thread cannot be started.
    #[error("cannot start a thread (ulimit -u, or a limit on tasks): {0}: try again later")]
    Thread(#[from] std::io::Error),
}

/// A running copy of one server's memory. It yields chunks in no particular order.
pub(crate) struct Collection {
    parts: Receiver<CollectedItem>,
    progress: Arc<CollectProgress>,
}

/// How many of the blocks to copy have been processed.
#[derive(Debug, Default)]
pub(crate) struct CollectProgress {
    /// Number of blocks in fully processed stripes. Relaxed ordering suffices: during the copy the
    /// value is only displayed, and the final read happens after the channel has disconnected,
    /// which synchronizes with all workers.
    done: AtomicU64,
    blocks: u64,
}

/// State shared by the worker threads of a copy.
struct CollectWork {
    reader: SegmentReader,
    request: SnapshotCollect,
    /// The cluster address at which the memory being copied starts.
    base: u64,
    /// The index of the block in the local segment at which that memory starts.
    first: u64,
    /// The first block that no worker has claimed yet. Relaxed ordering suffices, because
    /// `fetch_add` returns each value only once.
    next: AtomicU64,
    progress: Arc<CollectProgress>,
}

impl Collection {
    /// Maps the segment of `server` and starts the worker threads that copy it.
    pub(crate) fn start(
        config: &Config,
        server: u32,
        space: Space,
        request: SnapshotCollect,
    ) -> Result<Collection, CollectError> {
        let reader = open_segment(config, server, request.segment)?;
        let blocks = space.k() / BLOCK_BYTES;
        // With replication, a segment holds its own server's blocks plus replicas of the preceding
        // servers' blocks. Find the part that belongs to server `request.home`.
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
                // The channel also disconnects if a worker panics, so check that every block was
                // really processed.
                let done = self.progress.done.load(Ordering::Relaxed);
                match self.progress.blocks.saturating_sub(done) {
                    0 => CollectedItem::Done,
                    left => CollectedItem::Failed(CollectError::Incomplete { left }),
                }
            }
        }
    }

    /// Returns the number of bytes processed so far, and the total.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let done = self.progress.done.load(Ordering::Relaxed);
        (done * BLOCK_BYTES, self.progress.blocks * BLOCK_BYTES)
    }
}

/// Result of [`Collection::next`].
pub(crate) enum CollectedItem {
    /// A compressed chunk of memory.
    Chunk(EncodedChunk),
    /// Address ranges of blocks that were torn or lost when the snapshot was cut.
    PoisonedBlocks(Vec<Range<u64>>),
    /// Nothing arrived within the timeout.
    Nothing,
    /// The copy is complete.
    Done,
    /// The copy has failed.
    Failed(CollectError),
}

/// Maps the segment `wanted`, which `server` has reported for the cut.
fn open_segment(config: &Config, server: u32, wanted: Uuid) -> Result<SegmentReader, CollectError> {
    let error = match SegmentReader::open(config.name(), server) {
        Ok(reader) if reader.segment_id() == wanted.into_bytes() => return Ok(reader),
        Ok(reader) => CollectError::OtherSegment {
            found: Uuid::from_bytes(reader.segment_id()),
            wanted,
        },
        Err(source) => CollectError::Segment { server, source },
    };
    // A cleaner such as systemd's `RemoveIPC` may have removed the file, but the server still has
    // it open.
    let through_server = || {
        let mut connection = connect_any_size(config, server).ok()?;
        let status: ServerStatus = connection.call(Kind::Status, &()).ok()?;
        SegmentReader::open_through(status.pid, config.name(), server, wanted.into_bytes())
    };
    through_server().ok_or(error)
}

fn workers() -> usize {
    std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_WORKERS)
}

impl CollectWork {
    /// Claims and copies the next stripe of blocks. Breaks when no stripes are left, the copy
    /// fails, or the receiver has been dropped.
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

    /// Sends a stripe's poisoned ranges and then its chunks. Returns false if the receiver has been
    /// dropped.
    fn copy_stripe(
        &self,
        stripe: Range<u64>,
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        let blocks: Vec<_> = stripe
            .map(|block| self.meta(block).map(|meta| (block, meta)))
            .collect::<Result<_, _>>()?;
        let poison = self.poisoned_ranges(&blocks);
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

    /// Returns the address ranges of the poisoned blocks among `blocks`, merging adjacent ones.
    fn poisoned_ranges(&self, blocks: &[(u64, BlockMeta)]) -> Vec<Range<u64>> {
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

    /// Copies the blocks that have changed since the parent snapshot. Returns false if the receiver
    /// has been dropped.
    fn copy_changed(
        &self,
        blocks: &[(u64, BlockMeta)],
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        let changed = blocks
            .iter()
            .filter(|(_, meta)| meta.change_epoch >= self.request.since);
        for range in chunk_ranges(changed.map(|(block, _)| *block)) {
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

    /// Copies the non-zero blocks, for a full snapshot. Returns false if the receiver has been
    /// dropped.
    fn copy_non_zero(
        &self,
        blocks: &[(u64, BlockMeta)],
        copied: &mut CopiedBlocks,
        parts: &SyncSender<CollectedItem>,
    ) -> Result<bool, CollectError> {
        copied.keep_from(None);
        let mut chunker = Chunker::new();
        for &(block, meta) in blocks {
            let wanted = self.buffer_block(block, meta, chunker.open_at().is_some(), copied)?;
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

    /// Returns whether a block is non-zero, and so belongs in a full snapshot. Non-zero blocks are
    /// appended to `copied`. So are zero blocks while a chunk is being built, because a chunk can
    /// span short gaps.
    fn buffer_block(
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

/// A buffer of consecutive blocks, starting at block index `first`. It has room for the largest
/// chunk plus one block, which is the most we ever need.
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

    /// Appends a slot for `block` and returns it. Unless the buffer is empty, `block` must directly
    /// follow the last buffered block.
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

    /// Discards the buffered blocks before `block`, or all of them if it is `None`.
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
