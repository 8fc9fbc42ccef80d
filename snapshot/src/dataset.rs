//! Reads named allocations directly from a snapshot, without a running cluster.
//!
//! - Reading a name either returns the bytes it held when the snapshot was cut, or fails.
//! - The files stay open, so reads keep working after the snapshot has been pruned.
//! - Threads and forked processes can read concurrently without blocking each other.
//!
//! This module doesn't interpret labels, and ignores unnamed allocations other than children.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::Path;
use std::time::{Duration, Instant};

use mcomp_client::{Cancellation, Error, Outcome};
use mcomp_wire::meta::Allocation;
use mcomp_wire::{BLOCK_SIZE, Pattern, StridedRange};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::file::{Chain, ChunkCache, FileError};

/// How often a long read checks for cancellation.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Read-only access to the named allocations in a snapshot.
#[derive(Debug)]
pub struct Dataset {
    chain: Chain,
    names: BTreeMap<String, Allocation>,
    /// The child allocations, by their parent's address and their position.
    children: BTreeMap<(u64, u32), Allocation>,
    /// Piece indexes and decoded memory. We only ever use `try_lock` on this, because a forked
    /// child can inherit the mutex in its locked state.
    cache: Mutex<ChunkCache>,
}

impl Dataset {
    /// Loads the allocation names from a snapshot. This doesn't check signatures; callers that need
    /// to should call [`Chain::authenticate`] first.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NoTable`] if the snapshot has no allocation table, or
    /// [`SnapshotError::File`] if the table cannot be read.
    pub fn of(chain: Chain) -> Result<Dataset, SnapshotError> {
        let newest = chain.newest();
        let no_table = || SnapshotError::NoTable {
            path: newest.path().to_owned(),
        };
        let table = newest.allocation_table()?.ok_or_else(no_table)?;
        let mut names = BTreeMap::new();
        let mut children = BTreeMap::new();
        for saved in table {
            if let Some(parent) = saved.parent {
                children.insert(parent, saved.into());
            } else if let Some(name) = saved.name.clone() {
                names.insert(name, saved.into());
            }
        }
        Ok(Dataset {
            chain,
            names,
            children,
            cache: Mutex::default(),
        })
    }

    /// Returns the snapshot's files.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns the path of the snapshot's own file, as opposed to the older files it builds on.
    pub fn path(&self) -> &Path {
        self.chain.newest().path()
    }

