//! The accept loop of servers and snapshot processes. A [`ConnectionHandler`] decides whether each
//! connection is admitted, and provides the thread that serves it.
//!
//! - A rejected peer receives a BUSY reply that names the exhausted resource, and is disconnected.
//! - The loop survives running out of file descriptors, threads or memory, and never spins.
//!   Established connections are unaffected.
//! - A connection doesn't get a thread until it has sent its first byte, and has been given one
//!   of the [`HandshakeSlots`].
//! - A flood of connections that send nothing is handled in batches, because every wakeup of this
//!   thread can delay another client's request.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use mcomp_wire::Status;
use rustix::io::Errno;

use crate::accept::waiting_room::{Accepted, Departure, WaitingRoom};
use crate::{
    AcceptError, HandshakeSlot, HandshakeSlots, Listener, PeerOrigin, SocketState, Stream,
};

/// Number of rejected sockets that we keep open so that their peers can read the rejection. Closing
/// a socket that has unread input resets the connection, which can discard our reply.
const LINGERING: usize = 64;

/// How long the accept loop backs off when the kernel is out of memory, or when we can't even open
/// the spare file descriptor.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);

/// If two connections are rejected or closed unused within this interval, we assume a flood. Once
/// the loop runs out of work, it then sleeps for the same interval, to let a batch accumulate.
const FLOOD_PAUSE: Duration = Duration::from_millis(10);

/// How often we look for free slots while connections are queued. A thread that releases its slot
/// doesn't wake us, so we start the next handshakes in batches.
const QUEUE_INTERVAL: Duration = Duration::from_millis(2);

/// The callbacks through which the [`accept`] loop hands new connections to its process.
pub trait ConnectionHandler {
    /// A guard that counts the connection toward the process's limits until it is dropped.
    type Permit;

    /// Checks a new connection against the connection limits, and starts its handshake timeout.
    fn admit(
        &self,
        stream: Stream,
        origin: PeerOrigin,
    ) -> Result<Accepted<Self::Permit>, AcceptError>;

    /// Starts serving the connection on its own thread. On error, the loop rejects the connection.
    fn serve(
        &self,
        accepted: Accepted<Self::Permit>,
        slot: HandshakeSlot,
    ) -> Result<(), AcceptError>;

    /// Records a rejected connection in the metrics, and returns the error message to send to the
    /// peer.
    fn rejected(&self, why: &AcceptError) -> String;

    /// Records that a connection's handshake timeout expired before it had a thread.
    fn timed_out(&self);

    /// Sleeps for `duration`, but wakes early if the process shuts down.
    fn pause(&self, duration: Duration);
}

/// Accepts connections until the listener is closed.
pub fn accept(listener: &Listener, handler: &impl ConnectionHandler, slots: HandshakeSlots) {
    let mut acceptor = Acceptor::new(handler, slots);
    while !listener.is_closed() {
        acceptor.wait(listener);
        acceptor.step(listener);
    }
    // The listener is closed, but these peers have already connected and their handshakes may be in
    // flight. Serve them instead of dropping them.
    for accepted in acceptor.room.take_all() {
        acceptor.serve_or_reject(accepted);
    }
}

struct Acceptor<'a, H: ConnectionHandler> {
    handler: &'a H,
    slots: HandshakeSlots,
    /// A file descriptor held in reserve. When the process runs out of descriptors, we close this
    /// one so that we can still accept a connection and tell the peer why it is rejected.
    spare: Option<File>,
    /// Recently rejected sockets, oldest first. They stay open so that their peers can read our
    /// reply.
    lingering: VecDeque<Stream>,
    room: WaitingRoom<H::Permit>,
    /// When we last rejected a connection, or saw one close without sending anything.
    unused_at: Option<Instant>,
    is_flooded: bool,
}

