//! Copies to and from memory that other processes may be changing concurrently.
//!
//! Such a copy can contain any mix of old and new bytes, which the per-block seqlock detects and
//! discards. A racing `memcpy` would be undefined behaviour in Rust, though. So we copy with
//! relaxed atomic words, or with inline assembly that uses 32-byte AVX registers. Reading 4 KiB
//! takes 350 ns with atomics and 130 ns with AVX.
//!
//! Inline assembly is outside the memory model, which makes it the weak point of this crate. We
//! rely on the compiler's documented behaviour: it treats assembly like a call to unknown code, and
//! that code might as well perform relaxed atomic byte copies. The callers provide the fences that
//! order a copy.

use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering::Relaxed};

use mcomp_wire::{ListedBlock, Strip};

use crate::span::Shape;

/// Bytes per iteration of the AVX copy loop. Shorter copies use atomic words.
const WIDE_BYTES: usize = 128;

/// Copies `len_bytes` out of shared memory.
///
/// # Safety
/// `shared` must be readable and `private` writable for `len_bytes`. No Rust reference may cover
/// the shared bytes, and no other thread may access the private bytes.
#[inline]
pub unsafe fn from_shared(shared: *const u8, private: *mut u8, len_bytes: usize) {
    // Most small copies consist of a few aligned words. Moving all other cases out of line makes
    // 8-byte reads 20 % faster.
    if is_few_words(shared, len_bytes) {
        // SAFETY: the caller guarantees both ranges, and we just checked the alignment.
        unsafe { words_from_shared(shared, private, 0, len_bytes) }
    } else {
        // SAFETY: `any_from_shared` has the same requirements as this function.
        unsafe { any_from_shared(shared, private, len_bytes) }
    }
}

/// Copies `len_bytes` into shared memory.
///
/// # Safety
/// `private` must be readable and `shared` writable for `len_bytes`. No Rust reference may cover
/// the shared bytes, and no other thread may change the private bytes.
#[inline]
pub unsafe fn to_shared(private: *const u8, shared: *mut u8, len_bytes: usize) {
    if is_few_words(shared, len_bytes) {
        // SAFETY: the caller guarantees both ranges, and we just checked the alignment.
        unsafe { words_to_shared(private, shared, 0, len_bytes) }
    } else {
        // SAFETY: `any_to_shared` has the same requirements as this function.
        unsafe { any_to_shared(private, shared, len_bytes) }
    }
}

/// Copies the bytes that `shape` selects out of the block at `base`, and stores them back to back.
///
/// # Safety
/// The requirements of [`from_shared`] must hold for each selected range, and for as many private
/// bytes as are selected.
#[inline]
pub(crate) unsafe fn gather(base: *const u8, shape: Shape<'_>, private: *mut u8) {
    // SAFETY: we pass on the caller's guarantees.
    unsafe { copy_selected::<false>(base.cast_mut(), shape, private) }
}

/// The reverse of [`gather`]. It doesn't touch the gaps between the selected bytes.
///
/// # Safety
/// The requirements of [`to_shared`] must hold for each selected range, and for as many private
/// bytes as are selected.
#[inline]
pub(crate) unsafe fn scatter(private: *const u8, base: *mut u8, shape: Shape<'_>) {
    // SAFETY: we pass on the caller's guarantees, and the private bytes are only read.
    unsafe { copy_selected::<true>(base, shape, private.cast_mut()) }
}

/// Implements [`scatter`] if `TO_SHARED` is set, and [`gather`] otherwise.
///
/// # Safety
/// The same as for that function.
#[inline]
unsafe fn copy_selected<const TO_SHARED: bool>(
    base: *mut u8,
    shape: Shape<'_>,
    mut private: *mut u8,
) {
    let range = match shape {
        Shape::Strided(range) => range,
        // SAFETY: we pass on the caller's guarantees.
        Shape::Listed(listed) => return unsafe { copy_listed::<TO_SHARED>(base, listed, private) },
    };
    for strip in range.strips() {
        let Strip { run, stride, .. } = strip;
        let offsets = (0..strip.count).map(|index| index * stride);
        // SAFETY: the strips cover exactly the selected bytes, which the caller vouches for. All
        // runs are aligned if the first one and the stride are.
        unsafe {
            let shared = base.add(range.addr as usize + strip.offset);
            let is_aligned = (shared.addr() | stride) & (run - 1) == 0;
            copy_runs::<TO_SHARED>(shared, offsets, run, is_aligned, private);
            private = private.add(strip.selected_len());
        }
    }
}

