//! Receive buffers at an offset at which the kernel copies fast on all processors.
//!
//! Data from TCP mostly begins at the start of a page, and large buffers of `malloc` begin 16 bytes
//! after it. Some processors copy between these offsets several times slower. Results would then
//! depend on the processor and on the position of the client's buffer.

use std::ops::{Deref, DerefMut};

const PAGE: usize = 4096;

/// A buffer that begins in the middle of a page.
#[derive(Debug)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    front: usize,
}

impl Buffer {
    /// Allocates `len` bytes.
    pub(crate) fn new(len: usize) -> Buffer {
        let mut bytes = vec![0; len + PAGE];
        let front = (PAGE / 2).wrapping_sub(bytes.as_ptr().addr()) % PAGE;
        bytes.truncate(front + len);
        Buffer { bytes, front }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.front..]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.front..]
    }
}
