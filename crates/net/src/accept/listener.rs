//! Listening sockets for TCP and Unix endpoints.
//!
//! - A process without a secret can't authenticate peers, so it listens only on loopback addresses.
//! - If a host name resolves to several addresses, we listen on all that belong to this machine.
//! - Another user can't stop us from listening by taking the name of our Unix socket. See
//!   [`socket_name`].
//! - Sockets can stay open while the service restarts for a configuration reload. No peer is
//!   refused in the meantime, and no other process gets a chance to bind the address.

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
use crate::{Endpoint, Stream, socket_name};

/// Length of the kernel's queue of TCP connections that are waiting for `accept`. When the queue is
/// full, the kernels of connecting peers keep retrying for a while. All workers of a large job can
/// connect at once, so we ask for as much as Linux allows by default.
const BACKLOG: i32 = 4096;

/// The sockets that listen on one endpoint. There can be several, for example if a host name
/// resolves to several addresses.
#[derive(Debug)]
pub struct Listener {
    endpoint: Endpoint,
    scope: ListenScope,
    /// The non-blocking listening sockets, which may be shared with [`KeptListeners`]. Never empty.
    sockets: Vec<Arc<Socket>>,
    /// A round-robin counter that selects the socket to try first, so that a flood on one socket
    /// can't starve the others. Relaxed ordering suffices, because it synchronizes nothing.
    turn: AtomicUsize,
    is_closed: AtomicBool,
    /// An eventfd(2) that [`Listener::close`] makes readable, to wake threads that are waiting for
    /// a connection.
    closed: OwnedFd,
}

/// Keeps listening sockets open while a service restarts within the same process, for example to
/// reload its configuration. Peers that connect in the meantime wait in the accept queues.
///
/// Drop this once the new service is running, to close the sockets that it didn't take over.
#[derive(Clone, Debug, Default)]
pub struct KeptListeners(Vec<(Endpoint, Vec<Arc<Socket>>)>);

/// The addresses on which a process is allowed to listen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenScope {
    /// Only loopback addresses, which other machines can't reach. This is for a process without a
    /// secret.
    Loopback,
    /// Any address.
    Any,
}

/// Whether another socket already holds the TCP port that a process is going to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    Free,
    /// See [`KeptListeners::open_reserved_tcp`].
    Reserved,
}

/// Why a process couldn't start listening.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// The address is reachable from other machines, which the [`ListenScope`] forbids.
    #[error("it is not a loopback address")]
    Exposed,
    /// Resolving or binding the address failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl ListenScope {
    /// Returns the scope for a process. A process without a secret can't authenticate peers on
    /// other machines, so it is restricted to loopback.
    pub fn new(has_secret: bool) -> ListenScope {
        if has_secret {
            ListenScope::Any
        } else {
            ListenScope::Loopback
        }
    }

    /// Whether this scope allows listening on `host:port`, given what the host currently resolves
    /// to.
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
    /// Keeps the sockets of these listeners open, even after [`Listener::close`].
    pub fn of<'a>(listeners: impl IntoIterator<Item = &'a Listener>) -> KeptListeners {
        let keep = |listener: &Listener| (listener.endpoint.clone(), listener.sockets.clone());
        KeptListeners(listeners.into_iter().map(keep).collect())
    }

    /// Listens on `host:port` if `scope` allows it, reusing the kept sockets for that address if
    /// there are any.
    pub fn open_tcp(&self, address: &str, scope: ListenScope) -> Result<Listener, ListenError> {
        self.open_port(address, scope, Port::Free)
    }

    /// Like [`KeptListeners::open_tcp`], for a port that a scratch cluster's node daemon keeps
    /// bound. We share it through `SO_REUSEPORT`, which Linux allows only within one user. That
    /// option would also let a second process listen there, so open the Unix socket first, which
    /// fails in such a process.
    pub fn open_reserved_tcp(
        &self,
        address: &str,
        scope: ListenScope,
    ) -> Result<Listener, ListenError> {
        self.open_port(address, scope, Port::Reserved)
    }

    fn open_port(
        &self,
        address: &str,
        scope: ListenScope,
        port: Port,
    ) -> Result<Listener, ListenError> {
        let endpoint = Endpoint::Tcp(address.to_owned());
        let sockets = match self.find(&endpoint) {
            Some(kept) => kept,
            None if scope.allows(address) => bind_tcp(address, port)?,
            None => return Err(ListenError::Exposed),
        };
        // Check the addresses that are actually bound, because the host name may have resolved
        // differently when the sockets were created.
        scope.check_bound(&sockets)?;
        Ok(Listener {
            scope,
            ..Listener::new(endpoint, sockets)?
        })
    }

    /// Listens on the Unix socket `name`, reusing the kept sockets for that name if there are any.
    ///
    /// # Errors
    /// `AddrInUse` if this user is already listening on the name with another socket.
    pub fn open_unix(&self, name: &str) -> io::Result<Listener> {
        let endpoint = Endpoint::Unix(name.to_owned());
        let Some(mut sockets) = self.find(&endpoint) else {
            return Listener::bind(&endpoint);
        };
        // The kept socket may be bound to a random substitute name because another user had taken
        // the real name. If the real name has become free, listen on it too.
        if let Ok(socket) = socket_name::bind_exactly(name) {
            sockets.push(Arc::new(socket.into()));
        }
        Listener::new(endpoint, sockets)
    }

    fn find(&self, endpoint: &Endpoint) -> Option<Vec<Arc<Socket>>> {
        self.0
            .iter()
            .find(|(kept, _)| kept == endpoint)
            .map(|(_, sockets)| sockets.clone())
    }
}

