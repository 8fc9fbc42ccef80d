//! The data requests with which clients read and write a server's memory, and their replies.
//!
//! A request's addresses are cluster-wide, but must all lie on the server that receives it.
//! [`Request::parse`] checks only the format and the protocol's limits; the server checks the
//! addresses. The part of a request that falls within one block is atomic, but the request as a
//! whole is not.

mod access;
mod accumulation;
mod batch;
mod generation;
mod list;
mod ranges;
mod resume;
mod strided;

use crate::{AtomicOp, BLOCK_SIZE, Kind, limits};

pub use access::{Access, AccessRanges};
pub use accumulation::Accumulation;
pub use batch::{
    BatchItem, BatchItems, ITEM_HEADER, emit_item, emit_item_generation, emit_reply_item,
    emit_write_head, set_batch_stops,
};
pub use generation::Generation;
pub use list::ListedBlock;
pub use ranges::{DecodedRanges, Ranges};
pub use resume::{Resumable, Resume};
pub use strided::{InvalidPattern, Pattern, Source, StridedRange, Strip};

/// Why the body of a frame could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// The body ends in the middle of a field, or postcard can't decode it.
    #[error("the body is truncated or cannot be decoded")]
    Short,
    /// The body has this many extra bytes after its last field.
    #[error("{0} bytes follow the last field")]
    Trailing(usize),
    /// A reserved byte is not zero, or a field has a value that isn't allowed.
    #[error("a field has an invalid value, or a reserved byte is not zero")]
    Reserved,
    /// The body contains an allocation generation of 0, which is never valid.
    #[error("no allocation has generation 0")]
    NoGeneration,
    /// This kind of request or message is unknown, or not allowed in this context.
    #[error("kind {0:#04x} is unknown or not allowed here")]
    Kind(u8),
    /// An ATOMIC request has an unknown operation code.
    #[error("atomic operation {0} does not exist")]
    AtomicOp(u8),
    /// An ACCUMULATE request has an unknown operation or element type.
    #[error("operation {0} or element type {1} does not exist")]
    Accumulation(u8, u8),
    /// A strided request has an unusable pattern.
    #[error(transparent)]
    Pattern(#[from] InvalidPattern),
    /// The blocks or ranges of a sorted list are out of order, overlap, are empty, or start
    /// outside their block.
    #[error("the ranges of a list overlap, are not sorted, or do not fit their block")]
    Unsorted,
    /// A list in the body has more entries than the protocol allows.
    #[error("{count} entries; at most {max} are allowed")]
    TooMany {
        /// The number of entries in the body.
        count: usize,
        /// The maximum number of entries.
        max: usize,
    },
    /// A length in the body exceeds the protocol's limit.
    #[error("{length} bytes; at most {max} are allowed in one request")]
    TooLarge {
        /// The length that the body specifies, in bytes.
        length: u64,
        /// The maximum length in bytes.
        max: u64,
    },
    /// In a vectored write or an ACCUMULATE, the amount of data doesn't match the total length of
    /// the ranges.
    #[error("the ranges add up to {ranges} bytes, but {data} bytes of data follow")]
    LengthMismatch {
        /// The total length of the ranges in bytes.
        ranges: usize,
        /// The length of the data in bytes.
        data: usize,
    },
}

