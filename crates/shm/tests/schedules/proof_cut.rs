//! Cuts: the blocks of a cut contain every write that ended before the switch, no write that began
//! after it, and no write without all earlier ones. The shadow area is freed after its last use by
//! a writer. Late or frozen readers return no wrong data.
//!
//! "Before" means the time of the model's clock, because the reply to a write may reach any process
//! after the write has ended.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::explore::{self, choose};
use crate::layout::FIRST_EPOCH;
use crate::machine::{self, start};
use crate::memory;
use crate::reader::SegmentReader;
use crate::segment::{Segment, full_of, value_of, words_of};
use crate::shadow;

pub(crate) const CUT: u64 = FIRST_EPOCH + 1;

/// A write with the times of its start and end.
struct Write {
    block: u64,
    value: u64,
    began: u64,
    ended: Option<u64>,
}

/// All writes of an execution. The values of a block grow with time.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<Write>>>);

impl Log {
    fn write(&self, segment: &Segment, block: u64, value: u64) {
        self.record(block, value, || {
            segment
                .write(segment.block(block), &full_of(value))
                .expect("not torn")
        });
    }

    /// Executes a write, and records when it began and ended.
    pub(crate) fn record(&self, block: u64, value: u64, write: impl FnOnce()) {
        let number = {
            let mut writes = self.0.lock().expect("not poisoned");
            writes.push(Write {
                block,
                value,
                began: machine::now(),
                ended: None,
            });
            writes.len() - 1
        };
        write();
        self.0.lock().expect("not poisoned")[number].ended = Some(machine::now());
    }

    /// Asserts that `image` is the memory at one instant between `began` and `ended`.
    pub(crate) fn check(&self, image: &[u64], began: u64, ended: u64) {
        let writes = self.0.lock().expect("not poisoned");
        let is_in = |write: &Write| image[write.block as usize] >= write.value;
        for write in writes.iter() {
            let Write { block, value, .. } = write;
            let was_before = write.ended.is_some_and(|over| over <= began);
            assert!(
                !was_before || is_in(write),
                "{value} of block {block} ended before the switch, and is missing"
            );
            assert!(
                write.began < ended || !is_in(write),
                "{value} of block {block} began after the switch, and is included"
            );
            for earlier in writes
                .iter()
                .filter(|earlier| earlier.ended.is_some_and(|over| over <= write.began))
            {
                assert!(
                    !is_in(write) || is_in(earlier),
                    "{value} of block {block} is included, and the earlier {} is missing",
                    earlier.value
                );
            }
        }
    }
}

/// Reads a block of the cut.
fn cut_block(reader: &SegmentReader, block: u64) -> u64 {
    let deadline = Instant::now() + Duration::from_secs(3600);
    let mut bytes = [0; 16];
    let meta = reader
        .cut_block(block, CUT, &mut bytes, deadline)
        .expect("the cut is active");
    let value = value_of(&bytes);
    assert_eq!(
        meta.change_epoch,
        if value == 0 { 0 } else { FIRST_EPOCH },
        "change epoch of {value}"
    );
    value
}

/// Makes a cut while other threads write, reads its blocks and checks them.
fn cut_and_check(segment: &Segment, log: &Log, blocks: &[u64]) {
    let reader = segment.reader();
    let began = machine::now();
    segment.switch(CUT).expect("newer");
    let ended = machine::now();
    let mut image = [0; 2];
    for block in blocks {
        image[*block as usize] = cut_block(&reader, *block);
    }
    log.check(&image[..segment.blocks() as usize], began, ended);
}

/// One thread writes two blocks in sequence during a cut.
pub(crate) fn two_blocks_are_cut() {
    let (segment, log) = (Segment::without_conflicts(2), Log::default());
    let (writes, logged) = (Arc::clone(&segment), log.clone());
    let writer = start(move || {
        logged.write(&writes, 0, 1);
        logged.write(&writes, 1, 2);
    });
    // The second block is read last, when it is most likely to be too new.
    cut_and_check(&segment, &log, &[0, 1]);
    writer.join();
}

