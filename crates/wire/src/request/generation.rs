//! The wire form of an allocation's generation.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::Malformed;

/// The unique ID of the allocation that a request is meant for. The server rejects the request if
/// that allocation no longer exists, so a delayed client can't touch memory that has been reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation(NonZeroU64);

impl Generation {
    /// The encoded length of a generation in bytes.
    pub const LEN: usize = 8;

    /// Wraps a generation number. Returns `None` for 0, which is never a valid generation.
    #[inline]
    pub fn new(number: u64) -> Option<Generation> {
        NonZeroU64::new(number).map(Generation)
    }

    /// Returns the raw number, as stored in
    /// [`Allocation::generation`](crate::meta::Allocation::generation).
    #[inline]
    pub fn get(self) -> u64 {
        self.0.get()
    }

    /// Parses the generation at the start of `body`, and returns it with the remaining bytes.
    #[inline]
    pub fn parse(body: &[u8]) -> Result<(Generation, &[u8]), Malformed> {
        let (number, rest) = body.split_first_chunk().ok_or(Malformed::Short)?;
        Ok((
            Generation::new(u64::from_le_bytes(*number)).ok_or(Malformed::NoGeneration)?,
            rest,
        ))
    }

    /// Encodes the generation as a little-endian number.
    #[inline]
    pub fn emit(self) -> [u8; Self::LEN] {
        self.get().to_le_bytes()
    }
}
