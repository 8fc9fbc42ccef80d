//! What a snapshot cut needs from the metadata: this server's position in the log, and a short
//! pause of new allocations.
//!
//! New memory is zeroed some time after its log entry commits, and holds the previous owner's bytes
//! until then. A cut in that interval can't save the allocation, and a busy cluster might always
//! have such an allocation. So before the cut, each server stops submitting its clients'
//! allocations to Raft. Since the pause is local to the server that receives a command, it needs no
//! log entry and doesn't depend on who the leader is.
//!
//! The pause is only needed for progress. The snapshot master checks afterwards that every
//! allocation was zeroed, and otherwise cuts again. It is therefore safe to end the pause at any
//! time, and the driver does so after [`MAX_PAUSE`] in case the master has stopped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use super::DriverEvent;

/// The longest time for which a snapshot cut can defer an allocation.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The message with which we reject a command or a write during a final pause.
pub(crate) const FINAL_PAUSE_MESSAGE: &str = "changes are paused, because a server is stopping or \
     rebooting, and the last snapshot would miss them: repeat this call when `mcomp health` \
     says OK";

/// The handle through which snapshot cuts reach the driver thread.
#[derive(Debug)]
pub(crate) struct LogControl {
    pub(super) events: SyncSender<DriverEvent>,
    pub(super) index: Arc<AtomicU64>,
}

impl LogControl {
    /// Returns the index of the last applied log entry. No later entry has caused a reply or an
    /// effect on this server.
    pub(crate) fn applied_index(&self) -> u64 {
        self.index.load(Ordering::SeqCst)
    }

    /// Defers new allocations, and waits until those that we have already submitted are applied. We
    /// wait for only half of the pause, because this server might be cut off from the leader.
    pub(crate) fn pause_allocations(&self) {
        let (sender, applied) = sync_channel(1);
        // If the driver's queue is full, the sender is dropped and the wait ends at once.
        drop(self.events.try_send(DriverEvent::PauseAllocations(sender)));
        let _ = applied.recv_timeout(MAX_PAUSE / 2);
    }

    /// Submits the deferred allocations. Does not wait.
    pub(crate) fn resume_allocations(&self) {
        // If the driver's queue is full, the pause ends after `MAX_PAUSE`.
        let _ = self.events.try_send(DriverEvent::ResumeAllocations);
    }

    /// Waits until the commands that change the allocations have got their results, and returns
    /// whether that has happened before `deadline`. During a final pause, the driver accepts no new
    /// ones.
    pub(crate) fn await_allocation_changes(&self, deadline: Instant) -> bool {
        let (sender, finished) = sync_channel(1);
        let event = DriverEvent::AwaitAllocationChanges(sender);
        let left = deadline.saturating_duration_since(Instant::now());
        self.events.try_send(event).is_ok() && finished.recv_timeout(left).is_ok()
    }

    /// Returns a handle whose driver has exited.
    #[cfg(test)]
    pub(crate) fn without_driver() -> LogControl {
        LogControl {
            events: sync_channel(1).0,
            index: Arc::default(),
        }
    }
}
