//! A network between the servers of a cluster that can have faults. Each server reaches each other
//! one through a port of its own, and a rule applies to what passes there.
//!
//! Frames are forwarded, delayed or lost as a whole. A rule applies to all messages from one server
//! to another, on any connection, including replies. So the network can fail in one direction only.
//!
//! An encrypted connection is forwarded as TLS records, so the rules about kinds of messages don't
//! apply to it. To use them with a secret, set `security.encrypt = false`.
//!
//! Clients connect to the servers directly, unless a test gives them the ports of a server or a
//! network of their own.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mcomp_client::Options;
use mcomp_test_support::scratch::ScratchCluster;
use mcomp_wire::{HEADER_LEN, Header, Kind, flags};

/// What happens to messages from one server to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// They arrive.
    Pass,
    /// They wait until the rule changes and arrive then, as with TCP when packets are lost for a
    /// while.
    Hold,
    /// Those of this kind wait until the rule changes, and others arrive.
    HoldKind(Kind),
    /// Data requests of a client wait until the rule changes, and other messages arrive.
    HoldData,
    /// Those on connections from before this instant wait until the rule changes, as in a proxy
    /// that is stuck. They arrive then, even if their sender has reset the connection.
    HoldOpenedBefore(Instant),
    /// They are lost, and the connection stays open.
    Lose,
    /// Those about the metadata are lost, and others arrive.
    LoseMetadata,
    /// Those about replicated blocks are lost, and others arrive.
    LoseBlocks,
    /// They arrive, and once more after the next message.
    Repeat,
    /// Connections are closed, and new ones are refused.
    Refuse,
    /// They arrive after this delay, or up to twice as late.
    Delay(Duration),
    /// They trickle in, at this many bytes per second on each connection.
    Slow(usize),
}

/// The network. Dropping it closes all connections and ends its threads.
#[derive(Debug)]
pub(crate) struct Network {
    shared: Arc<NetworkShared>,
    ports: Vec<Vec<SocketAddr>>,
    acceptors: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct NetworkShared {
    /// The addresses of the servers.
    servers: Vec<String>,
    state: Mutex<NetworkState>,
    changed: Condvar,
}

#[derive(Debug)]
struct NetworkState {
    /// By sender and receiver.
    rules: Vec<Vec<Rule>>,
    /// Both sockets of every connection, with the ids of the connecting server and of the other
    /// one.
    sockets: Vec<(usize, usize, TcpStream)>,
    /// Number of messages that wait because of [`Rule::HoldKind`] or [`Rule::HoldData`].
    held: usize,
    /// Number of bytes that have been forwarded.
    received: u64,
    /// Number of bytes that have been dropped.
    lost: u64,
    stopped: bool,
}

impl Network {
    /// A network without faults between servers with these addresses.
    pub(crate) fn between(servers: Vec<String>) -> Network {
        let n = servers.len();
        let rules = vec![vec![Rule::Pass; n]; n];
        let state = Mutex::new(NetworkState {
            rules,
            sockets: Vec::new(),
            held: 0,
            received: 0,
            lost: 0,
            stopped: false,
        });
        let shared = Arc::new(NetworkShared {
            servers,
            state,
            changed: Condvar::new(),
        });
        let mut network = Network {
            shared,
            ports: Vec::new(),
            acceptors: Vec::new(),
        };
        for from in 0..n {
            let ports = (0..n).map(|to| network.listen(from, to)).collect();
            network.ports.push(ports);
        }
        network
    }

    /// A network between one client and the servers of a cluster. The client has the last ID.
    pub(crate) fn before(cluster: &ScratchCluster) -> Network {
        let servers = cluster.config().n();
        // Nobody connects to the client, so any address will do for it.
        Network::between(
            (0..=servers)
                .map(|id| cluster.address(id % servers))
                .collect(),
        )
    }

    /// Options of a client that sends everything through a network from [`Network::before`].
    pub(crate) fn client_options(&self, cluster: &ScratchCluster) -> Options {
        let client = self.client();
        Options {
            servers: (0..client).map(|to| self.address(client, to)).collect(),
            has_fixed_servers: true,
            unix: false,
            segment: false,
            ..Options::from_config(&cluster.config())
        }
    }

