//! The TLS connections to a scratch cluster's node daemons, and the controller's messages on them.
//!
//! The caller authenticates with the cluster's admin key, and the node daemon with the server key.
//! Each message is a line of JSON. A connection stays encrypted even if the cluster's data isn't,
//! because its messages tell the node daemon what to run.
//!
//! Before the TLS handshake, both sides send a *token* that is derived from the secret. The node
//! daemon can check it without a thread or a key exchange, so other users can't keep the
//! controller out by flooding the port, even from the controller's own IP address. The caller
//! learns whether some other program has taken over the port.
//!
//! We detect outages with TCP keepalive instead of heartbeats. The kernel answers the probes, so a
//! silent machine breaks the connection, but a merely suspended process does not. A broken
//! connection doesn't mean that the peer is gone ([`Disconnect`]). The controller then connects
//! again, and both sides repeat their recent messages ([`Outbox`]).

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{Cancellation, Stream};
use mcomp_wire::Role;
use mcomp_wire::control::{Baseline, Occasion};
use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::{self, Timeout};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::up::RespawnReport;

/// Timeout for a TCP connection to be established. It covers the loss of two packets.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for each step of the handshake, and for a send that makes no progress.
const TIMEOUT: Duration = Duration::from_secs(15);
/// If no packet arrives for this long, we give up on the connection.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

const LINE_BYTES_MAX: u64 = 1 << 20;
/// How many messages we keep for the next connection. Only progress reports and a series of
/// restarts can exceed that during an outage, and their latest messages are the ones that matter.
const RECENT_MAX: usize = 256;

/// How many connections can wait for their token. Beyond that we close the oldest one, and if that
/// was the controller's, the controller connects again.
const WAITING_MAX: usize = 256;
/// The requested length of the kernel's accept queue. The kernel caps it at `somaxconn`.
const BACKLOG: i32 = 4096;
/// The pause after a failed `accept`, so that we don't spin if we are out of file descriptors.
const ACCEPT_DELAY: Duration = Duration::from_millis(5);

type Token = [u8; 32];

/// A message from the controller to a node daemon.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ControllerMessage {
    /// Create the cluster's folder, listen on `ip`, and reserve `ports` free ports there.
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
        /// Whether the controller will record this run in the snapshot folder.
        takes_folder: bool,
    },
    /// The job is about to start, so the memory must be saved if the controller is lost.
    SaveIfOrphaned(OrphanPlan),
    /// Kill process `pid` (the user's job) when the controller exits or dismisses us. `None`
    /// cancels an earlier request. Only sent to the node daemon on the controller's own machine.
    Watch { pid: Option<i32> },
    /// Start every process that is dead, for whatever reason, and then reply with
    /// [`RespawnReport::Revived`].
    Revive,
    /// Tell the programs on this machine that memory is lost, and that these servers won't return.
    Lost { servers: Vec<u32> },
    /// Remove the cluster from this machine, and exit.
    Dismiss,
}

/// What a node daemon needs in order to save the memory without the controller.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OrphanPlan {
    pub(super) folder: PathBuf,
    pub(super) occasion: Occasion,
    pub(super) baseline: Option<Baseline>,
    /// The address of each node daemon that runs servers, with their IDs. They are listed in the
    /// order in which they take on the save, starting with the snapshot master's machine.
    pub(super) machines: Vec<(SocketAddr, Vec<u32>)>,
    /// The recipient's index in `machines`, if it runs servers.
    pub(super) own_index: Option<usize>,
}

/// A message from a node daemon to the controller.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DaemonMessage {
    Prepared {
        ports: Vec<u16>,
        /// The port on which the node daemon itself listens at the requested IP address.
        daemon_port: u16,
        /// The tightest limit on the machine's memory, if there is any.
        free_memory: Option<FreeMemory>,
        /// `None` if the machine has no servers, or if they can't take their memory on demand.
        on_demand: Option<OnDemandLimits>,
    },
    /// How much memory the starting servers have so far. This is not a reply to a request.
    Allocated {
        bytes: u64,
    },
    Started {
        /// From the snapshot master's machine: the cut ID of the folder's newest snapshot.
        newest_cut: Option<Uuid>,
    },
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

/// Who is connecting to a node daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Controller,
    /// Another node daemon, which subscribes to this one's status (`status.rs`).
    Subscriber,
}

