//! Connections that sleep until an address is notified.
//!
//! A connection waits for one address at a time. So the limits of connections, in total and for each origin, also bound this
//! table.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;

/// An address, and the id of the connection that waits for it.
type Key = (u64, u64);

/// Waiting connections of a server. Dropping the sender of a connection wakes it.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<BTreeMap<Key, Sender<Infallible>>>);

/// Entry of one connection in [`Waiters`].
pub(crate) struct Waiter<'a> {
    waiters: &'a Waiters,
    key: Key,
    notified: Receiver<Infallible>,
}

impl Waiters {
    /// Adds a connection. It gets each later notification, also one that arrives before it sleeps.
    pub(crate) fn register(&self, addr: u64, connection: u64) -> Waiter<'_> {
        let (key, (sender, notified)) = ((addr, connection), channel());
        self.0.lock().insert(key, sender);
        Waiter { waiters: self, key, notified }
    }

    /// Wakes the connections that wait for `addr`, and returns whether there were any.
    pub(crate) fn notify(&self, addr: u64) -> bool {
        // The senders are dropped without the lock, because the woken threads take it.
        let woken: Vec<_> = self.0.lock().extract_if((addr, 0)..=(addr, u64::MAX), |_, _| true).collect();
        !woken.is_empty()
    }

    /// Wakes all connections.
    pub(crate) fn notify_all(&self) {
        self.0.lock().clear();
    }
}

impl Waiter<'_> {
    /// Sleeps until a notification arrives, at most for `timeout`.
    pub(crate) fn sleep(self, timeout: Duration) {
        let Err(_) = self.notified.recv_timeout(timeout);
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.waiters.0.lock().remove(&self.key);
    }
}
