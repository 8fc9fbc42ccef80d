//! The cluster's address space, and how a range of it is split across servers.
//!
//! An [`AddressRange`] is always in bounds, because [`Space::check`] and [`AddressRange::part`] are
//! the only ways to build one from an arbitrary address and length.

/// The address space formed by `n` servers with `k` bytes each. Server `i` is the home of the
/// addresses from `i * k` up to `(i + 1) * k`.
///
/// Invariants: `k > 0`, `n > 0`, and `k * n` fits in a `u64`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    k: u64,
    n: u32,
}

/// A range of addresses that is known to lie within its address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressRange {
    space: Space,
    addr: u64,
    len: u64,
}

/// The part of an address range that lies on a single server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerRange {
    /// The ID of the server that stores this part.
    pub server: u32,
    /// The part's start address in the cluster-wide address space.
    pub addr: u64,
    /// The part's length in bytes, which is never 0.
    pub len: u64,
}

/// The error for a range that extends beyond the address space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("address {addr} + {len} bytes is outside the address space of {size} bytes (0..{size})")]
pub struct OutOfRange {
    /// The start address of the offending range.
    pub addr: u64,
    /// The length of the offending range in bytes.
    pub len: u64,
    /// The size of the address space in bytes.
    pub size: u64,
}

impl Space {
    /// Creates the address space of `n` servers with `k` bytes each. Returns `None` if either is 0,
    /// or if the total size overflows.
    pub fn new(k: u64, n: u32) -> Option<Space> {
        (k > 0 && n > 0 && k.checked_mul(u64::from(n)).is_some()).then_some(Space { k, n })
    }

    /// Returns the number of bytes per server.
    pub fn k(self) -> u64 {
        self.k
    }

    /// Returns the number of servers.
    pub fn n(self) -> u32 {
        self.n
    }

    /// Returns the total size of the address space in bytes.
    pub fn size(self) -> u64 {
        self.k * u64::from(self.n)
    }

    /// Returns the range that covers the entire address space.
    pub fn whole(self) -> AddressRange {
        AddressRange {
            space: self,
            addr: 0,
            len: self.size(),
        }
    }

    /// Checks that the `len` bytes at `addr` lie within the address space. An empty range is valid
    /// at any address up to and including `size()`.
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
    /// Returns the range's start address.
    pub fn addr(self) -> u64 {
        self.addr
    }

    /// Returns the range's length in bytes.
    pub fn len(self) -> u64 {
        self.len
    }

    /// Whether the range is empty.
    pub fn is_empty(self) -> bool {
        self.len == 0
    }

    /// Returns the address just past the range's last byte.
    pub fn end(self) -> u64 {
        self.addr + self.len
    }

    /// Returns the subrange of `len` bytes that starts `offset` bytes into this range. If it is out
    /// of bounds, the values in the error are relative to this range too.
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

    /// Splits the range into pieces, in address order, that each lie on one server and are at most
    /// `max` bytes long. The splits fall at multiples of `max` within each server's memory, so no
    /// block is split if `max` is a multiple of the block size.
    #[inline]
    pub fn pieces(self, max: u64) -> ServerRanges {
        assert!(max > 0, "a piece holds at least one byte");
        ServerRanges { range: self, max }
    }
}

/// An iterator over the per-server pieces of a range, created by [`AddressRange::pieces`].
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
        let to_boundary = self.max - offset % self.max;
        let piece = ServerRange {
            server: (addr / space.k) as u32,
            addr,
            len: len.min(to_server_end).min(to_boundary),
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
