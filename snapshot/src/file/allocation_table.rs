//! Encodes and decodes a snapshot's allocation table, which lists the allocated address ranges with
//! their names and labels.
//!
//! The table consists of a count, one variable-length record per allocation in address order, and a
//! CRC-32. The hash in the file's trailer covers it too. We read the table in pieces and validate
//! each record before moving on, so a corrupt length or count can't make us allocate much memory.
//!
//! Sessions, leases and generations (allocation IDs) are not saved, because they don't survive a
//! restore. We only record whether an allocation will be an orphan after the restore, whether it
//! had a lease, and whose child it is.

use std::collections::HashSet;

use mcomp_wire::limits;
use mcomp_wire::meta::{Allocation, Extent, Owner, are_extents, is_name, reserved_ranges};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

use super::FileError;
use super::error::{FilePart, FormatError, ensure};
use super::format::bytes::{ALLOCATION_BYTES, AllocationBytes};
use super::source::SnapshotSource;

/// We read and write the allocation table in pieces of about this many bytes.
const PART_BYTES: u64 = 1 << 20;
/// Size of the record count at the start of the table.
const COUNT_BYTES: usize = 8;
/// Size of the CRC at the end of the table.
const CRC_BYTES: usize = 4;
/// Size of a label's prefix, which contains the lengths of its key and value.
const LABEL_HEAD_BYTES: usize = 4;
/// Encoded size of one extent (address and length) of an allocation that is split across servers.
const EXTENT_BYTES: usize = 16;
/// The value of a record's `is_orphan` byte for an allocation that had a lease.
const LEASED: u8 = 2;
/// The value of a record's `is_orphan` byte for a child allocation.
const CHILD: u8 = 3;
/// Encoded size of a child's parent address and position.
const PARENT_BYTES: usize = 12;
/// Maximum size of a record's variable-length part: the parent, name, labels and extents.
const REST_BYTES_MAX: usize = PARENT_BYTES
    + limits::MAX_NAME
    + limits::MAX_LABELS * LABEL_HEAD_BYTES
    + limits::MAX_LABEL_BYTES
    + limits::MAX_EXTENTS * EXTENT_BYTES;

/// An allocation as it is recorded in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedAllocation {
    /// The start address. If the allocation is split across servers, this is the start of its first
    /// extent.
    pub addr: u64,
    /// The size that was requested, in bytes.
    pub size: u64,
    /// The number of bytes actually reserved, which is at least `size`.
    pub capacity: u64,
    /// When the allocation was created, in milliseconds on the cluster's clock.
    pub created_ms: u64,
    /// The allocation's name, if it has one.
    pub name: Option<String>,
    /// Key-value pairs that clients attached to the allocation, such as an array's dtype and shape.
    pub labels: Vec<(String, String)>,
    /// Whether the allocation will be an orphan after a restore, so that `mcomp gc` can free it.
    /// This is the case if it was leased, was meant to be freed with its client's session, or was
    /// already an orphan.
    pub is_orphan: bool,
    /// Whether the allocation had a lease. This implies `is_orphan`.
    pub is_leased: bool,
    /// If the allocation is split across servers, the address ranges that make it up, in logical
    /// order. Otherwise empty.
    pub extents: Vec<Extent>,
    /// If this is a child allocation, its parent's address and its position among that parent's
    /// children. A child has no name, and is neither leased nor an orphan.
    pub parent: Option<(u64, u32)>,
}

/// The location and a summary of an open file's allocation table. We don't keep the records in
/// memory, but reread them on demand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AllocationTable {
    /// File offset of the table.
    pub(super) at: u64,
    /// Size of the table in bytes.
    pub(super) bytes: u64,
    /// Number of allocations in the table, not counting children.
    pub(super) count: u64,
    /// The end address of the highest allocation (exclusive).
    pub(super) end: u64,
    /// Hash of the table's bytes, which lets us detect a change when we reread them.
    pub(super) hash: blake3::Hash,
}

impl From<Allocation> for SavedAllocation {
    fn from(allocation: Allocation) -> SavedAllocation {
        let is_orphan = allocation.owner_after_restore() == Owner::Orphaned;
        let is_leased = allocation.lease.is_some();
        let parent = match allocation.owner {
            Owner::Parent { addr, position } => Some((addr, position)),
            _ => None,
        };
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
            is_leased,
            extents,
            parent,
        }
    }
}

