//! Send buffers of connections, and the budget for all large buffers of a server.
//!
//! Each connection may have small buffers without asking: 16 KiB to receive and [`SMALL`] to send.
//! The connection limit bounds these, and also the replies that a session stores (64 KiB of large
//! ones and 128 small ones). Sessions without a connection have a limit of their own
//! (`reply_cache`). What a connection needs beyond that, for large frames, it reserves in the
//! budget before it allocates. If the budget is used up, the server rejects the request, and the
//! client tries again.
//!
//! Each of the two buffers has a share of its own. A connection reserves at most one frame for each
//! buffer. In addition it may temporarily have four frames for replicated writes in progress, or
//! one for a staging buffer. Once half of the budget is reserved, connections return what they do
//! not need after every reply, and get no staging buffers. So idle connections keep at most that
//! half.
//!
//! The connections of one origin can only reserve [`GREED`] times as much as they leave free
//! (Choudhury and Hahne, *Dynamic queue length thresholds*, 1998). So there is always room for
//! another origin, and many greedy ones get equal parts.

use std::collections::HashMap;
use std::sync::atomic::{AtomicIsize, Ordering};
use std::sync::{Arc, Weak};

use mcomp_net::PeerOrigin;
use mcomp_net::auth::MAC_LEN;
use mcomp_wire::{HEADER_LEN, limits};
use parking_lot::Mutex;

/// Replies are sent once this many bytes have gathered, even if more requests wait.
pub(crate) const FLUSH_BYTES: usize = 64 << 10;

/// Send buffer that every connection may have outside the budget: gathered replies, and one more
/// reply of that length.
pub(crate) const SMALL: usize = 2 * FLUSH_BYTES;

/// Smallest send buffer.
const MIN: usize = 4 << 10;

/// Largest send buffer. A reply is appended only to less than `FLUSH_BYTES`.
const MAX: usize = FLUSH_BYTES + HEADER_LEN + limits::MAX_BODY + MAC_LEN;

/// Bytes in a page of the processor.
const PAGE: usize = 4 << 10;

/// Replies that wait to be sent. A frame is appended after [`SendBuffer::make_room`], so the buffer
/// never grows by itself.
///
/// Invariant: `share` has reserved the capacity above [`SMALL`].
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

    /// Makes room for a frame with a body of `body` bytes. Returns false if the budget is used up.
    #[inline]
    pub(crate) fn make_room(&mut self, body: usize) -> bool {
        let needed = self.bytes.len() + HEADER_LEN + body + MAC_LEN;
        needed <= self.bytes.capacity() || self.grow(needed)
    }

    /// Grows to a power of two, so that a burst of replies causes few allocations.
    #[cold]
    fn grow(&mut self, needed: usize) -> bool {
        let planned = needed.next_power_of_two().clamp(MIN, MAX).max(needed);
        let has_budget = self.share.grow_to(planned.saturating_sub(SMALL));
        if has_budget {
            self.bytes.reserve_exact(planned - self.bytes.len());
            // Rejected buffers are freed only at the end, so that the allocator returns another
            // address each time.
            let mut rejected = Vec::new();
            while begins_badly(&self.bytes) {
                let mut other = Vec::with_capacity(planned);
                other.extend_from_slice(&self.bytes);
                rejected.push(std::mem::replace(&mut self.bytes, other));
            }
        }
        has_budget
    }

    /// Frees a large buffer that is empty.
    pub(crate) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > SMALL {
            self.bytes = Vec::new();
            self.share.shrink_to(0);
        }
    }
}

/// Whether a buffer begins in the last 31 bytes of a page. The kernel usually copies sent bytes to
/// the beginning of a page. From such an address, some processors (AMD Zen 3 among them) take
/// several times as long: 87 µs instead of 46 µs for 64 KiB.
fn begins_badly(bytes: &[u8]) -> bool {
    bytes.as_ptr().addr() % PAGE > PAGE - 32
}

/// Maximum ratio of the bytes that one origin has reserved to those that are free.
const GREED: isize = 7;

/// Budget for the large buffers of all connections.
#[derive(Debug)]
pub(crate) struct Budget {
    total: isize,
    /// Bytes that are not reserved. Negative if messages of other servers need more than there is.
    /// Relaxed everywhere: the count guards no other memory.
    left: AtomicIsize,
    /// Bytes that the connections of each origin have reserved. Taken alone, when a connection
    /// begins.
    origins: Mutex<HashMap<PeerOrigin, Weak<AtomicIsize>>>,
}

/// Bytes reserved in a budget for one connection. They are returned when the share is dropped.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    budget: Arc<Budget>,
    /// Bytes of all connections of this origin. Relaxed, like `left`.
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

    /// Whether more than half of the budget is reserved. Connections then free unneeded buffers at
    /// once.
    pub(crate) fn is_pressed(&self) -> bool {
        !self.has_spare(0)
    }

    /// Whether half of the budget remains free after `bytes` more are reserved. Idle connections
    /// may keep these.
    pub(crate) fn has_spare(&self, bytes: usize) -> bool {
        self.left.load(Ordering::Relaxed) - bytes as isize >= self.total / 2
    }

    /// Reserved bytes.
    pub(crate) fn taken(&self) -> usize {
        (self.total - self.left.load(Ordering::Relaxed)) as usize
    }

    /// Makes an empty share for a connection from `origin`.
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
    /// Makes an empty share for another buffer of the same connection.
    pub(crate) fn another(&self) -> BudgetShare {
        BudgetShare {
            budget: Arc::clone(&self.budget),
            of_origin: Arc::clone(&self.of_origin),
            bytes: 0,
        }
    }

    /// Grows the share to at least `bytes`. Returns false and reserves nothing if the budget has
    /// too little left for this origin.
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
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, after)
            .is_ok();
        if taken {
            self.bytes += more;
        } else {
            self.of_origin.fetch_sub(more, Ordering::Relaxed);
        }
        taken
    }

    /// Grows the share to at least `bytes`, even if the budget has too little left. So messages of
    /// other servers arrive whatever clients do.
    pub(crate) fn force_to(&mut self, bytes: usize) {
        let more = (bytes as isize - self.bytes).max(0);
        self.of_origin.fetch_add(more, Ordering::Relaxed);
        self.budget.left.fetch_sub(more, Ordering::Relaxed);
        self.bytes += more;
    }

    /// Returns all bytes above `bytes` to the budget.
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
                let begins_badly = begins_badly(&out.bytes);
                (out, Vec::<u8>::with_capacity(8), begins_badly)
            })
            .collect();
        assert_eq!(
            buffers
                .iter()
                .filter(|(.., begins_badly)| *begins_badly)
                .count(),
            0
        );
    }

    #[test]
    fn without_a_budget_a_buffer_stays_small() {
        let mut out = SendBuffer::new(Budget::new(0).share(ORIGIN));
        out.bytes.resize(FLUSH_BYTES - 1, 0);
        assert!(!out.make_room(limits::MAX_PAYLOAD));
        assert!(out.make_room(SMALL - FLUSH_BYTES - HEADER_LEN - MAC_LEN));
        assert!(out.bytes.capacity() <= SMALL);
    }

    #[test]
    fn shares_return_their_bytes() {
        let budget = Budget::new(100);
        let mut one = budget.share(ORIGIN);
        let mut two = one.another();
        assert!(one.grow_to(60) && budget.is_pressed() && !budget.has_spare(0));
        assert!(
            !two.grow_to(28) && two.grow_to(27),
            "one eighth remains for others"
        );
        one.shrink_to(10);
        assert!(!budget.is_pressed() && budget.has_spare(13) && !budget.has_spare(14));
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
