//! Blocks that a program has pinned, as its pager sees them.
//!
//! The kernel accesses buffers of io_uring(7) and O_DIRECT without the page table, so a pager
//! cannot stop that. Instead it leaves pinned blocks with the program, until the program unpins
//! them or the time is over.

use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_coherence::overlap;
use parking_lot::{Condvar, Mutex};

/// Longest time of a pin. Recalls wait for it, so it is below their timeout, and well below the
/// lease of a pager.
pub(crate) fn pin_time(lease: Duration) -> Duration {
    Duration::from_millis(1500).min(lease * 2 / 5)
}

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Taken alone.
    pins: Mutex<Vec<PinnedBlocks>>,
    /// Signalled when a pin is removed.
    removed: Condvar,
}

#[derive(Debug)]
struct PinnedBlocks {
    id: u64,
    /// Base of its mapping.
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

    /// Blocks and end of each pin that has not ended.
    pub(crate) fn list(&self) -> Vec<(Range<u64>, Instant)> {
        let pins = self.pins.lock();
        let now = Instant::now();
        pins.iter()
            .filter(|pin| now < pin.end)
            .map(|pin| (pin.blocks.clone(), pin.end))
            .collect()
    }

    /// Waits until none of these blocks is pinned.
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
