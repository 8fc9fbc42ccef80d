//! Recovery of interrupted writes. The tests stop a writer at each step of its write, and open the
//! segment again.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::thread;
use std::time::Instant;

use mcomp_test_support::wait::TIMEOUT;

use super::Scratch;
use crate::slot::RedoSlot;
use crate::span::BlockSpan;
use crate::{Opened, Segment, SegmentReader, copy};

const BLOCK: usize = 4096;

/// Last step of an interrupted write.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LastStep {
    Recorded,
    Odd,
    HalfCopied,
    Copied,
}

/// Writes `bytes` at `within` of a block, and stops after the last step. The slot and the block
/// stay locked.
fn interrupt(segment: &Segment, block: u64, within: usize, bytes: &[u8], last: LastStep) {
    let part = BlockSpan {
        block,
        within,
        len_bytes: bytes.len(),
        skip_bytes: 0,
    };
    let slot = RedoSlot::lock(&segment.map);
    slot.record(&part, bytes);
    interrupt_recorded(segment, slot, part, bytes, last);
}

fn interrupt_recorded(
    segment: &Segment,
    slot: RedoSlot<'_>,
    part: BlockSpan,
    bytes: &[u8],
    last: LastStep,
) {
    let guard = segment.lock_block(part.block);
    let entry = segment.map.entry(part.block);
    entry.writer.store(slot.writer(), Relaxed);
    let copied = match last {
        LastStep::Recorded | LastStep::Odd => 0,
        LastStep::HalfCopied => bytes.len() / 2,
        LastStep::Copied => bytes.len(),
    };
    if last != LastStep::Recorded {
        entry.seq.fetch_add(1, SeqCst);
    }
    // SAFETY: the part is inside its block, and at most `bytes` is copied.
    unsafe {
        copy::to_shared(
            bytes.as_ptr(),
            segment.map.block(part.block).add(part.within),
            copied,
        )
    };
    std::mem::forget((guard, slot));
}

fn read(segment: &Segment, at: u64, len_bytes: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    segment
        .read_append(segment.span(at, len_bytes).unwrap(), &mut bytes)
        .expect("no block is torn");
    bytes
}

/// The block has its value before or after the write, and never a mix.
#[test]
fn next_server_repeats_the_interrupted_write() {
    for last in [
        LastStep::Recorded,
        LastStep::Odd,
        LastStep::HalfCopied,
        LastStep::Copied,
    ] {
        let scratch = Scratch::new();
        let segment = scratch.segment(3);
        segment.fill(segment.span(0, 3 * 4096).unwrap(), 1).unwrap();
        interrupt(&segment, 1, 0, &[2; BLOCK], last);
        drop(segment);

        let (segment, opened) = scratch.reopen(3);
        let repaired = u64::from(last != LastStep::Recorded);
        assert_eq!(
            opened,
            Opened::TakenOver {
                clean: false,
                repaired,
                torn: 0
            },
            "{last:?}"
        );
        assert_eq!(segment.repaired_blocks(), repaired);
        let expected = if repaired == 1 { 2 } else { 1 };
        assert_eq!(read(&segment, 4096, 4096), [expected; BLOCK], "{last:?}");
        assert_eq!(read(&segment, 0, 4096), [1; BLOCK]);
        assert_eq!(read(&segment, 8192, 4096), [1; BLOCK]);
        // The semaphores are free again.
        segment.fill(segment.span(4096, 4096).unwrap(), 3).unwrap();
        drop(segment);
        assert_eq!(
            scratch.reopen(3).1,
            Opened::TakenOver {
                clean: false,
                repaired: 0,
                torn: 0
            }
        );
    }
}

#[test]
fn partial_writes_fills_and_atomics_are_repeated() {
    let recovered = |interrupted_write: &dyn Fn(&Segment)| {
        let scratch = Scratch::new();
        let segment = scratch.segment(1);
        segment.fill(segment.span(0, 4096).unwrap(), 1).unwrap();
        interrupted_write(&segment);
        drop(segment);
        let (segment, opened) = scratch.reopen(1);
        assert_eq!(
            opened,
            Opened::TakenOver {
                clean: false,
                repaired: 1,
                torn: 0
            }
        );
        read(&segment, 0, 4096)
    };
    let write = recovered(&|segment| interrupt(segment, 0, 100, &[2; 1000], LastStep::HalfCopied));
    assert_eq!(write, [vec![1; 100], vec![2; 1000], vec![1; 2996]].concat());
    let fill = recovered(&|segment| {
        let slot = RedoSlot::lock(&segment.map);
        let part = BlockSpan {
            block: 0,
            within: 4000,
            len_bytes: 96,
            skip_bytes: 0,
        };
        slot.record_fill(&part, 3);
        interrupt_recorded(segment, slot, part, &[3; 96], LastStep::HalfCopied);
    });
    assert_eq!(fill, [vec![1; 4000], vec![3; 96]].concat());
    let atomic = recovered(&|segment| {
        interrupt(segment, 0, 16, &77u128.to_le_bytes(), LastStep::HalfCopied)
    });
    assert_eq!(atomic[16..32], 77u128.to_le_bytes());
}

/// The writer of an even block has finished, and others may have written the block since.
#[test]
fn records_of_even_blocks_are_ignored() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    let span = segment.span(0, 4096).unwrap();
    // Each thread has its own slot.
    thread::scope(|scope| {
        scope
            .spawn(|| segment.write(span, &[1; BLOCK]).unwrap())
            .join()
    })
    .unwrap();
    thread::scope(|scope| {
        scope
            .spawn(|| segment.write(span, &[2; BLOCK]).unwrap())
            .join()
    })
    .unwrap();
    drop(segment);
    let (segment, opened) = scratch.reopen(1);
    assert_eq!(
        opened,
        Opened::TakenOver {
            clean: false,
            repaired: 0,
            torn: 0
        }
    );
    assert_eq!(read(&segment, 0, 4096), [2; BLOCK]);
}

#[test]
fn damaged_records_make_the_block_torn() {
    type Damage = fn(&crate::layout::RedoRecord);
    let damages: [Damage; 6] = [
        |record| record.block.store(0, Relaxed),
        |record| record.within.store(4096, Relaxed),
        |record| record.within.store(u32::MAX, Relaxed),
        |record| record.len_bytes.store(0, Relaxed),
        |record| record.len_bytes.store(4097, Relaxed),
        |record| record.kind.store(9, Relaxed),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let scratch = Scratch::new();
        let segment = scratch.segment(2);
        interrupt(&segment, 1, 0, &[2; BLOCK], LastStep::HalfCopied);
        damage(
            segment
                .map
                .slot(segment.map.entry(1).writer.load(Relaxed) - 1),
        );
        drop(segment);
        let (segment, opened) = scratch.reopen(2);
        assert_eq!(
            opened,
            Opened::TakenOver {
                clean: false,
                repaired: 0,
                torn: 1
            },
            "damage {number}"
        );
        assert_eq!(segment.torn_blocks(), 1);
    }
}

/// Otherwise an incremental snapshot would leave out the block.
#[test]
fn repeated_write_counts_as_a_change() {
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    segment.switch(5).unwrap();
    segment.end_cut().unwrap();
    interrupt(&segment, 0, 0, &[2; BLOCK], LastStep::HalfCopied);
    drop(segment);
    let (segment, _) = scratch.reopen(1);
    let next = segment.epoch() + 1;
    segment.switch(next).unwrap();
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    assert!(reader.cut_meta(0, next, deadline).unwrap().change_epoch >= 5);
}
