//! Targets for frame headers, and for streams of frames that arrive in parts.

use std::io::{self, IoSliceMut, Read};

use mcomp_net::{FillResult, ReceiveBuffer, begin_frame, error_frame, finish_frame};
use mcomp_wire::{
    FrameError, HEADER_LEN, Header, Kind, Request, Status, body_checksum, flags, limits,
};

use crate::Seed;

/// A header, unchanged and with a corrected checksum. An accepted header has one encoding.
pub fn header(data: &[u8]) {
    let Some((bytes, body)) = data.split_first_chunk::<HEADER_LEN>() else {
        return;
    };
    check_header(bytes, body);
    let mut with_checksum = *bytes;
    set_checksum(&mut with_checksum);
    check_header(&with_checksum, body);
}

fn check_header(bytes: &[u8; HEADER_LEN], body: &[u8]) {
    match Header::parse(bytes) {
        Ok(header) => {
            assert_eq!(header.emit(), *bytes);
            assert!(header.length as usize <= limits::MAX_BODY, "{header}");
            assert_eq!(header.check_length(0).is_ok(), header.length == 0);
            let _ = (
                header.check_request(false),
                header.check_request(true),
                header.check_body(body),
            );
            let corrected = header.for_body(body, true);
            assert_eq!(corrected.check_body(body), Ok(()));
            assert_eq!(Header::parse(&corrected.emit()), Ok(corrected));
        }
        Err(error) => assert_ne!(error.status(), Status::Ok, "{error}"),
    }
}

/// The seeds of [`header`].
pub fn header_seeds() -> Vec<Seed> {
    let request = Header {
        kind: Kind::Write as u8,
        request_id: 7,
        restore_epoch: 3,
        ..Header::default()
    };
    let reply = Header {
        flags: flags::REPLY | flags::MORE,
        status: 6,
        cut_epoch: 9,
        ..request
    };
    let longest = Header {
        length: limits::MAX_BODY as u32,
        ..request
    };
    let with_body =
        |header: Header, body: &[u8]| [&header.for_body(body, true).emit()[..], body].concat();
    vec![
        ("request", with_body(request, b"body")),
        ("answer", with_body(reply, b"")),
        ("longest", longest.emit().to_vec()),
        (
            "too_long",
            Header {
                length: limits::MAX_BODY as u32 + 1,
                ..request
            }
            .emit()
            .to_vec(),
        ),
    ]
}

/// A stream that arrives in parts. However it is split, a [`ReceiveBuffer`] returns the same frames
/// and the same error as a simple parser of the whole stream, and its size is as announced.
///
/// The first eight bytes are the sizes of the parts, and the ninth selects the way of receiving.
pub fn receive_buffer(data: &[u8]) {
    let Some((sizes, rest)) = data.split_first_chunk::<8>() else {
        return;
    };
    let Some((way, stream)) = rest.split_first() else {
        return;
    };
    let way = Way(*way);
    let mut stream = stream.to_vec();
    if way.corrects_checksums() {
        correct(&mut stream);
    }
    let expected = walk(&stream, way.max_body());
    let mut pieces = Pieces {
        rest: &stream,
        sizes: sizes.iter().cycle(),
    };
    let found = if way.goes_around() {
        receive_around(&mut pieces, way.max_body(), way.target_len())
    } else {
        receive(&mut pieces, way.max_body())
    };
    assert_eq!(found, expected);
}

/// Ways of receiving a stream.
#[derive(Clone, Copy)]
struct Way(u8);

impl Way {
    /// Whether checksums are corrected first.
    fn corrects_checksums(self) -> bool {
        self.0 & 1 != 0
    }

    /// Maximum length of a body: the limit before or after the handshake.
    fn max_body(self) -> usize {
        if self.0 & 2 != 0 {
            limits::MAX_HELLO
        } else {
            limits::MAX_BODY
        }
    }

    /// Whether bodies of one length go to a buffer of the caller, as in reads of a client.
    fn goes_around(self) -> bool {
        self.0 & 4 != 0
    }

