//! Requests to the raw servers.
//!
//! A request has eight bytes, the length of its payload and that of its reply (`u32`,
//! little-endian), and then the payload.

/// Length of the head of a request.
pub(crate) const HEAD_BYTES: usize = 8;

/// Length of the buffer for replies, and maximum length of a write.
pub(crate) const REPLY_BYTES: usize = 1 << 20;

/// Encodes the head of a request.
pub(crate) fn head(payload_bytes: usize, reply_bytes: usize) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&(payload_bytes as u32).to_le_bytes());
    head[4..].copy_from_slice(&(reply_bytes as u32).to_le_bytes());
    head
}

/// Missing part of the present request.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    payload_left: u64,
    reply_bytes: u64,
}

impl Requests {
    /// Parses received bytes. Returns the number of used bytes, and the length of the replies that
    /// are due. Fewer than [`HEAD_BYTES`] bytes remain.
    pub(crate) fn take(&mut self, received: &[u8]) -> (usize, u64) {
        let (mut at, mut owed_bytes) = (0, 0);
        loop {
            let payload = self.payload_left.min((received.len() - at) as u64);
            self.payload_left -= payload;
            at += payload as usize;
            if self.payload_left > 0 {
                return (at, owed_bytes);
            }
            owed_bytes += std::mem::take(&mut self.reply_bytes);
            let Some((head, _)) = received[at..].split_first_chunk::<HEAD_BYTES>() else {
                return (at, owed_bytes);
            };
            let word = |at: usize| {
                u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]])
            };
            (self.payload_left, self.reply_bytes) = (u64::from(word(0)), u64::from(word(4)));
            at += HEAD_BYTES;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_gets_its_replies_at_once() {
        let mut burst = Vec::new();
        for _ in 0..3 {
            burst.extend_from_slice(&head(5, 8));
            burst.extend_from_slice(b"hello");
        }
        assert_eq!(Requests::default().take(&burst), (burst.len(), 24));
    }

    #[test]
    fn a_request_may_come_in_pieces() {
        let mut request = head(4, 100).to_vec();
        request.extend_from_slice(b"data");
        for cut in 0..request.len() {
            let mut requests = Requests::default();
            let (used, owed) = requests.take(&request[..cut]);
            assert_eq!(owed, 0, "cut at {cut}");
            assert_eq!(
                requests.take(&request[used..]),
                (request.len() - used, 100),
                "cut at {cut}"
            );
        }
    }
}