/// Implements [`copy_selected`] for a block of a sorted list.
///
/// # Safety
/// The same as for that function.
#[inline]
unsafe fn copy_listed<const TO_SHARED: bool>(
    base: *mut u8,
    listed: ListedBlock<'_>,
    mut private: *mut u8,
) {
    let run = listed.run();
    if listed.head() == 0 && matches!(run, 1 | 2 | 4 | 8) && listed.is_aligned(run) {
        // SAFETY: an aligned element never crosses the end of the block, so the runs are exactly
        // the selected bytes.
        return unsafe { copy_runs::<TO_SHARED>(base, listed.offsets(), run, true, private) };
    }
    for range in listed.ranges() {
        // SAFETY: the caller vouches for each selected range.
        unsafe {
            copy_run::<TO_SHARED>(base.add(range.start), range.len(), private);
            private = private.add(range.len());
        }
    }
}

/// Copies `run` bytes at each of the `offsets` from `shared`. A run that is one aligned array
/// element takes a single atomic access.
///
/// # Safety
/// As for [`copy_selected`]. Only set `is_aligned` if each run's address is a multiple of `run`.
#[inline]
pub(crate) unsafe fn copy_runs<const TO_SHARED: bool>(
    shared: *mut u8,
    offsets: impl Iterator<Item = usize>,
    run: usize,
    is_aligned: bool,
    private: *mut u8,
) {
    macro_rules! copy_elements {
        ($atomic:ty, $integer:ty) => {
            for (index, offset) in offsets.enumerate() {
                let element = <$atomic>::from_ptr(shared.add(offset).cast());
                let packed = private.cast::<$integer>().add(index);
                if TO_SHARED {
                    element.store(packed.read_unaligned(), Relaxed);
                } else {
                    packed.write_unaligned(element.load(Relaxed));
                }
            }
        };
    }
    // SAFETY: the caller guarantees that all runs and the private bytes are valid. We only use
    // atomics of a run's size if all runs are aligned to that size.
    unsafe {
        match run {
            1 => copy_elements!(AtomicU8, u8),
            2 if is_aligned => copy_elements!(AtomicU16, u16),
            4 if is_aligned => copy_elements!(AtomicU32, u32),
            8 if is_aligned => copy_elements!(AtomicU64, u64),
            _ => {
                for (index, offset) in offsets.enumerate() {
                    copy_run::<TO_SHARED>(shared.add(offset), run, private.add(index * run));
                }
            }
        }
    }
}

/// Calls [`to_shared`] if `TO_SHARED` is set, and [`from_shared`] otherwise.
///
/// # Safety
/// The same as for that function.
#[inline]
unsafe fn copy_run<const TO_SHARED: bool>(shared: *mut u8, len_bytes: usize, private: *mut u8) {
    // SAFETY: we pass on the caller's guarantees.
    unsafe {
        if TO_SHARED {
            to_shared(private, shared, len_bytes);
        } else {
            from_shared(shared, private, len_bytes);
        }
    }
}

/// Asks the processor to start loading the cache line at `address`, which needn't be valid.
#[inline]
pub(crate) fn prefetch(address: *const u8) {
    // SAFETY: a prefetch is only a hint. It never faults, and has no effect on the program's state.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    // SAFETY: the same.
    #[cfg(target_arch = "aarch64")]
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}

/// Copies `len_bytes` from one range of shared memory to another.
///
/// # Safety
/// Both ranges must be valid for `len_bytes`, 8-byte aligned and disjoint, and no Rust reference
/// may cover them. `len_bytes` must be a multiple of 8.
#[inline]
pub(crate) unsafe fn between_shared(from: *const u8, to: *mut u8, len_bytes: usize) {
    // SAFETY: the caller guarantees that both ranges are valid and disjoint.
    let done = unsafe { copy_wide(from, to, len_bytes) };
    for at in (done..len_bytes).step_by(8) {
        // SAFETY: `at` is a multiple of 8 below `len_bytes`, so both words are aligned and in
        // bounds.
        unsafe { word_at(to, at).store(word_at(from, at).load(Relaxed), Relaxed) }
    }
}

