//! The fixed-size header that starts every frame.
//!
//! [`Header::parse`] checks the magic number, version, checksum, flags and body length. It doesn't
//! check the frame's kind, so that the receiver can answer an unknown kind with an error reply to
//! that particular request.

use zerocopy::byteorder::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::{Status, limits};

/// The magic bytes at the start of every frame.
pub const MAGIC: [u8; 4] = *b"MCMP";

/// The protocol version that this build speaks.
pub const VERSION: u8 = crate::versions::Formats::NEWEST.protocol;

/// The length of a frame header in bytes.
pub const HEADER_LEN: usize = 48;

/// The bits of [`Header::flags`].
///
/// The flags `FENCED`, `OWNED`, `RETRY_ID` and `FOLLOWS` each add a prefix to the body of a data
/// request. The prefixes appear in that order.
pub mod flags {
    /// The frame is the reply to the request with the same request ID.
    pub const REPLY: u16 = 1 << 0;
    /// The header's `body_crc` field contains the body's checksum. Whether bodies are checksummed
    /// is negotiated in the handshake.
    pub const CHECKSUM: u16 = 1 << 1;
    /// The reply continues in another frame.
    pub const MORE: u16 = 1 << 2;
    /// The body of this data request starts with a fencing token, which is counted in the header's
    /// `length`.
    pub const FENCED: u16 = 1 << 4;
    /// The body of this data request is prefixed with a retry ID, which lets any replica recognize
    /// a duplicate. The ID comes after the fencing token and the generation, if present, and is
    /// counted in the header's `length`.
    pub const RETRY_ID: u16 = 1 << 5;
    /// The body of this data request is prefixed with an allocation's generation (its unique ID),
    /// so that the server rejects the request if the allocation has been freed. The generation
    /// comes after the fencing token, if present, and is counted in the header's `length`.
    pub const OWNED: u16 = 1 << 6;
    /// This data request is a retry, and some replica may already have executed it under the same
    /// retry ID. The server then searches its whole history of results for the first attempt.
    pub const REPEATED: u16 = 1 << 7;
    /// This modifying request was sent before the reply to an earlier one arrived, and must only be
    /// executed if that one is complete. The body is prefixed with the earlier request's ID, after
    /// all other prefixes.
    pub const FOLLOWS: u16 = 1 << 8;
    /// All defined flags. A frame with any other flag is rejected.
    pub const KNOWN: u16 = REPLY | CHECKSUM | MORE | FENCED | RETRY_ID | OWNED | REPEATED | FOLLOWS;
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: [u8; 4],
    version: u8,
    kind: u8,
    flags: U16,
    request_id: U64,
    restore_epoch: U64,
    cut_epoch: U64,
    length: U32,
    status: U16,
    reserved: U16,
    body_crc: U32,
    header_crc: U32,
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_LEN);
const CRC_AT: usize = HEADER_LEN - 4;

/// A decoded frame header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    /// The frame's [`crate::Kind`] as a raw number, which may be unknown to this build.
    pub kind: u8,
    /// A combination of the bits in [`flags`].
    pub flags: u16,
    /// The request's ID, which increases within a client's session. The reply echoes it, and a
    /// resent request reuses it.
    pub request_id: u64,
    /// The restore epoch as the sender knows it. The epoch rises each time a snapshot is restored,
    /// and a server rejects data requests from any other epoch.
    pub restore_epoch: u64,
    /// In a server's reply, its current snapshot epoch, for information only. Must be 0 in
    /// requests.
    pub cut_epoch: u64,
    /// The length of the body in bytes.
    pub length: u32,
    /// In a reply, the [`Status`] as a raw number. Must be 0 in requests.
    pub status: u16,
    /// The CRC-32 of the body if [`flags::CHECKSUM`] is set, otherwise 0.
    pub body_crc: u32,
}

/// Why a frame is invalid. After such an error the receiver can't trust the byte stream any more,
/// so it closes the connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The frame does not start with [`MAGIC`].
    #[error("not an mcomp frame: it starts with {0:02x?} instead of \"MCMP\"")]
    Magic([u8; 4]),
    /// The peer uses another protocol version.
    #[error("unsupported protocol version {0}; this side speaks {VERSION}")]
    Version(u8),
    /// The header's checksum doesn't match.
    #[error("wrong header checksum: computed {found:#010x}, but the frame says {expected:#010x}")]
    HeaderChecksum {
        /// The checksum that we computed.
        found: u32,
        /// The checksum that the frame contains.
        expected: u32,
    },
    /// The header contains an unknown flag.
    #[error("unknown flags {0:#06x}")]
    Flags(u16),
    /// The header's reserved field is not 0.
    #[error("the header's reserved field is {0:#06x} instead of 0")]
    Reserved(u16),
    /// The body is longer than the receiver allows.
    #[error("body of {length} bytes; at most {max} are allowed here")]
    TooLong {
        /// The body length that the header announces, in bytes.
        length: u32,
        /// The maximum body length in bytes.
        max: usize,
    },
    /// We expected a request, but the header is marked as a reply or lacks the body checksum that
    /// was negotiated.
    #[error(
        "not a request: it has a status, a cut epoch or the flags of a reply, or no body checksum"
    )]
    NotARequest,
    /// The body's checksum doesn't match.
    #[error("wrong body checksum: computed {found:#010x}, but the frame says {expected:#010x}")]
    BodyChecksum {
        /// The checksum that we computed.
        found: u32,
        /// The checksum that the frame contains.
        expected: u32,
    },
}

