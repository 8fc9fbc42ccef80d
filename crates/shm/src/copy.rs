//! Copies between private memory and memory that other processes may change meanwhile.
//!
//! Such a copy may contain any mix of old and new bytes. The protocol of the blocks discards mixed
//! copies. Rust has no copy that may race, and an ordinary one would be undefined behaviour. So
//! bytes are copied with relaxed atomic words, or with inline assembly that uses registers of 32
//! bytes.
//!
//! Inline assembly is outside the memory model, which is the weak point of this crate. It relies on
//! the documented behaviour of the compiler: assembly is like a call of unknown code, and that code
//! could be relaxed atomic byte copies. The fences that order a copy are in the callers.
//!
//! With the wide registers a read of 4 KiB takes 130 ns, with atomic words 350 ns.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};

/// Bytes that one step of the wide copy moves. Shorter copies use words.
const WIDE_BYTES: usize = 128;

/// Copies `len_bytes` out of shared memory.
///
/// # Safety
/// `shared` is readable and `private` writable for `len_bytes`. No Rust reference covers the shared
/// bytes, and no other thread uses the private ones.
#[inline]
pub unsafe fn from_shared(shared: *const u8, private: *mut u8, len_bytes: usize) {
    // Most small copies are a few whole words. A separate function for all others makes reads of 8
    // bytes 20 % faster.
    if is_few_words(shared, len_bytes) {
        // SAFETY: the caller's promise.
        unsafe { words_from_shared(shared, private, 0, len_bytes) }
    } else {
        // SAFETY: the caller's promise.
        unsafe { any_from_shared(shared, private, len_bytes) }
    }
}

/// Copies `len_bytes` into shared memory.
///
/// # Safety
/// `private` is readable and `shared` writable for `len_bytes`. No Rust reference covers the shared
/// bytes, and no other thread changes the private ones.
#[inline]
pub unsafe fn to_shared(private: *const u8, shared: *mut u8, len_bytes: usize) {
    if is_few_words(shared, len_bytes) {
        // SAFETY: the caller's promise.
        unsafe { words_to_shared(private, shared, 0, len_bytes) }
    } else {
        // SAFETY: the caller's promise.
        unsafe { any_to_shared(private, shared, len_bytes) }
    }
}

/// Copies from shared memory to shared memory.
///
/// # Safety
/// Both are valid for `len_bytes`, which is a multiple of 8, aligned to 8, and do not overlap. No
/// Rust reference covers them.
#[inline]
pub(crate) unsafe fn between_shared(from: *const u8, to: *mut u8, len_bytes: usize) {
    // SAFETY: the caller's promise.
    let done = unsafe { copy_wide(from, to, len_bytes) };
    for at in (done..len_bytes).step_by(8) {
        // SAFETY: the word lies below `len_bytes`, and is aligned.
        unsafe { word_at(to, at).store(word_at(from, at).load(Relaxed), Relaxed) }
    }
}

/// Whether these are only aligned words, and fewer than the wide copy needs.
#[inline]
fn is_few_words(shared: *const u8, len_bytes: usize) -> bool {
    len_bytes < WIDE_BYTES && (shared.addr() | len_bytes).is_multiple_of(8)
}

/// # Safety
/// As [`from_shared`].
#[inline(never)]
unsafe fn any_from_shared(shared: *const u8, private: *mut u8, len_bytes: usize) {
    // SAFETY: the caller's promise, for the first bytes and for the rest. Words begin at the first
    // multiple of 8 of the shared side, and every index is below `len_bytes`.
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

/// # Safety
/// As [`to_shared`].
#[inline(never)]
unsafe fn any_to_shared(private: *const u8, shared: *mut u8, len_bytes: usize) {
    // SAFETY: as in `any_from_shared`.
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

/// Start and end of the aligned words of `shared` between the indices `start` and `end`.
#[inline]
fn words_within(shared: *const u8, start: usize, end: usize) -> (usize, usize) {
    let to_next_word = (shared.addr() + start).wrapping_neg() & 7;
    let words_start = start + to_next_word.min(end - start);
    (words_start, words_start + (end - words_start) / 8 * 8)
}

/// Copies the words from index `at` to `end`.
///
/// # Safety
/// As [`from_shared`], for `end` bytes; `shared + at` and `end - at` are multiples of 8.
#[inline]
unsafe fn words_from_shared(shared: *const u8, private: *mut u8, mut at: usize, end: usize) {
    while at < end {
        // SAFETY: the word lies below `end` and is aligned on the shared side; the private side may
        // be unaligned.
        unsafe {
            private
                .add(at)
                .cast::<u64>()
                .write_unaligned(word_at(shared, at).load(Relaxed))
        };
        at += 8;
    }
}

/// # Safety
/// As [`words_from_shared`], for [`to_shared`].
#[inline]
unsafe fn words_to_shared(private: *const u8, shared: *mut u8, mut at: usize, end: usize) {
    while at < end {
        // SAFETY: as in `words_from_shared`.
        unsafe {
            word_at(shared, at).store(private.add(at).cast::<u64>().read_unaligned(), Relaxed)
        };
        at += 8;
    }
}

/// The atomic byte at `base + at`.
///
/// # Safety
/// The byte is mapped while the result is used, and no Rust reference covers it.
#[inline]
unsafe fn byte_at<'a>(base: *const u8, at: usize) -> &'a AtomicU8 {
    // SAFETY: the caller's promise; an atomic allows any number of racing accesses.
    unsafe { AtomicU8::from_ptr(base.add(at).cast_mut()) }
}

/// The atomic word at `base + at`.
///
/// # Safety
/// As [`byte_at`], for eight bytes at a multiple of 8.
#[inline]
pub(crate) unsafe fn word_at<'a>(base: *const u8, at: usize) -> &'a AtomicU64 {
    // SAFETY: the caller's promise; an atomic allows any number of racing accesses.
    unsafe { AtomicU64::from_ptr(base.add(at).cast_mut().cast()) }
}

/// Copies as many steps of [`WIDE_BYTES`] as fit, and returns how many bytes these are. Without AVX
/// it copies nothing.
///
/// # Safety
/// `from` is readable and `to` writable for `len_bytes`, and they do not overlap.
#[cfg(target_arch = "x86_64")]
#[inline]
unsafe fn copy_wide(from: *const u8, to: *mut u8, len_bytes: usize) -> usize {
    let wide_bytes = len_bytes / WIDE_BYTES * WIDE_BYTES;
    if wide_bytes == 0 || !is_x86_feature_detected!("avx") {
        return 0;
    }
    // SAFETY: the processor has AVX; the rest is the caller's promise.
    unsafe { copy_with_avx(from, to, wide_bytes) }
    wide_bytes
}

/// Copies nothing: other processors use words.
#[cfg(not(target_arch = "x86_64"))]
#[inline]
unsafe fn copy_wide(_from: *const u8, _to: *mut u8, _len_bytes: usize) -> usize {
    0
}

/// Copies with four registers of 32 bytes.
///
/// # Safety
/// As [`copy_wide`], for a `len_bytes` above 0 that is a multiple of [`WIDE_BYTES`], on a processor
/// with AVX.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx")]
unsafe fn copy_with_avx(from: *const u8, to: *mut u8, len_bytes: usize) {
    // SAFETY: the loop reads and writes exactly the ranges of the caller's promise. The assembly
    // clobbers memory by default, so the compiler moves no access across it. `vzeroupper` prevents
    // slow transitions to older instructions.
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
