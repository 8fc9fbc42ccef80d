//! The master's side of copying memory. It assigns stripes of the file to the snapshot processes
//! that can write to it, and writes the chunks that they send instead.
//!
//! There is one receiving thread per connection, and a single writer. The short queue between them
//! bounds the master's memory use and provides backpressure, so a slow disk slows down the snapshot
//! processes but never the servers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::Builder;
use std::time::Duration;

use mcomp_client::snapshot::connect::connect_snapshot_process;
use mcomp_config::Config;
use mcomp_net::{CallError, Connection, Stream};
use mcomp_shm::STEP_BYTES;
use mcomp_wire::control::{
    self, SnapshotCollect, SnapshotCollected, SnapshotPoison, SnapshotProgress,
};
use mcomp_wire::{Kind, Role};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::cut_coordinator::{CopySource, CutCoordinator};
use crate::deadline::Deadline;
use crate::file::{BLOCK_BYTES, ChunkBatch, Meta, STRIPE_BYTES, SnapshotWriter};
use crate::parallel::{BufferBudget, Effort};

/// Maximum number of batches, from all servers together, that are queued for the writer.
const QUEUE: usize = 16;

/// How much of the master's buffer budget we count for each queued batch, and for each receiving
/// thread. They take at most 1 MiB and 2 MiB, and leave the rest for this process's own copy.
const BUDGET_PER_BATCH: u64 = 16 << 20;
const BUDGET_PER_RECEIVER: u64 = 4 << 20;

/// How often an idle writer checks for shutdown and for the snapshot's time limit.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The snapshot process that has written each stripe, by the stripe's offset.
pub(crate) type StripeWriters = BTreeMap<u64, u32>;

/// Which snapshot processes had direct access to a new file.
#[derive(Debug, Default)]
pub(crate) struct Sharing {
    pub(crate) processes: BTreeSet<u32>,
    pub(crate) writers: StripeWriters,
}

/// A connection over which a snapshot process sends us one server's share of the memory.
#[derive(Debug)]
pub(crate) struct CopyStream {
    name: String,
    /// The ID of the snapshot process.
    process: u32,
    connection: Connection,
}

/// A message from a receiving thread to the writer.
enum GatherEvent {
    Chunks(ChunkBatch),
    /// A process asks for the offset of a new stripe.
    StripeWanted(u32, SyncSender<u64>),
    /// A process has written these chunks at this offset.
    Written(u64, ChunkBatch),
    /// This process could open our file.
    SharesFolder(u32),
    PoisonedBlocks(Vec<Range<u64>>),
    Progress {
        server: usize,
        progress: SnapshotProgress,
    },
    Failed(SnapshotError),
}

impl CopyStream {
    /// Connects to all snapshot processes, so that we learn of missing ones before pausing the
    /// servers for the cut. With replication, an unreachable process yields `None` instead of an
    /// error, because other replicas hold the same blocks.
    pub(crate) fn connect_all(config: &Config) -> Result<Vec<Option<CopyStream>>, SnapshotError> {
        let connect = |id| match CopyStream::connect(config, id) {
            Err(error) if config.replicas() > 1 => {
                tracing::warn!(
                    %error,
                    "a snapshot process cannot be reached: other replicas are copied instead"
                );
                Ok(None)
            }
            connected => connected.map(Some),
        };
        (0..config.n()).map(connect).collect()
    }

    /// Returns one connection for each server's share of the memory, in server order. We reuse the
    /// connections in `connected`, and open extra ones to a snapshot process that has to copy
    /// several shares.
    pub(crate) fn for_sources(
        config: &Config,
        mut connected: Vec<Option<CopyStream>>,
        sources: &[CopySource],
    ) -> Result<Vec<CopyStream>, SnapshotError> {
        let for_source = |source: &CopySource| {
            let idle = connected
                .get_mut(source.server as usize)
                .and_then(Option::take);
            match idle {
                Some(copier) => Ok(copier),
                None => CopyStream::connect(config, source.server),
            }
        };
        sources.iter().map(for_source).collect()
    }

    fn connect(config: &Config, id: u32) -> Result<CopyStream, SnapshotError> {
        let (name, connection) = connect_snapshot_process(config, id, Role::Node)?;
        // A job repeats a failed snapshot, so a dead connection should fail it in seconds, not at
        // the time limit.
        if config.is_scratch() {
            let probed = connection.stream().probe_when_idle();
            probed.map_err(|error| SnapshotError::call(&name, error.into()))?;
        }
        Ok(CopyStream {
            name,
            process: id,
            connection,
        })
    }

