//! The list of address ranges in a vectored request (READV, WRITEV or ACCUMULATE).

use crate::{Malformed, limits};

const ENTRY: usize = 16;

/// A validated list of `(address, length)` pairs, borrowed from the frame.
///
/// Invariant: the number of entries is within the limit for the request's kind, and the lengths add
/// up to at most [`limits::MAX_PAYLOAD`]. The server still has to check that the ranges lie within
/// its memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Ranges<'a> {
    entries: &'a [u8],
    total: usize,
}

impl<'a> Ranges<'a> {
    /// Parses the list of ranges at the start of `body`, and returns it with the remaining bytes.
    pub fn parse(body: &'a [u8]) -> Result<(Ranges<'a>, &'a [u8]), Malformed> {
        Ranges::parse_up_to(limits::MAX_RANGES, body)
    }

    /// Like [`Ranges::parse`], but with a custom limit on the number of ranges.
    pub(crate) fn parse_up_to(
        max: usize,
        body: &'a [u8],
    ) -> Result<(Ranges<'a>, &'a [u8]), Malformed> {
        let (head, rest) = body.split_at_checked(8).ok_or(Malformed::Short)?;
        let count = u32::from_le_bytes(head[..4].try_into().expect("four bytes")) as usize;
        if head[4..] != [0; 4] {
            return Err(Malformed::Reserved);
        }
        if count > max {
            return Err(Malformed::TooMany { count, max });
        }
        let (entries, rest) = rest
            .split_at_checked(count * ENTRY)
            .ok_or(Malformed::Short)?;
        let mut ranges = Ranges { entries, total: 0 };
        let total = ranges
            .iter()
            .try_fold(0u64, |sum, (_, len)| sum.checked_add(len));
        match total {
            Some(total) if total <= limits::MAX_PAYLOAD as u64 => ranges.total = total as usize,
            _ => {
                return Err(Malformed::TooLarge {
                    length: total.unwrap_or(u64::MAX),
                    max: limits::MAX_PAYLOAD as u64,
                });
            }
        }
        Ok((ranges, rest))
    }

    /// Appends a list of `(address, length)` pairs to `out`, in the format that [`Ranges::parse`]
    /// reads.
    pub fn emit(list: &[(u64, u64)], out: &mut Vec<u8>) {
        debug_assert!(list.len() <= limits::MAX_ACCUMULATE_RANGES);
        out.extend_from_slice(&(list.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for (addr, len) in list {
            out.extend_from_slice(&addr.to_le_bytes());
            out.extend_from_slice(&len.to_le_bytes());
        }
    }

    /// Iterates over the `(address, length)` pairs in request order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (u64, u64)> + use<'a> {
        self.entries.chunks_exact(ENTRY).map(|entry| {
            let addr = u64::from_le_bytes(entry[..8].try_into().expect("eight bytes"));
            let len = u64::from_le_bytes(entry[8..].try_into().expect("eight bytes"));
            (addr, len)
        })
    }

    /// Returns the length of the encoded list in bytes.
    pub(crate) fn body_len(&self) -> usize {
        8 + self.entries.len()
    }

    /// Returns the total length of the ranges in bytes.
    pub fn total(&self) -> usize {
        self.total
    }
}

impl std::fmt::Debug for Ranges<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}
