//! Data requests and their replies.
//!
//! [`Request::parse`] checks the form and the limits. Each server checks whether the addresses are
//! in its memory.

mod access;
mod accumulation;
mod batch;
mod generation;
mod ranges;

use crate::{AccumulateOp, AtomicOp, BLOCK_SIZE, ElementType, Kind, limits};

pub use access::{Access, AccessRanges};
pub use accumulation::Accumulation;
pub use batch::{
    BatchItem, BatchItems, ITEM_HEADER, emit_item, emit_item_generation, emit_reply_item,
    emit_write_head, set_batch_stops,
};
pub use generation::Generation;
pub use ranges::Ranges;

/// Reason why a body is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// The body ends within a field.
    #[error("the body is shorter than its fields")]
    Short,
    /// The body has bytes after its last field.
    #[error("{0} bytes follow the last field")]
    Trailing(usize),
    /// A reserved byte is not zero.
    #[error("a reserved byte is not zero")]
    Reserved,
    /// A generation is 0.
    #[error("no allocation has generation 0")]
    NoGeneration,
    /// The kind is unknown, or not allowed here.
    #[error("kind {0:#04x} is not a data request")]
    Kind(u8),
    /// The atomic operation does not exist.
    #[error("atomic operation {0} does not exist")]
    AtomicOp(u8),
    /// The operation or the element type of an ACCUMULATE does not exist.
    #[error("operation {0} or element type {1} does not exist")]
    Accumulation(u8, u8),
    /// There are too many entries.
    #[error("{count} entries; at most {max} are allowed")]
    TooMany {
        /// Number in the body.
        count: usize,
        /// The limit.
        max: usize,
    },
    /// There are too many bytes.
    #[error("{length} bytes; at most {max} are allowed in one request")]
    TooLarge {
        /// Number in the body.
        length: u64,
        /// The limit.
        max: u64,
    },
    /// The data of a vectored write does not have the length of its ranges.
    #[error("the ranges add up to {ranges} bytes, but {data} bytes of data follow")]
    LengthMismatch {
        /// Length of the ranges.
        ranges: usize,
        /// Length of the data.
        data: usize,
    },
}

