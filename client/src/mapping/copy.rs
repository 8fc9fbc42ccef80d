//! Mapped copies: a program works on a private copy of the memory, and synchronizes with the
//! servers only at locks and barriers. This is release consistency.
//!
//! The mapping keeps a second copy, the *twin*, which holds the bytes as they were last fetched or
//! sent. Comparing the two copies reveals exactly what the program has modified. Several programs
//! can therefore write to different elements of the same page without exchanging any messages.

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::time::Duration;

use mcomp_shm::BLOCK_BYTES;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::local_memory::{check_copy, zeros};
use crate::mapping::units::Units;
use crate::{Barrier, Cluster, Error, Lock, Session};

/// How many bytes we fetch or send at a time, rounded up to whole elements. This bounds the
/// temporary memory that we need on top of the two full copies in a [`MappedCopy`].
const STEP_BYTES: usize = 2 << 20;
/// Within a modified block, we compare chunks of this size first, and compare single bytes only in
/// the chunks that differ.
const LINE_BYTES: usize = 64;

/// A private copy of cluster memory that can be used as a plain slice. Created by
/// [`Cluster::map_copy`].
///
/// - **Stores** become visible to others at the next release: [`release`](Self::release),
///   [`barrier`](Self::barrier), or unlocking a [`lock`](Self::lock). Dropping the mapping discards
///   all stores since the last release.
/// - **Loads** see other programs' stores after the next acquire: [`acquire`](Self::acquire), a
///   barrier, or taking a lock.
/// - **Only modified elements are sent,** each as a whole. If two programs modify the same one, the
///   later release wins. Storing the value that was already there doesn't count as a modification.
/// - **Memory that is not an array** has the numbers of [`values_mut`](Self::values_mut) as its
///   elements, or the smallest of them if you use several types. Once you borrow it mutably as
///   bytes or structs, the elements are single bytes, so two writers of a number can leave a mix.
/// - **A release is not atomic.** A snapshot, or a reader that doesn't hold the lock, might see
///   only part of it.
/// - **Restores and frees.** Acquires and releases fail once the memory has been restored from a
///   snapshot or the allocation has been freed.
pub struct MappedCopy {
    /// The client for our reads and writes, which fail once the memory has been restored from a
    /// snapshot. While we hold a lock, they carry the lock's fencing token.
    cluster: Cluster,
    addr: u64,
    /// The program's copy of the memory. We store it as words so that it is 8-byte aligned.
    words: Vec<u64>,
    twin: Vec<u8>,
    /// `None` if the memory is not an array, or just one of bytes.
    units: Option<Units>,
    /// The size of the smallest number that the program has been able to store, which stands in for
    /// missing `units`.
    store_bytes: usize,
}

impl MappedCopy {
    /// Fetches the `len` bytes starting at `addr`.
    pub(crate) fn new(
        cluster: &Cluster,
        addr: u64,
        len: u64,
        units: Option<Units>,
    ) -> Result<MappedCopy, Error> {
        cluster.check_mutable()?;
        cluster.check_range(addr, len)?;
        check_copy(
            len.saturating_mul(2),
            "`map_copy` keeps the data twice, so use `map`, or read and write smaller parts",
        )?;
        let twin = zeros(len)?;
        let words = zeros(len.div_ceil(8))?;
        let mut mapping = MappedCopy {
            cluster: cluster.pin_epoch()?,
            addr,
            words,
            twin,
            units,
            store_bytes: size_of::<u64>(),
        };
        mapping.acquire()?;
        Ok(mapping)
    }

    /// Divides each of the array's elements at these byte offsets, so that programs can modify
    /// different fields of one record. Only Python knows the layout of a record.
    #[doc(hidden)]
    pub fn set_field_offsets(&mut self, offsets: Vec<u64>) {
        if let Some(units) = &mut self.units {
            units.cut_at(offsets);
        }
    }

    /// Views the memory as a slice of `T`, leaving out any incomplete value at the end. `T` must
    /// not need an alignment of more than 8.
    pub fn values<T: FromBytes + Immutable>(&self) -> &[T] {
        const { assert!(align_of::<T>() <= align_of::<u64>()) };
        <[T]>::ref_from_prefix(self)
            .expect("the words are aligned")
            .0
    }

    /// Like [`MappedCopy::values`], but mutable.
    pub fn values_mut<T: FromBytes + IntoBytes>(&mut self) -> &mut [T] {
        const { assert!(align_of::<T>() <= align_of::<u64>()) };
        let is_number = size_of::<T>() == align_of::<T>();
        let store_bytes = if is_number { size_of::<T>() } else { 1 };
        <[T]>::mut_from_prefix(self.bytes_for_stores(store_bytes))
            .expect("the words are aligned")
            .0
    }

