//! Frames in byte buffers.
//!
//! A [`ReceiveBuffer`] receives as much as the socket has with one system call, and returns every
//! complete frame. So a burst of pipelined requests costs one `recv`. Replies are built in a plain
//! `Vec<u8>` with [`begin_frame`] and [`finish_frame`]. So the replies of a burst need one `send`,
//! and each body is written directly after its header.

use std::io::{self, IoSliceMut, Read};
use std::ops::Range;

use mcomp_wire::{FrameError, HEADER_LEN, Header, Kind, Status, flags, limits};

use crate::auth::{FrameSigner, FrameVerifier, MAC_LEN};

/// Buffer size of a connection that sends small frames.
const SMALL: usize = 16 << 10;

/// Size of the first buffer. It is small because there can be thousands of idle connections.
const FIRST: usize = 4 << 10;

/// Additional size of a buffer for large frames, so that they can begin anywhere in a page.
const PAGE: usize = 4 << 10;

/// From this size on, a buffer has space for small frames wherever they begin in its first page.
const LARGE: usize = SMALL + PAGE;

/// Received bytes, and the frames in them.
///
/// Invariants: `start <= end <= buffer.len()`. `pending` is the parsed header at `start`, if it was
/// parsed and its frame is incomplete.
#[derive(Debug)]
pub struct ReceiveBuffer {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    pending: Option<Header>,
    max_body: usize,
    /// Length of the last frame. The next one probably has the same length.
    last: usize,
    /// The last call of `recv` filled its space, so more bytes are probably waiting.
    filled: bool,
    /// Maximum for one call of `recv`.
    max_at_once: usize,
    verifier: Option<FrameVerifier>,
}

/// Result of [`ReceiveBuffer::fill_around`].
#[derive(Clone, Copy, Debug)]
pub enum FillResult {
    /// End of the stream.
    End,
    /// Bytes that are in the buffer now.
    Buffer,
    /// The wanted frame: its header, and the beginning of its body.
    Body {
        /// Header of the frame.
        header: Header,
        /// Bytes of the body that are in the target.
        received: usize,
    },
}

/// A complete, checked frame whose body is still in its [`ReceiveBuffer`].
#[derive(Clone, Debug)]
pub struct ReceivedFrame {
    /// Header of the frame.
    pub header: Header,
    body: Range<usize>,
}

impl ReceivedFrame {
    /// Body of the frame. `buffer` is that of its [`ReceiveBuffer`].
    #[inline]
    pub fn body_in<'a>(&self, buffer: &'a [u8]) -> &'a [u8] {
        &buffer[self.body.clone()]
    }
}

impl ReceiveBuffer {
    /// Creates an empty buffer that rejects bodies above `max_body`.
    pub fn new(max_body: usize) -> ReceiveBuffer {
        ReceiveBuffer {
            buffer: Vec::new(),
            start: 0,
            end: 0,
            pending: None,
            max_body,
            last: 0,
            filled: false,
            max_at_once: usize::MAX,
            verifier: None,
        }
    }

    /// Changes the largest body that is accepted from now on.
    pub fn set_max_body(&mut self, max_body: usize) {
        self.max_body = max_body;
    }

    /// Receives at most `bytes` in one call, because other threads on the same core may have to
    /// wait for it.
    pub fn set_most_at_once(&mut self, bytes: usize) {
        self.max_at_once = bytes;
    }

    /// Requires a correct MAC on each frame from now on.
    pub fn set_verifier(&mut self, verifier: FrameVerifier) {
        self.verifier = Some(verifier);
    }

    /// Requires frames without a MAC from now on.
    pub fn omit_macs(&mut self) {
        self.verifier = None;
    }

    /// Whether frames must have a MAC.
    pub fn has_mac(&self) -> bool {
        self.verifier.is_some()
    }

