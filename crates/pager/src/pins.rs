//! Blocks that a program has pinned, as its pager sees them.
//!
//! The kernel accesses buffers of io_uring(7) and O_DIRECT without the page table, so a pager cannot stop that. Instead it
//! leaves pinned blocks with the program, until the program unpins them or the time is over.

use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_coherence::overlap;
use parking_lot::{Condvar, Mutex};

/// Longest time of a pin. Recalls wait for it, so it is below their timeout, and well below the lease of a pager.
pub(crate) fn pin_time(lease: Duration) -> Duration {
    Duration::from_millis(1500).min(lease * 2 / 5)
}

#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Number, blocks and end of each pin. Taken alone.
    pins: Mutex<Vec<(u64, Range<u64>, Instant)>>,
    /// Signalled when a pin is removed.
    removed: Condvar,
}

impl Pins {
    pub(crate) fn add(&self, number: u64, blocks: Range<u64>, time: Duration) {
        let (mut pins, now) = (self.pins.lock(), Instant::now());
        pins.retain(|(_, _, end)| now < *end);
        pins.push((number, blocks, now + time));
    }

    pub(crate) fn remove(&self, number: u64) {
        self.pins.lock().retain(|(own, ..)| *own != number);
        self.removed.notify_all();
    }

    pub(crate) fn clear(&self) {
        self.pins.lock().clear();
        self.removed.notify_all();
    }

    /// Blocks and end of each pin that has not ended.
    pub(crate) fn list(&self) -> Vec<(Range<u64>, Instant)> {
        let pins = self.pins.lock();
        pins.iter().filter(|(_, _, end)| Instant::now() < *end).map(|(_, blocks, end)| (blocks.clone(), *end)).collect()
    }

    /// Waits until none of these blocks is pinned.
    pub(crate) fn await_end(&self, blocks: &Range<u64>) {
        let mut pins = self.pins.lock();
        while let Some(&(_, _, end)) =
            pins.iter().find(|(_, pinned, end)| overlap(pinned, blocks) && Instant::now() < *end)
        {
            self.removed.wait_until(&mut pins, end);
        }
    }
}
