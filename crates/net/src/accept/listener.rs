//! Listening sockets, and the rule that a process without a secret listens on loopback only.
//!
//! Promises:
//! - A host name is served on all of its addresses that this machine has.
//! - Another user cannot keep a process from a Unix socket: see [`socket_name`].
//! - Sockets can outlive the service that accepts on them. So a reload refuses no peer, and frees
//!   no address for a stranger.

use std::io::{self, ErrorKind};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use crate::socket::local::is_open_to_others;
use crate::tls::Tls;
use crate::{Endpoint, Stream, socket_name};

/// TCP connections that wait for `accept`. The kernels of further peers retry for a while.
const BACKLOG: i32 = 1024;

/// The listening sockets of one endpoint.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    /// At least one socket. They do not block, and [`KeptListeners`] may share them.
    sockets: Vec<Arc<Socket>>,
    /// Certificates for TCP connections.
    tls: Option<Tls>,
    /// Selects the socket that is tried first, so that a flood of one does not starve the others.
    /// Relaxed: it is a count.
    turn: AtomicUsize,
    is_closed: AtomicBool,
    /// An eventfd(2) that is readable after [`Listener::close`].
    closed: OwnedFd,
}

/// Sockets of a service that has ended, for the next one in the same process. Peers wait in their
/// queues meanwhile.
///
/// Drop it when the next service runs. That closes the sockets which are no longer needed.
#[derive(Clone, Debug, Default)]
pub struct KeptListeners(Vec<(Endpoint, Vec<Arc<Socket>>)>);

/// Addresses on which a process may listen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenScope {
    /// Only those that other machines cannot reach.
    Loopback,
    /// All addresses.
    Any,
}

/// Reason why a process does not listen.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address is outside of the [`ListenScope`].
    #[error("it is not a loopback address")]
    Exposed,
    /// The operating system rejects the address.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ListenScope {
    /// Scope of a process. Without a secret, it cannot authenticate the peers on other machines.
    pub fn new(has_secret: bool) -> ListenScope {
        if has_secret {
            ListenScope::Any
        } else {
            ListenScope::Loopback
        }
    }

    /// Whether the scope contains `host:port`, as it resolves now.
    pub fn allows(self, address: &str) -> bool {
        self == ListenScope::Any || !is_open_to_others(address)
    }

    fn check_bound(self, sockets: &[Arc<Socket>]) -> Result<(), ListenError> {
        let is_loopback = |socket: &Arc<Socket>| {
            tcp_address(socket).is_some_and(|address| address.ip().is_loopback())
        };
        if self == ListenScope::Any || sockets.iter().all(is_loopback) {
            Ok(())
        } else {
            Err(ListenError::Exposed)
        }
    }
}

impl KeptListeners {
    /// Keeps the sockets of these listeners open, also after [`Listener::close`].
    pub fn of<'a>(listeners: impl IntoIterator<Item = &'a Listener>) -> KeptListeners {
        let keep = |listener: &Listener| (listener.endpoint.clone(), listener.sockets.clone());
        KeptListeners(listeners.into_iter().map(keep).collect())
    }

    /// Listens on `host:port` if `scope` contains it, with the kept sockets or with new ones.
    /// Connections use TLS if there are certificates.
    pub fn open_tcp(
        &self,
        address: &str,
        tls: Option<&Tls>,
        scope: ListenScope,
    ) -> Result<Listener, ListenError> {
        let endpoint = Endpoint::Tcp(address.to_owned());
        let sockets = match self.find(&endpoint) {
            Some(kept) => kept,
            None if scope.allows(address) => bind_tcp(address)?,
            None => return Err(ListenError::Exposed),
        };
        // The host name may have had other addresses at the time of the bind.
        scope.check_bound(&sockets)?;
        Ok(Listener::new(endpoint, sockets, tls.cloned())?)
    }

    /// Listens for the name of a Unix socket, with the kept sockets or with a new one.
    ///
    /// # Errors
    /// `AddrInUse` if this user has another listener for the name.
    pub fn open_unix(&self, name: &str) -> io::Result<Listener> {
        let endpoint = Endpoint::Unix(name.to_owned());
        let Some(mut sockets) = self.find(&endpoint) else {
            return Listener::bind(&endpoint);
        };
        // If the kept socket has a substitute, the name itself may be free by now.
        if let Ok(socket) = socket_name::bind_exactly(name) {
            sockets.push(Arc::new(socket.into()));
        }
        Listener::new(endpoint, sockets, None)
    }

    fn find(&self, endpoint: &Endpoint) -> Option<Vec<Arc<Socket>>> {
        self.0
            .iter()
            .find(|(kept, _)| kept == endpoint)
            .map(|(_, sockets)| sockets.clone())
    }
}

