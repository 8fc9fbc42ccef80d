//! Limits the CPU time that strangers can make us spend on TLS handshakes.
//!
//! Replaying a ClientHello costs an attacker almost nothing, but costs us a key exchange and a
//! signature. Each *origin* (an IP address or a local user) therefore has a token bucket. Answering
//! a ClientHello takes a token, and a peer that authenticates gets it back. Successful handshakes
//! thus cost nothing, while failed ones are limited to the rate at which the bucket refills. We
//! can't tell them apart in advance, so an origin with an empty bucket is rejected even if it knows
//! the secret.
//!
//! All users of a remote machine share its bucket, as do all machines behind a NAT. A connection
//! that never sends a ClientHello, such as that of a port scanner or of a client without a secret,
//! therefore takes no token.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::tls::Tls;
use crate::{AcceptError, PeerOrigin, Stream};

/// The capacity of a bucket. An unfinished handshake holds a token too, so this must be well above
/// one origin's share of the [`HandshakeSlots`](crate::HandshakeSlots).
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
    /// Fails if `origin` has no token left, but doesn't take one. This lets the accept loop reject
    /// a flood of handshakes without starting a thread for each.
    pub fn check(&self, origin: PeerOrigin) -> Result<(), AcceptError> {
        match self.full_at.lock().get(&origin) {
            Some(&full_at) if is_empty(full_at, Instant::now()) => {
                Err(AcceptError::FailedHandshakes { origin })
            }
            _ => Ok(()),
        }
    }

    /// Like [`Stream::accept_tls`], but the key exchange takes one of `origin`'s tokens. If none is
    /// left, we reject the peer with BUSY and the message that `rejected` returns.
    pub fn accept_tls(
        &self,
        stream: &mut Stream,
        tls: &Tls,
        origin: PeerOrigin,
        rejected: impl FnOnce(&AcceptError) -> String,
    ) -> io::Result<()> {
        stream.accept_tls_unless_busy(tls, || {
            let error = self.begin_at(origin, Instant::now()).err()?;
            Some(rejected(&error))
        })?;
        self.succeeded(origin);
        Ok(())
    }

    /// Takes a token for a key exchange with `origin`, or fails if it has none left.
    fn begin_at(&self, origin: PeerOrigin, now: Instant) -> Result<(), AcceptError> {
        let mut origins = self.full_at.lock();
        // Forget full buckets before the map grows, so that it contains only recent origins.
        if origins.len() == origins.capacity() {
            origins.retain(|_, full_at| *full_at > now);
        }
        let full_at = origins.entry(origin).or_insert(now);
        if is_empty(*full_at, now) {
            return Err(AcceptError::FailedHandshakes { origin });
        }
        *full_at = now.max(*full_at) + REFILL_INTERVAL;
        Ok(())
    }

    /// Returns the token of a handshake in which the peer has authenticated.
    fn succeeded(&self, origin: PeerOrigin) {
        if let Some(full_at) = self.full_at.lock().get_mut(&origin) {
            *full_at -= REFILL_INTERVAL;
        }
    }
}

/// Whether a bucket that will be full at `full_at` has less than one token at `now`.
fn is_empty(full_at: Instant, now: Instant) -> bool {
    full_at + REFILL_INTERVAL > now + BURST * REFILL_INTERVAL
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
