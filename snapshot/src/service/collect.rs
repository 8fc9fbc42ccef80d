//! Copies one server's segment, as it was at a snapshot's cut, into compressed chunks.
//!
//! Worker threads divide the memory among themselves in *windows* of 1 MiB, and encode each window
//! as a batch of chunks. A full snapshot skips all-zero blocks. An incremental snapshot finds the
//! changed blocks in the segment's block table, and reads only those. Both kinds report every
//! poisoned (torn or lost) block.
//!
//! The copy reads through a read-only mapping, so it never blocks the server. If the server aborts
//! the cut before we are done, the copy fails.

use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::Builder;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_shm::{BlockMeta, CutError, SegmentReader, ShmError};
use mcomp_wire::control::{ServerStatus, SnapshotCollect};
use mcomp_wire::timeouts::Timeout;
use mcomp_wire::{Kind, Space, limits};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::connect::connect_any_size;
use crate::file::{
    BLOCK_BYTES, ChunkBatch, ChunkEncoder, FileError, MAX_CHUNK_BYTES, chunk_ranges, is_zero,
};
use crate::parallel::Effort;

const BLOCK: usize = BLOCK_BYTES as usize;

/// Maximum number of queued batches. The workers fill the queue while a stripe is being written.
const QUEUE: usize = 32;
/// The same without stripes, when each batch goes straight to the master.
const SHORT_QUEUE: usize = 4;

/// How much memory a worker claims at a time. Windows are short because a low-priority worker can
/// check whether it is being starved only between them.
const WINDOW_BYTES: usize = MAX_CHUNK_BYTES as usize;
const WINDOW_BLOCKS: u64 = (WINDOW_BYTES / BLOCK) as u64;

/// A chunk of a full snapshot includes gaps of up to this many zero blocks. They compress to almost
/// nothing, and the chunk table then stays below 1/1000 of the memory.
const MAX_ZERO_GAP: u64 = 15;

/// If a block stays half written for this long, we assume that its server is frozen or dead.
const BLOCK_TIMEOUT: Timeout = Timeout::from_secs(2);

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
}

/// A running copy of one server's memory. It yields chunks in no particular order.
pub(crate) struct Collection {
    parts: Receiver<CollectedItem>,
    progress: Arc<CollectProgress>,
    spare: SpareBatches,
    /// If no thread could be started, [`Collection::next`] runs this worker itself.
    inline_worker: Option<Worker>,
}

/// Copies one window each time that it is called, until it breaks.
type Worker = Box<dyn FnMut() -> ControlFlow<()> + Send>;

/// Empty batches with room for a whole window. New ones would cost a page fault for each block.
type SpareBatches = Arc<Mutex<Vec<ChunkBatch>>>;

/// How many of the blocks to copy have been processed.
#[derive(Debug, Default)]
pub(crate) struct CollectProgress {
    /// Number of blocks in fully processed windows. Relaxed ordering suffices: during the copy the
    /// value is only displayed, and the final read happens after the channel has disconnected,
    /// which synchronizes with all workers.
    done: AtomicU64,
    /// How many of those blocks were last written since the requested epoch, and before it.
    changed: AtomicU64,
    unchanged: AtomicU64,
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
    /// The blocks that no worker has claimed yet, counted from `first`.
    unclaimed: Mutex<VecDeque<Range<u64>>>,
    /// Workers with a higher index than this exit early.
    last_worker: AtomicU64,
    progress: Arc<CollectProgress>,
    spare: SpareBatches,
}

