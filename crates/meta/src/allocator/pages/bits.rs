//! Bit tricks for finding runs of set bits and aligned power-of-two groups (buddies) in a 64-bit
//! word. A set bit is a free page, and bit 0 is the lowest page.
//!
//! Inner nodes use the same functions on an 8-bit mask of their entirely free children.

/// `PAIRS[k]` has a bit at every multiple of `2^(k+1)`, which is where two buddies of order `k` can
/// merge.
const PAIRS: [u64; 6] = [
    0x5555_5555_5555_5555,
    0x1111_1111_1111_1111,
    0x0101_0101_0101_0101,
    0x0001_0001_0001_0001,
    0x0000_0001_0000_0001,
    0x0000_0000_0000_0001,
];

/// Returns a mask of the bits `from..to`. Requires `from < to <= 64`.
pub(super) fn between(from: u64, to: u64) -> u64 {
    (u64::MAX >> (64 - (to - from))) << from
}

/// Splits the set bits into maximal aligned groups of `2^order` bits. For each order from 0
/// upwards, calls `visit` with a mask of the groups' first bits, and stops once it returns true.
fn groups(ones: u64, mut visit: impl FnMut(u32, u64) -> bool) {
    let mut whole = ones;
    for (order, pairs) in (0..).zip(PAIRS) {
        if whole == 0 {
            return;
        }
        let half = 1 << order;
        let merged = whole & pairs;
        let merged = merged & (whole >> half);
        if visit(order, whole & !(merged | (merged << half))) {
            return;
        }
        whole = merged;
    }
    visit(6, whole);
}

/// Returns a mask in which bit `k` is set if `ones` contains a maximal aligned group of `2^k` set
/// bits.
pub(super) fn orders(ones: u64) -> u64 {
    let mut found = 0;
    groups(ones, |order, starts| {
        found |= u64::from(starts != 0) << order;
        false
    });
    found
}

/// Returns the position of the lowest maximal aligned group of exactly `2^order` set bits.
pub(super) fn first_group(ones: u64, order: u32) -> Option<u64> {
    let mut first = None;
    groups(ones, |at, starts| {
        if at == order && starts != 0 {
            first = Some(u64::from(starts.trailing_zeros()));
        }
        at == order
    });
    first
}

/// Returns the length of the longest run of set bits.
pub(super) fn longest(ones: u64) -> u64 {
    if ones == u64::MAX {
        return 64;
    }
    // `at[i]` marks the positions at which 2^i consecutive set bits start. We double until no run
    // is that long, and then extend the longest runs by ever smaller steps, as in a binary search.
    let mut at = [ones; 6];
    let mut top = 0;
    while top < 5 && at[top] & (at[top] >> (1 << top)) != 0 {
        at[top + 1] = at[top] & (at[top] >> (1 << top));
        top += 1;
    }
    let mut starts = at[top];
    let mut length = u64::from(ones != 0) << top;
    for step in (0..top).rev() {
        let longer = starts & (at[step] >> length);
        if longer != 0 {
            starts = longer;
            length += 1 << step;
        }
    }
    length
}

/// Returns the position of the lowest run of at least `length` set bits.
pub(super) fn first_run(ones: u64, length: u64) -> Option<u64> {
    if length > 64 {
        return None;
    }
    let mut starts = ones;
    let mut have = 1;
    while have < length && starts != 0 {
        let step = have.min(length - have);
        starts &= starts >> step;
        have += step;
    }
    (starts != 0).then(|| u64::from(starts.trailing_zeros()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naive_runs(ones: u64) -> Vec<(u64, u64)> {
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for bit in (0..64).filter(|bit| (ones >> bit) & 1 == 1) {
            match runs.last_mut() {
                Some((start, length)) if *start + *length == bit => *length += 1,
                _ => runs.push((bit, 1)),
            }
        }
        runs
    }

    /// The largest aligned groups: each run is cut into buddies.
    fn naive_groups(ones: u64) -> Vec<(u64, u32)> {
        let mut groups = Vec::new();
        for (mut start, mut length) in naive_runs(ones) {
            while length > 0 {
                let order = start.trailing_zeros().min(length.ilog2()).min(6);
                groups.push((start, order));
                start += 1 << order;
                length -= 1 << order;
            }
        }
        groups
    }

    fn words() -> impl Iterator<Item = u64> {
        let mut random = fastrand::Rng::with_seed(64);
        let fixed = [0, 1, u64::MAX, 1 << 63, !1, u64::MAX >> 1, 0xff00, 0x0ff0];
        fixed.into_iter().chain((0..3000).map(move |i| match i % 4 {
            0 => random.u64(..),
            1 => random.u64(..) | random.u64(..) | random.u64(..),
            2 => random.u64(..) & random.u64(..),
            _ => between(random.u64(0..32), random.u64(33..=64)),
        }))
    }

    #[test]
    fn runs_and_groups_equal_those_of_a_scan() {
        for word in words() {
            let runs = naive_runs(word);
            let groups = naive_groups(word);
            assert_eq!(
                longest(word),
                runs.iter().map(|run| run.1).max().unwrap_or(0),
                "{word:#x}"
            );
            assert_eq!(
                orders(word),
                groups.iter().fold(0, |set, group| set | (1 << group.1)),
                "{word:#x}"
            );
            for length in 1..=65 {
                let first = runs.iter().find(|run| run.1 >= length).map(|run| run.0);
                assert_eq!(first_run(word, length), first, "{length} in {word:#x}");
            }
            for order in 0..=6 {
                let first = groups
                    .iter()
                    .find(|group| group.1 == order)
                    .map(|group| group.0);
                assert_eq!(
                    first_group(word, order),
                    first,
                    "order {order} in {word:#x}"
                );
            }
        }
    }
}
