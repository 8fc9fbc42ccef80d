//! Lets a request that waits for other servers tell its client that it is still making progress.

use std::fmt;
use std::io::IoSlice;

use mcomp_net::{Stream, WriteProgress, keepalive_frame};

use crate::connections::BusyMarker;

/// The connection of the request that the calling thread is executing. No other thread may be
/// sending on it.
#[derive(Clone, Copy)]
pub(crate) struct WaitingClient<'a> {
    pub(crate) stream: &'a Stream,
    pub(crate) busy: &'a BusyMarker,
    /// Returns whether the connection's running requests would still be admitted.
    pub(crate) is_admissible: &'a dyn Fn() -> bool,
}

/// The result of [`WaitingClient::readmit_if_awaited`].
pub(crate) enum Readmission {
    /// The request can go on waiting.
    Granted,
    /// Another thread still waits for the request, which must end by its usual deadline.
    Refused,
    /// Another thread takes the request for finished, so it must be cancelled now.
    Revoked,
}

impl WaitingClient<'_> {
    /// Sends a KEEPALIVE frame without blocking, and returns whether the client is still there to
    /// receive it.
    pub(crate) fn send_keepalive(&self) -> bool {
        if !self.stream.has_room() {
            // The client is still receiving earlier replies, which also shows it that we are alive.
            return !self.stream.has_ended();
        }
        let frame = keepalive_frame();
        match self.stream.write_now(&mut [IoSlice::new(&frame)]) {
            Ok(WriteProgress::Done) => true,
            // A partial frame would corrupt the replies behind it.
            Ok(WriteProgress::Blocked { .. }) | Err(_) => {
                self.stream.shutdown();
                false
            }
        }
    }

    /// Releases any thread that waits for the running requests, such as the one that applies the
    /// metadata log, by admitting the request again as if it were new.
    pub(crate) fn readmit_if_awaited(&self) -> Readmission {
        if !self.busy.is_awaited() {
            return Readmission::Granted;
        }
        if !(self.is_admissible)() {
            return Readmission::Refused;
        }
        self.busy.end();
        self.busy.begin();
        // As in any admission, only a check after `begin` is sure to see a concurrent change.
        if !(self.is_admissible)() {
            return Readmission::Revoked;
        }
        Readmission::Granted
    }
}

impl fmt::Debug for WaitingClient<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WaitingClient").finish_non_exhaustive()
    }
}