impl Collection {
    /// Maps the segment of `server` and starts the worker threads that copy it.
    pub(crate) fn start(
        config: &Config,
        server: u32,
        space: Space,
        request: SnapshotCollect,
        effort: Effort,
        fills_stripes: bool,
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
        // Areas that have been released still have their table, so an increment sees that they
        // have become zero. An area that gets its table after this line was zero at the cut.
        let unclaimed: VecDeque<Range<u64>> = reader
            .table_ranges(first..first + blocks)
            .map(|range| range.start - first..range.end - first)
            .collect();
        let blocks: u64 = unclaimed.iter().map(|range| range.end - range.start).sum();
        let progress = Arc::new(CollectProgress {
            blocks,
            ..CollectProgress::default()
        });
        let base = u64::from(request.home) * space.k();
        let work = Arc::new(CollectWork {
            reader,
            request,
            base,
            first,
            unclaimed: Mutex::new(unclaimed),
            last_worker: AtomicU64::new(u64::MAX),
            progress: Arc::clone(&progress),
            spare: SpareBatches::default(),
        });
        let (sender, parts) = sync_channel(if fills_stripes { QUEUE } else { SHORT_QUEUE });
        let new_worker = |index: u64| -> Worker {
            let work = Arc::clone(&work);
            let sender = sender.clone();
            let mut window = vec![0; WINDOW_BYTES];
            Box::new(move || {
                if index > work.last_worker.load(Ordering::Relaxed) {
                    return ControlFlow::Break(());
                }
                work.copy_next(&mut window, &sender)
            })
        };
        let wanted = blocks.div_ceil(WINDOW_BLOCKS).min(effort.threads() as u64);
        let mut started = 0;
        while started < wanted {
            let worker = new_worker(started);
            let thread = Builder::new()
                .name(format!("copy-{started}"))
                .stack_size(512 << 10);
            if thread.spawn(move || effort.repeat(worker)).is_err() {
                // We share the limit with the job and the servers, so we give half of ours back.
                work.last_worker.store(started / 2, Ordering::Relaxed);
                break;
            }
            started += 1;
        }
        Ok(Collection {
            inline_worker: (started == 0).then(|| new_worker(0)),
            parts,
            progress,
            spare: Arc::clone(&work.spare),
        })
    }

    /// Takes back a batch that has been delivered.
    pub(crate) fn recycle(&self, batch: ChunkBatch) {
        recycle(&self.spare, batch);
    }

    /// Waits up to `timeout` for the next chunk.
    pub(crate) fn next(&mut self, mut timeout: Duration) -> CollectedItem {
        if let Some(worker) = &mut self.inline_worker {
            // The queue must be empty first, or the worker could block on it forever.
            if let Ok(item) = self.parts.try_recv() {
                return item;
            }
            if worker().is_break() {
                self.inline_worker = None;
            }
            timeout = Duration::ZERO;
        }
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

    pub(crate) fn changed_blocks(&self) -> u64 {
        self.progress.changed.load(Ordering::Relaxed)
    }

    pub(crate) fn unchanged_blocks(&self) -> u64 {
        self.progress.unchanged.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes processed so far, and the total.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let done = self.progress.done.load(Ordering::Relaxed);
        (done * BLOCK_BYTES, self.progress.blocks * BLOCK_BYTES)
    }
}

/// Result of [`Collection::next`].
pub(crate) enum CollectedItem {
    /// The chunks of one window.
    Chunks(ChunkBatch),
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

fn recycle(spare: &SpareBatches, mut batch: ChunkBatch) {
    if batch.bytes.capacity() >= WINDOW_BYTES {
        batch.entries.clear();
        batch.bytes.clear();
        spare.lock().push(batch);
    }
}

impl CollectWork {
    /// Claims and copies the next window. Breaks when none is left, or when the receiver has been
    /// dropped, as it is after a failure.
    fn copy_next(&self, window: &mut [u8], parts: &SyncSender<CollectedItem>) -> ControlFlow<()> {
        let Some(blocks) = self.claim_window() else {
            return ControlFlow::Break(());
        };
        let copied = self.copy_window(blocks.clone(), window);
        for item in copied.unwrap_or_else(|error| vec![CollectedItem::Failed(error)]) {
            if parts.send(item).is_err() {
                return ControlFlow::Break(());
            }
        }
        self.progress
            .done
            .fetch_add(blocks.end - blocks.start, Ordering::Relaxed);
        ControlFlow::Continue(())
    }

