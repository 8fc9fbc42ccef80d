//! The position of a byte, as commands print it.
//!
//! Scripts pass a printed address to other commands, and add lengths to it. The bytes after an
//! extent belong to other allocations. So a byte of a split allocation has no address in the
//! output, and is shown by name and offset.

use std::fmt;

use mcomp_client::OpenPlace;
use mcomp_client::meta::{Allocation, is_plain_name};
use serde::{Serialize, Serializer};

/// Position of a byte. In JSON an address is a number, and an offset is a string such as
/// `"grid+64"`.
#[derive(Clone, Debug)]
pub(crate) enum Position {
    /// Address in the cluster.
    Address(u64),
    /// Offset in a split allocation, with its name if commands accept `NAME+OFFSET` for it.
    Offset(Option<String>, u64),
}

impl Position {
    /// The first byte of a place.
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

    /// The byte that is `bytes` further on.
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

    /// The address or the offset.
    pub(crate) fn number(&self) -> u64 {
        let (Position::Address(number) | Position::Offset(_, number)) = *self;
        number
    }

    /// The position inside a sentence: `address 4096` or `grid+64`.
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

/// The address at which all bytes of an allocation follow each other. A split allocation has none.
pub(crate) fn addr_of(allocation: &Allocation) -> Option<u64> {
    (!allocation.is_split()).then_some(allocation.addr)
}

/// The offset of an address in an allocation that reserves it. An address in the padding is at or
/// after its size.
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
