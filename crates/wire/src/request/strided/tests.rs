//! Compares every calculation with a plain list of the selected offsets.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// Lists the offset of each position.
fn offsets_of(run: u64, axes: &[(u64, u64)]) -> Vec<u64> {
    let Some((&(count, stride), inner)) = axes.split_first() else {
        return (0..run).collect();
    };
    let inner = offsets_of(run, inner);
    let mut offsets = Vec::new();
    for step in 0..count {
        offsets.extend(inner.iter().map(|offset| step * stride + offset));
    }
    offsets
}

/// Generates a run and ascending axes, with no gaps, small gaps and gaps around a block's size.
fn ascending() -> impl Strategy<Value = (u64, Vec<(u64, u64)>)> {
    let run = prop_oneof![4 => 1..10u64, 1 => 4090..4100u64];
    let gap = prop_oneof![Just(0), 1..20u64, 4090..4100u64, 8000..9000u64];
    (run, prop::collection::vec((1..5u64, gap), 0..4)).prop_map(|(run, gaps)| {
        let mut span = run;
        let mut axes = Vec::new();
        for (count, gap) in gaps {
            axes.insert(0, (count, span + gap));
            span += (count - 1) * (span + gap);
        }
        (run, axes)
    })
}

/// Picks a non-empty range of indices below `len`.
fn window(len: usize, (a, b): (prop::sample::Index, prop::sample::Index)) -> Range<usize> {
    let start = a.index(len);
    start..start + 1 + b.index(len - start)
}

fn addresses(range: StridedRange<'_>) -> Vec<u64> {
    let mut addresses = Vec::new();
    for strip in range.strips() {
        for index in 0..strip.count {
            let start = range.addr + (strip.offset + index * strip.stride) as u64;
            addresses.extend(start..start + strip.run as u64);
        }
    }
    addresses
}

proptest! {
    #[test]
    fn all_cuts_of_a_range_select_the_same_bytes(
        (run, axes) in ascending(),
        origin in 0..9000u64,
        picks: (prop::sample::Index, prop::sample::Index),
        max_len in 4096..9000u64,
        max_blocks in 2..6u64,
    ) {
        let pattern = Pattern::new(run, &axes).unwrap();
        pattern.check_ascending().unwrap();
        let all = offsets_of(run, &axes);
        let window = window(all.len(), picks);
        let expected: Vec<u64> = all[window.clone()].iter().map(|at| origin + at).collect();
        let range = StridedRange {
            addr: expected[0],
            len: window.len() as u64,
            skip: window.start as u64,
            pattern: &pattern,
        };
        prop_assert_eq!(&addresses(range), &expected);
        prop_assert_eq!(range.addr + range.span(), expected.last().unwrap() + 1);

        let pieces: Vec<Vec<u64>> = range.per_block(BLOCK_SIZE).map(addresses).collect();
        let by_block: Vec<_> = expected.chunk_by(|a, b| a / BLOCK_SIZE == b / BLOCK_SIZE).collect();
        prop_assert_eq!(&pieces, &by_block);

        let mut covered = BTreeSet::new();
        for piece in range.dense_pieces() {
            let end = piece.addr + piece.span();
            covered.extend(piece.addr / BLOCK_SIZE..end.div_ceil(BLOCK_SIZE));
        }
        prop_assert_eq!(&covered, &expected.iter().map(|addr| addr / BLOCK_SIZE).collect());
        prop_assert!((covered.len()..=2 * covered.len()).contains(&(range.blocks(999) as usize)));

        let mut rest = range;
        let mut joined = Vec::new();
        while rest.len > 0 {
            let head = rest.split_off(rest.prefix_len(max_len, max_blocks));
            prop_assert!((1..=max_len).contains(&head.len) && head.blocks(999) <= max_blocks);
            joined.extend(addresses(head));
            let last_block = joined.last().unwrap() / BLOCK_SIZE;
            prop_assert!(rest.len == 0 || last_block < rest.addr / BLOCK_SIZE);
        }
        prop_assert_eq!(&joined, &expected);

        let packed: Vec<u8> = (0..expected.len()).map(|at| (at % 255 + 1) as u8).collect();
        let mut memory = vec![0; (range.addr + range.span()) as usize];
        range.scatter(&packed, &mut memory);
        prop_assert!(expected.iter().zip(&packed).all(|(at, byte)| memory[*at as usize] == *byte));
        prop_assert_eq!(memory.iter().filter(|byte| **byte != 0).count(), packed.len());
        let mut gathered = vec![0; packed.len()];
        range.gather(&memory, &mut gathered);
        prop_assert_eq!(gathered, packed);
    }

    #[test]
    fn slices_of_a_source_expand_to_the_right_bytes(
        run in 1..10u64,
        axes in prop::collection::vec((1..5u64, prop_oneof![Just(0), 0..40u64]), 0..4),
        first: (prop::sample::Index, prop::sample::Index),
        second: (prop::sample::Index, prop::sample::Index),
    ) {
        let layout = Pattern::new(run, &axes).unwrap();
        let bytes: Vec<u8> = (0..layout.span()).map(|at| at as u8).collect();
        let expected: Vec<u8> = offsets_of(run, &axes).iter().map(|at| *at as u8).collect();
        let source = Source::broadcast(&bytes, &layout).unwrap();
        let expanded = |source: Source<'_>| {
            let mut out = Vec::new();
            source.append_to(&mut out);
            out
        };
        let first = window(expected.len(), first);
        let mut slice = source.slice(first.start as u64, first.len() as u64);
        let halves = [slice.split_off(slice.len() / 2), slice];
        prop_assert_eq!(halves.map(expanded).concat(), &expected[first.clone()]);

        let second = window(expected.len(), second);
        let slices = [&first, &second].map(|slice| (slice.start as u64, slice.len() as u64));
        match source.concat(slices.into_iter()) {
            Some(both) => {
                prop_assert_eq!(expanded(both), [&expected[first], &expected[second]].concat());
            }
            None => prop_assert_ne!(first.end, second.start),
        }
    }
}

#[test]
fn contiguous_axes_are_merged() {
    let merged = Pattern::new(4, &[(5, 600), (1, 7), (6, 100), (10, 4)]).unwrap();
    assert_eq!(merged, Pattern::new(40, &[(30, 100)]).unwrap());
}

#[test]
fn unusable_patterns_are_rejected() {
    use InvalidPattern::{Empty, Overflow, Overlap, TooManyAxes};
    let nine_axes: Vec<_> = (1..=9).rev().map(|axis| (2, 3u64.pow(axis))).collect();
    let cases = [
        (0, &[][..], Empty),
        (4, &[(0, 8)], Empty),
        (1 << 63, &[], Overflow),
        (4, &[(u64::MAX, 0)], Overflow),
        (4, &[(3, 1 << 63)], Overflow),
        (1, &nine_axes, TooManyAxes),
        (4, &[(2, 3)], Overlap),
        (4, &[(2, 0)], Overlap),
        (4, &[(2, 8), (2, 100)], Overlap),
    ];
    for (run, axes, error) in cases {
        let checked = Pattern::new(run, axes).and_then(|pattern| pattern.check_ascending());
        assert_eq!(checked, Err(error), "{run} {axes:?}");
    }
}
