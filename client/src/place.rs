//! Places in memory as text: an address, or bytes of a named allocation.

use mcomp_config::{Quantity, QuantityError, parse_address, parse_size};
use mcomp_wire::limits::MAX_NAME;
use mcomp_wire::meta::{Allocation, is_name, is_plain_name};

use crate::{Cluster, Error, Status};

/// A place in memory.
///
/// ```
/// use mcomp_client::Place;
/// assert_eq!(Place::parse("0x1000")?, Place::Addr(4096));
/// assert_eq!(Place::parse("results[8:16]")?, Place::Named { name: "results".into(), from: 8, to: Some(16) });
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// An address. The length of the place is open.
    Addr(u64),
    /// Bytes of a named allocation.
    Named {
        /// Name of the allocation.
        name: String,
        /// First byte, counted from the start of the allocation.
        from: u64,
        /// End of the place, counted like `from`; without it, the end of the allocation.
        to: Option<u64>,
    },
}

impl Place {
    /// Reads `NAME`, `NAME+64`, `NAME[0:64]` or an address. Addresses are decimal or `0x` hexadecimal numbers, or sizes
    /// such as `64MiB`. A name with other characters than letters, digits and `_ - . /` needs quotes: `"NAME"`.
    pub fn parse(text: &str) -> Result<Place, Error> {
        if let Some(name) = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
            return match is_name(name) {
                true => Ok(Place::Named { name: name.to_owned(), from: 0, to: None }),
                false => Err(Error::Usage(format!("{text} is not a name: use 1 to {MAX_NAME} bytes"))),
            };
        }
        if !text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            return address(text).map(Place::Addr);
        }
        let malformed =
            || Error::Usage(format!("{text:?} is not a place: write an address, NAME, NAME+64 or NAME[0:64]"));
        if let Some((name, from)) = text.split_once('+') {
            return Place::named(name, address(from)?, None);
        }
        let Some((name, part)) = text.split_once('[') else { return Place::named(text, 0, None) };
        let (from, to) = part.strip_suffix(']').and_then(|part| part.split_once(':')).ok_or_else(malformed)?;
        let from = if from.is_empty() { 0 } else { address(from)? };
        let to = if to.is_empty() { None } else { Some(address(to)?) };
        if to.is_some_and(|to| to < from) {
            return Err(malformed());
        }
        Place::named(name, from, to)
    }

    fn named(name: &str, from: u64, to: Option<u64>) -> Result<Place, Error> {
        match is_plain_name(name) {
            true => Ok(Place::Named { name: name.to_owned(), from, to }),
            false => Err(Error::Usage(format!(
                "{name:?} is not a name: write a letter or _, then letters, digits and _ - . /, at most {MAX_NAME} \
                 characters"
            ))),
        }
    }

    /// The address, and the number of bytes up to the end of the place. An address alone has no end.
    pub fn span(&self, cluster: &Cluster) -> Result<(u64, Option<u64>), Error> {
        match self {
            Place::Addr(addr) => Ok((*addr, None)),
            Place::Named { .. } => self.part_of_allocation(cluster).map(|(_, addr, len)| (addr, Some(len))),
        }
    }

    /// The named allocation, and the address and the length of the place in it.
    fn part_of_allocation(&self, cluster: &Cluster) -> Result<(Allocation, u64, u64), Error> {
        let Place::Named { from, to, .. } = *self else { return Err(self.has_no_end()) };
        let allocation = self.allocation(cluster)?;
        let Allocation { addr, size, .. } = allocation;
        let to = to.unwrap_or(size);
        match from.max(to) {
            last if last > size => Err(out_of_range(format!("byte {last} is outside {self}, which has {size} bytes"))),
            _ => Ok((allocation, addr + from, to - from)),
        }
    }

    /// A handle for the named allocation, and the offset and the length of the place in it.
    pub(crate) fn open_part(&self, cluster: &Cluster) -> Result<(Cluster, u64, u64), Error> {
        let (allocation, addr, len) = self.part_of_allocation(cluster)?;
        Ok((cluster.open_allocation(&allocation)?, addr - allocation.addr, len))
    }

    fn has_no_end(&self) -> Error {
        Error::Usage(format!("{self} has no end: give the number of bytes"))
    }

    /// The address and the length of `len` bytes at the place; without `len`, of all its bytes.
    pub fn range(&self, cluster: &Cluster, len: Option<u64>) -> Result<(u64, u64), Error> {
        let (addr, room) = self.span(cluster)?;
        match (len, room) {
            (Some(len), Some(room)) if len > room => {
                Err(out_of_range(format!("{len} bytes do not fit into the {room} bytes of this place in {self}")))
            }
            (Some(len), _) | (None, Some(len)) => Ok((addr, len)),
            (None, None) => Err(self.has_no_end()),
        }
    }

    /// The address of `len` bytes at the place.
    pub fn locate(&self, cluster: &Cluster, len: u64) -> Result<u64, Error> {
        self.range(cluster, Some(len)).map(|(addr, _)| addr)
    }

    /// The allocation that has the name, or contains the address.
    pub fn allocation(&self, cluster: &Cluster) -> Result<Allocation, Error> {
        let (found, missing) = match self {
            Place::Addr(addr) => (cluster.allocation_at(*addr)?, format!("nothing is allocated at {addr}")),
            Place::Named { name, .. } => {
                (cluster.allocation_named(name)?, format!("nothing is named {name:?}: `mcomp ls` lists the names"))
            }
        };
        found.ok_or(Error::Metadata { status: Status::NotFound, message: missing })
    }

    /// The address of a whole allocation that is to be freed or resized. A name also gives its generation, so that a new
    /// allocation at the same address is not mistaken for it.
    pub fn allocation_start(&self, cluster: &Cluster) -> Result<(u64, Option<u64>), Error> {
        match self {
            Place::Addr(addr) => Ok((*addr, None)),
            Place::Named { from: 0, to: None, .. } => {
                self.allocation(cluster).map(|allocation| (allocation.addr, Some(allocation.generation)))
            }
            Place::Named { name, .. } => {
                Err(Error::Usage(format!("this changes whole allocations only: write {name} without a part")))
            }
        }
    }
}

