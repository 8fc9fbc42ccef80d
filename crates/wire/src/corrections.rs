//! Corrections, which form the second frame of the reply to a large read.
//!
//! To avoid a copy, the server lets the kernel send a large read straight from the segment, so a
//! concurrent write can change the bytes while they are being sent. The server therefore follows up
//! with a consistent copy of each block that changed. Once the client has applied these
//! corrections, every block has been read atomically.

use crate::Malformed;

/// The length of a correction's header in bytes: a 4-byte offset and a 4-byte length.
pub const CORRECTION_HEAD_LEN: usize = 8;

/// A validated list of byte ranges that replace parts of a large read, borrowed from the frame. The
/// ranges are in ascending order and don't overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Corrections<'a>(&'a [u8]);

impl<'a> Corrections<'a> {
    /// Appends the header of a correction, after which the caller must append `len` bytes. `offset`
    /// is relative to the start of the read.
    pub fn emit_head(offset: u32, len: u32, out: &mut Vec<u8>) {
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend_from_slice(&len.to_le_bytes());
    }

    /// Parses the corrections for a read of `len` bytes, and checks that they are non-empty, in
    /// ascending order, and inside the read.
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

    /// Overwrites the corrected ranges in `target`, which must contain the whole result of the
    /// read.
    pub fn apply(self, target: &mut [u8]) {
        let mut rest = self.0;
        while let Some((offset, bytes, next)) = split(rest) {
            target[offset..offset + bytes.len()].copy_from_slice(bytes);
            rest = next;
        }
    }
}

/// Splits off the first correction. Returns its offset, its bytes and the rest of the body, or
/// `None` if the body is too short.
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
