//! Send buffers, and the server-wide memory budget for large connection buffers.
//!
//! Every connection gets small buffers for free: 16 KiB for receiving and [`SMALL`] for sending.
//! The connection limit bounds their total, and also that of the replies cached by connected
//! sessions (128 replies each, with at most 64 KiB of large bodies). Disconnected sessions have
//! their own limit (`reply_cache`). For larger frames, a connection must reserve memory from the
//! budget before allocating it. If the budget is exhausted, the request is rejected and the client
//! retries.
//!
//! A connection reserves separately for its receive and send buffers, at most one frame's worth for
//! each. It can also reserve up to four frames for pipelined writes to replicated memory, or one
//! for a staging buffer. An encrypted connection also reserves its buffer for received ciphertext.
//! (Unsent ciphertext isn't counted: it is at most 128 KiB, and exists only during a write.) Once
//! half of the budget is in use, connections free their large buffers after every reply, and no new
//! staging buffers are granted. Idle connections therefore hold at most half of the budget.
//!
//! For fairness, the connections from one *origin* (an IP address or a local user) can reserve at
//! most [`GREED`] times as much as remains free (Choudhury and Hahne, *Dynamic queue length
//! thresholds*, 1998). There is always room for another origin, and greedy origins converge on
//! equal shares.

use std::collections::HashMap;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::sync::{Arc, Weak};

use mcomp_net::PeerOrigin;
use mcomp_wire::{HEADER_LEN, limits};
use parking_lot::Mutex;

/// Queued replies are sent once they reach this size, even if more requests are waiting.
pub(crate) const FLUSH_BYTES: usize = 64 << 10;

/// The send buffer size that needs no reservation from the budget. It fits `FLUSH_BYTES` of queued
/// replies, plus one more reply of that size.
pub(crate) const SMALL: usize = 2 * FLUSH_BYTES;

/// The minimum capacity of an allocated send buffer.
const MIN: usize = 4 << 10;

/// The maximum capacity that a send buffer needs. A reply is only appended while fewer than
/// `FLUSH_BYTES` are queued.
const MAX: usize = FLUSH_BYTES + HEADER_LEN + limits::MAX_BODY;

/// The CPU's page size in bytes.
const PAGE: usize = 4 << 10;

/// A connection's queued replies. Call [`SendBuffer::make_room`] before appending a frame, so that
/// the vector's growth is charged to the server's buffer budget.
///
/// `share` reserves all capacity beyond [`SMALL`]. The exception is that we append control replies
/// and error replies even if the budget is exhausted.
#[derive(Debug)]
pub(crate) struct SendBuffer {
    pub(crate) bytes: Vec<u8>,
    share: BudgetShare,
}

impl SendBuffer {
    pub(crate) fn new(share: BudgetShare) -> SendBuffer {
        SendBuffer {
            bytes: Vec::new(),
            share,
        }
    }

    /// Makes room for a frame with a body of `body` bytes. Returns false if the server's buffer
    /// budget is exhausted.
    #[inline]
    pub(crate) fn make_room(&mut self, body: usize) -> bool {
        let needed = self.bytes.len() + HEADER_LEN + body;
        needed <= self.bytes.capacity() || self.grow(needed)
    }

    /// Grows the buffer to a power of two, so that a burst of replies causes few reallocations.
    /// Returns false if the server's buffer budget is exhausted.
    #[cold]
    fn grow(&mut self, needed: usize) -> bool {
        let planned = needed.next_power_of_two().clamp(MIN, MAX).max(needed);
        let has_budget = self.share.grow_to(planned.saturating_sub(SMALL));
        if has_budget {
            self.bytes.reserve_exact(planned - self.bytes.len());
            // Reallocate while the buffer starts at an address that is slow to copy from. Keep the
            // rejected buffers until the end, so that the allocator can't return the same address
            // again.
            let mut rejected = Vec::new();
            while is_slow_to_copy(&self.bytes) {
                let mut other = Vec::with_capacity(planned);
                other.extend_from_slice(&self.bytes);
                rejected.push(std::mem::replace(&mut self.bytes, other));
            }
        }
        has_budget
    }