impl std::fmt::Display for Place {
    /// The address, or the name in quotes.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Place::Addr(addr) => write!(f, "address {addr}"),
            Place::Named { name, .. } => write!(f, "{name:?}"),
        }
    }
}

fn out_of_range(message: String) -> Error {
    Error::Metadata { status: Status::OutOfRange, message }
}

/// A number, or a size such as `64MiB`.
fn address(text: &str) -> Result<u64, Error> {
    let quantity = Quantity::Address;
    parse_address(text).or_else(|_| parse_size(text)).map_err(|error| {
        Error::Usage(match error {
            QuantityError::TooLarge { text, .. } => QuantityError::TooLarge { quantity, text }.to_string(),
            _ => format!("{text:?} is not an address: write a decimal or 0x number, or a whole size such as 64MiB"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(text: &str) -> String {
        Place::parse(text).unwrap_err().to_string()
    }

    #[test]
    fn addresses_are_numbers_or_sizes() {
        for (text, addr) in [("0", 0), ("4096", 4096), ("0x1000", 4096), ("64MiB", 64 << 20), ("1k", 1024)] {
            assert_eq!(Place::parse(text).unwrap(), Place::Addr(addr), "{text}");
        }
        for text in ["", "-1", "64KB", "1.5M", "0x", "0x1M", "18446744073709551616"] {
            assert!(rejected(text).contains(&format!("{text:?}")), "{text}");
        }
        assert!(rejected("99999999999TiB").contains("too large for an address"));
    }

    #[test]
    fn names_may_have_a_part() {
        for (text, from, to) in [
            ("a/b", 0, None),
            ("a/b+4KiB", 4096, None),
            ("a/b[4:0x10]", 4, Some(16)),
            ("a/b[:8]", 0, Some(8)),
            ("a/b[8:]", 8, None),
            ("a/b[8:8]", 8, Some(8)),
        ] {
            assert_eq!(Place::parse(text).unwrap(), Place::Named { name: "a/b".into(), from, to }, "{text}");
        }
        for text in ["a+", "a+b", "a[", "a[1]", "a[3:2]", "a[0:4]x", "a b", "é", &"n".repeat(MAX_NAME + 1)] {
            assert!(Place::parse(text).is_err(), "{text}");
        }
    }
}
