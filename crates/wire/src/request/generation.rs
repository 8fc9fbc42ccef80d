//! The generation of an allocation, as requests carry it.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::Malformed;

/// Generation of the allocation to which a request belongs. A server rejects the request if that
/// allocation has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation(NonZeroU64);

impl Generation {
    /// Length on the wire in bytes.
    pub const LEN: usize = 8;

    /// Returns `None` for 0, which no allocation has.
    #[inline]
    pub fn new(number: u64) -> Option<Generation> {
        NonZeroU64::new(number).map(Generation)
    }

    /// The number, as in [`Allocation::generation`](crate::meta::Allocation::generation).
    #[inline]
    pub fn get(self) -> u64 {
        self.0.get()
    }

    /// Splits a body into the generation and the rest.
    #[inline]
    pub fn parse(body: &[u8]) -> Result<(Generation, &[u8]), Malformed> {
        let (number, rest) = body.split_first_chunk().ok_or(Malformed::Short)?;
        Ok((
            Generation::new(u64::from_le_bytes(*number)).ok_or(Malformed::NoGeneration)?,
            rest,
        ))
    }

    /// Encodes the generation.
    #[inline]
    pub fn emit(self) -> [u8; Self::LEN] {
        self.get().to_le_bytes()
    }
}
