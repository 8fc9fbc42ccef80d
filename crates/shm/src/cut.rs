//! The server's side of a snapshot *cut*: the instant that a snapshot captures. Writes after the
//! cut belong to a new epoch.
//!
//! The server calls `switch`, then `release` once all servers have switched, and finally `end_cut`
//! when the snapshot has been copied. After `switch`, the first writer of each block saves the old
//! contents in the block's shadow page. Another process can therefore read the memory as of the cut
//! without taking any lock ([`crate::SegmentReader::cut_block`]).
//!
//! Between `switch` and `release`, the server must hold back its replies. Otherwise a client could
//! learn of a write after the cut, and then cause a write on another server that is still before
//! its cut. This module only publishes that state in [`Segment::held`]. Delaying the replies and
//! coordinating the servers is up to the caller.

use crate::error::ShmError;
use crate::export;
use crate::segment::Segment;
use crate::semaphore;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::{wake_all, yield_now};

/// The largest allowed jump from one epoch to the next. Even one snapshot per millisecond for a
/// month would stay below it. The limit keeps a single bad message from exhausting the epochs,
/// which would make further snapshots and restores impossible.
const MAX_EPOCHS_AHEAD: u64 = 1 << 32;

/// Whether `epoch` is newer than `current`, but not implausibly far ahead.
pub(crate) fn follows(current: u64, epoch: u64) -> bool {
    epoch
        .checked_sub(current)
        .is_some_and(|ahead| (1..=MAX_EPOCHS_AHEAD).contains(&ahead))
}

impl Segment {
    /// Makes a snapshot cut, superseding any active one. Later writes belong to `epoch`, and
    /// preserve the old contents of their blocks for the snapshot.
    ///
    /// Until [`Segment::release`], the server must hold back its replies, and programs that map the
    /// segment can't store to it.
    ///
    /// # Errors
    /// [`ShmError::EpochNotNewer`] or [`ShmError::Mapped`]. In both cases, no cut has been made.
    pub fn switch(&self, epoch: u64) -> Result<(), ShmError> {
        let mut shadow = self.lock_shadow();
        let current = self.epoch();
        // The header stores the epoch in 63 bits, next to the flag for an active cut.
        if !follows(current, epoch) || epoch > u64::MAX >> 1 {
            return Err(ShmError::EpochNotNewer {
                asked: epoch,
                current,
            });
        }
        shadow.is_in_use = true;
        // Start holding back replies before we publish the new epoch. Any thread that sees that
        // epoch, in the header or in a block, must also see that it can't reply yet.
        self.header().hold.store(epoch, SeqCst);
        // An open stream may be waiting for the release of the cut that we have just superseded.
        wake_all(&self.header().hold);
        // The record of an open stream lags behind its data, so no stream may be open at the cut.
        let streams: Vec<_> = self.stream_locks.iter().map(semaphore::lock).collect();
        let is_mapped = match self.suspend_stores() {
            Ok(is_mapped) => is_mapped,
            Err(error) => {
                self.release(epoch);
                return Err(error);
            }
        };
        self.header().cut.store((epoch << 1) | 1, SeqCst);
        drop(streams);
        if is_mapped {
            self.await_changes();
        }
        Ok(())
    }

    /// Whether [`Segment::switch`] has started its hold, but not yet its epoch. This is only a hint
    /// that it needs the stream locks, so the loads are Relaxed.
    #[inline]
    pub(crate) fn is_switching(&self) -> bool {
        let header = self.header();
        let hold = header.hold.load(Relaxed);
        hold != 0 && hold > header.cut.load(Relaxed) >> 1
    }

    /// Stops holding back replies for the snapshot cut of `epoch`. Returns `false` if that epoch
    /// was already released, or has been superseded by a newer cut.
    pub fn release(&self, epoch: u64) -> bool {
        let hold = &self.header().hold;
        let is_released = epoch != 0 && hold.compare_exchange(epoch, 0, SeqCst, Relaxed).is_ok();
        wake_all(hold);
        is_released
    }

    /// Returns the epoch of the snapshot cut for which replies must be held back, or 0 if they can
    /// be sent. Call this after executing an operation: if the operation saw any effect of the new
    /// epoch, this call is guaranteed to see it too, until the release.
    #[inline]
    pub fn held(&self) -> u64 {
        self.header().hold.load(Acquire)
    }

    /// Returns the current snapshot epoch, to which new writes belong.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.cut_word() >> 1
    }

    /// Whether a snapshot cut is active, so that writers must preserve the old contents of blocks.
    pub fn is_cutting(&self) -> bool {
        self.cut_word() & 1 == 1
    }

    /// Returns the raw snapshot state from the header: the epoch × 2, plus 1 while a cut is active.
    #[inline]
    pub fn cut_word(&self) -> u64 {
        self.header().cut.load(SeqCst)
    }

    /// Ends the active snapshot cut, if any, and frees its shadow pages. The epoch doesn't change.
    /// Processes that are still reading the cut will get an error.
    ///
    /// # Errors
    /// [`ShmError::CutFull`] if a writer aborted the cut earlier, because there was no memory for a
    /// shadow page.
    pub fn end_cut(&self) -> Result<(), ShmError> {
        let mut shadow = self.lock_shadow();
        if !shadow.is_in_use {
            return Ok(());
        }
        let was_active = self.header().cut.fetch_and(!1, SeqCst) & 1 == 1;
        self.await_writers();
        let outcome = if was_active {
            Ok(())
        } else {
            Err(self.shadow_full())
        };
        self.punch_shadow()?;
        shadow.is_in_use = false;
        outcome
    }

    /// Waits for all writes in progress, so that none of them can still be saving a shadow page.
    ///
    /// A writer that saw the snapshot cut as active had made its block's `seq` odd beforehand, so
    /// we see the odd `seq` and wait for it. Every other writer sees that the cut has ended.
    fn await_writers(&self) {
        for block in self.map.reserved_blocks() {
            let entry = self.map.entry(block);
            let seq = entry.seq.load(SeqCst);
            if export::is_exported(entry) {
                // Programs can keep this block writable, and its `seq` odd, for days. Shadow pages
                // are saved under the block's lock, so waiting for the lock is enough.
                drop(semaphore::lock(&entry.sem));
                continue;
            }
            while seq % 2 == 1 && entry.seq.load(Acquire) == seq {
                // The writer is a thread of this process and copies at most two pages, so the wait
                // is short. Yield in case it needs our core.
                yield_now();
            }
        }
    }
}
