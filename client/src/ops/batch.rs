//! Batches, which pack many small operations of any kind into a few network frames.
//!
//! Each operation that the program adds is an *item*. An item is split into one or more *parts*,
//! each of which is a request to a single server. A *frame* carries many parts for the same server.
//!
//! We encode each part into its frame as soon as the item is added, so a small item needs no heap
//! allocation of its own. The exception is [`Batch::read`], which allocates its result when the
//! bytes arrive. The encoding functions are `#[inline(always)]`, because very little of them
//! remains once the compiler knows the kind of request.

use std::borrow::Cow;
use std::time::Instant;

use mcomp_wire::{AtomicOp, Request, ServerRange, Status, limits};

use crate::cluster::{MAX_PART, bytes_of};
use crate::local_memory::{USE_PARTS, check_copy, zeros};
use crate::ops::atomics::aligned_word;
use crate::transport::outage::SharedTimeout;
use crate::transport::pipeline::Pipeline;
use crate::transport::pool::PooledConnection;
use crate::transport::request::ReplySink;
use crate::transport::scattered::is_scattered;
use crate::transport::transfer::{OnFailure, run_pipelines};
use crate::{Cluster, Error, Exchanged, Exchanged16};

use frame::{BatchFrame, Frames, LargeWrite, RetryPart, WriteData, fail_overwritten_reads};
use handles::BatchHandles;
use progress::BatchProgress;

mod frame;
mod handles;
pub(crate) mod lists;
mod progress;
mod strided;

/// The number of items for which a batch initially reserves memory.
const INITIAL_CAPACITY: usize = 64;

/// The largest write, in bytes, that is copied into its frame as soon as it is added. For a larger
/// write, we decide whether to copy or borrow the data when the frame is sent.
const MAX_COPIED_WRITE: usize = 256;

/// A list of operations (*items*) that are sent to the servers together. It is created by
/// [`Cluster::batch`] and executed by [`Batch::run`].
///
/// A batch is not a transaction: if one item fails, the others are still executed. Items for the
/// same server are executed in the order in which they were added, but there is no order between
/// servers. With replication, only items that access the same bytes keep their order.
///
/// If a server is killed during the batch, each modification still takes effect exactly once, but
/// two kinds of item can fail because their results are lost: an atomic operation, with an unknown
/// outcome, and a read of bytes that a later item modifies. If that server had also rejected a
/// modification of the batch, the outcome of its other items can be unknown too.
///
/// If a server runs on this machine, reads that precede all modifications on that server access its
/// memory directly, as [`Cluster::read_at`] does.
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// # let array = Array::<u8>::create(&cluster, "batch", &ArraySpec::new(&[4096]))?;
/// # let cluster = array.handle();
/// let mut batch = cluster.batch();
/// batch.write(0, b"new value").atomic(64, mcomp_client::AtomicOp::Add, 1).read(128, 16);
/// for outcome in batch.run() {
///     println!("{:?}", outcome?);
/// }
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Debug)]
pub struct Batch<'a> {
    handles: BatchHandles<'a>,
    frames: Frames<'a>,
    progress: BatchProgress<'a>,
    /// The total size of the results of [`Batch::read`], which take memory only once they arrive.
    result_bytes: u64,
}

const _: () = {
    const fn is_shared<T: Send + Sync>() {}
    is_shared::<Batch<'_>>();
};

/// The result of a successful operation in a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// A write or fill was executed, or [`Batch::read_into`] has filled the caller's buffer.
    Done,
    /// The bytes that [`Batch::read`] requested.
    Bytes(Vec<u8>),
    /// The value in memory before an atomic operation.
    Previous(u64),
    /// The result of an 8-byte compare-exchange.
    Exchanged(Exchanged),
    /// The result of a 16-byte compare-exchange.
    Exchanged16(Exchanged16),
}

