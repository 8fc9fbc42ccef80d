//! Many threads on one segment: no mixed block, no lost update, no wrong cut.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::thread;
use std::time::Instant;

use mcomp_test_support::stop::StopOnDrop;
use mcomp_test_support::wait::{TIMEOUT, wait_until};

use super::Scratch;
use crate::{Mutant, Segment, SegmentReader};

const BLOCK: u64 = 4096;

fn is_uniform(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == bytes[0])
}

/// Eight threads write blocks of one value each, and read them back. They share three blocks, which
/// a read-only mapping reads as well. No reader may see two values in one block.
#[test]
fn readers_never_see_a_mixed_block() {
    const ROUNDS: u64 = 4_000;
    let scratch = Scratch::new();
    let segment = scratch.segment(3);
    let reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    thread::scope(|scope| {
        for writer in 0..8u64 {
            let (segment, reader) = (&segment, &reader);
            scope.spawn(move || {
                let mut bytes = [0; BLOCK as usize];
                for round in 0..ROUNDS {
                    let span = segment.span((writer + round) % 3 * BLOCK, BLOCK).unwrap();
                    bytes.fill((writer * 31 + round) as u8);
                    segment.write(span, &bytes).unwrap();
                    let other = segment
                        .span((writer + round / 2) % 3 * BLOCK, BLOCK)
                        .unwrap();
                    segment.read_into(other, &mut bytes).unwrap();
                    assert!(is_uniform(&bytes), "the server has read a mixed block");
                    if reader.read_into(other, &mut bytes).is_ok() {
                        assert!(
                            is_uniform(&bytes),
                            "the read-only mapping has a mixed block"
                        );
                    }
                }
            });
        }
    });
}

#[test]
fn no_update_is_lost() {
    const ROUNDS: u64 = 10_000;
    let scratch = Scratch::new();
    let segment = scratch.segment(1);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..ROUNDS {
                    segment
                        .writer()
                        .update8(segment.word8(64).unwrap(), |old| Some(old + 1))
                        .unwrap();
                    // Both halves grow by one. If the update were not atomic, a thread would find
                    // them different.
                    let both = |old: u128| Some(old + ((1 << 64) | 1));
                    let old = segment
                        .writer()
                        .update16(segment.word16(128).unwrap(), both)
                        .unwrap();
                    assert_eq!(old as u64, (old >> 64) as u64);
                }
            });
        }
    });
    assert_eq!(
        segment
            .writer()
            .update8(segment.word8(64).unwrap(), |_| None),
        Ok(8 * ROUNDS)
    );
}

/// Number of blocks of each writer in the tests of cuts.
const CHAIN: u64 = 6;

/// Writes 1, 2, 3 … to the blocks of writer `me` in turn. Each block is full of pairs: this value,
/// and the last value that the other writer had finished before. In an exact cut the blocks of each
/// writer contain its last values without a gap. They name no value of the other writer that the
/// cut does not contain.
fn write_chain(segment: &Segment, me: usize, done: &[AtomicU64; 2], stop: &AtomicBool) {
    let _stop = StopOnDrop(stop);
    let mut bytes = [0; BLOCK as usize];
    for value in 1.. {
        if stop.load(Relaxed) {
            return;
        }
        let seen = done[1 - me].load(SeqCst);
        for pair in bytes.as_chunks_mut::<16>().0 {
            pair[..8].copy_from_slice(&u64::to_le_bytes(value));
            pair[8..].copy_from_slice(&seen.to_le_bytes());
        }
        let block = me as u64 * CHAIN + value % CHAIN;
        segment
            .write(segment.span(block * BLOCK, BLOCK).unwrap(), &bytes)
            .unwrap();
        done[me].store(value, SeqCst);
    }
}

/// Makes a cut and checks it. The error describes the first mistake.
fn cut_and_check(
    segment: &Segment,
    reader: &SegmentReader,
    done: &[AtomicU64; 2],
) -> Result<(), String> {
    let epoch = segment.epoch() + 1;
    let before = [done[0].load(SeqCst), done[1].load(SeqCst)];
    segment.switch(epoch).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    let blocks: Vec<(u64, u64)> = (0..2 * CHAIN)
        .map(|block| cut_pair(reader, block, epoch, deadline))
        .collect::<Result<_, _>>()?;
    segment.release(epoch);
    segment.end_cut().unwrap();
    let newest: Vec<u64> = blocks
        .chunks(CHAIN as usize)
        .map(|chain| chain.iter().map(|pair| pair.0).max().unwrap_or(0))
        .collect();
    for writer in 0..2 {
        check_chain(
            &blocks[writer * CHAIN as usize..][..CHAIN as usize],
            newest[writer],
            newest[1 - writer],
        )?;
        if newest[writer] < before[writer] {
            return Err(format!(
                "value {} was written before the cut, but the cut does not contain it",
                before[writer]
            ));
        }
    }
    Ok(())
}