    fn target_len(self) -> usize {
        usize::from(self.0 >> 3) * 8
    }
}

/// Frames of a stream, and the error that ends it.
type Frames = (Vec<(Header, Vec<u8>)>, Option<FrameError>);

/// Parses the frames of a stream, as the documentation describes them.
fn walk(stream: &[u8], max_body: usize) -> Frames {
    let (mut frames, mut rest) = (Vec::new(), stream);
    while let Some((head, after)) = rest.split_first_chunk::<HEADER_LEN>() {
        let parsed =
            Header::parse(head).and_then(|header| header.check_length(max_body).map(|()| header));
        let header = match parsed {
            Ok(header) => header,
            Err(error) => return (frames, Some(error)),
        };
        let Some((body, after)) = after.split_at_checked(header.length as usize) else {
            break;
        };
        if let Err(error) = header.check_body(body) {
            return (frames, Some(error));
        }
        frames.push((header, body.to_vec()));
        rest = after;
    }
    (frames, None)
}

fn receive(pieces: &mut Pieces<'_>, max_body: usize) -> Frames {
    let (mut buffer, mut frames) = (ReceiveBuffer::new(max_body), Vec::new());
    loop {
        match buffer.take() {
            Ok(Some(frame)) => frames.push((frame.header, buffer.body(&frame).to_vec())),
            Ok(None) if fill(&mut buffer, pieces, max_body) == 0 => return (frames, None),
            Ok(None) => {}
            Err(error) => return (frames, Some(error)),
        }
    }
}

/// Like [`receive`], but a body with the length of the caller's buffer goes there.
fn receive_around(pieces: &mut Pieces<'_>, max_body: usize, target_len: usize) -> Frames {
    let (mut buffer, mut frames) = (ReceiveBuffer::new(max_body), Vec::new());
    let mut target = vec![0; target_len];
    loop {
        match buffer.take() {
            Ok(Some(frame)) => {
                frames.push((frame.header, buffer.body(&frame).to_vec()));
                continue;
            }
            Ok(None) => {}
            Err(error) => return (frames, Some(error)),
        }
        if buffer.is_mid_frame() {
            if fill(&mut buffer, pieces, max_body) == 0 {
                return (frames, None);
            }
            continue;
        }
        let around = buffer.fill_direct(pieces, &mut target, |header| {
            header.request_id.is_multiple_of(2)
        });
        match around.expect("pieces come without errors") {
            FillResult::Closed => return (frames, None),
            FillResult::Buffer => {}
            FillResult::Body { header, received } => {
                if pieces.read_exact(&mut target[received..]).is_err() {
                    return (frames, None);
                }
                if let Err(error) = header.check_body(&target) {
                    return (frames, Some(error));
                }
                frames.push((header, target.clone()));
            }
        }
    }
}

/// Receives once, and checks that the buffer grows as announced and within the limit.
fn fill(buffer: &mut ReceiveBuffer, pieces: &mut Pieces<'_>, max_body: usize) -> usize {
    let announced = buffer.excess_bytes() + buffer.next_growth();
    let received = buffer.fill(pieces).expect("pieces come without errors");
    assert_eq!(buffer.excess_bytes(), announced);
    assert!(
        announced <= HEADER_LEN + max_body,
        "{announced} bytes for bodies of {max_body}"
    );
    received
}

/// Returns its bytes in parts of given sizes: 1 to 2^15 bytes, from the low bits of each size.
struct Pieces<'a> {
    rest: &'a [u8],
    sizes: std::iter::Cycle<std::slice::Iter<'a, u8>>,
}

impl Pieces<'_> {
    fn next_size(&mut self) -> usize {
        let size = *self.sizes.next().expect("a cycle does not end");
        if size < 0x80 {
            1 + usize::from(size)
        } else {
            1 << (size & 15)
        }
    }

    fn give(&mut self, buffer: &mut [u8]) -> usize {
        let count = buffer.len().min(self.rest.len());
        let (now, rest) = self.rest.split_at(count);
        buffer[..count].copy_from_slice(now);
        self.rest = rest;
        count
    }
}

