//! Reconnect epoch: the number of reconnects of a cluster, and whether the present epoch is still
//! valid.
//!
//! A restore replaces the memory of the servers. A call that began before the restore must not
//! continue after it, because it would write results of the old memory into the new. So each call
//! and each connection belongs to one epoch.

use std::sync::atomic::{AtomicU64, Ordering};

/// In place of a server id: no server has reported a restore.
const VALID: u32 = u32::MAX;

/// The present epoch, and the server that reported its end, if one did.
///
/// All accesses are relaxed: it is one word and orders nothing. A call that reads it too late is
/// stopped by the epoch of its connection or of the pool, or rejected by a server.
#[derive(Debug)]
pub(crate) struct ReconnectEpoch(AtomicU64);

impl ReconnectEpoch {
    pub(crate) fn new() -> ReconnectEpoch {
        ReconnectEpoch(AtomicU64::new(pack(0, VALID)))
    }

    /// The same epoch for a forked process.
    pub(crate) fn after_fork(&self) -> ReconnectEpoch {
        ReconnectEpoch(AtomicU64::new(self.0.load(Ordering::Relaxed)))
    }

    /// The present epoch; the id of the server that reported its end, if it is no longer valid.
    #[inline]
    pub(crate) fn current(&self) -> Result<u32, u32> {
        let (epoch, server) = unpack(self.0.load(Ordering::Relaxed));
        if server == VALID {
            Ok(epoch)
        } else {
            Err(server)
        }
    }

    /// Whether no later epoch has begun. `epoch` may have ended.
    #[inline]
    pub(crate) fn is_latest(&self, epoch: u32) -> bool {
        unpack(self.0.load(Ordering::Relaxed)).0 == epoch
    }

    /// Begins the next epoch and returns it.
    pub(crate) fn begin_next(&self) -> u32 {
        let next = |word| Some(pack(unpack(word).0.wrapping_add(1), VALID));
        let before = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, next);
        unpack(before.expect("the closure always returns a value"))
            .0
            .wrapping_add(1)
    }

    /// Ends `epoch`, as reported by `server`. Reports about earlier epochs are ignored.
    pub(crate) fn end(&self, epoch: u32, server: u32) {
        let valid = pack(epoch, VALID);
        let ended = pack(epoch, server);
        // On failure another thread has ended the epoch, or begun the next.
        let _ = self
            .0
            .compare_exchange(valid, ended, Ordering::Relaxed, Ordering::Relaxed);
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
        epoch.end(0, 7);
        assert_eq!(epoch.current(), Err(7));
        assert!(epoch.is_latest(0));
        assert_eq!(epoch.begin_next(), 1);
        epoch.end(0, 7);
        assert_eq!(epoch.current(), Ok(1));
        assert!(!epoch.is_latest(0));
    }
}
