//! The pager's record of the blocks that a program has pinned.
//!
//! With io_uring(7) and `O_DIRECT`, the kernel accesses buffers without going through the page
//! table, so write-protecting them has no effect. The program therefore pins such buffers, and the
//! pager leaves those blocks alone until they are unpinned or the pin expires.

use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_coherence::overlap;
use mcomp_wire::timeouts::PIN_TIME_MAX;
use parking_lot::{Condvar, Mutex};

/// Returns how long a program can keep pages pinned. Recalls have to wait for pins, so this is
/// well below the pager's lease period.
pub(crate) fn pin_time(lease: Duration) -> Duration {
    PIN_TIME_MAX.get().min(lease * 2 / 5)
}

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// This is a leaf lock.
    pins: Mutex<Vec<PinnedBlocks>>,
    /// Notified when a pin is removed.
    removed: Condvar,
}

#[derive(Debug)]
struct PinnedBlocks {
    id: u64,
    /// The start address of the mapping through which the blocks were pinned.
    base: u64,
    blocks: Range<u64>,
    end: Instant,
}

impl Pins {
    pub(crate) fn add(&self, id: u64, base: u64, blocks: Range<u64>, time: Duration) {
        let mut pins = self.pins.lock();
        let now = Instant::now();
        pins.retain(|pin| now < pin.end);
        pins.push(PinnedBlocks {
            id,
            base,
            blocks,
            end: now + time,
        });
    }

    pub(crate) fn remove(&self, id: u64) {
        self.keep(|pin| pin.id != id);
    }

    pub(crate) fn remove_of_mapping(&self, base: u64) {
        self.keep(|pin| pin.base != base);
    }

    pub(crate) fn clear(&self) {
        self.keep(|_| false);
    }

    /// Returns the block range and the expiry time of each unexpired pin.
    pub(crate) fn list(&self) -> Vec<(Range<u64>, Instant)> {
        let pins = self.pins.lock();
        let now = Instant::now();
        pins.iter()
            .filter(|pin| now < pin.end)
            .map(|pin| (pin.blocks.clone(), pin.end))
            .collect()
    }

    /// Waits until all pins on these blocks have been released or have expired.
    pub(crate) fn await_end(&self, blocks: &Range<u64>) {
        let mut pins = self.pins.lock();
        while let Some(&PinnedBlocks { end, .. }) = pins
            .iter()
            .find(|pin| overlap(&pin.blocks, blocks) && Instant::now() < pin.end)
        {
            self.removed.wait_until(&mut pins, end);
        }
    }

    fn keep(&self, stays: impl Fn(&PinnedBlocks) -> bool) {
        self.pins.lock().retain(stays);
        self.removed.notify_all();
    }
}