/// Why we have no connection to a peer.
#[derive(Debug, thiserror::Error)]
pub(super) enum Disconnect {
    /// We have evidence that the peer has exited: it has closed the connection in an orderly way,
    /// nothing listens at its port, or another program does.
    #[error(transparent)]
    Exited(io::Error),
    /// A timeout, a reset or any other error that the network can cause.
    #[error(transparent)]
    Outage(#[from] io::Error),
}

/// What a process needs in order to open or accept one cluster's connections.
#[derive(Clone)]
pub(super) struct Channel {
    pub(super) keyring: Keyring,
    /// How long the cluster waits for a silent machine. Only tests change this.
    pub(super) outage_timeout: Duration,
}

/// The sending half of a connection.
#[derive(Debug)]
pub(super) struct Outgoing {
    stream: Stream,
    /// Whether the connection has failed or was aborted. Both look like an orderly end to the
    /// reader, because the kernel reports an error only once, and a send might have consumed it.
    /// A send holds this lock, so that the reader can't look too early.
    is_broken: Arc<Mutex<bool>>,
}

/// The receiving half of a connection.
#[derive(Debug)]
pub(super) struct Incoming {
    reader: BufReader<Stream>,
    is_broken: Arc<Mutex<bool>>,
}

impl Channel {
    /// Connects to the node daemon at `address`, and returns the two halves of the connection.
    /// `timeout` applies to reaching the node daemon.
    pub(super) fn connect(
        &self,
        address: SocketAddr,
        caller: Caller,
        timeout: Duration,
    ) -> Result<(Outgoing, Incoming), Disconnect> {
        let mut socket = match TcpStream::connect_timeout(&address, timeout) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Err(Disconnect::Exited(error));
            }
            connected => connected?,
        };
        socket.set_read_timeout(Some(timeout))?;
        socket.write_all(&self.token(Some(caller), address))?;
        let mut greeting = Vec::new();
        let expected = self.token(None, address);
        let read = (&socket)
            .take(expected.len() as u64)
            .read_to_end(&mut greeting);
        if !expected.starts_with(&greeting) {
            let error = io::Error::other("another program answers at its port");
            return Err(Disconnect::Exited(error));
        }
        if read.is_err() || greeting != expected {
            return Err(io::Error::other("its node daemon doesn't answer").into());
        }
        let mut stream = self.configure(socket)?;
        let tls = Tls::new(&self.keyring, true);
        stream
            .connect_tls(&tls, Role::Admin, TIMEOUT, &Cancellation::default())
            .map_err(io::Error::other)?;
        Ok(split(stream)?)
    }

    /// Performs the node daemon's handshake on a connection from an [`Acceptor`].
    pub(super) fn accept(&self, mut socket: TcpStream) -> io::Result<(Outgoing, Incoming)> {
        socket.read_exact(&mut Token::default())?;
        socket.set_nonblocking(false)?;
        let mut stream = self.configure(socket)?;
        let accepted = stream.accept_tls(&Tls::new(&self.keyring, true));
        if accepted.is_err() || stream.peer_role() != Some(Role::Admin) {
            return Err(ErrorKind::PermissionDenied.into());
        }
        split(stream)
    }

    /// Returns the token of a caller of the node daemon at `address`, or that daemon's own for
    /// `None`. A stranger who takes over one daemon's port thus learns no token for the others.
    fn token(&self, caller: Option<Caller>, address: SocketAddr) -> Token {
        let context = format!("{caller:?} {} {}", address.ip(), address.port());
        let key = self.keyring.of(Role::Admin).next();
        key.map_or(Token::default(), |key| {
            key.derive("mcomp scratch token", context.as_bytes())
        })
    }

    fn configure(&self, socket: TcpStream) -> io::Result<Stream> {
        let silence_timeout = SILENCE_TIMEOUT.min(self.outage_timeout);
        let probe_interval = (silence_timeout / 4).max(Duration::from_secs(1));
        socket.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&socket, true)?;
        sockopt::set_tcp_keepidle(&socket, probe_interval)?;
        sockopt::set_tcp_keepintvl(&socket, probe_interval)?;
        let stream = Stream::from(socket);
        stream.set_tcp_user_timeout(silence_timeout)?;
        stream.set_timeout(Some(TIMEOUT))?;
        Ok(stream)
    }
}

