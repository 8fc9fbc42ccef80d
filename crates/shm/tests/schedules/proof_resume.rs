//! Death of a server at any access of a request, and of the next one at any access of its recovery
//! or of the repeated request. Each part is applied exactly once. With each known mistake, one is
//! applied twice or not at all.

use std::sync::Arc;

use mcomp_wire::{ListedBlock, Pattern, StridedRange};

use crate::block::SegmentWriter;
use crate::explore::{self, choose, fails};
use crate::machine::{self, start_mortal};
use crate::mistake::{Mistake, mistaken};
use crate::recovery::{end_old_cut, recover_blocks};
use crate::resume::{NotResumable, Progress};
use crate::segment::{Segment, words_of};
use crate::span::Selection;
use crate::sync::atomic::Ordering::Relaxed;

/// More accesses than a request makes, and than a recovery makes.
const REQUEST_ACCESSES: usize = 120;
const RECOVERY_ACCESSES: usize = 70;

const FIRST: Progress = Progress {
    record: 1,
    request: 7,
    follows: None,
};
const SECOND: Progress = Progress {
    record: 1,
    request: 9,
    follows: None,
};

pub(crate) fn add(words: &mut [u8], operands: &[u8]) {
    for (word, operand) in words
        .as_chunks_mut()
        .0
        .iter_mut()
        .zip(operands.as_chunks().0)
    {
        *word = (u64::from_le_bytes(*word) + u64::from_le_bytes(*operand)).to_le_bytes();
    }
}

