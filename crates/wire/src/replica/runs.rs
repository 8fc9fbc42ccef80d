//! The bytes in which two versions of a block differ, encoded as a sequence of *runs*. A run is an
//! offset in the block (2 bytes), a length (2 bytes), and that many new bytes.

use crate::{BLOCK_SIZE, Malformed};

type Block = [u8; BLOCK_SIZE as usize];

/// The length of a run's offset and length fields.
const HEAD_LEN: usize = 4;
/// We compare this many bytes at once to skip the unchanged parts of a block.
const CHUNK_LEN: usize = 128;

/// Encoded runs that are not empty, lie within a block, ascend and don't overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Runs<'a>(&'a [u8]);

impl<'a> Runs<'a> {
    /// The maximum encoded length in bytes. Longer runs would save too little over the whole block
    /// to be worth encoding.
    pub const MAX_LEN: usize = BLOCK_SIZE as usize / 2;

    /// Encodes the runs that turn `old` into `new`, for [`Runs::parse`]. Returns `None` if they
    /// would be longer than [`Runs::MAX_LEN`].
    pub fn encode(old: &Block, new: &Block) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        // The run that later differences can still extend.
        let mut run = 0..0;
        let old_chunks = old.as_chunks::<CHUNK_LEN>().0;
        let new_chunks = new.as_chunks::<CHUNK_LEN>().0;
        for (chunk, (old_chunk, new_chunk)) in old_chunks.iter().zip(new_chunks).enumerate() {
            if old_chunk == new_chunk {
                continue;
            }
            let words = old_chunk.as_chunks().0.iter().zip(new_chunk.as_chunks().0);
            for (word, (old_word, new_word)) in words.enumerate() {
                let changed_bits = u64::from_le_bytes(*old_word) ^ u64::from_le_bytes(*new_word);
                if changed_bits == 0 {
                    continue;
                }
                let at = chunk * CHUNK_LEN + word * 8;
                let start = at + changed_bits.trailing_zeros() as usize / 8;
                // A short gap takes fewer bytes than the head of another run.
                if run.is_empty() || start > run.end + HEAD_LEN {
                    push_run(&mut out, run.start, &new[run.clone()]);
                    run.start = start;
                }
                run.end = at + 8 - changed_bits.leading_zeros() as usize / 8;
            }
            if out.len() + HEAD_LEN + run.len() > Self::MAX_LEN {
                return None;
            }
        }
        push_run(&mut out, run.start, &new[run]);
        Some(out)
    }

    /// Checks encoded runs.
    ///
    /// # Errors
    /// If they are too long or cut off, or if a run is empty, overlaps or precedes an earlier one,
    /// or ends beyond the block.
    pub fn parse(bytes: &'a [u8]) -> Result<Runs<'a>, Malformed> {
        if bytes.len() > Self::MAX_LEN {
            return Err(Malformed::TooMany {
                count: bytes.len(),
                max: Self::MAX_LEN,
            });
        }
        let mut rest = bytes;
        let mut end = 0;
        while !rest.is_empty() {
            let (offset, new) = take_run(&mut rest).ok_or(Malformed::Short)?;
            if new.is_empty() || offset < end || offset + new.len() > size_of::<Block>() {
                return Err(Malformed::Reserved);
            }
            end = offset + new.len();
        }
        Ok(Runs(bytes))
    }

    /// Returns the encoded runs.
    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    /// Writes the new bytes into `block`.
    pub fn apply(self, block: &mut Block) {
        let mut rest = self.0;
        while let Some((offset, new)) = take_run(&mut rest) {
            block[offset..][..new.len()].copy_from_slice(new);
        }
    }
}

/// Appends a run to `out`, unless it is empty.
fn push_run(out: &mut Vec<u8>, offset: usize, new: &[u8]) {
    if !new.is_empty() {
        out.extend_from_slice(&(offset as u16).to_le_bytes());
        out.extend_from_slice(&(new.len() as u16).to_le_bytes());
        out.extend_from_slice(new);
    }
}

/// Removes the first run from `rest`, and returns its offset and bytes.
fn take_run<'a>(rest: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let head = rest.split_off(..HEAD_LEN)?;
    let offset = u16::from_le_bytes([head[0], head[1]]);
    let len = u16::from_le_bytes([head[2], head[3]]);
    Some((offset.into(), rest.split_off(..usize::from(len))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Block = [7; _];

    #[test]
    fn runs_turn_the_old_block_into_the_new_one() {
        for first in [0, 1, 7, 8, 127, 4095] {
            for len in [1, 2, 4, 9, 130] {
                for stride in [131, 136, 1000, 4096] {
                    let mut new = OLD;
                    for at in (first..new.len()).step_by(stride).take(12) {
                        new[at..(at + len).min(OLD.len())].fill(9);
                    }
                    let bytes = Runs::encode(&OLD, &new).unwrap();
                    let mut patched = OLD;
                    Runs::parse(&bytes).unwrap().apply(&mut patched);
                    assert!(patched == new, "{len} bytes at {first}, stride {stride}");
                }
            }
        }
    }

    #[test]
    fn runs_have_only_changed_bytes_and_short_gaps() {
        let mut new = OLD;
        assert_eq!(Runs::encode(&OLD, &new), Some(Vec::new()));
        new[6] = 1;
        new[9] = 2;
        new[4095] = 3;
        let expected = vec![6, 0, 4, 0, 1, 7, 7, 2, 0xff, 0x0f, 1, 0, 3];
        assert_eq!(Runs::encode(&OLD, &new), Some(expected));
    }

    #[test]
    fn the_longest_runs_are_accepted() {
        let mut new = OLD;
        new[..Runs::MAX_LEN - HEAD_LEN].fill(9);
        assert!(Runs::parse(&Runs::encode(&OLD, &new).unwrap()).is_ok());
        new[Runs::MAX_LEN - HEAD_LEN] = 9;
        assert_eq!(Runs::encode(&OLD, &new), None);
    }

    #[test]
    fn invalid_runs_are_rejected() {
        let too_long = [&[0, 0, 0, 8][..], &[1; 0x800]].concat();
        for (bytes, fault) in [
            (&[0, 0, 1][..], "half a head"),
            (&[0, 0, 2, 0, 1], "missing bytes"),
            (&[0, 0, 0, 0], "empty"),
            (&[0xff, 0x0f, 2, 0, 1, 1], "beyond the block"),
            (&[4, 0, 2, 0, 1, 1, 5, 0, 1, 0, 1], "overlapping"),
            (&[4, 0, 1, 0, 1, 2, 0, 1, 0, 1], "descending"),
            (&too_long, "too long"),
        ] {
            assert!(Runs::parse(bytes).is_err(), "{fault}");
        }
    }
}