    fn handle(&self) -> Stream {
        self.connection.stream().handle()
    }

    /// Returns the last frame of a dry run.
    fn await_counts(&mut self) -> Result<SnapshotCollected, CallError> {
        loop {
            let (header, body) = self.connection.next_reply()?;
            match Kind::from_wire(header.kind) {
                Some(Kind::SnapshotPoison | Kind::SnapshotProgress) => {}
                Some(Kind::SnapshotCollect) => return Ok(control::decode(body)?),
                _ => return Err(CallError::BadReply(format!("unexpected frame: {header}"))),
            }
        }
    }

    /// Requests the copy and forwards everything we receive to the writer. Returns early if the
    /// writer has stopped.
    fn receive(mut self, k: u64, request: &SnapshotCollect, events: &SyncSender<GatherEvent>) {
        if let Err(error) = self.receive_all(k, request, events) {
            // The send can only fail if the writer has already stopped with an earlier error.
            let _ = events.send(GatherEvent::Failed(SnapshotError::call(&self.name, error)));
        }
    }

    fn receive_all(
        &mut self,
        k: u64,
        request: &SnapshotCollect,
        events: &SyncSender<GatherEvent>,
    ) -> Result<(), CallError> {
        self.connection.set_max_read_size(STEP_BYTES);
        self.connection
            .start(Kind::SnapshotCollect, &control::encode(request))?;
        let mut received = SnapshotCollected::default();
        let mut memory_bytes = 0;
        // The part of the process's current stripe for which it has yet to report chunks.
        let mut stripe = 0..0;
        let first = u64::from(request.home) * k;
        // Receives and forwards one frame. Returns whether to keep going.
        let mut receive_next = || -> Result<bool, CallError> {
            let server = request.home as usize;
            let (header, body) = self.connection.next_reply()?;
            let event = match Kind::from_wire(header.kind) {
                Some(Kind::SnapshotChunks) => {
                    let batch = ChunkBatch::parse(body, request.is_signed)
                        .map_err(|error| CallError::BadReply(error.to_string()))?;
                    count_memory(&batch, first..first + k, &mut memory_bytes)?;
                    received.chunks += batch.entries.len() as u64;
                    if batch.bytes.is_empty() {
                        GatherEvent::Written(take_from(&mut stripe, batch.file_bytes())?, batch)
                    } else {
                        GatherEvent::Chunks(batch)
                    }
                }
                // A process must use one stripe before it gets the next.
                Some(Kind::SnapshotStripe)
                    if request.file.is_some() && stripe.end - stripe.start < STRIPE_BYTES =>
                {
                    let (reply, offsets) = sync_channel(1);
                    let _ = events.send(GatherEvent::StripeWanted(self.process, reply));
                    let Ok(offset) = offsets.recv() else {
                        return Ok(false);
                    };
                    stripe = offset..offset + STRIPE_BYTES;
                    self.connection
                        .start(Kind::SnapshotStripe, &control::encode(&offset))?;
                    return Ok(true);
                }
                Some(Kind::SnapshotPoison) => {
                    let SnapshotPoison { ranges: runs } = control::decode(body)?;
                    count_poisoned(&runs, first..first + k, &mut received.poisoned_blocks)?;
                    GatherEvent::PoisonedBlocks(runs)
                }
                Some(Kind::SnapshotProgress) => GatherEvent::Progress {
                    server,
                    progress: control::decode(body)?,
                },
                Some(Kind::SnapshotCollect) => {
                    let sent = control::decode(body)?;
                    check_counts(&received, &sent)?;
                    if sent.shares_folder {
                        let _ = events.send(GatherEvent::SharesFolder(self.process));
                    }
                    return Ok(false);
                }
                _ => return Err(CallError::BadReply(format!("unexpected frame: {header}"))),
            };
            Ok(events.send(event).is_ok())
        };
        Effort::for_snapshot(request.is_urgent, k, 1).repeat(|| match receive_next() {
            Ok(true) => ControlFlow::Continue(()),
            ended => ControlFlow::Break(ended.map(drop)),
        })
    }
}

