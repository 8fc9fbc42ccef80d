//! The allocation table of a cut: the allocated ranges, with their names and labels.
//!
//! The table has a count, one record for each allocation in address order, the missing allocations,
//! and a CRC-32. The length of a record depends on its name, labels and extents. The table is read
//! in parts, and each record is checked before the next one. So a wrong length or count cannot
//! allocate much memory. The hash in the trailer covers the table.
//!
//! Leaves out: owners, leases and generations, because they end with a restore. Only one fact about
//! them is saved: whether the allocation is an orphan then.

use std::collections::HashSet;
use std::fmt;

use mcomp_wire::limits;
use mcomp_wire::meta::{Allocation, Extent, Owner, are_extents, is_name, reserved_ranges};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use super::FileError;
use super::error::{FilePart, FormatError, ensure};
use super::format::bytes::{ALLOCATION_BYTES, AllocationBytes};
use super::source::SnapshotSource;

/// Bytes that are read or written at a time.
const PART_BYTES: u64 = 1 << 20;
/// Bytes of the count at the beginning.
const COUNT_BYTES: usize = 8;
/// Bytes of the CRC at the end.
const CRC_BYTES: usize = 4;
/// Bytes of the two lengths before a label.
const LABEL_HEAD_BYTES: usize = 4;
/// Bytes of an extent: its address and its size.
const EXTENT_BYTES: usize = 16;
/// Maximum length of the name, labels and extents of a record.
const REST_BYTES_MAX: usize = limits::MAX_NAME
    + limits::MAX_LABELS * LABEL_HEAD_BYTES
    + limits::MAX_LABEL_BYTES
    + limits::MAX_EXTENTS * EXTENT_BYTES;

/// The allocations at the time of the cut.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedTable {
    /// The saved allocations, in address order.
    pub allocations: Vec<SavedAllocation>,
    /// The allocations that are left out, because they changed during the cut.
    pub missing: Vec<MissingAllocation>,
}

/// An allocation that a snapshot lacks. Its text is for people: a name may look like an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingAllocation {
    /// First address of an allocation without a name.
    At(u64),
    /// Name of an allocation.
    Named(String),
}

impl MissingAllocation {
    /// Its name, if it has one.
    pub fn name(&self) -> Option<&str> {
        match self {
            MissingAllocation::At(_) => None,
            MissingAllocation::Named(name) => Some(name),
        }
    }

    /// Its bytes in the table. No name is empty, so the length 0 announces an address.
    fn to_bytes(&self) -> Vec<u8> {
        match self {
            MissingAllocation::At(addr) => [&0u16.to_le_bytes()[..], &addr.to_le_bytes()].concat(),
            MissingAllocation::Named(name) => {
                [&(name.len() as u16).to_le_bytes(), name.as_bytes()].concat()
            }
        }
    }

    fn check(&self) -> Result<(), FormatError> {
        let is_valid = self.name().is_none_or(is_name);
        ensure(is_valid, FilePart::Allocations, || {
            "the name of a missing allocation is invalid".into()
        })
    }
}

impl fmt::Display for MissingAllocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MissingAllocation::At(addr) => write!(f, "{addr:#x}"),
            MissingAllocation::Named(name) => f.write_str(name),
        }
    }
}

/// One allocation at the time of the cut.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedAllocation {
    /// Its first address. Only the first extent of a split allocation is there.
    pub addr: u64,
    /// Requested bytes.
    pub size: u64,
    /// Allocated bytes, at least `size`.
    pub capacity: u64,
    /// Time of its creation, in milliseconds of its cluster's time.
    pub created_ms: u64,
    /// Its name, if it has one.
    pub name: Option<String>,
    /// Labels for people.
    pub labels: Vec<(String, String)>,
    /// Whether it is an orphan after a restore, because it had a lease or its session had died.
    pub is_orphan: bool,
    /// The memory of a split allocation, in the order of its contents. Empty for all others.
    pub extents: Vec<Extent>,
}

/// Facts about the allocation table of an open file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AllocationTable {
    /// Offset of the table.
    pub(super) at: u64,
    /// Bytes of the table.
    pub(super) bytes: u64,
    /// Number of allocations.
    pub(super) count: u64,
    /// Address after the last allocated byte.
    pub(super) end: u64,
    /// See [`SavedTable::missing`].
    pub(super) missing: Vec<MissingAllocation>,
    /// Hash of the table.
    pub(super) hash: blake3::Hash,
}