impl Listener {
    /// Starts to listen on any endpoint, without TLS. A TCP port is free again as soon as the
    /// process that used it has ended.
    ///
    /// # Errors
    /// `AddrInUse` if one of the TCP addresses is taken, or if this user has another listener for
    /// the Unix socket.
    pub fn bind(endpoint: &Endpoint) -> io::Result<Listener> {
        let sockets = match endpoint {
            Endpoint::Tcp(address) => bind_tcp(address)?,
            Endpoint::Unix(name) => vec![bind_unix(name)?],
        };
        Listener::new(endpoint.clone(), sockets, None)
    }

    fn new(
        endpoint: Endpoint,
        sockets: Vec<Arc<Socket>>,
        tls: Option<Tls>,
    ) -> io::Result<Listener> {
        for socket in &sockets {
            socket.set_nonblocking(true)?;
        }
        let closed = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Listener {
            endpoint,
            sockets,
            tls,
            turn: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            closed,
        })
    }

    /// First address of a TCP listener, with its actual port.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        tcp_address(&self.sockets[0])
    }

    /// Waits for the next connection. Call [`Stream::shake_hands`] on it before anything else.
    pub fn accept(&self) -> io::Result<Stream> {
        self.stream_of(self.accept_socket()?)
    }

    /// Like [`Listener::accept`], for a caller with a protocol of its own.
    pub fn accept_socket(&self) -> io::Result<OwnedFd> {
        loop {
            self.wait(None, true);
            match self.try_accept_socket() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => return accepted,
            }
        }
    }

    /// Makes all current and later calls of [`Listener::accept`] fail. New peers are refused,
    /// unless the sockets are kept.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // It fails only if the counter is full, and is readable then.
        let _ = rustix::io::write(&self.closed, &1u64.to_le_bytes());
        for socket in self
            .sockets
            .iter()
            .filter(|socket| Arc::strong_count(socket) == 1)
        {
            // An error means that the socket no longer listens.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Whether [`Listener::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Events of a new connection, and of the close.
    pub(crate) fn events(&self) -> Vec<PollFd<'_>> {
        let sockets = self
            .sockets
            .iter()
            .map(|socket| PollFd::new(&**socket, PollFlags::IN));
        sockets
            .chain([PollFd::new(&self.closed, PollFlags::IN)])
            .collect()
    }

    /// Returns whether one of the events has happened, or `other` is readable. With `blocks`, it
    /// waits for that.
    pub(crate) fn wait(&self, other: Option<BorrowedFd<'_>>, blocks: bool) -> bool {
        let mut events = self.events();
        events.extend(other.map(|other| PollFd::from_borrowed_fd(other, PollFlags::IN)));
        let timeout = if blocks {
            None
        } else {
            Some(Timespec::default())
        };
        // After an error, such as an interruption, the caller looks for itself.
        poll(&mut events, timeout.as_ref()) != Ok(0)
    }

    /// Takes a connection that waits. Fails with `WouldBlock` if there is none.
    pub(crate) fn try_accept_socket(&self) -> io::Result<OwnedFd> {
        if self.is_closed() {
            return Err(Errno::INVAL.into());
        }
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % self.sockets.len();
        for socket in self.sockets[first..].iter().chain(&self.sockets[..first]) {
            match socket.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => return Ok(accepted?.0.into()),
            }
        }
        Err(Errno::AGAIN.into())
    }

    /// Prepares an accepted socket for frames.
    pub(crate) fn stream_of(&self, socket: OwnedFd) -> io::Result<Stream> {
        if matches!(self.endpoint, Endpoint::Unix(_)) {
            return Ok(UnixStream::from(socket).into());
        }
        let socket = TcpStream::from(socket);
        // A failure concerns this connection only, as if the peer had left.
        set_options(&socket).map_err(|_| Errno::CONNABORTED)?;
        match &self.tls {
            Some(tls) => tls
                .accept(Arc::new(socket.into()))
                .map(Box::new)
                .map(Stream::Tls),
            None => Ok(socket.into()),
        }
    }
}

/// End of the message for an error of [`Listener::bind`]: the next step, or an empty text.
pub fn listen_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "; use an address of this machine. Behind NAT or in a container, pass the local \
             address with --listen"
        }
        _ => "",
    }
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Without this, a peer whose machine has failed would keep its connection forever.
    SockRef::from(stream).set_tcp_keepalive(&keepalive())
}

/// The kernel probes a silent peer after a minute, and closes the connection after three unanswered
/// probes.
fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(10))
        .with_retries(3)
}

fn tcp_address(socket: &Socket) -> Option<SocketAddr> {
    socket.local_addr().ok()?.as_socket()
}

fn bind_unix(name: &str) -> io::Result<Arc<Socket>> {
    let socket = Socket::from(socket_name::listen(name)?);
    if socket.local_addr()?.as_abstract_namespace() != Some(name.as_bytes()) {
        tracing::warn!("socket name @{name} is taken by another process: using a substitute");
    }
    Ok(Arc::new(socket))
}

