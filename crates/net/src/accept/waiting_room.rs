//! Parks accepted connections in an epoll set until they can have a thread.
//!
//! Creating and destroying a thread costs several times as much as accepting a connection, and
//! takes CPU time away from other clients' requests. A peer that merely connects must therefore not
//! cause us to start a thread, so a connection is *silent* here until its first byte arrives. If it
//! can't get a [`HandshakeSlot`] then, it is *queued*. Each origin has its own queue, and the
//! queues take turns, so that a flood doesn't delay other origins.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::io::ioctl_fionread;

use crate::{HandshakeSlot, HandshakeSlots, PeerOrigin, Stream, Watch};

/// Maximum number of connections that one call to [`WaitingRoom::take_ready`] returns.
const BATCH: usize = 64;

/// How many bytes a queued connection can send. A client sends far fewer before it waits for our
/// reply, whereas a stranger could fill each socket's buffer, which counts as our memory.
const MAX_UNREAD_BYTES: u64 = 4096;

/// How long an origin without any slot waits before another origin's handshake is evicted for it.
/// A burst of real clients frees slots much sooner, so they don't evict each other.
const EVICTION_DELAY: Duration = Duration::from_millis(250);

/// An accepted connection that has passed the connection limits. `P` is the type of its permit.
#[derive(Debug)]
pub struct Accepted<P> {
    /// The connected socket.
    pub stream: Stream,
    /// Where the connection comes from.
    pub origin: PeerOrigin,
    /// The connection's registration with the watchdog, which enforces the handshake timeout.
    pub watch: Watch,
    /// Counts the connection toward the process's limits. This field is dropped last, because
    /// shutdown treats the connection as closed once its permit has been released.
    pub permit: P,
}

/// Why a connection leaves the waiting room without a slot.
pub(crate) enum Departure {
    /// It was silent, and has become readable or has closed.
    Woken,
    /// It was queued, and has been reset or shut down.
    HungUp,
    /// It has sent urgent data, or it was queued and has sent more than [`MAX_UNREAD_BYTES`].
    Overfull,
}

/// The connections of one listener that have no thread.
pub(crate) struct WaitingRoom<P> {
    /// The epoll(7) instance that monitors the waiting connections. If this is `None`, connections
    /// can't wait here.
    events: Option<OwnedFd>,
    /// The silent and queued connections, by ticket. Tickets increase in the order of arrival.
    waiting: HashMap<u64, Accepted<P>>,
    last_ticket: u64,
    /// The tickets of each origin's queued connections. No set is empty.
    queues: HashMap<PeerOrigin, BTreeSet<u64>>,
    /// The origins in `queues`, in the order of their turns, and since when each has been waiting
    /// for its turn.
    turns: VecDeque<(PeerOrigin, Instant)>,
}

impl<P> WaitingRoom<P> {
    pub(crate) fn new() -> WaitingRoom<P> {
        WaitingRoom {
            events: epoll::create(CreateFlags::CLOEXEC).ok(),
            waiting: HashMap::new(),
            last_ticket: 0,
            queues: HashMap::new(),
            turns: VecDeque::new(),
        }
    }

