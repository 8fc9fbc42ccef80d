//! The encoding of control bodies: postcard, without trailing bytes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Malformed;

/// Encodes a control body.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    // Most messages are shorter. A buffer that grows from 0 would be allocated five times.
    let room = Vec::with_capacity(128);
    postcard::to_extend(message, room)
        .expect("control messages hold nothing that postcard cannot encode")
}

/// Decodes a control body. Trailing bytes are an error.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Malformed> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(Malformed::Trailing(rest.len())),
        Err(_) => Err(Malformed::Short),
    }
}
