//! Parses and opens *places*, the textual way to refer to memory: either an address, or a named
//! allocation with an optional byte range.
//!
//! [`Place::open`] looks up a name once and returns a handle for its allocation. All requests of an
//! operation then access that same allocation or fail, no matter how long the operation takes.

use mcomp_config::{Quantity, QuantityError, parse_address, parse_size};
use mcomp_wire::limits::MAX_NAME;
use mcomp_wire::meta::{Allocation, is_name, is_plain_name};

use crate::{Cluster, Error, Status};

/// The hint that we append to errors about a name with special characters.
const QUOTES: &str = "put other names in double quotes, as in '\"2024.csv\"'";

/// A location in the cluster's memory, as a user writes it: an address, or a range within a named
/// allocation.
///
/// ```
/// use mcomp_client::Place;
/// assert_eq!(Place::parse("0x1000")?, Place::Addr(4096));
/// assert_eq!(
///     Place::parse("results[8:16]")?,
///     Place::Named { name: "results".into(), from: 8, to: Some(16) }
/// );
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A start address, with no particular length.
    Addr(u64),
    /// A byte range within a named allocation.
    Named {
        /// Name of the allocation.
        name: String,
        /// The offset of the first byte within the allocation.
        from: u64,
        /// The offset just past the last byte, or `None` for the end of the allocation.
        to: Option<u64>,
    },
}

/// A [`Place`] whose name has been resolved, ready for reads and writes. Created by
/// [`Place::open`].
#[derive(Clone, Debug)]
pub struct OpenPlace {
    /// A `Cluster` that is restricted to the named allocation. If the place is an address, this is
    /// the whole cluster, and requests aren't checked against any allocation.
    pub memory: Cluster,
    /// The address of the first byte, for use in calls on `memory`.
    pub offset: u64,
    /// Number of bytes.
    pub len: u64,
}