/// A node daemon's listening sockets, and the connections that have yet to send a token.
pub(super) struct Acceptor {
    listeners: Vec<TcpListener>,
    channel: Channel,
    /// Oldest first.
    waiting: VecDeque<TcpStream>,
}

impl Acceptor {
    pub(super) fn new(listeners: Vec<TcpListener>, channel: &Channel) -> io::Result<Acceptor> {
        for listener in &listeners {
            listener.set_nonblocking(true)?;
            rustix::net::listen(listener, BACKLOG)?;
        }
        Ok(Acceptor {
            listeners,
            channel: channel.clone(),
            waiting: VecDeque::new(),
        })
    }

    /// Waits until something arrives, for at most `timeout` if there is one. Returns the
    /// connections that have sent a valid token, which are ready for [`Channel::accept`].
    pub(super) fn poll(&mut self, timeout: Option<Duration>) -> Vec<(Caller, TcpStream)> {
        let mut sockets = Vec::new();
        for listener in &self.listeners {
            sockets.push(PollFd::new(listener, PollFlags::IN));
        }
        for socket in &self.waiting {
            sockets.push(PollFd::new(socket, PollFlags::IN));
        }
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // An interrupted wait only makes the caller try again sooner.
        let _ = poll(&mut sockets, timeout.as_ref());
        self.greet_new_connections();

        let mut admitted = Vec::new();
        for socket in std::mem::take(&mut self.waiting) {
            let mut received = Token::default();
            let peeked = socket.peek(&mut received);
            if peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                self.waiting.push_back(socket);
                continue;
            }
            // Our callers send their token in one packet, so anything else is a stranger. The
            // comparison needn't take constant time, since TLS does the authentication.
            if let Ok(address) = socket.local_addr()
                && let Some(caller) = [Caller::Controller, Caller::Subscriber]
                    .into_iter()
                    .find(|caller| self.channel.token(Some(*caller), address) == received)
            {
                admitted.push((caller, socket));
            }
        }
        let excess = self.waiting.len().saturating_sub(WAITING_MAX);
        self.waiting.drain(..excess);
        admitted
    }

    fn greet_new_connections(&mut self) {
        for listener in &self.listeners {
            for accepted in listener.incoming().take(WAITING_MAX / 4) {
                match accepted {
                    Ok(mut socket) => {
                        if socket.set_nonblocking(true).is_ok()
                            && let Ok(address) = socket.local_addr()
                            && socket.write_all(&self.channel.token(None, address)).is_ok()
                        {
                            self.waiting.push_back(socket);
                        }
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(_) => {
                        self.waiting.pop_front();
                        std::thread::sleep(ACCEPT_DELAY);
                        break;
                    }
                }
            }
        }
    }
}

/// Splits a connection that has finished its handshake. From now on, only writes time out.
fn split(stream: Stream) -> io::Result<(Outgoing, Incoming)> {
    sockopt::set_socket_timeout(&stream, Timeout::Send, Some(TIMEOUT))?;
    sockopt::set_socket_timeout(&stream, Timeout::Recv, None)?;
    let is_broken = Arc::new(Mutex::new(false));
    let outgoing = Outgoing {
        stream: stream.sender(),
        is_broken: Arc::clone(&is_broken),
    };
    let reader = BufReader::new(stream);
    Ok((outgoing, Incoming { reader, is_broken }))
}

pub(super) fn encode(message: &impl Serialize) -> String {
    serde_json::to_string(message).expect("our messages are valid JSON") + "\n"
}

impl Outgoing {
    /// Sends a line from [`encode`], and returns whether that has worked. After a failure, the
    /// receiving half reports an outage.
    pub(super) fn send(&mut self, line: &str) -> bool {
        let mut is_broken = self.is_broken.lock();
        if *is_broken {
            return false;
        }
        if self.stream.write_all(line.as_bytes()).is_err() || self.stream.flush().is_err() {
            *is_broken = true;
            self.stream.finish_reading();
        }
        !*is_broken
    }

    /// Gives up on the connection. The receiving half reports an outage.
    fn abort(self) {
        *self.is_broken.lock() = true;
        self.stream.finish_reading();
    }

