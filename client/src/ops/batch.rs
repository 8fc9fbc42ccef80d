//! Batches: many small requests of any kind, in few frames.
//!
//! Each request is encoded into its frame when it is added. Adding a small one allocates nothing;
//! only a read without a buffer allocates its bytes when they arrive. The methods that add a
//! request inline the encoding by force, because it is short once the kind of the request is known.

use std::borrow::Cow;
use std::time::Instant;

use mcomp_wire::{AtomicOp, Request, ServerRange, Status, limits};

use crate::cluster::{MAX_PART, bytes_of, zeros};
use crate::ops::atomics::aligned_word;
use crate::transport::pipeline::Pipeline;
use crate::transport::scattered::is_scattered;
use crate::transport::transfer::{OnFailure, run_pipelines};
use crate::{Cluster, Error, Exchanged, Exchanged16};

use frame::{BatchFrame, Frames, LargeWrite, RetryPart, WriteData};
use handles::BatchHandles;
use progress::BatchProgress;

mod frame;
mod handles;
mod progress;

/// Items for which a batch reserves memory at first.
const INITIAL_CAPACITY: usize = 64;

/// Writes up to this many bytes are copied when they are added. Longer ones are copied or borrowed
/// when their frame is sent.
const MAX_COPIED_WRITE: usize = 256;

/// Requests that are collected and sent together; made by [`Cluster::batch`].
///
/// The items are independent: the failure of one does not stop the others. Items for the same
/// server are executed in the order in which they were added. There is no order between servers.
/// With replicas, only items with common bytes keep their order. Reads that come before all changes
/// use the memory of a server on this machine directly, like [`Cluster::read_at`].
///
/// ```no_run
/// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
/// let mut batch = cluster.batch();
/// batch.write(0, b"new value").atomic(64, mcomp_client::AtomicOp::Add, 1).read(128, 16);
/// for outcome in batch.run() {
///     println!("{:?}", outcome?);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Batch<'a> {
    handles: BatchHandles<'a>,
    frames: Frames<'a>,
    progress: BatchProgress<'a>,
}

const _: () = {
    const fn is_shared<T: Send + Sync>() {}
    is_shared::<Batch<'_>>();
};

/// Result of one item of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOutcome {
    /// A write or fill was executed, or the caller's buffer holds the bytes of a read.
    Done,
    /// Bytes of a read.
    Bytes(Vec<u8>),
    /// Value before an atomic operation.
    Previous(u64),
    /// Result of a compare-exchange.
    Exchanged(Exchanged),
    /// Result of a compare-exchange of 16 bytes.
    Exchanged16(Exchanged16),
}

impl Cluster {
    /// Creates an empty batch.
    pub fn batch(&self) -> Batch<'_> {
        Batch {
            handles: BatchHandles::new(self),
            frames: Frames::default(),
            progress: BatchProgress::default(),
        }
    }
}

impl<'a> Batch<'a> {
    /// Lets the next items use the addresses of `handle`, which may also be the whole cluster. So
    /// one round trip can serve many allocations. An item fails if its allocation has ended.
    ///
    /// All items have the fencing token of the cluster that has made the batch. If that is a handle
    /// too, they may all fail after the end of its allocation.
    pub fn on(&mut self, handle: &Cluster) -> &mut Self {
        self.handles.select(handle);
        self
    }

    /// Adds a read. Its result is [`BatchOutcome::Bytes`].
    pub fn read(&mut self, addr: u64, len: u64) -> &mut Self {
        let mut bytes = Vec::new();
        // A read of one part allocates when its bytes arrive. A longer one allocates now, so that
        // it fails before it is sent.
        if len > MAX_PART {
            match self.handles.locate(addr, len).and_then(|_| zeros(len)) {
                Ok(zeros) => bytes = zeros,
                Err(error) => return self.add_failed(error),
            }
        }
        self.add(
            (addr, len),
            BatchOutcome::Bytes(bytes),
            &mut [],
            MAX_PART,
            read_of,
        )
    }

    /// Adds a read into `buffer`. Its result is [`BatchOutcome::Done`]. After an error `buffer` may
    /// have changed.
    ///
    /// For many small reads this is faster than [`Batch::read`], because it allocates nothing.
    pub fn read_into(&mut self, addr: u64, buffer: &'a mut [u8]) -> &mut Self {
        self.add(
            (addr, buffer.len() as u64),
            BatchOutcome::Done,
            buffer,
            MAX_PART,
            read_of,
        )
    }

    /// Adds a write of borrowed or owned bytes.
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

    /// Adds a write of `byte` to each of the `len` bytes from `addr` on.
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

    /// Adds an atomic operation. Its result is [`BatchOutcome::Previous`].
    ///
    /// [`AtomicOp::CompareExchange`] expects zero here; see [`Batch::compare_exchange`].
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

    /// Adds a compare-exchange. Its result is [`BatchOutcome::Exchanged`].
    pub fn compare_exchange(&mut self, addr: u64, expected: u64, new: u64) -> &mut Self {
        let exchanged = BatchOutcome::Exchanged(Exchanged {
            swapped: false,
            previous: 0,
        });
        let op = AtomicOp::CompareExchange;
        self.add_atomic(addr, 8, exchanged, |addr| Request::Atomic {
            addr,
            op,
            operand: new,
            expected,
        })
    }

