//! The values in a WRONG_CLUSTER reply to HELLO, from which `mcomp doctor` works out which side has
//! the wrong mcomp.cfg.

use serde::{Deserialize, Serialize};

use crate::{Malformed, limits};

/// The first setting that differs between a client and the process that rejected its HELLO. In the
/// reply's body, it precedes the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mismatch {
    /// The cluster's name.
    Cluster,
    /// The ID of the server or snapshot process at this address.
    Id,
    /// The number of replicas per block.
    Replicas {
        /// The value at the process that received the HELLO.
        process: u32,
        /// The value in the HELLO.
        client: u32,
    },
    /// The bytes of memory per server.
    Size {
        /// The value at the process that received the HELLO.
        process: u64,
        /// The value in the HELLO.
        client: u64,
    },
}

impl Mismatch {
    /// Decodes the body of a WRONG_CLUSTER reply to HELLO into the mismatch and the error message.
    pub fn decode(body: &[u8]) -> Result<(Mismatch, String), Malformed> {
        let (mismatch, message) = postcard::take_from_bytes(body).map_err(|_| Malformed::Short)?;
        Ok((mismatch, limits::decode_message(message)))
    }
}
