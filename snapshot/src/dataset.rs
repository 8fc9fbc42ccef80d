//! A snapshot as a dataset: its names, and the bytes of each one. This needs no cluster.
//!
//! Promises:
//! - A name has the bytes that it had at the cut, or its lookup or read fails.
//! - The files stay open, so reads continue after the schedule has pruned them.
//! - Threads and forked processes read at the same time, and none waits for another one.
//!
//! Leaves out: the meaning of labels, and allocations without a name.

use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::path::Path;
use std::time::{Duration, Instant};

use mcomp_client::{Cancellation, Error, Outcome};
use mcomp_wire::meta::Allocation;
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::file::{Chain, ChunkCache, FileError};

/// Time between two checks for a cancellation during a read.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The named allocations of a snapshot.
#[derive(Debug)]
pub struct Dataset {
    chain: Chain,
    /// A name has no allocation if it changed during the cut.
    names: BTreeMap<String, Option<Allocation>>,
    /// Chunks of earlier reads. No thread waits for this lock, because a fork may have inherited
    /// it.
    cache: Mutex<ChunkCache>,
}

impl Dataset {
    /// Reads the names of a chain. The caller decides whether to trust it, with
    /// [`Chain::authenticate`].
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NoTable`], or [`SnapshotError::File`] when the allocation table cannot be
    /// read.
    pub fn of(chain: Chain) -> Result<Dataset, SnapshotError> {
        let newest = chain.newest();
        let no_table = || SnapshotError::NoTable {
            path: newest.path().to_owned(),
        };
        let table = newest.allocation_table()?.ok_or_else(no_table)?;
        let missing = newest
            .missing()
            .iter()
            .filter_map(|missing| Some((missing.name()?.to_owned(), None)));
        let saved = table
            .into_iter()
            .filter_map(|saved| Some((saved.name.clone()?, Some(saved.into()))));
        let names = missing.chain(saved).collect();
        Ok(Dataset {
            chain,
            names,
            cache: Mutex::default(),
        })
    }

    /// Its files.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Path of the newest file.
    pub fn path(&self) -> &Path {
        self.chain.newest().path()
    }

    /// The names that begin with `prefix`, in ascending order. They include those that changed
    /// during the cut.
    pub fn names<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        let from_prefix = self
            .names
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
        from_prefix
            .map(|(name, _)| name.as_str())
            .take_while(move |name| name.starts_with(prefix))
    }

    /// The allocation that had a name at the cut. Its addresses are those of the snapshot.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::NotSaved`], or [`SnapshotError::Changed`] when the name changed during the
    /// cut.
    pub fn find(&self, name: &str) -> Result<&Allocation, SnapshotError> {
        match self.names.get(name) {
            Some(Some(allocation)) => Ok(allocation),
            Some(None) => Err(SnapshotError::Changed {
                path: self.path().to_owned(),
                name: name.to_owned(),
            }),
            None => Err(SnapshotError::NotSaved {
                path: self.path().to_owned(),
                wanted: format!("name {name:?}"),
            }),
        }
    }

    /// Fills `into` with the bytes at `offset` of a name. After an error, its content is undefined.
    ///
    /// # Errors
    ///
    /// [`Error::OutOfRange`] when the bytes exceed the allocation. Otherwise those of
    /// [`Dataset::find`] and of [`Chain::read_at`].
    pub fn read_at(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<(), SnapshotError> {
        let allocation = self.find(name)?;
        self.with_cache(|cache| self.read_run(allocation, offset, into, cache))
    }

    /// Reads a run of `len` bytes at each offset into `into`, one run after the other. Runs in one
    /// chunk decode it once.
    ///
    /// # Errors
    ///
    /// [`Error::Usage`] when the runs do not fill `into`, and [`Error::Cancelled`]. Otherwise those
    /// of [`Dataset::read_at`].
    pub fn gather(
        &self,
        name: &str,
        offsets: &[u64],
        len: usize,
        into: &mut [u8],
        cancellation: &Cancellation,
    ) -> Result<(), SnapshotError> {
        let allocation = self.find(name)?;
        if offsets.len().checked_mul(len) != Some(into.len()) {
            let message = format!(
                "{} runs of {len} bytes do not fill a buffer of {}",
                offsets.len(),
                into.len()
            );
            return Err(Error::Usage(message).into());
        }
        let mut order: Vec<usize> = (0..offsets.len()).collect();
        order.sort_unstable_by_key(|run| offsets[*run]);
        let mut checked = Instant::now();
        self.with_cache(|cache| {
            for run in order {
                if checked.elapsed() >= CHECK_INTERVAL {
                    check_cancellation(cancellation)?;
                    checked = Instant::now();
                }
                self.read_run(
                    allocation,
                    offsets[run],
                    &mut into[run * len..][..len],
                    cache,
                )?;
            }
            Ok(())
        })
    }

    /// Fails if an allocation has a poisoned block.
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

    fn read_run(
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

/// Fails if the program has cancelled the call.
pub(crate) fn check_cancellation(cancellation: &Cancellation) -> Result<(), Error> {
    cancellation
        .check()
        .map_err(|_| Error::Cancelled(Outcome::Fail))
}

/// Address and length of each contiguous part of some offsets in an allocation.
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
