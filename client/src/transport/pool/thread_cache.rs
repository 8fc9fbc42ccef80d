//! A lock-free cache of idle connections, which lets a thread reuse the connection from its
//! previous call.
//!
//! Each slot holds at most one connection, and is accessed with a single atomic pointer swap. Each
//! thread has a preferred slot, so threads rarely contend for a cache line. The pool decides
//! whether a connection is allowed to be cached.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_utils::CachePadded;
use crossbeam_utils::atomic::AtomicCell;

use crate::transport::connection::SessionConnection;

/// The maximum number of slots in one pool's cache. With each slot padded to avoid false sharing,
/// this is 8 KiB.
const MAX_SLOTS: usize = 64;

/// A pooled connection, and the reconnect epoch (the number of `Cluster::reconnect` calls) in which
/// it was opened.
///
/// It stays in the same `Box` for its whole life, so checking it out and returning it doesn't
/// allocate.
#[derive(Debug)]
pub(super) struct IdleConnection {
    pub(super) reconnect_epoch: u32,
    pub(super) connection: SessionConnection,
}

type ConnectionSlot = AtomicCell<Option<Box<IdleConnection>>>;

/// One pool's lock-free slots for idle connections. The number of slots is a power of two.
pub(super) struct ThreadCache(Box<[CachePadded<ConnectionSlot>]>);

impl ThreadCache {
    /// Creates a cache with about one slot per connection, up to [`MAX_SLOTS`].
    pub(super) fn new(connections: usize) -> ThreadCache {
        let count = connections.min(MAX_SLOTS).next_power_of_two();
        ThreadCache((0..count).map(|_| CachePadded::default()).collect())
    }

    /// Removes and returns the connection in this thread's slot.
    pub(super) fn take(&self) -> Option<Box<IdleConnection>> {
        self.0[self.own_slot()].take()
    }

    /// Puts a connection into this thread's slot. Threads can share a slot, so this returns the
    /// connection that it displaced, if any.
    pub(super) fn put(&self, idle: Box<IdleConnection>) -> Option<Box<IdleConnection>> {
        self.0[self.own_slot()].swap(Some(idle))
    }

    /// Removes and returns a connection from any slot, trying this thread's slot first.
    pub(super) fn take_any(&self) -> Option<Box<IdleConnection>> {
        let (before, after) = self.0.split_at(self.own_slot());
        after.iter().chain(before).find_map(|slot| slot.take())
    }

    /// Removes the connections from all slots, as the iterator is consumed.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Box<IdleConnection>> {
        self.0.iter().filter_map(|slot| slot.take())
    }

    /// Returns the index of this thread's slot. Slots are assigned round-robin, when a thread first
    /// uses any cache.
    fn own_slot(&self) -> usize {
        // Relaxed is enough, because this counter only spreads threads over the slots.
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static OWN: usize = NEXT.fetch_add(1, Ordering::Relaxed));
        OWN.with(|own| own & (self.0.len() - 1))
    }
}

impl fmt::Debug for ThreadCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // We can't inspect a slot without taking its connection out, so just show the number of
        // slots.
        f.debug_tuple("ThreadCache").field(&self.0.len()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_lock_free() {
        assert!(ConnectionSlot::is_lock_free());
    }

    #[test]
    fn slots_follow_the_number_of_connections() {
        let count = |connections| ThreadCache::new(connections).0.len();
        assert_eq!([1, 2, 3, 64, 65, 100_000].map(count), [1, 2, 4, 64, 64, 64]);
    }

    #[test]
    fn threads_prefer_different_slots() {
        let cache = ThreadCache::new(64);
        let slot_of_new_thread =
            || std::thread::scope(|scope| scope.spawn(|| cache.own_slot()).join().unwrap());
        // Other tests may take numbers in between, so some slots may repeat.
        let mut found: Vec<_> = (0..8).map(|_| slot_of_new_thread()).collect();
        found.dedup();
        assert!(found.len() > 1, "{found:?}");
        assert_eq!(
            cache.own_slot(),
            cache.own_slot(),
            "a thread keeps its slot"
        );
    }
}
