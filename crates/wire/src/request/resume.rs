//! The resumable form of ACCUMULATE, which counts its progress in a word of ordinary memory.
//!
//! The operands that one client call sends to one server form a *stream*, and the call's *record*
//! counts how many bytes of that stream have been applied, like a TCP sequence number. The server
//! skips the bytes below the record. So any process can repeat the call, at any time and cut into
//! other requests, and each operand still takes effect once.

use super::FieldReader;
use crate::{Accumulation, Generation, Malformed, Ranges};

/// Names the record of a resumable ACCUMULATE, and the request's place in its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resume {
    /// The address of the record: an aligned, little-endian `u64` on the same server as the
    /// elements, but in none of their ranges.
    pub record: u64,
    /// The generation of the allocation that contains the record. It must not be 0.
    pub generation: u64,
    /// The number of operand bytes of the stream that precede this request, after broadcasting.
    pub position: u64,
}

/// A validated resumable ACCUMULATE, borrowed from the frame.
///
/// We decode most fields on demand, because they would make every [`Request`](super::Request)
/// larger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resumable<'a> {
    body: &'a [u8],
    ranges: Ranges<'a>,
}

/// The value of the third byte of an ACCUMULATE body if a [`Resume`] follows the first field.
pub(super) const HAS_RESUME: u8 = 1;

/// The length of the fields that precede the ranges, in bytes.
const HEAD_LEN: usize = 32;

impl Accumulation {
    /// Appends the first fields of a resumable ACCUMULATE to `out`, in place of
    /// [`Accumulation::emit`].
    pub fn emit_resumable(self, resume: &Resume, out: &mut Vec<u8>) {
        let mut first = self.emit();
        first[2] = HAS_RESUME;
        out.extend_from_slice(&first);
        for field in [resume.record, resume.generation, resume.position] {
            out.extend_from_slice(&field.to_le_bytes());
        }
    }
}

impl<'a> Resumable<'a> {
    /// Parses the rest of `body`, whose first field `fields` has already read and checked.
    pub(super) fn parse(
        body: &'a [u8],
        fields: &mut FieldReader<'a>,
    ) -> Result<Resumable<'a>, Malformed> {
        let _record = fields.u64()?;
        Generation::new(fields.u64()?).ok_or(Malformed::NoGeneration)?;
        let position = fields.u64()?;
        let ranges = fields.ranges()?;
        fields.payload_of(ranges)?;
        if position.checked_add(ranges.total() as u64).is_none() {
            return Err(Malformed::Reserved);
        }
        Ok(Resumable { body, ranges })
    }

    /// Returns the operation and the type of the elements.
    pub fn accumulation(&self) -> Accumulation {
        Accumulation::from_wire(self.body[0], self.body[1]).expect("parsed before")
    }

    /// Returns the record and the position. The end of the request in its stream fits in a `u64`.
    pub fn resume(&self) -> Resume {
        let (fields, _) = self.body.as_chunks();
        Resume {
            record: u64::from_le_bytes(fields[1]),
            generation: u64::from_le_bytes(fields[2]),
            position: u64::from_le_bytes(fields[3]),
        }
    }

    /// Returns the generation of the allocation that contains the record.
    pub fn generation(&self) -> Generation {
        Generation::new(self.resume().generation).expect("parsed before")
    }

    /// Returns the ranges of the elements.
    pub fn ranges(&self) -> Ranges<'a> {
        self.ranges
    }

    /// Returns the data that [`DecodedRanges::source`](crate::DecodedRanges::source) turns into
    /// one operand per element.
    pub fn operands(&self) -> &'a [u8] {
        &self.body[HEAD_LEN + self.ranges.bytes().len()..]
    }

    /// Returns the request in its encoded form.
    pub(super) fn bytes(&self) -> &'a [u8] {
        self.body
    }
}