    /// Returns the next complete frame, if there is one.
    #[inline]
    pub fn take(&mut self) -> Result<Option<ReceivedFrame>, FrameError> {
        let header = match self.pending {
            Some(header) => header,
            None => match self.buffer[self.start..self.end].first_chunk::<HEADER_LEN>() {
                None => return Ok(None),
                Some(bytes) => {
                    let header = Header::parse(bytes)?;
                    header.check_length(self.max_body)?;
                    self.check_mac_flag(&header)?;
                    header
                }
            },
        };
        let body = self.start + HEADER_LEN..self.start + HEADER_LEN + header.length as usize;
        let end = body.end + self.mac_len();
        if end > self.end {
            self.pending = Some(header);
            return Ok(None);
        }
        self.check_mac(body.clone())?;
        header.check_body(&self.buffer[body.clone()])?;
        self.pending = None;
        self.last = end - self.start;
        self.start = end;
        Ok(Some(ReceivedFrame { header, body }))
    }

    /// Header of the next frame as soon as it has arrived. Neither its MAC nor its body has been
    /// checked.
    pub fn peek(&self) -> Result<Option<Header>, FrameError> {
        let head = self.buffer[self.start..self.end].first_chunk::<HEADER_LEN>();
        head.map(Header::parse).transpose()
    }

    /// Bytes of the MAC that follows each body.
    #[inline]
    fn mac_len(&self) -> usize {
        if self.verifier.is_some() { MAC_LEN } else { 0 }
    }

    /// Rejects a frame whose flag MAC does not match what the handshake agreed on. The flag says
    /// that the frame has a MAC.
    #[inline]
    fn check_mac_flag(&self, header: &Header) -> Result<(), FrameError> {
        match (header.flags & flags::MAC != 0, self.verifier.is_some()) {
            (true, false) => Err(FrameError::Mac("was not agreed on")),
            (false, true) => Err(FrameError::Mac("is missing")),
            _ => Ok(()),
        }
    }

    /// Checks the MAC after `body`, if frames have one. The whole frame has been received.
    #[inline]
    fn check_mac(&mut self, body: Range<usize>) -> Result<(), FrameError> {
        let Some(verifier) = &mut self.verifier else {
            return Ok(());
        };
        let header = &self.buffer[body.start - HEADER_LEN..body.start];
        let mac = self.buffer[body.end..]
            .first_chunk::<MAC_LEN>()
            .expect("the frame is complete");
        if verifier.open(header, &self.buffer[body], mac) {
            Ok(())
        } else {
            Err(FrameError::Mac("is wrong"))
        }
    }

    /// Body of the frame that [`ReceiveBuffer::take`] returned last.
    #[inline]
    pub fn body(&self, frame: &ReceivedFrame) -> &[u8] {
        frame.body_in(&self.buffer)
    }

    /// Moves the memory out, with the frame that [`ReceiveBuffer::take`] returned last. There must
    /// be no other received bytes.
    pub fn lend(&mut self) -> Vec<u8> {
        assert!(
            !self.is_mid_frame(),
            "the beginning of the next frame would be lost"
        );
        self.start = 0;
        self.end = 0;
        std::mem::take(&mut self.buffer)
    }

    /// Returns the memory of [`ReceiveBuffer::lend`]. It is dropped if new memory was allocated
    /// meanwhile.
    pub fn take_back(&mut self, buffer: Vec<u8>) {
        if self.buffer.is_empty() {
            self.buffer = buffer;
        }
    }

    /// Receives once, and writes what seems to be the body of the next frame directly into
    /// `target`. If that frame is `wanted` and its body as long as `target`, this returns its
    /// header and the number of received body bytes. Otherwise all bytes go into this buffer.
    pub fn fill_around(
        &mut self,
        stream: &mut impl Read,
        target: &mut [u8],
        wanted: impl Fn(&Header) -> bool,
    ) -> io::Result<FillResult> {
        debug_assert!(
            !self.is_mid_frame() && !self.has_mac(),
            "the header must come first, and no MAC may follow the body"
        );
        let mut head = [0; HEADER_LEN];
        let received = loop {
            match stream.read_vectored(&mut [IoSliceMut::new(&mut head), IoSliceMut::new(target)]) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                done => break done?,
            }
        };
        if received == 0 {
            return Ok(FillResult::End);
        }
        if received >= HEADER_LEN
            && let Ok(header) = Header::parse(&head)
            && header.length as usize == target.len()
            && self.check_mac_flag(&header).is_ok()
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