/// Sends each snapshot process its copy request, and appends the chunks that come back to `writer`.
pub(crate) fn write_snapshot(
    copiers: Vec<CopyStream>,
    meta: &Meta,
    requests: &[SnapshotCollect],
    writer: &mut SnapshotWriter,
    buffers: BufferBudget,
    limit: &Deadline<'_>,
    progress: &mut (dyn FnMut(SnapshotProgress) + Send),
) -> Result<Sharing, SnapshotError> {
    let handles: Vec<Stream> = copiers.iter().map(CopyStream::handle).collect();
    let k = meta.k_bytes;
    let (sender, events) = sync_channel(QUEUE.min(buffers.affords(BUDGET_PER_BATCH)));
    let threads = requests.len().min(buffers.affords(BUDGET_PER_RECEIVER));
    // If some threads can't be started, the others take over their copies when they are done.
    let copies = Mutex::new(copiers.into_iter().zip(requests));
    let next_copy = || copies.lock().next();
    std::thread::scope(|scope| {
        let start = || {
            for index in 0..threads {
                let sender = sender.clone();
                let receive = move || {
                    while let Some((copier, request)) = next_copy() {
                        copier.receive(k, request, &sender);
                    }
                };
                let thread = Builder::new().name("receive".into()).stack_size(256 << 10);
                match thread.spawn_scoped(scope, receive) {
                    Ok(_) => {}
                    Err(error) if index == 0 => return Err(SnapshotError::Thread(error)),
                    Err(_) => break,
                }
            }
            drop(sender);
            let effort = Effort::for_snapshot(requests[0].is_urgent, k, 1);
            // Only its first report tells us how much an on-demand server has to copy.
            let total = if meta.is_on_demand { 0 } else { k };
            let by_server = vec![SnapshotProgress { done: 0, total }; requests.len()];
            write_all(events, effort, by_server, writer, limit, progress)
        };
        let written = start();
        // Unblock any receiving threads that are still waiting for their peers after an error, so
        // that the scope can join them.
        for handle in &handles {
            handle.shutdown();
        }
        written
    })
}

/// Numbers of blocks on all servers. Blocks that were never written don't count as unchanged.
#[derive(Default)]
pub(crate) struct BlockCounts {
    pub(crate) changed: u64,
    pub(crate) unchanged: u64,
    pub(crate) poisoned: u64,
}

/// Compares the memory at `cut` with the beginning of the epoch `since`. The snapshot processes
/// only read their block tables for that.
pub(crate) fn count_blocks(
    copiers: &mut [CopyStream],
    cut: &CutCoordinator,
    since: u64,
    is_urgent: bool,
) -> Result<BlockCounts, SnapshotError> {
    for (home, copier) in copiers.iter_mut().enumerate() {
        let request = SnapshotCollect {
            home: home as u32,
            cut: cut.id(),
            epoch: cut.epoch(),
            segment: cut.sources()[home].prepared.segment,
            since,
            is_urgent,
            is_dry_run: true,
            ..SnapshotCollect::default()
        };
        let started = copier
            .connection
            .start(Kind::SnapshotCollect, &control::encode(&request));
        started.map_err(|error| SnapshotError::call(&copier.name, error))?;
    }
    let mut total = BlockCounts::default();
    for copier in copiers {
        let counts = copier
            .await_counts()
            .map_err(|error| SnapshotError::call(&copier.name, error))?;
        total.changed = total.changed.saturating_add(counts.changed_blocks);
        total.unchanged = total.unchanged.saturating_add(counts.unchanged_blocks);
        total.poisoned = total.poisoned.saturating_add(counts.poisoned_blocks);
    }
    Ok(total)
}

