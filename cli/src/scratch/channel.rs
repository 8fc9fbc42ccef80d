//! The TLS connection between a scratch cluster's controller and one of its node daemons. When it
//! closes, the node daemon removes the cluster from its machine.
//!
//! The controller authenticates with the cluster's admin key, and the node daemon with the server
//! key. Each message is a line of JSON. The connection stays encrypted even if the cluster's data
//! isn't, because its messages tell the node daemon what to run.
//!
//! We detect dead peers with TCP keepalive instead of heartbeats. The kernel answers the probes, so
//! a crashed machine breaks the connection, but a merely suspended process does not.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::time::Duration;

use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{Cancellation, Stream};
use mcomp_wire::Role;
use rustix::net::sockopt::{self, Timeout};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Timeout for the handshake, and for a send that makes no progress.
const TIMEOUT: Duration = Duration::from_secs(15);
/// If no packet arrives for this long, we consider the peer's machine dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(45);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

const LINE_BYTES_MAX: u64 = 1 << 20;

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

/// The sending half of a connection.
#[derive(Debug)]
pub(super) struct Outgoing(Stream);

/// The receiving half of a connection.
#[derive(Debug)]
pub(super) struct Incoming(BufReader<Stream>);

/// Performs the controller's handshake, and returns the two halves of the connection.
pub(super) fn connect(socket: TcpStream, keyring: &Keyring) -> io::Result<(Outgoing, Incoming)> {
    let mut stream = configure(socket)?;
    let tls = Tls::new(keyring, true);
    stream
        .connect_tls(&tls, Role::Admin, TIMEOUT, &Cancellation::default())
        .map_err(io::Error::other)?;
    split(stream)
}

/// Performs the node daemon's handshake, and returns the two halves of the connection.
pub(super) fn accept(socket: TcpStream, keyring: &Keyring) -> io::Result<(Outgoing, Incoming)> {
    let mut stream = configure(socket)?;
    stream.accept_tls(&Tls::new(keyring, true))?;
    if stream.peer_role() != Some(Role::Admin) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    split(stream)
}

fn configure(socket: TcpStream) -> io::Result<Stream> {
    socket.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, PROBE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(&socket, PROBE_INTERVAL)?;
    let stream = Stream::from(socket);
    stream.set_tcp_user_timeout(DEAD_PEER_TIMEOUT)?;
    stream.set_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Splits a connection that has finished its handshake. From now on, only writes time out.
fn split(stream: Stream) -> io::Result<(Outgoing, Incoming)> {
    sockopt::set_socket_timeout(&stream, Timeout::Send, Some(TIMEOUT))?;
    sockopt::set_socket_timeout(&stream, Timeout::Recv, None)?;
    Ok((Outgoing(stream.sender()), Incoming(BufReader::new(stream))))
}

impl Outgoing {
    pub(super) fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.0.write_all(line.as_bytes())?;
        self.0.flush()
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.0
    }
}

impl Incoming {
    /// Waits for the next message. Returns an error if the connection closes.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut line = String::new();
        let len = (&mut self.0).take(LINE_BYTES_MAX).read_line(&mut line)?;
        if line.ends_with('\n') {
            Ok(serde_json::from_str(&line)?)
        } else if len as u64 == LINE_BYTES_MAX {
            Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a line is too long",
            ))
        } else {
            Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection was closed",
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::thread;

    use super::*;

    /// Lets `peer` connect to a node daemon, and returns whether each of them accepted the other.
    fn accepted(node_daemon: &Keyring, peer: impl FnOnce(TcpStream) -> bool + Send) -> [bool; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        thread::scope(|scope| {
            let near = scope.spawn(|| peer(socket));
            let far = accept(listener.accept().unwrap().0, node_daemon);
            [near.join().unwrap(), far.is_ok()]
        })
    }

    #[test]
    fn only_a_controller_with_the_admin_key_is_accepted() {
        let secret = Keyring::random().unwrap();
        let other = Keyring::random().unwrap();
        assert_eq!(
            accepted(&secret, |socket| connect(socket, &secret).is_ok()),
            [true; 2]
        );
        assert_eq!(
            accepted(&secret, |socket| connect(socket, &other).is_ok()),
            [false; 2]
        );
        let as_client = |socket| {
            let tls = Tls::new(&secret, true);
            Stream::from(socket)
                .connect_tls(&tls, Role::Client, TIMEOUT, &Cancellation::default())
                .is_ok()
        };
        assert_eq!(accepted(&secret, as_client), [true, false]);
    }
}
