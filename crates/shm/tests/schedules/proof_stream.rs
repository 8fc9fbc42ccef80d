//! Streams: each operand is applied once, however many attempts run side by side and wherever their
//! servers die, and a cut's record counts exactly the operands in that cut. Each known mistake
//! breaks one of these.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::StreamError;
use crate::explore::{self, fails};
use crate::layout::FIRST_EPOCH;
use crate::machine::start;
use crate::mistake::{Mistake, mistaken};
use crate::proof_cut::CUT;
use crate::proof_resume::{add, recover, run_and_die};
use crate::segment::{Segment, words_of};
use crate::span::Selection;
use crate::stream::StreamPosition;
use crate::sync::atomic::Ordering::Relaxed;

/// More accesses than a request makes, and than a recovery makes.
const REQUEST_ACCESSES: usize = 140;
const RECOVERY_ACCESSES: usize = 110;

/// The call adds these to the first three words, which lie in blocks 0 and 1.
const OPERANDS: [u64; 3] = [1, 20, 300];
/// The record is the first word of this block.
const RECORD_BLOCK: u64 = 2;

/// Sends the call's operands with the given indices as one request.
fn request(segment: &Segment, operands: std::ops::Range<usize>) -> Result<(), StreamError> {
    let position = 8 * operands.start as u64;
    let start = StreamPosition {
        record: segment.word8(segment.block(RECORD_BLOCK).offset()),
        position,
        element_bytes: 8,
    };
    let span = segment.part(0, position, 8 * operands.len() as u64);
    let bytes = OPERANDS.map(u64::to_le_bytes);
    let operands = bytes[operands].as_flattened().into();
    segment.accumulate_once(start, &[Selection::from(span)], operands, add)
}

fn whole_call(segment: &Segment) {
    request(segment, 0..3).expect("it starts at 0");
}

/// Asserts that exactly the operands below the record have been added, and returns the record.
fn check_image(mut read: impl FnMut(u64, &mut [u8; 16])) -> u64 {
    let mut words = Vec::new();
    for block in 0..=RECORD_BLOCK {
        let mut bytes = [0; 16];
        read(block, &mut bytes);
        words.extend(words_of(&bytes));
    }
    let record = words[2 * RECORD_BLOCK as usize];
    let mut expected = OPERANDS;
    expected[record as usize / 8..].fill(0);
    assert_eq!(words[..3], expected, "the record is {record}");
    record
}

fn check_memory(segment: &Segment) -> u64 {
    check_image(|block, bytes| {
        let span = segment.block(block);
        segment.read_into(span, bytes).expect("not torn");
    })
}

/// The first request ends inside block 0. The whole call is then interrupted, and so is the first
/// recovery.
fn recovery_dies() {
    let memory = Segment::without_conflicts(3);
    request(&memory.with_streams(), 0..1).expect("it starts at 0");
    run_and_die(&memory.with_streams(), REQUEST_ACCESSES, whole_call);
    run_and_die(&memory, RECOVERY_ACCESSES, recover);
    recover(&memory);
    check_memory(&memory);
    whole_call(&memory.with_streams());
    assert_eq!(check_memory(&memory), 24);
}

#[test]
fn deaths_during_a_stream_and_its_recovery_leave_the_record_exact() {
    explore::all(0, recovery_dies);
}

/// An incremental snapshot must include a record that only the recovery has written.
#[test]
fn recovery_marks_the_block_of_the_record_as_changed() {
    explore::all(0, || {
        let memory = Segment::without_conflicts(3);
        run_and_die(&memory.with_streams(), REQUEST_ACCESSES, whole_call);
        recover(&memory);
        if check_memory(&memory) != 0 {
            let entry = memory.map.entry(RECORD_BLOCK);
            assert_eq!(entry.change_epoch.load(Relaxed), FIRST_EPOCH);
        }
    });
}

/// The memory of the record gets a new owner, whose value must survive the next recovery.
#[test]
fn a_stream_is_closed_only_once() {
    explore::all(0, || {
        let memory = Segment::without_conflicts(3);
        run_and_die(&memory.with_streams(), REQUEST_ACCESSES, whole_call);
        recover(&memory);
        let span = memory.block(RECORD_BLOCK);
        memory.fill(span, 7).expect("not torn");
        recover(&memory);
        assert_eq!(memory.compare(span, &[7; 16]), Ok(None));
    });
}

/// Two attempts cut the call into different requests.
fn attempts_compete(share_their_lock: bool) {
    let memory = Segment::with_conflicts(3, 2);
    let first = memory.with_streams();
    let second = if share_their_lock {
        Arc::clone(&first)
    } else {
        memory.with_streams()
    };
    let other = start(move || whole_call(&first));
    for operands in [0..1, 1..3] {
        request(&second, operands).expect("its predecessor has succeeded");
    }
    other.join();
    assert_eq!(check_memory(&memory), 24);
}

#[test]
fn concurrent_attempts_add_each_operand_once() {
    explore::all(2, || attempts_compete(true));
}

/// A cut falls anywhere in a call.
fn stream_is_cut(cut_takes_the_lock: bool) {
    let memory = Segment::without_conflicts(3);
    let server = memory.with_streams();
    let writes = Arc::clone(&server);
    let writer = start(move || whole_call(&writes));
    let switches = if cut_takes_the_lock { &server } else { &memory };
    switches.switch(CUT).expect("newer");
    writer.join();
    let reader = memory.reader();
    let deadline = Instant::now() + Duration::from_secs(3600);
    check_image(|block, bytes| {
        let meta = reader.cut_block(block, CUT, bytes, deadline);
        let is_written = meta.expect("the cut is active").change_epoch != 0;
        assert_eq!(is_written, *bytes != [0; 16], "block {block}");
    });
    assert_eq!(check_memory(&memory), 24);
}

#[test]
fn a_cut_has_exactly_the_operands_below_its_record() {
    explore::all(2, || stream_is_cut(true));
    explore::random(5_000, || stream_is_cut(true));
}

#[test]
fn a_request_that_would_leave_a_gap_changes_nothing() {
    explore::all(0, || {
        let segment = Segment::without_conflicts(3).with_streams();
        request(&segment, 0..1).expect("it starts at 0");
        let gap = StreamError::Gap {
            applied: 8,
            position: 16,
        };
        assert_eq!(request(&segment, 2..3), Err(gap));
        assert_eq!(check_memory(&segment), 8);
    });
}

#[test]
fn streams_find_every_known_mistake() {
    let late = |what| Mistake::Late {
        file: "slot.rs",
        what,
        until: "seq",
    };
    let skipped = |what| Mistake::Skipped {
        file: "slot.rs",
        what,
        value: 0,
    };
    let mistakes = [
        ("a part is counted after its change", late("stream_applied")),
        ("the slot gets the position too late", late("stream_end")),
        ("a replayed part is not counted", skipped("stream_end")),
        ("recovery closes no stream", skipped("stream_record")),
    ];
    for (what, mistake) in mistakes {
        let executions = REQUEST_ACCESSES * RECOVERY_ACCESSES;
        let is_found = mistaken(mistake, || fails(executions, recovery_dies));
        assert!(is_found, "the model did not fail: {what}");
    }
    assert!(fails(20_000, || attempts_compete(false)));
    assert!(fails(20_000, || stream_is_cut(false)));
}