/// Whether the range consists of whole aligned words and is too short for the AVX loop.
#[inline]
fn is_few_words(shared: *const u8, len_bytes: usize) -> bool {
    len_bytes < WIDE_BYTES && (shared.addr() | len_bytes).is_multiple_of(8)
}

/// The general case of [`from_shared`], for any length and alignment.
///
/// # Safety
/// The same as for [`from_shared`].
#[inline(never)]
unsafe fn any_from_shared(shared: *const u8, private: *mut u8, len_bytes: usize) {
    // SAFETY: the caller guarantees both ranges, and every index is below `len_bytes`. The word
    // copies start at an 8-byte boundary of the shared range, so they are aligned.
    unsafe {
        let done = copy_wide(shared, private, len_bytes);
        let (words_start, words_end) = words_within(shared, done, len_bytes);
        for at in done..words_start {
            *private.add(at) = byte_at(shared, at).load(Relaxed);
        }
        words_from_shared(shared, private, words_start, words_end);
        for at in words_end..len_bytes {
            *private.add(at) = byte_at(shared, at).load(Relaxed);
        }
    }
}

/// The general case of [`to_shared`], for any length and alignment.
///
/// # Safety
/// The same as for [`to_shared`].
#[inline(never)]
unsafe fn any_to_shared(private: *const u8, shared: *mut u8, len_bytes: usize) {
    // SAFETY: the caller guarantees both ranges, and every index is below `len_bytes`. The word
    // copies start at an 8-byte boundary of the shared range, so they are aligned.
    unsafe {
        let done = copy_wide(private, shared, len_bytes);
        let (words_start, words_end) = words_within(shared, done, len_bytes);
        for at in done..words_start {
            byte_at(shared, at).store(*private.add(at), Relaxed);
        }
        words_to_shared(private, shared, words_start, words_end);
        for at in words_end..len_bytes {
            byte_at(shared, at).store(*private.add(at), Relaxed);
        }
    }
}

/// Shrinks the index range `start..end` of `shared` to the whole, aligned words that it contains.
#[inline]
fn words_within(shared: *const u8, start: usize, end: usize) -> (usize, usize) {
    let to_next_word = (shared.addr() + start).wrapping_neg() & 7;
    let words_start = start + to_next_word.min(end - start);
    (words_start, words_start + (end - words_start) / 8 * 8)
}

/// Copies the bytes `at..end` out of shared memory, one atomic word at a time.
///
/// # Safety
/// The requirements of [`from_shared`] must hold for `end` bytes. In addition, `shared + at` and
/// `end - at` must be multiples of 8.
#[inline]
unsafe fn words_from_shared(shared: *const u8, private: *mut u8, mut at: usize, end: usize) {
    while at < end {
        // SAFETY: the word lies below `end` and is aligned in shared memory. The private buffer may
        // be unaligned, so we use an unaligned write.
        unsafe {
            private
                .add(at)
                .cast::<u64>()
                .write_unaligned(word_at(shared, at).load(Relaxed))
        };
        at += 8;
    }
}

/// Copies the bytes `at..end` into shared memory, one atomic word at a time.
///
/// # Safety
/// The requirements of [`to_shared`] must hold for `end` bytes. In addition, `shared + at` and
/// `end - at` must be multiples of 8.
#[inline]
unsafe fn words_to_shared(private: *const u8, shared: *mut u8, mut at: usize, end: usize) {
    while at < end {
        // SAFETY: the word lies below `end` and is aligned in shared memory. The private buffer may
        // be unaligned, so we use an unaligned read.
        unsafe {
            word_at(shared, at).store(private.add(at).cast::<u64>().read_unaligned(), Relaxed)
        };
        at += 8;
    }
}

/// Views the byte at `base + at` as an atomic.
///
/// # Safety
/// The byte must stay mapped while the result is in use, and no non-atomic reference may cover it.
#[inline]
unsafe fn byte_at<'a>(base: *const u8, at: usize) -> &'a AtomicU8 {
    // SAFETY: the caller guarantees that the byte is mapped, and atomics tolerate racing accesses.
    unsafe { AtomicU8::from_ptr(base.add(at).cast_mut()) }
}