impl From<Allocation> for SavedAllocation {
    fn from(allocation: Allocation) -> SavedAllocation {
        let is_orphan = allocation.owner_after_restore() == Owner::Orphaned;
        let Allocation {
            addr,
            size,
            capacity,
            created_ms,
            name,
            labels,
            extents,
            ..
        } = allocation;
        SavedAllocation {
            addr,
            size,
            capacity,
            created_ms,
            name,
            labels,
            is_orphan,
            extents,
        }
    }
}

impl From<SavedAllocation> for Allocation {
    /// The allocation belongs to the whole cluster, or is an orphan.
    fn from(saved: SavedAllocation) -> Allocation {
        let SavedAllocation {
            addr,
            size,
            capacity,
            created_ms,
            name,
            labels,
            is_orphan,
            extents,
        } = saved;
        let owner = if is_orphan {
            Owner::Orphaned
        } else {
            Owner::Cluster
        };
        Allocation {
            addr,
            size,
            capacity,
            generation: 0,
            name,
            owner,
            lease: None,
            labels,
            created_ms,
            ready_at: 0,
            extents,
        }
    }
}

/// Checks the allocations for a memory of `space_bytes`, and returns the size of their table.
pub(super) fn check(table: &SavedTable, space_bytes: u64) -> Result<u64, FormatError> {
    let SavedTable {
        allocations,
        missing,
    } = table;
    let mut table_check = TableCheck::new(allocations.len() as u64, space_bytes)?;
    let mut bytes = (COUNT_BYTES + CRC_BYTES) as u64;
    for allocation in allocations {
        table_check.take(allocation)?;
        bytes += (ALLOCATION_BYTES + allocation.rest_bytes()) as u64;
    }
    table_check.finish()?;
    for allocation in missing {
        allocation.check()?;
        bytes += allocation.to_bytes().len() as u64;
    }
    Ok(bytes)
}

/// Writes the table of allocations that were checked.
pub(super) fn write(
    SavedTable {
        allocations,
        missing,
    }: &SavedTable,
    mut put: impl FnMut(&[u8]) -> Result<(), FileError>,
) -> Result<(), FileError> {
    let mut crc = crc32fast::Hasher::new();
    let mut part = (allocations.len() as u64).to_le_bytes().to_vec();
    for allocation in allocations {
        allocation.emit(&mut part);
        if part.len() as u64 >= PART_BYTES {
            crc.update(&part);
            put(&part)?;
            part.clear();
        }
    }
    part.extend(missing.iter().flat_map(MissingAllocation::to_bytes));
    crc.update(&part);
    part.extend_from_slice(&crc.finalize().to_le_bytes());
    put(&part)
}

/// Reads and checks the table of `bytes` at offset `at`. Passes its bytes to `hash`, and its
/// allocations to `take`.
pub(super) fn read(
    source: &SnapshotSource,
    at: u64,
    bytes: u64,
    space_bytes: u64,
    hash: impl FnMut(&[u8]),
    take: &mut dyn FnMut(SavedAllocation),
) -> Result<AllocationTable, FileError> {
    let hasher = blake3::Hasher::new();
    let crc = crc32fast::Hasher::new();
    let mut reader = TableReader {
        source,
        at,
        left: bytes,
        part: Vec::new(),
        processed: 0,
        hash,
        hasher,
        crc,
    };
    let in_file = |fault: FormatError| fault.read_from(&source.path);
    let count = u64::from_le_bytes(reader.next_array()?);
    let mut table_check = TableCheck::new(count, space_bytes).map_err(in_file)?;
    for _ in 0..count {
        let allocation = reader.next_allocation()?;
        table_check.take(&allocation).map_err(in_file)?;
        take(allocation);
    }
    let end = table_check.finish().map_err(in_file)?;
    let mut missing = Vec::new();
    while reader.unread_bytes() > CRC_BYTES as u64 {
        missing.push(reader.next_missing()?);
    }
    let expected = reader.crc.clone().finalize().to_le_bytes();
    let found: [u8; CRC_BYTES] = reader.next_array()?;
    ensure(found == expected, FilePart::Allocations, || {
        format!("its CRC is {found:02x?}, its bytes have {expected:02x?}")
    })
    .map_err(in_file)?;
    Ok(AllocationTable {
        at,
        bytes,
        count,
        end,
        missing,
        hash: reader.hasher.finalize(),
    })
}