    /// Fetches other programs' changes by reading the whole range. Elements that this program has
    /// modified since its last release keep their local values.
    pub fn acquire(&mut self) -> Result<(), Error> {
        let mut fetched = Vec::new();
        for step in self.steps() {
            fetched.resize(step.len(), 0);
            self.cluster
                .read_at(self.addr + step.start as u64, &mut fetched)?;
            let changed = self.changed_ranges(step.clone());
            merge(
                &mut self.words.as_mut_bytes()[step.clone()],
                &mut self.twin[step],
                &fetched,
                &changed,
            );
        }
        Ok(())
    }

    /// Sends the elements that this program has modified, and returns their size in bytes.
    ///
    /// After an error, some of the bytes might have arrived. The next release resends all that
    /// weren't acknowledged.
    pub fn release(&mut self) -> Result<usize, Error> {
        let mut sent = 0;
        for step in self.steps() {
            sent += self
                .release_step(step)
                .map_err(|error| self.after_sending(sent, error))?;
        }
        Ok(sent)
    }

    fn release_step(&mut self, step: Range<usize>) -> Result<usize, Error> {
        let addr = self.addr + step.start as u64;
        let local = &self.words.as_bytes()[step.clone()];
        let ranges = self.changed_ranges(step.clone());
        if ranges.is_empty() {
            return Ok(0);
        }
        self.cluster.write_ranges(addr, local, &ranges)?;
        let twin = &mut self.twin[step];
        for range in &ranges {
            twin[range.clone()].copy_from_slice(&local[range.clone()]);
        }
        Ok(ranges.iter().map(Range::len).sum())
    }

    /// Makes the error's outcome unknown if the failed call has already written some bytes (`sent`
    /// is not zero).
    fn after_sending(&self, sent: usize, error: Error) -> Error {
        if sent == 0 {
            error
        } else {
            self.cluster.pool(0).label().partly_done(error)
        }
    }

    /// Releases our changes, waits for all parties as in [`Barrier::wait`], and then acquires their
    /// changes.
    ///
    /// If only the acquire fails, the error's outcome is unknown, because we have already passed
    /// the barrier.
    pub fn barrier(&mut self, barrier: &Barrier, timeout: Duration) -> Result<u64, Error> {
        self.release()?;
        let round = barrier.wait(timeout)?;
        self.acquire()
            .map_err(|error| self.cluster.pool(0).label().partly_done(error))?;
        Ok(round)
    }

    /// Releases earlier stores, takes a lock as in [`Session::lock`], and then acquires other
    /// programs' changes.
    ///
    /// While the lock is held, requests carry its fencing token, so a program that has lost the
    /// lock can't overwrite the next holder's data. A mapping that was created from
    /// [`Cluster::fenced`] keeps using its own token instead.
    pub fn lock(
        &mut self,
        session: &Session,
        name: &str,
        wait: Duration,
    ) -> Result<LockedCopy<'_>, Error> {
        self.release()?;
        let lock = session.lock(name, wait)?;
        let fenced = self
            .cluster
            .fenced(self.cluster.fence().unwrap_or(lock.fence()));
        let unlocked = std::mem::replace(&mut self.cluster, fenced);
        let mut guard = LockedCopy {
            mapping: self,
            held: Some((lock, unlocked)),
            process: mcomp_process::process_identity(),
        };
        guard.acquire()?;
        Ok(guard)
    }

    /// Undoes the stores since the last release.
    pub fn discard(&mut self) {
        self.words.as_mut_bytes()[..self.twin.len()].copy_from_slice(&self.twin);
    }

    /// Lends the bytes to the program, which will store numbers of `store_bytes` to them.
    #[inline]
    fn bytes_for_stores(&mut self, store_bytes: usize) -> &mut [u8] {
        self.store_bytes = self.store_bytes.min(store_bytes);
        &mut self.words.as_mut_bytes()[..self.twin.len()]
    }

    /// Returns the unit that contains the byte `at`, as far as we have mapped it.
    fn unit_around(&self, at: usize) -> Range<usize> {
        let Some(units) = &self.units else {
            let start = at - at % self.store_bytes;
            return start..self.len().min(start + self.store_bytes);
        };
        let unit = units.around(self.addr + at as u64);
        let start = unit.start.saturating_sub(self.addr) as usize;
        start..self.len().min((unit.end - self.addr) as usize)
    }

    /// Divides the copy into ranges of about [`STEP_BYTES`], without dividing a unit.
    fn steps(&self) -> Vec<Range<usize>> {
        let mut steps = Vec::new();
        let mut start = 0;
        while start < self.len() {
            let end = self.unit_around(self.len().min(start + STEP_BYTES) - 1).end;
            steps.push(start..end);
            start = end;
        }
        steps
    }

    /// Returns the runs of units in which the program's copy differs from its twin, as offsets
    /// within `step`. A run never includes an unchanged unit, because writing that back could
    /// overwrite another program's update.
    fn changed_ranges(&self, step: Range<usize>) -> Vec<Range<usize>> {
        let local = &self[step.clone()];
        let twin = &self.twin[step.clone()];
        let differs = |range: &Range<usize>| local[range.clone()] != twin[range.clone()];
        let mut ranges: Vec<Range<usize>> = Vec::new();
        let mut covered = 0;
        for block in pieces(0..local.len(), BLOCK_BYTES).filter(differs) {
            for at in pieces(block, LINE_BYTES).filter(differs).flatten() {
                if at < covered || local[at] == twin[at] {
                    continue;
                }
                let unit = self.unit_around(step.start + at);
                let start = unit.start - step.start;
                covered = unit.end - step.start;
                match ranges.last_mut() {
                    Some(range) if range.end == start => range.end = covered,
                    _ => ranges.push(start..covered),
                }
            }
        }
        ranges
    }
}