/// One thread writes a block twice during a cut. The first or the second write saves the shadow
/// page.
pub(crate) fn one_block_is_cut() {
    let (segment, log) = (Segment::without_conflicts(1), Log::default());
    let (writes, logged) = (Arc::clone(&segment), log.clone());
    let writer = start(move || {
        logged.write(&writes, 0, 1);
        logged.write(&writes, 0, 2);
    });
    cut_and_check(&segment, &log, &[0]);
    writer.join();
}

/// One thread writes a block. Another one reads this value, and then writes a second block.
fn dependent_writes_are_cut() {
    let (segment, log) = (Segment::with_conflicts(2, 2), Log::default());
    let (first, logged) = (Arc::clone(&segment), log.clone());
    let first = start(move || logged.write(&first, 0, 1));
    let (second, logged) = (Arc::clone(&segment), log.clone());
    let second = start(move || {
        let mut bytes = [0; 16];
        second
            .read_into(second.block(0), &mut bytes)
            .expect("not torn");
        // The second write depends on the first, so the first counts as ended.
        if value_of(&bytes) == 1 {
            for write in logged.0.lock().expect("not poisoned").iter_mut() {
                write.ended.get_or_insert(machine::now());
            }
            logged.write(&second, 1, 1);
        }
    });
    cut_and_check(&segment, &log, &[1, 0]);
    first.join();
    second.join();
}

/// A cut ends at any time, and the next one follows. Its reader must not return data of freed
/// pages, and the writer must not use them.
pub(crate) fn cut_ends_early() {
    let (segment, log) = (Segment::without_conflicts(1), Log::default());
    log.write(&segment, 0, 1);
    let (writes, logged) = (Arc::clone(&segment), log.clone());
    let writer = start(move || logged.write(&writes, 0, 2));
    let began = machine::now();
    segment.switch(CUT).expect("newer");
    let ended = machine::now();
    let (reader, logged) = (segment.reader(), log.clone());
    let reads = start(move || {
        let mut bytes = [0; 16];
        if let Ok(Some(_)) = reader.cut_attempt(0, CUT, Some(&mut bytes)) {
            logged.check(&[value_of(&bytes)], began, ended);
        }
    });
    segment.end_cut().expect("the machine has holes");
    segment.switch(CUT + 1).expect("newer");
    segment.end_cut().expect("the machine has holes");
    writer.join();
    reads.join();
}

#[test]
fn a_writer_without_a_shadow_page_can_wait_for_the_end_of_the_cut() {
    explore::random(2_000, || {
        let segment = Segment::without_conflicts(1);
        let span = segment.block(0);
        segment.write(span, &full_of(1)).expect("not torn");
        crate::shadow::fill();
        crate::shadow::WRITERS_YIELD.set(true);
        segment.switch(CUT).expect("newer");
        let writes = Arc::clone(&segment);
        let writer = start(move || writes.write(span, &full_of(2)).expect("not torn"));
        let mut bytes = [0; 16];
        let read = segment.reader().cut_attempt(0, CUT, Some(&mut bytes));
        if read.expect("the cut goes on").is_some() {
            assert_eq!(value_of(&bytes), 1);
        }
        segment.end_cut().expect("no writer has aborted the cut");
        writer.join();
        segment.read_into(span, &mut bytes).expect("not torn");
        assert_eq!(value_of(&bytes), 2);
    });
}

/// A cut ends during a write.
pub(crate) fn cut_ends_during_a_write() {
    let segment = Segment::without_conflicts(1);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        writes
            .write(writes.block(0), &full_of(1))
            .expect("not torn")
    });
    segment.switch(CUT).expect("newer");
    segment.end_cut().expect("the machine has holes");
    writer.join();
}

/// A cut ends while a reader reads a shadow page.
pub(crate) fn cut_ends_during_a_read() {
    let segment = Segment::without_conflicts(1);
    segment
        .write(segment.block(0), &full_of(1))
        .expect("not torn");
    segment.switch(CUT).expect("newer");
    segment
        .write(segment.block(0), &full_of(2))
        .expect("not torn");
    let reader = segment.reader();
    let reads = start(move || {
        let mut bytes = [0; 16];
        if let Ok(change_epoch) = reader.cut_attempt(0, CUT, Some(&mut bytes)) {
            assert_eq!(
                (change_epoch, words_of(&bytes)),
                (Some(FIRST_EPOCH), [1, 1]),
                "data of a freed page"
            );
        }
    });
    segment.end_cut().expect("the machine has holes");
    reads.join();
}