fn write_all(
    events: Receiver<GatherEvent>,
    effort: Effort,
    mut by_server: Vec<SnapshotProgress>,
    writer: &mut SnapshotWriter,
    limit: &Deadline<'_>,
    progress: &mut (dyn FnMut(SnapshotProgress) + Send),
) -> Result<Sharing, SnapshotError> {
    let mut sharing = Sharing::default();
    let shared = &mut sharing;
    // Handles one message from the receiving threads. Returns false once they have all finished.
    let mut write_next = move || -> Result<bool, SnapshotError> {
        limit.check()?;
        if writer.has_stripes() {
            limit.check_mounts()?;
        }
        let event = events.recv_timeout(POLL_INTERVAL);
        if let Ok(GatherEvent::Chunks(batch) | GatherEvent::Written(_, batch)) = &event {
            limit.count_saved(
                batch
                    .entries
                    .iter()
                    .map(|entry| u64::from(entry.length))
                    .sum(),
            );
        }
        match event {
            Ok(GatherEvent::Chunks(batch)) => writer.append(&batch)?,
            Ok(GatherEvent::StripeWanted(process, reply)) => {
                let offset = writer.reserve_stripe()?;
                shared.writers.insert(offset, process);
                let _ = reply.send(offset);
            }
            Ok(GatherEvent::Written(offset, batch)) => writer.record(offset, &batch),
            Ok(GatherEvent::SharesFolder(process)) => {
                shared.processes.insert(process);
            }
            Ok(GatherEvent::PoisonedBlocks(runs)) => writer.poison(&runs),
            Ok(GatherEvent::Progress {
                server,
                progress: latest,
            }) => {
                if by_server[server] == latest {
                    return Ok(true);
                }
                by_server[server] = latest;
                progress(sum(&by_server));
            }
            Ok(GatherEvent::Failed(error)) => return Err(error),
            Err(RecvTimeoutError::Disconnected) => return Ok(false),
            Err(RecvTimeoutError::Timeout) => return Ok(true),
        }
        limit.advance();
        Ok(true)
    };
    effort.repeat(move || match write_next() {
        Ok(true) => ControlFlow::Continue(()),
        ended => ControlFlow::Break(ended.map(drop)),
    })?;
    Ok(sharing)
}

/// Sums the progress of all servers. The addition saturates because the numbers come from peers.
fn sum(by_server: &[SnapshotProgress]) -> SnapshotProgress {
    let sum = |part: fn(&SnapshotProgress) -> u64| {
        by_server.iter().map(part).fold(0, u64::saturating_add)
    };
    SnapshotProgress {
        done: sum(|server| server.done),
        total: sum(|server| server.total),
    }
}

/// Checks that we received as many chunks and poisoned blocks as the peer says it sent. A missing
/// chunk would silently be restored as zeros, and a block that lost its poison would be restored
/// with stale bytes that look valid.
fn check_counts(received: &SnapshotCollected, sent: &SnapshotCollected) -> Result<(), CallError> {
    let check = |received: u64, sent: u64, what: &str| {
        if received == sent {
            return Ok(());
        }
        Err(CallError::BadReply(format!(
            "{received} {what} arrived, but {sent} were sent"
        )))
    };
    check(received.chunks, sent.chunks, "chunks")?;
    check(
        received.poisoned_blocks,
        sent.poisoned_blocks,
        "poisoned blocks",
    )
}

/// Validates poisoned ranges from a peer and adds their number of blocks to `count`. Each range
/// must be non-empty and lie within `memory`, and the total can't exceed the number of blocks
/// there. This bounds how many ranges a faulty peer can make us store.
fn count_poisoned(
    runs: &[Range<u64>],
    memory: Range<u64>,
    count: &mut u64,
) -> Result<(), CallError> {
    for range in runs {
        let blocks = range.end.saturating_sub(range.start) / BLOCK_BYTES;
        *count += blocks;
        let is_inside = memory.start <= range.start && range.end <= memory.end;
        if blocks == 0 || !is_inside || *count > (memory.end - memory.start) / BLOCK_BYTES {
            return Err(CallError::BadReply(format!(
                "the poisoned range {range:?} does not fit into the memory {memory:?}"
            )));
        }
    }
    Ok(())
}

/// Like [`count_poisoned`], but for the bytes of memory in a batch of chunks.
fn count_memory(batch: &ChunkBatch, memory: Range<u64>, count: &mut u64) -> Result<(), CallError> {
    for entry in &batch.entries {
        *count += u64::from(entry.length);
        let is_inside = memory.contains(&entry.address) && entry.end() <= memory.end;
        if !is_inside || *count > memory.end - memory.start {
            return Err(CallError::BadReply(format!(
                "the chunk at {} does not fit into the memory {memory:?}",
                entry.address
            )));
        }
    }
    Ok(())
}

/// Removes `bytes` from the unused part of a stripe, and returns their offset.
fn take_from(stripe: &mut Range<u64>, bytes: u64) -> Result<u64, CallError> {
    if bytes == 0 || bytes > stripe.end - stripe.start {
        return Err(CallError::BadReply(format!(
            "it has written {bytes} bytes, but its stripe has only the offsets {stripe:?} left"
        )));
    }
    stripe.start += bytes;
    Ok(stripe.start - bytes)
}

#[cfg(test)]
mod tests {
    use mcomp_wire::Header;
    use uuid::Uuid;

    use super::*;
    use crate::deadline::SnapshotControl;
    use crate::file::{ChunkEncoder, Folder, ServerRecord, SnapshotKind, Timing};
    use crate::fixture::TestPeer;