impl From<SavedAllocation> for Allocation {
    /// Sessions and leases don't survive a restore, so the restored allocation is owned by its
    /// parent or by the cluster as a whole, or is an orphan.
    fn from(saved: SavedAllocation) -> Allocation {
        let SavedAllocation {
            addr,
            size,
            capacity,
            created_ms,
            name,
            labels,
            is_orphan,
            is_leased: _,
            extents,
            parent,
        } = saved;
        let owner = match parent {
            Some((addr, position)) => Owner::Parent { addr, position },
            None if is_orphan => Owner::Orphaned,
            None => Owner::Cluster,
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

/// Validates an allocation table for an address space of `space_bytes` bytes, and returns its
/// encoded size.
pub(super) fn check(allocations: &[SavedAllocation], space_bytes: u64) -> Result<u64, FormatError> {
    let mut table_check = TableCheck::new(allocations.len() as u64, space_bytes)?;
    let mut bytes = (COUNT_BYTES + CRC_BYTES) as u64;
    for allocation in allocations {
        table_check.check_next(allocation)?;
        bytes += (ALLOCATION_BYTES + allocation.rest_bytes()) as u64;
    }
    table_check.finish()?;
    Ok(bytes)
}

/// Encodes an allocation table and passes the bytes to `put`, piece by piece. The table must
/// already have passed [`check`].
pub(crate) fn write(
    allocations: &[SavedAllocation],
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
    crc.update(&part);
    part.extend_from_slice(&crc.finalize().to_le_bytes());
    put(&part)
}

/// Reads and validates the allocation table that occupies `bytes` bytes at file offset `at`. The
/// raw bytes are fed to `file_hasher`, if given, and each allocation is passed to `on_allocation`.
pub(super) fn read(
    source: &SnapshotSource,
    at: u64,
    bytes: u64,
    space_bytes: u64,
    file_hasher: Option<&mut blake3::Hasher>,
    on_allocation: &mut dyn FnMut(SavedAllocation),
) -> Result<AllocationTable, FileError> {
    let mut reader = TableReader {
        source,
        at,
        left: bytes,
        part: Vec::new(),
        processed: 0,
        file_hasher,
        table_hasher: blake3::Hasher::new(),
        crc: crc32fast::Hasher::new(),
    };
    let in_file = |fault: FormatError| fault.read_from(&source.path);
    let count = u64::from_le_bytes(reader.next_array()?);
    let mut table_check = TableCheck::new(count, space_bytes).map_err(in_file)?;
    for _ in 0..count {
        let allocation = reader.next_allocation()?;
        table_check.check_next(&allocation).map_err(in_file)?;
        on_allocation(allocation);
    }
    let count = table_check.possible_parents.len() as u64;
    let end = table_check.finish().map_err(in_file)?;
    let unread = reader.unread_bytes();
    ensure(unread <= CRC_BYTES as u64, FilePart::Allocations, || {
        format!("{unread} bytes follow the last allocation, instead of only a CRC")
    })
    .map_err(in_file)?;
    let expected = reader.crc.clone().finalize().to_le_bytes();
    let found: [u8; CRC_BYTES] = reader.next_array()?;
    ensure(found == expected, FilePart::Allocations, || {
        format!("CRC mismatch: stored {found:02x?}, computed {expected:02x?}")
    })
    .map_err(in_file)?;
    Ok(AllocationTable {
        at,
        bytes,
        count,
        end,
        hash: reader.table_hasher.finalize(),
    })
}

/// Validates the records of an allocation table one at a time, in address order.
struct TableCheck {
    space_bytes: u64,
    /// End address of the previous allocation, or of its first extent if it is split across
    /// servers.
    end: u64,
    /// The (start, end) addresses of all ranges seen so far. The extents of split allocations
    /// aren't in address order, so we can only check for overlaps at the end.
    ranges: Vec<(u64, u64)>,
    names: HashSet<String>,
    /// The addresses of the allocations that aren't children, in ascending order.
    possible_parents: Vec<u64>,
    /// The parent's address and the position of each child.
    children: Vec<(u64, u32)>,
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
            possible_parents: Vec::new(),
            children: Vec::new(),
        })
    }

    fn check_next(&mut self, allocation: &SavedAllocation) -> Result<(), FormatError> {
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
        match allocation.parent {
            Some(parent) => {
                let is_plain = name.is_none() && !allocation.is_orphan && !allocation.is_leased;
                require(is_plain, "is a child, but has a name or another owner")?;
                self.children.push(parent);
            }
            None => self.possible_parents.push(*addr),
        }
        require(limits::are_labels(&allocation.labels), "has invalid labels")
    }

