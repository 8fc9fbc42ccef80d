//! Accept loop of a process.
//!
//! Promises:
//! - A rejected connection gets BUSY with a sentence that names what ran out, and is closed.
//! - The loop survives a lack of file descriptors, threads or memory, and never spins.
//! - Connections that are being served are not affected.
//!
//! Leaves out: whether and on which thread a connection is served. A [`ConnectionHandler`] decides that.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::time::Duration;

use mcomp_wire::{Kind, Status};
use rustix::io::Errno;

use crate::PeerOrigin;
use crate::connection_limit::LimitReached;
use crate::{Listener, RejectionCause, Stream, error_frame};

/// Rejected sockets that stay open for a moment, so that the peer can read the reason. Closing a socket with unread
/// bytes discards what was sent.
const LINGERING: usize = 64;

/// Pause when the kernel is out of memory, or when even the spare file descriptor is gone.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(50);

/// A process that accepts connections.
pub trait ConnectionHandler {
    /// Serves the connection on a thread of its own, or returns why that is impossible.
    fn serve(&self, stream: Stream, origin: PeerOrigin) -> Result<(), AcceptError>;

    /// Counts a rejected connection. Returns the sentence for the peer.
    fn rejected(&self, why: &AcceptError) -> String;

    /// Whether the process stops. Its listener is closed then.
    fn is_stopping(&self) -> bool;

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
    #[error("{origin} has {max} connections to this process, which is the limit: close some of them")]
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
    #[error("this process cannot start another thread (ulimit -u, or a limit on tasks): {0}: try again later")]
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

/// Accepts connections until the process stops and closes the listener.
pub fn accept(listener: &Listener, host: &impl ConnectionHandler) {
    let mut acceptor = Acceptor { host, spare: spare(), lingering: VecDeque::new() };
    while !host.is_stopping() {
        match listener.accept() {
            Ok(stream) => acceptor.admit(stream),
            Err(error) if !host.is_stopping() => acceptor.failed(listener, &error),
            Err(_) => {}
        }
    }
}

struct Acceptor<'a, H> {
    host: &'a H,
    /// Spare file descriptor. It is closed when there is no other, so that one more peer can be accepted and get the
    /// reason.
    spare: Option<File>,
    lingering: VecDeque<Stream>,
}

impl<H: ConnectionHandler> Acceptor<'_, H> {
    fn admit(&mut self, stream: Stream) {
        // A peer that has left has no address, and needs no reply.
        let Ok(origin) = stream.origin() else { return };
        let socket = stream.handle();
        if let Err(why) = self.host.serve(stream, origin) {
            self.reject(socket, &why);
        }
    }

    fn failed(&mut self, listener: &Listener, error: &io::Error) {
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE) => self.accept_without_descriptors(listener),
            // The peer left before it was accepted. Another one may be waiting.
            Some(Errno::CONNABORTED | Errno::PROTO | Errno::INTR) => {}
            // Memory is short, or the error may last. Neither ends the process.
            _ => {
                tracing::debug!(%error, "accept failed");
                self.host.pause(EXHAUSTED_PAUSE);
            }
        }
    }

    /// Closes the lingering sockets and the spare file descriptor, to accept one connection and reject it with the
    /// reason. Accepting may block for long. If there are file descriptors again by then, the connection is served.
    fn accept_without_descriptors(&mut self, listener: &Listener) {
        self.lingering.clear();
        if self.spare.take().is_some()
            && let Ok(stream) = listener.accept()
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

    /// Sends the reason. The frame has neither TLS nor a MAC, because no handshake has taken place, and waiting for one
    /// would block the loop.
    fn reject(&mut self, mut socket: Stream, why: &AcceptError) {
        let message = self.host.rejected(why);
        let mut out = Vec::new();
        error_frame(&mut out, Kind::Hello as u8, 0, Status::Busy, &message);
        // The frame fits into any socket buffer, so this does not block. An error means that the peer has left.
        let _ = socket.write_all(&out);
        socket.finish_writing();
        self.lingering.push_back(socket);
        if self.lingering.len() > LINGERING {
            self.lingering.pop_front();
        }
    }
}

fn spare() -> Option<File> {
    File::open("/dev/null").ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::{Endpoint, ReceiveBuffer};

    /// Returns the given results, the last one first.
    #[derive(Default)]
    struct Scripted {
        results: Mutex<Vec<Result<(), AcceptError>>>,
        served: Mutex<Vec<Stream>>,
    }

    impl ConnectionHandler for Scripted {
        fn serve(&self, stream: Stream, _: PeerOrigin) -> Result<(), AcceptError> {
            self.served.lock().unwrap().push(stream);
            self.results.lock().unwrap().pop().unwrap_or(Ok(()))
        }

        fn rejected(&self, why: &AcceptError) -> String {
            self.served.lock().unwrap().pop();
            why.to_string()
        }

        fn is_stopping(&self) -> bool {
            false
        }

        fn pause(&self, _: Duration) {}
    }

    fn listener() -> (Listener, Endpoint) {
        static NEXT: AtomicU32 = AtomicU32::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let endpoint = Endpoint::Unix(format!("mcomp-net-acceptor.{}.{number}", std::process::id()));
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
        assert_eq!((frame.header.kind, frame.header.status), (Kind::Hello as u8, Status::Busy as u16));
        let message = String::from_utf8(input.body(&frame).to_vec()).unwrap();
        assert_eq!(input.fill(stream).unwrap(), 0, "the stream ends after the frame");
        message
    }

    fn acceptor(host: &Scripted) -> Acceptor<'_, Scripted> {
        Acceptor { host, spare: spare(), lingering: VecDeque::new() }
    }

    #[test]
    fn rejected_peers_get_the_reason() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = acceptor(&host);
        let origin = PeerOrigin::User(7);
        for (why, expected) in [
            (AcceptError::Full { max: 9 }, "all 9 connections"),
            (AcceptError::FullForOne { origin, max: 5 }, "user 7 of this machine has 5 connections"),
            (AcceptError::OpenFiles, "file descriptors"),
            (AcceptError::Thread(io::ErrorKind::WouldBlock.into()), "thread"),
        ] {
            host.results.lock().unwrap().push(Err(why));
            let mut peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
            let message = reason(&mut peer);
            assert!(message.contains(expected), "{message}");
        }
        let _peer = connect(&endpoint);
        acceptor.admit(listener.accept().unwrap());
        assert_eq!(host.served.lock().unwrap().len(), 1);
    }

    /// The kernel reserves the file descriptor before it waits for a peer. So accept fails although no peer has
    /// connected.
    #[test]
    fn the_first_peer_after_a_shortage_is_served() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = acceptor(&host);
        let _peer = connect(&endpoint);
        acceptor.failed(&listener, &Errno::MFILE.into());
        assert_eq!(host.served.lock().unwrap().len(), 1, "there were file descriptors when it connected");
        assert!(acceptor.spare.is_some());
    }

    #[test]
    fn lingering_sockets_are_limited() {
        let (listener, endpoint) = listener();
        let host = Scripted::default();
        let mut acceptor = acceptor(&host);
        for _ in 0..LINGERING + 5 {
            host.results.lock().unwrap().push(Err(AcceptError::OpenFiles));
            let _peer = connect(&endpoint);
            acceptor.admit(listener.accept().unwrap());
        }
        assert_eq!(acceptor.lingering.len(), LINGERING);
    }
}
