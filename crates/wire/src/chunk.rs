//! The body of a SNAPSHOT_CHUNK frame. Each snapshot process streams its server's memory to the
//! snapshot master in chunks, and the master writes their bytes to the snapshot file without
//! decoding them.

use crate::{Malformed, limits};

/// The length of a chunk's header in bytes.
const HEAD_LEN: usize = 24;

/// One contiguous range of memory in a snapshot, possibly compressed. It borrows its bytes from the
/// frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk<'a> {
    /// The start address of the memory range.
    pub addr: u64,
    /// The uncompressed length of the range in bytes, at most [`limits::MAX_PAYLOAD`].
    pub length: u32,
    /// The chunk's CRC-32, as it will be stored in the snapshot file.
    pub crc: u32,
    /// How `stored` is encoded: 0 for raw bytes, 1 for zstd, or 2 for a range of zeros.
    pub codec: u8,
    /// The encoded bytes, exactly as they will be stored in the snapshot file.
    pub stored: &'a [u8],
}

impl<'a> Chunk<'a> {
    /// Encodes the chunk's header. In the frame, `stored` follows it.
    pub fn emit_head(&self) -> [u8; HEAD_LEN] {
        let mut head = [0; HEAD_LEN];
        head[..8].copy_from_slice(&self.addr.to_le_bytes());
        head[8..12].copy_from_slice(&self.length.to_le_bytes());
        head[12..16].copy_from_slice(&self.crc.to_le_bytes());
        head[16] = self.codec;
        head
    }

    /// Decodes the body of a SNAPSHOT_CHUNK frame. This checks the lengths, but not the CRC.
    pub fn parse(body: &'a [u8]) -> Result<Chunk<'a>, Malformed> {
        let (head, stored) = body
            .split_first_chunk::<HEAD_LEN>()
            .ok_or(Malformed::Short)?;
        if head[17..] != [0; 7] {
            return Err(Malformed::Reserved);
        }
        let length = u32::from_le_bytes(head[8..12].try_into().expect("four bytes"));
        let longest = stored.len().max(length as usize);
        if longest > limits::MAX_PAYLOAD {
            return Err(Malformed::TooLarge {
                length: longest as u64,
                max: limits::MAX_PAYLOAD as u64,
            });
        }
        Ok(Chunk {
            addr: u64::from_le_bytes(head[..8].try_into().expect("eight bytes")),
            length,
            crc: u32::from_le_bytes(head[12..16].try_into().expect("four bytes")),
            codec: head[16],
            stored,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let chunk = Chunk {
            addr: 0x1000,
            length: 4096,
            crc: 7,
            codec: 1,
            stored: b"z",
        };
        let mut body = chunk.emit_head().to_vec();
        body.extend_from_slice(chunk.stored);
        let mut expected = [0; 25];
        expected[1] = 0x10;
        expected[9] = 0x10;
        expected[12] = 7;
        expected[16] = 1;
        expected[24] = b'z';
        assert_eq!(body, expected);
        assert_eq!(Chunk::parse(&body), Ok(chunk));
        assert_eq!(Chunk::parse(&body[..23]), Err(Malformed::Short));
        body[20] = 1;
        assert_eq!(Chunk::parse(&body), Err(Malformed::Reserved));
    }
}
