//! Release mode: a private copy of some memory, which a program exchanges with the servers at locks
//! and barriers.
//!
//! The mapping keeps a second copy, the *twin*, with the bytes as they were fetched or sent last.
//! The differences between the two are the changes of the program. So several programs can change
//! different bytes of one page without any message.

use std::fmt;
use std::ops::{Deref, DerefMut, Range};
use std::time::Duration;

use mcomp_shm::BLOCK_BYTES;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::cluster::zeros;
use crate::{Barrier, Cluster, Error, Lock, Place, Session};

/// Bytes that are fetched or sent in one step. This limits the memory besides the two copies.
const STEP_BYTES: usize = 2 << 20;
/// Bytes that are compared at once inside a changed block.
const LINE_BYTES: usize = 64;

/// Memory of the cluster as a plain slice that only this program changes; see
/// [`Cluster::map_release`].
///
/// - **Stores** become visible to others at the next release: [`release`](Self::release),
///   [`barrier`](Self::barrier), or the end of a [`lock`](Self::lock). Dropping the mapping
///   discards the stores since then.
/// - **Loads** see the stores of others after the next acquire: [`acquire`](Self::acquire), a
///   barrier, or a lock.
/// - **Only changed bytes are sent.** Storing the value that was fetched is no change. If two
///   programs change one number without a lock or a barrier between them, the result may mix their
///   bytes.
/// - **A release is not atomic.** A snapshot, or a reader without the lock, may see a part of it.
/// - **End of the memory.** Acquires and releases fail after a restore, and after the allocation
///   was freed.
pub struct ReleaseMapping {
    /// Handle for the memory before the next restore. Under a lock it has the lock's fence.
    cluster: Cluster,
    addr: u64,
    /// The program's copy, in words for their alignment.
    words: Vec<u64>,
    twin: Vec<u8>,
}

impl Cluster {
    /// Maps memory in release mode, for many writers of one page. `place` is a name or a part of
    /// it, as for [`Place::parse`].
    ///
    /// This works on any machine, with replicas, and without special rights. It needs twice the
    /// size in private memory.
    ///
    /// ```no_run
    /// # fn f(cluster: &mcomp_client::Cluster) -> Result<(), mcomp_client::Error> {
    /// let session = cluster.session()?;
    /// let mut grid = cluster.map_release("grid")?;
    /// let mut locked = grid.lock(&session, "grid-lock", std::time::Duration::from_secs(10))?; // fetches
    /// locked.values_mut::<f64>()[7] += 0.5;
    /// locked.unlock()?; // sends the changed bytes
    /// # Ok(()) }
    /// ```
    pub fn map_release(&self, place: &str) -> Result<ReleaseMapping, Error> {
        let place = Place::parse(place)?.open_named(self)?;
        place.memory.map_release_range(place.offset, place.len)
    }

    /// Maps the `len` bytes from `addr` on, like [`Cluster::map_release`]. Without a handle, the
    /// mapping ignores allocations.
    pub fn map_release_range(&self, addr: u64, len: u64) -> Result<ReleaseMapping, Error> {
        self.check_mutable()?;
        self.check_range(addr, len)?;
        let twin = zeros(len)?;
        let words = vec![0; twin.len().div_ceil(8)];
        let mut mapping = ReleaseMapping {
            cluster: self.pin_epoch()?,
            addr,
            words,
            twin,
        };
        mapping.acquire()?;
        Ok(mapping)
    }
}

impl ReleaseMapping {
    /// The memory as numbers, without an incomplete one at the end. The alignment of `T` is at
    /// most 8.
    pub fn values<T: FromBytes + Immutable>(&self) -> &[T] {
        const { assert!(align_of::<T>() <= align_of::<u64>()) };
        <[T]>::ref_from_prefix(self)
            .expect("the words are aligned")
            .0
    }

    /// Like [`ReleaseMapping::values`], for stores.
    pub fn values_mut<T: FromBytes + IntoBytes>(&mut self) -> &mut [T] {
        const { assert!(align_of::<T>() <= align_of::<u64>()) };
        <[T]>::mut_from_prefix(self)
            .expect("the words are aligned")
            .0
    }

    /// Fetches the changes of others, by reading the whole range. Bytes that this program has
    /// changed keep their values.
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

