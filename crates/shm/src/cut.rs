//! The server's part of a cut: the instant from which writes belong to the new epoch.
//!
//! The order is `switch`, `release` and later `end_cut`. From `switch` on, the first writer of each
//! block saves the block in its shadow page before it changes it. So a process without any lock can
//! read the memory as it was at the switch ([`crate::SegmentReader::cut_block`]).
//!
//! Leaves out: the order of these calls on several servers, and withholding replies while
//! [`Segment::held`] is not 0.

use crate::error::ShmError;
use crate::export;
use crate::segment::Segment;
use crate::semaphore;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::{wake_all, yield_now};

/// Largest step from one epoch to the next: more than one cut a millisecond needs in a month. It
/// prevents a message from using up all epochs, after which no cut and no restore would be
/// possible.
const MAX_EPOCHS_AHEAD: u64 = 1 << 32;

/// Whether `epoch` may come after `current`.
pub(crate) fn follows(current: u64, epoch: u64) -> bool {
    epoch
        .checked_sub(current)
        .is_some_and(|ahead| (1..=MAX_EPOCHS_AHEAD).contains(&ahead))
}

impl Segment {
    /// Makes the cut: later writes belong to `epoch`, and replies are withheld until
    /// [`Segment::release`]. An active cut is superseded. Programs that map the segment cannot
    /// store to it until the release.
    ///
    /// # Errors
    /// [`ShmError::EpochNotNewer`] and [`ShmError::Mapped`]; there is no new cut then.
    pub fn switch(&self, epoch: u64) -> Result<(), ShmError> {
        let mut shadow = self.lock_shadow();
        let current = self.epoch();
        // The cut word has 63 bits for the epoch.
        if !follows(current, epoch) || epoch > u64::MAX >> 1 {
            return Err(ShmError::EpochNotNewer {
                asked: epoch,
                current,
            });
        }
        shadow.is_in_use = true;
        // The hold comes first: a thread that has seen the new epoch, here or in a block, must find
        // its reply withheld.
        self.header().hold.store(epoch, SeqCst);
        let is_mapped = match self.suspend_stores() {
            Ok(is_mapped) => is_mapped,
            Err(error) => {
                self.release(epoch);
                return Err(error);
            }
        };
        self.header().cut.store((epoch << 1) | 1, SeqCst);
        if is_mapped {
            self.await_changes();
        }
        Ok(())
    }

    /// Ends the hold of `epoch`. Returns `false` if that epoch is not held: it was released before,
    /// or a newer cut holds.
    pub fn release(&self, epoch: u64) -> bool {
        let hold = &self.header().hold;
        let is_released = epoch != 0 && hold.compare_exchange(epoch, 0, SeqCst, Relaxed).is_ok();
        wake_all(hold);
        is_released
    }

    /// Epoch whose replies are withheld, 0 for none. Call it after the operation: if the operation
    /// saw anything of a new epoch, this call sees the hold.
    #[inline]
    pub fn held(&self) -> u64 {
        self.header().hold.load(Acquire)
    }

    /// Current epoch, to which writes belong.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.cut_word() >> 1
    }

    /// Whether a cut is active: writers save shadow pages.
    pub fn is_cutting(&self) -> bool {
        self.cut_word() & 1 == 1
    }

    /// Cut word of the header: epoch × 2 + (1 while a cut is active).
    #[inline]
    pub fn cut_word(&self) -> u64 {
        self.header().cut.load(SeqCst)
    }

    /// Ends the cut and frees the shadow pages; the epoch stays. Readers of the cut find that it is
    /// superseded. Without a cut nothing happens.
    ///
    /// # Errors
    /// [`ShmError::CutFull`] if the cut was given up, because a writer got no memory for a shadow
    /// page.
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

    /// Waits until all changes in progress have ended. A writer that has seen the active cut had
    /// made `seq` odd before, so this thread sees the odd `seq`. Any other writer sees that the cut
    /// has ended.
    fn await_writers(&self) {
        for block in 0..self.blocks() {
            let entry = self.map.entry(block);
            let seq = entry.seq.load(SeqCst);
            if export::is_exported(entry) {
                // It may stay exported for days. Its shadow page is saved while it is locked.
                drop(semaphore::lock(&entry.sem));
                continue;
            }
            while seq % 2 == 1 && entry.seq.load(Acquire) == seq {
                // The writer is a thread of this process that copies at most two pages. It may need
                // this core.
                yield_now();
            }
        }
    }
}
