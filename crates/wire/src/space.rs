//! The address space, and how a range is split by server.
//!
//! [`Space::check`] and [`AddressRange::part`] are the only ways to make an [`AddressRange`] from
//! an address and a length.

/// Address space of `n` servers with `k` bytes each.
///
/// Invariants: `k > 0`, `n > 0`, and `k * n` fits into a `u64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    k: u64,
    n: u32,
}

/// Range within an address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    space: Space,
    addr: u64,
    len: u64,
}

/// Part of a range that is on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerRange {
    /// Id of the server.
    pub server: u32,
    /// First address.
    pub addr: u64,
    /// Length in bytes, never 0.
    pub len: u64,
}

/// A range is not within the address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("address {addr} + {len} bytes is outside the address space of {size} bytes (0..{size})")]
pub struct OutOfRange {
    /// First address of the range.
    pub addr: u64,
    /// Length of the range in bytes.
    pub len: u64,
    /// Size of the address space in bytes.
    pub size: u64,
}

impl Space {
    /// Returns `None` if `k` or `n` is 0, or if the size overflows.
    pub fn new(k: u64, n: u32) -> Option<Space> {
        (k > 0 && n > 0 && k.checked_mul(u64::from(n)).is_some()).then_some(Space { k, n })
    }

    /// Bytes of each server.
    pub fn k(self) -> u64 {
        self.k
    }

    /// Number of servers.
    pub fn n(self) -> u32 {
        self.n
    }

    /// Size in bytes.
    pub fn size(self) -> u64 {
        self.k * u64::from(self.n)
    }

    /// All addresses.
    pub fn whole(self) -> AddressRange {
        AddressRange {
            space: self,
            addr: 0,
            len: self.size(),
        }
    }

    /// Checks a range. An empty range is valid at any address up to `size`.
    #[inline]
    pub fn check(self, addr: u64, len: u64) -> Result<AddressRange, OutOfRange> {
        match addr.checked_add(len) {
            Some(end) if end <= self.size() => Ok(AddressRange {
                space: self,
                addr,
                len,
            }),
            _ => Err(OutOfRange {
                addr,
                len,
                size: self.size(),
            }),
        }
    }
}

impl AddressRange {
    /// First address.
    pub fn addr(self) -> u64 {
        self.addr
    }

    /// Length in bytes.
    pub fn len(self) -> u64 {
        self.len
    }

    /// Whether the length is 0.
    pub fn is_empty(self) -> bool {
        self.len == 0
    }

    /// Address after the last byte.
    pub fn end(self) -> u64 {
        self.addr + self.len
    }

    /// Checks a range whose address is counted from the start of this one. The error has these
    /// offsets too.
    #[inline]
    pub fn part(self, offset: u64, len: u64) -> Result<AddressRange, OutOfRange> {
        match offset.checked_add(len) {
            Some(end) if end <= self.len => Ok(AddressRange {
                addr: self.addr + offset,
                len,
                ..self
            }),
            _ => Err(OutOfRange {
                addr: offset,
                len,
                size: self.len,
            }),
        }
    }

    /// Splits the range by server, into parts of at most `max` bytes in the order of addresses. If
    /// `max` is a power of two, the parts begin at multiples of it, so they consist of whole
    /// blocks.
    #[inline]
    pub fn pieces(self, max: u64) -> ServerRanges {
        assert!(max > 0, "a piece holds at least one byte");
        ServerRanges { range: self, max }
    }
}

/// Iterator over the parts of a range.
#[derive(Clone, Debug)]
pub struct ServerRanges {
    range: AddressRange,
    max: u64,
}

impl Iterator for ServerRanges {
    type Item = ServerRange;

    #[inline]
    fn next(&mut self) -> Option<ServerRange> {
        let AddressRange { space, addr, len } = self.range;
        if len == 0 {
            return None;
        }
        let offset = addr % space.k;
        let to_server_end = space.k - offset;
        let to_cut = self.max - offset % self.max;
        let piece = ServerRange {
            server: (addr / space.k) as u32,
            addr,
            len: len.min(to_server_end).min(to_cut),
        };
        self.range.addr += piece.len;
        self.range.len -= piece.len;
        Some(piece)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_empty_range_may_begin_at_the_end() {
        let space = Space::new(16, 3).unwrap();
        assert!(space.check(48, 0).is_ok());
        assert_eq!(
            space.check(48, 1),
            Err(OutOfRange {
                addr: 48,
                len: 1,
                size: 48
            })
        );
        assert!(space.check(49, 0).is_err());
        assert!(space.check(u64::MAX, 2).is_err());
        assert!(Space::new(u64::MAX, 2).is_none());
    }

    proptest! {
        #[test]
        fn pieces_tile_the_range(
            k in 1u64..100, n in 1u32..9, a in 0u64..900, l in 0u64..900, max in 1u64..50
        ) {
            let space = Space::new(k, n).unwrap();
            let Ok(range) = space.check(a, l) else { return Ok(()) };
            let mut at = a;
            for piece in range.pieces(max) {
                prop_assert_eq!(piece.addr, at);
                prop_assert!(piece.len > 0 && piece.len <= max);
                prop_assert_eq!(piece.addr / k, u64::from(piece.server));
                prop_assert_eq!((piece.addr + piece.len - 1) / k, u64::from(piece.server));
                at += piece.len;
            }
            prop_assert_eq!(at, a + l);
        }
    }
}