    fn claim_window(&self) -> Option<Range<u64>> {
        let mut unclaimed = self.unclaimed.lock();
        let range = unclaimed.pop_front()?;
        let end = range.end.min(range.start + WINDOW_BLOCKS);
        if end < range.end {
            unclaimed.push_front(end..range.end);
        }
        Some(range.start..end)
    }

    /// Returns a window's poisoned ranges and its chunks, if it has any.
    fn copy_window(
        &self,
        range: Range<u64>,
        window: &mut [u8],
    ) -> Result<Vec<CollectedItem>, CollectError> {
        let is_full = self.request.since == 0;
        let mut blocks = Vec::with_capacity(WINDOW_BLOCKS as usize);
        let mut wanted = Vec::new();
        let mut changed = 0;
        let mut unchanged = 0;
        for (block, bytes) in range.clone().zip(window.as_chunks_mut::<BLOCK>().0) {
            let in_segment = self.first + block;
            let deadline = Instant::now() + BLOCK_TIMEOUT.get();
            let meta = self
                .reader
                .cut_meta(in_segment, self.request.epoch, deadline)?;
            blocks.push((block, meta));
            // A block that was never written has the epoch 0, and is zero.
            let has_changed = meta.change_epoch >= self.request.since.max(1);
            if has_changed {
                changed += 1;
            } else if meta.change_epoch > 0 {
                unchanged += 1;
            }
            if has_changed && !self.request.is_dry_run {
                self.reader
                    .cut_block(in_segment, self.request.epoch, bytes, deadline)?;
                if !is_full || !is_zero(bytes) {
                    wanted.push(block - range.start);
                }
            } else if is_full && !wanted.is_empty() {
                // It might become a gap inside a chunk.
                bytes.fill(0);
            }
        }
        self.progress.changed.fetch_add(changed, Ordering::Relaxed);
        self.progress
            .unchanged
            .fetch_add(unchanged, Ordering::Relaxed);

        let mut items = Vec::new();
        let poison = self.poisoned_ranges(&blocks);
        if !poison.is_empty() {
            items.push(CollectedItem::PoisonedBlocks(poison));
        }
        if !wanted.is_empty() {
            let chunks = chunk_ranges(wanted.into_iter(), if is_full { MAX_ZERO_GAP } else { 0 });
            let address = self.base + range.start * BLOCK_BYTES;
            items.push(CollectedItem::Chunks(
                self.encode(address, window, &chunks)?,
            ));
        }
        Ok(items)
    }

    /// Encodes ranges of the blocks in `window`, which holds the memory at `address`.
    fn encode(
        &self,
        address: u64,
        window: &[u8],
        chunks: &[Range<u64>],
    ) -> Result<ChunkBatch, FileError> {
        let encoder = ChunkEncoder {
            cut: self.request.cut,
            level: self.request.level,
            is_signed: self.request.is_signed,
        };
        let mut batch = self.spare.lock().pop().unwrap_or_default();
        batch.bytes.reserve_exact(limits::MAX_BODY);
        for blocks in chunks {
            let memory = &window[blocks.start as usize * BLOCK..blocks.end as usize * BLOCK];
            encoder.encode(address + blocks.start * BLOCK_BYTES, memory, &mut batch)?;
        }
        if batch.bytes.len() >= WINDOW_BYTES {
            return Ok(batch);
        }
        // A stripe can collect thousands of small batches, so they must not keep large buffers.
        let compact = batch.clone();
        recycle(&self.spare, batch);
        Ok(compact)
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
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collection(done: u64) -> Collection {
        let (_, parts) = sync_channel(1);
        Collection {
            parts,
            inline_worker: None,
            spare: SpareBatches::default(),
            progress: Arc::new(CollectProgress {
                done: AtomicU64::new(done),
                blocks: 8,
                ..CollectProgress::default()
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