    /// Adds a compare-exchange of 16 bytes. Its result is [`BatchOutcome::Exchanged16`].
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

    /// Number of items.
    pub fn len(&self) -> usize {
        self.progress.len()
    }

    /// Whether the batch has no items.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Sends all items, waits for them, and returns their results in the order in which they were
    /// added.
    pub fn run(self) -> Vec<Result<BatchOutcome, Error>> {
        let Batch {
            handles,
            frames,
            mut progress,
        } = self;
        let cluster = handles.batch_cluster();
        let reconnect_epoch = match cluster.reconnect_epoch() {
            Ok(reconnect_epoch) => reconnect_epoch,
            Err(error) => return progress.fail_all(&error),
        };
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

    /// Adds an atomic of `len` bytes. `request` gets its address in the cluster.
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

    /// Adds an item for an address and a length, split into requests for at most `max_len` bytes
    /// each. `request` gets the position of a part in the item. `outcome` is the result of a
    /// successful item; replies fill in its values.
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

    /// Adds an item whose parts are put into frames by `push`, which returns the frame.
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

    /// Adds an item that is not sent.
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

/// Executes reads with segments on this machine, and removes the frames that are complete then.
fn read_local(
    handles: &BatchHandles<'_>,
    frames: &mut Vec<BatchFrame<'_>>,
    progress: &mut BatchProgress<'_>,
) {
    // A server with a frame that is not complete. Its later frames must wait.
    let mut waits_for = None;
    frames.retain_mut(|frame| {
        let server = frame.server();
        if waits_for != Some(server) && !frame.read_local(handles, progress) {
            waits_for = Some(server);
        }
        waits_for == Some(server)
    });
}

/// Sends the frames to all their servers at once, and takes the replies.
fn send(
    cluster: &Cluster,
    reconnect_epoch: u32,
    frames: &[BatchFrame<'_>],
    progress: &mut BatchProgress<'_>,
) {
    if let [frame] = frames {
        // Most batches are one frame.
        let result = cluster.call_into(
            frame.server(),
            frame.request(0),
            &mut |_, _, body: &[u8]| {
                frame.take_reply(body, progress, cluster.pool(frame.server()).label(), None)
            },
        );
        if let Err(error) = result {
            frame.fail(progress, &error);
        }
        return;
    }
    let mut pipelines = Vec::new();
    let mut shares = Vec::new();
    for share in frames.chunk_by(|a, b| a.server() == b.server()) {
        let connection = cluster.checkout(share[0].server(), reconnect_epoch);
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
    run_pipelines(
        &mut pipelines,
        OnFailure::Continue,
        &mut |pipeline: usize, tag: u64, body: &[u8]| {
            let frame: &BatchFrame<'_> = &shares[pipeline][tag as usize];
            frame.take_reply(body, progress, cluster.pool(frame.server()).label(), None)
        },
    );
    cluster.note_failures(reconnect_epoch, &pipelines);
    for (pipeline, share) in pipelines.iter().zip(shares) {
        for (frame, index) in share.iter().zip(0..) {
            if !frame.has_reply() {
                frame.fail(progress, &pipeline.failure_of(index, frame.modifies()));
            }
        }
    }
}

/// Sends the frames to replicas, one after the other.
fn run_replicated(
    handles: &BatchHandles<'_>,
    frames: &[BatchFrame<'_>],
    progress: &mut BatchProgress<'_>,
) {
    for frame in frames {
        if is_scattered(frame.part_count()) {
            send_in_slices(handles, frame, progress);
        } else if let Err(error) = send_to_replicas(handles, frame, progress) {
            frame.fail(progress, &error);
        }
    }
}

/// Sends a [scattered](crate::transport::scattered) frame, of which each item counts as one block.
/// An error ends the whole frame, so that the call does not wait for one timeout after the other.
fn send_in_slices(
    handles: &BatchHandles<'_>,
    frame: &BatchFrame<'_>,
    progress: &mut BatchProgress<'_>,
) {
    let call = handles.batch_cluster().scattered_calls().begin();
    let mut start = 0;
    let count = frame.part_count();
    while start < count {
        let end = count.min(start + call.max_blocks());
        if let Err(error) = send_to_replicas(handles, &frame.slice(start..end), progress) {
            return frame.slice(start..count).fail(progress, &error);
        }
        start = end;
    }
}

/// Sends a frame to a replica. Then sends the items that need another replica, each on its own.
/// After one of them has failed slowly, the others fail without another attempt.
fn send_to_replicas(
    handles: &BatchHandles<'_>,
    frame: &BatchFrame<'_>,
    progress: &mut BatchProgress<'_>,
) -> Result<(), Error> {
    let cluster = handles.batch_cluster();
    let home = frame.server();
    let label = cluster.pool(frame.server()).label();
    let mut whole = frame.request(0).with_ranges(frame.part_count());
    let mut retries = Vec::new();
    let may_be_done =
        cluster.call_replicas(home, &mut whole, false, &mut |_, _, body: &[u8]| {
            frame.take_reply(body, progress, label, Some(&mut retries))
        })?;
    let mut has_timed_out = false;
    for &RetryPart { index, status } in &retries {
        // An item with an expired id gets a new one, unless an earlier replica may have executed
        // the item.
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
    Ok(())
}
