//! Parses and builds frames in byte buffers. A frame consists of a fixed-size header and a body.
//!
//! Both directions batch their system calls. A [`ReceiveBuffer`] reads as much as it can at once
//! and then yields the complete frames, so a burst of pipelined requests costs one `recv`. Replies
//! are built in place in a plain `Vec<u8>`, with [`begin_frame`] and [`finish_frame`], so the
//! replies to that burst cost one `send`.

use std::io::{self, IoSliceMut, Read};
use std::ops::Range;

use mcomp_wire::{FrameError, HEADER_LEN, Header, Kind, Status, flags, limits};

use crate::copy_speed::{PAGE, mid_page_offset};

/// The most that we buffer while we are blocked in a send. It is enough for an hour of keepalives.
const MAX_READ_AHEAD: usize = 1 << 20;

/// The receive buffer size for a busy connection whose frames are all small.
const SMALL: usize = 16 << 10;

/// The initial receive buffer size. It is small because a server can have thousands of idle
/// connections.
const FIRST: usize = 4 << 10;

/// The smallest buffer in which we start frames in the middle of a page. Even after skipping up to
/// a page, such a buffer still has room for [`SMALL`] bytes.
const LARGE: usize = SMALL + PAGE;

/// Buffers the bytes received from a socket, and splits them into verified frames.
///
/// Invariants: `start <= end <= buffer.len()`, and `buffer[start..end]` are the unread bytes. If
/// `pending` is set, it is the parsed header of an incomplete frame that begins at `start`.
#[derive(Debug)]
pub struct ReceiveBuffer {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    pending: Option<Header>,
    max_body: usize,
    /// Length of the previous frame, which is our guess for the length of the next one.
    last: usize,
    /// Whether the last `recv` returned as many bytes as we asked for, which suggests that more are
    /// waiting.
    filled: bool,
    /// Maximum number of bytes to read in one `recv`.
    max_read_size: usize,
}

/// Result of [`ReceiveBuffer::fill_direct`].
#[derive(Clone, Copy, Debug)]
pub enum FillResult {
    /// The peer has closed the connection.
    Closed,
    /// The received bytes went into the receive buffer, and the target doesn't contain a usable
    /// body.
    Buffer,
    /// The expected frame has arrived, and the start of its body is in the target.
    Body {
        /// The frame's header.
        header: Header,
        /// Number of body bytes already in the target. The caller must read the rest from the
        /// socket.
        received: usize,
    },
}

/// A complete, verified frame. Its body is still stored in the [`ReceiveBuffer`] that returned it.
#[derive(Clone, Debug)]
pub struct ReceivedFrame {
    /// The frame's header.
    pub header: Header,
    body: Range<usize>,
}

impl ReceivedFrame {
    /// Returns the frame's body. `buffer` must be the memory that the frame was received into, as
    /// returned by [`ReceiveBuffer::lend`].
    #[inline]
    pub fn body_in<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.body.clone()]
    }
}

impl ReceiveBuffer {
    /// Creates an empty buffer that rejects frames with bodies longer than `max_body` bytes.
    pub fn new(max_body: usize) -> ReceiveBuffer {
        ReceiveBuffer {
            buffer: Vec::new(),
            start: 0,
            end: 0,
            pending: None,
            max_body,
            last: 0,
            filled: false,
            max_read_size: usize::MAX,
        }
    }

    /// Changes the maximum body length for subsequent frames.
    pub fn set_max_body(&mut self, max_body: usize) {
        self.max_body = max_body;
    }

    /// Limits each `recv` to `bytes`, so that copying a large frame doesn't keep other threads on
    /// the same core waiting for long.
    pub fn set_max_read_size(&mut self, bytes: usize) {
        self.max_read_size = bytes;
    }

    /// Verifies and returns the next frame, or returns `None` if it hasn't been received
    /// completely.
    #[inline]
    pub fn take(&mut self) -> Result<Option<ReceivedFrame>, FrameError> {
        let Some(header) = self.complete_header()? else {
            return Ok(None);
        };
        let body = self.start + HEADER_LEN..self.start + HEADER_LEN + header.length as usize;
        let end = body.end;
        header.check_body(&self.buffer[body.clone()])?;
        self.pending = None;
        self.last = end - self.start;
        self.start = end;
        Ok(Some(ReceivedFrame { header, body }))
    }

    /// Whether [`ReceiveBuffer::take`] needs more bytes before it can return a frame or an error.
    pub(crate) fn needs_more(&mut self) -> bool {
        matches!(self.complete_header(), Ok(None))
    }

