//! The TLS connection between a scratch cluster's controller and one of its node daemons. When it
//! closes, the node daemon removes the cluster from its machine.
//!
//! The controller authenticates with the cluster's admin key, and the node daemon with the server
//! key. Each message is a line of JSON. The connection stays encrypted even if the cluster's data
//! isn't, because its messages tell the node daemon what to run.
//!
//! Before the TLS handshake, the controller sends a *token* that is derived from the secret. The
//! node daemon can check it without a thread or any cryptography, so other users can't keep the
//! controller out by flooding the port, even from the controller's own IP address.
//!
//! We detect dead peers with TCP keepalive instead of heartbeats. The kernel answers the probes, so
//! a crashed machine breaks the connection, but a merely suspended process does not.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{Cancellation, Stream};
use mcomp_wire::Role;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{self, Timeout};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::up::RespawnReport;

/// Timeout for the handshake, and for a send that makes no progress.
const TIMEOUT: Duration = Duration::from_secs(15);
/// If no packet arrives for this long, we consider the peer's machine dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(45);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

const LINE_BYTES_MAX: u64 = 1 << 20;

/// How many connections can wait for their token. Beyond that we close the oldest one, and if that
/// was the controller's, the controller connects again.
const WAITING_MAX: usize = 256;
/// The requested length of the kernel's accept queue. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 4096;

type Token = [u8; 32];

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
    Start {
        config: String,
        ids: Vec<u32>,
        /// If set, the snapshot master must find a signing key with this fingerprint in the
        /// snapshot folder, which proves that it shares the folder with the controller.
        shared_key: Option<String>,
    },
    /// Kill process `pid` (the user's job) when the connection closes. `None` cancels an earlier
    /// request. Only sent to the node daemon on the controller's own machine.
    Watch { pid: Option<i32> },
    /// Start every process that is dead, for whatever reason, and then reply with
    /// [`RespawnReport::Revived`].
    Revive,
    /// Tell the programs on this machine that memory is lost, and that these servers won't return.
    Lost { servers: Vec<u32> },
}

/// A message from a node daemon to the controller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DaemonMessage {
    Prepared {
        ports: Vec<u16>,
        /// A port that accepts connections for as long as the node daemon runs.
        probe_port: u16,
        /// The tightest limit on the machine's memory, if there is any.
        free_memory: Option<FreeMemory>,
        /// `None` if the machine has no servers, or if they can't take their memory on demand.
        on_demand: Option<OnDemandLimits>,
    },
    /// How much memory the starting servers have so far. This is not a reply to a request.
    Allocated {
        bytes: u64,
    },
    Started,
    /// The node daemon has received SIGTERM, and keeps running. This is not a reply to a request.
    Terminated(SigtermScope),
    Respawn(RespawnReport),
    Failed {
        reason: String,
    },
}

/// What is ending when a node daemon receives SIGTERM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SigtermScope {
    /// The controller's job, which still needs its memory.
    Job,
    /// The daemon's own batch job, such as that of a dask-jobqueue worker. The daemon waits to be
    /// dismissed, while the controller's job goes on.
    Machine,
    /// Either the job or the machine, so the controller saves the memory, but keeps the daemon.
    Unknown,
}

/// How much memory is left for segments under one limit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FreeMemory {
    pub(super) bytes: u64,
    /// The name of the limit, such as a memory cgroup.
    pub(super) limit: String,
}

/// What limits a machine's servers if they take their memory on demand.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct OnDemandLimits {
    /// All memory of the machine, whether or not it is free.
    pub(super) machine_bytes: u64,
    /// The largest range of addresses that each server can have.
    pub(super) max_k: u64,
}

/// The sending half of a connection.
#[derive(Debug)]
pub(super) struct Outgoing(Stream);

/// The receiving half of a connection.
#[derive(Debug)]
pub(super) struct Incoming(BufReader<Stream>);

/// Performs the controller's handshake, and returns the two halves of the connection.
pub(super) fn connect(
    mut socket: TcpStream,
    keyring: &Keyring,
) -> io::Result<(Outgoing, Incoming)> {
    socket.write_all(&token(keyring))?;
    let mut stream = configure(socket)?;
    let tls = Tls::new(keyring, true);
    stream
        .connect_tls(&tls, Role::Admin, TIMEOUT, &Cancellation::default())
        .map_err(io::Error::other)?;
    split(stream)
}

fn token(keyring: &Keyring) -> Token {
    derive(keyring, "mcomp scratch token", &[])
}

