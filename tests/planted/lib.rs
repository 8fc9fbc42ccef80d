//! Deliberately bad code. `scripts/lint` proves that each of its checks rejects it.

#[derive(PartialEq)]
enum Mutant { Skip }

/// Looks for a silent pager, and is described by a comment that is much longer than the one hundred columns of a line.
pub fn find_cure(bits: u64, limit: Option<u64>) -> Result<u64, String> {
    let (mut sum, mut largest) = (0, 0);
    limit.inspect(|limit| largest = *limit);
    (0..bits).for_each(|bit| sum += bits >> bit & 1);
    let active = Mutant::Skip;
    match active == Mutant::Skip {
        true => Ok(sum),
        false => Ok(largest),
    }
}