impl FrameError {
    /// Returns the status of the error reply that is sent before the connection is closed.
    pub fn status(&self) -> Status {
        match self {
            FrameError::Version(_) => Status::Version,
            FrameError::TooLong { .. } => Status::TooLarge,
            FrameError::HeaderChecksum { .. } | FrameError::BodyChecksum { .. } => Status::Checksum,
            FrameError::Magic(_)
            | FrameError::Flags(_)
            | FrameError::Reserved(_)
            | FrameError::NotARequest => Status::Malformed,
        }
    }
}

impl Header {
    /// Decodes and validates a frame header.
    #[inline]
    pub fn parse(bytes: &[u8; HEADER_LEN]) -> Result<Header, FrameError> {
        let raw =
            RawHeader::ref_from_bytes(bytes).expect("Raw is unaligned and exactly HEADER_LEN long");
        if raw.magic != MAGIC {
            return Err(FrameError::Magic(raw.magic));
        }
        if raw.version != VERSION {
            return Err(FrameError::Version(raw.version));
        }
        let found = checksum(&bytes[..CRC_AT]);
        let expected = raw.header_crc.get();
        if found != expected {
            return Err(FrameError::HeaderChecksum { found, expected });
        }
        if raw.flags.get() & !flags::KNOWN != 0 {
            return Err(FrameError::Flags(raw.flags.get()));
        }
        if raw.reserved.get() != 0 {
            return Err(FrameError::Reserved(raw.reserved.get()));
        }
        let header = Header {
            kind: raw.kind,
            flags: raw.flags.get(),
            request_id: raw.request_id.get(),
            restore_epoch: raw.restore_epoch.get(),
            cut_epoch: raw.cut_epoch.get(),
            length: raw.length.get(),
            status: raw.status.get(),
            body_crc: raw.body_crc.get(),
        };
        header.check_length(limits::MAX_BODY)?;
        Ok(header)
    }

    /// Encodes the header, including its checksum.
    #[inline]
    pub fn emit(&self) -> [u8; HEADER_LEN] {
        let mut raw = RawHeader {
            magic: MAGIC,
            version: VERSION,
            kind: self.kind,
            flags: U16::new(self.flags),
            request_id: U64::new(self.request_id),
            restore_epoch: U64::new(self.restore_epoch),
            cut_epoch: U64::new(self.cut_epoch),
            length: U32::new(self.length),
            status: U16::new(self.status),
            reserved: U16::new(0),
            body_crc: U32::new(self.body_crc),
            header_crc: U32::new(0),
        };
        let crc = checksum(&raw.as_bytes()[..CRC_AT]);
        raw.header_crc = U32::new(crc);
        zerocopy::transmute!(raw)
    }

    /// Fails if the announced body is longer than `max` bytes. Call this before allocating a buffer
    /// for the body.
    #[inline]
    pub fn check_length(&self, max: usize) -> Result<(), FrameError> {
        if self.length as usize > max {
            return Err(FrameError::TooLong {
                length: self.length,
                max,
            });
        }
        Ok(())
    }

    /// Verifies the body's checksum, if the frame carries one.
    #[inline]
    pub fn check_body(&self, body: &[u8]) -> Result<(), FrameError> {
        if self.flags & flags::CHECKSUM == 0 {
            return Ok(());
        }
        let found = body_checksum(body);
        if found != self.body_crc {
            return Err(FrameError::BodyChecksum {
                found,
                expected: self.body_crc,
            });
        }
        Ok(())
    }

    /// Fills in the header's body length and, if `checksum` is true, the body's checksum.
    #[inline]
    pub fn for_body(mut self, body: &[u8], checksum: bool) -> Header {
        debug_assert!(
            body.len() <= limits::MAX_BODY,
            "body of {} bytes",
            body.len()
        );
        self.length = body.len() as u32;
        if checksum {
            self.flags |= flags::CHECKSUM;
            self.body_crc = body_checksum(body);
        }
        self
    }

    /// Like [`Header::for_body`], for a body that is the concatenation of `parts`.
    pub fn for_parts(mut self, parts: &[&[u8]], checksum: bool) -> Header {
        self.length = parts.iter().map(|part| part.len()).sum::<usize>() as u32;
        if checksum {
            let mut hasher = crc32fast::Hasher::new();
            for part in parts {
                hasher.update(part);
            }
            self.flags |= flags::CHECKSUM;
            self.body_crc = hasher.finalize();
        }
        self
    }