impl<'a, H: ConnectionHandler> Acceptor<'a, H> {
    fn new(handler: &'a H, slots: HandshakeSlots) -> Acceptor<'a, H> {
        Acceptor {
            handler,
            slots,
            spare: spare(),
            lingering: VecDeque::new(),
            room: WaitingRoom::new(),
            unused_at: None,
            is_flooded: false,
        }
    }

    /// Blocks until there is work. During a flood, we pause before blocking, so that the next
    /// wakeup handles a whole batch of connections.
    fn wait(&mut self, listener: &Listener) {
        if self.is_flooded {
            if listener.wait(self.room.descriptor(), Some(Duration::ZERO)) {
                return;
            }
            self.is_flooded = false;
            self.handler.pause(FLOOD_PAUSE);
        }
        let timeout = self.room.has_queued().then_some(QUEUE_INTERVAL);
        listener.wait(self.room.descriptor(), timeout);
    }

    /// Handles the waiting connections that can move on, and then accepts one new connection. In
    /// this order, the new connection can use a permit that a closed one has released.
    fn step(&mut self, listener: &Listener) {
        for (accepted, departure) in self.room.take_ready() {
            match departure {
                Departure::Woken => self.advance(accepted),
                Departure::HungUp => self.note_closed(&accepted),
                Departure::Overfull => self.reject_without_slot(&accepted),
            }
        }
        while let Some((accepted, slot)) = self.room.take_turn(&self.slots) {
            self.serve(accepted, slot);
        }
        match try_accept(listener) {
            Ok(stream) => self.admit(stream),
            Err(error) if !listener.is_closed() => self.failed(listener, &error),
            Err(_) => {}
        }
    }

    fn admit(&mut self, mut stream: Stream) {
        // This fails if the peer has already disconnected, so there is nobody to reply to.
        let Ok(origin) = stream.identify_peer() else {
            return self.note_unused();
        };
        let socket = stream.handle();
        match self.handler.admit(stream, origin) {
            Ok(accepted) => self.advance(accepted),
            Err(why) => self.reject(socket, &why),
        }
    }

    /// Gives a connection a thread if it has sent data and can get a slot, drops it if it has
    /// closed, and otherwise parks it in the waiting room.
    fn advance(&mut self, mut accepted: Accepted<H::Permit>) {
        match accepted.stream.socket_state() {
            SocketState::Empty => {
                if let Some(unwatched) = self.room.enter(accepted) {
                    self.serve_or_reject(unwatched);
                }
            }
            SocketState::Readable => {
                if !self.room.has_queued()
                    && let Some(slot) = self.slots.take(accepted.origin, &accepted.stream)
                {
                    self.serve(accepted, slot);
                } else if let Some(unwatched) = self.room.enqueue(accepted) {
                    self.serve_or_reject(unwatched);
                }
            }
            SocketState::Closed => self.note_closed(&accepted),
        }
    }

    fn serve(&mut self, accepted: Accepted<H::Permit>, slot: HandshakeSlot) {
        let socket = accepted.stream.handle();
        if let Err(why) = self.handler.serve(accepted, slot) {
            self.reject(socket, &why);
        }
    }

    /// Handles a connection that can't wait in the waiting room.
    fn serve_or_reject(&mut self, accepted: Accepted<H::Permit>) {
        match self.slots.take(accepted.origin, &accepted.stream) {
            Some(slot) => self.serve(accepted, slot),
            None => self.reject_without_slot(&accepted),
        }
    }

    fn reject_without_slot(&mut self, accepted: &Accepted<H::Permit>) {
        let why = AcceptError::FailedHandshakes {
            origin: accepted.origin,
        };
        self.reject(accepted.stream.handle(), &why);
    }

    /// Records a connection that has closed before it had a thread.
    fn note_closed(&mut self, accepted: &Accepted<H::Permit>) {
        if accepted.watch.overdue().is_some() {
            self.handler.timed_out();
        } else {
            self.note_unused();
        }
    }

    /// Records a connection that was rejected or closed without sending anything. Two of these in
    /// quick succession indicate a flood.
    fn note_unused(&mut self) {
        let previous = self.unused_at.replace(Instant::now());
        if previous.is_some_and(|previous| previous.elapsed() < FLOOD_PAUSE) {
            self.is_flooded = true;
        }
    }

    fn failed(&mut self, listener: &Listener, error: &io::Error) {
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE) => self.accept_without_descriptors(listener),
            // Nothing to accept this time, for example because the peer disconnected while it was
            // queued. The next iteration can try again immediately.
            Some(Errno::CONNABORTED | Errno::PROTO | Errno::INTR | Errno::AGAIN) => {}
            // The kernel is short of memory, or this is some other error that might persist. Back
            // off instead of spinning or exiting.
            _ => {
                tracing::debug!(%error, "accept failed");
                self.handler.pause(EXHAUSTED_PAUSE);
            }
        }
    }

    /// Handles running out of file descriptors. We close the recently rejected sockets and the
    /// spare descriptor, which lets us accept one connection. If we can then reopen the spare, the
    /// shortage is over and the connection is admitted normally. Otherwise, we reject it with an
    /// explanation.
    fn accept_without_descriptors(&mut self, listener: &Listener) {
        self.lingering.clear();
        if self.spare.take().is_some()
            && let Ok(stream) = try_accept(listener)
        {
            self.spare = spare();
            match self.spare {
                Some(_) => self.admit(stream),
                None => self.reject(stream.handle(), &AcceptError::OpenFiles),
            }
            // The socket that we just rejected occupies the last file descriptor. Close it now, so
            // that we can reopen the spare.
            if self.spare.is_none() {
                self.lingering.clear();
            }
        }
        if self.spare.is_none() {
            self.spare = spare();
        }
        if self.spare.is_none() {
            self.handler.pause(EXHAUSTED_PAUSE);
        }
    }

    /// Sends the peer a BUSY reply that explains the rejection. The frame is neither encrypted nor
    /// authenticated, because waiting for a handshake would block the accept loop.
    fn reject(&mut self, mut socket: Stream, why: &AcceptError) {
        self.note_unused();
        let message = self.handler.rejected(why);
        // This fails only if the peer has already disconnected.
        let _ = socket.reject_in_plaintext(Status::Busy, &message);
        socket.finish_writing();
        self.lingering.push_back(socket);
        if self.lingering.len() > LINGERING {
            self.lingering.pop_front();
        }
    }
}

