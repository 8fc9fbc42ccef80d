//! The rule for scattered requests to replicated memory: vectored reads and writes, accumulations,
//! and batches.
//!
//! Replicas work on a whole block for each range, so a short request may cause much work. A server
//! lets such a request wait for others. The client therefore gives the server more time, and all
//! calls of a process share one number of blocks in flight.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Maximum number of ranges or items in a request that a server begins at once, as docs/protocol.md
/// says.
const FEW_RANGES: usize = 8;
/// Blocks that all calls of a process have in flight for one home server. The calls share them
/// equally, so that many threads do not delay the replies beyond the timeout of a replica.
const SHARED_BLOCKS: usize = 1024;
/// Blocks that each call may have in any case.
const MIN_BLOCKS: usize = 16;

/// Whether a request with so many ranges or items may have to wait in a replica.
pub(crate) fn is_scattered(ranges: usize) -> bool {
    ranges > FEW_RANGES
}

/// Number of scattered calls in progress in a process. Relaxed: it only sizes requests.
#[derive(Debug, Default)]
pub(crate) struct ScatteredCalls(AtomicUsize);

/// A call that counts as in progress until the drop.
#[derive(Debug)]
pub(crate) struct ScatteredCall<'a>(&'a AtomicUsize);

impl ScatteredCalls {
    pub(crate) fn begin(&self) -> ScatteredCall<'_> {
        self.0.fetch_add(1, Relaxed);
        ScatteredCall(&self.0)
    }
}

impl ScatteredCall<'_> {
    /// Maximum number of blocks in the next request to a home server.
    pub(crate) fn max_blocks(&self) -> usize {
        MIN_BLOCKS.max(SHARED_BLOCKS / self.0.load(Relaxed))
    }
}

impl Drop for ScatteredCall<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
