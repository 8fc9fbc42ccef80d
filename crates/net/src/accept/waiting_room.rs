//! Accepted connections that have sent nothing yet. They wait here without a thread.
//!
//! Starting and ending a thread costs several times as much as a connection, and takes the cores
//! from the requests of other clients. So a peer that only connects must not cause one.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use crate::{Stream, Watch};

/// Most connections that leave in one call.
const BATCH: usize = 64;

/// An accepted connection, with its permit of type `P`.
#[derive(Debug)]
pub struct Accepted<P> {
    /// The socket.
    pub stream: Stream,
    /// Its deadline for the handshake.
    pub watch: Watch,
    /// Its place within the limits of the process. Dropped last, because a stop waits for it.
    pub permit: P,
}

/// Connections that wait for their first byte, or for their end.
pub(crate) struct WaitingRoom<P> {
    /// An epoll(7) of the connections. Without it, none can wait.
    events: Option<OwnedFd>,
    /// The connections, by their descriptors.
    waiting: HashMap<u64, Accepted<P>>,
}

impl<P> WaitingRoom<P> {
    pub(crate) fn new() -> WaitingRoom<P> {
        WaitingRoom {
            events: epoll::create(CreateFlags::CLOEXEC).ok(),
            waiting: HashMap::new(),
        }
    }

    /// A descriptor that is readable while [`WaitingRoom::take_ready`] has a connection.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.events.as_ref().map(AsFd::as_fd)
    }

    /// Adds a connection. Returns it if the kernel cannot watch it.
    pub(crate) fn enter(&mut self, accepted: Accepted<P>) -> Option<Accepted<P>> {
        let key = u64::from(accepted.stream.as_fd().as_raw_fd().cast_unsigned());
        let Some(events) = &self.events else {
            return Some(accepted);
        };
        let data = EventData::new_u64(key);
        if epoll::add(events, &accepted.stream, data, EventFlags::IN).is_err() {
            return Some(accepted);
        }
        self.waiting.insert(key, accepted);
        None
    }

    /// Removes some connections that have bytes, or have ended. Does not wait.
    pub(crate) fn take_ready(&mut self) -> Vec<Accepted<P>> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let Some(events) = &self.events else {
            return Vec::new();
        };
        let mut buffer = [MaybeUninit::uninit(); BATCH];
        // After an error the events remain for the next call.
        let Ok((ready, _)) = epoll::wait(events, &mut buffer, Some(&Timespec::default())) else {
            return Vec::new();
        };
        let ready: Vec<_> = ready
            .iter()
            .filter_map(|event| self.waiting.remove(&event.data.u64()))
            .collect();
        for accepted in &ready {
            // It fails only for a socket that was not added.
            let _ = epoll::delete(events, &accepted.stream);
        }
        ready
    }

    /// Removes all connections.
    pub(crate) fn take_all(&mut self) -> Vec<Accepted<P>> {
        self.events = None;
        self.waiting.drain().map(|(_, accepted)| accepted).collect()
    }
}
