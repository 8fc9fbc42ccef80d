//! Receives on several connections at once, from a single thread.
//!
//! Blocking on one connection at a time is faster, but leaves the others unread for as long as a
//! frame takes. On a slow link, their servers would conclude that we have stopped reading.

use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Connection;
use crate::{SocketState, TransferDeadline};

impl Connection {
    /// Buffers whatever has arrived of the next frame, without blocking. Returns whether receiving
    /// that frame, or the connection's failure, won't have to wait.
    pub fn has_frame(&mut self) -> bool {
        self.buffer_frame(&mut 0)
    }

    /// Like [`Connection::has_frame`], and adds the number of new bytes to `received`.
    fn buffer_frame(&mut self, received: &mut u64) -> bool {
        loop {
            if self.input.skip_keepalives() {
                self.skipped_keepalive_at = Some(Instant::now());
            }
            if !self.input.needs_more() {
                break;
            }
            if self.stream.socket_state() == SocketState::Empty {
                return false;
            }
            match self.input.fill(&mut self.stream) {
                Ok(count @ 1..) => *received += count as u64,
                // The next receive finds the connection closed too, and reports that.
                Ok(0) | Err(_) => break,
            }
        }
        true
    }

    /// Receives on all `connections` until one of them [has a frame](Connection::has_frame).
    /// Returns false instead if they have all stalled for `timeout`, or if the call is cancelled.
    pub fn await_any_frame(connections: &mut [&mut Connection], timeout: Duration) -> bool {
        let Some(first) = connections.first() else {
            return false;
        };
        let cancellation = first.waits.cancellation.clone();
        let mut deadline = TransferDeadline::after(timeout);
        let mut ready: Vec<usize> = (0..connections.len()).collect();
        loop {
            let mut received = 0;
            for index in ready {
                if connections[index].buffer_frame(&mut received) {
                    return true;
                }
                if let Some(at) = connections[index].skipped_keepalive_at {
                    deadline.renew(at);
                }
            }
            if received > 0 {
                deadline.record(received, Instant::now());
            } else if cancellation.check().is_err() {
                return false;
            }
            let left = deadline.left();
            if left.is_zero() {
                return false;
            }
            ready = readable(connections, cancellation.max_wait(left));
        }
    }
}

/// Waits up to `time` for any of the sockets to have input, and returns the indices of those that
/// do.
fn readable(connections: &[&mut Connection], time: Duration) -> Vec<usize> {
    let mut events: Vec<PollFd<'_>> = connections
        .iter()
        .map(|connection| PollFd::new(&connection.stream, PollFlags::IN))
        .collect();
    // After an error such as `EINTR`, no socket counts as readable, and the caller polls again.
    let _ = poll(&mut events, Timespec::try_from(time).ok().as_ref());
    (0..events.len())
        .filter(|index| !events[*index].revents().is_empty())
        .collect()
}