/// The pair that fills a block of the cut.
fn cut_pair(
    reader: &SegmentReader,
    block: u64,
    epoch: u64,
    deadline: Instant,
) -> Result<(u64, u64), String> {
    let mut bytes = [0; BLOCK as usize];
    let meta = reader
        .cut_block(block, epoch, &mut bytes, deadline)
        .map_err(|error| error.to_string())?;
    // Writers continue. That must not change the block in the cut.
    let again = reader
        .cut_meta(block, epoch, deadline)
        .map_err(|error| error.to_string())?;
    assert!(
        reader.mutant != Mutant::None || again == meta,
        "block {block} has two change epochs"
    );
    // Only without a mutant, because the bytes alone must reveal a mutant.
    assert!(
        reader.mutant != Mutant::None || meta.change_epoch < epoch,
        "block {block} is newer than the cut"
    );
    let pairs = bytes.as_chunks::<16>().0;
    if pairs.iter().any(|pair| *pair != pairs[0]) {
        return Err(format!("block {block} is mixed"));
    }
    let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]));
    Ok((word(0), word(8)))
}

/// Checks that each block has the last value that was written to it, up to `newest`.
fn check_chain(chain: &[(u64, u64)], newest: u64, newest_of_other: u64) -> Result<(), String> {
    for (at, &(value, seen)) in chain.iter().enumerate() {
        let age = (newest + CHAIN - at as u64) % CHAIN;
        let wanted = newest.saturating_sub(age);
        if newest >= CHAIN && value != wanted {
            return Err(format!(
                "block {at} of a writer has {value} instead of {wanted}; the newest is {newest}"
            ));
        }
        if seen > newest_of_other {
            return Err(format!(
                "value {value} names {seen} of the other writer, which has only {newest_of_other}"
            ));
        }
    }
    Ok(())
}

/// Makes up to `cuts` cuts while two threads write. Returns the first mistake.
fn cut_during_writes(cuts: u32, mutant: Mutant) -> Result<(), String> {
    let scratch = Scratch::new();
    let mut segment = scratch.segment(2 * CHAIN);
    let mut reader = SegmentReader::open(&scratch.cluster, 0).unwrap();
    (segment.mutant, reader.mutant) = (mutant, mutant);
    let (segment, done, stop) = (
        &segment,
        [AtomicU64::new(0), AtomicU64::new(0)],
        AtomicBool::new(false),
    );
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for me in 0..2 {
            let (done, stop) = (&done, &stop);
            scope.spawn(move || write_chain(segment, me, done, stop));
        }
        while done.iter().any(|done| done.load(SeqCst) < CHAIN) && !stop.load(Relaxed) {
            thread::yield_now();
        }
        (0..cuts).try_for_each(|_| cut_and_check(segment, &reader, &done))
    })
}

#[test]
fn cuts_during_writes_are_exact() {
    assert_eq!(cut_during_writes(400, Mutant::None), Ok(()));
}

/// The test above finds the mutant that copies the current blocks.
#[test]
fn mutant_without_shadow_pages_is_found() {
    // The bug only shows if a write falls into a copy, and the scheduler decides how soon one does.
    wait_until("a copy without shadow pages is inexact", || {
        cut_during_writes(400, Mutant::NaiveCopy).is_err()
    });
}

/// `end_cut` frees shadow pages while writers save blocks in them.
#[test]
fn no_writer_uses_freed_shadow_pages() {
    let scratch = Scratch::new();
    let segment = scratch.segment(4);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for writer in 0..3u64 {
            let (segment, stop) = (&segment, &stop);
            scope.spawn(move || {
                for round in 0.. {
                    if stop.load(Relaxed) {
                        return;
                    }
                    let span = segment
                        .span((writer + round) % 4 * BLOCK + 8 * writer, 8)
                        .unwrap();
                    segment.write(span, &round.to_le_bytes()).unwrap();
                }
            });
        }
        for _ in 0..500 {
            segment.switch(segment.epoch() + 1).unwrap();
            segment.end_cut().unwrap();
            // A writer that saved a page too late would have allocated it again.
            let allocated =
                std::os::unix::fs::MetadataExt::blocks(&std::fs::metadata(segment.path()).unwrap())
                    * 512;
            assert_eq!(allocated, 4096 + 4096 + 4 * BLOCK + super::SLOTS_BYTES);
        }
    });
}
