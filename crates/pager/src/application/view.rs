//! Safe ways to access mapped memory that other processes can change concurrently: atomics, typed
//! views and copies.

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

/// How often a prefetch checks whether it has been cancelled.
const CANCEL_INTERVAL: Duration = Duration::from_millis(50);

/// A numeric type that can be loaded and stored atomically.
pub trait ViewElement: Copy + private::Sealed {
    /// Atomically loads the value at `at`.
    ///
    /// # Safety
    /// `at` must point to mapped memory and be aligned for this type.
    unsafe fn load(at: *mut Self) -> Self;

    /// Atomically stores a value at `at`.
    ///
    /// # Safety
    /// `at` must point to mapped memory and be aligned for this type.
    unsafe fn store(at: *mut Self, value: Self);
}

mod private {
    pub trait Sealed {}
}

macro_rules! elements {
    ($($type:ty, $atomic:ty, $from:expr, $to:expr;)*) => {$(
        impl private::Sealed for $type {}

        impl ViewElement for $type {
            #[inline]
            unsafe fn load(at: *mut $type) -> $type {
                // SAFETY: the caller guarantees that `at` is mapped and aligned, and atomic
                // accesses are allowed to race.
                $from(unsafe { <$atomic>::from_ptr(at.cast()) }.load(Relaxed))
            }

            #[inline]
            unsafe fn store(at: *mut $type, value: $type) {
                // SAFETY: the caller guarantees that `at` is mapped and aligned, and atomic
                // accesses are allowed to race.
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

/// A view of mapped memory as an array of numbers.
///
/// Each element is loaded and stored atomically, with relaxed ordering. Other processes can change
/// any element between two calls.
#[derive(Clone, Copy, Debug)]
pub struct View<'a, T> {
    first: *mut T,
    len: usize,
    of_mapping: PhantomData<&'a MappedMemory>,
}

// SAFETY: a view accesses the memory only through atomics.
unsafe impl<T: ViewElement> Send for View<'_, T> {}
// SAFETY: a view accesses the memory only through atomics.
unsafe impl<T: ViewElement> Sync for View<'_, T> {}

impl<T: ViewElement> View<'_, T> {
    /// Returns the number of elements.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the view has no elements.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Loads the element at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    #[inline]
    pub fn get(&self, index: usize) -> T {
        // SAFETY: the view's range was checked to be mapped and aligned when it was created, and
        // `at` checks the index.
        unsafe { T::load(self.at(index)) }
    }

    /// Stores `value` at `index`.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    #[inline]
    pub fn set(&self, index: usize, value: T) {
        // SAFETY: the view's range was checked to be mapped and aligned when it was created, and
        // `at` checks the index.
        unsafe { T::store(self.at(index), value) }
    }

    /// Iterates over the elements in order. Each element is loaded only when the iterator reaches
    /// it, so the result isn't a consistent snapshot.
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
    /// Returns the element at `index` as an atomic. In a loop, this is faster than
    /// [`MappedMemory::atomic_u64`], because it only has to check the index and not the alignment.
    ///
    /// # Panics
    /// If `index` is out of bounds.
    #[inline]
    pub fn atomic(&self, index: usize) -> &'a AtomicU64 {
        // SAFETY: the view's range is mapped and aligned, `at` checks the index, and the mapping is
        // borrowed for `'a`.
        unsafe { AtomicU64::from_ptr(self.at(index)) }
    }
}

/// Panics for an out-of-bounds index. This is a separate function because an inline panic message
/// would make the compiler spill its format arguments to the stack before every access.
#[cold]
#[inline(never)]
fn no_such_value(index: usize, len: usize) -> ! {
    panic!("value {index} of {len}")
}

impl MappedMemory {
    /// Returns the 8-byte word at offset `at` as an atomic. Operations on it are atomic with
    /// respect to all other programs and client requests.
    ///
    /// # Errors
    /// [`MapError::Place`] if the word is outside the mapping, or if its cluster address is not a
    /// multiple of 8.
    #[inline]
    pub fn atomic_u64(&self, at: usize) -> Result<&AtomicU64, MapError> {
        let word: *mut u64 = self.array(at, 1)?;
        // SAFETY: `array` has checked that the word is mapped and aligned, and it stays mapped
        // while `self` is borrowed.
        Ok(unsafe { AtomicU64::from_ptr(word) })
    }

    /// Returns the 4-byte word at offset `at` as an atomic, like [`MappedMemory::atomic_u64`].
    ///
    /// # Errors
    /// [`MapError::Place`] if the word is outside the mapping, or if its cluster address is not a
    /// multiple of 4.
    #[inline]
    pub fn atomic_u32(&self, at: usize) -> Result<&AtomicU32, MapError> {
        let word: *mut u32 = self.array(at, 1)?;
        // SAFETY: `array` has checked that the word is mapped and aligned, and it stays mapped
        // while `self` is borrowed.
        Ok(unsafe { AtomicU32::from_ptr(word) })
    }

    /// Returns a view of the whole mapping as an array of numbers. Trailing bytes that don't form a
    /// complete element are left out.
    ///
    /// # Errors
    /// [`MapError::Place`] if the first byte is not aligned for this type.
    pub fn view<T: ViewElement>(&self) -> Result<View<'_, T>, MapError> {
        let len = self.len() / size_of::<T>();
        Ok(View {
            first: self.array(0, len)?,
            len,
            of_mapping: PhantomData,
        })
    }

    /// Copies bytes out of the mapping, starting at offset `at`. The copy isn't atomic, so
    /// concurrent writers can tear it.
    ///
    /// # Errors
    /// [`MapError::Place`] if the bytes are not all inside the mapping.
    pub fn read_at(&self, at: usize, bytes: &mut [u8]) -> Result<(), MapError> {
        let from: *mut u8 = self.array(at, bytes.len())?;
        // SAFETY: `array` has checked that the source range is mapped, and `bytes` is borrowed
        // exclusively.
        unsafe { mcomp_shm::from_shared(from, bytes.as_mut_ptr(), bytes.len()) };
        Ok(())
    }

    /// Copies bytes into the mapping, starting at offset `at`. The copy isn't atomic, so concurrent
    /// readers can see a partial write.
    ///
    /// # Errors
    /// [`MapError::Place`] if the bytes don't all fit into the mapping, or if it is read-only.
    pub fn write_at(&self, at: usize, bytes: &[u8]) -> Result<(), MapError> {
        self.check_writable()?;
        let to: *mut u8 = self.array(at, bytes.len())?;
        // SAFETY: `array` has checked that the destination range is mapped, and `bytes` is valid
        // for its length.
        unsafe { mcomp_shm::to_shared(bytes.as_ptr(), to, bytes.len()) };
        Ok(())
    }

    /// Prefetches a byte range by touching its pages in ascending order, which lets the pager's
    /// read-ahead fetch them in large batches.
    ///
    /// This saves round trips if you then access the range in a different order. The pages stay
    /// cached until a writer needs them or the cache is full. Like any other access, each of these
    /// loads can block, or raise SIGBUS if the memory is revoked. Cancellation takes effect only
    /// between loads.
    ///
    /// # Errors
    /// - [`MapError::Place`] if the bytes are not all inside the mapping.
    /// - [`MapError::Ended`] if any of the memory has been revoked.
    /// - [`MapError::Cancelled`] if the prefetch was cancelled.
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

    /// Returns one byte from every page that the range touches, so that the caller can fault the
    /// pages in. All returned bytes lie within the range.
    pub(crate) fn byte_of_each_page(
        &self,
        bytes: Range<usize>,
    ) -> Result<impl Iterator<Item = &AtomicU8>, MapError> {
        // If the range is reversed, the subtraction wraps to a huge length, which fails the bounds
        // check.
        let first = self.array::<u8>(bytes.start, bytes.end.wrapping_sub(bytes.start))?;
        let second_page = BLOCK_BYTES - first.addr() % BLOCK_BYTES;
        let offsets =
            (0..bytes.len().min(1)).chain((second_page..bytes.len()).step_by(BLOCK_BYTES));
        // SAFETY: `array` has checked that the whole range is mapped, and it stays mapped while
        // `self` is borrowed.
        Ok(offsets.map(move |offset| unsafe { AtomicU8::from_ptr(first.add(offset)) }))
    }

    /// Returns a pointer to `len` values of type `T` at byte offset `at`, after checking that they
    /// are aligned and lie inside the mapping.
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