fn bind_tcp(address: &str) -> io::Result<Vec<Arc<Socket>>> {
    let mut addresses = Vec::new();
    // /etc/hosts may have an address twice.
    for found in address.to_socket_addrs()? {
        if !addresses.contains(&found) {
            addresses.push(found);
        }
    }
    bind_all(&addresses)
}

/// Listens on all `addresses` that this machine has. One that is taken is an error, because peers
/// would reach its holder.
fn bind_all(addresses: &[SocketAddr]) -> io::Result<Vec<Arc<Socket>>> {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let mut sockets: Vec<Arc<Socket>> = Vec::new();
    let mut absence = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for mut address in addresses.iter().copied() {
        // For port 0, the first socket selects the port of all.
        if let Some(first) = sockets.first().and_then(|socket| tcp_address(socket)) {
            address.set_port(first.port());
        }
        match bind_address(address, has_ipv4) {
            Ok(socket) => sockets.push(Arc::new(socket)),
            Err(error) if Errno::from_io_error(&error).is_some_and(is_absent_address) => {
                absence = error
            }
            Err(error) => return Err(error),
        }
    }
    if sockets.is_empty() {
        Err(absence)
    } else {
        Ok(sockets)
    }
}

/// Whether this error of a bind says that the machine lacks the address or IPv6, or that a
/// link-local address lacks its scope.
pub fn is_absent_address(errno: Errno) -> bool {
    [
        Errno::ADDRNOTAVAIL,
        Errno::AFNOSUPPORT,
        Errno::INVAL,
        Errno::NODEV,
    ]
    .contains(&errno)
}

fn bind_address(address: SocketAddr, has_ipv4: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    // Otherwise `::` would also take the port of all IPv4 addresses.
    if has_ipv4 && address.is_ipv6() && address.ip().is_unspecified() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use mcomp_test_support::skip::skip;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn other_machines_reach_all_but_loopback() {
        let is_open = |address| {
            let open = |kept: &KeptListeners, scope| kept.open_tcp(address, None, scope);
            let none = KeptListeners::default();
            let is_rejected = matches!(
                open(&none, ListenScope::Loopback),
                Err(ListenError::Exposed)
            );
            let kept = KeptListeners::of([&open(&none, ListenScope::Any).unwrap()]);
            assert_eq!(
                open(&kept, ListenScope::Loopback).is_err(),
                is_rejected,
                "{address} after the bind"
            );
            is_rejected
        };
        assert!(is_open("0.0.0.0:0"));
        assert!(!is_open("127.0.0.1:0"));
    }

    /// RFC 5737 and RFC 3849 reserve the absent addresses for documentation.
    #[test]
    fn all_addresses_of_this_machine_are_served() {
        if TcpListener::bind("[::1]:0").is_err() {
            return skip("this machine has no IPv6");
        }
        let bind = |texts: &[&str]| {
            bind_all(&Vec::from_iter(
                texts.iter().map(|text| text.parse().unwrap()),
            ))
        };
        // The port that the first socket selects may be in use on the other address.
        let addresses = [
            "203.0.113.1:0",
            "[::1]:0",
            "[2001:db8::1]:0",
            "[fe80::1]:0",
            "127.0.0.1:0",
        ];
        let sockets = (0..10).find_map(|_| bind(&addresses).ok()).unwrap();
        let listener = Listener::new(Endpoint::Tcp(String::new()), sockets, None).unwrap();
        let port = listener.tcp_address().unwrap().port();
        for host in ["[::1]", "127.0.0.1"] {
            let _peer = Stream::connect(&Endpoint::Tcp(format!("{host}:{port}")), TIMEOUT).unwrap();
            assert!(listener.accept().unwrap().peer().starts_with(host));
        }
        let taken = bind(&[&format!("127.0.0.2:{port}"), &format!("[::1]:{port}")]);
        assert_eq!(taken.unwrap_err().kind(), ErrorKind::AddrInUse);
        assert_eq!(
            bind(&["203.0.113.1:0"]).unwrap_err().kind(),
            ErrorKind::AddrNotAvailable
        );
    }

    #[test]
    fn a_peer_waits_in_a_kept_socket_for_the_next_listener() {
        let name = format!("mcomp-net-kept.{}", std::process::id());
        let endpoint = Endpoint::Unix(name.clone());
        let first = Listener::bind(&endpoint).unwrap();
        let kept = KeptListeners::of([&first]);
        first.close();
        let _peer = Stream::connect(&endpoint, TIMEOUT).unwrap();
        first.accept().unwrap_err();
        drop(first);
        let second = kept.open_unix(&name).unwrap();
        drop(kept);
        second.accept().unwrap();
        second.close();
        assert_eq!(
            Stream::connect(&endpoint, TIMEOUT).unwrap_err().kind(),
            ErrorKind::ConnectionRefused
        );
    }
}