    /// Frees the buffer if it is large and empty, and returns its reservation to the budget.
    pub(crate) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > SMALL {
            self.bytes = Vec::new();
            self.share.shrink_to(0);
        }
    }
}

/// Whether a buffer starts in the last 31 bytes of a page, which makes sending slow. The kernel
/// usually copies sent bytes to the start of a page, and some CPUs, including AMD Zen 3, copy much
/// more slowly between such addresses. Sending 64 KiB took 87 µs instead of 46 µs.
fn is_slow_to_copy(bytes: &[u8]) -> bool {
    bytes.as_ptr().addr() % PAGE > PAGE - 32
}

/// The connections from one IP address or local user can reserve at most this many times as much of
/// the budget as remains free.
const GREED: isize = 7;

/// Limits the total memory that all of a server's connections use for large buffers.
#[derive(Debug)]
pub(crate) struct Budget {
    total: isize,
    /// The number of unreserved bytes. This can go negative, because messages from other servers
    /// are accepted even when the budget is exhausted. Relaxed, because it guards no other data.
    left: AtomicIsize,
    /// The bytes reserved by each IP address or local user. Locked only when a connection opens,
    /// and no other lock is acquired meanwhile.
    origins: Mutex<HashMap<PeerOrigin, Weak<AtomicIsize>>>,
}

/// One connection's reservation from the server's buffer budget. Dropping it returns the bytes to
/// the budget.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    budget: Arc<Budget>,
    /// The bytes reserved by all connections from the same IP address or local user. Relaxed,
    /// because it guards no other data.
    of_origin: Arc<AtomicIsize>,
    bytes: isize,
}

impl Budget {
    pub(crate) fn new(total: usize) -> Arc<Budget> {
        let total = isize::try_from(total).unwrap_or(isize::MAX);
        Arc::new(Budget {
            total,
            left: AtomicIsize::new(total),
            origins: Mutex::default(),
        })
    }

    /// Whether more than half of the budget is reserved. If so, connections free their large
    /// buffers as soon as they are done with them.
    pub(crate) fn is_running_low(&self) -> bool {
        !self.has_spare(0)
    }

    /// Whether at least half of the budget would still be free after reserving `bytes` more. Only
    /// then do we let idle connections keep such memory.
    pub(crate) fn has_spare(&self, bytes: usize) -> bool {
        self.left.load(Ordering::Relaxed) - bytes as isize >= self.total / 2
    }

    /// Returns the number of reserved bytes.
    pub(crate) fn taken(&self) -> usize {
        (self.total - self.left.load(Ordering::Relaxed)) as usize
    }

    /// Creates an empty reservation for a connection from `origin`.
    pub(crate) fn share(self: &Arc<Budget>, origin: PeerOrigin) -> BudgetShare {
        let mut origins = self.origins.lock();
        let known = origins.get(&origin).and_then(Weak::upgrade);
        let of_origin = known.unwrap_or_else(|| {
            if origins.len() == origins.capacity() {
                origins.retain(|_, bytes| bytes.strong_count() > 0);
            }
            let bytes = Arc::default();
            origins.insert(origin, Arc::downgrade(&bytes));
            bytes
        });
        BudgetShare {
            budget: Arc::clone(self),
            of_origin,
            bytes: 0,
        }
    }
}

impl BudgetShare {
    /// Creates an empty reservation for another buffer of the same connection.
    pub(crate) fn another(&self) -> BudgetShare {
        BudgetShare {
            budget: Arc::clone(&self.budget),
            of_origin: Arc::clone(&self.of_origin),
            bytes: 0,
        }
    }

