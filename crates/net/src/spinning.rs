//! Busy-polls a socket before a blocking read, to reduce latency.

use std::hint::spin_loop;
use std::io::{self, IoSliceMut, Read};
use std::time::{Duration, Instant};

use crate::{SocketState, Stream};

/// A reader that busy-polls a socket for a while before blocking. Waking a blocked thread takes far
/// longer than handling a small request. Polling avoids that delay, at the cost of keeping a core
/// busy.
#[derive(Debug)]
pub struct BusyPollSocket<'a> {
    stream: &'a mut Stream,
    spin: Duration,
}

impl<'a> BusyPollSocket<'a> {
    /// Creates a reader that polls for up to `spin` before each read. Zero disables polling.
    #[inline]
    pub fn new(stream: &'a mut Stream, spin: Duration) -> BusyPollSocket<'a> {
        BusyPollSocket { stream, spin }
    }

    /// Spins until the socket is readable or closed, or until `spin` has elapsed.
    fn poll(&mut self) {
        let until = Instant::now() + self.spin;
        while self.stream.socket_state() == SocketState::Empty && Instant::now() < until {
            spin_loop();
        }
    }
}

impl Read for BusyPollSocket<'_> {
    #[inline]
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !self.spin.is_zero() {
            self.poll();
        }
        self.stream.read(buffer)
    }

    fn read_vectored(&mut self, buffers: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        if !self.spin.is_zero() {
            self.poll();
        }
        self.stream.read_vectored(buffers)
    }
}
