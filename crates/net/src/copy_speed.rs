//! Places large buffers where they are fast to copy into.
//!
//! On some CPUs, such as AMD's Zen 3, the kernel's and glibc's copy routines are about eight times
//! slower if the destination is 1 to 31 bytes further into its page than the source. That sounds
//! unlikely, but `malloc` produces exactly this distance, because it puts a 16-byte header in front
//! of buffers whose sizes are whole pages. Avoiding it halves the CPU time for receiving 1 MiB over
//! TLS.

use std::hint::black_box;

/// The page size, which is also the slack that a buffer needs for [`mid_page_offset`].
pub(crate) const PAGE: usize = 4 << 10;

/// Returns the first offset in `buffer` that is in the middle of a page. Receive there, because the
/// kernel usually stores incoming TCP data at the start of a page.
#[inline]
pub(crate) fn mid_page_offset(buffer: &[u8]) -> usize {
    (PAGE / 2).wrapping_sub(buffer.as_ptr().addr()) % PAGE
}

/// Returns unused allocations, which the caller should hold while rustls decrypts a large record.
///
/// rustls copies each record from its 32 KiB input buffer into a new vector, which `malloc` tends
/// to place directly behind that buffer. One of the spacers takes that place instead: the first if
/// it is a hole that an earlier record left in the heap, and otherwise the second, which also
/// shifts whatever follows it. This is only a heuristic, and affects nothing but speed.
pub(crate) fn spacers() -> [Vec<u8>; 2] {
    const RECORD_BYTES: usize = 16 << 10;
    black_box([RECORD_BYTES, 3 * RECORD_BYTES + 512].map(Vec::with_capacity))
}