    pub(super) fn stream(&self) -> &Stream {
        &self.stream
    }
}

impl Incoming {
    /// Waits for the next message.
    pub(super) fn receive<T: DeserializeOwned>(&mut self) -> Result<T, Disconnect> {
        let error = match read_line(&mut self.reader) {
            // Reconnecting would only bring us the same line again.
            Ok(Some(line)) => {
                return serde_json::from_str(&line).map_err(|bad| Disconnect::Exited(bad.into()));
            }
            Ok(None) if *self.is_broken.lock() => io::Error::other("the connection has broken"),
            Ok(None) => {
                let error = io::Error::other("the connection was closed");
                return Err(Disconnect::Exited(error));
            }
            Err(error) => error,
        };
        // The peer would take an orderly close for our exit, so we reset the connection instead.
        self.reader.get_ref().discard_on_close();
        Err(Disconnect::Outage(error))
    }

    /// Like [`Incoming::receive`], but reports an outage if nothing arrives within `timeout`.
    pub(super) fn receive_within<T: DeserializeOwned>(
        &mut self,
        timeout: Duration,
    ) -> Result<T, Disconnect> {
        let set_timeout = |incoming: &Incoming, timeout| {
            sockopt::set_socket_timeout(incoming.reader.get_ref(), Timeout::Recv, timeout)
                .map_err(io::Error::from)
        };
        set_timeout(self, Some(timeout))?;
        let message = self.receive()?;
        set_timeout(self, None)?;
        Ok(message)
    }
}

/// Reads one line, or returns `None` if the input ends first.
pub(super) fn read_line(input: impl BufRead) -> io::Result<Option<String>> {
    let mut line = String::new();
    let len = input.take(LINE_BYTES_MAX).read_line(&mut line)?;
    if line.ends_with('\n') {
        Ok(Some(line))
    } else if len as u64 == LINE_BYTES_MAX {
        Err(io::Error::new(ErrorKind::InvalidData, "a line is too long"))
    } else {
        Ok(None)
    }
}

/// A message with its sequence number, which starts at 1.
pub(super) type Numbered<T> = (u64, T);

/// Sends the messages between the controller and a node daemon over whichever connection is
/// current. Each new connection repeats the recent messages, and the receiver's [`Inbox`] drops
/// the duplicates. There are too few messages to make acknowledgements worthwhile.
#[derive(Clone, Default)]
pub(super) struct Outbox(Arc<Mutex<OutboxState>>);

#[derive(Default)]
struct OutboxState {
    last_number: u64,
    recent: VecDeque<String>,
    connection: Option<Outgoing>,
}

impl Outbox {
    /// Sends a message now, or else when the outage is over.
    pub(super) fn send(&self, message: &impl Serialize) {
        let mut state = self.0.lock();
        state.last_number += 1;
        let line = encode(&(state.last_number, message));
        if let Some(connection) = &mut state.connection {
            connection.send(&line);
        }
        if state.recent.len() == RECENT_MAX {
            state.recent.pop_front();
        }
        state.recent.push_back(line);
    }

    /// Switches to a new connection.
    pub(super) fn attach(&self, mut connection: Outgoing) {
        let mut state = self.0.lock();
        for line in &state.recent {
            connection.send(line);
        }
        if let Some(earlier) = state.connection.replace(connection) {
            earlier.abort();
        }
    }
}

/// Recognizes the messages that the peer's [`Outbox`] has repeated.
#[derive(Default)]
pub(super) struct Inbox {
    last_number: u64,
}

