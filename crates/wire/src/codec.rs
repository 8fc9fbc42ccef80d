//! Encodes and decodes the bodies of control messages with postcard.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Malformed;

/// Encodes the body of a control message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    // Most messages fit in 128 bytes. Growing an empty buffer to that size would take five
    // allocations.
    let mut body = Vec::with_capacity(128);
    postcard::to_extend(message, &mut body)
        .expect("control messages hold nothing that postcard cannot encode");
    body
}

/// Decodes the body of a control message. Trailing bytes are an error, and any failure of postcard
/// itself is reported as [`Malformed::Short`].
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Malformed> {
    match postcard::take_from_bytes(body) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => Err(Malformed::Trailing(rest.len())),
        Err(_) => Err(Malformed::Short),
    }
}