    /// Grows the reservation to at least `bytes`. Returns false and reserves nothing if that would
    /// exceed the budget, or this peer's fair share of it.
    pub(crate) fn grow_to(&mut self, bytes: usize) -> bool {
        let more = bytes as isize - self.bytes;
        if more <= 0 {
            return true;
        }
        let of_origin = self.of_origin.fetch_add(more, Ordering::Relaxed) + more;
        let after =
            |left: isize| Some(left - more).filter(|left| of_origin <= left.saturating_mul(GREED));
        let taken = self
            .budget
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, after)
            .is_ok();
        if taken {
            self.bytes += more;
        } else {
            self.of_origin.fetch_sub(more, Ordering::Relaxed);
        }
        taken
    }

    /// Grows the reservation to at least `bytes`, even if that overdraws the budget. We use this
    /// for messages from other servers, which clients must not be able to starve.
    pub(crate) fn force_to(&mut self, bytes: usize) {
        let more = (bytes as isize - self.bytes).max(0);
        self.of_origin.fetch_add(more, Ordering::Relaxed);
        self.budget.left.fetch_sub(more, Ordering::Relaxed);
        self.bytes += more;
    }

    /// Shrinks the reservation to at most `bytes`, and returns the excess to the budget.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        let less = (self.bytes - bytes as isize).max(0);
        self.of_origin.fetch_sub(less, Ordering::Relaxed);
        self.budget.left.fetch_add(less, Ordering::Relaxed);
        self.bytes -= less;
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: PeerOrigin = PeerOrigin::User(1);

    #[test]
    fn growth_is_planned_and_reserved() {
        let budget = Budget::new(4 << 20);
        let mut out = SendBuffer::new(budget.share(ORIGIN));
        for body in [
            0,
            5_000,
            60_000,
            3,
            limits::MAX_PAYLOAD,
            limits::MAX_BODY,
            70_000,
        ] {
            assert!(out.make_room(body));
            let room = out.bytes.capacity();
            out.bytes.resize(out.bytes.len() + HEADER_LEN + body, 0);
            assert_eq!(out.bytes.capacity(), room, "it grew by itself for {body}");
            assert_eq!(budget.taken(), room.saturating_sub(SMALL));
            if out.bytes.len() >= FLUSH_BYTES {
                out.bytes.clear();
            }
        }
        out.shrink();
        assert_eq!((out.bytes.capacity(), budget.taken()), (0, 0));
    }

    #[test]
    fn no_buffer_begins_where_sending_is_slow() {
        let budget = Budget::new(4 << 20);
        // The small allocation between two buffers shifts the next one a little.
        let buffers: Vec<_> = (0..600)
            .map(|_| {
                let mut out = SendBuffer::new(budget.share(ORIGIN));
                out.make_room(MIN / 2);
                let is_slow_to_copy = is_slow_to_copy(&out.bytes);
                (out, Vec::<u8>::with_capacity(8), is_slow_to_copy)
            })
            .collect();
        assert_eq!(
            buffers
                .iter()
                .filter(|(.., is_slow_to_copy)| *is_slow_to_copy)
                .count(),
            0
        );
    }

    #[test]
    fn without_a_budget_a_buffer_stays_small() {
        let mut out = SendBuffer::new(Budget::new(0).share(ORIGIN));
        out.bytes.resize(FLUSH_BYTES - 1, 0);
        assert!(!out.make_room(limits::MAX_PAYLOAD));
        assert!(out.make_room(SMALL - FLUSH_BYTES - HEADER_LEN));
        assert!(out.bytes.capacity() <= SMALL);
    }

    #[test]
    fn shares_return_their_bytes() {
        let budget = Budget::new(100);
        let mut one = budget.share(ORIGIN);
        let mut two = one.another();
        assert!(one.grow_to(60) && budget.is_running_low() && !budget.has_spare(0));
        assert!(
            !two.grow_to(28) && two.grow_to(27),
            "one eighth remains for others"
        );
        one.shrink_to(10);
        assert!(!budget.is_running_low() && budget.has_spare(13) && !budget.has_spare(14));
        two.force_to(200);
        assert!(!one.grow_to(11) && one.grow_to(10));
        drop((one, two));
        assert_eq!(budget.taken(), 0);
    }

    /// The first origin reserves all that it gets before the others arrive.
    #[test]
    fn a_greedy_origin_leaves_room_for_others() {
        let budget = Budget::new(256 << 20);
        let mut shares = [1, 2, 3].map(|user| budget.share(PeerOrigin::User(user)));
        let reserved = shares.each_mut().map(|share| {
            (1..)
                .take_while(|count| share.grow_to(count << 20))
                .last()
                .expect("room for a large buffer")
        });
        assert_eq!(reserved, [224, 28, 3]);
    }
}
