//! Mapped copies: a program works on a private copy of the memory, and synchronizes with the
//! servers only at locks and barriers. This is release consistency.
//!
//! The mapping keeps a second copy, the *twin*, which holds the bytes as they were last fetched or
//! sent. Comparing the two copies reveals exactly what the program has modified. Several programs
//! can therefore write to different bytes of the same page without exchanging any messages.

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::time::Duration;

use mcomp_shm::BLOCK_BYTES;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::local_memory::{check_copy, zeros};
use crate::{Barrier, Cluster, Error, Lock, Place, Session};

/// How many bytes we fetch or send at a time. This bounds the temporary memory that we need on top
/// of the two full copies in a [`MappedCopy`].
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
/// - **Only modified bytes are sent.** Storing the value that was already there doesn't count as a
///   modification. If two programs modify the same number without a lock or barrier in between, the
///   result can be a mix of their bytes.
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
}

impl Cluster {
    /// Maps a private copy of some memory, which the program synchronizes with the servers at
    /// locks and barriers. This suits many writers that share a page. `place` is an allocation's
    /// name or a part of one, in the syntax of [`Place::parse`].
    ///
    /// A mapped copy works on any machine, with replicated memory, and without special privileges.
    /// It uses twice the mapped size in private memory.
    ///
    /// ```
    /// # use mcomp_client::{Array, ArraySpec, Cluster};
    /// # let cluster = Cluster::from_env()?;
    /// # let array = Array::<u8>::create(&cluster, "cells", &ArraySpec::new(&[4096]))?;
    /// let session = cluster.session()?;
    /// let mut grid = cluster.map_copy("cells")?;
    /// let wait = std::time::Duration::from_secs(10);
    /// let mut locked = grid.lock(&session, "grid-lock", wait)?; // fetches the latest bytes
    /// locked.values_mut::<f64>()[7] += 0.5;
    /// locked.unlock()?; // sends the changed bytes
    /// # Ok::<(), mcomp_client::Error>(())
    /// ```
    pub fn map_copy(&self, place: &str) -> Result<MappedCopy, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_copy_range(place.offset, place.len)
    }

    /// Maps the `len` bytes starting at `addr`, like [`Cluster::map_copy`]. On the whole
    /// cluster, as opposed to a [handle](Cluster::open) for one allocation, the mapping ignores
    /// allocations.
    pub fn map_copy_range(&self, addr: u64, len: u64) -> Result<MappedCopy, Error> {
        self.check_mutable()?;
        self.check_range(addr, len)?;
        check_copy(
            len.saturating_mul(2),
            "`map_copy` keeps the data twice, so use `map`, or read and write smaller parts",
        )?;
        let twin = zeros(len)?;
        let words = zeros(len.div_ceil(8))?;
        let mut mapping = MappedCopy {
            cluster: self.pin_epoch()?,
            addr,
            words,
            twin,
        };
        mapping.acquire()?;
        Ok(mapping)
    }
}

impl MappedCopy {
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
        <[T]>::mut_from_prefix(self)
            .expect("the words are aligned")
            .0
    }

    /// Fetches other programs' changes by reading the whole range. Bytes that this program has
    /// modified since its last release keep their local values.
    pub fn acquire(&mut self) -> Result<(), Error> {
        let mut buffer = vec![0; self.len().min(STEP_BYTES)];
        for step in steps(self.len()) {
            let fetched = &mut buffer[..step.len()];
            self.cluster
                .read_at(self.addr + step.start as u64, fetched)?;
            merge(
                &mut self.words.as_mut_bytes()[step.clone()],
                &mut self.twin[step],
                fetched,
            );
        }
        Ok(())
    }

    /// Sends the bytes that this program has modified, and returns how many there were.
    ///
    /// After an error, some of the bytes might have arrived. The next release resends all that
    /// weren't acknowledged.
    pub fn release(&mut self) -> Result<usize, Error> {
        let mut sent = 0;
        for step in steps(self.len()) {
            sent += self
                .release_step(step)
                .map_err(|error| self.after_sending(sent, error))?;
        }
        Ok(sent)
    }

    fn release_step(&mut self, step: Range<usize>) -> Result<usize, Error> {
        let addr = self.addr + step.start as u64;
        let local = &self.words.as_bytes()[step.clone()];
        let ranges = changed_ranges(local, &self.twin[step.clone()]);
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
        &mut self.words.as_mut_bytes()[..self.twin.len()]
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
    /// Sends the modified bytes and releases the lock. If sending fails, the unsent stores are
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

fn steps(len: usize) -> impl Iterator<Item = Range<usize>> {
    pieces(0..len, STEP_BYTES)
}

fn pieces(range: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    range
        .clone()
        .step_by(size)
        .map(move |start| start..range.end.min(start + size))
}

/// Returns the ranges in which the program's copy differs from its twin, the copy from the last
/// synchronization. A range never includes an unchanged byte, because writing that byte back could
/// overwrite another program's update.
fn changed_ranges(local: &[u8], twin: &[u8]) -> Vec<Range<usize>> {
    let differs = |range: &Range<usize>| local[range.clone()] != twin[range.clone()];
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for block in pieces(0..local.len(), BLOCK_BYTES).filter(differs) {
        let changed_lines = pieces(block, LINE_BYTES).filter(differs);
        for at in changed_lines.flatten().filter(|at| local[*at] != twin[*at]) {
            match ranges.last_mut() {
                Some(range) if range.end == at => range.end += 1,
                _ => ranges.push(at..at + 1),
            }
        }
    }
    ranges
}

/// Merges freshly fetched bytes into the program's copy, skipping the bytes that the program has
/// modified (those that differ from `twin`). `twin` is then set to the fetched bytes.
fn merge(local: &mut [u8], twin: &mut [u8], fetched: &[u8]) {
    for block in pieces(0..local.len(), BLOCK_BYTES) {
        let local = &mut local[block.clone()];
        let twin = &mut twin[block.clone()];
        let fetched = &fetched[block];
        if twin != fetched {
            for ((local, old), new) in local.iter_mut().zip(&*twin).zip(fetched) {
                *local = if *local == *old { *new } else { *local };
            }
            twin.copy_from_slice(fetched);
        }
    }
}
