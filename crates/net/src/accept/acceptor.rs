//! Accept loop of a process.
//!
//! Promises:
//! - A rejected connection gets BUSY with a sentence that names what ran out, and is closed.
//! - The loop survives a lack of file descriptors, threads or memory, and never spins.
//! - Connections that are being served are not affected.
//! - A connection gets no thread before its first byte. A flood of silent ones is handled in
//!   batches, because each wakeup of this thread delays a request of another client.
//!
//! Leaves out: whether and on which thread a connection is served. A [`ConnectionHandler`] decides
//! that.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use mcomp_wire::{Kind, Status};
use rustix::io::Errno;

use crate::PeerOrigin;
use crate::accept::connection_limit::LimitReached;
use crate::accept::waiting_room::{Accepted, WaitingRoom};
use crate::{Listener, RejectionCause, SocketState, Stream, error_frame};

/// Rejected sockets that stay open for a moment, so that the peer can read the reason. Closing a
/// socket with unread bytes discards what was sent.
const LINGERING: usize = 64;

/// Pause when the kernel is out of memory, or when even the spare file descriptor is gone.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);

/// Two connections that end unused within this time are a flood. The loop then pauses as long when
/// it has no more work.
const FLOOD_PAUSE: Duration = Duration::from_millis(10);

/// A process that accepts connections.
pub trait ConnectionHandler {
    /// Place of a connection within the limits of the process.
    type Permit;

    /// Counts a new connection, and starts the deadline of its handshake.
    fn admit(
        &self,
        stream: Stream,
        origin: PeerOrigin,
    ) -> Result<Accepted<Self::Permit>, AcceptError>;

    /// Serves the connection on a thread of its own, or returns why that is impossible.
    fn serve(&self, accepted: Accepted<Self::Permit>) -> Result<(), AcceptError>;

    /// Counts a rejected connection. Returns the sentence for the peer.
    fn rejected(&self, why: &AcceptError) -> String;

    /// Counts a connection that has sent nothing until its deadline.
    fn timed_out(&self);

    /// Waits for this time, or until the process stops.
    fn pause(&self, duration: Duration);
}

/// Reason to reject a connection.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The process has reached its connection limit.
    #[error("all {max} connections of this process are in use: try again later")]
    Full {
        /// The limit.
        max: usize,
    },
    /// The origin has reached its connection limit.
    #[error(
        "{origin} has {max} connections to this process, which is the limit: close some of them"
    )]
    FullForOne {
        /// The origin of the connections.
        origin: PeerOrigin,
        /// The limit for one origin.
        max: usize,
    },
    /// The process has no free file descriptor.
    #[error("this process is out of file descriptors (ulimit -n): try again later")]
    OpenFiles,
    /// The process cannot start a thread for the connection.
    #[error(
        "this process cannot start another thread (ulimit -u, or a limit on tasks): {0}: try \
         again later"
    )]
    Thread(#[source] io::Error),
}

impl AcceptError {
    /// Cause under which the rejection is counted.
    pub fn cause(&self) -> RejectionCause {
        match self {
            AcceptError::Full { .. } => RejectionCause::MaxConnections,
            AcceptError::FullForOne { .. } => RejectionCause::MaxConnectionsPerAddress,
            AcceptError::OpenFiles => RejectionCause::OpenFiles,
            AcceptError::Thread(_) => RejectionCause::Threads,
        }
    }
}

impl From<LimitReached> for AcceptError {
    fn from(reached: LimitReached) -> AcceptError {
        match reached {
            LimitReached::All { max } => AcceptError::Full { max },
            LimitReached::OfOne { origin, max } => AcceptError::FullForOne { origin, max },
        }
    }
}

/// Accepts connections until the listener is closed.
pub fn accept(listener: &Listener, host: &impl ConnectionHandler) {
    let mut acceptor = Acceptor::new(host);
    while !listener.is_closed() {
        acceptor.wait(listener);
        acceptor.step(listener);
    }
    // Their handshakes may be on the way.
    for accepted in acceptor.room.take_all() {
        acceptor.serve(accepted);
    }
}

struct Acceptor<'a, H: ConnectionHandler> {
    host: &'a H,
    /// Spare file descriptor. It is closed when there is no other, so that one more peer can be
    /// accepted and get the reason.
    spare: Option<File>,
    lingering: VecDeque<Stream>,
    room: WaitingRoom<H::Permit>,
    /// Time at which a connection has last ended unused.
    unused_at: Option<Instant>,
    is_flooded: bool,
}