impl Listener {
    /// Starts listening on `endpoint`, without restricting the address to loopback.
    /// We set `SO_REUSEADDR`, so a TCP port can be reused as soon as its previous owner has exited.
    ///
    /// # Errors
    /// `AddrInUse` if one of the TCP addresses is taken, or if this user is already listening on
    /// the Unix socket's name.
    pub fn bind(endpoint: &Endpoint) -> io::Result<Listener> {
        let sockets = match endpoint {
            Endpoint::Tcp(address) => bind_tcp(address, Port::Free)?,
            Endpoint::Unix(name) => vec![bind_unix(name)?],
        };
        Listener::new(endpoint.clone(), sockets)
    }

    fn new(endpoint: Endpoint, sockets: Vec<Arc<Socket>>) -> io::Result<Listener> {
        for socket in &sockets {
            socket.set_nonblocking(true)?;
        }
        let closed = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Listener {
            endpoint,
            scope: ListenScope::Any,
            sockets,
            turn: AtomicUsize::new(0),
            is_closed: AtomicBool::new(false),
            closed,
        })
    }

    /// Returns the first address that this listener is bound to, including the actual port if port
    /// 0 was requested. Returns `None` for a Unix socket.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        tcp_address(&self.sockets[0])
    }

    /// Returns the scope with which a TCP listener was opened.
    pub(crate) fn scope(&self) -> ListenScope {
        self.scope
    }

    /// Waits for the next connection.
    pub fn accept(&self) -> io::Result<Stream> {
        self.stream_of(self.accept_socket()?)
    }

    /// Like [`Listener::accept`], but returns the raw socket, for callers that don't use our frame
    /// protocol.
    pub fn accept_socket(&self) -> io::Result<OwnedFd> {
        loop {
            self.wait(None, None);
            match self.try_accept_socket() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                accepted => return accepted,
            }
        }
    }

    /// Makes all pending and future calls to [`Listener::accept`] fail. New connections are
    /// refused, unless [`KeptListeners`] keeps the sockets open.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Writing to an eventfd fails only if its counter is full, in which case it is already
        // readable.
        let _ = rustix::io::write(&self.closed, &1u64.to_le_bytes());
        for socket in self
            .sockets
            .iter()
            .filter(|socket| Arc::strong_count(socket) == 1)
        {
            // An error means that the socket has already stopped listening.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Whether [`Listener::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst)
    }

    /// Returns the poll(2) entries that become ready when a connection arrives or the listener is
    /// closed.
    pub(crate) fn events(&self) -> Vec<PollFd<'_>> {
        let sockets = self
            .sockets
            .iter()
            .map(|socket| PollFd::new(&**socket, PollFlags::IN));
        sockets
            .chain([PollFd::new(&self.closed, PollFlags::IN)])
            .collect()
    }

    /// Returns whether a connection is pending, the listener has been closed, or `other` is
    /// readable. Waits until one of these is true, for at most `timeout` if there is one.
    pub(crate) fn wait(&self, other: Option<BorrowedFd<'_>>, timeout: Option<Duration>) -> bool {
        let mut events = self.events();
        events.extend(other.map(|other| PollFd::from_borrowed_fd(other, PollFlags::IN)));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // Treat an error such as `EINTR` as a spurious wakeup. The caller will check for itself.
        poll(&mut events, timeout.as_ref()) != Ok(0)
    }

    /// Accepts a pending connection without blocking. Fails with `WouldBlock` if there is none.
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

    /// Wraps an accepted socket in a [`Stream`], setting the TCP options if they apply.
    pub(crate) fn stream_of(&self, socket: OwnedFd) -> io::Result<Stream> {
        if matches!(self.endpoint, Endpoint::Unix(_)) {
            return Ok(UnixStream::from(socket).into());
        }
        let socket = TcpStream::from(socket);
        // This failure affects only one connection. Report it as aborted, so that the accept loop
        // carries on with the next.
        set_options(&socket).map_err(|_| Errno::CONNABORTED)?;
        Ok(socket.into())
    }
}

