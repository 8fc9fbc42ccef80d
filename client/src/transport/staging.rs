//! Manages the space in a *staging buffer*: shared memory through which a client passes large
//! writes to a server on the same machine.
//!
//! We copy the data into the buffer, and send only its position through the socket. That is faster
//! than sending the data, which the kernel would copy twice. The space can be reused once the
//! server has replied. See [`mcomp_shm::Staging`].

use std::collections::VecDeque;
use std::ops::Range;

use mcomp_shm::Staging;
use mcomp_wire::BLOCK_SIZE;

/// The smallest write, in bytes, that goes through the staging buffer. Smaller writes are just as
/// fast through the socket.
pub(crate) const MIN_WRITE: usize = 4 << 10;
/// A connection asks for a staging buffer once its large writes add up to this many bytes. Creating
/// a buffer takes as long as a few large writes, so it isn't worth it any earlier.
pub(crate) const OPEN_AFTER: usize = 2 << 20;

/// A ring buffer in shared memory, through which one connection passes the data of large writes to
/// a local server.
///
/// `used` holds the byte ranges that the server might still read, each with its request ID, oldest
/// first.
#[derive(Debug)]
pub(crate) struct StagingBuffer {
    buffer: Staging,
    used: VecDeque<(u64, Range<usize>)>,
}

impl StagingBuffer {
    pub(crate) fn new(buffer: Staging) -> StagingBuffer {
        StagingBuffer {
            buffer,
            used: VecDeque::new(),
        }
    }

    /// Finds free space for `len` bytes that will be written to `addr`, and returns its offset in
    /// the buffer.
    ///
    /// We choose an offset with the same alignment within a 4 KiB block as `addr`, because the CPU
    /// copies fastest between equally aligned buffers.
    pub(crate) fn find_space(&self, addr: u64, len: usize) -> Option<usize> {
        let fits = |free: Range<usize>| {
            let at = free.start + (addr as usize).wrapping_sub(free.start) % BLOCK_SIZE as usize;
            (at + len <= free.end).then_some(at)
        };
        let end = self.buffer.len_bytes();
        let Some((_, first)) = self.used.front() else {
            return fits(0..end);
        };
        let (_, last) = self.used.back().expect("the queue is not empty");
        // If the used region hasn't wrapped around the end of the ring, there is free space after
        // it and before it. Otherwise, the only free space is in the middle.
        if first.start < last.end {
            fits(last.end..end).or_else(|| fits(0..first.start))
        } else {
            fits(last.end..first.start)
        }
    }

    /// Copies the data of request `id` to the offset `at`, and marks that space as used.
    pub(crate) fn put(&mut self, id: u64, at: usize, data: &[u8]) {
        self.buffer.put(at, data);
        self.used.push_back((id, at..at + data.len()));
    }

    /// Frees the space of request `id`, if it used any, after its reply has arrived. Replies arrive
    /// in order, so we only need to look at the oldest entry.
    pub(crate) fn free(&mut self, id: u64) {
        if self.used.front().is_some_and(|(of, _)| *of == id) {
            self.used.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_in_use_never_overlap() {
        let (buffer, _file) = Staging::create(5 * BLOCK_SIZE as usize).unwrap();
        let mut staging = StagingBuffer::new(buffer);
        let mut random = fastrand::Rng::with_seed(7);
        let mut full = 0;
        for id in 0..10_000 {
            let addr = random.u64(..);
            let len = random.usize(1..3 * BLOCK_SIZE as usize);
            while staging.find_space(addr, len).is_none() {
                full += 1;
                let oldest = staging.used.front().expect("a single write fits").0;
                staging.free(oldest);
            }
            let at = staging.find_space(addr, len).expect("found above");
            assert_eq!(at as u64 % BLOCK_SIZE, addr % BLOCK_SIZE);
            assert!(
                staging
                    .used
                    .iter()
                    .all(|(_, used)| at + len <= used.start || used.end <= at),
                "{at} + {len}"
            );
            staging.put(id, at, &vec![1; len]);
        }
        assert!(full > 1000);
    }
}
