//! The reply to PLAIN_DATA, with which servers keep the first allocation from erasing data.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// What a server knows about data that was written by plain address, outside of any allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlainData {
    /// The server stores no such data.
    Absent,
    /// The first and the last block of these addresses hold such data. There can be more after
    /// them.
    Within(Range<u64>),
    /// The cluster has had an allocation, so unallocated memory belongs to the allocator.
    Unprotected,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::encode;

    #[test]
    fn golden_plain_data() {
        assert_eq!(encode(&PlainData::Absent), [0]);
        assert_eq!(encode(&PlainData::Within(0..4096)), [1, 0, 0x80, 0x20]);
        assert_eq!(encode(&PlainData::Unprotected), [2]);
    }
}
