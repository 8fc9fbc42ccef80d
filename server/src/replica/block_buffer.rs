//! Copy-on-write buffers for the contents of a block, and a free list to recycle them.

use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use mcomp_wire::replica::BLOCK_LEN;
use parking_lot::Mutex;

/// Recycled block buffers, at most 4 MiB in total.
static FREE: FreeList<Arc<AlignedBlock>> = FreeList::new(1024);

static ZEROS: AlignedBlock = AlignedBlock([0; BLOCK_LEN]);

/// A block's bytes, aligned to a cache line because copies between aligned addresses are faster.
/// Blocks in a segment are aligned too.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[repr(align(64))]
struct AlignedBlock([u8; BLOCK_LEN]);

/// The contents of a block. Clones share the bytes until one of them is modified.
#[derive(Clone, Debug)]
pub(super) struct BlockBuffer {
    source: Source,
}

#[derive(Clone, Debug)]
enum Source {
    Own(Arc<AlignedBlock>),
    /// The contents are borrowed from a request's receive buffer, starting at this offset.
    Received(Arc<Vec<u8>>, u32),
    Zeros,
    /// There are no contents, because they were omitted or the buffer is being dropped.
    None,
}

impl BlockBuffer {
    /// Creates a buffer and initializes it with `fill`, which must overwrite every byte because
    /// recycled buffers contain old data.
    pub(super) fn new(fill: impl FnOnce(&mut [u8; BLOCK_LEN])) -> BlockBuffer {
        let mut bytes = FREE
            .take()
            .unwrap_or_else(|| Arc::new(AlignedBlock([0; BLOCK_LEN])));
        fill(
            &mut Arc::get_mut(&mut bytes)
                .expect("free memory is not shared")
                .0,
        );
        BlockBuffer {
            source: Source::Own(bytes),
        }
    }

    /// Refers to the block at offset `at` in a request's receive buffer, without copying it.
    pub(super) fn received(request: &Arc<Vec<u8>>, at: usize) -> BlockBuffer {
        assert!(
            at + BLOCK_LEN <= request.len(),
            "a block at {at} of {} bytes",
            request.len()
        );
        BlockBuffer {
            source: Source::Received(Arc::clone(request), at as u32),
        }
    }

    /// Returns a placeholder for contents that are about to be overwritten. Reading from it panics.
    pub(super) fn left_out() -> BlockBuffer {
        BlockBuffer {
            source: Source::None,
        }
    }

    pub(super) fn is_left_out(&self) -> bool {
        matches!(self.source, Source::None)
    }

    /// Returns a block of zeros, which takes no memory.
    pub(super) fn zeros() -> BlockBuffer {
        BlockBuffer {
            source: Source::Zeros,
        }
    }

    pub(super) fn is_zeros(&self) -> bool {
        matches!(self.source, Source::Zeros) || **self == ZEROS.0
    }

    pub(super) fn copied(contents: &[u8; BLOCK_LEN]) -> BlockBuffer {
        BlockBuffer::new(|bytes| bytes.copy_from_slice(contents))
    }
}

impl Deref for BlockBuffer {
    type Target = [u8; BLOCK_LEN];

    #[inline]
    fn deref(&self) -> &[u8; BLOCK_LEN] {
        match &self.source {
            Source::Own(bytes) => &bytes.0,
            Source::Received(request, at) => request[*at as usize..]
                .first_chunk()
                .expect("`received` has checked the length"),
            Source::Zeros => &ZEROS.0,
            Source::None => panic!("these contents were left out"),
        }
    }
}

impl DerefMut for BlockBuffer {
    /// Copies the contents first if they are shared, so that other clones don't see the change.
    fn deref_mut(&mut self) -> &mut [u8; BLOCK_LEN] {
        let own = if let Source::Own(bytes) = &mut self.source {
            Arc::get_mut(bytes)
        } else {
            None
        };
        if own.is_none() {
            *self = BlockBuffer::copied(self);
        }
        match &mut self.source {
            Source::Own(bytes) => &mut Arc::get_mut(bytes).expect("not shared any more").0,
            _ => unreachable!("`copied` returns owned contents"),
        }
    }
}

/// Compares the bytes, wherever they are stored.
impl PartialEq for BlockBuffer {
    fn eq(&self, other: &BlockBuffer) -> bool {
        **self == **other
    }
}

impl Eq for BlockBuffer {}

impl Hash for BlockBuffer {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl Drop for BlockBuffer {
    fn drop(&mut self) {
        if let Source::Own(bytes) = std::mem::replace(&mut self.source, Source::None) {
            FREE.put_unshared(bytes);
        }
    }
}

/// A pool of up to `max` reusable values.
///
/// A large write allocates thousands of buffers on one thread and frees them on another. That
/// pattern is slow with general-purpose allocators, because the threads contend with each other.
#[derive(Debug)]
pub(super) struct FreeList<T> {
    /// Leaf lock.
    items: Mutex<Vec<T>>,
    max: usize,
}

impl<T> FreeList<T> {
    pub(super) const fn new(max: usize) -> FreeList<T> {
        FreeList {
            items: Mutex::new(Vec::new()),
            max,
        }
    }

    /// Removes and returns the most recently added value.
    pub(super) fn take(&self) -> Option<T> {
        self.items.lock().pop()
    }

    /// Adds a value, or drops it if the pool is full.
    fn put(&self, item: T) {
        let mut items = self.items.lock();
        if items.len() < self.max {
            items.push(item);
        } else {
            drop(items);
            drop(item);
        }
    }
}

impl<T> FreeList<Arc<T>> {
    /// Adds a value if the caller is its last owner. If the last two owners race, both might see it
    /// as shared, in which case it is simply freed.
    pub(super) fn put_unshared(&self, mut shared: Arc<T>) {
        if Arc::get_mut(&mut shared).is_some() {
            self.put(shared);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_does_not_affect_other_owners() {
        let first = BlockBuffer::copied(&[1; BLOCK_LEN]);
        let mut second = first.clone();
        assert!(std::ptr::eq(&*first, &*second), "nothing was copied");
        second[0] = 2;
        assert_eq!((first[0], second[0], second[1]), (1, 2, 1));
        let at = &raw const second[0];
        second[1] = 3;
        assert_eq!(at, &raw const second[0], "an unshared buffer is not copied");
    }

    #[test]
    fn a_block_stays_in_its_request_until_a_change() {
        let request = Arc::new(
            (0..3 * BLOCK_LEN)
                .map(|at| (at / 100) as u8)
                .collect::<Vec<u8>>(),
        );
        let mut block = BlockBuffer::received(&request, 700);
        assert!(
            std::ptr::eq(block.as_slice(), &request[700..][..BLOCK_LEN]),
            "nothing was copied"
        );
        let copy = BlockBuffer::copied(&block);
        assert_eq!(block, copy);
        block[0] = 99;
        assert!(block != copy && request[700] == 7);
        assert_eq!(
            Arc::strong_count(&request),
            1,
            "the change has copied the block"
        );
    }

    #[test]
    fn reused_memory_has_one_owner() {
        std::thread::scope(|scope| {
            for byte in 1..=4 {
                scope.spawn(move || {
                    for _ in 0..2000 {
                        let kept: Vec<_> = (0..3)
                            .map(|_| BlockBuffer::copied(&[byte; BLOCK_LEN]))
                            .collect();
                        let shared = kept.clone();
                        scope.spawn(move || drop(shared));
                        assert!(kept.iter().all(|contents| **contents == [byte; BLOCK_LEN]));
                    }
                });
            }
        });
    }
}
