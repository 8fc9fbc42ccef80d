//! A benchmark thread, which sends requests in a closed loop and measures their latency.
//!
//! - We read the clock before and after each request, or each batch if the depth is above 1. A
//!   latency therefore includes the cost of one clock read.
//! - At depth 1, nothing is allocated between the two clock reads.
//! - Each thread has its own connections. The only state that workers share is the stop flag.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use mcomp_client::meta::Fence;
use mcomp_client::{BatchOutcome, Cluster, Error};

use super::measurements::Measurements;
use super::plan::AlignedAddresses;

/// Describes the requests that one worker thread sends, and when it stops.
#[derive(Clone, Copy, Debug)]
pub(super) struct Task {
    pub(super) addresses: AlignedAddresses,
    pub(super) size_bytes: usize,
    pub(super) depth: u32,
    pub(super) reads_percent: u8,
    /// The fencing token to send with writes.
    pub(super) fence: Option<Fence>,
    /// When the warm-up ends and the measurement begins.
    pub(super) warm_until: Instant,
    /// How long to measure, or `None` if the run is limited by `count`.
    pub(super) time: Option<Duration>,
    /// How many requests to measure, or `u64::MAX` if the run is limited by `time`.
    pub(super) count: u64,
}

/// The state that a worker shares with the main thread. Relaxed ordering is enough, because these
/// atomics don't guard any other data.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress<'a> {
    /// Set to make all workers stop early.
    pub(super) stop: &'a AtomicBool,
    /// Number of requests that this worker has measured so far, for the progress bar.
    pub(super) done: &'a RequestCounter,
}

/// A request counter, aligned to its own cache line to avoid false sharing between workers.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct RequestCounter(pub(super) AtomicU64);

/// The state of one benchmark thread.
#[derive(Debug)]
pub(super) struct Worker<'a> {
    task: Task,
    shared: Progress<'a>,
    /// The client for unbatched reads.
    cluster: Cluster,
    /// The client for writes and batches. It sends the fencing token, if there is one.
    fenced: Cluster,
    random: Rng,
    /// The buffer that unbatched reads fill.
    buffer: Vec<u8>,
    /// The random bytes that every write sends.
    payload: Vec<u8>,
    measurements: Measurements,
}

impl<'a> Worker<'a> {
    /// Creates a worker. It needs a `cluster` client that no other thread uses, so that it has its
    /// own connections.
    pub(super) fn new(
        task: Task,
        shared: Progress<'a>,
        cluster: Cluster,
        mut random: Rng,
    ) -> Worker<'a> {
        let fenced = task
            .fence
            .map_or_else(|| cluster.clone(), |fence| cluster.fenced(fence));
        let writes = task.reads_percent < 100;
        let mut payload = vec![0; if writes { task.size_bytes } else { 0 }];
        random.fill(&mut payload);
        let buffer = vec![0; task.size_bytes];
        Worker {
            task,
            shared,
            cluster,
            fenced,
            random,
            buffer,
            payload,
            measurements: Measurements::default(),
        }
    }

    /// Sends requests until the warm-up is over, and then runs the measurement.
    pub(super) fn run(mut self) -> Measurements {
        let mut now = Instant::now();
        while now < self.task.warm_until && !self.is_stopped() {
            now = self.send(self.task.depth);
        }
        self.measurements.end_warm_up();
        self.measure();
        self.measurements
    }

    fn measure(&mut self) {
        let began = Instant::now();
        let deadline = self.task.time.map(|time| began + time);
        let mut now = began;
        let mut left = self.task.count;
        let has_work =
            |now: Instant, left: u64| left > 0 && deadline.is_none_or(|deadline| now < deadline);
        while has_work(now, left) && !self.is_stopped() {
            let number = left.min(self.task.depth.into());
            now = self.send(number as u32);
            left -= number;
            self.shared
                .done
                .0
                .store(self.task.count - left, Ordering::Relaxed);
        }
        // A thread that sent no request reports no time span, which would otherwise distort the
        // merged duration of the run.
        self.measurements.span = (now > began).then_some((began, now));
        self.measurements.is_complete = !has_work(now, left);
    }

    fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    /// Sends a batch of `number` requests, or a single request if the depth is 1. Returns the time
    /// at which the last reply arrived.
    fn send(&mut self, number: u32) -> Instant {
        if self.task.depth == 1 {
            self.send_one()
        } else {
            self.send_batch(number)
        }
    }

    fn send_one(&mut self) -> Instant {
        let addr = self.task.addresses.draw(&mut self.random);
        let reads = self.next_is_read();
        let began = Instant::now();
        let result = if reads {
            self.cluster.read_at(addr, &mut self.buffer)
        } else {
            self.fenced.write_at(addr, &self.payload)
        };
        let ended = Instant::now();
        match result {
            Ok(()) => {
                self.measurements
                    .record_success(reads.into(), (!reads).into(), ended - began)
            }
            Err(error) => self.record_failure(error),
        }
        ended
    }

    fn send_batch(&mut self, number: u32) -> Instant {
        let requests: Vec<(u64, bool)> = (0..number)
            .map(|_| {
                (
                    self.task.addresses.draw(&mut self.random),
                    self.next_is_read(),
                )
            })
            .collect();
        let began = Instant::now();
        let mut batch = self.fenced.batch();
        for (addr, reads) in requests {
            if reads {
                batch.read(addr, self.task.size_bytes as u64);
            } else {
                batch.write(addr, &self.payload[..]);
            };
        }
        let results = batch.run();
        let ended = Instant::now();
        let mut reads = 0;
        let mut writes = 0;
        for result in results {
            match result {
                Ok(BatchOutcome::Bytes(_)) => reads += 1,
                Ok(_) => writes += 1,
                Err(error) => self.record_failure(error),
            }
        }
        self.measurements
            .record_success(reads, writes, ended - began);
        ended
    }

    /// Randomly decides whether the next request is a read (`true`) or a write.
    fn next_is_read(&mut self) -> bool {
        // A read-only benchmark skips the cost of drawing a random number.
        self.task.reads_percent == 100 || self.random.u8(..100) < self.task.reads_percent
    }

    fn record_failure(&mut self, error: Error) {
        if let Error::StaleEpoch { .. } = error {
            // The cluster was restored from a snapshot, and rejects us until we reconnect. The
            // benchmark doesn't care about the memory's contents, so it can simply carry on.
            self.cluster.reconnect();
        }
        self.measurements.record_failure(error);
    }
}
