//! The requests with which this machine does its part of a snapshot or a restore: copying its
//! segment, checking stripes of a file, and loading its server.
//!
//! A disk can block for a long time, so other threads do that work, while the connection's thread
//! keeps sending progress reports. The peer can then tell a slow disk from a dead process.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_net::Rejection;
use mcomp_wire::control::{
    FileSpan, SnapshotCheck, SnapshotCollect, SnapshotCollected, SnapshotLoad, SnapshotPoison,
};
use mcomp_wire::{Header, Kind, Role, Space, Status, flags};

use super::collect::{CollectError, CollectedItem, Collection};
use super::{PeerConnection, RequestFailure, Service, error_for_peer, max_copies};
use crate::SnapshotError;
use crate::deadline::MOUNT_TIMEOUT;
use crate::file::{
    BLOCK_BYTES, Chain, ChunkBatch, Dir, FileError, STRIPE_BYTES, SnapshotOutput, SpanBuffers,
    SpanReader,
};
use crate::parallel::{BufferBudget, Effort, REPORT_EVERY, cores, for_each, with_reports};
use crate::restore::load::{Loader, connect_for_restore};

/// Counts the bytes that a request has processed. Relaxed ordering suffices, because neither value
/// guards other data.
#[derive(Default)]
struct RequestProgress {
    done: AtomicU64,
    has_peer_left: AtomicBool,
}

impl RequestProgress {
    fn advance(&self, bytes: u64) -> Result<(), SnapshotError> {
        self.done.fetch_add(bytes, Ordering::Relaxed);
        if self.has_peer_left.load(Ordering::Relaxed) {
            return Err(SnapshotError::unavailable(
                "the peer",
                "it has disconnected",
            ));
        }
        Ok(())
    }
}

impl PeerConnection {
    /// Handles SNAPSHOT_COLLECT by copying the segment's contents at the snapshot's cut.
    pub(super) fn collect(
        &mut self,
        header: Header,
        request: SnapshotCollect,
    ) -> Result<(), RequestFailure> {
        let service = Arc::clone(&self.service);
        let config = &service.config;
        let space = Space::new(config.k(), self.n).ok_or_else(|| {
            Rejection::new(
                Status::Malformed,
                format!("a cluster cannot have {} servers", self.n),
            )
        })?;
        let too_many = || {
            let max = max_copies(config.replicas());
            Rejection::new(
                Status::Busy,
                format!("{max} copies of this segment are in progress: try again later"),
            )
        };
        let _permit = service.copies.try_acquire().ok_or_else(too_many)?;
        let buffers = BufferBudget::measure(config, request.is_urgent);
        let effort = Effort::for_snapshot(request.is_urgent, config.k(), buffers.threads());
        // Without memory for a stripe and its queue, we send our chunks to the master.
        let can_fill_stripes = request.file.is_some() && buffers.affords(STRIPE_BYTES) >= 2;
        let mut delivery = Delivery {
            opening: open_masters_file(&service, &request),
            collection: Collection::start(
                config,
                service.id,
                space,
                request,
                effort,
                can_fill_stripes,
            )
            .map_err(aborted)?,
            peer: self,
            header,
            sent: SnapshotCollected::default(),
            reported: Instant::now(),
            can_fill_stripes,
            file: None,
            has_written: false,
            stripe: Vec::new(),
            stripe_bytes: 0,
        };
        delivery.await_file()?;
        effort.repeat(|| match delivery.step() {
            Ok(ControlFlow::Continue(())) => ControlFlow::Continue(()),
            ended => ControlFlow::Break(ended.map(drop)),
        })
    }

    /// Handles SNAPSHOT_CHECK by reading spans of a file in our folder.
    pub(super) fn check_file(
        &mut self,
        header: Header,
        request: &SnapshotCheck,
    ) -> Result<(), RequestFailure> {
        let service = Arc::clone(&self.service);
        let bytes_of = |span: &FileSpan| span.range.end.saturating_sub(span.range.start);
        let total = request
            .spans
            .iter()
            .map(bytes_of)
            .fold(0, u64::saturating_add);
        let checked = self.with_progress(header, total, |progress| {
            let dir = Dir::open(&service.config.snapshot().dir)?;
            let reader = SpanReader::open(&dir, &request.name, request.cut)?;
            let threads = BufferBudget::measure(&service.config, request.is_urgent).threads();
            let effort = Effort::for_snapshot(request.is_urgent, service.config.k(), threads);
            for_each(&request.spans, effort, |span, buffers: &mut SpanBuffers| {
                reader.check(span, buffers)?;
                progress.advance(bytes_of(span))
            })
        })?;
        checked.map_err(|error| error_for_peer(&error))?;
        Ok(self.reply(header, Kind::SnapshotCheck, 0, &())?)
    }

