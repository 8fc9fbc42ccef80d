//! The gate and the copy of a move.

use mcomp_moves::{Gate, Stage};

use super::Scratch;
use crate::{BLOCK_BYTES, InvalidWords, Progress, ReadError, Segment, SegmentReader};

const INCOMING: Gate = Gate {
    stage: Stage::Incoming,
    attempt: 7,
};

fn copy(source: &Segment, target: &Segment) {
    target.set_move_gate(INCOMING);
    target.wipe();
    let mut bytes = [0; BLOCK_BYTES];
    for block in (0..source.blocks()).filter(|block| source.written_seq(*block).is_some()) {
        let (_, state) = source.read_for_move(block, &mut bytes).unwrap();
        target.write_for_move(block, state, &bytes);
    }
    target.inherit(&source.inherited_words()).unwrap();
}

#[test]
fn the_gate_outlives_its_server_and_stops_readers() {
    let scratch = Scratch::new();
    let closed = Gate {
        stage: Stage::Closed,
        attempt: 300,
    };
    let segment = scratch.segment(1);
    segment.close_unchanged();
    assert!(!segment.close_for_move(closed), "a restore has begun");
    segment.set_restoring(false);
    assert!(segment.close_for_move(closed) && !segment.close_for_move(closed));
    drop(segment);
    let (segment, _) = scratch.reopen(1);
    assert_eq!(segment.move_gate(), closed);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let read = || reader.read_as_client(reader.span(0, 1).unwrap(), &mut [0], 1);
    assert!(matches!(read(), Err(ReadError::Restored)));
    segment.set_move_gate(Gate {
        stage: Stage::Open,
        ..closed
    });
    assert!(read().is_ok());
}

#[test]
fn a_copy_has_the_state_of_its_source_and_nothing_older() {
    let scratches = [Scratch::new(), Scratch::new()];
    let [source, target] = scratches.each_ref().map(|scratch| scratch.segment(4));
    target.fill(target.span(0, 4 * 4096).unwrap(), 9).unwrap();
    target.lose(3);
    target.set_holders(3, 4, true);
    source.switch(5).unwrap();
    source.release(5);
    source.end_cut().unwrap();
    source
        .fill(source.span(4096, 2 * 4096).unwrap(), 1)
        .unwrap();
    source.lose(2);
    source.set_applied_index(11, 12);
    source.set_pager_token(127, 13);
    source.assign_progress(4095, 14, 15);
    let progress = Progress {
        record: 4095,
        request: 2,
        follows: None,
    };
    let execution = source.begin_execution(progress).unwrap();
    let word = source.word8(4096).unwrap();
    let writer = source.writer_for(Some(&execution));
    let old = writer.update8(word, Some).unwrap();
    drop(writer);

    copy(&source, &target);
    let block_of = |segment: &Segment, block| {
        let mut bytes = [0; BLOCK_BYTES];
        (
            segment.read_for_move(block, &mut bytes).unwrap().1,
            segment.holders(block),
            bytes,
        )
    };
    for block in 0..4 {
        assert_eq!(
            block_of(&target, block),
            block_of(&source, block),
            "block {block}"
        );
    }
    assert_eq!(
        (
            target.torn_blocks(),
            target.bytes_used(),
            target.written_seq(3)
        ),
        (1, 2 * 4096, None)
    );
    assert_eq!(
        (
            target.segment_id(),
            target.epoch(),
            target.applied_index(11)
        ),
        (source.segment_id(), 5, 12)
    );
    assert_eq!(target.pager_tokens().last(), Some(13));
    let execution = target.begin_execution(progress).unwrap();
    assert_eq!(execution.old_value(), Some(old));
    assert!(target.incarnation() > source.incarnation());

    target.wipe();
    assert_ne!(target.segment_id(), source.segment_id());
    assert_eq!(
        (
            target.log_id(),
            target.torn_blocks(),
            target.progress_owner(4095)
        ),
        (0, 0, None)
    );
}

#[test]
fn invalid_words_change_nothing() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    let words = segment.inherited_words();
    let with = |at: usize, value| [&words[..at], &[value], &words[at + 1..]].concat();
    for invalid in [
        Vec::new(),
        words[1..].to_vec(),
        with(0, 0),
        with(0, 3),
        with(1, 0),
    ] {
        assert_eq!(segment.inherit(&invalid), Err(InvalidWords));
    }
    assert_eq!(segment.inherited_words(), words);
}
