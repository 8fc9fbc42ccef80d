//! Atomic operations on integers of 8 and 16 bytes, little-endian in memory.

use mcomp_net::CallError;
use mcomp_wire::{AtomicOp, AtomicReply, Cas16Reply, Malformed, Request, ServerRange};

use crate::cluster::MAX_PART;
use crate::layout::Located;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// Result of a compare-exchange of 8 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged {
    /// Whether the new value was stored.
    pub swapped: bool,
    /// Value before the operation.
    pub previous: u64,
}

/// Result of a compare-exchange of 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged16 {
    /// Whether the new value was stored.
    pub swapped: bool,
    /// Value before the operation.
    pub previous: u128,
}

/// # Atomic operations
///
/// Each is linearizable, and is executed exactly once even if a connection breaks, or fails with
/// [`Error::Unknown`]. Integers are unsigned and little-endian. An address that is not a multiple
/// of the size fails with [`Error::Unaligned`].
impl Cluster {
    /// Stores `new` at `addr` if the value there is `expected`. Another value is not an error.
    pub fn compare_exchange(&self, addr: u64, expected: u64, new: u64) -> Result<Exchanged, Error> {
        let AtomicReply { previous, applied } =
            self.call_atomic(addr, AtomicOp::CompareExchange, new, expected)?;
        Ok(Exchanged {
            swapped: applied,
            previous,
        })
    }

    /// Like [`Cluster::compare_exchange`] for 16 bytes. `addr` is a multiple of 16.
    pub fn compare_exchange_16(
        &self,
        addr: u64,
        expected: u128,
        new: u128,
    ) -> Result<Exchanged16, Error> {
        let ServerRange { server, addr, .. } = self.locate_atomic(addr, 16)?;
        let request = Request::Cas16 {
            addr,
            expected,
            new,
        };
        self.call(server, OutgoingRequest::new(0, request), |body| {
            let reply =
                Cas16Reply::parse(body).map_err(|error| self.malformed_reply(server, error))?;
            Ok(Exchanged16 {
                swapped: reply.applied,
                previous: reply.previous,
            })
        })
    }

    /// Adds `delta`, wrapping around at 2^64. Returns the previous value.
    pub fn fetch_add(&self, addr: u64, delta: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Add, delta)
    }

    /// Stores the bitwise "and" with `mask`. Returns the previous value.
    pub fn fetch_and(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::And, mask)
    }

    /// Stores the bitwise "or" with `mask`. Returns the previous value.
    pub fn fetch_or(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Or, mask)
    }

    /// Stores the bitwise "exclusive or" with `mask`. Returns the previous value.
    pub fn fetch_xor(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Xor, mask)
    }

    /// Stores `value` if it is smaller. Returns the previous value.
    pub fn fetch_min(&self, addr: u64, value: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Min, value)
    }

    /// Stores `value` if it is larger. Returns the previous value.
    pub fn fetch_max(&self, addr: u64, value: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Max, value)
    }

    /// Stores `new`. Returns the previous value.
    pub fn swap(&self, addr: u64, new: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Swap, new)
    }

    fn atomic(&self, addr: u64, op: AtomicOp, operand: u64) -> Result<u64, Error> {
        self.call_atomic(addr, op, operand, 0)
            .map(|reply| reply.previous)
    }

    fn call_atomic(
        &self,
        addr: u64,
        op: AtomicOp,
        operand: u64,
        expected: u64,
    ) -> Result<AtomicReply, Error> {
        let ServerRange { server, addr, .. } = self.locate_atomic(addr, 8)?;
        let request = OutgoingRequest::new(
            0,
            Request::Atomic {
                addr,
                op,
                operand,
                expected,
            },
        );
        self.call(server, request, |body| {
            AtomicReply::parse(body).map_err(|error| self.malformed_reply(server, error))
        })
    }

    /// Home server and address of an aligned integer.
    pub(crate) fn locate_atomic(&self, addr: u64, align: u64) -> Result<ServerRange, Error> {
        aligned_word(self.check_range(addr, align)?, addr)
    }

    fn malformed_reply(&self, server: u32, error: Malformed) -> Error {
        self.pool(server)
            .label()
            .protocol(CallError::from(error).to_string())
    }
}

/// Checks the alignment of an integer at the address `addr` of a call. Extents are whole blocks, so
/// it then has one piece.
#[inline]
pub(crate) fn aligned_word(word: Located<'_>, addr: u64) -> Result<ServerRange, Error> {
    let align = word.len();
    match word.single_piece(MAX_PART) {
        Some(piece) if piece.addr.is_multiple_of(align) => Ok(piece),
        _ => Err(Error::Unaligned { addr, align }),
    }
}