    /// Appends bytes that were received elsewhere.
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

    /// Whether a part of a frame has been received.
    pub fn is_mid_frame(&self) -> bool {
        self.start < self.end
    }

    /// Bytes beyond those of a small buffer that [`ReceiveBuffer::fill`] will allocate for the
    /// pending frame.
    #[inline]
    pub fn growth(&self) -> usize {
        self.target_len()
            .saturating_sub(self.buffer.len().max(SMALL))
    }

    /// Bytes of the buffer beyond those of a small one.
    pub fn grown(&self) -> usize {
        self.buffer.len().saturating_sub(SMALL)
    }

    /// Frees a large buffer, unless it contains unread bytes.
    pub fn shrink(&mut self) {
        if self.start == self.end && self.buffer.len() > SMALL {
            let verifier = self.verifier.take();
            let max_at_once = self.max_at_once;
            *self = ReceiveBuffer {
                verifier,
                max_at_once,
                ..ReceiveBuffer::new(self.max_body)
            };
        }
    }

    /// Receives once, and blocks until there are bytes. `Ok(0)` is the end of the stream.
    ///
    /// If a large frame is pending, only its own bytes are received. Otherwise the next frame would
    /// begin in the middle of the buffer, and have to be moved.
    #[inline]
    pub fn fill(&mut self, stream: &mut impl Read) -> io::Result<usize> {
        self.make_room();
        let max = match self.pending {
            Some(_) if self.wanted() > SMALL => self.start + self.wanted() - self.end,
            _ => self.last.max(SMALL).min(self.buffer.len() - self.end),
        };
        let max = max.min(self.max_at_once);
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

    /// Buffer size that the pending frame or the next burst needs.
    #[inline]
    fn wanted(&self) -> usize {
        match self.pending {
            Some(header) => HEADER_LEN + header.length as usize + self.mac_len(),
            None if self.filled => SMALL,
            None => FIRST,
        }
    }

    /// Size to which the buffer grows for [`ReceiveBuffer::wanted`]. These are powers of two up to
    /// the largest frame, so a stream of growing frames grows it once or twice.
    #[inline]
    fn target_len(&self) -> usize {
        let wanted = match self.wanted() {
            small @ ..=SMALL => small,
            large => large + PAGE,
        };
        if wanted <= self.buffer.len() {
            return self.buffer.len();
        }
        let max = HEADER_LEN + self.max_body.max(SMALL) + self.mac_len() + PAGE;
        wanted.next_power_of_two().min(max).max(wanted)
    }

    /// Position of the unread bytes after they have been moved to the front.
    ///
    /// The kernel mostly stores what arrives over TCP at the beginning of a page. Some processors,
    /// such as AMD's Zen 3, need several times as long to copy from there to a few bytes after the
    /// beginning of another page. That is where all large buffers of `malloc` begin. So large
    /// frames begin in the middle of a page.
    #[inline]
    fn front(&self) -> usize {
        match self.buffer.len() {
            ..LARGE => 0,
            _ => (PAGE / 2).wrapping_sub(self.buffer.as_ptr().addr()) % PAGE,
        }
    }

    /// Moves the unread bytes to the front if the frame does not fit after them, and grows the
    /// buffer.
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

/// Completes the frames of one direction with checksums and MACs, as agreed in the handshake.
///
/// Frames must be completed in the order in which they are sent.
#[derive(Debug, Default)]
pub struct FrameEncoder {
    /// Whether bodies have a checksum.
    pub checksum: bool,
    /// Creates the MACs of the frames, if the connection is authenticated.
    pub signer: Option<FrameSigner>,
}

impl FrameEncoder {
    /// Completes the frame that begins at `at`: writes its header, and appends its MAC. Everything
    /// after the header is the body.
    #[inline]
    pub fn frame(&mut self, out: &mut Vec<u8>, at: usize, mut header: Header) {
        let Some(signer) = &mut self.signer else {
            return finish_frame(out, at, header, self.checksum);
        };
        header.flags |= flags::MAC;
        finish_frame(out, at, header, self.checksum);
        let mac = signer.sign(&out[at..at + HEADER_LEN], &[&out[at + HEADER_LEN..]]);
        out.extend_from_slice(&mac);
    }

    /// Returns the MAC of a frame whose header and body are separate, if frames have one, and sets
    /// the flag MAC of the header.
    pub fn sign(&mut self, header: &mut Header, body: &[&[u8]]) -> Option<[u8; MAC_LEN]> {
        let signer = self.signer.as_mut()?;
        header.flags |= flags::MAC;
        Some(signer.sign(&header.emit(), body))
    }

    /// Appends a complete reply that rejects `request`. `message` is cut to `max` bytes.
    pub fn rejection(
        &mut self,
        out: &mut Vec<u8>,
        request: &Header,
        status: Status,
        message: &str,
        max: usize,
    ) {
        let at = begin_frame(out);
        let cut = message.floor_char_boundary(max.min(limits::MAX_MESSAGE));
        out.extend_from_slice(&message.as_bytes()[..cut]);
        let kind = request.kind;
        let request_id = request.request_id;
        let flags = flags::REPLY;
        let header = Header {
            kind,
            flags,
            request_id,
            status: status as u16,
            ..Header::default()
        };
        let checksum = std::mem::replace(&mut self.checksum, false);
        self.frame(out, at, header);
        self.checksum = checksum;
    }
}

/// Reserves space for a header at the end of `out`, and returns its position. The body is appended
/// after it.
#[inline]
pub fn begin_frame(out: &mut Vec<u8>) -> usize {
    let at = out.len();
    out.extend_from_slice(&[0; HEADER_LEN]);
    at
}

/// Writes the header of the frame that begins at `at`. Everything after the header is the body. For
/// frames without a MAC.
#[inline]
pub fn finish_frame(out: &mut [u8], at: usize, header: Header, checksum: bool) {
    let (head, body) = out[at..].split_at_mut(HEADER_LEN);
    head.copy_from_slice(&header.for_body(body, checksum).emit());
}

/// Appends a complete frame that rejects a peer. For a peer that has not sent a request yet.
pub fn error_frame(out: &mut Vec<u8>, kind: u8, request_id: u64, status: Status, message: &str) {
    let request = Header {
        kind,
        request_id,
        ..Header::default()
    };
    FrameEncoder::default().rejection(out, &request, status, message, limits::MAX_MESSAGE);
}

impl ReceivedFrame {
    /// Kind of the frame, if this version knows it.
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
        input.set_most_at_once(10_000);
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
            assert_eq!(input.grown(), 0);
            if id == 2 {
                // Without memory of its own, the buffer takes the lent one back.
                let (_, buffer, _) = lent.swap_remove(0);
                input.take_back(buffer);
                assert!(input.grown() > 0);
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
            let announced = input.grown() + input.growth();
            if input.fill(&mut stream).unwrap() == 0 {
                break;
            }
            assert_eq!(input.grown(), announced, "after {taken} frames");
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
            .fill_around(&mut stream, &mut target, wants(2))
            .unwrap();
        assert!(matches!(around, FillResult::Buffer), "{around:?}");
        let got = input.take().unwrap().unwrap();
        assert_eq!((got.header.request_id, input.body(&got)), (1, &[1; 5][..]));
        // The second frame began in the buffer, so it ends there.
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
            .fill_around(&mut stream, &mut target, wants(3))
            .unwrap();
        let FillResult::Body { header, received } = around else {
            panic!("{around:?}")
        };
        assert_eq!(header.request_id, 3);
        assert!(received > 0 && target[..received].iter().all(|byte| *byte == 3));
        stream.read_exact(&mut target[received..]).unwrap();
        assert_eq!(target, [3; 70_000]);
        assert!(matches!(
            input.fill_around(&mut stream, &mut target, wants(4)),
            Ok(FillResult::End)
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
        assert_eq!(input.grown(), 0);
    }
}