    /// Checks that this is a valid header for a request, as opposed to a reply. `checksum` says
    /// whether the handshake made body checksums mandatory.
    #[inline]
    pub fn check_request(&self, checksum: bool) -> Result<(), FrameError> {
        let is_reply = self.flags & (flags::REPLY | flags::MORE) != 0
            || self.status != 0
            || self.cut_epoch != 0;
        let lacks_checksum = checksum && self.flags & flags::CHECKSUM == 0;
        if is_reply || lacks_checksum {
            Err(FrameError::NotARequest)
        } else {
            Ok(())
        }
    }

    /// Whether [`flags::MORE`] is set.
    pub fn has_more(&self) -> bool {
        self.flags & flags::MORE != 0
    }
}

/// Computes the CRC-32 of a short input, such as a header. We clone a cached `Hasher`, because
/// creating one detects the CPU's features, which would take a third of the total time.
fn checksum(bytes: &[u8]) -> u32 {
    // This is a thread-local because a lazily initialized static takes a lock. A forked child could
    // inherit that lock while it is held, and wait for it forever.
    thread_local!(static EMPTY: crc32fast::Hasher = crc32fast::Hasher::new());
    let mut hasher = EMPTY.with(Clone::clone);
    hasher.update(bytes);
    hasher.finalize()
}

/// Computes the CRC-32 (IEEE 802.3) of a frame body.
pub fn body_checksum(body: &[u8]) -> u32 {
    crc32fast::hash(body)
}

impl std::fmt::Display for Header {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "kind={:#04x} flags={:#x} id={} epoch={} cut={} length={} status={}",
            self.kind,
            self.flags,
            self.request_id,
            self.restore_epoch,
            self.cut_epoch,
            self.length,
            self.status
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Header {
        Header {
            kind: 0x10,
            flags: flags::CHECKSUM,
            request_id: 7,
            restore_epoch: 3,
            cut_epoch: 2,
            length: 16,
            status: 0,
            body_crc: 0xdead_beef,
        }
    }

    #[test]
    fn the_header_for_parts_is_that_for_the_whole() {
        for checksum in [false, true] {
            let whole = Header::default().for_body(b"abcdef", checksum);
            assert_eq!(
                Header::default().for_parts(&[b"abc", b"", b"def"], checksum),
                whole
            );
        }
    }

    #[test]
    fn golden_bytes() {
        let bytes = sample().emit();
        #[rustfmt::skip]
        let expected: [u8; 44] = [
            b'M', b'C', b'M', b'P', 1, 0x10, 2, 0,
            7, 0, 0, 0, 0, 0, 0, 0,
            3, 0, 0, 0, 0, 0, 0, 0,
            2, 0, 0, 0, 0, 0, 0, 0,
            16, 0, 0, 0, 0, 0, 0, 0,
            0xef, 0xbe, 0xad, 0xde,
        ];
        assert_eq!(bytes[..44], expected);
        assert_eq!(bytes[44..], crc32fast::hash(&expected).to_le_bytes());
        assert_eq!(Header::parse(&bytes), Ok(sample()));
    }

    #[test]
    fn every_flipped_bit_is_rejected() {
        let bytes = sample().emit();
        for bit in 0..bytes.len() * 8 {
            let mut broken = bytes;
            broken[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::parse(&broken).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_long_body_is_rejected() {
        let header = Header {
            length: limits::MAX_BODY as u32 + 1,
            ..sample()
        };
        assert!(matches!(
            Header::parse(&header.emit()),
            Err(FrameError::TooLong { .. })
        ));
    }

    #[test]
    fn a_reply_is_not_a_request() {
        let request = Header {
            cut_epoch: 0,
            ..sample()
        };
        assert_eq!(request.check_request(true), Ok(()));
        let plain = Header {
            flags: 0,
            ..request
        };
        assert_eq!(
            (plain.check_request(false), plain.check_request(true)),
            (Ok(()), Err(FrameError::NotARequest))
        );
        for header in [
            Header {
                flags: flags::REPLY,
                ..request
            },
            Header {
                status: 1,
                ..request
            },
            sample(),
        ] {
            assert_eq!(header.check_request(false), Err(FrameError::NotARequest));
        }
    }

    #[test]
    fn an_unknown_flag_is_rejected() {
        let header = Header {
            flags: 1 << 9,
            ..sample()
        };
        assert_eq!(
            Header::parse(&header.emit()),
            Err(FrameError::Flags(1 << 9))
        );
    }

    #[test]
    fn a_body_is_checked_only_when_negotiated() {
        let plain = Header::default().for_body(b"abc", false);
        assert_eq!(plain.check_body(b"abd"), Ok(()));
        let summed = Header::default().for_body(b"abc", true);
        assert_eq!(summed.check_body(b"abc"), Ok(()));
        assert!(matches!(
            summed.check_body(b"abd"),
            Err(FrameError::BodyChecksum { .. })
        ));
    }
}