impl Cluster {
    /// Creates an empty batch.
    pub fn batch(&self) -> Batch<'_> {
        Batch {
            handles: BatchHandles::new(self),
            frames: Frames::default(),
            progress: BatchProgress::default(),
            result_bytes: 0,
        }
    }
}

impl<'a> Batch<'a> {
    /// Makes the addresses of all subsequent items relative to `handle`, so that one round trip can
    /// access many allocations. `handle` can also be the whole cluster. If its allocation no longer
    /// exists, these items fail.
    ///
    /// All items still carry the fencing token of the `Cluster` that created the batch. If that
    /// `Cluster` is itself a handle and its allocation is freed, all items might fail, even those
    /// for other handles.
    pub fn on(&mut self, handle: &Cluster) -> &mut Self {
        self.handles.select(handle);
        self
    }

    /// Adds a read of `len` bytes at `addr`. Its result is [`BatchOutcome::Bytes`].
    pub fn read(&mut self, addr: u64, len: u64) -> &mut Self {
        let mut bytes = Vec::new();
        // A short read allocates its result when the reply arrives. For a long read we allocate
        // now, so that if this machine lacks the memory, the read fails before anything is sent.
        if len > MAX_PART {
            match self.handles.locate(addr, len).and_then(|_| zeros(len)) {
                Ok(zeros) => bytes = zeros,
                Err(error) => return self.add_failed(error),
            }
        }
        self.result_bytes += len;
        self.add(
            (addr, len),
            BatchOutcome::Bytes(bytes),
            &mut [],
            MAX_PART,
            read_of,
        )
    }

    /// Adds a read into `buffer`. Its result is [`BatchOutcome::Done`]. If the read fails, `buffer`
    /// might still have been overwritten.
    ///
    /// For many small reads, this is faster than [`Batch::read`], because it doesn't allocate.
    pub fn read_into(&mut self, addr: u64, buffer: &'a mut [u8]) -> &mut Self {
        self.add(
            (addr, buffer.len() as u64),
            BatchOutcome::Done,
            buffer,
            MAX_PART,
            read_of,
        )
    }

    /// Adds a write of `data` to `addr`. The data can be borrowed or owned.
    pub fn write(&mut self, addr: u64, data: impl Into<Cow<'a, [u8]>>) -> &mut Self {
        if let Err(error) = self.handles.check_mutable() {
            return self.add_failed(error);
        }
        let data = data.into();
        if data.len() > MAX_COPIED_WRITE {
            return self.add_large_write(addr, data.into());
        }
        let write = |at, part: ServerRange| Request::Write {
            addr: part.addr,
            data: bytes_of(part, at, &data),
        };
        self.add(
            (addr, data.len() as u64),
            BatchOutcome::Done,
            &mut [],
            MAX_PART,
            write,
        )
    }

    fn add_large_write(&mut self, addr: u64, data: WriteData<'a>) -> &mut Self {
        let range = (addr, data.as_slice().len() as u64);
        self.add_parts(
            range,
            BatchOutcome::Done,
            &mut [],
            MAX_PART,
            |frames, item, at, part| {
                let write =
                    LargeWrite::new(part.addr, &data, at as usize..(at + part.len) as usize);
                let frame = frames.frame_for(part.server, &write.request());
                frame.push_large(item, write);
                frame
            },
        )
    }

    /// Adds an operation that sets the `len` bytes starting at `addr` to `byte`.
    pub fn fill(&mut self, addr: u64, len: u64, byte: u8) -> &mut Self {
        if let Err(error) = self.handles.check_mutable() {
            return self.add_failed(error);
        }
        let fill = |_, part: ServerRange| Request::Fill {
            addr: part.addr,
            len: part.len,
            byte,
        };
        self.add(
            (addr, len),
            BatchOutcome::Done,
            &mut [],
            limits::MAX_SPAN,
            fill,
        )
    }

