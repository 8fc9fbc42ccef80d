//! Parks accepted connections in an epoll set until they send their first byte.
//!
//! Creating and destroying a thread costs several times as much as accepting a connection, and
//! takes CPU time away from other clients' requests. A peer that merely connects must therefore not
//! cause us to start a thread.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};

use crate::{Stream, Watch};

/// Maximum number of connections that one call to [`WaitingRoom::take_ready`] returns.
const BATCH: usize = 64;

/// An accepted connection that has passed the connection limits. `P` is the type of its permit.
#[derive(Debug)]
pub struct Accepted<P> {
    /// The connected socket.
    pub stream: Stream,
    /// The connection's registration with the watchdog, which enforces the handshake timeout.
    pub watch: Watch,
    /// Counts the connection toward the process's limits. This field is dropped last, because
    /// shutdown treats the connection as closed once its permit has been released.
    pub permit: P,
}

/// Connections that have neither sent a byte nor closed yet.
pub(crate) struct WaitingRoom<P> {
    /// The epoll(7) instance that monitors the waiting connections. If this is `None`, connections
    /// can't wait here and are given a thread immediately.
    events: Option<OwnedFd>,
    /// The waiting connections, keyed by file descriptor.
    waiting: HashMap<u64, Accepted<P>>,
}

impl<P> WaitingRoom<P> {
    pub(crate) fn new() -> WaitingRoom<P> {
        WaitingRoom {
            events: epoll::create(CreateFlags::CLOEXEC).ok(),
            waiting: HashMap::new(),
        }
    }

    /// Returns a file descriptor that is readable whenever [`WaitingRoom::take_ready`] would return
    /// a connection.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.events.as_ref().map(AsFd::as_fd)
    }

    /// Adds a connection, or hands it back if it can't be registered with epoll.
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

    /// Removes and returns a batch of connections that have become readable or have closed. Never
    /// blocks.
    pub(crate) fn take_ready(&mut self) -> Vec<Accepted<P>> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let Some(events) = &self.events else {
            return Vec::new();
        };
        let mut buffer = [MaybeUninit::uninit(); BATCH];
        // If this fails, the events stay pending and the next call picks them up.
        let Ok((ready, _)) = epoll::wait(events, &mut buffer, Some(&Timespec::default())) else {
            return Vec::new();
        };
        let ready: Vec<_> = ready
            .iter()
            .filter_map(|event| self.waiting.remove(&event.data.u64()))
            .collect();
        for accepted in &ready {
            // This can fail only for a socket that was never registered.
            let _ = epoll::delete(events, &accepted.stream);
        }
        ready
    }

    /// Removes and returns all connections. No connection can wait here afterwards.
    pub(crate) fn take_all(&mut self) -> Vec<Accepted<P>> {
        self.events = None;
        self.waiting.drain().map(|(_, accepted)| accepted).collect()
    }
}
