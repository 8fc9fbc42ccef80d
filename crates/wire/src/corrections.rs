//! Corrections: the last part of the reply to a large read.
//!
//! The kernel sends such a read straight from the segment, so bytes may change while they are sent.
//! The last part then has the blocks that have changed, each as it was at one instant.

use crate::Malformed;

/// Length of the header of a correction: offset and length, 4 bytes each.
pub const CORRECTION_HEAD_LEN: usize = 8;

/// Corrections in ascending order, read in place from the frame. They do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrections<'a>(&'a [u8]);

impl<'a> Corrections<'a> {
    /// Appends the header of a correction. The caller appends its `len` bytes. `offset` counts from
    /// the first byte of the read.
    pub fn emit_head(offset: u32, len: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend_from_slice(&len.to_le_bytes());
    }

    /// Parses the corrections of a read of `len` bytes.
    pub fn parse(body: &'a [u8], len: usize) -> Result<Corrections<'a>, Malformed> {
        let mut rest = body;
        let mut end = 0;
        while !rest.is_empty() {
            let (offset, bytes, next) = split(rest).ok_or(Malformed::Short)?;
            if bytes.is_empty() || offset < end || offset + bytes.len() > len {
                return Err(Malformed::TooLarge {
                    length: (offset + bytes.len()) as u64,
                    max: len as u64,
                });
            }
            rest = next;
            end = offset + bytes.len();
        }
        Ok(Corrections(body))
    }

    /// Applies the corrections to the bytes of the read. `target` has the length of the read.
    pub fn apply(self, target: &mut [u8]) {
        let mut rest = self.0;
        while let Some((offset, bytes, next)) = split(rest) {
            target[offset..offset + bytes.len()].copy_from_slice(bytes);
            rest = next;
        }
    }
}

/// Splits a body into the offset and the bytes of the first correction, and the rest.
fn split(body: &[u8]) -> Option<(usize, &[u8], &[u8])> {
    let (head, rest) = body.split_first_chunk::<CORRECTION_HEAD_LEN>()?;
    let [offset, len] = [0, 4].map(|at| {
        u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]) as usize
    });
    let (bytes, next) = rest.split_at_checked(len)?;
    Some((offset, bytes, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(corrections: &[(u32, &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        for (offset, bytes) in corrections {
            Corrections::emit_head(*offset, bytes.len() as u32, &mut out);
            out.extend_from_slice(bytes);
        }
        out
    }

    #[test]
    fn corrections_replace_only_their_bytes() {
        let mut target = *b"abcdefgh";
        let body = body(&[(1, b"BC"), (3, b"D"), (7, b"H")]);
        assert_eq!(body[..10], [1, 0, 0, 0, 2, 0, 0, 0, b'B', b'C']);
        Corrections::parse(&body, 8).unwrap().apply(&mut target);
        assert_eq!(&target, b"aBCDefgH");
        Corrections::parse(&[], 8).unwrap().apply(&mut target);
        assert_eq!(&target, b"aBCDefgH");
    }

    #[test]
    fn invalid_corrections_are_rejected() {
        for wrong in [
            &[(7, &b"HI"[..])][..],
            &[(2, b"C"), (1, b"B")],
            &[(1, b"BC"), (2, b"C")],
            &[(1, b"")],
        ] {
            assert!(
                matches!(
                    Corrections::parse(&body(wrong), 8),
                    Err(Malformed::TooLarge { .. })
                ),
                "{wrong:?}"
            );
        }
        let whole = body(&[(1, b"BC")]);
        for len in 1..whole.len() {
            assert_eq!(
                Corrections::parse(&whole[..len], 8),
                Err(Malformed::Short),
                "{len}"
            );
        }
        let endless = [u32::MAX.to_le_bytes(), u32::MAX.to_le_bytes()].concat();
        assert_eq!(Corrections::parse(&endless, 8), Err(Malformed::Short));
    }
}
