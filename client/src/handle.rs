//! State of a handle: a cluster whose addresses are offsets in one allocation.
//!
//! Servers check each request of a handle by its generation. Two things remain for the client:
//!
//! - **No request precedes AWAIT.** A server that is late has not zeroed the memory yet, so the
//!   bytes there still belong to the previous owner.
//! - **Reads from a segment** reach no server. The segment has a word, `ended`, that changes before
//!   memory gets another owner.
//!
//! Example: a handle copies 8 bytes, and then finds `ended` = 41. It sends an empty read, which the
//! server accepts. So the allocation existed after the copy, and the handle remembers 41. Later
//! reads that find 41 need no request. Then another allocation is freed, and the next read
//! finds 57. That costs one more empty read.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};

use mcomp_wire::meta::Allocation;

/// Key and value of the label of an allocation whose bytes never change. Its handles reject writes
/// and writable mappings.
///
/// The label comes with [`Session::publish`](crate::Session::publish), after the bytes. Plain
/// addresses are not checked.
pub const IMMUTABLE: (&str, &str) = ("access", "immutable");

/// Whether an allocation has the label [`IMMUTABLE`].
pub(crate) fn is_immutable(allocation: &Allocation) -> bool {
    allocation
        .labels
        .iter()
        .any(|(key, value)| (key.as_str(), value.as_str()) == IMMUTABLE)
}

/// In place of a value of `ended`: no server has confirmed the allocation yet.
const UNCONFIRMED: u64 = u64::MAX;

/// An opened allocation. All clones of a handle share it.
#[derive(Debug)]
pub(crate) struct Handle {
    allocation: Allocation,
    is_immutable: bool,
    /// Whether all parts are ready.
    is_ready: AtomicBool,
    first_server: u32,
    parts: Box<[Part]>,
}

/// The memory of an allocation on one server.
#[derive(Debug)]
struct Part {
    /// Whether the server has zeroed the memory. Release and Acquire, so that reads from the
    /// segment see the zeros.
    is_ready: AtomicBool,
    /// A value of `ended` after which the server has confirmed the allocation. Relaxed: each stored
    /// value stays valid.
    confirmed: AtomicU64,
}

impl Handle {
    /// `k` is the number of bytes on each server.
    pub(crate) fn new(allocation: Allocation, k: u64) -> Handle {
        let servers = allocation.servers(k);
        let is_ready = allocation.ready_at == 0;
        // A split allocation may leave out servers, for which no call waits.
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

    /// Whether the memory is ready on all servers.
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

    /// Whether bytes from the segment of `server` belong to the allocation, if `ended` was loaded
    /// after them.
    #[inline]
    pub(crate) fn is_confirmed(&self, server: u32, ended: u64) -> bool {
        self.part(server).confirmed.load(Relaxed) == ended
    }

    /// Remembers a value of `ended` that was loaded *before* the server has confirmed the
    /// allocation.
    pub(crate) fn set_confirmed(&self, server: u32, ended: u64) {
        self.part(server).confirmed.store(ended, Relaxed);
    }

    #[inline]
    fn part(&self, server: u32) -> &Part {
        &self.parts[server.wrapping_sub(self.first_server) as usize]
    }
}