/// A data request. Its payload remains in the frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// Reads `len` bytes from `addr` on. The reply has the bytes.
    Read {
        /// First address.
        addr: u64,
        /// Length in bytes, at most [`limits::MAX_PAYLOAD`].
        len: u64,
    },
    /// Writes `data` at `addr`. The reply is empty.
    Write {
        /// First address.
        addr: u64,
        /// The bytes to write.
        data: &'a [u8],
    },
    /// Sets `len` bytes from `addr` on to `byte`. The reply is empty.
    Fill {
        /// First address.
        addr: u64,
        /// Length in bytes, at most [`limits::MAX_SPAN`].
        len: u64,
        /// The new value.
        byte: u8,
    },
    /// Copies `len` bytes as `memmove` does. The reply is empty.
    Copy {
        /// First address of the source.
        from: u64,
        /// First address of the target.
        to: u64,
        /// Length in bytes, at most [`limits::MAX_SPAN`].
        len: u64,
        /// Generation of the source, if it is checked. That of the frame belongs to the target. Not
        /// allowed in a batch.
        source: Option<Generation>,
    },
    /// Compares the memory at `addr` with `data`. The reply is a u64: the index of the first
    /// difference, or `u64::MAX`.
    Compare {
        /// First address.
        addr: u64,
        /// The expected bytes.
        data: &'a [u8],
    },
    /// Computes the CRC-32 of `len` bytes from `addr` on. The reply is a u32.
    Checksum {
        /// First address.
        addr: u64,
        /// Length in bytes, at most [`limits::MAX_SPAN`].
        len: u64,
    },
    /// Atomic operation on the 8 little-endian bytes at `addr`. The reply is an [`AtomicReply`].
    Atomic {
        /// Address, a multiple of 8.
        addr: u64,
        /// The operation.
        op: AtomicOp,
        /// Its operand.
        operand: u64,
        /// Expected value of a compare-and-swap, otherwise 0.
        expected: u64,
    },
    /// Compare-and-swap of the 16 little-endian bytes at `addr`. The reply is a [`Cas16Reply`].
    Cas16 {
        /// Address, a multiple of 16.
        addr: u64,
        /// Expected value.
        expected: u128,
        /// New value.
        new: u128,
    },
    /// Reads several ranges. The reply has their bytes in sequence.
    ReadV(Ranges<'a>),
    /// Writes several ranges, with their bytes in sequence. The reply is empty.
    WriteV(Ranges<'a>, &'a [u8]),
    /// Combines the elements of several ranges with operands, which follow in sequence. The reply
    /// is empty. Not allowed in a batch.
    Accumulate(Accumulation, Ranges<'a>, &'a [u8]),
    /// Executes several requests. The reply has their replies.
    Batch(BatchItems<'a>),
    /// Reads a range of one replica. The reply is a [`ReadReplicaReply`].
    ReadReplica {
        /// First address.
        addr: u64,
        /// Length in bytes, at most [`limits::MAX_REPLICA_READ`].
        len: u64,
        /// Whether to return the bytes in addition to the ballots.
        bytes: bool,
    },
    /// Writes bytes of the connection's staging buffer at `addr`. The client must not change them
    /// before the reply, which is empty.
    WriteStaged {
        /// First address.
        addr: u64,
        /// Length in bytes, at most [`limits::MAX_PAYLOAD`].
        len: u64,
        /// Offset of the bytes in the buffer.
        at: u64,
    },
}

const READ: u8 = Kind::Read as u8;
const WRITE: u8 = Kind::Write as u8;
const COPY: u8 = Kind::Copy as u8;
const BATCH: u8 = Kind::Batch as u8;
const READ_REPLICA: u8 = Kind::ReadReplica as u8;
const WRITE_STAGED: u8 = Kind::WriteStaged as u8;
const ACCUMULATE: u8 = Kind::Accumulate as u8;

impl<'a> Request<'a> {
    /// Parses the body of a request of this kind.
    #[inline(always)]
    pub fn parse(kind: u8, body: &'a [u8]) -> Result<Request<'a>, Malformed> {
        match kind {
            BATCH => BatchItems::parse(body).map(Request::Batch),
            COPY => FieldReader(body).copy(),
            READ_REPLICA => FieldReader(body).read_replica(),
            WRITE_STAGED => FieldReader(body).write_staged(),
            ACCUMULATE => FieldReader(body).accumulate(),
            _ => Request::parse_single(kind, body),
        }
    }

    /// Parses the body of a request that may be in a batch.
    #[inline]
    pub(crate) fn parse_single(kind: u8, body: &'a [u8]) -> Result<Request<'a>, Malformed> {
        match Request::parse_plain(kind, body) {
            Some(request) => Ok(request),
            None => Request::parse_any(kind, body),
        }
    }

    /// Fast path for a valid read or write. Batches have thousands of them.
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
            Some(Kind::ReadV) => Request::ReadV(fields.ranges(limits::MAX_RANGES)?),
            Some(Kind::WriteV) => {
                let ranges = fields.ranges(limits::MAX_RANGES)?;
                Request::WriteV(ranges, fields.payload_of(ranges)?)
            }
            _ => return Err(Malformed::Kind(kind)),
        };
        fields.end()?;
        Ok(request)
    }

    /// Appends the body in the form that [`Request::parse`] reads. The items of a batch are built
    /// with [`crate::emit_item`], and copied here.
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
            Request::ReadV(ranges) => Ranges::emit(&ranges.iter().collect::<Vec<_>>(), out),
            Request::WriteV(ranges, data) => {
                Ranges::emit(&ranges.iter().collect::<Vec<_>>(), out);
                out.extend_from_slice(data);
            }
            Request::Accumulate(accumulation, ranges, operands) => {
                accumulation.emit(&ranges.iter().collect::<Vec<_>>(), out);
                out.extend_from_slice(operands);
            }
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

    /// Kind of the request's frame.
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
            Request::Accumulate(..) => Kind::Accumulate,
            Request::Batch(_) => Kind::Batch,
            Request::ReadReplica { .. } => Kind::ReadReplica,
            Request::WriteStaged { .. } => Kind::WriteStaged,
        }
    }

    /// Whether the request may change memory. Such a request must not be executed twice.
    #[inline]
    pub fn modifies(&self) -> bool {
        match self {
            Request::Batch(batch) => batch.modifies(),
            _ => !matches!(self.access().writes, AccessRanges::None),
        }
    }

    /// Highest generation in the body: that of a copy's source, or those of a batch's items.
    #[inline]
    pub fn newest_generation(&self) -> Option<Generation> {
        match self {
            Request::Copy { source, .. } => *source,
            Request::Batch(batch) => batch.newest_generation(),
            _ => None,
        }
    }

    /// Number of bytes that the request processes and that are neither in its body nor in its
    /// reply.
    #[inline]
    pub fn touched_len(&self) -> u64 {
        match self {
            Request::Fill { len, .. }
            | Request::Copy { len, .. }
            | Request::Checksum { len, .. }
            | Request::WriteStaged { len, .. } => *len,
            Request::Batch(batch) => batch.requests().map(|request| request.touched_len()).sum(),
            _ => 0,
        }
    }

    /// Length of the body in bytes.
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
            Request::ReadV(ranges) => ranges.body_len(),
            Request::WriteV(ranges, data) => ranges.body_len() + data.len(),
            Request::Accumulate(_, ranges, operands) => 8 + ranges.body_len() + operands.len(),
            Request::Batch(batch) => batch.bytes().len(),
        }
    }

    /// Length of the reply's body after success: at most [`limits::MAX_PAYLOAD`], and for a batch
    /// also the item headers.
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