    fn client(&self) -> u32 {
        self.ports.len() as u32 - 1
    }

    /// Sets the rule for messages from the client of [`Network::before`].
    pub(crate) fn set_rule_for_requests(&self, rule: Rule) {
        for server in 0..self.client() {
            self.set_rule(self.client(), server, rule);
        }
    }

    /// Sets the rule for messages to the client of [`Network::before`].
    pub(crate) fn set_rule_for_replies(&self, rule: Rule) {
        for server in 0..self.client() {
            self.set_rule(server, self.client(), rule);
        }
    }

    fn listen(&mut self, from: usize, to: usize) -> SocketAddr {
        let ip = self.shared.servers[to]
            .rsplit_once(':')
            .expect("an address has a port")
            .0;
        let listener = TcpListener::bind(format!("{ip}:0")).expect("a port of the network");
        let shared = Arc::clone(&self.shared);
        let port = listener.local_addr().expect("it is bound");
        self.acceptors.push(std::thread::spawn(move || {
            shared.accept(from, to, &listener)
        }));
        port
    }

    /// The address at which server `from` reaches server `to`.
    pub(crate) fn address(&self, from: u32, to: u32) -> String {
        self.ports[from as usize][to as usize].to_string()
    }

    /// Sets the rule for messages from server `from` to server `to`.
    pub(crate) fn set_rule(&self, from: u32, to: u32, rule: Rule) {
        let mut state = self.shared.lock();
        state.rules[from as usize][to as usize] = rule;
        if rule == Rule::Refuse {
            state.close(|one, other| (one, other) == (from as usize, to as usize));
        }
        self.shared.changed.notify_all();
    }

    /// Applies a rule between servers of different sides, in both directions. Within a side
    /// everything arrives.
    pub(crate) fn split(&self, sides: &[&[u32]], rule: Rule) {
        let side_of = |id: u32| {
            sides
                .iter()
                .position(|side| side.contains(&id))
                .expect("each server is on a side")
        };
        let n = self.ports.len() as u32;
        for (from, to) in (0..n).flat_map(|from| (0..n).map(move |to| (from, to))) {
            self.set_rule(
                from,
                to,
                if side_of(from) == side_of(to) {
                    Rule::Pass
                } else {
                    rule
                },
            );
        }
    }

    /// Number of messages that wait because of [`Rule::HoldKind`] or [`Rule::HoldData`].
    pub(crate) fn held(&self) -> usize {
        self.shared.lock().held
    }

    /// Number of bytes that the servers have received so far.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.shared.lock().received
    }

    /// Number of bytes that the rules have dropped so far.
    pub(crate) fn lost_bytes(&self) -> u64 {
        self.shared.lock().lost
    }

    /// Removes all faults.
    pub(crate) fn heal(&self) {
        self.split(
            &[&(0..self.ports.len() as u32).collect::<Vec<_>>()],
            Rule::Pass,
        );
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        {
            let mut state = self.shared.lock();
            state.stopped = true;
            state.close(|_, _| true);
            self.shared.changed.notify_all();
        }
        // Each thread waits in `accept`, and checks the flag after the next connection.
        for port in self.ports.iter().flatten() {
            drop(TcpStream::connect(port));
        }
        for acceptor in self.acceptors.drain(..) {
            // A thread that panicked has printed its message.
            let _ = acceptor.join();
        }
    }
}

impl NetworkState {
    fn close(&mut self, matches: impl Fn(usize, usize) -> bool) {
        self.sockets.retain(|(from, to, socket)| {
            let is_closed = matches(*from, *to);
            if is_closed {
                // The peer may have closed the connection already.
                let _ = socket.shutdown(Shutdown::Both);
            }
            !is_closed
        });
    }
}

impl NetworkShared {
    fn accept(self: Arc<NetworkShared>, from: usize, to: usize, listener: &TcpListener) {
        std::thread::scope(|scope| {
            while let Ok((near, _)) = listener.accept() {
                if !self.register(from, to, &near) {
                    if self.lock().stopped {
                        return;
                    }
                    continue;
                }
                let shared = &self;
                scope.spawn(move || shared.connect(from, to, &near));
            }
        });
    }