    /// Returns the next frame's header, or `None` if that frame hasn't been received completely.
    #[inline(always)]
    fn complete_header(&mut self) -> Result<Option<Header>, FrameError> {
        let header = match self.pending {
            Some(header) => header,
            None => match self.buffer[self.start..self.end].first_chunk::<HEADER_LEN>() {
                None => return Ok(None),
                Some(bytes) => {
                    let header = Header::parse(bytes)?;
                    header.check_length(self.max_body)?;
                    header
                }
            },
        };
        if self.start + HEADER_LEN + header.length as usize > self.end {
            self.pending = Some(header);
            return Ok(None);
        }
        Ok(Some(header))
    }

    /// Returns the body of `frame`, which must be the latest frame from [`ReceiveBuffer::take`].
    #[inline]
    pub fn body(&self, frame: &ReceivedFrame) -> &[u8] {
        frame.body_in(&self.buffer)
    }

    /// Hands the buffer's memory to the caller, who can then keep the latest frame's body without
    /// copying it. Panics if the buffer contains unread bytes.
    pub fn lend(&mut self) -> Vec<u8> {
        assert!(
            !self.is_mid_frame(),
            "the beginning of the next frame would be lost"
        );
        self.start = 0;
        self.end = 0;
        std::mem::take(&mut self.buffer)
    }

    /// Takes back the memory from [`ReceiveBuffer::lend`] for reuse. If we have allocated a new
    /// buffer in the meantime, the old one is freed instead.
    pub fn take_back(&mut self, buffer: Vec<u8>) {
        if self.buffer.is_empty() {
            self.buffer = buffer;
        }
    }

    /// Reads from the socket once, speculatively placing the next frame's body directly in `target`
    /// to save a copy.
    ///
    /// If `wanted` accepts the frame's header and the body is exactly as long as `target`, this
    /// returns the header and the number of body bytes received so far. Otherwise, it copies
    /// everything that it has read into this buffer.
    pub fn fill_direct(
        &mut self,
        stream: &mut impl Read,
        target: &mut [u8],
        wanted: impl Fn(&Header) -> bool,
    ) -> io::Result<FillResult> {
        debug_assert!(!self.is_mid_frame(), "the header must come first");
        let mut head = [0; HEADER_LEN];
        let received = loop {
            match stream.read_vectored(&mut [IoSliceMut::new(&mut head), IoSliceMut::new(target)]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                done => break done?,
            }
        };
        if received == 0 {
            return Ok(FillResult::Closed);
        }
        if received >= HEADER_LEN
            && let Ok(header) = Header::parse(&head)
            && header.length as usize == target.len()
            && wanted(&header)
        {
            return Ok(FillResult::Body {
                header,
                received: received - HEADER_LEN,
            });
        }
        let head = &head[..received.min(HEADER_LEN)];
        let body = &target[..received.saturating_sub(HEADER_LEN)];
        self.put(head);
        self.put(body);
        Ok(FillResult::Buffer)
    }

    /// Discards any KEEPALIVE frames that come next, and returns whether there were any.
    pub(crate) fn skip_keepalives(&mut self) -> bool {
        let mut has_skipped = false;
        while self.buffer[self.start..self.end].starts_with(&keepalive_frame()) {
            self.start += HEADER_LEN;
            has_skipped = true;
        }
        has_skipped
    }

    /// Buffers the bytes that `read_now` returns, without taking any frame. Returns whether the new
    /// bytes end with a KEEPALIVE frame.
    pub(crate) fn read_ahead_to_keepalive(
        &mut self,
        mut read_now: impl FnMut(&mut [u8]) -> usize,
    ) -> bool {
        let mut bytes = [0; FIRST];
        let mut has_read = false;
        while self.end - self.start < MAX_READ_AHEAD
            && let count @ 1.. = read_now(&mut bytes)
        {
            self.put(&bytes[..count]);
            has_read = true;
        }
        has_read && self.buffer[self.start..self.end].ends_with(&keepalive_frame())
    }

    /// Appends bytes that were read into some other buffer.
    fn put(&mut self, bytes: &[u8]) {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
        if self.buffer.len() < self.end + bytes.len() {
            self.buffer.resize((self.end + bytes.len()).max(SMALL), 0);
        }
        self.buffer[self.end..self.end + bytes.len()].copy_from_slice(bytes);
        self.end += bytes.len();
    }

    /// Whether the buffer contains unread bytes, meaning that at least part of another frame has
    /// arrived.
    pub fn is_mid_frame(&self) -> bool {
        self.start < self.end
    }

