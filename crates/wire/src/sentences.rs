//! Sentences of rejections that the receiving program reads as well.
//!
//! The body of a rejection is a sentence for the user, and programs decide by the status. For the rejections here, the
//! status is not precise enough. So each sentence is written and read in this file only.

/// Sentence of DENIED for a HELLO without a nonce, from a process that has a secret.
pub const SECRET_REQUIRED: &str = "this server requires authentication: set security.secret_file";

/// Whether `message` is [`SECRET_REQUIRED`] or its beginning. The sender cuts it to the bytes that it has received.
pub fn is_secret_required(message: &str) -> bool {
    SECRET_REQUIRED.starts_with(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_secret_is_recognized_at_any_length() {
        for len in 0..=SECRET_REQUIRED.len() {
            assert!(is_secret_required(&SECRET_REQUIRED[..len]), "{len} bytes");
        }
        assert!(!is_secret_required("this server has no secret"));
    }
}