    /// Registers a connection. Returns false if the rule forbids it.
    fn register(&self, from: usize, to: usize, socket: &TcpStream) -> bool {
        let mut state = self.lock();
        if state.stopped || state.rules[from][to] == Rule::Refuse {
            return false;
        }
        // Removes connections that both sides have closed.
        state
            .sockets
            .retain(|(_, _, socket)| socket.peer_addr().is_ok());
        state
            .sockets
            .push((from, to, socket.try_clone().expect("a handle")));
        true
    }

    /// Forwards a connection that server `from` has opened. The connection to `to` is opened when
    /// the first frame arrives.
    fn connect(&self, from: usize, to: usize, near: &TcpStream) {
        let mut frames = Frames::of(near);
        let first = std::iter::from_fn(|| frames.next()).find(|_| self.arrives(from, to));
        let Some(first) = first else { return };
        let far = TcpStream::connect(&self.servers[to])
            .ok()
            .filter(|far| self.register(from, to, far));
        let Some(far) = far else {
            let _ = near.shutdown(Shutdown::Both);
            return;
        };
        for socket in [near, &far] {
            socket.set_nodelay(true).expect("an option of a socket");
        }
        std::thread::scope(|scope| {
            scope.spawn(|| self.forward(to, from, Frames::of(&far), near));
            if (&far).write_all(&first).is_ok() {
                self.forward(from, to, frames, &far);
            }
        });
    }

    /// Forwards messages from `from` to `to` until one side closes. Closing the connection is
    /// subject to the rule too.
    fn forward(&self, from: usize, to: usize, mut frames: Frames<'_>, mut far: &TcpStream) {
        let opened = Instant::now();
        let mut before: Option<Vec<u8>> = None;
        while let Some(frame) = frames.next() {
            self.hold_selected(from, to, &frame, opened);
            let is_lost = match self.lock().rules[from][to] {
                Rule::LoseMetadata => has_kind(&frame, Kind::Peer),
                Rule::LoseBlocks => has_kind(&frame, Kind::Replicas),
                _ => false,
            };
            if is_lost || !self.arrives(from, to) {
                self.lock().lost += frame.len() as u64;
                continue;
            }
            self.lock().received += frame.len() as u64;
            // TLS records and handshakes cannot be repeated.
            let repetition = before
                .take()
                .filter(|_| self.lock().rules[from][to] == Rule::Repeat);
            if self.deliver(from, to, &frame, far).is_err()
                || repetition.is_some_and(|repetition| far.write_all(&repetition).is_err())
            {
                break;
            }
            before = is_replica_message(&frame).then_some(frame);
        }
        self.end_arrives(from, to);
        for socket in [frames.socket, far] {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Writes a frame to `far`, at the rate that the rule allows.
    fn deliver(
        &self,
        from: usize,
        to: usize,
        mut frame: &[u8],
        mut far: &TcpStream,
    ) -> std::io::Result<()> {
        const PACKET: usize = 4096;
        while !frame.is_empty() {
            let Rule::Slow(rate) = self.lock().rules[from][to] else {
                return far.write_all(frame);
            };
            let (packet, rest) = frame.split_at(frame.len().min(PACKET));
            std::thread::sleep(Duration::from_secs_f64(packet.len() as f64 / rate as f64));
            far.write_all(packet)?;
            frame = rest;
        }
        Ok(())
    }

    /// Waits while the rule holds this frame, because of its kind or because of when its connection
    /// was `opened`.
    fn hold_selected(&self, from: usize, to: usize, frame: &[u8], opened: Instant) {
        let is_held = |state: &mut NetworkState| match state.rules[from][to] {
            _ if state.stopped => false,
            Rule::HoldKind(kind) => has_kind(frame, kind),
            Rule::HoldOpenedBefore(instant) => opened < instant,
            rule => rule == Rule::HoldData && is_data_request(frame),
        };
        let mut state = self.lock();
        state.held += 1;
        state = self
            .changed
            .wait_while(state, is_held)
            .expect("no thread has failed");
        state.held -= 1;
    }

    /// Waits as long as the rule requires. Returns false if the message is lost.
    fn arrives(&self, from: usize, to: usize) -> bool {
        self.wait_for_rule(from, to, |rule| rule == Rule::Lose)
    }

    /// Waits until the receiver may notice that the connection has ended.
    fn end_arrives(&self, from: usize, to: usize) {
        self.wait_for_rule(from, to, |_| false);
    }

    fn wait_for_rule(&self, from: usize, to: usize, is_lost: impl Fn(Rule) -> bool) -> bool {
        let mut state = self.lock();
        let begun = Instant::now();
        loop {
            let rule = state.rules[from][to];
            if is_lost(rule) && !state.stopped {
                return false;
            }
            let left = match rule {
                Rule::Pass
                | Rule::Refuse
                | Rule::Repeat
                | Rule::Slow(_)
                | Rule::LoseMetadata
                | Rule::LoseBlocks => Duration::ZERO,
                Rule::HoldKind(_) | Rule::HoldData | Rule::HoldOpenedBefore(_) => Duration::ZERO,
                Rule::Hold | Rule::Lose => Duration::MAX,
                Rule::Delay(delay) => delay.saturating_sub(begun.elapsed()),
            };
            if state.stopped || left.is_zero() {
                return true;
            }
            state = self
                .changed
                .wait_timeout(state, left)
                .expect("no thread has failed")
                .0;
        }
    }

    fn lock(&self) -> MutexGuard<'_, NetworkState> {
        self.state.lock().expect("no thread has failed")
    }
}

/// Whether these are messages between replicas, which may arrive twice. Other messages rely on TCP.
fn is_replica_message(frames: &[u8]) -> bool {
    has_kind(frames, Kind::Replicas)
}

/// Whether the first frame is a request that reads or changes memory.
fn is_data_request(frames: &[u8]) -> bool {
    let header = frames
        .first_chunk::<HEADER_LEN>()
        .and_then(|bytes| Header::parse(bytes).ok());
    let request = header.filter(|header| header.flags & flags::REPLY == 0);
    request
        .and_then(|header| Kind::from_wire(header.kind))
        .is_some_and(Kind::is_data)
}

/// Whether the first frame has this kind.
fn has_kind(frames: &[u8], kind: Kind) -> bool {
    let header = frames
        .first_chunk::<HEADER_LEN>()
        .and_then(|bytes| Header::parse(bytes).ok());
    header.is_some_and(|header| header.kind == kind as u8)
}

/// The bytes of a connection, split between frames or TLS records.
struct Frames<'a> {
    socket: &'a TcpStream,
    bytes: Vec<u8>,
}