    /// Returns by how many bytes the next [`ReceiveBuffer::fill`] will enlarge the buffer, so that
    /// the caller can reserve the memory first. Growth up to the standard 16 KiB isn't counted.
    #[inline]
    pub fn next_growth(&self) -> usize {
        self.target_len()
            .saturating_sub(self.buffer.len().max(SMALL))
    }

    /// Returns by how many bytes the buffer exceeds the standard 16 KiB.
    pub fn excess_bytes(&self) -> usize {
        self.buffer.len().saturating_sub(SMALL)
    }

    /// Frees a large buffer, unless it contains unread bytes.
    pub fn shrink(&mut self) {
        if self.start == self.end && self.buffer.len() > SMALL {
            *self = ReceiveBuffer {
                max_read_size: self.max_read_size,
                ..ReceiveBuffer::new(self.max_body)
            };
        }
    }

    /// Reads from the socket once, blocking until some bytes arrive. `Ok(0)` means that the peer
    /// has closed the connection.
    ///
    /// While a large frame is incomplete, we don't read past its end. Otherwise, the next frame
    /// would start in the middle of the buffer, and we would have to move it to the front.
    #[inline]
    pub fn fill(&mut self, stream: &mut impl Read) -> io::Result<usize> {
        self.make_room();
        let max = match self.pending {
            Some(_) if self.wanted() > SMALL => self.start + self.wanted() - self.end,
            _ => self.last.max(SMALL).min(self.buffer.len() - self.end),
        };
        let max = max.min(self.max_read_size);
        loop {
            match stream.read(&mut self.buffer[self.end..self.end + max]) {
                Ok(received) => {
                    self.end += received;
                    self.filled = received == max;
                    return Ok(received);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the space needed for the incomplete frame or, if there is none, for the next burst
    /// of small frames.
    #[inline]
    fn wanted(&self) -> usize {
        match self.pending {
            Some(header) => HEADER_LEN + header.length as usize,
            None if self.filled => SMALL,
            None => FIRST,
        }
    }

    /// Returns the buffer size needed to hold [`ReceiveBuffer::wanted`] bytes. We round up to a
    /// power of two, capped by the largest allowed frame, so that steadily growing frames cause few
    /// reallocations.
    #[inline]
    fn target_len(&self) -> usize {
        let wanted = match self.wanted() {
            small @ ..=SMALL => small,
            large => large + PAGE,
        };
        if wanted <= self.buffer.len() {
            return self.buffer.len();
        }
        let max = HEADER_LEN + self.max_body.max(SMALL) + PAGE;
        wanted.next_power_of_two().min(max).max(wanted)
    }

    /// Returns the offset at which unread bytes start after we move them to the front of the
    /// buffer. In a large buffer, we choose an offset in the middle of a page, which is faster.
    #[inline]
    fn front(&self) -> usize {
        match self.buffer.len() {
            ..LARGE => 0,
            _ => mid_page_offset(&self.buffer),
        }
    }

    /// Makes room for the next read. This grows the buffer if necessary, and moves the unread bytes
    /// to the front if the rest of their frame wouldn't fit behind them.
    #[inline]
    fn make_room(&mut self) {
        let wanted = self.wanted();
        let target_len = self.target_len();
        let is_empty_or_grown = self.start == self.end || target_len > self.buffer.len();
        if self.start == self.end && self.buffer.len() < target_len {
            self.buffer = vec![0; target_len];
        } else if self.buffer.len() != target_len {
            self.buffer.resize(target_len, 0);
        }
        if is_empty_or_grown
            || self.end == self.buffer.len()
            || self.start + wanted > self.buffer.len()
        {
            let unread = self.end - self.start;
            let front = self.front().min(self.buffer.len() - unread);
            if unread > 0 {
                self.buffer.copy_within(self.start..self.end, front);
            }
            self.start = front;
            self.end = front + unread;
        }
    }
}

/// Finishes outgoing frames, as agreed in the handshake.
#[derive(Clone, Copy, Debug, Default)]
pub struct FrameEncoder {
    /// Whether to compute a checksum of each frame's body.
    pub checksum: bool,
}

impl FrameEncoder {
    /// Fills in the header of the frame that starts at offset `at` and whose body extends to the
    /// end of `out`.
    #[inline]
    pub fn frame(self, out: &mut [u8], at: usize, header: Header) {
        finish_frame(out, at, header, self.checksum);
    }
}

/// Starts a frame by reserving space for its header at the end of `out`, and returns the frame's
/// offset. The caller then appends the body.
#[inline]
pub fn begin_frame(out: &mut Vec<u8>) -> usize {
    let at = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    at
}

/// Finishes a frame by filling in its header. The frame starts at offset `at`, and its body extends
/// to the end of `out`.
#[inline]
pub fn finish_frame(out: &mut [u8], at: usize, header: Header, checksum: bool) {
    let (head, body) = out[at..].split_at_mut(HEADER_LEN);
    head.copy_from_slice(&header.for_body(body, checksum).emit());
}

/// Returns a KEEPALIVE frame. All of them are identical.
pub fn keepalive_frame() -> [u8; HEADER_LEN] {
    let header = Header {
        kind: Kind::Keepalive as u8,
        flags: flags::REPLY,
        ..Header::default()
    };
    header.emit()
}

/// Appends an error reply to the request with this `kind` and `request_id`, truncating a long
/// `message`. Error replies never have a checksum.
pub fn error_frame(out: &mut Vec<u8>, kind: u8, request_id: u64, status: Status, message: &str) {
    error_frame_with(out, kind, request_id, status, &[], message);
}

/// Like [`error_frame`], but the body starts with `values` for the receiving program.
pub(crate) fn error_frame_with(
    out: &mut Vec<u8>,
    kind: u8,
    request_id: u64,
    status: Status,
    values: &[u8],
    message: &str,
) {
    let at = begin_frame(out);
    out.extend_from_slice(values);
    let len = message.floor_char_boundary(limits::MAX_MESSAGE - values.len());
    out.extend_from_slice(&message.as_bytes()[..len]);
    let header = Header {
        kind,
        flags: flags::REPLY,
        request_id,
        status: status as u16,
        ..Header::default()
    };
    finish_frame(out, at, header, false);
}

impl ReceivedFrame {
    /// Returns the frame's message kind, or `None` if this version doesn't know that kind.
    #[inline]
    pub fn kind(&self) -> Option<Kind> {
        Kind::from_wire(self.header.kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(id: u64, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let at = begin_frame(&mut out);
        out.extend_from_slice(body);
        finish_frame(
            &mut out,
            at,
            Header {
                kind: 0x11,
                request_id: id,
                ..Header::default()
            },
            true,
        );
        out
    }

    /// Returns its bytes in pieces of the given size.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let max = self.1.min(buffer.len()).min(self.0.len());
            let read = (&self.0[..max]).read(buffer)?;
            self.0 = &self.0[read..];
            Ok(read)
        }

        fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
            let mut all = 0;
            let max = self.1;
            for buffer in buffers {
                let room = buffer.len().min(max - all);
                all += self.read(&mut buffer[..room])?;
            }
            Ok(all)
        }
    }

    #[test]
    fn one_call_receives_no_more_than_its_maximum() {
        let first = frame(1, &[7; 300_000]);
        let second = frame(2, &[8; 100]);
        let mut stream = Trickle(&[first, second].concat(), usize::MAX);
        let mut input = ReceiveBuffer::new(1 << 20);
        input.set_max_read_size(10_000);
        for length in [300_000, 100] {
            let received = loop {
                match input.take().unwrap() {
                    Some(received) => break received,
                    None => assert!((1..=10_000).contains(&input.fill(&mut stream).unwrap())),
                }
            };
            assert_eq!(input.body(&received).len(), length);
            input.shrink();
        }
    }

    #[test]
    fn frames_arrive_whole_however_the_stream_is_split() {
        let sizes = [0, 1, 100, 16 << 10, 70_000, 3, 1 << 20, 5];
        let bytes: Vec<u8> = (0u64..)
            .zip(sizes)
            .flat_map(|(id, size)| frame(id, &vec![id as u8; size]))
            .collect();
        for step in [7, 48, 4096, 1 << 21] {
            let mut input = ReceiveBuffer::new(limits::MAX_BODY);
            let mut stream = Trickle(&bytes, step);
            for (id, size) in (0u64..).zip(sizes) {
                let got = loop {
                    match input.take().unwrap() {
                        Some(got) => break got,
                        None => assert_ne!(
                            input.fill(&mut stream).unwrap(),
                            0,
                            "ended before frame {id}"
                        ),
                    }
                };
                assert_eq!(got.header.request_id, id);
                assert_eq!(input.body(&got), vec![id as u8; size]);
            }
            assert!(!input.is_mid_frame());
        }
    }

    #[test]
    fn large_frames_are_received_in_the_middle_of_a_page() {
        let frames = [
            frame(1, &[1; 70_000]),
            frame(2, &[2; 70_000]),
            frame(3, &[3; 9]),
            frame(4, &[4; 70_000]),
        ];
        let mut input = ReceiveBuffer::new(limits::MAX_BODY);
        for bytes in frames {
            let mut stream = &bytes[..];
            let received = loop {
                match input.take().unwrap() {
                    Some(received) => break received,
                    None => assert_ne!(input.fill(&mut stream).unwrap(), 0),
                }
            };
            assert_eq!(
                (input.body(&received).as_ptr().addr() - HEADER_LEN) % PAGE,
                PAGE / 2
            );
        }
    }

    #[test]
    fn a_receive_buffer_works_while_its_memory_is_lent() {
        let bytes: Vec<u8> = (1..=3)
            .flat_map(|id| frame(id, &[id as u8; 70_000]))
            .collect();
        let mut stream = &bytes[..];
        let mut input = ReceiveBuffer::new(limits::MAX_BODY);
        let mut lent = Vec::new();
        for id in 1..=3 {
            let received = loop {
                match input.take().unwrap() {
                    Some(received) => break received,
                    None => assert_ne!(input.fill(&mut stream).unwrap(), 0),
                }
            };
            lent.push((id, input.lend(), received));
            assert_eq!(input.excess_bytes(), 0);
            if id == 2 {
                // The buffer has no memory of its own now, so it reuses the returned allocation.
                let (_, buffer, _) = lent.swap_remove(0);
                input.take_back(buffer);
                assert!(input.excess_bytes() > 0);
            }
        }
        for (id, buffer, received) in &lent {
            assert_eq!(received.body_in(buffer), [*id as u8; 70_000]);
        }
    }

    #[test]
    fn growth_is_known_before_the_buffer_grows() {
        let sizes = [10, 20_000, 600_000, 70_000, limits::MAX_BODY];
        let bytes: Vec<u8> = (0u64..)
            .zip(sizes)
            .flat_map(|(id, size)| frame(id, &vec![0; size]))
            .collect();
        let mut input = ReceiveBuffer::new(limits::MAX_BODY);
        let mut stream = &bytes[..];
        let mut taken = 0;
        loop {
            while input.take().unwrap().is_some() {
                taken += 1;
            }
            let announced = input.excess_bytes() + input.next_growth();
            if input.fill(&mut stream).unwrap() == 0 {
                break;
            }
            assert_eq!(input.excess_bytes(), announced, "after {taken} frames");
        }
        assert_eq!(taken, sizes.len());
    }

    #[test]
    fn only_the_wanted_body_bypasses_the_buffer() {
        let mut bytes = frame(1, &[1; 5]);
        bytes.extend(frame(2, &[2; 70_000]));
        bytes.extend(frame(3, &[3; 70_000]));
        let mut input = ReceiveBuffer::new(limits::MAX_BODY);
        let mut stream = Trickle(&bytes, 60_000);
        let mut target = vec![0; 70_000];
        let wants = |id| move |header: &Header| header.request_id == id;
        let around = input
            .fill_direct(&mut stream, &mut target, wants(2))
            .unwrap();
        assert!(matches!(around, FillResult::Buffer), "{around:?}");
        let got = input.take().unwrap().unwrap();
        assert_eq!((got.header.request_id, input.body(&got)), (1, &[1; 5][..]));
        // Part of the second frame is already buffered, so the rest must be buffered too.
        let got = loop {
            match input.take().unwrap() {
                Some(got) => break got,
                None => assert_ne!(input.fill(&mut stream).unwrap(), 0),
            }
        };
        assert_eq!(
            (got.header.request_id, input.body(&got)),
            (2, &[2; 70_000][..])
        );
        assert!(!input.is_mid_frame());
        let around = input
            .fill_direct(&mut stream, &mut target, wants(3))
            .unwrap();
        let FillResult::Body { header, received } = around else {
            panic!("{around:?}")
        };
        assert_eq!(header.request_id, 3);
        assert!(received > 0 && target[..received].iter().all(|byte| *byte == 3));
        stream.read_exact(&mut target[received..]).unwrap();
        assert_eq!(target, [3; 70_000]);
        assert!(matches!(
            input.fill_direct(&mut stream, &mut target, wants(4)),
            Ok(FillResult::Closed)
        ));
    }

    #[test]
    fn a_long_body_is_rejected_before_it_is_allocated() {
        let mut input = ReceiveBuffer::new(512);
        let bytes = frame(1, &[0; 513]);
        input.fill(&mut &bytes[..]).unwrap();
        assert!(matches!(
            input.take(),
            Err(FrameError::TooLong {
                length: 513,
                max: 512
            })
        ));
        assert_eq!(input.excess_bytes(), 0);
    }
}
