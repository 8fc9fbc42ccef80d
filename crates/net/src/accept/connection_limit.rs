//! Connection limits: one for the process, and one for each origin.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::{PeerOrigin, Phase, Watchdog};

/// Time for which an origin evicts no connection after it has found none. The search visits all
/// connections, so a flood would otherwise delay the peers behind it in the queue.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// Counts open connections, and limits them.
#[derive(Debug)]
pub struct ConnectionLimiter {
    max: usize,
    max_per_origin: usize,
    /// Guards the counts. Taken last, and held for a map operation.
    open: Mutex<PermitCounts>,
    /// Signalled when a permit is returned.
    freed: Condvar,
    /// Guards the start of an interval, and the origins that have found no room in it. Taken before
    /// the lock of the watchdog.
    without_room: Mutex<(Instant, HashSet<PeerOrigin>)>,
}

/// Invariant: `all` is the sum of `by_origin`, which has no zeros.
#[derive(Debug, Default)]
struct PermitCounts {
    all: usize,
    by_origin: HashMap<PeerOrigin, usize>,
}

/// The right to one connection. Dropping it returns it.
#[derive(Debug)]
pub struct ConnectionPermit {
    origin: PeerOrigin,
    limiter: Arc<ConnectionLimiter>,
}

/// The limit that a connection would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitReached {
    /// The limit of the process.
    All {
        /// The limit.
        max: usize,
    },
    /// The limit of one origin.
    OfOne {
        /// The origin.
        origin: PeerOrigin,
        /// The limit.
        max: usize,
    },
}

impl ConnectionLimiter {
    /// Allows `max` connections, and `max_per_origin` from each origin.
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

    /// Takes a permit for a connection from `origin`.
    pub fn take(
        self: &Arc<ConnectionLimiter>,
        origin: PeerOrigin,
    ) -> Result<ConnectionPermit, LimitReached> {
        self.take_within(self.max, origin)
    }

    fn take_within(
        self: &Arc<ConnectionLimiter>,
        max: usize,
        origin: PeerOrigin,
    ) -> Result<ConnectionPermit, LimitReached> {
        let mut open = self.open.lock();
        if open.all >= max {
            return Err(LimitReached::All { max: self.max });
        }
        let of_origin = open.by_origin.get(&origin).copied().unwrap_or(0);
        if of_origin >= self.max_per_origin {
            return Err(LimitReached::OfOne {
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

    /// Like [`ConnectionLimiter::take`]. If the limit of the process is reached, the origin with
    /// most connections in the handshake loses its oldest one. The count exceeds the limit until
    /// that one has returned its permit, because the calling thread may have to close it.
    pub fn take_or_evict(
        self: &Arc<ConnectionLimiter>,
        origin: PeerOrigin,
        watchdog: &Watchdog,
    ) -> Result<ConnectionPermit, LimitReached> {
        let taken = self.take(origin);
        if !matches!(taken, Err(LimitReached::All { .. })) || !self.make_room(origin, watchdog) {
            return taken;
        }
        self.take_within(usize::MAX, origin)
    }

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

    /// Limit of the process.
    pub fn max(&self) -> usize {
        self.max
    }

    /// Waits until all permits are returned. False if some are still in use after `timeout`.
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
        assert_eq!(
            limiter.take(address("::ffff:192.0.2.1")).unwrap_err(),
            LimitReached::OfOne {
                origin: one,
                max: 2
            }
        );
        held.push(limiter.take(PeerOrigin::User(7)).unwrap());
        assert_eq!(
            limiter.take(PeerOrigin::User(8)).unwrap_err(),
            LimitReached::All { max: 3 }
        );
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