impl Frames<'_> {
    fn of(socket: &TcpStream) -> Frames<'_> {
        Frames {
            socket,
            bytes: Vec::new(),
        }
    }

    /// Returns one or more complete frames or TLS records, or `None` at the end.
    fn next(&mut self) -> Option<Vec<u8>> {
        let mut buffer = [0; 64 << 10];
        loop {
            let whole = self.whole_bytes();
            if whole > 0 {
                let rest = self.bytes.split_off(whole);
                return Some(std::mem::replace(&mut self.bytes, rest));
            }
            let count = self
                .socket
                .read(&mut buffer)
                .ok()
                .filter(|count| *count > 0)?;
            self.bytes.extend_from_slice(&buffer[..count]);
        }
    }

    /// Length of the complete frames and TLS records at the start of the buffer.
    fn whole_bytes(&self) -> usize {
        let mut at = 0;
        while let Some(length) = first_length(&self.bytes[at..]) {
            if at + length > self.bytes.len() {
                break;
            }
            at += length;
        }
        at
    }
}

/// The length of the frame or TLS record that `bytes` begins with, once its header is complete.
fn first_length(bytes: &[u8]) -> Option<usize> {
    // A record begins with its content type, two bytes of version and its length (RFC 8446, 5.1).
    if let [20..=23, _, _, high, low, ..] = *bytes {
        return Some(5 + usize::from(u16::from_be_bytes([high, low])));
    }
    let header = Header::parse(bytes.first_chunk()?).expect("servers send frames");
    Some(HEADER_LEN + header.length as usize)
}
