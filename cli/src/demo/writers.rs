//! Threads that write during the snapshot, and the check that the snapshot is a consistent cut.
//!
//! Each of four threads increments a chain of counters, which are alternately on two servers. At
//! any instant, each counter is at least as large as the next one, and the first is ahead of the
//! last by at most the number of threads. This also holds for a consistent cut, but not for a
//! snapshot that saves one server after the other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use mcomp_client::{Cluster, Error};

use super::layout::COUNTERS;
use crate::exit::{CliError, Exit};

/// Number of threads.
pub(super) const WRITERS: u64 = 4;

/// Values of all counters, in the order of the chain.
pub(super) type Counts = [u64; COUNTERS];

/// Reads all counters, the last one first. Concurrent writes can then only increase the distances
/// in the chain.
pub(super) fn read_counts(cluster: &Cluster, addrs: &[u64; COUNTERS]) -> Result<Counts, Error> {
    let mut counts = [0; COUNTERS];
    for (count, addr) in counts.iter_mut().zip(addrs).rev() {
        let mut bytes = [0; 8];
        cluster.read_at(*addr, &mut bytes)?;
        *count = u64::from_le_bytes(bytes);
    }
    Ok(counts)
}

/// Fails if the counters cannot have these values at the same instant.
pub(super) fn check_instant(counts: &Counts) -> Result<(), CliError> {
    let falls = counts.is_sorted_by(|a, b| a >= b);
    let is_close = counts[0].saturating_sub(counts[COUNTERS - 1]) <= WRITERS;
    if falls && is_close {
        Ok(())
    } else {
        Err(wrong(format!(
            "the counters are {counts:?}, which is not a consistent cut: each must be at least \
             the next one, and the first at most {WRITERS} above the last"
        )))
    }
}

/// A wrong result: a bug in mcomp.
pub(super) fn wrong(text: impl Into<String>) -> CliError {
    CliError::new(Exit::BUG, "bug", text)
}

/// Running threads.
#[derive(Debug)]
pub(super) struct Writers {
    shared: Arc<WriterState>,
    threads: Vec<JoinHandle<Result<u64, Error>>>,
}

/// Relaxed: the flag and the counter order no other memory.
#[derive(Debug, Default)]
struct WriterState {
    is_stopped: AtomicBool,
    increments: AtomicU64,
}

impl Writers {
    /// Starts the threads.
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

    /// Number of acknowledged increments.
    pub(super) fn increments(&self) -> u64 {
        self.shared.increments.load(Ordering::Relaxed)
    }

    /// Stops the threads, and returns the number of their rounds.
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
    /// Increments all counters until the threads are stopped. Returns the number of rounds.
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
            assert!(check_instant(&good).is_ok(), "{good:?}");
        }
        for bad in [[1, 2, 0, 0], [9, 9, 8, 9], [13, 9, 8, 8], [0, 0, 0, 5]] {
            let message = check_instant(&bad).unwrap_err().to_string();
            assert!(message.contains(&format!("{bad:?}")), "{message}");
        }
    }
}