/// Checks the allocations of one table, one after another.
struct TableCheck {
    space_bytes: u64,
    /// Address after the first range of the previous allocation.
    end: u64,
    /// Start and end of all ranges so far. Extents are in any order, so they are compared at the
    /// end.
    ranges: Vec<(u64, u64)>,
    names: HashSet<String>,
}

impl TableCheck {
    fn new(count: u64, space_bytes: u64) -> Result<TableCheck, FormatError> {
        ensure(
            count <= limits::MAX_ALLOCATIONS as u64,
            FilePart::Allocations,
            || {
                format!(
                    "{count} allocations, but the maximum is {}",
                    limits::MAX_ALLOCATIONS
                )
            },
        )?;
        Ok(TableCheck {
            space_bytes,
            end: 0,
            ranges: Vec::new(),
            names: HashSet::new(),
        })
    }

    fn take(&mut self, allocation: &SavedAllocation) -> Result<(), FormatError> {
        let SavedAllocation {
            addr,
            size,
            capacity,
            name,
            extents,
            ..
        } = allocation;
        let require = |holds: bool, what: &str| {
            ensure(holds, FilePart::Allocations, || {
                format!("the allocation of {size} bytes at {addr} {what}")
            })
        };
        require(
            (1..=*capacity).contains(size),
            "has the size 0, or more than its capacity",
        )?;
        require(*addr >= self.end, "begins before its predecessor ends")?;
        require(
            are_extents(extents, *addr, *size, *capacity),
            "has invalid extents",
        )?;
        let first = self.ranges.len();
        for (start, len) in reserved_ranges(*addr, *capacity, extents) {
            let fits = start
                .checked_add(len)
                .is_some_and(|end| end <= self.space_bytes);
            require(fits, "exceeds the memory")?;
            self.ranges.push((start, start + len));
        }
        self.end = self.ranges[first].1;
        if let Some(name) = name {
            require(is_name(name), "has an invalid name")?;
            let is_unique = self.names.insert(name.clone());
            require(is_unique, "has the same name as another one")?;
        }
        require(limits::are_labels(&allocation.labels), "has invalid labels")
    }

    /// Rejects extents that overlap. Returns the address after the last allocated byte.
    fn finish(mut self) -> Result<u64, FormatError> {
        self.ranges.sort_unstable();
        let mut end = 0;
        for (start, next_end) in self.ranges {
            ensure(start >= end, FilePart::Allocations, || {
                format!("two ranges overlap at {start}")
            })?;
            end = next_end;
        }
        Ok(end)
    }
}

impl SavedAllocation {
    fn rest_bytes(&self) -> usize {
        let label_bytes =
            |(key, value): &(String, String)| LABEL_HEAD_BYTES + key.len() + value.len();
        self.name.as_ref().map_or(0, String::len)
            + self.labels.iter().map(label_bytes).sum::<usize>()
            + EXTENT_BYTES * self.extents.len()
    }

    fn emit(&self, out: &mut Vec<u8>) {
        let name = self.name.as_deref().unwrap_or_default();
        let head = AllocationBytes {
            addr: U64::new(self.addr),
            size: U64::new(self.size),
            capacity: U64::new(self.capacity),
            created_ms: U64::new(self.created_ms),
            name_bytes: U16::new(name.len() as u16),
            labels: self.labels.len() as u8,
            is_orphan: self.is_orphan.into(),
            rest_bytes: U32::new(self.rest_bytes() as u32),
        };
        out.extend_from_slice(head.as_bytes());
        out.extend_from_slice(name.as_bytes());
        for (key, value) in &self.labels {
            out.extend_from_slice(&(key.len() as u16).to_le_bytes());
            out.extend_from_slice(&(value.len() as u16).to_le_bytes());
            out.extend_from_slice(key.as_bytes());
            out.extend_from_slice(value.as_bytes());
        }
        for Extent { addr, size } in &self.extents {
            out.extend_from_slice(&addr.to_le_bytes());
            out.extend_from_slice(&size.to_le_bytes());
        }
    }