    /// Adds an atomic operation on the `u64` at `addr`. Its result is [`BatchOutcome::Previous`].
    ///
    /// [`AtomicOp::CompareExchange`] is the exception: it is treated as a
    /// [`Batch::compare_exchange`] with an expected value of zero.
    pub fn atomic(&mut self, addr: u64, op: AtomicOp, operand: u64) -> &mut Self {
        if op == AtomicOp::CompareExchange {
            return self.compare_exchange(addr, 0, operand);
        }
        self.add_atomic(addr, 8, BatchOutcome::Previous(0), |addr| Request::Atomic {
            addr,
            op,
            operand,
            expected: 0,
        })
    }

    /// Adds an 8-byte compare-exchange. Its result is [`BatchOutcome::Exchanged`].
    pub fn compare_exchange(&mut self, addr: u64, expected: u64, new: u64) -> &mut Self {
        let exchanged = BatchOutcome::Exchanged(Exchanged {
            swapped: false,
            previous: 0,
        });
        self.add_atomic(addr, 8, exchanged, |addr| Request::Atomic {
            addr,
            op: AtomicOp::CompareExchange,
            operand: new,
            expected,
        })
    }

    /// Adds a 16-byte compare-exchange. Its result is [`BatchOutcome::Exchanged16`].
    pub fn compare_exchange_16(&mut self, addr: u64, expected: u128, new: u128) -> &mut Self {
        let exchanged = BatchOutcome::Exchanged16(Exchanged16 {
            swapped: false,
            previous: 0,
        });
        self.add_atomic(addr, 16, exchanged, |addr| Request::Cas16 {
            addr,
            expected,
            new,
        })
    }

    /// Returns the number of operations that have been added to the batch.
    pub fn len(&self) -> usize {
        self.progress.len()
    }

    /// Returns `true` if no operations have been added to the batch.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Executes the batch and waits for it to finish. Returns one result per operation, in the
    /// order in which the operations were added.
    pub fn run(self) -> Vec<Result<BatchOutcome, Error>> {
        let Batch {
            handles,
            frames,
            mut progress,
            result_bytes,
        } = self;
        if let Err(error) = check_copy(result_bytes, USE_PARTS) {
            return progress.fail_all(&error);
        }
        let cluster = handles.batch_cluster();
        let reconnect_epoch = match cluster.reconnect_epoch() {
            Ok(reconnect_epoch) => reconnect_epoch,
            Err(error) => return progress.fail_all(&error),
        };
        let _timeout = SharedTimeout::begin();
        let mut frames = frames.by_server();
        if cluster.replicas() > 1 {
            run_replicated(&handles, &frames, &mut progress);
            return progress.finish(cluster);
        }
        read_local(&handles, &mut frames, &mut progress);
        if let Err(error) = cluster.check_epoch(reconnect_epoch) {
            return progress.fail_all(&error);
        }
        send(cluster, reconnect_epoch, &frames, &mut progress);
        for frame in &frames {
            frame.confirm_handles(&handles, &progress);
        }
        progress.finish(cluster)
    }

    /// Adds an atomic operation on an integer of `len` bytes. `request` builds the request from the
    /// integer's cluster-wide address.
    #[inline(always)]
    fn add_atomic(
        &mut self,
        addr: u64,
        len: u64,
        outcome: BatchOutcome,
        request: impl Fn(u64) -> Request<'static>,
    ) -> &mut Self {
        let word = self
            .handles
            .check_mutable()
            .and_then(|()| self.handles.locate(addr, len));
        match word.and_then(|word| aligned_word(word, addr)) {
            Ok(_) => self.add((addr, len), outcome, &mut [], MAX_PART, |_, word| {
                request(word.addr)
            }),
            Err(error) => self.add_failed(error),
        }
    }

