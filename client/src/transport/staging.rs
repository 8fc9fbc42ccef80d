//! Use of a staging buffer: which of its bytes belong to requests without a reply.
//!
//! A client on the server's machine copies large writes into this buffer, and the server takes them
//! from there. That is faster than a socket, through which the kernel copies them twice. See
//! [`mcomp_shm::Staging`].

use std::collections::VecDeque;
use std::ops::Range;

use mcomp_shm::Staging;
use mcomp_wire::BLOCK_SIZE;

/// Smallest write that uses the buffer, in bytes. Smaller ones are as fast through the socket.
pub(crate) const MIN_WRITE: usize = 4 << 10;
/// Bytes of large writes after which a connection gets a buffer. Creating one takes as long as a
/// few large writes.
pub(crate) const OPEN_AFTER: usize = 2 << 20;

/// Staging buffer of one connection.
///
/// `used` holds the ranges that the server may still read, with their request ids, in the order of
/// the requests.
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

    /// Free position for `len` bytes that will be written to `addr`, if there is one.
    ///
    /// Position and address have the same offset in a block, because the processor copies such
    /// bytes fastest.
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
        // The buffer is a ring: used ranges wrap around.
        if first.start < last.end {
            fits(last.end..end).or_else(|| fits(0..first.start))
        } else {
            fits(last.end..first.start)
        }
    }

    /// Copies the data of request `id` to `at`.
    pub(crate) fn put(&mut self, id: u64, at: usize, data: &[u8]) {
        self.buffer.put(at, data);
        self.used.push_back((id, at..at + data.len()));
    }

    /// Frees the bytes of request `id`, whose reply has arrived.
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
