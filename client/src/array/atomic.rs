//! Atomic operations and waits on one element of an array.

use std::marker::PhantomData;
use std::time::Duration;

use super::{Array, AtomicElement};
use crate::{Barrier, Cluster, Error};

/// One 64-bit integer of an [`Array`], with operations like those of `std::sync::atomic`.
///
/// Each call is linearizable across all machines, and takes effect once even if its request is
/// resent. If we can't tell whether it has, the call fails with [`Error::Unknown`].
///
/// ```
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// let stock = Array::<i64>::create(&cluster, "stock", &ArraySpec::new(&[10]))?;
/// assert_eq!(stock.atomic(&[3])?.fetch_add(-2)?, 0);
/// assert_eq!(stock.atomic(&[3])?.compare_exchange(-2, 5)?, Ok(-2));
/// # Ok::<(), mcomp_client::Error>(())
/// ```
///
/// An atomic on other elements doesn't compile. [`Selection::add`](super::Selection::add) updates
/// any number atomically, but doesn't return the previous value.
///
/// ```compile_fail,E0277
/// # use mcomp_client::{Array, ArraySpec, Cluster};
/// # let cluster = Cluster::from_env()?;
/// let stock = Array::<f64>::create(&cluster, "stock", &ArraySpec::new(&[10]))?;
/// stock.atomic(&[3])?;
/// # Ok::<(), mcomp_client::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Atomic<'a, T> {
    handle: &'a Cluster,
    offset: u64,
    element: PhantomData<T>,
}

impl<T> Array<T> {
    /// Selects one element for atomic operations and waits. It fails like [`Array::get`].
    pub fn atomic(&self, index: &[u64]) -> Result<Atomic<'_, T>, Error>
    where
        T: AtomicElement,
    {
        Ok(Atomic {
            handle: self.handle(),
            offset: self.offset_of(index)?,
            element: PhantomData,
        })
    }
}

impl<T: AtomicElement> Atomic<'_, T> {
    /// Returns the current value.
    pub fn load(&self) -> Result<T, Error> {
        self.handle.read_word(self.offset).map(T::from_word)
    }

    /// Stores `new`, and wakes the calls that wait for a change.
    pub fn store(&self, new: T) -> Result<(), Error> {
        self.swap(new).map(drop)
    }

    /// Stores `new`, and returns the previous value.
    pub fn swap(&self, new: T) -> Result<T, Error> {
        self.handle
            .swap(self.offset, new.to_word())
            .map(T::from_word)
    }

    /// Stores `new` if the value equals `expected`. The inner result contains the previous value,
    /// and is `Ok` if `new` was stored.
    pub fn compare_exchange(&self, expected: T, new: T) -> Result<Result<T, T>, Error> {
        let exchanged =
            self.handle
                .compare_exchange(self.offset, expected.to_word(), new.to_word())?;
        let previous = T::from_word(exchanged.previous);
        if exchanged.swapped {
            Ok(Ok(previous))
        } else {
            Ok(Err(previous))
        }
    }

    /// Adds `delta`, wrapping around on overflow, and returns the previous value.
    pub fn fetch_add(&self, delta: T) -> Result<T, Error> {
        self.handle
            .fetch_add(self.offset, delta.to_word())
            .map(T::from_word)
    }

    /// Subtracts `delta`, wrapping around on overflow, and returns the previous value.
    pub fn fetch_sub(&self, delta: T) -> Result<T, Error> {
        self.fetch_add(T::from_word(delta.to_word().wrapping_neg()))
    }

    /// Applies a bitwise AND with `mask`, and returns the previous value.
    pub fn fetch_and(&self, mask: T) -> Result<T, Error> {
        self.handle
            .fetch_and(self.offset, mask.to_word())
            .map(T::from_word)
    }

    /// Applies a bitwise OR with `mask`, and returns the previous value.
    pub fn fetch_or(&self, mask: T) -> Result<T, Error> {
        self.handle
            .fetch_or(self.offset, mask.to_word())
            .map(T::from_word)
    }

    /// Applies a bitwise XOR with `mask`, and returns the previous value.
    pub fn fetch_xor(&self, mask: T) -> Result<T, Error> {
        self.handle
            .fetch_xor(self.offset, mask.to_word())
            .map(T::from_word)
    }

    /// Sleeps until the value differs from `seen`, and returns it, or `None` after `timeout`.
    /// [`Cluster::wait`] says which changes wake the call.
    pub fn wait(&self, seen: T, timeout: Duration) -> Result<Option<T>, Error> {
        let word = self.handle.wait(self.offset, seen.to_word(), timeout)?;
        Ok(word.map(T::from_word))
    }
}

/// The servers compare atomics as unsigned numbers, so these calls exist only for `u64`.
impl Atomic<'_, u64> {
    /// Stores `value` if it is less than the current value, and returns the previous value.
    pub fn fetch_min(&self, value: u64) -> Result<u64, Error> {
        self.handle.fetch_min(self.offset, value)
    }

    /// Stores `value` if it is greater than the current value, and returns the previous value.
    pub fn fetch_max(&self, value: u64) -> Result<u64, Error> {
        self.handle.fetch_max(self.offset, value)
    }

    /// Like [`Atomic::wait`], but sleeps until the value is at least `minimum`.
    pub fn wait_at_least(&self, minimum: u64, timeout: Duration) -> Result<Option<u64>, Error> {
        self.handle.wait_at_least(self.offset, minimum, timeout)
    }

    /// Returns a barrier that counts its arrivals in this element, which must start at zero. All
    /// callers must pass the same number of `parties`.
    pub fn barrier(&self, parties: u32) -> Result<Barrier, Error> {
        self.handle.barrier(self.offset, parties)
    }
}
