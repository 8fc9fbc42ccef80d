//! The fragments in which servers send each other metadata messages, which can be larger than a
//! frame. Their contents are opaque here: the `consensus` crate defines the messages.

use crate::Malformed;

/// The body of a PEER frame: one fragment of a metadata message, such as a Raft message, from one
/// server to another. The fragments of a message are sent consecutively on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerFragment<'a> {
    /// The ID of the sending server.
    pub from: u32,
    /// Whether the message continues in another fragment.
    pub more: bool,
    /// This fragment's share of the message.
    pub bytes: &'a [u8],
}

impl<'a> PeerFragment<'a> {
    /// Appends the encoded fragment to `out`: four bytes each for `from` and `more`, followed by
    /// `bytes`.
    pub fn emit(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.from.to_le_bytes());
        out.extend_from_slice(&u32::from(self.more).to_le_bytes());
        out.extend_from_slice(self.bytes);
    }

    /// Decodes the body of a PEER frame.
    pub fn parse(body: &'a [u8]) -> Result<PeerFragment<'a>, Malformed> {
        let (from, rest) = body.split_first_chunk::<4>().ok_or(Malformed::Short)?;
        let (more, bytes) = rest.split_first_chunk::<4>().ok_or(Malformed::Short)?;
        let more = match u32::from_le_bytes(*more) {
            0 => false,
            1 => true,
            _ => return Err(Malformed::Reserved),
        };
        Ok(PeerFragment {
            from: u32::from_le_bytes(*from),
            more,
            bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_peer_part() {
        let part = PeerFragment {
            from: 2,
            more: true,
            bytes: b"xy",
        };
        let mut bytes = Vec::new();
        part.emit(&mut bytes);
        assert_eq!(bytes, [2, 0, 0, 0, 1, 0, 0, 0, b'x', b'y']);
        assert_eq!(PeerFragment::parse(&bytes), Ok(part));
        assert_eq!(PeerFragment::parse(&bytes[..7]), Err(Malformed::Short));
        bytes[4] = 2;
        assert_eq!(PeerFragment::parse(&bytes), Err(Malformed::Reserved));
    }
}
