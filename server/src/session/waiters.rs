//! Connections that sleep until a word meets their condition.
//!
//! A change wakes only the connections whose condition it meets, so a barrier of n parties costs n
//! wakes. A wake is only a hint: the connection then reads the word as a client would.
//!
//! No wake is lost. A waiter registers and then reads, and a writer writes and then looks for
//! waiters. Both have a fence between their steps, so at least one sees the other.
//!
//! A connection waits for one address at a time. So the limits of connections, in total and for
//! each origin, also bound this table.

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

/// Number of counts among which the blocks are distributed.
const BUCKETS: usize = 1024;

/// An address, and the id of the connection that waits for it.
type Key = (u64, u64);

/// Waiting connections of a server.
///
/// The counts keep the lock away from writers of other words. Relaxed: the fences order them.
#[derive(Debug)]
pub(crate) struct Waiters {
    /// Dropping the sender of a connection wakes it. A leaf lock.
    sleeping: Mutex<BTreeMap<Key, (Until, Sender<Infallible>)>>,
    /// Number of all [`Waiter`]s.
    total: AtomicU32,
    /// Number of [`Waiter`]s for the blocks of each bucket.
    buckets: Box<[AtomicU32]>,
}

/// Entry of one connection in [`Waiters`].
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
    /// Adds a connection. It gets each later wake, also one that arrives before it sleeps.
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

    /// Whether a connection may have missed the changes that this thread has made.
    #[inline]
    pub(crate) fn has_any(&self) -> bool {
        fence(SeqCst);
        self.total.load(Relaxed) > 0
    }

    /// Wakes the connections whose words are among the `changed` addresses and meet their
    /// conditions. It follows [`Waiters::has_any`]. A word that `peek` cannot read wakes all its
    /// connections.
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

    /// Wakes the connections that wait for `addr`, and returns whether there were any.
    pub(crate) fn notify(&self, addr: u64) -> bool {
        self.wake_if(addr, |_| true)
    }

    /// Wakes all connections.
    pub(crate) fn notify_all(&self) {
        self.sleeping.lock().clear();
    }

    fn wake_if(&self, addr: u64, is_due: impl Fn(Until) -> bool) -> bool {
        let keys = (addr, 0)..=(addr, u64::MAX);
        // The senders are dropped without the lock, because the woken threads take it.
        let woken: Vec<_> = self
            .sleeping
            .lock()
            .extract_if(keys, |_, (until, _)| is_due(*until))
            .collect();
        !woken.is_empty()
    }

    /// The lowest of these addresses for which a connection waits.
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
    /// Sleeps until a wake arrives, at most for `timeout`.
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