/// A client's request to read or write a server's memory. It borrows its payload from the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Reads `len` bytes starting at `addr`. The reply contains the bytes.
    Read {
        /// The address of the first byte to read.
        addr: u64,
        /// The number of bytes to read, at most [`limits::MAX_PAYLOAD`].
        len: u64,
    },
    /// Writes `data` at `addr`. The reply is empty.
    Write {
        /// The address of the first byte to write.
        addr: u64,
        /// The bytes to write.
        data: &'a [u8],
    },
    /// Sets `len` bytes starting at `addr` to `byte`, like `memset`. The reply is empty.
    Fill {
        /// The address of the first byte to fill.
        addr: u64,
        /// The number of bytes to fill, at most [`limits::MAX_SPAN`].
        len: u64,
        /// The value to store in every byte.
        byte: u8,
    },
    /// Copies `len` bytes within one server. As with `memmove`, the ranges can overlap. The reply
    /// is empty.
    Copy {
        /// The start address of the source.
        from: u64,
        /// The start address of the destination.
        to: u64,
        /// The number of bytes to copy, at most [`limits::MAX_SPAN`].
        len: u64,
        /// The generation (unique ID) of the source allocation, if the server should check that it
        /// still exists. The generation in the frame's prefix covers only the destination. This
        /// must be `None` in a batch.
        source: Option<Generation>,
    },
    /// Compares the memory at `addr` with `data`. The reply is a `u64`: the offset of the first
    /// byte that differs, or `u64::MAX` if all are equal.
    Compare {
        /// The address of the first byte to compare.
        addr: u64,
        /// The bytes that the memory is expected to contain.
        data: &'a [u8],
    },
    /// Computes the CRC-32 of `len` bytes starting at `addr`. The reply is a `u32`.
    Checksum {
        /// The address of the first byte to checksum.
        addr: u64,
        /// The number of bytes to checksum, at most [`limits::MAX_SPAN`].
        len: u64,
    },
    /// Atomically updates the 8-byte little-endian word at `addr`. The reply is an [`AtomicReply`].
    Atomic {
        /// The word's address, which must be a multiple of 8.
        addr: u64,
        /// The operation to apply.
        op: AtomicOp,
        /// The operand, which for a compare-and-swap is the new value.
        operand: u64,
        /// For a compare-and-swap, the value that the word must have. Must be 0 for all other
        /// operations.
        expected: u64,
    },
    /// Performs a compare-and-swap on the 16-byte little-endian word at `addr`. The reply is a
    /// [`Cas16Reply`].
    Cas16 {
        /// The word's address, which must be a multiple of 16.
        addr: u64,
        /// The value that the word must have for the swap to happen.
        expected: u128,
        /// The value to store.
        new: u128,
    },
    /// Reads several ranges. The reply contains their bytes, concatenated in order.
    ReadV(Ranges<'a>),
    /// Writes several ranges. [`DecodedRanges::source`] turns the slice into their new bytes. The
    /// reply is empty.
    WriteV(Ranges<'a>, &'a [u8]),
    /// Updates the numbers in several ranges elementwise, for example by adding to them.
    /// [`DecodedRanges::source`] turns the slice into one operand per element. The reply is empty.
    Accumulate(Accumulation, Ranges<'a>, &'a [u8]),
    /// An ACCUMULATE that skips the operands that its record counts as applied, and advances the
    /// record with each block. The reply is empty.
    Resumable(Resumable<'a>),
    /// Executes several requests in order. The reply contains one item for each of them.
    Batch(BatchItems<'a>),
    /// Reads a range from just the receiving replica, without a Paxos round. The client can use the
    /// bytes only if a majority of the replicas report the same ballots and membership epoch. The
    /// reply is a [`ReadReplicaReply`].
    ReadReplica {
        /// The address of the first byte to read.
        addr: u64,
        /// The number of bytes to read, at most [`limits::MAX_REPLICA_READ`].
        len: u64,
        /// Whether to return the bytes as well as the ballots. The client needs the bytes from only
        /// one replica.
        bytes: bool,
    },
    /// Writes bytes that the client has placed in the connection's staging buffer, a region of
    /// memory that it shares with a local server. The client must not modify them until it has
    /// received the reply, which is empty.
    WriteStaged {
        /// The address of the first byte to write.
        addr: u64,
        /// The number of bytes to write, at most [`limits::MAX_PAYLOAD`].
        len: u64,
        /// The offset of the bytes in the staging buffer.
        at: u64,
    },
}

const READ: u8 = Kind::Read as u8;
const WRITE: u8 = Kind::Write as u8;
const COPY: u8 = Kind::Copy as u8;
const BATCH: u8 = Kind::Batch as u8;
const READ_REPLICA: u8 = Kind::ReadReplica as u8;
const WRITE_STAGED: u8 = Kind::WriteStaged as u8;

impl<'a> Request<'a> {
    /// Parses and validates the body of a data request. `kind` is the code from the frame's header.
    #[inline(always)]
    pub fn parse(kind: u8, body: &'a [u8]) -> Result<Request<'a>, Malformed> {
        match kind {
            BATCH => BatchItems::parse(body).map(Request::Batch),
            COPY => FieldReader(body).copy(),
            READ_REPLICA => FieldReader(body).read_replica(),
            WRITE_STAGED => FieldReader(body).write_staged(),
            _ => Request::parse_single(kind, body),
        }
    }

    /// Parses a request of one of the kinds that are allowed inside a batch.
    #[inline]
    pub(crate) fn parse_single(kind: u8, body: &'a [u8]) -> Result<Request<'a>, Malformed> {
        // With Rust 1.95, the equivalent `match` costs 8 more instructions for each item of a
        // batch.
        Request::parse_plain(kind, body).map_or_else(|| Request::parse_any(kind, body), Ok)
    }

    /// The fast path for valid reads and writes, of which a batch can contain thousands. Returns
    /// `None` for anything else, including errors, which the general parser then handles.
    #[inline]
    fn parse_plain(kind: u8, body: &'a [u8]) -> Option<Request<'a>> {
        let (addr, rest) = body.split_first_chunk()?;
        let addr = u64::from_le_bytes(*addr);
        match kind {
            READ => {
                let len = u64::from_le_bytes(rest.try_into().ok()?);
                (len <= limits::MAX_PAYLOAD as u64).then_some(Request::Read { addr, len })
            }
            WRITE if rest.len() <= limits::MAX_PAYLOAD => Some(Request::Write { addr, data: rest }),
            _ => None,
        }
    }

    fn parse_any(kind: u8, body: &'a [u8]) -> Result<Request<'a>, Malformed> {
        let mut fields = FieldReader(body);
        let request = match Kind::from_wire(kind) {
            Some(Kind::Read) => Request::Read {
                addr: fields.u64()?,
                len: fields.length(limits::MAX_PAYLOAD as u64)?,
            },
            Some(Kind::Write) => Request::Write {
                addr: fields.u64()?,
                data: fields.payload()?,
            },
            Some(Kind::Fill) => Request::Fill {
                addr: fields.u64()?,
                len: fields.length(limits::MAX_SPAN)?,
                byte: fields.padded_u8()?,
            },
            Some(Kind::Copy) => {
                let (from, to, len) = fields.copied_ranges()?;
                Request::Copy {
                    from,
                    to,
                    len,
                    source: None,
                }
            }
            Some(Kind::Compare) => Request::Compare {
                addr: fields.u64()?,
                data: fields.payload()?,
            },
            Some(Kind::Checksum) => Request::Checksum {
                addr: fields.u64()?,
                len: fields.length(limits::MAX_SPAN)?,
            },
            Some(Kind::Atomic) => fields.atomic()?,
            Some(Kind::Cas16) => Request::Cas16 {
                addr: fields.u64()?,
                expected: fields.u128()?,
                new: fields.u128()?,
            },
            Some(Kind::ReadV) => {
                let ranges = fields.ranges()?;
                ranges.check_read()?;
                Request::ReadV(ranges)
            }
            Some(Kind::WriteV) => {
                let ranges = fields.ranges()?;
                Request::WriteV(ranges, fields.payload_of(ranges)?)
            }
            Some(Kind::Accumulate) => fields.accumulate()?,
            _ => return Err(Malformed::Kind(kind)),
        };
        fields.end()?;
        Ok(request)
    }

    /// Appends the request's body to `out`, in the format that [`Request::parse`] reads. A batch is
    /// copied as it is, because its items were already encoded with [`crate::emit_item`].
    pub fn emit(&self, out: &mut Vec<u8>) {
        let mut put = |number: u64| out.extend_from_slice(&number.to_le_bytes());
        match *self {
            Request::Read { addr, len } | Request::Checksum { addr, len } => {
                put(addr);
                put(len);
            }
            Request::Write { addr, data } | Request::Compare { addr, data } => {
                put(addr);
                out.extend_from_slice(data);
            }
            Request::Fill { addr, len, byte } => {
                put(addr);
                put(len);
                put(u64::from(byte));
            }
            Request::Copy {
                from,
                to,
                len,
                source,
            } => {
                put(from);
                put(to);
                put(len);
                if let Some(source) = source {
                    put(source.get());
                }
            }
            Request::Atomic {
                addr,
                op,
                operand,
                expected,
            } => {
                put(addr);
                put(op as u64);
                put(operand);
                put(expected);
            }
            Request::Cas16 {
                addr,
                expected,
                new,
            } => {
                put(addr);
                out.extend_from_slice(&expected.to_le_bytes());
                out.extend_from_slice(&new.to_le_bytes());
            }
            Request::ReadV(ranges) => out.extend_from_slice(ranges.bytes()),
            Request::WriteV(ranges, data) => {
                out.extend_from_slice(ranges.bytes());
                out.extend_from_slice(data);
            }
            Request::Accumulate(accumulation, ranges, operands) => {
                out.extend_from_slice(&accumulation.emit());
                out.extend_from_slice(ranges.bytes());
                out.extend_from_slice(operands);
            }
            Request::Resumable(resumable) => out.extend_from_slice(resumable.bytes()),
            Request::Batch(batch) => {
                out.extend_from_slice(batch.bytes());
            }
            Request::ReadReplica { addr, len, bytes } => {
                put(addr);
                put(len);
                put(u64::from(bytes));
            }
            Request::WriteStaged { addr, len, at } => {
                put(addr);
                put(len);
                put(at);
            }
        }
    }

    /// Returns the frame kind for this request.
    #[inline]
    pub fn kind(&self) -> Kind {
        match self {
            Request::Read { .. } => Kind::Read,
            Request::Write { .. } => Kind::Write,
            Request::Fill { .. } => Kind::Fill,
            Request::Copy { .. } => Kind::Copy,
            Request::Compare { .. } => Kind::Compare,
            Request::Checksum { .. } => Kind::Checksum,
            Request::Atomic { .. } => Kind::Atomic,
            Request::Cas16 { .. } => Kind::Cas16,
            Request::ReadV(_) => Kind::ReadV,
            Request::WriteV(..) => Kind::WriteV,
            Request::Accumulate(..) | Request::Resumable(_) => Kind::Accumulate,
            Request::Batch(_) => Kind::Batch,
            Request::ReadReplica { .. } => Kind::ReadReplica,
            Request::WriteStaged { .. } => Kind::WriteStaged,
        }
    }

    /// Whether the request can change memory. If so, a retry must be deduplicated rather than
    /// executed again.
    #[inline]
    pub fn modifies(&self) -> bool {
        match self {
            Request::Batch(batch) => batch.modifies(),
            _ => !matches!(self.access().writes, AccessRanges::None),
        }
    }

    /// Returns the highest allocation generation inside the request's body, where it can appear on
    /// the source of a copy, the record of a resumable ACCUMULATE, or the items of a batch. A
    /// generation in the frame's prefix is not included.
    #[inline]
    pub fn newest_generation(&self) -> Option<Generation> {
        match self {
            Request::Batch(batch) => batch.newest_generation(),
            _ => self.second_generation(),
        }
    }

    /// Returns the generation of the second allocation that the request accesses, if it names one:
    /// that of a copy's source, or of a resumable ACCUMULATE's record.
    #[inline]
    pub fn second_generation(&self) -> Option<Generation> {
        match self {
            Request::Copy { source, .. } => *source,
            Request::Resumable(resumable) => Some(resumable.generation()),
            _ => None,
        }
    }

    /// Returns the number of bytes that the server processes for this request, but that don't
    /// travel in the request or its reply, as in a fill or a copy.
    #[inline]
    pub fn touched_len(&self) -> u64 {
        match self {
            Request::Fill { len, .. }
            | Request::Copy { len, .. }
            | Request::Checksum { len, .. }
            | Request::WriteStaged { len, .. } => *len,
            Request::ReadV(ranges)
            | Request::WriteV(ranges, _)
            | Request::Accumulate(_, ranges, _) => ranges.touched_len(),
            Request::Resumable(resumable) => resumable.ranges().touched_len(),
            Request::Batch(batch) => batch.requests().map(|request| request.touched_len()).sum(),
            _ => 0,
        }
    }

    /// Returns the length of the encoded request body in bytes.
    #[inline]
    pub fn body_len(&self) -> usize {
        match self {
            Request::Read { .. } | Request::Checksum { .. } => 16,
            Request::Write { data, .. } | Request::Compare { data, .. } => 8 + data.len(),
            Request::Copy {
                source: Some(_), ..
            } => 24 + Generation::LEN,
            Request::Fill { .. }
            | Request::Copy { .. }
            | Request::ReadReplica { .. }
            | Request::WriteStaged { .. } => 24,
            Request::Atomic { .. } => 32,
            Request::Cas16 { .. } => 40,
            Request::ReadV(ranges) => ranges.bytes().len(),
            Request::WriteV(ranges, data) => ranges.bytes().len() + data.len(),
            Request::Accumulate(_, ranges, operands) => 8 + ranges.bytes().len() + operands.len(),
            Request::Resumable(resumable) => resumable.bytes().len(),
            Request::Batch(batch) => batch.bytes().len(),
        }
    }

    /// Returns the length in bytes of the reply's body if the request succeeds. The payload in it
    /// is at most [`limits::MAX_PAYLOAD`], to which a batch adds its item headers.
    #[inline]
    pub fn reply_len(&self) -> u64 {
        match self {
            Request::Read { len, .. } => *len,
            Request::ReadV(ranges) => ranges.total() as u64,
            Request::Compare { .. } => 8,
            Request::Checksum { .. } => 4,
            Request::Atomic { .. } => AtomicReply::LEN as u64,
            Request::Cas16 { .. } => Cas16Reply::LEN as u64,
            Request::Batch(batch) => batch.reply_len(),
            Request::ReadReplica { addr, len, bytes } => {
                let data_len = if *bytes { *len } else { 0 };
                8 + 8 * blocks_of(*addr, *len) as u64 + data_len
            }
            _ => 0,
        }
    }
}

/// The reply to [`Request::Atomic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtomicReply {
    /// The word's value before the operation.
    pub previous: u64,
    /// Whether the word was written. This is false only for a compare-and-swap that failed.
    pub applied: bool,
}

impl AtomicReply {
    /// The encoded length of the reply in bytes.
    pub const LEN: usize = 16;

    /// Encodes the reply as the previous value, followed by `applied` padded to eight bytes.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.previous.to_le_bytes());
        bytes[8] = u8::from(self.applied);
        bytes
    }

    /// Decodes the body of a reply to an ATOMIC request.
    pub fn parse(body: &[u8]) -> Result<AtomicReply, Malformed> {
        let mut fields = FieldReader(body);
        let reply = AtomicReply {
            previous: fields.u64()?,
            applied: fields.padded_bool()?,
        };
        fields.end()?;
        Ok(reply)
    }
}

/// The reply to [`Request::Cas16`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cas16Reply {
    /// The word's value before the operation.
    pub previous: u128,
    /// Whether the swap happened, which means that the word had the expected value.
    pub applied: bool,
}

impl Cas16Reply {
    /// The encoded length of the reply in bytes.
    pub const LEN: usize = 24;

    /// Encodes the reply as the previous value, followed by `applied` padded to eight bytes.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(&self.previous.to_le_bytes());
        bytes[16] = u8::from(self.applied);
        bytes
    }

    /// Decodes the body of a reply to a CAS16 request.
    pub fn parse(body: &[u8]) -> Result<Cas16Reply, Malformed> {
        let mut fields = FieldReader(body);
        let reply = Cas16Reply {
            previous: fields.u128()?,
            applied: fields.padded_bool()?,
        };
        fields.end()?;
        Ok(reply)
    }
}

/// Returns the number of blocks that the `len` bytes at `addr` touch.
fn blocks_of(addr: u64, len: u64) -> usize {
    if len == 0 {
        0
    } else {
        (addr % BLOCK_SIZE + len).div_ceil(BLOCK_SIZE) as usize
    }
}

/// The reply to [`Request::ReadReplica`]: one replica's accepted Paxos ballot for each block of the
/// range, and optionally the bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReplicaReply<'a> {
    /// The replica's membership epoch (the version of the replica set). Ballots can only be
    /// compared between replies from the same epoch.
    pub epoch: u64,
    ballots: &'a [[u8; 8]],
    /// The contents of the range, or an empty slice if only the ballots were requested.
    pub bytes: &'a [u8],
}

impl<'a> ReadReplicaReply<'a> {
    /// Appends the membership epoch and the ballot of each block to `out`. If the range's bytes
    /// were requested, the caller appends them afterwards.
    pub fn emit(epoch: u64, ballots: impl Iterator<Item = u64>, out: &mut Vec<u8>) {
        out.extend_from_slice(&epoch.to_le_bytes());
        for ballot in ballots {
            out.extend_from_slice(&ballot.to_le_bytes());
        }
    }

    /// Decodes the reply to a request for the `len` bytes at `addr`.
    pub fn parse(body: &'a [u8], addr: u64, len: u64) -> Result<ReadReplicaReply<'a>, Malformed> {
        let mut fields = FieldReader(body);
        let epoch = fields.u64()?;
        let (ballots, bytes) = fields
            .0
            .split_at_checked(8 * blocks_of(addr, len))
            .ok_or(Malformed::Short)?;
        if !bytes.is_empty() && bytes.len() as u64 != len {
            return Err(Malformed::Trailing(bytes.len()));
        }
        Ok(ReadReplicaReply {
            epoch,
            ballots: ballots.as_chunks().0,
            bytes,
        })
    }

    /// Returns the number of blocks that the range touches.
    pub fn blocks(&self) -> usize {
        self.ballots.len()
    }

    /// Returns the accepted ballot of a block, where 0 is the first block of the range.
    pub fn ballot(&self, block: usize) -> u64 {
        u64::from_le_bytes(self.ballots[block])
    }
}

/// A cursor that reads the fields of a frame body one after another.
struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn bytes<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, rest) = self.0.split_first_chunk::<N>().ok_or(Malformed::Short)?;
        self.0 = rest;
        Ok(*head)
    }

    fn u64(&mut self) -> Result<u64, Malformed> {
        self.bytes().map(u64::from_le_bytes)
    }

    fn u128(&mut self) -> Result<u128, Malformed> {
        self.bytes().map(u128::from_le_bytes)
    }

    /// Reads a `u8` that is zero-padded to eight bytes.
    fn padded_u8(&mut self) -> Result<u8, Malformed> {
        u8::try_from(self.u64()?).map_err(|_| Malformed::Reserved)
    }

    /// Reads a `bool` that is zero-padded to eight bytes.
    fn padded_bool(&mut self) -> Result<bool, Malformed> {
        match self.u64()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(Malformed::Reserved),
        }
    }

    fn length(&mut self, max: u64) -> Result<u64, Malformed> {
        let length = self.u64()?;
        if length > max {
            Err(Malformed::TooLarge { length, max })
        } else {
            Ok(length)
        }
    }

    fn payload(&mut self) -> Result<&'a [u8], Malformed> {
        let max = limits::MAX_PAYLOAD as u64;
        let payload = std::mem::take(&mut self.0);
        let length = payload.len() as u64;
        if length > max {
            Err(Malformed::TooLarge { length, max })
        } else {
            Ok(payload)
        }
    }

    /// Takes the rest of the body as the data for `ranges`, and checks its length.
    fn payload_of(&mut self, ranges: Ranges<'_>) -> Result<&'a [u8], Malformed> {
        let data = self.payload()?;
        ranges.check_data(data)?;
        Ok(data)
    }

    fn ranges(&mut self) -> Result<Ranges<'a>, Malformed> {
        let (ranges, rest) = Ranges::parse(self.0)?;
        self.0 = rest;
        Ok(ranges)
    }

    fn accumulate(&mut self) -> Result<Request<'a>, Malformed> {
        let body = self.0;
        let [op, element, form @ (0 | resume::HAS_RESUME), 0, 0, 0, 0, 0] = self.bytes()? else {
            return Err(Malformed::Reserved);
        };
        let accumulation = Accumulation::from_wire(op, element)?;
        if form == resume::HAS_RESUME {
            return Resumable::parse(body, self).map(Request::Resumable);
        }
        let ranges = self.ranges()?;
        Ok(Request::Accumulate(
            accumulation,
            ranges,
            self.payload_of(ranges)?,
        ))
    }

    fn atomic(&mut self) -> Result<Request<'a>, Malformed> {
        let addr = self.u64()?;
        let number = self.padded_u8()?;
        let op = AtomicOp::from_wire(number).ok_or(Malformed::AtomicOp(number))?;
        let operand = self.u64()?;
        let expected = self.u64()?;
        if expected != 0 && op != AtomicOp::CompareExchange {
            return Err(Malformed::Reserved);
        }
        Ok(Request::Atomic {
            addr,
            op,
            operand,
            expected,
        })
    }

    /// Reads the source address, destination address and length of a COPY request.
    fn copied_ranges(&mut self) -> Result<(u64, u64, u64), Malformed> {
        Ok((self.u64()?, self.u64()?, self.length(limits::MAX_SPAN)?))
    }

    fn copy(mut self) -> Result<Request<'a>, Malformed> {
        let (from, to, len) = self.copied_ranges()?;
        let mut source = None;
        if self.0.len() >= Generation::LEN {
            let (generation, rest) = Generation::parse(self.0)?;
            source = Some(generation);
            self.0 = rest;
        }
        self.end()?;
        Ok(Request::Copy {
            from,
            to,
            len,
            source,
        })
    }

    fn read_replica(mut self) -> Result<Request<'a>, Malformed> {
        let addr = self.u64()?;
        let len = self.length(limits::MAX_REPLICA_READ as u64)?;
        let bytes = self.padded_bool()?;
        self.end()?;
        Ok(Request::ReadReplica { addr, len, bytes })
    }

    fn write_staged(mut self) -> Result<Request<'a>, Malformed> {
        let addr = self.u64()?;
        let len = self.length(limits::MAX_PAYLOAD as u64)?;
        let at = self.u64()?;
        self.end()?;
        Ok(Request::WriteStaged { addr, len, at })
    }

    fn end(self) -> Result<(), Malformed> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(Malformed::Trailing(self.0.len()))
        }
    }
}

#[cfg(test)]
mod tests;
