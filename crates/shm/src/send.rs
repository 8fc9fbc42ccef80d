//! Zero-copy sends, in which the kernel copies bytes from the mapped segment straight into a
//! socket.
//!
//! We take no locks, so writers can change blocks during the send. We therefore check each block's
//! sequence number afterwards and report the ranges that changed. The caller then resends those
//! from a consistent copy.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

use crate::layout::FLAG_TORN;
use crate::mutant;
use crate::segment::Segment;
use crate::span::{BlockSpan, Span};
use crate::sync::atomic::Ordering::{Acquire, Relaxed};
use crate::sync::atomic::fence;

impl Segment {
    /// Sends `head` followed by the contents of the span over a blocking socket.
    ///
    /// Returns the ranges whose sent bytes can't be trusted, because their block either changed
    /// during the send or is poisoned. The caller must follow up by sending a consistent copy of
    /// these ranges, or an error. Each range lies within one block. The bytes from every other
    /// block were sent as an atomic copy.
    ///
    /// # Errors
    /// Any error of `sendmsg(2)`. It is then unknown how many bytes were sent.
    ///
    /// # Panics
    /// If the span was created for a larger segment.
    pub fn send(&self, span: Span, head: &[u8], socket: BorrowedFd<'_>) -> io::Result<Vec<Span>> {
        assert!(span.end() <= self.k_bytes(), "a span of a larger segment");
        let seq = |part: BlockSpan| self.map.entry(part.block).seq.load(Relaxed);
        let before: Vec<_> = span.block_spans().map(seq).collect();
        // As in any seqlock read, the fences keep the access to the bytes between the two loads of
        // `seq`.
        fence(Acquire);
        self.send_all(span, head, socket)?;
        fence(Acquire);
        mutant!(Uncorrected in self.mutant, return Ok(Vec::new()));
        let mut changed = Vec::new();
        for (part, seq_before) in span.block_spans().zip(before) {
            let is_torn = self.map.entry(part.block).flags.load(Acquire) & FLAG_TORN != 0;
            let is_unchanged = seq_before % 2 == 0 && seq(part) == seq_before;
            if !is_unchanged || is_torn {
                changed.push(span.part(part.skip_bytes, part.len_bytes));
            }
        }
        Ok(changed)
    }

    fn send_all(&self, span: Span, mut head: &[u8], socket: BorrowedFd<'_>) -> io::Result<()> {
        let mut left = span;
        while !head.is_empty() || !left.is_empty() {
            // Blocks are contiguous in the mapping, so one pointer covers the whole rest of the
            // span.
            let block = left.offset() / BLOCK;
            let within = (left.offset() % BLOCK) as usize;
            let bytes = if left.is_empty() {
                ptr::null_mut()
            } else {
                self.map.block(block).wrapping_add(within)
            };
            let mut parts = [
                libc::iovec {
                    iov_base: head.as_ptr().cast_mut().cast(),
                    iov_len: head.len(),
                },
                libc::iovec {
                    iov_base: bytes.cast(),
                    iov_len: left.len_bytes(),
                },
            ];
            // SAFETY: `msghdr` is a C struct of integers and pointers, for which all zeros is
            // valid.
            let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
            message.msg_iov = parts.as_mut_ptr();
            message.msg_iovlen = parts.len();
            // SAFETY: the kernel only reads the two buffers. `head` is a borrowed slice. The span
            // lies inside the data, which stays mapped while `self` exists and which no Rust
            // reference covers.
            let sent = unsafe {
                libc::sendmsg(socket.as_raw_fd(), &raw const message, libc::MSG_NOSIGNAL)
            };
            let Ok(sent) = usize::try_from(sent) else {
                match io::Error::last_os_error() {
                    error if error.kind() == io::ErrorKind::Interrupted => continue,
                    error => return Err(error),
                }
            };
            let head_sent = sent.min(head.len());
            let span_sent = sent - head_sent;
            head = &head[head_sent..];
            left = left.part(span_sent, left.len_bytes() - span_sent);
        }
        Ok(())
    }
}

const BLOCK: u64 = crate::layout::BLOCK_BYTES as u64;

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use mcomp_test_support::wait::TIMEOUT;

    use crate::tests::Scratch;

    #[test]
    fn unchanged_blocks_are_sent_correctly() {
        let scratch = Scratch::new();
        let segment = scratch.segment(300);
        let bytes: Vec<u8> = (0..300 * 4096u32).map(|at| (at / 5) as u8).collect();
        segment
            .write(segment.span(0, bytes.len() as u64).unwrap(), &bytes)
            .unwrap();
        let (near, mut far) = UnixStream::pair().unwrap();
        far.set_read_timeout(Some(TIMEOUT)).unwrap();
        for (offset, len) in [(0, bytes.len()), (5, 1_000_000), (4095, 2), (77, 0)] {
            let span = segment.span(offset as u64, len as u64).unwrap();
            let received = std::thread::scope(|scope| {
                let receiving = scope.spawn(|| {
                    let mut received = vec![0; 4 + len];
                    far.read_exact(&mut received).unwrap();
                    received
                });
                assert!(
                    segment
                        .send(span, b"head", near.as_fd())
                        .unwrap()
                        .is_empty()
                );
                receiving.join().unwrap()
            });
            assert!(received[..4] == *b"head" && received[4..] == bytes[offset..offset + len]);
        }
        drop(far);
        assert!(
            segment
                .send(segment.span(0, 9).unwrap(), b"", near.as_fd())
                .is_err(),
            "the receiver has closed the socket"
        );
    }

    #[test]
    fn blocks_that_change_during_the_send_are_returned() {
        let scratch = Scratch::new();
        let segment = scratch.segment(1024);
        let span = segment.span(100, 1023 * 4096).unwrap();
        let changed = std::thread::scope(|scope| {
            // Each thread owns its end, so that its panic ends the wait of the other thread.
            let (near, mut far) = UnixStream::pair().unwrap();
            let segment = &segment;
            scope.spawn(move || {
                // The first byte has arrived: the sender has read `seq` of all blocks, and waits
                // for the full socket.
                let mut received = vec![0; span.len_bytes()];
                far.read_exact(&mut received[..1]).unwrap();
                for offset in [100, 3 * 4096, 1022 * 4096 + 7] {
                    segment
                        .write(segment.span(offset, 1).unwrap(), b"x")
                        .unwrap();
                }
                far.read_exact(&mut received[1..]).unwrap();
            });
            segment.send(span, b"", near.as_fd()).unwrap()
        });
        let changed: Vec<_> = changed
            .iter()
            .map(|part| (part.offset(), part.len_bytes()))
            .collect();
        assert_eq!(
            changed,
            [(100, 3996), (3 * 4096, 4096), (1022 * 4096, 4096)]
        );
    }
}