    /// Checks that each child has a parent, and that each parent's children are numbered from 0.
    fn check_children(&mut self) -> Result<(), FormatError> {
        self.children.sort_unstable();
        for siblings in self.children.chunk_by(|left, right| left.0 == right.0) {
            let (parent, _) = siblings[0];
            let has_parent = self.possible_parents.binary_search(&parent).is_ok();
            ensure(has_parent, FilePart::Allocations, || {
                format!("the parent at {parent} is missing, or is a child itself")
            })?;
            let positions = siblings.iter().map(|(_, position)| *position);
            let expected = (0..limits::MAX_CHILDREN).take(siblings.len());
            ensure(positions.eq(expected), FilePart::Allocations, || {
                format!("the children of the allocation at {parent} have invalid positions")
            })?;
        }
        Ok(())
    }

    /// Checks the children, and that no two allocated ranges overlap. Returns the end address of
    /// the highest range.
    fn finish(mut self) -> Result<u64, FormatError> {
        self.check_children()?;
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
        self.parent.map_or(0, |_| PARENT_BYTES)
            + self.name.as_ref().map_or(0, String::len)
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
            is_orphan: if self.parent.is_some() {
                CHILD
            } else if self.is_leased {
                LEASED
            } else {
                self.is_orphan.into()
            },
            rest_bytes: U32::new(self.rest_bytes() as u32),
        };
        out.extend_from_slice(head.as_bytes());
        if let Some((addr, position)) = self.parent {
            out.extend_from_slice(&addr.to_le_bytes());
            out.extend_from_slice(&position.to_le_bytes());
        }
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

    /// Decodes an allocation record from its fixed-size `head` and the variable-length `rest`.
    /// Returns `None` if the record is malformed, for example if its lengths don't add up or a
    /// string isn't UTF-8.
    fn parse(head: &AllocationBytes, mut rest: &[u8]) -> Option<SavedAllocation> {
        let mut parent = None;
        if head.is_orphan == CHILD {
            let (addr, position) = U64::read_from_prefix(rest.split_off(..PARENT_BYTES)?).ok()?;
            parent = Some((addr.get(), U32::read_from_bytes(position).ok()?.get()));
        }
        let name = string(rest.split_off(..usize::from(head.name_bytes.get()))?)?;
        let mut labels = Vec::new();
        for _ in 0..head.labels {
            let lengths = rest.split_off(..LABEL_HEAD_BYTES)?;
            let [key_bytes, value_bytes] = <[U16; 2]>::read_from_bytes(lengths).ok()?;
            let key = string(rest.split_off(..usize::from(key_bytes.get()))?)?;
            let value = string(rest.split_off(..usize::from(value_bytes.get()))?)?;
            labels.push((key, value));
        }
        let extents = <[[U64; 2]]>::ref_from_bytes(rest).ok()?;
        if head.is_orphan > CHILD {
            return None;
        }
        Some(SavedAllocation {
            addr: head.addr.get(),
            size: head.size.get(),
            capacity: head.capacity.get(),
            created_ms: head.created_ms.get(),
            name: (!name.is_empty()).then_some(name),
            labels,
            is_orphan: head.is_orphan != 0 && parent.is_none(),
            is_leased: head.is_orphan == LEASED,
            extents: extents
                .iter()
                .map(|[addr, size]| Extent {
                    addr: addr.get(),
                    size: size.get(),
                })
                .collect(),
            parent,
        })
    }
}

fn string(bytes: &[u8]) -> Option<String> {
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

/// A buffered reader for the allocation table, which hashes and checksums the bytes as it goes.
struct TableReader<'a> {
    source: &'a SnapshotSource,
    /// The file offset of the next read. `left` is the number of bytes from there to the end of the
    /// table.
    at: u64,
    left: u64,
    part: Vec<u8>,
    /// Number of bytes in the buffer `part` that have already been consumed.
    processed: usize,
    /// Computes the hash in the file's trailer. `None` when we reread the table of an open file.
    file_hasher: Option<&'a mut blake3::Hasher>,
    /// Computes [`AllocationTable::hash`], which covers only the table.
    table_hasher: blake3::Hasher,
    /// Running CRC of all bytes consumed so far.
    crc: crc32fast::Hasher,
}

impl TableReader<'_> {
    /// Consumes and returns the next `len` bytes of the table. `len` must not exceed
    /// [`PART_BYTES`], because we refill the buffer only once.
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
        if let Some(file_hasher) = &mut self.file_hasher {
            file_hasher.update(fresh);
        }
        self.table_hasher.update(fresh);
        self.at += more;
        self.left -= more;
        Ok(())
    }
}
