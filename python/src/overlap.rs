//! Buffers that are memory of the cluster themselves, because they lie in a mapping.
//!
//! A call copies in parts and in any order. If its buffer maps bytes that the call also addresses, a part would overwrite the
//! source of a later part. Such a call uses a private copy, as NumPy does.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The mappings of this process by their pointers: the address in the cluster, and the length.
///
/// A leaf lock. It is held only under the interpreter lock, so a fork never inherits it.
static MAPPED: Mutex<BTreeMap<usize, (u64, usize)>> = Mutex::new(BTreeMap::new());

/// Entry of a mapping in the table. It is dropped before the memory is unmapped.
pub(crate) struct MappedRange(usize);

impl MappedRange {
    /// Records that the `len` bytes at `pointer` are those at `addr` in a cluster.
    pub(crate) fn new(pointer: usize, addr: u64, len: usize) -> MappedRange {
        mapped().insert(pointer, (addr, len));
        MappedRange(pointer)
    }
}

impl Drop for MappedRange {
    fn drop(&mut self) {
        mapped().remove(&self.0);
    }
}

/// Whether `buffer` maps any of the `buffer.len()` bytes at `addr`. A mapping of another cluster costs a needless copy.
pub(crate) fn overlaps(buffer: &[u8], addr: u64) -> bool {
    let pointer = buffer.as_ptr().addr();
    let Some((&start, &(mapped_addr, len))) = mapped().range(..=pointer).next_back() else { return false };
    let offset = pointer - start;
    offset < len && addr.abs_diff(mapped_addr + offset as u64) < buffer.len() as u64
}

fn mapped() -> MutexGuard<'static, BTreeMap<usize, (u64, usize)>> {
    MAPPED.lock().unwrap_or_else(PoisonError::into_inner)
}
