//! Backpressure for *scattered* requests to replicated memory: vectored reads and writes,
//! accumulations and batches that contain many ranges, or strided ones that touch many blocks.
//!
//! The replicas run a Paxos round for each block, so even a small request can cause a lot of
//! work, and a server might queue it behind others. We therefore give such requests a longer
//! timeout, and make all concurrent calls in a process share one budget of blocks in flight.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use mcomp_wire::{BLOCK_SIZE, limits};

/// A server starts a request with at most this many ranges or batch items immediately, and might
/// queue larger ones. The limit is specified in docs/internals/protocol.md.
const FEW_RANGES: usize = 8;
/// The total number of blocks that this process's calls can have in flight for one server's address
/// range. Concurrent calls split this budget equally, so that many threads can't push a replica's
/// response time past its timeout.
const SHARED_BLOCKS: usize = 1024;
/// The minimum number of blocks that a call can have in flight, no matter how many calls share the
/// budget.
const MIN_BLOCKS: usize = 16;
/// The number of scattered requests that a call can have in flight on one connection. A server
/// executes them one after another, so this doesn't add to its load, and only hides the round
/// trips.
pub(crate) const PIPELINE_DEPTH: usize = 4;

// Replicas accept at most one payload of broadcast data per request, and only the limit on blocks
// keeps our requests below that.
const _: () = assert!(SHARED_BLOCKS / PIPELINE_DEPTH * BLOCK_SIZE as usize <= limits::MAX_PAYLOAD);

/// Whether a request with this many ranges or batch items is *scattered*, which means that a
/// replica might queue it behind other such requests.
pub(crate) fn is_scattered(ranges: usize) -> bool {
    ranges > FEW_RANGES
}

/// Counts this process's ongoing calls that access many ranges of replicated memory. Relaxed is
/// enough, because the count only affects how large we make requests.
#[derive(Debug, Default)]
pub(crate) struct ScatteredCalls(AtomicUsize);

/// A guard that counts one call as ongoing until it is dropped.
#[derive(Debug)]
pub(crate) struct ScatteredCall<'a>(&'a AtomicUsize);

impl ScatteredCalls {
    pub(crate) fn begin(&self) -> ScatteredCall<'_> {
        self.0.fetch_add(1, Relaxed);
        ScatteredCall(&self.0)
    }

    /// Returns the maximum number of blocks per request for a call that is about to begin, and that
    /// pipelines its requests.
    pub(crate) fn pipelined_blocks(&self) -> usize {
        let share = SHARED_BLOCKS / (self.0.load(Relaxed) + 1);
        share.clamp(MIN_BLOCKS, SHARED_BLOCKS / PIPELINE_DEPTH)
    }
}

impl ScatteredCall<'_> {
    /// Returns this call's share of the process-wide budget: the maximum number of blocks for its
    /// next request to each server.
    pub(crate) fn max_blocks(&self) -> usize {
        MIN_BLOCKS.max(SHARED_BLOCKS / self.0.load(Relaxed))
    }
}

impl Drop for ScatteredCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
