//! Idle connections that a thread finds again without the pool's lock.
//!
//! Each slot holds at most one connection. Taking and putting are one pointer swap each. Each
//! thread has a preferred slot, so threads that share a cluster rarely access the same cache line.
//!
//! Leaves out whether a connection may be cached: the pool decides that.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam_utils::CachePadded;
use crossbeam_utils::atomic::AtomicCell;

use crate::transport::connection::SessionConnection;

/// Maximum number of slots of one pool: 8 KiB of padded pointers.
const MAX_SLOTS: usize = 64;

/// A connection and the reconnect epoch in which it was opened.
///
/// The connection keeps its box for life, so that checkout and return do not allocate.
#[derive(Debug)]
pub(super) struct IdleConnection {
    pub(super) reconnect_epoch: u32,
    pub(super) connection: SessionConnection,
}

type ConnectionSlot = AtomicCell<Option<Box<IdleConnection>>>;

/// The slots of one pool. Their number is a power of two.
pub(super) struct ThreadCache(Box<[CachePadded<ConnectionSlot>]>);

impl ThreadCache {
    /// Creates about one slot for each connection, up to a maximum.
    pub(super) fn new(connections: usize) -> ThreadCache {
        let count = connections.min(MAX_SLOTS).next_power_of_two();
        ThreadCache((0..count).map(|_| CachePadded::default()).collect())
    }

    /// Takes the connection in this thread's slot.
    pub(super) fn take(&self) -> Option<Box<IdleConnection>> {
        self.0[self.own_slot()].take()
    }

    /// Puts a connection into this thread's slot, and returns the one that was there.
    pub(super) fn put(&self, idle: Box<IdleConnection>) -> Option<Box<IdleConnection>> {
        self.0[self.own_slot()].swap(Some(idle))
    }

    /// Takes a connection from any slot, starting with this thread's.
    pub(super) fn take_any(&self) -> Option<Box<IdleConnection>> {
        let (before, after) = self.0.split_at(self.own_slot());
        after.iter().chain(before).find_map(|slot| slot.take())
    }

    /// Takes the connections from all slots.
    pub(super) fn take_all(&self) -> impl Iterator<Item = Box<IdleConnection>> {
        self.0.iter().filter_map(|slot| slot.take())
    }

    /// Index of this thread's slot. Threads are spread over the slots in the order of their first
    /// access.
    fn own_slot(&self) -> usize {
        // Relaxed: the number only spreads the threads.
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static OWN: usize = NEXT.fetch_add(1, Ordering::Relaxed));
        OWN.with(|own| own & (self.0.len() - 1))
    }
}

impl fmt::Debug for ThreadCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The contents cannot be read without taking them out.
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
