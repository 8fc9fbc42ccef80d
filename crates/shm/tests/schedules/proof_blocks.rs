//! Blocks: reads return no mix of two writes and no older value than earlier reads, and no update
//! is lost.

use std::sync::Arc;

use crate::explore;
use crate::machine::start;
use crate::segment::{Segment, full_of, value_of, words_of};

/// One writer, and a reader with a read-only mapping.
pub(crate) fn mapped_block_is_read() {
    let segment = Segment::without_conflicts(1);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        for value in 1..=2 {
            writes
                .write(writes.block(0), &full_of(value))
                .expect("not torn");
        }
    });
    let (reader, mut bytes, mut last) = (segment.reader(), [0; 16], 0);
    for _ in 0..2 {
        if reader.read_into(segment.block(0), &mut bytes).is_ok() {
            let value = value_of(&bytes);
            assert!(value >= last, "{value} after {last}");
            last = value;
        }
    }
    writer.join();
    reader
        .read_into(segment.block(0), &mut bytes)
        .expect("no thread writes");
    assert_eq!(value_of(&bytes), 2, "the last write is lost");
}

/// One writer, and a reader in the server, which locks the block after some tries.
pub(crate) fn block_is_read_by_the_server() {
    let segment = Segment::with_conflicts(1, 2);
    let writes = Arc::clone(&segment);
    let writer = start(move || {
        writes
            .write(writes.block(0), &full_of(1))
            .expect("not torn")
    });
    let mut bytes = [0; 16];
    segment
        .read_into(segment.block(0), &mut bytes)
        .expect("not torn");
    let before = value_of(&bytes);
    segment
        .read_into(segment.block(0), &mut bytes)
        .expect("not torn");
    assert!(value_of(&bytes) >= before);
    writer.join();
}

/// Two threads write a whole block, and a third one half of it. Two of them share a redo slot.
pub(crate) fn writers_compete() {
    let segment = Segment::with_conflicts(1, 2);
    let mut writers = Vec::new();
    for value in [10, 20] {
        let segment = Arc::clone(&segment);
        writers.push(start(move || {
            segment
                .write(segment.block(0), &full_of(value))
                .expect("not torn")
        }));
    }
    let half = Arc::clone(&segment);
    writers.push(start(move || {
        half.fill(half.part(0, 8, 8), 0).expect("not torn")
    }));
    let (reader, mut bytes) = (segment.reader(), [0; 16]);
    if reader.read_into(segment.block(0), &mut bytes).is_ok() {
        assert_possible(words_of(&bytes));
    }
    for writer in writers {
        writer.join();
    }
    segment
        .read_into(segment.block(0), &mut bytes)
        .expect("not torn");
    assert_possible(words_of(&bytes));
    assert_ne!(words_of(&bytes)[0], 0, "a write was lost");
}

/// Both words are from one write, or the upper one was zeroed later.
fn assert_possible([low, high]: [u64; 2]) {
    assert!(high == low || high == 0, "a mix: {low} and {high}");
}

/// Two threads add to one word.
pub(crate) fn adders_compete() {
    let segment = Segment::with_conflicts(1, 2);
    let adds = Arc::clone(&segment);
    let adder = start(move || {
        adds.writer()
            .update8(adds.word8(8), |old| Some(old + 1))
            .expect("not torn");
    });
    segment
        .writer()
        .update8(segment.word8(8), |old| Some(old + 2))
        .expect("not torn");
    adder.join();
    assert_eq!(
        segment.writer().update8(segment.word8(8), |_| None),
        Ok(3),
        "an add was lost"
    );
}

#[test]
fn mapped_reads_are_never_mixed() {
    explore::all(3, mapped_block_is_read);
}

#[test]
fn reads_of_the_server_are_never_mixed() {
    explore::all(3, block_is_read_by_the_server);
}

#[test]
fn competing_writes_are_never_mixed() {
    explore::random(20_000, writers_compete);
}

#[test]
fn no_update_is_lost() {
    explore::all(3, adders_compete);
}