impl Deref for MappedCopy {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.words.as_bytes()[..self.twin.len()]
    }
}

impl DerefMut for MappedCopy {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        self.bytes_for_stores(1)
    }
}

impl fmt::Debug for MappedCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MappedCopy")
            .field("addr", &self.addr)
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

/// A [`MappedCopy`] together with a held lock.
///
/// Dropping the guard is like calling [`LockedCopy::unlock`], except that errors are only logged.
/// During a panic, and in a forked child, the stores are discarded instead of sent.
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct LockedCopy<'a> {
    mapping: &'a mut MappedCopy,
    /// The lock, and the `Cluster` that the mapping used before it got the lock's fencing token.
    /// `None` after unlocking.
    held: Option<(Lock, Cluster)>,
    /// The process that holds the lock, so that we can recognize a forked child.
    process: u32,
}

impl LockedCopy<'_> {
    /// Sends the modified elements and releases the lock. If sending fails, the unsent stores are
    /// discarded, because the next release would otherwise send them without holding the lock.
    pub fn unlock(mut self) -> Result<(), Error> {
        self.release_and_unlock()
    }

    fn release_and_unlock(&mut self) -> Result<(), Error> {
        let Some((lock, unlocked)) = self.held.take() else {
            return Ok(());
        };
        if std::thread::panicking() || self.process != mcomp_process::process_identity() {
            self.mapping.discard();
        }
        let released = self.mapping.release();
        self.mapping.cluster = unlocked;
        if released.is_err() {
            self.mapping.discard();
        }
        let sent = released?;
        lock.unlock()
            .map_err(|error| self.mapping.after_sending(sent, error))
    }
}

impl Drop for LockedCopy<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.release_and_unlock() {
            tracing::warn!(
                %error,
                "stores under a lock may be lost: call `unlock` to handle this error"
            );
        }
    }
}

impl Deref for LockedCopy<'_> {
    type Target = MappedCopy;

    fn deref(&self) -> &MappedCopy {
        self.mapping
    }
}

impl DerefMut for LockedCopy<'_> {
    fn deref_mut(&mut self) -> &mut MappedCopy {
        self.mapping
    }
}

fn pieces(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    range
        .clone()
        .step_by(size)
        .map(move |start| start..range.end.min(start + size))
}

/// Merges freshly fetched bytes into the program's copy, except where the program has `changed` it.
/// `twin` is then set to the fetched bytes.
fn merge(local: &mut [u8], twin: &mut [u8], fetched: &[u8], changed: &[Range<usize>]) {
    let mut start = 0;
    for range in changed {
        update(local, fetched, start..range.start);
        start = range.end;
    }
    update(local, fetched, start..fetched.len());
    update(twin, fetched, 0..fetched.len());
}

/// Copies a range, but skips blocks that are already equal, so that zeros take no memory.
fn update(target: &mut [u8], source: &[u8], range: Range<usize>) {
    for block in pieces(range, BLOCK_BYTES) {
        if target[block.clone()] != source[block.clone()] {
            target[block.clone()].copy_from_slice(&source[block]);
        }
    }
}
