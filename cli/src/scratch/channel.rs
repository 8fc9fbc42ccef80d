//! The authenticated TCP connection between a scratch cluster's controller and one of its node
//! daemons. When it closes, the node daemon removes the cluster from its machine.
//!
//! Each side first sends a line with a random nonce. Every later line holds a MAC, a space and a
//! JSON message. The MAC covers the message, both nonces, the direction and a sequence number, so a
//! valid first message proves that the sender knows the cluster's secret.
//!
//! We detect dead peers with TCP keepalive instead of heartbeats. The kernel answers the probes, so
//! a crashed machine breaks the connection, but a merely suspended process does not.

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::{Duration, Instant};

use mcomp_net::auth::{Key, Keyring};
use mcomp_wire::Role;
use rustix::net::sockopt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Timeout for the handshake, and for sending one message.
const TIMEOUT: Duration = Duration::from_secs(15);
/// If no packet arrives for this long, we consider the peer's machine dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(45);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum line length before the peer has authenticated. `LINE_BYTES_MAX` applies afterwards.
const UNAUTHENTICATED_BYTES_MAX: usize = 128;
const LINE_BYTES_MAX: usize = 1 << 20;

/// A message from the controller to a node daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ControllerMessage {
    /// Create the cluster's folder, and reserve `ports` free ports on `ip`.
    Prepare {
        cluster: String,
        ip: IpAddr,
        ports: usize,
    },
    /// Write `config` to mcomp.cfg, and start the servers with these IDs.
    Start { config: String, ids: Vec<u32> },
    /// Kill process `pid` (the user's job) if the controller dies. Only sent to the node daemon on
    /// the controller's own machine.
    Watch { pid: i32 },
}

/// A node daemon's reply to the controller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DaemonMessage {
    Prepared { ports: Vec<u16> },
    Started,
    Failed { reason: String },
}

/// Which end of the connection we are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Controller,
    NodeDaemon,
}

/// The state for one direction of a connection.
#[derive(Debug)]
struct Direction {
    stream: TcpStream,
    key: Key,
    /// The sender's side and both nonces. Every MAC covers these, so that a message cannot be
    /// replayed on another connection or reflected back to its sender.
    context: String,
    /// Number of messages so far, used as the sequence number in each MAC.
    count: u64,
}

/// The sending half of a connection.
#[derive(Debug)]
pub(super) struct Outgoing(Direction);

/// The receiving half of a connection.
#[derive(Debug)]
pub(super) struct Incoming(Direction);

/// Performs the handshake, in which both sides prove that they know the cluster's secret, and
/// returns the two halves of the connection.
pub(super) fn open(
    stream: TcpStream,
    keyring: &Keyring,
    side: Side,
) -> io::Result<(Outgoing, Incoming)> {
    let key = keyring
        .of(Role::Admin)
        .next()
        .ok_or(io::ErrorKind::PermissionDenied)?;
    configure(&stream)?;
    let deadline = Some(Instant::now() + TIMEOUT);
    let own = Key::random()?.to_hex();
    (&stream).write_all(format!("{own}\n").as_bytes())?;
    let other = read_line(&stream, UNAUTHENTICATED_BYTES_MAX, deadline)?;
    let peer = if side == Side::Controller {
        Side::NodeDaemon
    } else {
        Side::Controller
    };
    let direction = |stream, context| Direction {
        stream,
        key: key.clone(),
        context,
        count: 0,
    };
    let mut outgoing = Outgoing(direction(
        stream.try_clone()?,
        format!("{side:?} {own} {other}"),
    ));
    let mut incoming = Incoming(direction(stream, format!("{peer:?} {other} {own}")));
    outgoing.send(&())?;
    incoming.read::<()>(UNAUTHENTICATED_BYTES_MAX, deadline)?;
    Ok((outgoing, incoming))
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    Ok(sockopt::set_tcp_user_timeout(
        stream,
        DEAD_PEER_TIMEOUT.as_millis() as u32,
    )?)
}

impl Direction {
    fn next_mac(&mut self, message: &str) -> String {
        self.count += 1;
        let signed = format!("{} {} {message}", self.context, self.count);
        self.key
            .derive("mcomp scratch", signed.as_bytes())
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

impl Outgoing {
    pub(super) fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let message = serde_json::to_string(message)?;
        let line = format!("{} {message}\n", self.0.next_mac(&message));
        self.0.stream.write_all(line.as_bytes())
    }

    pub(super) fn stream(&self) -> &TcpStream {
        &self.0.stream
    }
}

impl Incoming {
    /// Waits for the next message. Returns an error if the connection closes.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.read(LINE_BYTES_MAX, None)
    }

    fn read<T: DeserializeOwned>(
        &mut self,
        bytes_max: usize,
        deadline: Option<Instant>,
    ) -> io::Result<T> {
        let line = read_line(&self.0.stream, bytes_max, deadline)?;
        let (mac, message) = line.split_once(' ').unwrap_or_default();
        // The comparison need not be constant-time. A wrong MAC closes the connection, and the next
        // connection uses new nonces, so an attacker learns nothing reusable.
        if mac != self.0.next_mac(message) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the peer does not know the secret",
            ));
        }
        Ok(serde_json::from_str(message)?)
    }
}

/// Reads one line, without its newline. Reading byte by byte is slow, but a connection only carries
/// a few messages.
fn read_line(
    mut stream: &TcpStream,
    bytes_max: usize,
    deadline: Option<Instant>,
) -> io::Result<String> {
    let mut line = Vec::new();
    while line.len() < bytes_max {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left.is_some_and(|left| left.is_zero()) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(left)?;
        let mut byte = [0];
        match stream.read(&mut byte) {
            Ok(0) => {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the connection was closed",
                ));
            }
            Ok(_) if byte == *b"\n" => return String::from_utf8(line).map_err(io::Error::other),
            Ok(_) => line.extend(byte),
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock
                ) => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "a line is too long",
    ))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Opens a connection to a node daemon, and returns whether each end has accepted the other
    /// one.
    fn accepted(node_daemon: &Keyring, peer: &Keyring, side: Side) -> [bool; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        thread::scope(|scope| {
            let near = scope.spawn(|| open(stream, peer, side));
            let far = open(listener.accept().unwrap().0, node_daemon, Side::NodeDaemon);
            [near.join().unwrap().is_ok(), far.is_ok()]
        })
    }

    #[test]
    fn only_a_controller_with_the_secret_is_accepted() {
        let secret = Keyring::random().unwrap();
        let other = Keyring::random().unwrap();
        assert_eq!(accepted(&secret, &secret, Side::Controller), [true; 2]);
        assert_eq!(accepted(&secret, &other, Side::Controller), [false; 2]);
        // A stranger could join two node daemons, and pass on their proofs.
        assert_eq!(accepted(&secret, &secret, Side::NodeDaemon), [false; 2]);
    }
}
