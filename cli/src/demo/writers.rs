//! Threads that keep writing while the demo takes its snapshot, and the check that the snapshot
//! captured a single instant.
//!
//! Each of four threads repeatedly increments a sequence of counters, which alternate between two
//! servers. At any instant, each counter is therefore at least as large as the next, and the first
//! exceeds the last by at most the number of threads. A consistent snapshot preserves this
//! invariant, whereas one that saved the servers at different times would violate it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use mcomp_client::{Cluster, Error};

use super::layout::COUNTERS;
use crate::exit::{CliError, Exit};

/// The number of writer threads.
pub(super) const WRITERS: u64 = 4;

/// The values of all counters, in the order in which a writer increments them.
pub(super) type Counts = [u64; COUNTERS];

/// Reads all counters in reverse order. Concurrent increments then can't make a counter appear
/// smaller than the one after it.
pub(super) fn read_counts(cluster: &Cluster, addrs: &[u64; COUNTERS]) -> Result<Counts, Error> {
    let mut counts = [0; COUNTERS];
    for (count, addr) in counts.iter_mut().zip(addrs).rev() {
        let mut bytes = [0; 8];
        cluster.read_at(*addr, &mut bytes)?;
        *count = u64::from_le_bytes(bytes);
    }
    Ok(counts)
}

/// Fails if the counters can't have had these values at any single instant.
pub(super) fn check_consistent_cut(counts: &Counts) -> Result<(), CliError> {
    let falls = counts.is_sorted_by(|a, b| a >= b);
    let is_close = counts[0].saturating_sub(counts[COUNTERS - 1]) <= WRITERS;
    if falls && is_close {
        Ok(())
    } else {
        Err(check_failed(format!(
            "the counters are {counts:?}, which is not a consistent cut: each must be at least \
             the next one, and the first at most {WRITERS} above the last"
        )))
    }
}

/// Builds the error for a demo step that got a wrong result, which means that mcomp has a bug.
pub(super) fn check_failed(text: impl Into<String>) -> CliError {
    CliError::new(Exit::BUG, "bug", text)
}

/// The running writer threads. Dropping this tells them to stop.
#[derive(Debug)]
pub(super) struct Writers {
    shared: Arc<WriterState>,
    threads: Vec<JoinHandle<Result<u64, Error>>>,
}

/// The state that the writer threads share. Relaxed ordering is enough, because these atomics don't
/// guard any other data.
#[derive(Debug, Default)]
struct WriterState {
    is_stopped: AtomicBool,
    increments: AtomicU64,
}

impl Writers {
    /// Starts the writer threads, which increment the counters at `addrs` until they are stopped.
    pub(super) fn start(cluster: &Cluster, addrs: [u64; COUNTERS]) -> std::io::Result<Writers> {
        let mut writers = Writers {
            shared: Arc::default(),
            threads: Vec::new(),
        };
        for number in 0..WRITERS {
            let cluster = cluster.clone();
            let shared = Arc::clone(&writers.shared);
            let thread = std::thread::Builder::new().name(format!("writer {number}"));
            writers
                .threads
                .push(thread.spawn(move || shared.write(&cluster, &addrs))?);
        }
        Ok(writers)
    }

    /// Returns the number of increments that the servers have acknowledged so far.
    pub(super) fn increments(&self) -> u64 {
        self.shared.increments.load(Ordering::Relaxed)
    }

    /// Stops the writer threads, and returns the total number of rounds that they completed. A
    /// round increments every counter once.
    pub(super) fn stop(mut self) -> Result<u64, Error> {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut self.threads);
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a writer does not panic"))
            .sum()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl WriterState {
    /// A writer thread's main loop, which increments each counter in turn until it is told to stop.
    /// Returns the number of completed rounds.
    fn write(&self, cluster: &Cluster, addrs: &[u64; COUNTERS]) -> Result<u64, Error> {
        let mut rounds = 0;
        while !self.is_stopped.load(Ordering::Relaxed) {
            for addr in addrs {
                cluster.fetch_add(*addr, 1)?;
                self.increments.fetch_add(1, Ordering::Relaxed);
            }
            rounds += 1;
        }
        Ok(rounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consistent_cuts_pass() {
        for good in [[0, 0, 0, 0], [9, 9, 8, 8], [12, 10, 9, 8]] {
            assert!(check_consistent_cut(&good).is_ok(), "{good:?}");
        }
        for bad in [[1, 2, 0, 0], [9, 9, 8, 9], [13, 9, 8, 8], [0, 0, 0, 5]] {
            let message = check_consistent_cut(&bad).unwrap_err().to_string();
            assert!(message.contains(&format!("{bad:?}")), "{message}");
        }
    }
}