impl Place {
    /// Parses `NAME`, `NAME+64`, `NAME[0:64]` or an address. Addresses and offsets can be decimal,
    /// hexadecimal with `0x`, or sizes such as `64MiB`.
    ///
    /// A plain name starts with a letter or `_`, and contains only letters, digits and `_ - . /`.
    /// Any other name must be quoted, as in `"2024.csv"`, and then can't have an offset or a range.
    pub fn parse(text: &str) -> Result<Place, Error> {
        if let Some(name) = text
            .strip_prefix('"')
            .and_then(|text| text.strip_suffix('"'))
        {
            if !is_name(name) {
                return Err(Error::Usage(format!(
                    "{text} is not a name: use 1 to {MAX_NAME} bytes"
                )));
            }
            return Ok(Place::Named {
                name: name.to_owned(),
                from: 0,
                to: None,
            });
        }
        if !text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            return address(text).map(Place::Addr);
        }
        let malformed = || {
            Error::Usage(format!(
                "{text:?} is not a place: write an address, NAME, NAME+64 or NAME[0:64]"
            ))
        };
        if let Some((name, from)) = text.split_once('+') {
            return Place::named(name, address(from)?, None);
        }
        let Some((name, part)) = text.split_once('[') else {
            return Place::named(text, 0, None);
        };
        let (from, to) = part
            .strip_suffix(']')
            .and_then(|part| part.split_once(':'))
            .ok_or_else(malformed)?;
        let from = if from.is_empty() { 0 } else { address(from)? };
        let to = if to.is_empty() {
            None
        } else {
            Some(address(to)?)
        };
        if to.is_some_and(|to| to < from) {
            return Err(malformed());
        }
        Place::named(name, from, to)
    }

    fn named(name: &str, from: u64, to: Option<u64>) -> Result<Place, Error> {
        if !is_plain_name(name) {
            return Err(Error::Usage(format!(
                "{name:?} is not a name: write a letter or _, then letters, digits and _ - . /, \
                 at most {MAX_NAME} bytes; {QUOTES}"
            )));
        }
        Ok(Place::Named {
            name: name.to_owned(),
            from,
            to,
        })
    }

    /// Opens the first `len` bytes of the place. If `len` is `None`, a named place extends to the
    /// end of its range, and an address to the end of the memory.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "header", &ArraySpec::new(&[4096]))?;
    /// let place = mcomp_client::Place::parse("header[8:16]")?.open(&cluster, None)?;
    /// let bytes = place.memory.read_vec(place.offset, place.len)?;
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Status::NotFound`] if no allocation has the name, and [`Status::OutOfRange`] if the range
    /// exceeds the allocation. An address with a `len` isn't checked here, but by the call that
    /// uses it.
    pub fn open(&self, cluster: &Cluster, len: Option<u64>) -> Result<OpenPlace, Error> {
        match *self {
            Place::Addr(addr) => {
                let len = match len {
                    Some(len) => len,
                    None => {
                        let size = cluster.present_size()?;
                        if addr > size {
                            return Err(Error::OutOfRange { addr, len: 0, size });
                        }
                        size - addr
                    }
                };
                Ok(OpenPlace {
                    memory: cluster.clone(),
                    offset: addr,
                    len,
                })
            }
            Place::Named { ref name, from, to } => self.part_of(cluster.open(name)?, from, to, len),
        }
    }

    /// Opens the whole byte range of a [`Place::Named`]. Fails for a [`Place::Addr`], because an
    /// address has no length.
    pub(crate) fn open_named(&self, cluster: &Cluster) -> Result<OpenPlace, Error> {
        match self {
            Place::Addr(_) => Err(Error::Usage(format!(
                "{self} has no end: give the number of bytes"
            ))),
            Place::Named { .. } => self.open(cluster, None),
        }
    }

    /// Opens `len` bytes at this place and at `other`, as the two sides of a copy. If both use the
    /// same name, we look it up only once, so that they are sure to refer to the same allocation.
    #[doc(hidden)]
    pub fn open_with(
        &self,
        other: &Place,
        cluster: &Cluster,
        len: u64,
    ) -> Result<(OpenPlace, OpenPlace), Error> {
        let first = self.open(cluster, Some(len))?;
        let second = match (self, other) {
            (
                Place::Named { name, .. },
                Place::Named {
                    name: other_name,
                    from,
                    to,
                },
            ) if name == other_name => {
                other.part_of(first.memory.clone(), *from, *to, Some(len))?
            }
            _ => other.open(cluster, Some(len))?,
        };
        Ok((first, second))
    }

    /// Opens the first `len` bytes of the range `from..to` within the open allocation `memory`,
    /// after checking the bounds.
    fn part_of(
        &self,
        memory: Cluster,
        from: u64,
        to: Option<u64>,
        len: Option<u64>,
    ) -> Result<OpenPlace, Error> {
        let size = memory.size();
        let to = to.unwrap_or(size);
        let last = from.max(to);
        if last > size {
            return Err(out_of_range(format!(
                "byte {last} is outside {self}, which has {size} bytes"
            )));
        }
        let room = to.saturating_sub(from);
        let len = len.unwrap_or(room);
        if len > room {
            return Err(out_of_range(format!(
                "{len} bytes do not fit into the {room} bytes of this place in {self}"
            )));
        }
        Ok(OpenPlace {
            memory,
            offset: from,
            len,
        })
    }

    /// Looks up the allocation that has this place's name or contains its address.
    pub fn allocation(&self, cluster: &Cluster) -> Result<Allocation, Error> {
        let (found, missing) = match self {
            Place::Addr(addr) => (
                cluster.allocation_at(*addr)?,
                format!("nothing is allocated at {addr}"),
            ),
            Place::Named { name, .. } => (
                cluster.allocation_named(name)?,
                format!("nothing is named {name:?}: `mcomp ls` lists the names"),
            ),
        };
        found.ok_or(Error::not_found(missing))
    }
}

impl OpenPlace {
    /// Returns a copy of `memory` that can also access the padding at the end of the allocation.
    /// Atomics and waits need this for a word that extends past the allocation's last byte.
    ///
    /// Including its padding, every allocation starts and ends at a multiple of 16 bytes.
    #[doc(hidden)]
    pub fn padded_memory(&self) -> Result<Cluster, Error> {
        let Some(allocation) = self.memory.allocation() else {
            return Ok(self.memory.clone());
        };
        let mut padded = Allocation {
            size: allocation.capacity,
            ..allocation.clone()
        };
        for extent in &mut padded.extents {
            extent.size = extent.capacity();
        }
        self.memory.open_allocation(&padded)
    }
}

impl std::fmt::Display for Place {
    /// Formats the address, or the quoted name without its range.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Place::Addr(addr) => write!(f, "address {addr}"),
            Place::Named { name, .. } => write!(f, "{name:?}"),
        }
    }
}

fn out_of_range(message: String) -> Error {
    Error::Metadata {
        status: Status::OutOfRange,
        message,
    }
}

/// Parses an address or offset, which is either a number or a size such as `64MiB`.
fn address(text: &str) -> Result<u64, Error> {
    let quantity = Quantity::Address;
    parse_address(text)
        .or_else(|_| parse_size(text))
        .map_err(|error| {
            Error::Usage(match error {
                QuantityError::TooLarge { text, .. } => {
                    QuantityError::TooLarge { quantity, text }.to_string()
                }
                _ => format!(
                    "{text:?} is not an address: write a decimal or 0x number, or a whole size \
                     such as 64MiB; {QUOTES}"
                ),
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
        for (text, addr) in [
            ("0", 0),
            ("4096", 4096),
            ("0x1000", 4096),
            ("64MiB", 64 << 20),
            ("1k", 1024),
        ] {
            assert_eq!(Place::parse(text).unwrap(), Place::Addr(addr), "{text}");
        }
        for text in [
            "",
            "-1",
            "64KB",
            "1.5M",
            "0x",
            "0x1M",
            "18446744073709551616",
        ] {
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
            assert_eq!(
                Place::parse(text).unwrap(),
                Place::Named {
                    name: "a/b".into(),
                    from,
                    to
                },
                "{text}"
            );
        }
        for text in [
            "a+",
            "a+b",
            "a[",
            "a[1]",
            "a[3:2]",
            "a[0:4]x",
            "a b",
            "é",
            &"n".repeat(MAX_NAME + 1),
        ] {
            assert!(Place::parse(text).is_err(), "{text}");
        }
    }
}