    /// Receives a copy from a process that sends one chunk, but reports `sent`.
    fn receive(sent: u64) -> Option<SnapshotError> {
        let mut peer = TestPeer::start(move |peer, request| {
            let encoder = ChunkEncoder {
                cut: Uuid::nil(),
                level: 0,
                is_signed: false,
            };
            let mut batch = ChunkBatch::default();
            encoder.encode(0, &[7; 4096], &mut batch).unwrap();
            let header = Header {
                kind: Kind::SnapshotChunks as u8,
                flags: mcomp_wire::flags::MORE,
                ..request
            };
            peer.reply(header, &[batch.emit_entries(), batch.bytes].concat());
            peer.reply(
                request,
                &control::encode(&SnapshotCollected {
                    chunks: sent,
                    ..Default::default()
                }),
            );
        });
        let copier = CopyStream {
            name: "a copier".into(),
            process: 0,
            connection: peer.connect(),
        };
        let (sender, events) = sync_channel(QUEUE);
        let request = SnapshotCollect::default();
        copier.receive(4096, &request, &sender);
        drop(sender);
        events.iter().find_map(|event| {
            if let GatherEvent::Failed(error) = event {
                Some(error)
            } else {
                None
            }
        })
    }

    /// Processes that are alive but never finish must not block the master forever.
    #[test]
    fn the_master_stops_at_its_time_limit() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::open_or_create(dir.path()).unwrap();
        let segment = ServerRecord {
            segment: Uuid::nil(),
            change_from_epoch: 0,
            cut_epoch: 2,
        };
        let meta = Meta {
            cluster: "demo".into(),
            k_bytes: 4096,
            is_on_demand: false,
            is_handle_only: false,
            servers: vec![segment],
            cut: Uuid::from_u128(1),
            parent: None,
            cut_epoch: 2,
            restore_epoch: 1,
            created_us: 0,
            number: 1,
            kind: SnapshotKind::Checkpoint,
            timing: Timing::InTime,
            keep: None,
            work: Default::default(),
            lineage: Default::default(),
            cluster_id: 0,
        };
        let mut writer = SnapshotWriter::create(folder.dir(), meta.clone()).unwrap();
        let mut peer = TestPeer::start(|_, _| {});
        let copiers = vec![CopyStream {
            name: "a copier".into(),
            process: 0,
            connection: peer.connect(),
        }];
        let request = SnapshotCollect::default();
        let going = SnapshotControl::default();
        let limit = Deadline::new(&going, Duration::from_millis(1));
        let aborted = write_snapshot(
            copiers,
            &meta,
            &[request],
            &mut writer,
            BufferBudget(u64::MAX),
            &limit,
            &mut |_| {},
        )
        .unwrap_err();
        assert_eq!(aborted.kind(), "cut_aborted", "{aborted}");
    }

    #[test]
    fn a_missing_chunk_fails_the_snapshot() {
        assert!(receive(1).is_none());
        let failed = receive(2).expect("one chunk is missing").to_string();
        assert!(
            failed.contains("1 chunks arrived, but 2 were sent"),
            "{failed}"
        );
    }

    #[test]
    fn the_poisoned_ranges_of_a_peer_are_validated() {
        let count = |runs: &[(u64, u64)]| {
            let runs: Vec<_> = runs.iter().map(|(start, end)| *start..*end).collect();
            let mut count = 0;
            count_poisoned(&runs, 0x4000..0x8000, &mut count)
                .ok()
                .map(|()| count)
        };
        assert_eq!(count(&[(0x7000, 0x8000), (0x4000, 0x6000)]), Some(3));
        for wrong in [
            (0x3000, 0x5000),
            (0x7000, u64::MAX),
            (0x5000, 0x5000),
            (0x6000, 0x5000),
        ] {
            assert_eq!(count(&[wrong]), None, "{wrong:x?}");
        }
        assert_eq!(
            count(&[(0x4000, 0x5000); 5]),
            None,
            "more poisoned blocks than blocks"
        );
        let collected = |poisoned_blocks| SnapshotCollected {
            poisoned_blocks,
            ..Default::default()
        };
        assert!(check_counts(&collected(1), &collected(2)).is_err());
    }

    #[test]
    fn the_total_progress_does_not_overflow() {
        let server = SnapshotProgress {
            done: 1,
            total: u64::MAX,
        };
        let all = sum(&[server.clone(), server]);
        assert_eq!((all.done, all.total), (2, u64::MAX));
    }
}