/// Returns advice to append to the message for a [`Listener::bind`] error, or an empty string if we
/// have none.
pub fn listen_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "; use an address of this machine. Behind NAT or in a container, pass the local \
             address with --listen"
        }
        io::ErrorKind::AddrInUse => "; stop what listens there, or change the port in mcomp.cfg",
        _ => "",
    }
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Without TCP keepalive, the connection would stay open forever if the peer's machine crashed.
    SockRef::from(stream).set_tcp_keepalive(&keepalive())
}

/// Returns our TCP keepalive settings: the kernel starts probing a peer after one idle minute, and
/// closes the connection after three unanswered probes.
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

fn bind_tcp(address: &str, port: Port) -> io::Result<Vec<Arc<Socket>>> {
    let mut addresses = Vec::new();
    // Deduplicate, because `/etc/hosts` can list the same address twice.
    for found in address.to_socket_addrs()? {
        if !addresses.contains(&found) {
            addresses.push(found);
        }
    }
    bind_all(&addresses, port)
}

/// Listens on each of `addresses` that belongs to this machine, and skips the others. An address
/// that is already in use is an error, because some peers would reach the wrong process.
fn bind_all(addresses: &[SocketAddr], port: Port) -> io::Result<Vec<Arc<Socket>>> {
    let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
    let mut sockets: Vec<Arc<Socket>> = Vec::new();
    let mut absence = io::Error::new(ErrorKind::NotFound, "the name has no address");
    for mut address in addresses.iter().copied() {
        // If port 0 was requested, the kernel has picked a port for the first socket. Use the same
        // port for the others.
        if let Some(first) = sockets.first().and_then(|socket| tcp_address(socket)) {
            address.set_port(first.port());
        }
        match bind_address(address, has_ipv4, port) {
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

/// Whether this bind(2) error means that the address isn't usable on this machine: it belongs to
/// another machine, IPv6 is unavailable, or a link-local address lacks its scope ID.
pub fn is_absent_address(errno: Errno) -> bool {
    [
        Errno::ADDRNOTAVAIL,
        Errno::AFNOSUPPORT,
        Errno::INVAL,
        Errno::NODEV,
    ]
    .contains(&errno)
}

fn bind_address(address: SocketAddr, has_ipv4: bool, port: Port) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    if port == Port::Reserved {
        socket.set_reuse_port(true)?;
    }
    // By default, binding `::` also claims the port on all IPv4 addresses, which would conflict
    // with our IPv4 sockets.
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
    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    #[test]
    fn other_machines_reach_all_but_loopback() {
        let is_open = |address| {
            let open = |kept: &KeptListeners, scope| kept.open_tcp(address, scope);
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

    /// The non-local addresses here are reserved for documentation (RFC 5737 and RFC 3849).
    #[test]
    fn all_addresses_of_this_machine_are_served() {
        if TcpListener::bind("[::1]:0").is_err() {
            return skip("this machine has no IPv6");
        }
        let bind = |texts: &[&str]| {
            let addresses = Vec::from_iter(texts.iter().map(|text| text.parse().unwrap()));
            bind_all(&addresses, Port::Free)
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
        let listener = Listener::new(Endpoint::Tcp(String::new()), sockets).unwrap();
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