    /// Parses a record. None if its lengths do not match, or a text is not UTF-8.
    fn parse(head: &AllocationBytes, mut rest: &[u8]) -> Option<SavedAllocation> {
        let mut text = |len: usize| {
            let (text, behind) = rest.split_at_checked(len)?;
            rest = behind;
            Some(text)
        };
        let name = string(text(head.name_bytes.get().into())?)?;
        let mut labels = Vec::new();
        for _ in 0..head.labels {
            let &[k0, k1, v0, v1] = text(LABEL_HEAD_BYTES)? else {
                return None;
            };
            let key = string(text(u16::from_le_bytes([k0, k1]).into())?)?;
            labels.push((key, string(text(u16::from_le_bytes([v0, v1]).into())?)?));
        }
        let extents = <[[U64; 2]]>::ref_from_bytes(rest).ok()?;
        if head.is_orphan > 1 {
            return None;
        }
        Some(SavedAllocation {
            addr: head.addr.get(),
            size: head.size.get(),
            capacity: head.capacity.get(),
            created_ms: head.created_ms.get(),
            name: (!name.is_empty()).then_some(name),
            labels,
            is_orphan: head.is_orphan == 1,
            extents: extents
                .iter()
                .map(|[addr, size]| Extent {
                    addr: addr.get(),
                    size: size.get(),
                })
                .collect(),
        })
    }
}

fn string(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// The table while it is read.
struct TableReader<'a, H> {
    source: &'a SnapshotSource,
    /// Offset of the next part, and the number of bytes from there.
    at: u64,
    left: u64,
    part: Vec<u8>,
    /// Processed bytes of the part.
    processed: usize,
    hash: H,
    hasher: blake3::Hasher,
    /// CRC of the processed bytes.
    crc: crc32fast::Hasher,
}

impl<H: FnMut(&[u8])> TableReader<'_, H> {
    /// The next `len` bytes, which are few.
    fn next(&mut self, len: usize) -> Result<&[u8], FileError> {
        if self.part.len() - self.processed < len {
            self.refill()?;
        }
        let from = self.processed;
        let short = || {
            FormatError::new(FilePart::Allocations, "it ends inside an allocation")
                .read_from(&self.source.path)
        };
        let bytes = self.part.get(from..from + len).ok_or_else(short)?;
        self.processed += len;
        self.crc.update(bytes);
        Ok(bytes)
    }

    fn next_array<const LEN: usize>(&mut self) -> Result<[u8; LEN], FileError> {
        Ok(self
            .next(LEN)?
            .try_into()
            .expect("`next` returns as many bytes as requested"))
    }

    fn next_allocation(&mut self) -> Result<SavedAllocation, FileError> {
        let head: [u8; ALLOCATION_BYTES] = self.next_array()?;
        let head = AllocationBytes::ref_from_bytes(&head).expect("the sizes are equal");
        let path = &self.source.path;
        let invalid = || {
            let why = format!("the record of the allocation at {} is invalid", head.addr);
            FormatError::new(FilePart::Allocations, why).read_from(path)
        };
        let rest_bytes = head.rest_bytes.get() as usize;
        if rest_bytes > REST_BYTES_MAX {
            return Err(invalid());
        }
        SavedAllocation::parse(head, self.next(rest_bytes)?).ok_or_else(invalid)
    }

    fn next_missing(&mut self) -> Result<MissingAllocation, FileError> {
        let missing = match u16::from_le_bytes(self.next_array()?) {
            0 => MissingAllocation::At(u64::from_le_bytes(self.next_array()?)),
            // Bytes that are not UTF-8 become the empty name, which is invalid.
            len => MissingAllocation::Named(string(self.next(len.into())?).unwrap_or_default()),
        };
        missing
            .check()
            .map_err(|fault| fault.read_from(&self.source.path))?;
        Ok(missing)
    }

    fn unread_bytes(&self) -> u64 {
        self.left + (self.part.len() - self.processed) as u64
    }

    fn refill(&mut self) -> Result<(), FileError> {
        self.part.drain(..std::mem::take(&mut self.processed));
        let before = self.part.len();
        let more = self.left.min(PART_BYTES);
        self.part.resize(before + more as usize, 0);
        let fresh = &mut self.part[before..];
        self.source.read(FilePart::Allocations, self.at, fresh)?;
        (self.hash)(fresh);
        self.hasher.update(fresh);
        self.at += more;
        self.left -= more;
        Ok(())
    }
}
