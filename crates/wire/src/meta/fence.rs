//! Fencing tokens, with which a request proves that its sender still holds a lease or a lock. The
//! metadata issues them, and data requests carry them in a fixed layout.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::Malformed;

/// A fencing token, which proves that the sender of a request still holds a lease or lock. It
/// precedes the body of a data request that has the flag FENCED.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// The ID of the lease, or the lock's ID as returned in
    /// [`CommandResult::Locked`](super::CommandResult::Locked).
    pub id: Uuid,
    /// The token's number. All leases and locks draw their numbers from one increasing counter, so
    /// a server can tell whether a token is stale or just newer than the log entries it has
    /// applied.
    pub number: u64,
}

impl Fence {
    /// The encoded length of a fencing token in bytes.
    pub const LEN: usize = 24;

    /// Encodes the token as its 16-byte ID followed by its little-endian number.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(self.id.as_bytes());
        bytes[16..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Parses the fencing token at the start of `body`, and returns it with the remaining bytes.
    pub fn parse(body: &[u8]) -> Result<(Fence, &[u8]), Malformed> {
        let (id, rest) = body.split_first_chunk::<16>().ok_or(Malformed::Short)?;
        let (number, rest) = rest.split_first_chunk::<8>().ok_or(Malformed::Short)?;
        Ok((
            Fence {
                id: Uuid::from_bytes(*id),
                number: u64::from_le_bytes(*number),
            },
            rest,
        ))
    }
}

/// Returns the ID that represents a lock in fencing tokens, which is the 128-bit FNV-1a hash of its
/// name. A semaphore XORs this with the token's number, so that concurrent holders don't fence each
/// other off.
///
/// A hash collision can't make a stale token valid, because token numbers are unique across all
/// locks.
pub fn lock_id(name: &str) -> Uuid {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let hash = name.bytes().fold(BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(PRIME)
    });
    Uuid::from_u128(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_fence() {
        let fence = Fence {
            id: Uuid::from_u128(0x0102),
            number: 0x0304,
        };
        let mut bytes = fence.emit().to_vec();
        assert_eq!(
            bytes,
            [
                0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 4, 3, 0, 0, 0, 0, 0, 0
            ]
        );
        assert_eq!(Fence::parse(&bytes[..23]), Err(Malformed::Short));
        bytes.push(9);
        assert_eq!(Fence::parse(&bytes), Ok((fence, &[9][..])));
    }

    #[test]
    fn lock_ids_are_those_of_fnv() {
        // Published values of FNV-1a with 128 bits, for the empty string and for "a".
        assert_eq!(lock_id("").as_u128(), 0x6c62272e07bb014262b821756295c58d);
        assert_eq!(lock_id("a").as_u128(), 0xd228cb696f1a8caf78912b704e4a8964);
    }
}
