//! One thread of a run: sends requests one after the other, and measures each.
//!
//! Promises
//! - The clock is read before and after each request, or each batch if the depth is above 1. The
//!   latency includes one reading.
//! - At a depth of 1, nothing is allocated between the two readings.
//! - Each thread has its own connections. Threads share only the flag that stops them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use mcomp_client::meta::Fence;
use mcomp_client::{BatchOutcome, Cluster, Error};

use super::measurements::Measurements;
use super::plan::Places;

/// Work of a thread.
#[derive(Clone, Copy, Debug)]
pub(super) struct Task {
    pub(super) places: Places,
    pub(super) size_bytes: usize,
    pub(super) depth: u32,
    pub(super) reads_percent: u8,
    /// Fencing token of writes.
    pub(super) fence: Option<Fence>,
    /// End of the warm-up.
    pub(super) warm_until: Instant,
    /// Duration of the measurement; none if `count` ends it.
    pub(super) time: Option<Duration>,
    /// Number of requests to measure; unlimited if `time` ends the measurement.
    pub(super) count: u64,
}

/// State shared with the waiting thread. Relaxed: it orders no other memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress<'a> {
    /// Stops all threads early.
    pub(super) stop: &'a AtomicBool,
    /// Number of measured requests.
    pub(super) done: &'a RequestCounter,
}

/// A counter in its own cache line, because sharing one with another thread would slow down both.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(super) struct RequestCounter(pub(super) AtomicU64);

/// A thread before its start.
#[derive(Debug)]
pub(super) struct Worker<'a> {
    task: Task,
    shared: Progress<'a>,
    /// Client for single reads.
    cluster: Cluster,
    /// Client for writes and batches, with the fencing token if there is one.
    fenced: Cluster,
    random: Rng,
    /// Destination of reads.
    buffer: Vec<u8>,
    /// Source of writes.
    payload: Vec<u8>,
    measurements: Measurements,
}

impl<'a> Worker<'a> {
    /// `cluster` must not be used by other threads.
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

    /// Sends requests for the warm-up, then measures.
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
        let goes_on =
            |now: Instant, left: u64| left > 0 && deadline.is_none_or(|deadline| now < deadline);
        while goes_on(now, left) && !self.is_stopped() {
            let number = left.min(self.task.depth.into());
            now = self.send(number as u32);
            left -= number;
            self.shared
                .done
                .0
                .store(self.task.count - left, Ordering::Relaxed);
        }
        // Without a request, this thread must not shorten the duration of the run.
        self.measurements.span = (now > began).then_some((began, now));
        self.measurements.is_complete = !goes_on(now, left);
    }

    fn is_stopped(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    /// Sends `number` requests in one batch, or one request if the depth is 1. Returns the time of
    /// the last reply.
    fn send(&mut self, number: u32) -> Instant {
        if self.task.depth == 1 {
            self.send_one()
        } else {
            self.send_batch(number)
        }
    }

    fn send_one(&mut self) -> Instant {
        let addr = self.task.places.draw(&mut self.random);
        let reads = self.next_reads();
        let began = Instant::now();
        let result = if reads {
            self.cluster.read_at(addr, &mut self.buffer)
        } else {
            self.fenced.write_at(addr, &self.payload)
        };
        let ended = Instant::now();
        match result {
            Ok(()) => self
                .measurements
                .succeed(reads.into(), (!reads).into(), ended - began),
            Err(error) => self.fail(error),
        }
        ended
    }

    fn send_batch(&mut self, number: u32) -> Instant {
        let requests: Vec<(u64, bool)> = (0..number)
            .map(|_| (self.task.places.draw(&mut self.random), self.next_reads()))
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
                Err(error) => self.fail(error),
            }
        }
        self.measurements.succeed(reads, writes, ended - began);
        ended
    }

    fn next_reads(&mut self) -> bool {
        // Without writes, no random number is needed.
        self.task.reads_percent == 100 || self.random.u8(..100) < self.task.reads_percent
    }

    fn fail(&mut self, error: Error) {
        if let Error::StaleEpoch { .. } = error {
            // The measurement does not depend on the content of the memory, so a restore does not
            // matter.
            self.cluster.reconnect();
        }
        self.measurements.fail(error);
    }
}
