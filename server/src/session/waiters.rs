//! Tracks the connections that are sleeping until a 64-bit word of memory meets some condition.
//!
//! A write wakes only the connections whose condition is now met, so a barrier with n parties costs
//! n wake-ups. A wake-up is only a hint, after which the connection reads the word like any client.
//!
//! No wake-up is lost. A waiter registers and then reads the word, while a writer writes the word
//! and then looks for waiters. Both have a SeqCst fence between the two steps, so at least one sees
//! the other.
//!
//! A connection waits on one address at a time, so the connection limits also bound the size of
//! this table.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU32, fence};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::control::Until;
use parking_lot::Mutex;

/// The number of hash buckets in which we count waiters by block.
const BUCKETS: usize = 1024;

/// A word's address, and the ID of a connection that is waiting on it.
type Key = (u64, u64);

/// The connections that are waiting on words in this server's memory.
///
/// The counters let most writers see that nobody is waiting on their blocks without acquiring the
/// lock. They are Relaxed, because explicit fences provide the ordering.
#[derive(Debug)]
pub(crate) struct Waiters {
    /// Each waiter's condition, and a channel sender that wakes the waiter when dropped. No other
    /// lock is acquired while this one is held.
    sleeping: Mutex<BTreeMap<Key, (Until, Sender<Infallible>)>>,
    /// The total number of [`Waiter`]s.
    total: AtomicU32,
    /// The number of [`Waiter`]s per hash bucket. A word's bucket depends on its block.
    buckets: Box<[AtomicU32]>,
}

/// One connection's registration in [`Waiters`]. Dropping it unregisters the connection.
pub(crate) struct Waiter<'a> {
    waiters: &'a Waiters,
    key: Key,
    notified: Receiver<Infallible>,
}

impl Default for Waiters {
    fn default() -> Waiters {
        let buckets = (0..BUCKETS).map(|_| AtomicU32::new(0)).collect();
        Waiters {
            sleeping: Mutex::default(),
            total: AtomicU32::new(0),
            buckets,
        }
    }
}

impl Waiters {
    /// Registers a connection as waiting on the word at `addr`. It receives any later wake-up, even
    /// one that arrives before it goes to sleep.
    pub(crate) fn register(&self, addr: u64, until: Until, connection: u64) -> Waiter<'_> {
        let key = (addr, connection);
        let (sender, notified) = channel();
        self.sleeping.lock().insert(key, (until, sender));
        self.total.fetch_add(1, Relaxed);
        self.bucket(addr).fetch_add(1, Relaxed);
        fence(SeqCst);
        Waiter {
            waiters: self,
            key,
            notified,
        }
    }

    /// Whether any connection is waiting. Call this after writing: if it returns false, any
    /// concurrent waiter is guaranteed to see the write when it reads its word.
    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        fence(SeqCst);
        self.total.load(Relaxed) > 0
    }

    /// Wakes the connections that are waiting on a word in `changed` and whose condition is now
    /// met. If `peek` can't read a word, all its waiters are woken. Call [`Waiters::has_any`]
    /// first, because that contains the necessary memory fence.
    pub(crate) fn wake(&self, changed: Range<u64>, peek: impl Fn(u64) -> Option<u64>) {
        let mut from = changed.start & !7;
        if !self.may_wait_in(from..changed.end) {
            return;
        }
        while let Some(addr) = self.first_in(from..changed.end) {
            let value = peek(addr);
            self.wake_if(addr, |until| {
                value.is_none_or(|value| until.is_met_by(value))
            });
            from = addr.saturating_add(8);
        }
    }

    /// Wakes all connections that are waiting on `addr`, regardless of their conditions. Returns
    /// whether there were any.
    pub(crate) fn notify(&self, addr: u64) -> bool {
        self.wake_if(addr, |_| true)
    }

    /// Wakes all waiting connections.
    pub(crate) fn notify_all(&self) {
        self.sleeping.lock().clear();
    }

    fn wake_if(&self, addr: u64, is_due: impl Fn(Until) -> bool) -> bool {
        let keys = (addr, 0)..=(addr, u64::MAX);
        // Collect the senders so that they are dropped after unlocking. Dropping one wakes its
        // thread, which immediately needs the lock.
        let woken: Vec<_> = self
            .sleeping
            .lock()
            .extract_if(keys, |_, (until, _)| is_due(*until))
            .collect();
        !woken.is_empty()
    }

    /// Returns the lowest address in `addrs` that a connection is waiting on.
    fn first_in(&self, addrs: Range<u64>) -> Option<u64> {
        let first = self
            .sleeping
            .lock()
            .range((addrs.start, 0)..)
            .next()
            .map(|((addr, _), _)| *addr);
        first.filter(|addr| *addr < addrs.end)
    }

    fn may_wait_in(&self, addrs: Range<u64>) -> bool {
        let blocks =
            (addrs.start - addrs.start % BLOCK_SIZE..addrs.end).step_by(BLOCK_SIZE as usize);
        blocks
            .take(BUCKETS)
            .any(|addr| self.bucket(addr).load(Relaxed) > 0)
    }

    fn bucket(&self, addr: u64) -> &AtomicU32 {
        &self.buckets[(addr / BLOCK_SIZE) as usize % BUCKETS]
    }
}

impl Waiter<'_> {
    /// Sleeps until this waiter is woken or `timeout` expires.
    pub(crate) fn sleep(self, timeout: Duration) {
        let Err(_) = self.notified.recv_timeout(timeout);
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.waiters.sleeping.lock().remove(&self.key);
        self.waiters.total.fetch_sub(1, Relaxed);
        self.waiters.bucket(self.key.0).fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::TryRecvError;

    use super::*;

    #[test]
    fn a_change_wakes_the_waiters_whose_condition_it_meets() {
        let waiters = Waiters::default();
        let waits = [
            (4096, Until::Differs(0)),
            (4096, Until::AtLeast(2)),
            (4104, Until::Differs(0)),
        ];
        let all: Vec<_> = waits
            .iter()
            .zip(0..)
            .map(|(&(addr, until), id)| waiters.register(addr, until, id))
            .collect();
        let is_woken =
            |waiter: &Waiter<'_>| waiter.notified.try_recv() == Err(TryRecvError::Disconnected);
        for (changed, value, woken) in [
            (0..4096, Some(9), [false, false, false]),
            (4103..4104, Some(1), [true, false, false]),
            (4000..4104, Some(2), [true, true, false]),
            (0..u64::MAX, None, [true, true, true]),
        ] {
            waiters.wake(changed, |_| value);
            assert_eq!(all.iter().map(is_woken).collect::<Vec<_>>(), woken);
        }
        drop(all);
        assert!(!waiters.has_any() && !waiters.may_wait_in(0..u64::MAX));
    }
}
