//! The bytes of an array, which follow from its labels.
//!
//! An array repeats a random pattern without zeros. So a byte of another array, or from another
//! offset, differs with a probability of 254 in 255. All writers of an array write the same bytes,
//! and need no order among them.

use std::ops::Range;

use fastrand::Rng;

use super::tally::Violation;

/// Length of a pattern. It is a prime number, so that blocks and frames begin at different places
/// in the pattern.
const PERIOD: usize = 251;
const SEED_LABEL: &str = "seed";
const MIN_SIZE_LABEL: &str = "min_size";

/// Description of the bytes of an array.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contents {
    /// Seed of the pattern.
    pub(super) seed: u64,
    /// Size below which the array never shrinks. Bytes behind it may be zero, because growth adds
    /// zeros.
    pub(super) min_size: u64,
}

impl Contents {
    /// The contents that these labels describe. An array has labels from its publication on.
    pub(super) fn from_labels(labels: &[(String, String)]) -> Contents {
        let number = |key| {
            let (_, value) = labels
                .iter()
                .find(|label| label.0 == key)
                .expect("an array has its labels");
            value.parse().expect("a number")
        };
        Contents {
            seed: number(SEED_LABEL),
            min_size: number(MIN_SIZE_LABEL),
        }
    }

    pub(super) fn labels(self) -> Vec<(String, String)> {
        vec![
            (SEED_LABEL.into(), self.seed.to_string()),
            (MIN_SIZE_LABEL.into(), self.min_size.to_string()),
        ]
    }

    /// The bytes at these offsets.
    pub(super) fn bytes(self, range: &Range<u64>) -> Vec<u8> {
        let mut random = Rng::with_seed(self.seed);
        let mut pattern: Vec<u8> = (0..PERIOD).map(|_| random.u8(1..)).collect();
        pattern.rotate_left(range.start as usize % PERIOD);
        let len = (range.end - range.start) as usize;
        let mut bytes = pattern.repeat(len.div_ceil(PERIOD));
        bytes.truncate(len);
        bytes
    }

    /// Compares bytes that were read at `offset`. `source` names their origin in the violation.
    pub(super) fn check(
        self,
        offset: u64,
        found: &[u8],
        source: impl Fn() -> String,
    ) -> Result<(), Violation> {
        let expected = self.bytes(&(offset..offset + found.len() as u64));
        // Chunks are compared as a whole first, because this code is not optimized.
        let chunks = (offset..)
            .step_by(PERIOD)
            .zip(found.chunks(PERIOD).zip(expected.chunks(PERIOD)));
        for (start, (found, expected)) in chunks {
            if found == expected || start >= self.min_size && found == [0; PERIOD] {
                continue;
            }
            for (at, (found, expected)) in (start..).zip(found.iter().zip(expected)) {
                let is_added = at >= self.min_size && *found == 0;
                if found != expected && !is_added {
                    let message = format!("byte {at} is {found}, not {expected}, in {}", source());
                    return Err(Violation::WrongBytes(message));
                }
            }
        }
        Ok(())
    }
}
