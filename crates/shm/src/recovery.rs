//! Crash recovery, which a server runs when it takes over an existing segment. We abort the earlier
//! server's snapshot, release its locks, and replay its unfinished writes.

use crate::layout::{FLAG_TORN, SegmentHeader};
use crate::map::Map;
use crate::mutant;
use crate::slot::{self, RedoOutcome};
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};

/// Counts the blocks that recovery has repaired or found damaged.
pub(crate) struct RecoveryReport {
    /// Blocks whose unfinished write was replayed.
    pub(crate) repaired: u64,
    /// All torn (poisoned) blocks, including those from earlier crashes.
    pub(crate) torn: u64,
    /// Blocks that became torn in this recovery, because their redo record was missing or damaged.
    pub(crate) newly_torn: u64,
}

/// Releases all locks in the segment and replays the unfinished writes.
///
/// The caller holds the file lock, so no other server is running, and any held lock or unfinished
/// write must be left over from a crash. Recovery is idempotent: if we are killed here, the next
/// server simply runs it again.
pub(crate) fn recover_blocks(map: &Map, epoch: u64) -> RecoveryReport {
    let mut report = RecoveryReport {
        repaired: 0,
        torn: 0,
        newly_torn: 0,
    };
    mutant!(RedoEven, slot::redo_all(map));
    for block in map.table_ranges(0..u64::MAX).flatten() {
        let entry = map.entry(block);
        entry.sem.store(0, Relaxed);
        match slot::redo(map, block, epoch) {
            RedoOutcome::Whole => {}
            RedoOutcome::Repaired => report.repaired += 1,
            RedoOutcome::Torn => report.newly_torn += 1,
        }
        report.torn += u64::from(entry.flags.load(Relaxed) & FLAG_TORN != 0);
    }
    for slot in 0..map.regions().slot_count {
        map.slot(slot).sem.store(0, Relaxed);
        slot::close_interrupted_stream(map, slot, epoch);
    }
    report
}

/// Aborts any snapshot cut that the earlier server left active, and returns the current epoch.
/// Aborting advances the epoch, which tells processes that are still reading that snapshot that it
/// has been superseded.
pub(crate) fn end_old_cut(header: &SegmentHeader) -> u64 {
    let cut = header.cut.load(Relaxed);
    if cut & 1 == 1 {
        header.cut.store(((cut >> 1) + 1) << 1, SeqCst);
    }
    header.hold.store(0, SeqCst);
    header.cut.load(Relaxed) >> 1
}
