//! Replacement for `src/reader.rs`: the read-only side of a segment in an array.

use std::io;
use std::sync::Arc;

use crate::copy;
use crate::layout::{BLOCK_BYTES, SegmentHeader};
use crate::map::Map;
use crate::mutant::Mutant;

pub(crate) struct SegmentReader {
    pub(crate) map: Arc<Map>,
    pub(crate) mutant: Mutant,
}

impl SegmentReader {
    pub(crate) fn header(&self) -> &SegmentHeader {
        self.map.header()
    }

    /// The model has no other machines.
    pub(crate) fn is_exclusive(&self, _block: u64) -> bool {
        false
    }

    /// The kernel copies words in any order, like any other reader.
    pub(crate) fn pread_shadow(&self, block: u64, bytes: &mut [u8; BLOCK_BYTES]) -> io::Result<()> {
        // SAFETY: both have `BLOCK_BYTES`.
        unsafe { copy::from_shared(self.map.shadow(block), bytes.as_mut_ptr(), BLOCK_BYTES) };
        Ok(())
    }
}
