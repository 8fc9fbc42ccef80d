//! Access to mapped memory that others change: atomics, typed views, and copies.

use std::hint::black_box;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::atomic::{
    AtomicI8, AtomicI16, AtomicI32, AtomicI64, AtomicU8, AtomicU16, AtomicU32, AtomicU64,
    Ordering::Relaxed,
};
use std::time::{Duration, Instant};

use mcomp_shm::BLOCK_BYTES;

use crate::application::mapping::MappedMemory;
use crate::error::MapError;

/// Interval in which a prefetch asks whether the program has cancelled it.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);

/// A type whose values can be loaded and stored in one step.
pub trait Element: Copy + private::Sealed {
    /// Loads a value.
    ///
    /// # Safety
    /// `at` is mapped, and aligned for this type.
    unsafe fn load(at: *mut Self) -> Self;

    /// Stores a value.
    ///
    /// # Safety
    /// As for [`Element::load`].
    unsafe fn store(at: *mut Self, value: Self);
}

mod private {
    pub trait Sealed {}
}

macro_rules! elements {
    ($($type:ty, $atomic:ty, $from:expr, $to:expr;)*) => {$(
        impl private::Sealed for $type {}

        impl Element for $type {
            #[inline]
            unsafe fn load(at: *mut $type) -> $type {
                // SAFETY: the caller's promise; an atomic allows any number of racing accesses.
                $from(unsafe { <$atomic>::from_ptr(at.cast()) }.load(Relaxed))
            }

            #[inline]
            unsafe fn store(at: *mut $type, value: $type) {
                // SAFETY: as in `load`.
                unsafe { <$atomic>::from_ptr(at.cast()) }.store($to(value), Relaxed);
            }
        }
    )*};
}

elements! {
    u8, AtomicU8, u8::from, u8::from;
    i8, AtomicI8, i8::from, i8::from;
    u16, AtomicU16, u16::from, u16::from;
    i16, AtomicI16, i16::from, i16::from;
    u32, AtomicU32, u32::from, u32::from;
    i32, AtomicI32, i32::from, i32::from;
    u64, AtomicU64, u64::from, u64::from;
    i64, AtomicI64, i64::from, i64::from;
    f32, AtomicU32, f32::from_bits, f32::to_bits;
    f64, AtomicU64, f64::from_bits, f64::to_bits;
}

/// Mapped memory as an array of numbers.
///
/// Each value is loaded and stored in one step. Others may change any value between two calls.
#[derive(Clone, Copy, Debug)]
pub struct View<'a, T> {
    first: *mut T,
    len: usize,
    of_mapping: PhantomData<&'a MappedMemory>,
}

// SAFETY: a view only gives access by atomics.
unsafe impl<T: Element> Send for View<'_, T> {}
// SAFETY: as for Send.
unsafe impl<T: Element> Sync for View<'_, T> {}

impl<T: Element> View<'_, T> {
    /// Number of values.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no values.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Value at `index`.
    ///
    /// # Panics
    /// If there is no such value.
    #[inline]
    pub fn get(&self, index: usize) -> T {
        // SAFETY: the address is mapped and aligned by the invariant of the view.
        unsafe { T::load(self.at(index)) }
    }

    /// Replaces the value at `index`.
    ///
    /// # Panics
    /// If there is no such value.
    #[inline]
    pub fn set(&self, index: usize, value: T) {
        // SAFETY: as in `get`.
        unsafe { T::store(self.at(index), value) }
    }

    /// All values in sequence, each as it is when the iterator comes to it.
    pub fn iter(&self) -> impl Iterator<Item = T> + '_ {
        (0..self.len).map(|index| self.get(index))
    }

    #[inline]
    fn at(&self, index: usize) -> *mut T {
        if index >= self.len {
            no_such_value(index, self.len);
        }
        self.first.wrapping_add(index)
    }
}

impl<'a> View<'a, u64> {
    /// The value at `index`, for atomic operations. In a loop, this is faster than
    /// [`MappedMemory::atomic_u64`], because only the index is checked.
    ///
    /// # Panics
    /// If there is no such value.
    #[inline]
    pub fn atomic(&self, index: usize) -> &'a AtomicU64 {
        // SAFETY: as in `get`. The mapping is borrowed for `'a`.
        unsafe { AtomicU64::from_ptr(self.at(index)) }
    }
}

/// Out of line, because a message makes its caller store the arguments before each access.
#[cold]
#[inline(never)]
fn no_such_value(index: usize, len: usize) -> ! {
    panic!("value {index} of {len}")
}

impl MappedMemory {
    /// The word of 8 bytes at `at`, for atomic operations that all programs and clients see.
    ///
    /// # Errors
    /// [`MapError::Place`] if `at` is not a multiple of 8, counted from address 0 of the cluster,
    /// or outside of the mapping.
    #[inline]
    pub fn atomic_u64(&self, at: usize) -> Result<&AtomicU64, MapError> {
        let word: *mut u64 = self.array(at, 1)?;
        // SAFETY: the word is mapped and aligned, as `array` has checked, while `self` is borrowed.
        Ok(unsafe { AtomicU64::from_ptr(word) })
    }