/// Executes a request as a server does, unless the progress record forbids it.
fn execute(segment: &Segment, progress: Progress, change: impl FnOnce(&SegmentWriter<'_>)) {
    let Ok(execution) = segment.begin_execution(progress) else {
        return;
    };
    change(&segment.writer_for(Some(&execution)));
    execution.complete();
}

/// Adds [1, 102, 10, 0] to the words of two blocks. The first span has two parts, and the second
/// one repeats a word.
fn request(segment: &Segment, progress: Progress, combine: impl Fn(&mut [u8], &[u8])) {
    let spans = [segment.part(0, 0, 24), segment.part(0, 8, 8)].map(Selection::from);
    let operands = [1u64, 2, 10, 100].map(u64::to_le_bytes);
    execute(segment, progress, |writer| {
        let operands = operands.as_flattened().into();
        writer
            .accumulate(&spans, operands, combine)
            .expect("not torn");
    });
}

fn correct_request(segment: &Segment, progress: Progress) {
    request(segment, progress, add);
}

pub(crate) fn recover(segment: &Segment) {
    assert_eq!(
        recover_blocks(&segment.map, end_old_cut(segment.header())).torn,
        0,
        "a record was incomplete"
    );
}

/// Runs `act` in a server that dies at any access, or after all of them. `accesses` exceeds their
/// number.
pub(crate) fn run_and_die(
    segment: &Arc<Segment>,
    accesses: usize,
    act: impl FnOnce(&Segment) + Send + 'static,
) {
    let (server, limit) = (Arc::clone(segment), choose(accesses));
    let has_ended = Arc::new(std::sync::OnceLock::new());
    let end = Arc::clone(&has_ended);
    let run = move || {
        act(&server);
        end.get_or_init(|| ());
    };
    start_mortal(Some(limit as u64), run).join();
    machine::survive();
    assert!(
        limit + 1 < accesses || has_ended.get().is_some(),
        "the model leaves out the last steps"
    );
}

fn words(segment: &Segment) -> Vec<u64> {
    let mut bytes = [0; 32];
    segment
        .read_into(segment.part(0, 0, 32), &mut bytes)
        .expect("not torn");
    bytes.as_chunks().0.iter().flat_map(words_of).collect()
}

fn check_sums(segment: &Segment, requests: u64) {
    assert_eq!(words(segment), [1, 102, 10, 0].map(|sum| sum * requests));
}

/// The second request of a session is interrupted, and so is the first recovery.
fn recovery_dies(request: fn(&Segment, Progress)) {
    let segment = Segment::without_conflicts(2);
    request(&segment, FIRST);
    run_and_die(&segment, REQUEST_ACCESSES, move |server| {
        request(server, SECOND)
    });
    run_and_die(&segment, RECOVERY_ACCESSES, recover);
    recover(&segment);
    request(&segment, SECOND);
    check_sums(&segment, 2);
}

#[test]
fn deaths_during_a_request_and_its_recovery_change_no_sum() {
    explore::all(0, || recovery_dies(correct_request));
}

#[test]
fn deaths_during_a_request_and_its_repetition_change_no_sum() {
    explore::all(0, || {
        let segment = Segment::without_conflicts(2);
        for _ in 0..2 {
            run_and_die(&segment, REQUEST_ACCESSES, |server| {
                correct_request(server, SECOND)
            });
            recover(&segment);
        }
        // The earlier request arrives too late, and has no effect.
        for progress in [SECOND, SECOND, FIRST] {
            correct_request(&segment, progress);
        }
        check_sums(&segment, 1);
    });
}

/// Adds [1, 102, 10, 0] too, but the first and third word with a strided range.
fn strided_request(segment: &Segment, progress: Progress) {
    let range = StridedRange {
        addr: 0,
        len: 16,
        skip: 0,
        pattern: &Pattern::new(8, &[(2, 16)]).expect("a pattern"),
    };
    let selections = [
        Selection::new(segment.part(0, 0, 24), range),
        segment.part(0, 8, 8).into(),
    ];
    let operands = [1u64, 10, 102].map(u64::to_le_bytes);
    execute(segment, progress, |writer| {
        let operands = operands.as_flattened().into();
        writer
            .accumulate(&selections, operands, add)
            .expect("not torn");
    });
}

#[test]
fn deaths_during_a_strided_request_change_no_sum() {
    explore::all(0, || recovery_dies(strided_request));
}

/// Adds [1, 102, 10, 0] too, with a sorted list. The first block has a head and one range.
fn listed_request(segment: &Segment, progress: Progress) {
    let offsets = [8u16, 0].map(u16::to_le_bytes);
    let blocks = [(0, 8, &offsets[..1]), (1, 0, &offsets[1..])];
    let selections = blocks.map(|(block, head, offsets)| {
        let listed = ListedBlock::new(0, head, 8, offsets).expect("sorted");
        Selection::listed(segment.part(block, 0, 16), listed)
    });
    let operands = [1u64, 102, 10].map(u64::to_le_bytes);
    execute(segment, progress, |writer| {
        let operands = operands.as_flattened().into();
        writer
            .accumulate(&selections, operands, add)
            .expect("not torn");
    });
}

#[test]
fn deaths_during_a_listed_request_change_no_sum() {
    explore::all(0, || recovery_dies(listed_request));
}

/// A client has pipelined two requests, and the first server rejects the first one or executes it.
/// After its death, the client can't tell which, and trusts a server that says "complete".
#[test]
fn deaths_in_a_chain_of_requests_change_no_sum() {
    explore::all(0, || {
        let segment = Segment::without_conflicts(2);
        correct_request(
            &segment,
            Progress {
                request: 5,
                ..FIRST
            },
        );
        let follower = Progress {
            follows: Some(FIRST.request),
            ..SECOND
        };
        let is_rejected = choose(2) == 1;
        run_and_die(&segment, 2 * REQUEST_ACCESSES, move |server| {
            if !is_rejected {
                correct_request(server, FIRST);
            }
            correct_request(server, follower);
        });
        recover(&segment);
        for progress in [FIRST, follower] {
            assert!(segment.begin_execution(progress).is_ok());
            correct_request(&segment, progress);
        }
        check_sums(&segment, 3);
        let before_the_chain = Progress {
            request: 6,
            ..FIRST
        };
        let forgotten = segment.begin_execution(before_the_chain).err();
        assert_eq!(forgotten, Some(NotResumable::Forgotten));
    });
}

/// After the recovery, another client overwrites each word that it finds assigned. The repeated
/// request must leave those words alone, and assign the others.
#[test]
fn a_repeated_assignment_overwrites_no_later_write() {
    const ASSIGNED: u64 = u64::from_le_bytes([7; 8]);
    let assignments: [fn(&Segment, &SegmentWriter<'_>); 2] = [
        |segment, writer| {
            writer
                .write(segment.part(0, 0, 32), &[7; 32])
                .expect("not torn")
        },
        |segment, writer| writer.fill(segment.part(0, 0, 32), 7).expect("not torn"),
    ];
    for assign in assignments {
        let request =
            move |segment: &Segment| execute(segment, FIRST, |writer| assign(segment, writer));
        explore::all(0, move || {
            let segment = Segment::without_conflicts(2);
            run_and_die(&segment, REQUEST_ACCESSES, request);
            recover(&segment);
            let mut expected = [ASSIGNED; 4];
            for (at, word) in words(&segment).into_iter().enumerate() {
                if word == ASSIGNED {
                    let span = segment.part(0, 8 * at as u64, 8);
                    segment.write(span, &1u64.to_le_bytes()).expect("not torn");
                    expected[at] = 1;
                }
            }
            request(&segment);
            assert_eq!(words(&segment), expected);
        });
    }
}

/// Starting again would read source bytes that the first execution has already overwritten.
#[test]
fn deaths_during_an_overlapping_copy_move_each_word_once() {
    let request = |segment: &Segment| {
        let from = segment.part(0, 0, 24);
        let to = segment.part(0, 8, 24);
        execute(segment, FIRST, |writer| {
            writer.copy(from, to).expect("not torn")
        });
    };
    explore::all(0, move || {
        let segment = Segment::without_conflicts(2);
        let before = [1u64, 2, 3, 4].map(u64::to_le_bytes);
        let all = segment.part(0, 0, 32);
        segment.write(all, before.as_flattened()).expect("not torn");
        run_and_die(&segment, REQUEST_ACCESSES, request);
        recover(&segment);
        request(&segment);
        assert_eq!(words(&segment), [1, 1, 2, 3]);
    });
}

#[test]
fn a_repeated_atomic_gets_its_original_result() {
    let fetch_add = |segment: &Segment, progress| {
        let execution = segment.begin_execution(progress).expect("resumable");
        if execution.is_repeated() {
            return execution.old_value().expect("the latest request");
        }
        let writer = segment.writer_for(Some(&execution));
        let added = writer.update8(segment.word8(0), |old| Some(old + 5));
        added.expect("not torn")
    };
    explore::all(0, move || {
        let segment = Segment::without_conflicts(2);
        assert_eq!(fetch_add(&segment, FIRST), 0);
        run_and_die(&segment, REQUEST_ACCESSES, move |server| {
            fetch_add(server, SECOND);
        });
        run_and_die(&segment, RECOVERY_ACCESSES, recover);
        recover(&segment);
        assert_eq!((fetch_add(&segment, SECOND), words(&segment)[0]), (5, 10));
    });
}

/// The first item of a batch is rejected. If the second one was applied, a repetition must not take
/// the first one for applied too.
#[test]
fn a_batch_with_a_rejected_item_is_not_resumed() {
    explore::all(0, || {
        let segment = Segment::without_conflicts(2);
        run_and_die(&segment, REQUEST_ACCESSES, |server| {
            let execution = server.begin_execution(FIRST).expect("new");
            execution.begin_item(0);
            execution.reject_item();
            execution.begin_item(1);
            let writer = server.writer_for(Some(&execution));
            writer.fill(server.block(0), 7).expect("not torn");
        });
        recover(&segment);
        let is_repeated = segment
            .begin_execution(FIRST)
            .map(|resumed| resumed.is_repeated());
        if words(&segment)[0] == 0 {
            assert_eq!(is_repeated, Ok(false));
        } else {
            assert_eq!(is_repeated, Err(NotResumable::Forgotten));
        }
    });
}

/// Recovery must not take back the part of another session, which has changed the block before the
/// repetition.
#[test]
fn sessions_have_separate_progress() {
    explore::all(0, || {
        let segment = Segment::without_conflicts(2);
        let other = Progress { record: 0, ..FIRST };
        for progress in [FIRST, other] {
            run_and_die(&segment, REQUEST_ACCESSES, move |server| {
                correct_request(server, progress)
            });
            recover(&segment);
        }
        for progress in [FIRST, other] {
            correct_request(&segment, progress);
        }
        check_sums(&segment, 2);
    });
}

#[test]
fn deaths_find_every_known_mistake() {
    let executions = REQUEST_ACCESSES * RECOVERY_ACCESSES * 4;
    let mistakes = [
        (
            "a part is counted after its change",
            Mistake::Late {
                file: "resume.rs",
                what: "progress",
                until: "seq",
            },
        ),
        (
            "recovery counts a part after its change",
            Mistake::Late {
                file: "slot.rs",
                what: "progress",
                until: "seq",
            },
        ),
        (
            "the slot gets the word too late",
            Mistake::Late {
                file: "slot.rs",
                what: "next_progress",
                until: "seq",
            },
        ),
        (
            "a repetition skips no part",
            Mistake::Skipped {
                file: "resume.rs",
                what: "progress",
                value: 0,
            },
        ),
    ];
    for (what, mistake) in mistakes {
        let is_found = mistaken(mistake, || {
            fails(executions, || recovery_dies(correct_request))
        });
        assert!(is_found, "the model did not fail: {what}");
    }
    assert!(fails(executions, || recovery_dies(
        counts_before_the_change
    )));
}

/// A wrong request that counts each part before `seq` is odd.
fn counts_before_the_change(segment: &Segment, progress: Progress) {
    request(segment, progress, |words, operands| {
        let word = &segment.map.progress(progress.record).word;
        let start = progress.request << 28;
        word.store(word.load(Relaxed).max(start) + 1, Relaxed);
        add(words, operands);
    });
}