/// Reply to [`Request::Atomic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AtomicReply {
    /// The previous value.
    pub previous: u64,
    /// Whether the value was written. False if a compare-and-swap found another value.
    pub applied: bool,
}

impl AtomicReply {
    /// Length on the wire in bytes.
    pub const LEN: usize = 16;

    /// Encodes the previous value, then `applied` in eight bytes.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.previous.to_le_bytes());
        bytes[8] = u8::from(self.applied);
        bytes
    }

    /// Decodes a reply.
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

/// Reply to [`Request::Cas16`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cas16Reply {
    /// The previous value.
    pub previous: u128,
    /// Whether the value was written. False if another value was found.
    pub applied: bool,
}

impl Cas16Reply {
    /// Length on the wire in bytes.
    pub const LEN: usize = 24;

    /// Encodes the previous value, then `applied` in eight bytes.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(&self.previous.to_le_bytes());
        bytes[16] = u8::from(self.applied);
        bytes
    }

    /// Decodes a reply.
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

/// Number of blocks that a range of a request touches.
fn blocks_of(addr: u64, len: u64) -> usize {
    if len == 0 {
        0
    } else {
        (addr % BLOCK_SIZE + len).div_ceil(BLOCK_SIZE) as usize
    }
}

/// Reply to [`Request::ReadReplica`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReplicaReply<'a> {
    /// Membership epoch of the replica.
    pub epoch: u64,
    ballots: &'a [[u8; 8]],
    /// The bytes of the range; empty if they were not requested.
    pub bytes: &'a [u8],
}

impl<'a> ReadReplicaReply<'a> {
    /// Appends the epoch and the ballots of the range's blocks. The bytes of the range follow.
    pub fn emit(epoch: u64, ballots: impl Iterator<Item = u64>, out: &mut Vec<u8>) {
        out.extend_from_slice(&epoch.to_le_bytes());
        for ballot in ballots {
            out.extend_from_slice(&ballot.to_le_bytes());
        }
    }

    /// Decodes the reply for `len` bytes from `addr` on.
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

    /// Number of blocks that the range touches.
    pub fn blocks(&self) -> usize {
        self.ballots.len()
    }

    /// Ballot of a block of the range, counted from the first one.
    pub fn ballot(&self, block: usize) -> u64 {
        u64::from_le_bytes(self.ballots[block])
    }
}

/// Reads the fields of a body in sequence.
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

    /// Reads a byte from a field of eight bytes.
    fn padded_u8(&mut self) -> Result<u8, Malformed> {
        u8::try_from(self.u64()?).map_err(|_| Malformed::Reserved)
    }

    /// Reads a bool from a field of eight bytes.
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

    /// Reads the bytes of all `ranges`.
    fn payload_of(&mut self, ranges: Ranges<'_>) -> Result<&'a [u8], Malformed> {
        let data = self.payload()?;
        if data.len() != ranges.total() {
            return Err(Malformed::LengthMismatch {
                ranges: ranges.total(),
                data: data.len(),
            });
        }
        Ok(data)
    }

    fn ranges(&mut self, max_count: usize) -> Result<Ranges<'a>, Malformed> {
        let (ranges, rest) = Ranges::parse_up_to(max_count, self.0)?;
        self.0 = rest;
        Ok(ranges)
    }

    fn accumulate(mut self) -> Result<Request<'a>, Malformed> {
        let [op, element, 0, 0, 0, 0, 0, 0] = self.bytes()? else {
            return Err(Malformed::Reserved);
        };
        let known = AccumulateOp::from_wire(op).zip(ElementType::from_wire(element));
        let (op, element) = known.ok_or(Malformed::Accumulation(op, element))?;
        let ranges = self.ranges(limits::MAX_ACCUMULATE_RANGES)?;
        Ok(Request::Accumulate(
            Accumulation { op, element },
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

    /// Reads the source, the target and the length of a copy.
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