    /// Adds an operation on `range` (an address and a length) to the batch, split into requests of
    /// at most `max_len` bytes.
    ///
    /// `request` builds each request from the part's offset within the range and its location on a
    /// server. `outcome` is a placeholder for the successful result, which the replies fill in
    /// later.
    #[inline(always)]
    fn add<'r>(
        &mut self,
        range: (u64, u64),
        outcome: BatchOutcome,
        buffer: &'a mut [u8],
        max_len: u64,
        request: impl Fn(u64, ServerRange) -> Request<'r>,
    ) -> &mut Self {
        self.add_parts(range, outcome, buffer, max_len, |frames, item, at, part| {
            let request = request(at, part);
            let frame = frames.frame_for(part.server, &request);
            frame.push(item, at as usize, &request);
            frame
        })
    }

    /// Adds an operation to the batch, split into parts of at most `max_len` bytes. `push` must
    /// append each part to a frame and return that frame. Its arguments are the batch's frames, the
    /// operation's index, the part's offset within the operation, and the part's location.
    #[inline(always)]
    fn add_parts<P>(
        &mut self,
        (addr, len): (u64, u64),
        outcome: BatchOutcome,
        buffer: &'a mut [u8],
        max_len: u64,
        push: P,
    ) -> &mut Self
    where
        P: for<'f> Fn(&'f mut Frames<'a>, usize, u64, ServerRange) -> &'f mut BatchFrame<'a>,
    {
        match self.handles.locate(addr, len) {
            Ok(range) => {
                let item = self.progress.add(outcome, len, buffer);
                for (at, part) in range.placed_pieces(max_len) {
                    let frame = push(&mut self.frames, item, at, part);
                    if let Some((index, generation)) = self.handles.selected() {
                        frame.set_handle_of_last(index, generation);
                    }
                    self.progress.expect_part();
                }
            }
            Err(error) => self.progress.add_failed(error),
        }
        self
    }

    /// Adds an operation that has already failed, so that `error` is reported at its position in
    /// the results. Nothing is sent for it.
    fn add_failed(&mut self, error: Error) -> &mut Self {
        self.progress.add_failed(error);
        self
    }
}

#[inline]
fn read_of(_at: u64, part: ServerRange) -> Request<'static> {
    Request::Read {
        addr: part.addr,
        len: part.len,
    }
}

/// Serves as many reads as possible directly from the shared memory of servers on this machine, and
/// removes the frames that have nothing left to send.
fn read_local(
    handles: &BatchHandles<'_>,
    frames: &mut Vec<BatchFrame<'_>>,
    progress: &mut BatchProgress<'_>,
) {
    // The server whose previous frame still has to be sent. Its later frames must be sent as well,
    // because reading them locally now would overtake that frame.
    let mut waits_for = None;
    frames.retain_mut(|frame| {
        let server = frame.server();
        if waits_for != Some(server) && !frame.read_local(handles, progress) {
            waits_for = Some(server);
        }
        waits_for == Some(server)
    });
}