fn try_accept(listener: &Listener) -> io::Result<Stream> {
    listener.stream_of(listener.try_accept_socket()?)
}

fn spare() -> Option<File> {
    File::open("/dev/null").ok()
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU32, Ordering};

    use mcomp_test_support::wait::TIMEOUT;
    use mcomp_wire::Kind;

    use super::*;
    use crate::{Endpoint, Phase, ReceiveBuffer, Watchdog, WatchdogLimits};

    /// Admits connections with the given results, the last one first.
    struct Scripted {
        results: Mutex<Vec<Result<(), AcceptError>>>,
        served: Mutex<Vec<Stream>>,
        pauses: AtomicU32,
        watchdog: Watchdog,
    }

    impl Default for Scripted {
        fn default() -> Scripted {
            let never = Duration::MAX;
            let limits = WatchdogLimits {
                handshake: never,
                frame: never,
                write: never,
                request: never,
            };
            let (results, served, pauses) = Default::default();
            Scripted {
                results,
                served,
                pauses,
                watchdog: Watchdog::start(limits).unwrap(),
            }
        }
    }

    impl ConnectionHandler for Scripted {
        type Permit = ();

        fn admit(&self, stream: Stream, origin: PeerOrigin) -> Result<Accepted<()>, AcceptError> {
            self.results.lock().unwrap().pop().unwrap_or(Ok(()))?;
            Ok(Accepted {
                watch: self.watchdog.watch(&stream, origin, Phase::Handshake),
                stream,
                origin,
                permit: (),
            })
        }

        fn serve(&self, accepted: Accepted<()>, _: HandshakeSlot) -> Result<(), AcceptError> {
            self.served.lock().unwrap().push(accepted.stream);
            Ok(())
        }

        fn rejected(&self, why: &AcceptError) -> String {
            why.to_string()
        }

        fn timed_out(&self) {}

        fn pause(&self, _: Duration) {
            self.pauses.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn listener() -> (Listener, Endpoint) {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let endpoint = Endpoint::Unix(format!(
            "mcomp-net-acceptor.{}.{number}",
            std::process::id()
        ));
        (Listener::bind(&endpoint).unwrap(), endpoint)
    }

    fn connect(endpoint: &Endpoint) -> Stream {
        let stream = Stream::connect(endpoint, TIMEOUT).unwrap();
        stream.set_timeout(Some(TIMEOUT)).unwrap();
        stream
    }

    /// Reads the only frame that is sent before the connection closes, and returns its message.
    fn reason(stream: &mut Stream) -> String {
        let mut input = ReceiveBuffer::new(512);
        let frame = loop {
            match input.take().unwrap() {
                Some(frame) => break frame,
                None => assert_ne!(input.fill(stream).unwrap(), 0, "closed without a reason"),
            }
        };
        assert_eq!(
            (frame.header.kind, frame.header.status),
            (Kind::Hello as u8, Status::Busy as u16)
        );
        let message = String::from_utf8(input.body(&frame).to_vec()).unwrap();
        assert_eq!(
            input.fill(stream).unwrap(),
            0,
            "the stream ends after the frame"
        );
        message
    }

    #[test]
    fn only_connections_with_bytes_are_served() {
        let (listener, endpoint) = listener();
        let handler = Scripted::default();
        let mut acceptor = Acceptor::new(&handler, HandshakeSlots::default());
        let mut peers: Vec<Stream> = (0..20).map(|_| connect(&endpoint)).collect();
        for _ in 0..20 {
            acceptor.step(&listener);
        }
        for peer in peers.drain(2..) {
            peer.shutdown();
        }
        acceptor.step(&listener);
        assert_eq!(handler.served.lock().unwrap().len(), 0);
        assert!(acceptor.is_flooded);
        peers[0].write_all(b"M").unwrap();
        acceptor.wait(&listener);
        acceptor.step(&listener);
        assert_eq!(handler.served.lock().unwrap().len(), 1);
        assert_eq!(
            handler.pauses.load(Ordering::Relaxed),
            0,
            "no pause while there is work"
        );
        assert_eq!(acceptor.room.take_all().len(), 1);
    }

    #[test]
    fn rejected_peers_get_the_reason() {
        let (listener, endpoint) = listener();
        let handler = Scripted::default();
        let mut acceptor = Acceptor::new(&handler, HandshakeSlots::default());
        let origin = PeerOrigin::User(7);
        for (why, expected) in [
            (AcceptError::Full { max: 9 }, "all 9 connections"),
            (
                AcceptError::FullForOrigin { origin, max: 5 },
                "user 7 of this machine has 5 connections",
            ),
            (AcceptError::OpenFiles, "file descriptors"),
            (
                AcceptError::Thread(io::ErrorKind::WouldBlock.into()),
                "thread",
            ),
        ] {
            handler.results.lock().unwrap().push(Err(why));
            let mut peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
            let message = reason(&mut peer);
            assert!(message.contains(expected), "{message}");
        }
        connect(&endpoint).write_all(b"M").unwrap();
        acceptor.admit(listener.accept().unwrap());
        assert_eq!(handler.served.lock().unwrap().len(), 1);
    }

    #[test]
    fn the_first_peer_after_a_shortage_is_served() {
        let (listener, endpoint) = listener();
        let handler = Scripted::default();
        let mut acceptor = Acceptor::new(&handler, HandshakeSlots::default());
        connect(&endpoint).write_all(b"M").unwrap();
        acceptor.failed(&listener, &Errno::MFILE.into());
        assert_eq!(
            handler.served.lock().unwrap().len(),
            1,
            "there were file descriptors when it connected"
        );
        assert!(acceptor.spare.is_some());
    }

    #[test]
    fn lingering_sockets_are_limited() {
        let (listener, endpoint) = listener();
        let handler = Scripted::default();
        let mut acceptor = Acceptor::new(&handler, HandshakeSlots::default());
        for _ in 0..LINGERING + 5 {
            handler
                .results
                .lock()
                .unwrap()
                .push(Err(AcceptError::OpenFiles));
            let _peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
        }
        assert_eq!(acceptor.lingering.len(), LINGERING);
    }
}
