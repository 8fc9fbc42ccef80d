//! Frames the control socket's messages as lines of JSON, with a length limit and timeouts.

use std::io::{self, BufRead, BufReader, Write};
use std::time::{Duration, Instant};

use mcomp_net::Stream;
use serde::Serialize;

/// The longest line that we accept. That is plenty, because a reply contains at most one error
/// message.
pub(super) const LINE_BYTES_MAX: usize = 16 << 10;

/// Timeout for sending one line.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket that sends and receives newline-terminated messages.
pub(super) struct LineStream(BufReader<Stream>);

impl LineStream {
    pub(super) fn new(stream: Stream) -> LineStream {
        LineStream(BufReader::new(stream))
    }

    /// Reads the next line, without its newline. Returns `None` if the peer has closed the
    /// connection.
    pub(super) fn next(&mut self, deadline: Instant) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.0.get_ref().set_timeout(Some(left))?;
            let bytes = match self.0.fill_buf() {
                Ok([]) => return Ok(None),
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            let end = bytes.iter().position(|byte| *byte == b'\n');
            let taken = end.unwrap_or(bytes.len());
            if line.len() + taken > LINE_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the line is too long",
                ));
            }
            line.extend_from_slice(&bytes[..taken]);
            self.0.consume(taken + usize::from(end.is_some()));
            if end.is_some() {
                return Ok(Some(line));
            }
        }
    }

    /// Sends `value` as one line of JSON.
    pub(super) fn send(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(value)?;
        bytes.push(b'\n');
        self.0.get_ref().set_timeout(Some(WRITE_TIMEOUT))?;
        self.0.get_mut().write_all(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    fn soon() -> Instant {
        Instant::now() + TIMEOUT
    }

    fn lines() -> (LineStream, UnixStream) {
        let (near, far) = UnixStream::pair().unwrap();
        (LineStream::new(Stream::from(near)), far)
    }

    #[test]
    fn lines_may_arrive_in_parts() {
        let (mut lines, mut far) = lines();
        far.write_all(b"first\nsec").unwrap();
        assert_eq!(lines.next(soon()).unwrap().unwrap(), b"first");
        far.write_all(b"ond\n\nrest").unwrap();
        assert_eq!(lines.next(soon()).unwrap().unwrap(), b"second");
        assert_eq!(lines.next(soon()).unwrap().unwrap(), b"");
        drop(far);
        assert_eq!(
            lines.next(soon()).unwrap(),
            None,
            "a line without a newline is dropped"
        );
    }

    #[test]
    fn length_and_time_of_a_line_are_limited() {
        let (mut lines, mut far) = lines();
        far.write_all(&vec![b'x'; LINE_BYTES_MAX + 1]).unwrap();
        assert_eq!(
            lines.next(soon()).unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        let (mut lines, mut far) = self::lines();
        far.write_all(b"trickle").unwrap();
        let late = lines
            .next(Instant::now() + Duration::from_millis(20))
            .unwrap_err();
        assert!(
            matches!(
                late.kind(),
                io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
            ),
            "{late}"
        );
    }
}