impl<'a, H: ConnectionHandler> Acceptor<'a, H> {
    fn new(host: &'a H) -> Acceptor<'a, H> {
        let lingering = VecDeque::new();
        let room = WaitingRoom::new();
        Acceptor {
            host,
            spare: spare(),
            lingering,
            room,
            unused_at: None,
            is_flooded: false,
        }
    }

    fn wait(&mut self, listener: &Listener) {
        if self.is_flooded {
            if listener.wait(self.room.descriptor(), false) {
                return;
            }
            self.is_flooded = false;
            self.host.pause(FLOOD_PAUSE);
        }
        listener.wait(self.room.descriptor(), true);
    }

    /// Handles the waiting connections that are ready, and then one new connection, which may need
    /// their permits.
    fn step(&mut self, listener: &Listener) {
        for accepted in self.room.take_ready() {
            self.advance(accepted);
        }
        match try_accept(listener) {
            Ok(stream) => self.admit(stream),
            Err(error) if !listener.is_closed() => self.failed(listener, &error),
            Err(_) => {}
        }
    }

    fn admit(&mut self, stream: Stream) {
        // A peer that has left has no address, and needs no reply.
        let Ok(origin) = stream.origin() else {
            return self.note_unused();
        };
        let socket = stream.handle();
        match self.host.admit(stream, origin) {
            Ok(accepted) => self.advance(accepted),
            Err(why) => self.reject(socket, &why),
        }
    }

    /// Lets a connection wait, drops it, or gives it a thread.
    fn advance(&mut self, accepted: Accepted<H::Permit>) {
        match accepted.stream.socket_state() {
            SocketState::Nothing => {
                if let Some(unwatched) = self.room.enter(accepted) {
                    self.serve(unwatched);
                }
            }
            SocketState::Bytes => self.serve(accepted),
            SocketState::End if accepted.watch.overdue().is_some() => self.host.timed_out(),
            SocketState::End => self.note_unused(),
        }
    }

    fn serve(&mut self, accepted: Accepted<H::Permit>) {
        let socket = accepted.stream.handle();
        if let Err(why) = self.host.serve(accepted) {
            self.reject(socket, &why);
        }
    }

    fn note_unused(&mut self) {
        let previous = self.unused_at.replace(Instant::now());
        if previous.is_some_and(|previous| previous.elapsed() < FLOOD_PAUSE) {
            self.is_flooded = true;
        }
    }

    fn failed(&mut self, listener: &Listener, error: &io::Error) {
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE) => self.accept_without_descriptors(listener),
            // The peer left before it was accepted. Another one may be waiting.
            Some(Errno::CONNABORTED | Errno::PROTO | Errno::INTR | Errno::AGAIN) => {}
            // Memory is short, or the error may last. Neither ends the process.
            _ => {
                tracing::debug!(%error, "accept failed");
                self.host.pause(EXHAUSTED_PAUSE);
            }
        }
    }

    /// Closes the lingering sockets and the spare file descriptor, to accept one connection and
    /// reject it with the reason. If there are file descriptors again by then, the connection is
    /// served.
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
            // Without a spare, the socket that was just rejected holds the last file descriptor.
            if self.spare.is_none() {
                self.lingering.clear();
            }
        }
        if self.spare.is_none() {
            self.spare = spare();
        }
        if self.spare.is_none() {
            self.host.pause(EXHAUSTED_PAUSE);
        }
    }

    /// Sends the reason. The frame has neither TLS nor a MAC, because no handshake has taken place,
    /// and waiting for one would block the loop.
    fn reject(&mut self, mut socket: Stream, why: &AcceptError) {
        self.note_unused();
        let message = self.host.rejected(why);
        let mut out = Vec::new();
        error_frame(&mut out, Kind::Hello as u8, 0, Status::Busy, &message);
        // The frame fits into any socket buffer, so this does not block. An error means that the
        // peer has left.
        let _ = socket.write_all(&out);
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
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU32, Ordering};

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
                permit: (),
            })
        }

        fn serve(&self, accepted: Accepted<()>) -> Result<(), AcceptError> {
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
        let timeout = Duration::from_secs(60);
        let stream = Stream::connect(endpoint, timeout).unwrap();
        stream.set_timeout(Some(timeout)).unwrap();
        stream
    }

    /// Message of the only frame before the end of the stream.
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
        let host = Scripted::default();
        let mut acceptor = Acceptor::new(&host);
        let mut peers: Vec<Stream> = (0..20).map(|_| connect(&endpoint)).collect();
        for _ in 0..20 {
            acceptor.step(&listener);
        }
        for peer in peers.drain(2..) {
            peer.shutdown();
        }
        acceptor.step(&listener);
        assert_eq!(host.served.lock().unwrap().len(), 0);
        assert!(acceptor.is_flooded);
        peers[0].write_all(b"M").unwrap();
        acceptor.wait(&listener);
        acceptor.step(&listener);
        assert_eq!(host.served.lock().unwrap().len(), 1);
        assert_eq!(
            host.pauses.load(Ordering::Relaxed),
            0,
            "no pause while there is work"
        );
        assert_eq!(acceptor.room.take_all().len(), 1);
    }

    #[test]
    fn rejected_peers_get_the_reason() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = Acceptor::new(&host);
        let origin = PeerOrigin::User(7);
        for (why, expected) in [
            (AcceptError::Full { max: 9 }, "all 9 connections"),
            (
                AcceptError::FullForOne { origin, max: 5 },
                "user 7 of this machine has 5 connections",
            ),
            (AcceptError::OpenFiles, "file descriptors"),
            (
                AcceptError::Thread(io::ErrorKind::WouldBlock.into()),
                "thread",
            ),
        ] {
            host.results.lock().unwrap().push(Err(why));
            let mut peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
            let message = reason(&mut peer);
            assert!(message.contains(expected), "{message}");
        }
        connect(&endpoint).write_all(b"M").unwrap();
        acceptor.admit(listener.accept().unwrap());
        assert_eq!(host.served.lock().unwrap().len(), 1);
    }

    #[test]
    fn the_first_peer_after_a_shortage_is_served() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = Acceptor::new(&host);
        connect(&endpoint).write_all(b"M").unwrap();
        acceptor.failed(&listener, &Errno::MFILE.into());
        assert_eq!(
            host.served.lock().unwrap().len(),
            1,
            "there were file descriptors when it connected"
        );
        assert!(acceptor.spare.is_some());
    }

    #[test]
    fn lingering_sockets_are_limited() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = Acceptor::new(&host);
        for _ in 0..LINGERING + 5 {
            host.results
                .lock()
                .unwrap()
                .push(Err(AcceptError::OpenFiles));
            let _peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
        }
        assert_eq!(acceptor.lingering.len(), LINGERING);
    }
}