/// Views the eight bytes at `base + at` as an atomic word.
///
/// # Safety
/// The requirements of [`byte_at`] must hold for all eight bytes, and the address must be 8-byte
/// aligned.
#[inline]
pub(crate) unsafe fn word_at<'a>(base: *const u8, at: usize) -> &'a AtomicU64 {
    // SAFETY: the caller guarantees that the word is mapped and aligned, and atomics tolerate
    // racing accesses.
    unsafe { AtomicU64::from_ptr(base.add(at).cast_mut().cast()) }
}

/// Copies as many whole chunks of [`WIDE_BYTES`] as fit into `len_bytes`, and returns the number of
/// bytes copied. Copies nothing if the processor lacks AVX.
///
/// # Safety
/// `from` must be readable and `to` writable for `len_bytes`, and the ranges must not overlap.
#[cfg(target_arch = "x86_64")]
#[inline]
unsafe fn copy_wide(from: *const u8, to: *mut u8, len_bytes: usize) -> usize {
    let wide_bytes = len_bytes / WIDE_BYTES * WIDE_BYTES;
    if wide_bytes == 0 || !is_x86_feature_detected!("avx") {
        return 0;
    }
    // SAFETY: we checked that AVX is available and that `wide_bytes` is a positive multiple of
    // `WIDE_BYTES`. The caller guarantees both ranges.
    unsafe { copy_with_avx(from, to, wide_bytes) }
    wide_bytes
}

/// Copies nothing. On other architectures, the callers copy everything with atomic words.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
unsafe fn copy_wide(_from: *const u8, _to: *mut u8, _len_bytes: usize) -> usize {
    0
}

/// Copies through four 32-byte AVX registers.
///
/// # Safety
/// The requirements of [`copy_wide`] must hold. In addition, `len_bytes` must be a positive
/// multiple of [`WIDE_BYTES`], and the processor must support AVX.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx")]
unsafe fn copy_with_avx(from: *const u8, to: *mut u8, len_bytes: usize) {
    // SAFETY: the loop accesses exactly the two ranges that the caller guarantees. Assembly
    // clobbers memory by default, so the compiler moves no access across it. `vzeroupper` avoids
    // the penalty for switching back to SSE instructions.
    unsafe {
        std::arch::asm!(
            "2:",
            "vmovups {a}, [{from}]",
            "vmovups {b}, [{from} + 32]",
            "vmovups {c}, [{from} + 64]",
            "vmovups {d}, [{from} + 96]",
            "vmovups [{to}], {a}",
            "vmovups [{to} + 32], {b}",
            "vmovups [{to} + 64], {c}",
            "vmovups [{to} + 96], {d}",
            "add {from}, 128",
            "add {to}, 128",
            "sub {left}, 128",
            "jnz 2b",
            "vzeroupper",
            from = inout(reg) from => _,
            to = inout(reg) to => _,
            left = inout(reg) len_bytes => _,
            a = out(ymm_reg) _,
            b = out(ymm_reg) _,
            c = out(ymm_reg) _,
            d = out(ymm_reg) _,
            options(nostack)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every alignment, and lengths around each limit, in both directions, with guard bytes on both
    /// sides.
    #[test]
    fn copies_exactly_the_given_bytes() {
        let source: Vec<u8> = (0..1024u32).map(|i| (i * 7 + 1) as u8).collect();
        for offset in 0..16 {
            for len in (0..40).chain([
                WIDE_BYTES - 1,
                WIDE_BYTES,
                WIDE_BYTES + 1,
                WIDE_BYTES + 9,
                700,
            ]) {
                let mut out = vec![0xee; 1024];
                // SAFETY: both vectors have 1024 bytes, and `offset + len` is below that.
                unsafe { from_shared(source.as_ptr().add(offset), out.as_mut_ptr().add(3), len) };
                assert_eq!(out[3..3 + len], source[offset..offset + len]);
                assert!(
                    out[..3]
                        .iter()
                        .chain(&out[3 + len..])
                        .all(|&byte| byte == 0xee)
                );

                let mut out = vec![0xee; 1024];
                // SAFETY: as above.
                unsafe { to_shared(source.as_ptr().add(5), out.as_mut_ptr().add(offset), len) };
                assert_eq!(out[offset..offset + len], source[5..5 + len]);
                assert!(
                    out[..offset]
                        .iter()
                        .chain(&out[offset + len..])
                        .all(|&byte| byte == 0xee)
                );
            }
        }
    }
}