/// There is no memory for shadow pages, from the start or after the first write. The write
/// continues. The reader gets the blocks of the cut, or an error.
pub(crate) fn cut_is_given_up() {
    let (segment, log) = (Segment::without_conflicts(2), Log::default());
    let is_full_at_first = choose(2) == 0;
    if is_full_at_first {
        shadow::fill();
    }
    let (writes, logged) = (Arc::clone(&segment), log.clone());
    let writer = start(move || {
        logged.write(&writes, 0, 1);
        shadow::fill();
        logged.write(&writes, 1, 2);
    });
    let began = machine::now();
    segment.switch(CUT).expect("newer");
    let ended = machine::now();
    let reader = segment.reader();
    let deadline = Instant::now() + Duration::from_secs(3600);
    let read = |block| {
        let mut bytes = [0; 16];
        reader
            .cut_block(block, CUT, &mut bytes, deadline)
            .ok()
            .map(|_| value_of(&bytes))
    };
    if let (Some(first), Some(second)) = (read(0), read(1)) {
        log.check(&[first, second], began, ended);
    }
    writer.join();
}

/// A client on the same machine reads during a restore. It gets the old memory or an error.
pub(crate) fn client_reads_during_a_restore() {
    let segment = Segment::without_conflicts(1);
    let reader = segment.reader();
    let span = segment.block(0);
    let reads = start(move || {
        let mut bytes = [0; 16];
        if reader.read_as_client(span, &mut bytes, 1).is_ok() {
            assert_eq!(
                words_of(&bytes),
                [0, 0],
                "a client has read memory of a restore"
            );
        }
    });
    segment.set_restoring(true);
    segment.write(span, &full_of(1)).expect("not torn");
    assert!(segment.raise_restore_epoch(2));
    segment.set_restoring(false);
    reads.join();
}

/// A client on the same machine reads during the hold of a cut. It returns data of the new epoch
/// only after the release.
pub(crate) fn client_reads_during_a_hold() {
    let segment = Segment::without_conflicts(1);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        writes
            .write(writes.block(0), &full_of(1))
            .expect("not torn")
    });
    let is_released = Arc::new(Mutex::new(false));
    let (reader, span, released) = (segment.reader(), segment.block(0), Arc::clone(&is_released));
    let reads = start(move || {
        let mut bytes = [0; 16];
        if reader.read_as_client(span, &mut bytes, 1).is_ok() && value_of(&bytes) == 1 {
            let epoch = memory::newest(machine::word_of("change_epoch", 0));
            assert!(
                epoch < CUT || *released.lock().expect("not poisoned"),
                "a client has read a write of the new epoch during the hold"
            );
        }
    });
    segment.switch(CUT).expect("newer");
    // Other servers switch here.
    explore::point();
    *is_released.lock().expect("not poisoned") = true;
    segment.release(CUT);
    writer.join();
    reads.join();
}

#[test]
fn cut_of_two_blocks_is_exact() {
    explore::all(3, two_blocks_are_cut);
}

#[test]
fn cut_of_one_block_is_exact() {
    explore::all(3, one_block_is_cut);
}

#[test]
fn cut_of_dependent_writes_is_exact() {
    explore::random(20_000, dependent_writes_are_cut);
}

#[test]
fn early_end_of_a_cut_is_safe() {
    explore::all(2, cut_ends_early);
    explore::random(20_000, cut_ends_early);
}

#[test]
fn writers_do_not_use_freed_pages() {
    explore::all(4, cut_ends_during_a_write);
}

#[test]
fn readers_do_not_return_freed_pages() {
    explore::all(4, cut_ends_during_a_read);
}

#[test]
fn cut_without_memory_is_given_up() {
    explore::all(3, cut_is_given_up);
}

#[test]
fn clients_do_not_read_a_restore_in_progress() {
    explore::all(3, client_reads_during_a_restore);
}

#[test]
fn clients_do_not_read_withheld_writes() {
    explore::all(3, client_reads_during_a_hold);
}