    /// Handles SNAPSHOT_LOAD by writing ranges of a snapshot to our server.
    pub(super) fn load(
        &mut self,
        header: Header,
        request: &SnapshotLoad,
    ) -> Result<(), RequestFailure> {
        let service = Arc::clone(&self.service);
        let k = service.config.k();
        let mut total = 0_u64;
        for range in &request.ranges {
            total = total.saturating_add(range.len);
            if total > k || range.from.max(range.to).checked_add(range.len).is_none() {
                let message = format!("{range:?} does not fit into this server's {k} bytes");
                return Err(Rejection::new(Status::Malformed, message).into());
            }
        }
        let last_chain = self.loaded_chain.take();
        let loaded = self.with_progress(header, total, |progress| {
            let chain = match last_chain {
                Some(chain) if chain.fingerprint() == request.fingerprint => chain,
                _ => open_chain(request)?,
            };
            let loader = Loader {
                chain: &chain,
                cluster: &connect_for_restore(
                    &service.master.current_config().with_program_timeout(),
                    Role::Node,
                )?,
                restore: request.restore,
                is_zeroed: request.is_zeroed,
            };
            loader.load(service.id, &request.ranges, cores(), &|bytes| {
                progress.advance(bytes)
            })?;
            Ok(chain)
        })?;
        self.loaded_chain = Some(loaded.map_err(|error| error_for_peer(&error))?);
        Ok(self.reply(header, Kind::SnapshotLoad, 0, &())?)
    }

    /// Runs `work` on another thread, and reports how many of `total` bytes it has processed.
    fn with_progress<T: Send>(
        &mut self,
        header: Header,
        total: u64,
        work: impl FnOnce(&RequestProgress) -> T + Send,
    ) -> io::Result<T> {
        let progress = RequestProgress::default();
        let mut report =
            || self.send_progress(header, (progress.done.load(Ordering::Relaxed), total));
        let result = with_reports(
            || work(&progress),
            || {
                progress
                    .has_peer_left
                    .store(report().is_err(), Ordering::Relaxed)
            },
        );
        report()?;
        Ok(result)
    }
}

/// Opens the master's file on a thread that we can abandon, because our mount of the folder might
/// hang. The channel disconnects if we don't share that folder, or can't write to it.
fn open_masters_file(
    service: &Arc<Service>,
    request: &SnapshotCollect,
) -> Receiver<SnapshotOutput> {
    let (sender, opening) = channel();
    if let Some(name) = request.file.clone() {
        let service = Arc::clone(service);
        let cut = request.cut;
        let open = move || {
            if let Some(_permit) = service.openers.try_acquire()
                && let Ok(dir) = Dir::open(&service.config.snapshot().dir)
                && let Ok(file) = SnapshotOutput::join(&dir, &name, cut)
            {
                let _ = sender.send(file);
            }
        };
        let _ = mcomp_process::spawn_thread("open", open);
    }
    opening
}

/// Opens the files that the peer has authenticated. It can name any path, so the error must not
/// reveal what is there instead.
fn open_chain(request: &SnapshotLoad) -> Result<Chain, FileError> {
    let path = Path::new(&request.path);
    if path.is_absolute()
        && path.is_file()
        && let Ok(chain) = Chain::open(path)
        && chain.fingerprint() == request.fingerprint
    {
        return Ok(chain);
    }
    Err(FileError::NotFound {
        name: request.fingerprint.clone(),
        folder: path.with_file_name(""),
    })
}

fn aborted(error: CollectError) -> Rejection {
    Rejection::new(Status::CutAborted, error.to_string())
}

/// Passes the chunks of a copy on: full stripes to the master's file, and the rest to the master.
struct Delivery<'a> {
    peer: &'a mut PeerConnection,
    header: Header,
    collection: Collection,
    sent: SnapshotCollected,
    reported: Instant,
    /// Yields the master's file once it is open. Until then, we send our chunks to the master.
    opening: Receiver<SnapshotOutput>,
    can_fill_stripes: bool,
    /// The master's file, once it is open.
    file: Option<SnapshotOutput>,
    has_written: bool,
    /// The chunks for the next stripe.
    stripe: Vec<ChunkBatch>,
    stripe_bytes: u64,
}