impl Inbox {
    /// Returns the message, unless we have received it before.
    pub(super) fn admit<T>(&mut self, (number, message): Numbered<T>) -> Option<T> {
        if number <= self.last_number {
            return None;
        }
        self.last_number = number;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use mcomp_test_support::wait;
    use mcomp_wire::timeouts::OUTAGE_TIMEOUT;

    use super::*;

    struct Daemon {
        channel: Channel,
        address: SocketAddr,
        acceptor: Acceptor,
    }

    impl Daemon {
        fn new() -> Daemon {
            let channel = Channel {
                keyring: Keyring::random().unwrap(),
                outage_timeout: OUTAGE_TIMEOUT,
            };
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            Daemon {
                address: listener.local_addr().unwrap(),
                acceptor: Acceptor::new(vec![listener], &channel).unwrap(),
                channel,
            }
        }

        /// Runs `caller`, and returns its result and the connection that we have accepted from it.
        fn serve<T: Send>(
            &mut self,
            caller: impl FnOnce(SocketAddr) -> T + Send,
        ) -> (T, Option<(Outgoing, Incoming)>) {
            let address = self.address;
            thread::scope(|scope| {
                let caller = scope.spawn(move || caller(address));
                let mut accepted = None;
                while !caller.is_finished() {
                    for (_, socket) in self.acceptor.poll(Some(ACCEPT_DELAY)) {
                        accepted = self.channel.accept(socket).ok();
                    }
                }
                (caller.join().unwrap(), accepted)
            })
        }

        /// Returns the controller's and the node daemon's end of a new connection.
        fn connect(&mut self) -> [(Outgoing, Incoming); 2] {
            let channel = self.channel.clone();
            let (near, far) =
                self.serve(|address| channel.connect(address, Caller::Controller, wait::TIMEOUT));
            [near.unwrap(), far.unwrap()]
        }
    }

    #[test]
    fn another_cluster_at_the_port_counts_as_a_refusal() {
        let other = Daemon::new().channel;
        let (connected, accepted) = Daemon::new()
            .serve(|address| other.connect(address, Caller::Controller, wait::TIMEOUT));
        assert!(matches!(connected, Err(Disconnect::Exited(_))));
        assert!(accepted.is_none());
    }

    #[test]
    fn the_token_is_no_substitute_for_the_admin_key() {
        let mut daemon = Daemon::new();
        let channel = daemon.channel.clone();
        let (connected, accepted) = daemon.serve(|address| {
            let mut socket = TcpStream::connect(address).unwrap();
            let token = channel.token(Some(Caller::Controller), address);
            socket.write_all(&token).unwrap();
            socket.read_exact(&mut Token::default()).unwrap();
            let tls = Tls::new(&channel.keyring, true);
            Stream::from(socket).connect_tls(&tls, Role::Client, TIMEOUT, &Cancellation::default())
        });
        assert!(connected.is_ok() && accepted.is_none());
    }

    #[test]
    fn strangers_at_the_controllers_address_cannot_keep_it_out() {
        let mut daemon = Daemon::new();
        let mut strangers = Vec::new();
        for number in 0..WAITING_MAX + 100 {
            let mut stranger = TcpStream::connect(daemon.address).unwrap();
            if number % 8 == 0 {
                stranger.write_all(&[1; 40]).unwrap();
            }
            strangers.push(stranger);
            assert!(daemon.acceptor.poll(Some(Duration::ZERO)).is_empty());
        }
        assert_eq!(daemon.acceptor.waiting.len(), WAITING_MAX);
        daemon.connect();
    }

    #[test]
    fn only_an_orderly_close_is_evidence_of_an_exit() {
        let mut daemon = Daemon::new();
        let [near, (_, mut far)] = daemon.connect();
        drop(near);
        assert!(matches!(far.receive::<u8>(), Err(Disconnect::Exited(_))));

        let [(outgoing, mut near), (mut far_outgoing, mut far)] = daemon.connect();
        outgoing.abort();
        assert!(matches!(near.receive::<u8>(), Err(Disconnect::Outage(_))));
        drop(near);
        // A send consumes the reset, after which the kernel reports the end of the stream.
        wait::wait_until("the reset arrives", || !far_outgoing.send("0\n"));
        assert!(matches!(far.receive::<u8>(), Err(Disconnect::Outage(_))));
    }

    #[test]
    fn messages_arrive_once_although_connections_break() {
        let mut daemon = Daemon::new();
        let outbox = Outbox::default();
        let mut inbox = Inbox::default();
        let mut received = Vec::<usize>::new();
        for round in 0..3 {
            // This one goes to the previous connection, whose other end is closed.
            outbox.send(&(2 * round));
            let [(outgoing, _near), (_, mut far)] = daemon.connect();
            outbox.attach(outgoing);
            outbox.send(&(2 * round + 1));
            while received.len() < 2 * round + 2 {
                received.extend(inbox.admit::<usize>(far.receive().unwrap()));
            }
        }
        assert_eq!(received, [0, 1, 2, 3, 4, 5]);
    }
}
