//! Limits the number of open connections, both in total and per origin (the peer's network address
//! or local user).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::{AcceptError, PeerOrigin, Phase, Watchdog};

/// After a failed search for a connection to evict, new connections from the same origin skip the
/// search for up to this long. The search scans all connections, so a flood would otherwise delay
/// the other peers in the accept queue.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// Counts open connections and enforces the total and per-origin limits.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max: usize,
    max_per_origin: usize,
    /// The number of open connections. No other lock is acquired while this one is held.
    open: Mutex<PermitCounts>,
    /// Signalled when a permit is returned.
    freed: Condvar,
    /// The start of the current [`SEARCH_INTERVAL`], and the origins for which we have found no
    /// connection to evict since then. Lock order: acquire this before the watchdog's lock.
    without_room: Mutex<(Instant, HashSet<PeerOrigin>)>,
}

/// Invariant: `all` is the sum of the counts in `by_origin`, and none of those counts is zero.
#[derive(Debug, Default)]
struct PermitCounts {
    all: usize,
    by_origin: HashMap<PeerOrigin, usize>,
}

/// Counts one connection toward the limits until the permit is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    origin: PeerOrigin,
    limiter: Arc<ConnectionLimiter>,
}

impl ConnectionLimiter {
    /// Creates a limiter that allows `max` connections in total and `max_per_origin` from each
    /// origin.
    pub fn new(max: usize, max_per_origin: usize) -> Arc<ConnectionLimiter> {
        let without_room = Mutex::new((Instant::now(), HashSet::new()));
        Arc::new(ConnectionLimiter {
            max,
            max_per_origin,
            open: Mutex::default(),
            freed: Condvar::new(),
            without_room,
        })
    }

    /// Acquires a permit for a connection from `origin`, or fails if that would exceed a limit.
    pub fn take(
        self: &Arc<ConnectionLimiter>,
        origin: PeerOrigin,
    ) -> Result<ConnectionPermit, AcceptError> {
        self.take_within(self.max, origin)
    }

    fn take_within(
        self: &Arc<ConnectionLimiter>,
        max: usize,
        origin: PeerOrigin,
    ) -> Result<ConnectionPermit, AcceptError> {
        let mut open = self.open.lock();
        if open.all >= max {
            return Err(AcceptError::Full { max: self.max });
        }
        let of_origin = open.by_origin.get(&origin).copied().unwrap_or(0);
        if of_origin >= self.max_per_origin {
            return Err(AcceptError::FullForOrigin {
                origin,
                max: self.max_per_origin,
            });
        }
        open.by_origin.insert(origin, of_origin + 1);
        open.all += 1;
        Ok(ConnectionPermit {
            origin,
            limiter: Arc::clone(self),
        })
    }

    /// Like [`ConnectionLimiter::take`], but if the total limit has been reached, tries to evict a
    /// connection that is still in its handshake. [`Watchdog::make_room`] chooses the victim.
    ///
    /// We don't wait for the victim to release its permit, because the calling thread may be the
    /// one that has to drop it. The number of connections can therefore briefly exceed the limit.
    pub fn take_or_evict(
        self: &Arc<ConnectionLimiter>,
        origin: PeerOrigin,
        watchdog: &Watchdog,
    ) -> Result<ConnectionPermit, AcceptError> {
        let taken = self.take(origin);
        if !matches!(taken, Err(AcceptError::Full { .. })) || !self.make_room(origin, watchdog) {
            return taken;
        }
        self.take_within(usize::MAX, origin)
    }

    /// Tries to evict a connection in its handshake to make room for one from `origin`, unless a
    /// recent attempt for this origin has failed. Returns whether a connection was evicted.
    fn make_room(&self, origin: PeerOrigin, watchdog: &Watchdog) -> bool {
        let (since, origins) = &mut *self.without_room.lock();
        if since.elapsed() >= SEARCH_INTERVAL {
            *since = Instant::now();
            origins.clear();
        }
        let has_room = !origins.contains(&origin) && watchdog.make_room(Phase::Handshake, origin);
        if !has_room {
            origins.insert(origin);
        }
        has_room
    }

    /// Number of permits in use.
    pub fn count(&self) -> usize {
        self.open.lock().all
    }

    /// Returns the limit on the total number of connections.
    pub fn max(&self) -> usize {
        self.max
    }

    /// Waits until all permits have been released. Returns false if some are still held after
    /// `timeout`.
    pub fn wait_until_none(&self, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        let mut open = self.open.lock();
        while open.all > 0 {
            if self.freed.wait_until(&mut open, deadline).timed_out() {
                return open.all == 0;
            }
        }
        true
    }
}

impl ConnectionPermit {
    /// Returns where the connection comes from.
    pub fn origin(&self) -> PeerOrigin {
        self.origin
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut open = self.limiter.open.lock();
        open.all -= 1;
        if let Some(of_origin) = open.by_origin.get_mut(&self.origin) {
            *of_origin -= 1;
            if *of_origin == 0 {
                open.by_origin.remove(&self.origin);
            }
        }
        drop(open);
        self.limiter.freed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> PeerOrigin {
        PeerOrigin::address(text.parse().unwrap())
    }

    #[test]
    fn each_origin_and_the_process_have_a_limit() {
        let limiter = ConnectionLimiter::new(3, 2);
        let one = address("192.0.2.1");
        let mut held: Vec<ConnectionPermit> = (0..2).map(|_| limiter.take(one).unwrap()).collect();
        assert!(matches!(
            limiter.take(address("::ffff:192.0.2.1")).unwrap_err(),
            AcceptError::FullForOrigin { origin, max: 2 } if origin == one
        ));
        held.push(limiter.take(PeerOrigin::User(7)).unwrap());
        assert!(matches!(
            limiter.take(PeerOrigin::User(8)).unwrap_err(),
            AcceptError::Full { max: 3 }
        ));
        held.remove(0);
        held.push(limiter.take(one).unwrap());
        assert_eq!(limiter.count(), 3);
        assert!(!limiter.wait_until_none(Duration::ZERO));
        held.clear();
        assert!(limiter.wait_until_none(Duration::ZERO));
        assert!(
            limiter.open.lock().by_origin.is_empty(),
            "origins without connections are removed"
        );
    }
}
