//! Limits the CPU time that strangers can make us spend on TLS handshakes.
//!
//! Replaying a ClientHello costs an attacker almost nothing, but costs us a thread, a key exchange
//! and a signature. Each *origin* (an IP address or a local user) therefore has a token bucket.
//! Starting a handshake takes a token, and a peer that authenticates gets it back. Successful
//! handshakes thus cost nothing, while failed ones are limited to the rate at which the bucket
//! refills. We can't tell them apart in advance, so an origin with an empty bucket is rejected even
//! if it knows the secret.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{AcceptError, PeerOrigin};

/// The capacity of a bucket. This also limits how many handshakes one origin can start at once,
/// so it must be enough for all processes of a large machine to connect at once.
const BURST: u32 = 1024;

/// A bucket gains one token in this time, so an origin that keeps failing uses a few percent of a
/// core.
const REFILL_INTERVAL: Duration = Duration::from_millis(10);

/// The token buckets of one listening process.
#[derive(Debug, Default)]
pub struct HandshakeLimiter {
    /// For each origin, the time at which its bucket will be full again. An origin without an entry
    /// has a full bucket. This is a leaf lock.
    full_at: Mutex<HashMap<PeerOrigin, Instant>>,
}

impl HandshakeLimiter {
    /// Takes a token for a handshake with `origin`, or fails if it has none left.
    pub fn begin(&self, origin: PeerOrigin) -> Result<(), AcceptError> {
        self.begin_at(origin, Instant::now())
    }

    fn begin_at(&self, origin: PeerOrigin, now: Instant) -> Result<(), AcceptError> {
        let mut origins = self.full_at.lock();
        // Forget full buckets before the map grows, so that it contains only recent origins.
        if origins.len() == origins.capacity() {
            origins.retain(|_, full_at| *full_at > now);
        }
        let full_at = origins.entry(origin).or_insert(now);
        let next = now.max(*full_at) + REFILL_INTERVAL;
        if next > now + BURST * REFILL_INTERVAL {
            return Err(AcceptError::FailedHandshakes { origin });
        }
        *full_at = next;
        Ok(())
    }

    /// Returns the token of a handshake in which the peer has authenticated.
    pub fn succeeded(&self, origin: PeerOrigin) {
        if let Some(full_at) = self.full_at.lock().get_mut(&origin) {
            *full_at -= REFILL_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRANGER: PeerOrigin = PeerOrigin::User(1);
    const MEMBER: PeerOrigin = PeerOrigin::User(2);

    #[test]
    fn only_failed_handshakes_use_up_an_origins_tokens() {
        let limiter = HandshakeLimiter::default();
        let now = Instant::now();
        let granted = |at| {
            (0..2 * BURST)
                .filter(|_| limiter.begin_at(STRANGER, at).is_ok())
                .count()
        };
        assert_eq!(granted(now), BURST as usize);
        for _ in 0..2 * BURST {
            limiter.begin_at(MEMBER, now).unwrap();
            limiter.succeeded(MEMBER);
        }
        assert_eq!(granted(now + 3 * REFILL_INTERVAL), 3);
        assert_eq!(granted(now + Duration::from_secs(3600)), BURST as usize);
    }

    #[test]
    fn old_origins_are_forgotten() {
        let limiter = HandshakeLimiter::default();
        let start = Instant::now();
        for user in 0..10_000 {
            let now = start + user * REFILL_INTERVAL;
            limiter.begin_at(PeerOrigin::User(user), now).unwrap();
        }
        assert!(limiter.full_at.lock().len() < 100);
    }
}
