//! Death of a server at any access, also of the next one during its recovery.
//!
//! Recovery completes the write of an odd block and leaves even blocks as they are. No block
//! becomes torn, and every acknowledged write is there.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64 as Plain, Ordering::SeqCst};

use crate::explore::{self, choose};
use crate::layout::FIRST_EPOCH;
use crate::machine::{self, start, start_mortal};
use crate::recovery::{end_old_cut, recover_blocks};
use crate::segment::{Segment, full_of, value_of, words_of};

const CUT: u64 = FIRST_EPOCH + 1;

fn block_of(segment: &Segment, block: u64) -> [u64; 2] {
    let mut bytes = [0; 16];
    segment
        .read_into(segment.block(block), &mut bytes)
        .expect("not torn");
    words_of(&bytes)
}

/// Values of the last write that a thread has begun, and of the last one that was acknowledged.
#[derive(Default)]
struct Progress {
    begun: Plain,
    acknowledged: Plain,
}

impl Progress {
    fn make(&self, value: u64, write: impl FnOnce()) {
        self.begun.store(value, SeqCst);
        write();
        self.acknowledged.store(value, SeqCst);
    }

    fn check(&self, value: u64) {
        let (begun, acknowledged) = (self.begun.load(SeqCst), self.acknowledged.load(SeqCst));
        assert!(
            (acknowledged..=begun).contains(&value),
            "{value}, but {acknowledged} acknowledged and {begun} begun"
        );
    }
}

/// The server dies during a write of a block, a partial write, a fill or an atomic. The next server
/// dies during its recovery, and the third one recovers all blocks.
pub(crate) fn server_dies() {
    let segment = Segment::without_conflicts(2);
    let (whole, part) = (Arc::new(Progress::default()), Arc::new(Progress::default()));
    machine::end_at(machine::now() + choose(70) as u64);
    let (writes, progress) = (Arc::clone(&segment), Arc::clone(&whole));
    let first = start(move || {
        progress.make(1, || {
            writes
                .write(writes.block(0), &full_of(1))
                .expect("not torn")
        });
        let both = u64::from_le_bytes([2; 8]);
        progress.make(both, || writes.fill(writes.block(0), 2).expect("not torn"));
    });
    let (writes, progress) = (Arc::clone(&segment), Arc::clone(&part));
    let second = start(move || {
        progress.make(1, || {
            writes
                .write(writes.part(1, 8, 8), &1u64.to_le_bytes())
                .expect("not torn")
        });
        progress.make(2, || {
            writes
                .writer()
                .update8(writes.word8(24), |old| Some(old + 1))
                .expect("not torn");
        });
    });
    first.join();
    second.join();
    machine::survive();
    recover_and_die(&segment);
    let report = recover_blocks(&segment.map, end_old_cut(segment.header()));
    assert_eq!(
        (report.torn, report.newly_torn),
        (0, 0),
        "a record was incomplete"
    );
    let next = Segment::over(Arc::clone(&segment.map));
    let words = block_of(&next, 0);
    assert_eq!(words[0], words[1], "a mix of two writes");
    whole.check(words[0]);
    assert_eq!(block_of(&next, 1)[0], 0);
    part.check(block_of(&next, 1)[1]);
    next.write(next.block(0), &full_of(9)).expect("not torn");
    assert_eq!(block_of(&next, 0), [9, 9]);
}

/// A recovery that dies at any access.
fn recover_and_die(segment: &Arc<Segment>) {
    let map = Arc::clone(&segment.map);
    let recover = move || {
        recover_blocks(&map, end_old_cut(map.header()));
    };
    start_mortal(Some(choose(30) as u64), recover).join();
    machine::survive();
}

/// A server dies during a cut. The reader of the cut continues during the recovery.
pub(crate) fn cut_is_read_during_recovery() {
    let segment = Segment::without_conflicts(1);
    segment
        .write(segment.block(0), &full_of(1))
        .expect("not torn");
    let victim = Arc::clone(&segment);
    let accesses = choose(32) as u64;
    let victim = start_mortal(Some(accesses), move || {
        victim
            .write(victim.block(0), &full_of(2))
            .expect("not torn")
    });
    segment.switch(CUT).expect("newer");
    let reader = segment.reader();
    let reads = start(move || {
        let mut bytes = [0; 16];
        if let Ok(Some(change_epoch)) = reader.cut_attempt(0, CUT, Some(&mut bytes)) {
            assert_eq!(change_epoch, FIRST_EPOCH, "epoch of {:?}", words_of(&bytes));
            value_of(&bytes);
        }
    });
    victim.join();
    assert_eq!(
        recover_blocks(&segment.map, end_old_cut(segment.header())).torn,
        0
    );
    Segment::over(Arc::clone(&segment.map))
        .punch_shadow()
        .expect("cannot fail");
    reads.join();
}

/// A server dies during a write. A client with a read-only mapping continues during the recovery.
pub(crate) fn block_is_read_during_recovery() {
    let segment = Segment::without_conflicts(1);
    segment
        .write(segment.block(0), &full_of(1))
        .expect("not torn");
    let victim = Arc::clone(&segment);
    let accesses = choose(32) as u64;
    let victim = start_mortal(Some(accesses), move || {
        victim
            .write(victim.block(0), &full_of(2))
            .expect("not torn")
    });
    let reader = segment.reader();
    let span = segment.block(0);
    let reads = start(move || {
        let mut bytes = [0; 16];
        if reader.read_into(span, &mut bytes).is_ok() {
            assert!([1, 2].contains(&value_of(&bytes)));
        }
    });
    victim.join();
    recover_blocks(&segment.map, end_old_cut(segment.header()));
    reads.join();
}

#[test]
fn recovery_repairs_all_blocks() {
    explore::all(1, server_dies);
}

#[test]
fn readers_of_a_cut_notice_the_next_server() {
    explore::all(2, cut_is_read_during_recovery);
}

#[test]
fn reads_during_recovery_are_never_mixed() {
    explore::all(2, block_is_read_during_recovery);
}
