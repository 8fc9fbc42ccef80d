//! The shared state of a *handle*: a `Cluster` that is restricted to one allocation.
//!
//! A handle must never access memory that belongs to another allocation. Each request carries the
//! allocation's generation, a number that is never reused, and the server rejects it once the
//! allocation is gone. That leaves two cases for the client to cover:
//!
//! - **New memory.** A server that lags behind the metadata log hasn't zeroed the allocation yet,
//!   so the memory still holds the previous owner's bytes. Before a handle first uses a server, it
//!   therefore sends an AWAIT request, which returns once the server has applied the log entry.
//! - **Direct reads.** A read from a local server's shared memory segment bypasses the server.
//!   Instead, we check the segment's `ended` word after copying the bytes. The server changes this
//!   word before it hands any memory to a new owner.
//!
//! For example, a handle copies 8 bytes and then finds `ended` = 41. It sends an empty read, which
//! the server accepts. This proves that the allocation still existed after the copy, so the handle
//! remembers 41, and later reads that find 41 need no request. When some other allocation is freed,
//! the next read finds 57 and has to send one more empty read.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use mcomp_wire::meta::Allocation;

/// The key and value of the label that marks an allocation as immutable. Handles for such an
/// allocation reject writes and writable mappings.
///
/// Write the contents first, and then attach the label with
/// [`Session::publish`](crate::Session::publish). Writes through plain addresses are not checked.
pub const IMMUTABLE: (&str, &str) = ("access", "immutable");

/// Whether an allocation has the label [`IMMUTABLE`].
pub(crate) fn is_immutable(allocation: &Allocation) -> bool {
    allocation
        .labels
        .iter()
        .any(|(key, value)| (key.as_str(), value.as_str()) == IMMUTABLE)
}

/// The initial value of [`Part::confirmed`], before the server has confirmed for the first time
/// that the allocation exists.
const UNCONFIRMED: u64 = u64::MAX;

/// The state of an open allocation, shared by all clones of the `Cluster` that accesses it.
#[derive(Debug)]
pub(crate) struct Handle {
    allocation: Allocation,
    is_immutable: bool,
    /// Whether every server has zeroed its part of the allocation. Once this is set, calls skip the
    /// per-server checks.
    is_ready: AtomicBool,
    first_server: u32,
    parts: Box<[Part]>,
    /// A direct-mapped cache of the offsets at which we have created a [`Barrier`](crate::Barrier).
    /// Relaxed is enough, because a miss costs only an extra request.
    barriers: [AtomicU64; 8],
}

/// What we know about the allocation's memory on one server.
#[derive(Debug)]
struct Part {
    /// Whether the server has zeroed the memory. We use Release and Acquire so that a thread which
    /// reads a local server's shared memory directly sees the zeros.
    is_ready: AtomicBool,
    /// Caches the server's last confirmation that our allocation still exists. The server's shared
    /// memory has a word, `ended`, that changes before any memory gets a new owner. We store the
    /// value that `ended` had when we asked, and needn't ask again until it changes.
    ///
    /// Relaxed is enough, because a stale value costs only an extra request.
    confirmed: AtomicU64,
}

impl Handle {
    /// Creates the state for a newly opened allocation. `k` is the number of bytes per server.
    pub(crate) fn new(allocation: Allocation, k: u64) -> Handle {
        let servers = allocation.servers(k);
        let is_ready = allocation.ready_at == 0;
        // An allocation that is split over several servers can skip some server IDs. We mark the
        // skipped servers as ready, so that no call waits for them.
        let is_ready_on = |server| is_ready || servers.binary_search(&server).is_err();
        let part = |server| Part {
            is_ready: is_ready_on(server).into(),
            confirmed: UNCONFIRMED.into(),
        };
        let first_server = servers[0];
        let last_server = servers[servers.len() - 1];
        let is_immutable = is_immutable(&allocation);
        Handle {
            is_immutable,
            allocation,
            is_ready: is_ready.into(),
            first_server,
            parts: (first_server..=last_server).map(part).collect(),
            barriers: std::array::from_fn(|_| u64::MAX.into()),
        }
    }

    pub(crate) fn allocation(&self) -> &Allocation {
        &self.allocation
    }

    /// Whether the allocation has the label [`IMMUTABLE`].
    #[inline]
    pub(crate) fn is_immutable(&self) -> bool {
        self.is_immutable
    }

    pub(crate) fn has_barrier_at(&self, offset: u64) -> bool {
        self.barrier_slot(offset).load(Relaxed) == offset
    }

    pub(crate) fn remember_barrier_at(&self, offset: u64) {
        self.barrier_slot(offset).store(offset, Relaxed);
    }

    fn barrier_slot(&self, offset: u64) -> &AtomicU64 {
        &self.barriers[(offset / 8) as usize % self.barriers.len()]
    }

    /// Whether all servers have zeroed their part of the allocation.
    #[inline]
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Acquire)
    }

    pub(crate) fn is_ready_on(&self, server: u32) -> bool {
        self.part(server).is_ready.load(Acquire)
    }

    pub(crate) fn set_ready_on(&self, server: u32) {
        self.part(server).is_ready.store(true, Release);
        if self.parts.iter().all(|part| part.is_ready.load(Acquire)) {
            self.is_ready.store(true, Release);
        }
    }

    /// Whether the bytes that we copied directly from `server`'s shared memory are known to belong
    /// to this allocation. `ended` is the word in that memory which changes whenever any memory
    /// gets a new owner, and it must have been loaded *after* the copy.
    #[inline]
    pub(crate) fn is_confirmed(&self, server: u32, ended: u64) -> bool {
        self.part(server).confirmed.load(Relaxed) == ended
    }

    /// Records that the server has confirmed that the allocation still exists. `ended` is the word
    /// in the server's shared memory which changes whenever any memory gets a new owner, and it
    /// must have been loaded *before* we asked for the confirmation.
    pub(crate) fn set_confirmed(&self, server: u32, ended: u64) {
        self.part(server).confirmed.store(ended, Relaxed);
    }

    #[inline]
    fn part(&self, server: u32) -> &Part {
        &self.parts[server.wrapping_sub(self.first_server) as usize]
    }
}