    /// Returns a file descriptor that is readable whenever [`WaitingRoom::take_ready`] has work.
    pub(crate) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        self.events.as_ref().map(AsFd::as_fd)
    }

    /// Whether any connection is waiting for a slot.
    pub(crate) fn has_queued(&self) -> bool {
        !self.turns.is_empty()
    }

    /// Adds a silent connection, or hands it back if it can't be registered with epoll.
    pub(crate) fn enter(&mut self, accepted: Accepted<P>) -> Option<Accepted<P>> {
        let Some(events) = &self.events else {
            return Some(accepted);
        };
        self.last_ticket += 1;
        let data = EventData::new_u64(self.last_ticket);
        // The events are edge-triggered, because a queued connection stays readable.
        let flags = EventFlags::IN | EventFlags::PRI | EventFlags::ET;
        if epoll::add(events, &accepted.stream, data, flags).is_err() {
            return Some(accepted);
        }
        self.waiting.insert(self.last_ticket, accepted);
        None
    }

    /// Like [`WaitingRoom::enter`], but adds the connection to the end of its origin's queue.
    pub(crate) fn enqueue(&mut self, accepted: Accepted<P>) -> Option<Accepted<P>> {
        let origin = accepted.origin;
        if let Some(unwatched) = self.enter(accepted) {
            return Some(unwatched);
        }
        let queue = self.queues.entry(origin).or_default();
        if queue.is_empty() {
            self.turns.push_back((origin, Instant::now()));
        }
        queue.insert(self.last_ticket);
        None
    }

    /// Removes and returns a batch of connections that have a reason to leave. Never blocks.
    pub(crate) fn take_ready(&mut self) -> Vec<(Accepted<P>, Departure)> {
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
        let mut leaving = Vec::new();
        for event in ready {
            let ticket = event.data.u64();
            if let Some(departure) = self.departure(ticket, event.flags)
                && let Some(accepted) = self.remove(ticket)
            {
                leaving.push((accepted, departure));
            }
        }
        leaving
    }

    /// Removes and returns the next queued connection that can get a slot.
    pub(crate) fn take_turn(
        &mut self,
        slots: &HandshakeSlots,
    ) -> Option<(Accepted<P>, HandshakeSlot)> {
        for index in 0..self.turns.len() {
            let (origin, since) = self.turns[index];
            let ticket = *self.queues.get(&origin)?.first()?;
            if let Some(slot) = slots.take(origin, &self.waiting.get(&ticket)?.stream) {
                self.turns.remove(index);
                self.turns.push_back((origin, Instant::now()));
                return Some((self.remove(ticket)?, slot));
            }
            // An origin without a slot is refused only if none is free, so we can stop looking.
            if !slots.is_held_by(origin) {
                if since.elapsed() >= EVICTION_DELAY {
                    slots.evict();
                }
                break;
            }
        }
        None
    }

    /// Removes and returns all connections. No connection can wait here afterwards.
    pub(crate) fn take_all(&mut self) -> Vec<Accepted<P>> {
        self.events = None;
        self.queues.clear();
        self.turns.clear();
        self.waiting.drain().map(|(_, accepted)| accepted).collect()
    }

    /// Returns why an epoll event makes a connection leave, or `None` if it keeps waiting.
    fn departure(&self, ticket: u64, flags: EventFlags) -> Option<Departure> {
        let accepted = self.waiting.get(&ticket)?;
        let queue = self.queues.get(&accepted.origin);
        // No client of ours sends urgent data. It would wake us again and again with nothing to
        // read, and FIONREAD doesn't count the bytes behind it.
        if flags.contains(EventFlags::PRI) {
            Some(Departure::Overfull)
        } else if !queue.is_some_and(|queue| queue.contains(&ticket)) {
            Some(Departure::Woken)
        } else if flags.intersects(EventFlags::HUP | EventFlags::ERR) {
            Some(Departure::HungUp)
        } else if ioctl_fionread(&accepted.stream).is_ok_and(|unread| unread > MAX_UNREAD_BYTES) {
            Some(Departure::Overfull)
        } else {
            None
        }
    }

    fn remove(&mut self, ticket: u64) -> Option<Accepted<P>> {
        let accepted = self.waiting.remove(&ticket)?;
        if let Some(events) = &self.events {
            // This can fail only for a socket that was never registered.
            let _ = epoll::delete(events, &accepted.stream);
        }
        if let Some(queue) = self.queues.get_mut(&accepted.origin) {
            queue.remove(&ticket);
            if queue.is_empty() {
                self.queues.remove(&accepted.origin);
                let mut origins = self.turns.iter().map(|(origin, _)| *origin);
                if let Some(index) = origins.position(|origin| origin == accepted.origin) {
                    self.turns.remove(index);
                }
            }
        }
        Some(accepted)
    }
}
