//! How commands print the position of a byte in cluster memory.
//!
//! Usually this is simply its address. Scripts pass printed addresses to other commands and add
//! offsets to them, though, which is unsafe for a *split* allocation. Such an allocation consists
//! of separate extents on several servers, and the bytes following an extent belong to other
//! allocations. We therefore show a position in a split allocation as a name and an offset instead.

use std::fmt;

use mcomp_client::OpenPlace;
use mcomp_client::meta::{Allocation, is_plain_name};
use serde::{Serialize, Serializer};

/// The position of a byte in cluster memory. In JSON, an address is a number, and an offset is a
/// string such as `"grid+64"`.
#[derive(Clone, Debug)]
pub(crate) enum Position {
    /// An address in the cluster's address space.
    Address(u64),
    /// An offset into an allocation that is split across servers. The allocation's name is included
    /// if it can be written as `NAME+OFFSET` without quoting.
    Offset(Option<String>, u64),
}

impl Position {
    /// The position of the first byte of `place`.
    pub(crate) fn of(place: &OpenPlace) -> Position {
        match place.memory.allocation() {
            Some(split) if split.is_split() => Position::Offset(
                split.name.clone().filter(|name| is_plain_name(name)),
                place.offset,
            ),
            Some(allocation) => Position::Address(allocation.addr + place.offset),
            None => Position::Address(place.offset),
        }
    }

    /// The position `bytes` bytes after this one.
    pub(crate) fn after(&self, bytes: u64) -> Position {
        match self {
            Position::Address(addr) => Position::Address(addr + bytes),
            Position::Offset(name, offset) => Position::Offset(name.clone(), offset + bytes),
        }
    }

    pub(crate) fn addr(&self) -> Option<u64> {
        match *self {
            Position::Address(addr) => Some(addr),
            Position::Offset(..) => None,
        }
    }

    /// The address or offset as a bare number.
    pub(crate) fn number(&self) -> u64 {
        let (Position::Address(number) | Position::Offset(_, number)) = *self;
        number
    }

    /// Formats the position for use in a message, as `address 4096` or `grid+64`.
    pub(crate) fn phrase(&self) -> String {
        self.addr()
            .map_or_else(|| self.to_string(), |addr| format!("address {addr}"))
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Position::Address(addr) => write!(f, "{addr}"),
            Position::Offset(Some(name), offset) => write!(f, "{name}+{offset}"),
            Position::Offset(None, offset) => write!(f, "offset {offset}"),
        }
    }
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match *self {
            Position::Address(addr) => serializer.serialize_u64(addr),
            Position::Offset(..) => serializer.collect_str(self),
        }
    }
}

/// The allocation's start address, or `None` if it is split across servers and therefore not
/// contiguous.
pub(crate) fn addr_of(allocation: &Allocation) -> Option<u64> {
    (!allocation.is_split()).then_some(allocation.addr)
}

/// Converts `addr` to an offset into `allocation`, or returns `None` if the address lies outside
/// the memory reserved for it. The reserved memory includes padding, so the offset can be at or
/// beyond the allocation's size.
pub(crate) fn offset_in(allocation: &Allocation, addr: u64) -> Option<u64> {
    let mut before = 0;
    for (start, len) in allocation.reserved_ranges() {
        if let Some(within) = addr.checked_sub(start).filter(|within| *within < len) {
            return Some(before + within);
        }
        before += len;
    }
    None
}