    /// The word of 4 bytes at `at`, like [`MappedMemory::atomic_u64`].
    ///
    /// # Errors
    /// As for [`MappedMemory::atomic_u64`].
    #[inline]
    pub fn atomic_u32(&self, at: usize) -> Result<&AtomicU32, MapError> {
        let word: *mut u32 = self.array(at, 1)?;
        // SAFETY: as in `atomic_u64`.
        Ok(unsafe { AtomicU32::from_ptr(word) })
    }

    /// The byte at `at`, like [`MappedMemory::atomic_u64`].
    ///
    /// # Errors
    /// As for [`MappedMemory::atomic_u64`].
    #[inline]
    pub fn atomic_u8(&self, at: usize) -> Result<&AtomicU8, MapError> {
        let byte: *mut u8 = self.array(at, 1)?;
        // SAFETY: as in `atomic_u64`.
        Ok(unsafe { AtomicU8::from_ptr(byte) })
    }

    /// The whole mapping as an array of numbers. Bytes that are too few for a last number are left
    /// out.
    ///
    /// # Errors
    /// [`MapError::Place`] if the first byte is not aligned for this type.
    pub fn view<T: Element>(&self) -> Result<View<'_, T>, MapError> {
        let len = self.len() / size_of::<T>();
        Ok(View {
            first: self.array(0, len)?,
            len,
            of_mapping: PhantomData,
        })
    }

    /// Copies bytes out of the mapping. Others may change them meanwhile.
    ///
    /// # Errors
    /// [`MapError::Place`] if they are not all inside the mapping.
    pub fn read_at(&self, at: usize, bytes: &mut [u8]) -> Result<(), MapError> {
        let from: *mut u8 = self.array(at, bytes.len())?;
        // SAFETY: `array` has checked the range, and `bytes` is borrowed exclusively.
        unsafe { mcomp_shm::from_shared(from, bytes.as_mut_ptr(), bytes.len()) };
        Ok(())
    }

    /// Copies bytes into the mapping. Others may see a part of them.
    ///
    /// # Errors
    /// [`MapError::Place`] if they do not all fit into the mapping, or if it is read-only.
    pub fn write_at(&self, at: usize, bytes: &[u8]) -> Result<(), MapError> {
        self.check_writable()?;
        let to: *mut u8 = self.array(at, bytes.len())?;
        // SAFETY: as in `read_at`.
        unsafe { mcomp_shm::to_shared(bytes.as_ptr(), to, bytes.len()) };
        Ok(())
    }

    /// Loads from the pages of these bytes in rising order, so that they arrive in large runs.
    ///
    /// That saves round trips before accesses in another order. The pages stay until a writer needs
    /// them, or until the cache is full. Each load may wait or end the program like any other. The
    /// call can be cancelled between two of them.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping.
    /// - [`MapError::Ended`] and [`MapError::Cancelled`].
    pub fn prefetch(&self, bytes: Range<usize>) -> Result<(), MapError> {
        let mut check_due = Instant::now();
        for byte in self.byte_of_each_page(bytes)? {
            if Instant::now() >= check_due {
                self.options.cancellation.check()?;
                self.check()?;
                check_due = Instant::now() + CANCEL_INTERVAL;
            }
            black_box(byte.load(Relaxed));
        }
        Ok(())
    }

    /// The first of these bytes in each page.
    pub(crate) fn byte_of_each_page(
        &self,
        bytes: Range<usize>,
    ) -> Result<impl Iterator<Item = &AtomicU8>, MapError> {
        // The length of a reversed range is too large.
        let first = self.array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?;
        let second_page = BLOCK_BYTES - first.addr() % BLOCK_BYTES;
        let offsets =
            (0..bytes.len().min(1)).chain((second_page..bytes.len()).step_by(BLOCK_BYTES));
        // SAFETY: as in `atomic_u64`.
        Ok(offsets.map(move |offset| unsafe { AtomicU8::from_ptr(first.add(offset)) }))
    }

    /// Address of `len` values from byte `at` on: mapped and aligned.
    #[inline]
    pub(crate) fn array<T>(&self, at: usize, len: usize) -> Result<*mut T, MapError> {
        let end = len
            .checked_mul(size_of::<T>())
            .and_then(|bytes| bytes.checked_add(at));
        let first = self.as_ptr().wrapping_add(at).cast::<T>();
        let is_inside = end.is_some_and(|end| end <= self.len());
        if is_inside && first.is_aligned() {
            Ok(first)
        } else {
            Err(self.bad_place::<T>(at, len, is_inside))
        }
    }

    #[cold]
    #[inline(never)]
    fn bad_place<T>(&self, at: usize, len: usize, is_inside: bool) -> MapError {
        let bytes = size_of::<T>();
        let size = self.len();
        let message = if is_inside {
            format!(
                "byte {at} of the mapping is not aligned to {}",
                align_of::<T>()
            )
        } else {
            format!(
                "{len} values of {bytes} bytes starting at byte {at} are outside of the mapping, \
                 which has {size} bytes"
            )
        };
        MapError::Place(message)
    }
}