/// Sends the frames to all their servers concurrently, and records the replies and failures in
/// `progress`. The frames must be sorted by server.
fn send(
    cluster: &Cluster,
    reconnect_epoch: u32,
    frames: &[BatchFrame<'_>],
    progress: &mut BatchProgress<'_>,
) {
    if let [frame] = frames {
        // Most batches fit into a single frame, which doesn't need a pipeline.
        let mut recorder = ReplyRecorder {
            cluster,
            reconnect_epoch,
            shares: &[frames],
            progress,
        };
        if let Err(error) = cluster.call_into(frame.server(), frame.request(0), &mut recorder) {
            frame.fail(progress, &error);
        }
        return;
    }
    let all: Vec<_> = frames.chunk_by(|a, b| a.server() == b.server()).collect();
    let connections = checkout_all(cluster, reconnect_epoch, &all);
    let mut pipelines = Vec::new();
    let mut shares = Vec::new();
    for (share, connection) in all.into_iter().zip(connections) {
        match cluster.note_result(reconnect_epoch, connection) {
            Ok(connection) => {
                let requests = share.iter().zip(0..).map(|(frame, tag)| frame.request(tag));
                pipelines.push(Pipeline::new(connection, requests));
                shares.push(share);
            }
            Err(error) => {
                for frame in share {
                    frame.fail(progress, &error);
                }
            }
        }
    }
    let mut recorder = ReplyRecorder {
        cluster,
        reconnect_epoch,
        shares: &shares,
        progress,
    };
    run_pipelines(&mut pipelines, OnFailure::Continue, &mut recorder);
    cluster.note_failures(reconnect_epoch, &pipelines);
    for (pipeline, share) in pipelines.iter().zip(shares) {
        for (frame, index) in share.iter().zip(0..) {
            if !frame.is_finished() {
                frame.fail(progress, &pipeline.failure_of(index, frame.modifies()));
            }
        }
    }
}

/// Checks out a connection for each server's share of the frames. We wait for servers that are
/// away, but after the timeout only their own items fail.
fn checkout_all<'c>(
    cluster: &'c Cluster,
    reconnect_epoch: u32,
    shares: &[&[BatchFrame<'_>]],
) -> Vec<Result<PooledConnection<'c>, Error>> {
    let outages = cluster.outages();
    let servers = shares.iter().map(|share| share[0].server());
    let settle = |server| cluster.settle(cluster.pool(server));
    let settled: Vec<_> = servers.clone().map(settle).collect();
    let checkout_each = || {
        let mut connections = Vec::new();
        for (server, settled) in servers.clone().zip(settled.iter().cloned()) {
            connections.push(settled.and_then(|()| cluster.checkout(server, reconnect_epoch)));
        }
        connections
    };
    // We hold no connection while we wait, because other calls might need those that are up.
    let waited = outages.retry(|| {
        let connections = checkout_each();
        let mut errors = connections
            .iter()
            .filter_map(|result| result.as_ref().err());
        match errors.find(|error| outages.waits_after(error)) {
            Some(outage) => Err(outage.clone()),
            None => Ok(connections),
        }
    });
    match waited {
        Ok(connections) => connections,
        Err(Error::Cancelled(outcome)) => shares
            .iter()
            .map(|_| Err(Error::Cancelled(outcome)))
            .collect(),
        Err(_) => checkout_each(),
    }
}

/// Records the replies to a batch's frames. Each pipeline sends one share, and tags each request
/// with the index of its frame.
struct ReplyRecorder<'r, 'f, 'b> {
    cluster: &'r Cluster,
    reconnect_epoch: u32,
    shares: &'r [&'r [BatchFrame<'f>]],
    progress: &'r mut BatchProgress<'b>,
}

impl ReplySink for ReplyRecorder<'_, '_, '_> {
    fn deliver(&mut self, pipeline: usize, tag: u64, body: &[u8]) -> Result<(), Error> {
        let frame = &self.shares[pipeline][tag as usize];
        let label = self.cluster.pool(frame.server()).label();
        frame.record_reply(body, self.progress, label, None)
    }

    fn reject(&mut self, pipeline: usize, tag: u64, error: Error) -> Result<(), Error> {
        self.cluster.note_failure(self.reconnect_epoch, &error);
        self.shares[pipeline][tag as usize].fail(self.progress, &error);
        Ok(())
    }

    fn note_repetition(&mut self, pipeline: usize) {
        let frames = self.shares[pipeline];
        let label = self.cluster.pool(frames[0].server()).label();
        fail_overwritten_reads(frames, self.progress, label);
    }
}