/// Returns a keyed hash of `purpose` and `context` that only the cluster's owner can compute.
pub(super) fn derive(keyring: &Keyring, purpose: &str, context: &[u8]) -> Token {
    let key = keyring.of(Role::Admin).next();
    key.map_or(Token::default(), |key| key.derive(purpose, context))
}

/// A node daemon's listening sockets, and the connections that have yet to send the token.
pub(super) struct Acceptor<'a> {
    listeners: Vec<TcpListener>,
    keyring: &'a Keyring,
    token: Token,
    /// Oldest first.
    waiting: VecDeque<TcpStream>,
}

impl<'a> Acceptor<'a> {
    pub(super) fn new(listeners: Vec<TcpListener>, keyring: &'a Keyring) -> io::Result<Self> {
        for listener in &listeners {
            listener.set_nonblocking(true)?;
            rustix::net::listen(listener, BACKLOG)?;
        }
        Ok(Acceptor {
            listeners,
            keyring,
            token: token(keyring),
            waiting: VecDeque::new(),
        })
    }

    /// Waits up to `timeout` for new connections, and returns the controller's connection if it has
    /// authenticated by then.
    pub(super) fn poll(&mut self, timeout: Duration) -> Option<(Outgoing, Incoming)> {
        let mut sockets = Vec::new();
        for listener in &self.listeners {
            sockets.push(PollFd::new(listener, PollFlags::IN));
        }
        // An interrupted wait only makes the caller try again sooner.
        let _ = poll(&mut sockets, Timespec::try_from(timeout).ok().as_ref());
        for listener in &self.listeners {
            for socket in listener
                .incoming()
                .map_while(Result::ok)
                .take(WAITING_MAX / 4)
            {
                if socket.set_nonblocking(true).is_ok() {
                    self.waiting.push_back(socket);
                }
            }
        }
        for _ in 0..self.waiting.len() {
            let socket = self.waiting.pop_front()?;
            let mut received = Token::default();
            match socket.peek(&mut received) {
                // The comparison needn't take constant time, since TLS does the authentication.
                Ok(_) if received == self.token => {
                    if let Ok(connection) = accept(socket, self.keyring) {
                        return Some(connection);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.waiting.push_back(socket);
                }
                // The controller sends its token in one packet, so anything else is a stranger.
                _ => {}
            }
        }
        let excess = self.waiting.len().saturating_sub(WAITING_MAX);
        self.waiting.drain(..excess);
        None
    }
}

/// Consumes the token, performs the node daemon's handshake, and returns the two halves of the
/// connection.
fn accept(mut socket: TcpStream, keyring: &Keyring) -> io::Result<(Outgoing, Incoming)> {
    socket.read_exact(&mut Token::default())?;
    socket.set_nonblocking(false)?;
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
        read_message(&mut self.0)
    }
}

pub(super) fn read_message<T: DeserializeOwned>(input: impl BufRead) -> io::Result<T> {
    let mut line = String::new();
    let len = input.take(LINE_BYTES_MAX).read_line(&mut line)?;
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

#[cfg(test)]
mod tests {
    use std::thread;

    use mcomp_test_support::wait::wait_until;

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
        let as_client = |mut socket: TcpStream| {
            socket.write_all(&token(&secret)).unwrap();
            let tls = Tls::new(&secret, true);
            Stream::from(socket)
                .connect_tls(&tls, Role::Client, TIMEOUT, &Cancellation::default())
                .is_ok()
        };
        assert_eq!(accepted(&secret, as_client), [true, false]);
    }

    #[test]
    fn strangers_at_the_controllers_address_cannot_keep_it_out() {
        let secret = Keyring::random().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut acceptor = Acceptor::new(vec![listener], &secret).unwrap();
        let mut strangers = Vec::new();
        for number in 0..WAITING_MAX + 100 {
            let mut stranger = TcpStream::connect(address).unwrap();
            if number % 8 == 0 {
                stranger.write_all(&[1; 40]).unwrap();
            }
            strangers.push(stranger);
            assert!(acceptor.poll(Duration::ZERO).is_none());
        }
        assert_eq!(acceptor.waiting.len(), WAITING_MAX);

        thread::scope(|scope| {
            scope.spawn(|| {
                wait_until("the controller is accepted", || {
                    acceptor.poll(Duration::ZERO).is_some()
                });
            });
            connect(TcpStream::connect(address).unwrap(), &secret).unwrap();
        });
    }
}