    /// Sends the bytes that this program has changed, and returns their number.
    ///
    /// After an error some bytes may have arrived. The next release sends the unconfirmed ones
    /// again.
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
        let own = &self.words.as_bytes()[step.clone()];
        let runs = changed_runs(own, &self.twin[step.clone()]);
        if runs.is_empty() {
            return Ok(0);
        }
        let writes: Vec<_> = runs
            .iter()
            .map(|run| (addr + run.start as u64, &own[run.clone()]))
            .collect();
        self.cluster.write_vectored(&writes)?;
        let twin = &mut self.twin[step];
        for run in &runs {
            twin[run.clone()].copy_from_slice(&own[run.clone()]);
        }
        Ok(runs.iter().map(Range::len).sum())
    }

    /// Gives an error the outcome unknown if the same call has changed memory before.
    fn after_sending(&self, sent: usize, error: Error) -> Error {
        if sent == 0 {
            error
        } else {
            self.cluster.pool(0).label().partly_done(error)
        }
    }

    /// Releases, waits for all parties as in [`Barrier::wait`], and acquires.
    ///
    /// If only the acquire fails, the outcome is unknown, because the barrier has opened.
    pub fn barrier(&mut self, barrier: &Barrier, timeout: Duration) -> Result<u64, Error> {
        self.release()?;
        let round = barrier.wait(timeout)?;
        self.acquire()
            .map_err(|error| self.cluster.pool(0).label().partly_done(error))?;
        Ok(round)
    }

    /// Releases earlier stores, takes a lock as in [`Session::lock`], and acquires.
    ///
    /// Requests under the lock carry its fence, so a program that has lost the lock changes
    /// nothing. A mapping that was made with [`Cluster::fenced`] keeps that fence.
    pub fn lock(
        &mut self,
        session: &Session,
        name: &str,
        wait: Duration,
    ) -> Result<ReleaseGuard<'_>, Error> {
        self.release()?;
        let lock = session.lock(name, wait)?;
        let fenced = self
            .cluster
            .fenced(self.cluster.fence().unwrap_or(lock.fence()));
        let unlocked = std::mem::replace(&mut self.cluster, fenced);
        let mut guard = ReleaseGuard {
            mapping: self,
            held: Some((lock, unlocked)),
            process: mcomp_process::process_number(),
        };
        guard.acquire()?;
        Ok(guard)
    }

    /// Undoes the stores since the last release.
    pub fn discard(&mut self) {
        self.words.as_mut_bytes()[..self.twin.len()].copy_from_slice(&self.twin);
    }
}

impl Deref for ReleaseMapping {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.words.as_bytes()[..self.twin.len()]
    }
}

impl DerefMut for ReleaseMapping {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.words.as_mut_bytes()[..self.twin.len()]
    }
}

impl fmt::Debug for ReleaseMapping {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReleaseMapping")
            .field("addr", &self.addr)
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

/// A [`ReleaseMapping`] under a lock.
///
/// Dropping it is like [`ReleaseGuard::unlock`], but an error is only logged. During a panic, and
/// in the child of a fork, the stores are discarded.
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct ReleaseGuard<'a> {
    mapping: &'a mut ReleaseMapping,
    /// The lock, and the handle that the mapping had before.
    held: Option<(Lock, Cluster)>,
    /// Process that holds the lock.
    process: u32,
}

impl ReleaseGuard<'_> {
    /// Sends the changed bytes, and releases the lock. After an error, unsent stores are discarded,
    /// because the next release would send them without the lock.
    pub fn unlock(mut self) -> Result<(), Error> {
        self.end()
    }

    fn end(&mut self) -> Result<(), Error> {
        let Some((lock, unlocked)) = self.held.take() else {
            return Ok(());
        };
        if std::thread::panicking() || self.process != mcomp_process::process_number() {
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

impl Drop for ReleaseGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::warn!(
                %error,
                "stores under a lock may be lost: call `unlock` to handle this error"
            );
        }
    }
}

impl Deref for ReleaseGuard<'_> {
    type Target = ReleaseMapping;

    fn deref(&self) -> &ReleaseMapping {
        self.mapping
    }
}

impl DerefMut for ReleaseGuard<'_> {
    fn deref_mut(&mut self) -> &mut ReleaseMapping {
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

/// Runs of bytes that differ. A run never includes an equal byte, because another program may have
/// changed that byte.
fn changed_runs(own: &[u8], twin: &[u8]) -> Vec<Range<usize>> {
    let differs = |range: &Range<usize>| own[range.clone()] != twin[range.clone()];
    let mut runs: Vec<Range<usize>> = Vec::new();
    for block in pieces(0..own.len(), BLOCK_BYTES).filter(differs) {
        let changed_lines = pieces(block, LINE_BYTES).filter(differs);
        for at in changed_lines.flatten().filter(|at| own[*at] != twin[*at]) {
            match runs.last_mut() {
                Some(run) if run.end == at => run.end += 1,
                _ => runs.push(at..at + 1),
            }
        }
    }
    runs
}

/// Copies fetched bytes to the twin, and to the program's copy where that is unchanged.
fn merge(own: &mut [u8], twin: &mut [u8], fetched: &[u8]) {
    for block in pieces(0..own.len(), BLOCK_BYTES) {
        let own = &mut own[block.clone()];
        let twin = &mut twin[block.clone()];
        let fetched = &fetched[block];
        if twin != fetched {
            for ((own, old), new) in own.iter_mut().zip(&*twin).zip(fetched) {
                *own = if *own == *old { *new } else { *own };
            }
            twin.copy_from_slice(fetched);
        }
    }
}
