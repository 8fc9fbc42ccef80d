//! Recovery: the first steps of a server on the segment of an earlier one. They end its cut, clear
//! its semaphores and repeat its unfinished writes.

use crate::layout::{FLAG_TORN, SegmentHeader};
use crate::map::Map;
use crate::mutant;
use crate::slot::{self, RedoOutcome};
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};

/// Numbers of blocks that recovery has found.
pub(crate) struct RecoveryReport {
    /// Blocks whose unfinished write was repeated.
    pub(crate) repaired: u64,
    /// All torn blocks, also those of earlier crashes.
    pub(crate) torn: u64,
    /// Blocks that have become torn now, because their redo slot has no record.
    pub(crate) newly_torn: u64,
}

/// Clears all semaphores and repeats the unfinished writes.
///
/// The caller has locked the segment's file, so no other server runs: every locked semaphore and
/// every odd `seq` is left from a crash. If this server is killed here, the next one repeats these
/// steps.
pub(crate) fn recover_blocks(map: &Map, epoch: u64) -> RecoveryReport {
    let mut report = RecoveryReport {
        repaired: 0,
        torn: 0,
        newly_torn: 0,
    };
    mutant!(RedoEven, slot::redo_all(map));
    for block in 0..map.regions().blocks() {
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
    }
    report
}

/// Ends the cut of the earlier server, and returns the current epoch. An active cut is followed by
/// the next epoch, which tells the readers of that cut that it is superseded.
pub(crate) fn end_old_cut(header: &SegmentHeader) -> u64 {
    let cut = header.cut.load(Relaxed);
    if cut & 1 == 1 {
        header.cut.store(((cut >> 1) + 1) << 1, SeqCst);
    }
    header.hold.store(0, SeqCst);
    header.cut.load(Relaxed) >> 1
}