    /// Returns the names that start with `prefix`, in ascending order.
    pub fn names<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        let from_prefix = self
            .names
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from_prefix
            .map(|(name, _)| name.as_str())
            .take_while(move |name| name.starts_with(prefix))
    }

    /// Looks up an allocation by name. The returned addresses refer to the snapshot's address
    /// space.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NotSaved`] if there is no such name.
    pub fn find(&self, name: &str) -> Result<&Allocation, SnapshotError> {
        self.names.get(name).ok_or_else(|| SnapshotError::NotSaved {
            path: self.path().to_owned(),
            wanted: format!("name {name:?}"),
        })
    }

    /// Fills `into` with the bytes at `offset` in the named allocation. After an error, the
    /// contents of `into` are unspecified.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] if the range extends past the end of the allocation, and any error
    /// from [`Dataset::find`] or [`Chain::read_at`].
    pub fn read_at(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<(), SnapshotError> {
        self.read_allocation(self.find(name)?, offset, into)
    }

    /// Like [`Dataset::read_at`], for any of the snapshot's allocations.
    pub(crate) fn read_allocation(
        &self,
        allocation: &Allocation,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), SnapshotError> {
        self.with_cache(|cache| self.read_range(allocation, offset, into, cache))
    }

    /// Returns the children of one of the snapshot's allocations, in the order of their creation.
    pub fn children(&self, parent: &Allocation) -> impl Iterator<Item = &Allocation> + use<'_> {
        self.children
            .range((parent.addr, 0)..=(parent.addr, u32::MAX))
            .map(|(_, child)| child)
    }

    /// Reads the bytes that `pattern` selects at each of `offsets` in the named allocation, and
    /// stores them back to back in `into`. We read in offset order, so a piece of a chunk that
    /// serves several offsets is decoded only once.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] if the pattern's runs overlap or `into` has the wrong length,
    /// [`Error::Cancelled`] on cancellation, and any error from [`Dataset::read_at`].
    pub fn read_strided(
        &self,
        name: &str,
        offsets: &[u64],
        pattern: &Pattern,
        into: &mut [u8],
        cancellation: &Cancellation,
    ) -> Result<(), SnapshotError> {
        let allocation = self.find(name)?;
        pattern.check_ascending().map_err(Error::from)?;
        let len = pattern.selected_len() as usize;
        if offsets.len().checked_mul(len) != Some(into.len()) {
            let message = format!(
                "{} ranges of {len} bytes do not fill a buffer of {}",
                offsets.len(),
                into.len()
            );
            return Err(Error::Usage(message).into());
        }
        let mut order: Vec<usize> = (0..offsets.len()).collect();
        order.sort_unstable_by_key(|index| offsets[*index]);
        let mut checked = Instant::now();
        let mut block = [0; BLOCK_SIZE as usize];
        self.with_cache(|cache| {
            for index in order {
                let range = StridedRange {
                    addr: offsets[index],
                    len: len as u64,
                    skip: 0,
                    pattern,
                };
                let into = &mut into[index * len..][..len];
                for piece in range.per_block(BLOCK_SIZE) {
                    if checked.elapsed() >= CHECK_INTERVAL {
                        check_cancellation(cancellation)?;
                        checked = Instant::now();
                    }
                    let with_gaps = &mut block[..piece.span() as usize];
                    self.read_range(allocation, piece.addr, with_gaps, cache)?;
                    let packed = &mut into[piece.skip as usize..][..piece.len as usize];
                    StridedRange { addr: 0, ..piece }.gather(with_gaps, packed);
                }
            }
            Ok(())
        })
    }

    /// Fails if the allocation contains a poisoned block, whose contents the snapshot could not
    /// capture.
    pub(crate) fn check_unpoisoned(&self, allocation: &Allocation) -> Result<(), FileError> {
        for (addr, size) in allocation.ranges() {
            self.chain.check_readable(addr, size)?;
        }
        Ok(())
    }

    fn with_cache<T>(&self, read: impl FnOnce(&mut ChunkCache) -> T) -> T {
        match self.cache.try_lock() {
            Some(mut cache) => read(&mut cache),
            None => read(&mut ChunkCache::default()),
        }
    }

    fn read_range(
        &self,
        allocation: &Allocation,
        offset: u64,
        mut into: &mut [u8],
        cache: &mut ChunkCache,
    ) -> Result<(), SnapshotError> {
        let len = into.len() as u64;
        let size = allocation.size;
        let end = offset.checked_add(len).filter(|end| *end <= size);
        let end = end.ok_or(Error::OutOfRange {
            addr: offset,
            len,
            size,
        })?;
        for (addr, len) in addresses(allocation, offset..end) {
            let (part, rest) = into.split_at_mut(len as usize);
            self.chain.read_cached(addr, part, cache)?;
            into = rest;
        }
        Ok(())
    }
}

/// Fails if the caller has cancelled the operation.
pub(crate) fn check_cancellation(cancellation: &Cancellation) -> Result<(), Error> {
    cancellation
        .check()
        .map_err(|_| Error::Cancelled(Outcome::Fail))
}

/// Translates a range of offsets within an allocation into (address, length) pairs. There can be
/// several, because an allocation can be split across servers.
fn addresses(allocation: &Allocation, offsets: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
    let mut next = 0;
    allocation.ranges().filter_map(move |(addr, size)| {
        let first = next;
        next += size;
        let from = offsets.start.max(first);
        let to = offsets.end.min(next);
        (from < to).then(|| (addr + (from - first), to - from))
    })
}