impl Delivery<'_> {
    /// Gives the master's file a few seconds to open. We use half of the master's timeout, so that
    /// it doesn't take us for a hung writer.
    fn await_file(&mut self) -> io::Result<()> {
        let began = Instant::now();
        while self.poll_file(REPORT_EVERY) == Err(RecvTimeoutError::Timeout)
            && began.elapsed() < MOUNT_TIMEOUT / 2
        {
            self.report()?;
        }
        Ok(())
    }

    fn poll_file(&mut self, timeout: Duration) -> Result<(), RecvTimeoutError> {
        self.file = Some(self.opening.recv_timeout(timeout)?);
        self.sent.shares_folder = true;
        Ok(())
    }

    /// Whether the next chunks should go into a stripe. A copy that hangs in a write keeps its
    /// permit, so we never risk the last one, which the retry through the master will need.
    fn uses_stripes(&self) -> bool {
        self.file.is_some() && self.can_fill_stripes && !self.peer.service.copies.is_exhausted()
    }

    /// Handles the next item of the copy. Breaks when the reply is complete.
    fn step(&mut self) -> Result<ControlFlow<()>, RequestFailure> {
        // A mount that was merely slow still gets the rest of the copy.
        let _ = self.poll_file(Duration::ZERO);
        match self.collection.next(REPORT_EVERY) {
            CollectedItem::Chunks(batch) if self.uses_stripes() => {
                if self.stripe_bytes + batch.file_bytes() > STRIPE_BYTES {
                    self.write_stripe()?;
                }
                self.stripe_bytes += batch.file_bytes();
                self.stripe.push(batch);
            }
            CollectedItem::Chunks(batch) => self.send(batch)?,
            CollectedItem::PoisonedBlocks(ranges) => {
                for range in &ranges {
                    self.sent.poisoned_blocks += (range.end - range.start) / BLOCK_BYTES;
                }
                let poison = SnapshotPoison { ranges };
                self.peer
                    .reply(self.header, Kind::SnapshotPoison, flags::MORE, &poison)?;
            }
            CollectedItem::Nothing => {}
            CollectedItem::Failed(error) => return Err(aborted(error).into()),
            CollectedItem::Done => return self.finish().map(ControlFlow::Break),
        }
        if self.reported.elapsed() >= REPORT_EVERY {
            self.report()?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Writes the collected chunks, and tells the master about them in steps. A slow disk might
    /// take longer for a whole stripe than the master waits for progress.
    fn write_stripe(&mut self) -> Result<(), RequestFailure> {
        let offset = self.ask_for_stripe()?;
        let mut unwritten = std::mem::take(&mut self.stripe).into_iter();
        self.stripe_bytes = 0;
        let mut file = self.file.take().expect("only a writer fills stripes");
        self.on_disk(|| file.seek(offset))?;
        while unwritten.len() > 0 {
            let mut written = Vec::new();
            self.on_disk(|| {
                let began = Instant::now();
                for batch in unwritten.by_ref() {
                    file.put(&batch.bytes)?;
                    written.push(batch);
                    if began.elapsed() >= REPORT_EVERY {
                        break;
                    }
                }
                Ok(())
            })?;
            for mut batch in written {
                batch.bytes.clear();
                self.send(batch)?;
            }
        }
        self.file = Some(file);
        self.has_written = true;
        Ok(())
    }

    fn ask_for_stripe(&mut self) -> Result<u64, RequestFailure> {
        self.peer
            .reply(self.header, Kind::SnapshotStripe, flags::MORE, &())?;
        let frame = self.peer.next_request()?;
        let offset: u64 = self.peer.decode(&frame)?;
        let is_stripe = offset.is_multiple_of(STRIPE_BYTES) && offset.cast_signed() > 0;
        if frame.kind() != Some(Kind::SnapshotStripe) || !is_stripe {
            let message = format!(
                "expected a stripe's offset, but got {offset} in {}",
                frame.header
            );
            return Err(Rejection::new(Status::Malformed, message).into());
        }
        Ok(offset)
    }

    fn finish(&mut self) -> Result<(), RequestFailure> {
        for batch in std::mem::take(&mut self.stripe) {
            self.send(batch)?;
        }
        if self.has_written
            && let Some(mut file) = self.file.take()
        {
            self.on_disk(move || file.sync())?;
        }
        self.report()?;
        self.sent.changed_blocks = self.collection.changed_blocks();
        self.sent.unchanged_blocks = self.collection.unchanged_blocks();
        Ok(self
            .peer
            .reply(self.header, Kind::SnapshotCollect, 0, &self.sent)?)
    }

    fn on_disk(
        &mut self,
        work: impl FnOnce() -> Result<(), FileError> + Send,
    ) -> Result<(), Rejection> {
        // If a report fails, so will our next frame.
        let result = with_reports(work, || drop(self.report()));
        result.map_err(|error| Rejection::new(Status::LocalIo, error.to_string()))
    }

    fn send(&mut self, batch: ChunkBatch) -> io::Result<()> {
        self.sent.chunks += batch.entries.len() as u64;
        self.peer
            .send(self.header, Kind::SnapshotChunks, flags::MORE, |out| {
                out.extend(batch.emit_entries());
                out.extend_from_slice(&batch.bytes);
            })?;
        self.collection.recycle(batch);
        Ok(())
    }

    fn report(&mut self) -> io::Result<()> {
        self.reported = Instant::now();
        self.peer
            .send_progress(self.header, self.collection.progress())
    }
}