/// Executes a batch on replicated memory, one frame at a time.
///
/// If a frame fails, we also fail the later frames for the same server's address range. Otherwise,
/// the call could wait for one timeout per frame.
fn run_replicated(
    handles: &BatchHandles<'_>,
    frames: &[BatchFrame<'_>],
    progress: &mut BatchProgress<'_>,
) {
    for share in frames.chunk_by(|a, b| a.server() == b.server()) {
        let mut failure: Option<Error> = None;
        for frame in share {
            if let Some(error) = &failure {
                frame.fail(progress, &error.clone().of_unsent_request());
            } else if is_scattered(frame.blocks()) {
                failure = send_in_slices(handles, frame, progress).err();
            } else if let Err(error) = send_to_replicas(handles, frame, progress) {
                frame.fail(progress, &error);
                failure = Some(error);
            }
        }
    }
}

/// Sends a frame with many requests to replicated memory in several slices, to limit the number of
/// blocks that the replicas work on at once (see [`crate::transport::scattered`]).
///
/// If a slice fails, we also fail the rest of the frame, and return the error.
fn send_in_slices(
    handles: &BatchHandles<'_>,
    frame: &BatchFrame<'_>,
    progress: &mut BatchProgress<'_>,
) -> Result<(), Error> {
    let call = handles.batch_cluster().scattered_calls().begin();
    let mut start = 0;
    let count = frame.part_count();
    while start < count {
        let end = frame.end_of_slice(start, call.max_blocks());
        if let Err(error) = send_to_replicas(handles, &frame.slice(start..end), progress) {
            frame.slice(start..count).fail(progress, &error);
            return Err(error);
        }
        start = end;
    }
    Ok(())
}

/// Sends a frame to one replica. Any requests in it that this replica couldn't complete are then
/// retried individually, failing over to the other replicas.
///
/// Once such a retry has used up half of the timeout and failed, we fail the remaining requests
/// without trying them.
fn send_to_replicas(
    handles: &BatchHandles<'_>,
    frame: &BatchFrame<'_>,
    progress: &mut BatchProgress<'_>,
) -> Result<(), Error> {
    let cluster = handles.batch_cluster();
    let home = frame.server();
    let label = cluster.pool(frame.server()).label();
    cluster.settle(cluster.pool(home))?;
    let mut whole = frame.request(0).with_ranges(frame.blocks());
    let mut retries = Vec::new();
    let may_be_done =
        cluster.call_replicas(home, &mut whole, false, &mut |_, _, body: &[u8]| {
            frame.record_reply(body, progress, label, Some(&mut retries))
        })?;
    let mut has_timed_out = false;
    for &RetryPart { index, status } in &retries {
        // The retry ID lets replicas detect a duplicate request. If it has expired, we can only
        // switch to a new one if no earlier replica might have executed the request.
        let needs_new_id = status == Status::RetryExpired && !may_be_done;
        let retry_id = if needs_new_id { None } else { whole.retry_id };
        let mut reply = Vec::new();
        let mut request = frame.request_of_part(index, retry_id);
        let may_be_done = may_be_done || status == Status::Unknown;
        let blocker = if has_timed_out {
            Some("no majority of the replicas replied in time for an earlier item of the batch")
        } else if frame.has_later_write(index, &retries) {
            Some("a later item of the batch has written these bytes first")
        } else {
            None
        };
        if let Some(blocker) = blocker {
            let error = label.unavailable(blocker);
            let error = if may_be_done && request.modifies {
                cluster.pool(home).abandoned().add_replicated(&request);
                error.into_unknown(label)
            } else {
                error
            };
            frame.finish_part(index, Err(error), progress, label);
            continue;
        }
        let handle = handles.get(frame.handle_of(index));
        let began = Instant::now();
        let result =
            handle.call_replicas(home, &mut request, may_be_done, &mut |_, _, body: &[u8]| {
                reply.extend_from_slice(body);
                Ok(())
            });
        has_timed_out = result.is_err() && began.elapsed() >= cluster.pool(home).timeout() / 2;
        frame.finish_part(index, result.map(|_| reply), progress, label);
    }
    if may_be_done {
        fail_overwritten_reads(std::slice::from_ref(frame), progress, label);
    }
    Ok(())
}
