//! The *reconnect epoch*: a counter of the program's calls to
//! [`Cluster::reconnect`](crate::Cluster::reconnect).
//!
//! Restoring a snapshot replaces the servers' memory. A call that began before the restore must not
//! continue after it, because it could write results computed from the old memory into the new one.
//! So every call and every connection belongs to one epoch. The epoch becomes invalid when a server
//! reports a restore or has lost its memory, and the program starts the next one by reconnecting.

use std::sync::atomic::{AtomicU64, Ordering};

/// Stored in place of a server ID as long as no server has reported a snapshot restore.
const VALID: u32 = u32::MAX;

/// The number of times that the program has called `Cluster::reconnect`. Once a server has reported
/// a snapshot restore, this also holds that server's ID, which marks the epoch as invalid.
///
/// All accesses are relaxed, because both values share one word and guard no other data. A call
/// that reads an outdated value is still stopped by the epoch check in the connection pool, or
/// rejected by a server.
#[derive(Debug)]
pub(crate) struct ReconnectEpoch(AtomicU64);

/// The ID of the server that invalidated the current epoch by reporting a snapshot restore.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct InvalidatedBy(pub(crate) u32);

impl ReconnectEpoch {
    pub(crate) fn new() -> ReconnectEpoch {
        ReconnectEpoch(AtomicU64::new(pack(0, VALID)))
    }

    /// Returns a copy of the current state for a forked child.
    pub(crate) fn after_fork(&self) -> ReconnectEpoch {
        ReconnectEpoch(AtomicU64::new(self.0.load(Ordering::Relaxed)))
    }

    /// Returns the current epoch, unless it has been invalidated.
    #[inline]
    pub(crate) fn current(&self) -> Result<u32, InvalidatedBy> {
        let (epoch, server) = unpack(self.0.load(Ordering::Relaxed));
        if server == VALID {
            Ok(epoch)
        } else {
            Err(InvalidatedBy(server))
        }
    }

    /// Whether `epoch` is still the newest epoch, whether or not it has been invalidated.
    #[inline]
    pub(crate) fn is_latest(&self, epoch: u32) -> bool {
        unpack(self.0.load(Ordering::Relaxed)).0 == epoch
    }

    /// Starts the next reconnect epoch, in which calls are allowed again, and returns its number.
    pub(crate) fn begin_next(&self) -> u32 {
        let next = |word| Some(pack(unpack(word).0.wrapping_add(1), VALID));
        let before = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        unpack(before.expect("the closure always returns a value"))
            .0
            .wrapping_add(1)
    }

    /// Invalidates `epoch`, because `server` has reported a snapshot restore. Does nothing if a
    /// later epoch has already started.
    pub(crate) fn invalidate(&self, epoch: u32, server: u32) {
        let valid = pack(epoch, VALID);
        let invalid = pack(epoch, server);
        // If this fails, another thread has already invalidated the epoch or started the next one,
        // so there is nothing left to do.
        let _ = self
            .0
            .compare_exchange(valid, invalid, Ordering::Relaxed, Ordering::Relaxed);
    }
}

fn pack(epoch: u32, server: u32) -> u64 {
    (u64::from(epoch) << 32) | u64::from(server)
}

fn unpack(word: u64) -> (u32, u32) {
    ((word >> 32) as u32, word as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_call_does_not_end_a_new_epoch() {
        let epoch = ReconnectEpoch::new();
        assert_eq!(epoch.current(), Ok(0));
        epoch.invalidate(0, 7);
        assert_eq!(epoch.current(), Err(InvalidatedBy(7)));
        assert!(epoch.is_latest(0));
        assert_eq!(epoch.begin_next(), 1);
        epoch.invalidate(0, 7);
        assert_eq!(epoch.current(), Ok(1));
        assert!(!epoch.is_latest(0));
    }
}