impl Read for Pieces<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let max = self.next_size().min(buffer.len());
        Ok(self.give(&mut buffer[..max]))
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        let (max, mut all) = (self.next_size(), 0);
        for buffer in buffers {
            let room = buffer.len().min(max - all);
            all += self.give(&mut buffer[..room]);
        }
        Ok(all)
    }
}

/// Corrects the checksums of all frames that can be found.
pub(crate) fn correct(stream: &mut [u8]) {
    let mut rest = stream;
    while let Some((head, after)) = rest.split_first_chunk_mut::<HEADER_LEN>() {
        let length = u32::from_le_bytes([head[32], head[33], head[34], head[35]]) as usize;
        let body_len = length.min(after.len());
        let (body, after) = after.split_at_mut(body_len);
        if u16::from_le_bytes([head[6], head[7]]) & flags::CHECKSUM != 0 {
            head[40..44].copy_from_slice(&body_checksum(body).to_le_bytes());
        }
        set_checksum(head);
        rest = after;
    }
}

fn set_checksum(head: &mut [u8; HEADER_LEN]) {
    let crc = crc32fast::hash(&head[..HEADER_LEN - 4]);
    head[HEADER_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
}

/// Makes a frame with the length and checksum of `body`.
pub(crate) fn frame(header: Header, body: &[u8], checksum: bool) -> Vec<u8> {
    let mut out = Vec::new();
    let at = begin_frame(&mut out);
    out.extend_from_slice(body);
    finish_frame(&mut out, at, header, checksum);
    out
}

/// The seeds of [`receive_buffer`].
pub fn receive_buffer_seeds() -> Vec<Seed> {
    let mut write = Vec::new();
    Request::Write {
        addr: 4096,
        data: b"sixteen bytes it",
    }
    .emit(&mut write);
    let header = |kind: Kind, id| Header {
        kind: kind as u8,
        request_id: id,
        restore_epoch: 1,
        ..Header::default()
    };
    let reply = |kind, id| Header {
        flags: flags::REPLY,
        ..header(kind, id)
    };
    let requests = [
        frame(header(Kind::Write, 1), &write, true),
        frame(header(Kind::Status, 2), b"", true),
        frame(header(Kind::Write, 3), &write, false),
        frame(header(Kind::Bye, 4), b"", false),
    ];
    let mut replies = frame(reply(Kind::Read, 2), &[7; 32], true);
    error_frame(
        &mut replies,
        Kind::Read as u8,
        3,
        Status::OutOfRange,
        "address 9 is outside",
    );
    replies.extend(frame(reply(Kind::Read, 4), &[8; 32], true));
    let lengths = (1u8..).zip([300, 2000, 0, 700, 3000]);
    let long: Vec<u8> = lengths
        .flat_map(|(id, len)| frame(header(Kind::Write, id.into()), &vec![id; len], true))
        .collect();
    let seed = |sizes: [u8; 8], way: u8, stream: &[u8]| [&sizes[..], &[way], stream].concat();
    let requests = requests.concat();
    vec![
        ("byte_by_byte", seed([0; 8], 1, &requests)),
        ("in_one", seed([0x8f; 8], 1, &requests)),
        (
            "wrong_checksum",
            seed([46, 0, 1, 0x86, 9, 63, 0, 5], 0, &requests),
        ),
        ("before_the_handshake", seed([0x8a; 8], 3, &requests)),
        (
            "around_the_buffer",
            seed(
                [0x8a, 60, 0x8a, 20, 0x8a, 70, 0x8a, 3],
                0b0010_0101,
                &replies,
            ),
        ),
        (
            "around_in_one",
            seed([79, 79, 67, 79, 79, 0x8f, 79, 79], 0b0010_0101, &replies),
        ),
        (
            "long_bodies",
            seed([0x89, 0x8a, 0x88, 0x8b, 0x89, 90, 0x8c, 0x8a], 1, &long),
        ),
        (
            "cut_short",
            seed([31; 8], 1, &requests[..requests.len() - 30]),
        ),
    ]
}
