//! Atomic operations on 8-byte and 16-byte integers, which are stored in little-endian byte order.

use mcomp_net::CallError;
use mcomp_wire::{AtomicOp, AtomicReply, Cas16Reply, Malformed, Request, ServerRange};

use crate::cluster::MAX_PART;
use crate::layout::Located;
use crate::transport::request::OutgoingRequest;
use crate::{Cluster, Error};

/// The result of an 8-byte compare-exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged {
    /// Whether the new value was stored.
    pub swapped: bool,
    /// The value in memory before the operation.
    pub previous: u64,
}

/// The result of a 16-byte compare-exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exchanged16 {
    /// Whether the new value was stored.
    pub swapped: bool,
    /// The value in memory before the operation.
    pub previous: u128,
}

/// # Atomic operations
///
/// These operations are linearizable. A successful call was executed exactly once, even if its
/// request had to be resent after a broken connection or a restart of the server. If we can't tell
/// whether it was executed, the call fails with [`Error::Unknown`].
///
/// Integers are unsigned and little-endian. The address must be a multiple of the integer's size;
/// otherwise the call fails with [`Error::Unaligned`].
impl Cluster {
    /// Stores `new` at `addr` if the current value equals `expected`. A mismatch is not an error;
    /// check [`Exchanged::swapped`].
    pub fn compare_exchange(&self, addr: u64, expected: u64, new: u64) -> Result<Exchanged, Error> {
        let AtomicReply { previous, applied } =
            self.call_atomic(addr, AtomicOp::CompareExchange, new, expected)?;
        Ok(Exchanged {
            swapped: applied,
            previous,
        })
    }

    /// Like [`Cluster::compare_exchange`], but for a 16-byte integer. `addr` must be a multiple
    /// of 16.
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

    /// Adds `delta` to the `u64` at `addr`, wrapping around on overflow, and returns the previous
    /// value.
    pub fn fetch_add(&self, addr: u64, delta: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Add, delta)
    }

    /// Applies a bitwise AND with `mask` to the `u64` at `addr`, and returns the previous value.
    pub fn fetch_and(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::And, mask)
    }

    /// Applies a bitwise OR with `mask` to the `u64` at `addr`, and returns the previous value.
    pub fn fetch_or(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Or, mask)
    }

    /// Applies a bitwise XOR with `mask` to the `u64` at `addr`, and returns the previous value.
    pub fn fetch_xor(&self, addr: u64, mask: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Xor, mask)
    }

    /// Sets the `u64` at `addr` to the minimum of its current value and `value`, and returns the
    /// previous value.
    pub fn fetch_min(&self, addr: u64, value: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Min, value)
    }

    /// Sets the `u64` at `addr` to the maximum of its current value and `value`, and returns the
    /// previous value.
    pub fn fetch_max(&self, addr: u64, value: u64) -> Result<u64, Error> {
        self.atomic(addr, AtomicOp::Max, value)
    }

    /// Replaces the `u64` at `addr` with `new`, and returns the previous value.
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

    /// Checks the bounds and alignment of an integer of `align` bytes at `addr`. Returns the server
    /// that stores the integer, and its cluster-wide address.
    pub(crate) fn locate_atomic(&self, addr: u64, align: u64) -> Result<ServerRange, Error> {
        aligned_word(self.check_range(addr, align)?, addr)
    }

    fn malformed_reply(&self, server: u32, error: Malformed) -> Error {
        self.pool(server)
            .label()
            .protocol(CallError::from(error).to_string())
    }
}

/// Checks that an integer is naturally aligned, and returns its server and cluster-wide address.
/// `addr` is the address that the caller passed in, and is only used in the error.
///
/// An allocation is only ever split at block boundaries, so an aligned integer always lies in a
/// single piece.
#[inline]
pub(crate) fn aligned_word(word: Located<'_>, addr: u64) -> Result<ServerRange, Error> {
    let align = word.len();
    match word.single_piece(MAX_PART) {
        Some(piece) if piece.addr.is_multiple_of(align) => Ok(piece),
        _ => Err(Error::Unaligned { addr, align }),
    }
}
