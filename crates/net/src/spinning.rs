//! Polling a socket before a read blocks.

use std::hint::spin_loop;
use std::io::{self, IoSliceMut, Read};
use std::time::{Duration, Instant};

use crate::{SocketState, Stream};

/// A socket that is polled for a while before a read blocks. Waking a thread costs far more than a
/// small request. Polling avoids that, but keeps a core busy.
#[derive(Debug)]
pub struct BusyPollSocket<'a> {
    stream: &'a mut Stream,
    spin: Duration,
}

impl<'a> BusyPollSocket<'a> {
    /// Polls for `spin`. Zero means a plain read.
    #[inline]
    pub fn new(stream: &'a mut Stream, spin: Duration) -> BusyPollSocket<'a> {
        BusyPollSocket { stream, spin }
    }

    /// Polls until the socket has bytes or has ended, or `spin` is over.
    fn poll(&self) {
        let until = Instant::now() + self.spin;
        while self.stream.socket_state() == SocketState::Nothing && Instant::now() < until {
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
