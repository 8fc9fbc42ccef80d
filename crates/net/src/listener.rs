//! Listening sockets that another thread can close, and the rule that a process without a secret listens on loopback only.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use crate::local::is_open_to_others;
use crate::tls::Tls;
use crate::{Endpoint, Stream};

/// Connections that wait for `accept`. The kernels of further peers retry for a while.
const BACKLOG: i32 = 1024;

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// TCP port.
    Tcp(TcpListener),
    /// Name in the abstract namespace of Unix sockets.
    Unix(UnixListener),
    /// TCP port for peers with a certificate.
    Tls(TcpListener, Tls),
}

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
        if has_secret { ListenScope::Any } else { ListenScope::Loopback }
    }

    /// Whether the scope contains `host:port`, as it resolves now.
    pub fn allows(self, address: &str) -> bool {
        self == ListenScope::Any || !is_open_to_others(address)
    }

    /// Listens on `host:port`, if the scope contains it.
    pub fn bind(self, address: &str) -> Result<TcpListener, ListenError> {
        if !self.allows(address) {
            return Err(ListenError::Exposed);
        }
        let socket = bind_tcp(address)?;
        // The host name may resolve to another address than a moment ago.
        self.check_bound(&socket)?;
        Ok(socket)
    }

    fn check_bound(self, socket: &TcpListener) -> Result<(), ListenError> {
        let is_loopback = socket.local_addr().is_ok_and(|address| address.ip().is_loopback());
        if self == ListenScope::Any || is_loopback { Ok(()) } else { Err(ListenError::Exposed) }
    }
}

impl Listener {
    /// Starts to listen, if `scope` contains the endpoint. TCP connections use TLS if there are certificates.
    pub fn open(endpoint: &Endpoint, tls: Option<&Tls>, scope: ListenScope) -> Result<Listener, ListenError> {
        match endpoint {
            Endpoint::Tcp(address) => Ok(Listener::of_tcp(scope.bind(address)?, tls)),
            Endpoint::Unix(_) => Ok(Listener::bind(endpoint)?),
        }
    }

    #[cfg_attr(not(feature = "tls"), expect(unreachable_code, reason = "there are no certificates in this build"))]
    fn of_tcp(socket: TcpListener, tls: Option<&Tls>) -> Listener {
        match tls {
            Some(tls) => Listener::Tls(socket, tls.clone()),
            None => Listener::Tcp(socket),
        }
    }

    /// Starts to listen on any endpoint, without TLS. A TCP port is free again as soon as the process that used it has ended.
    pub fn bind(endpoint: &Endpoint) -> io::Result<Listener> {
        match endpoint {
            Endpoint::Tcp(address) => bind_tcp(address).map(Listener::Tcp),
            Endpoint::Unix(name) => UnixListener::bind_addr(&UnixAddr::from_abstract_name(name)?).map(Listener::Unix),
        }
    }

    /// Another handle of the same socket, with other certificates, if `scope` contains its address.
    pub fn duplicate(&self, tls: Option<&Tls>, scope: ListenScope) -> Result<Listener, ListenError> {
        match self {
            Listener::Unix(socket) => Ok(Listener::Unix(socket.try_clone()?)),
            Listener::Tcp(socket) | Listener::Tls(socket, _) => {
                scope.check_bound(socket)?;
                Ok(Listener::of_tcp(socket.try_clone()?, tls))
            }
        }
    }

    /// Ends a call of [`Listener::accept`] with a connection that is closed at once. The socket continues to listen.
    pub fn wake(&self, timeout: Duration) -> io::Result<()> {
        let address = self.socket().local_addr()?;
        Socket::new(address.domain(), Type::STREAM, None)?.connect_timeout(&address, timeout)
    }

    /// Waits for the next connection. Call [`Stream::shake_hands`] on it before anything else.
    pub fn accept(&self) -> io::Result<Stream> {
        match self {
            Listener::Tcp(socket) => accept_tcp(socket).map(Stream::from),
            Listener::Tls(socket, tls) => {
                tls.accept(Arc::new(accept_tcp(socket)?.into())).map(Box::new).map(Stream::Tls)
            }
            Listener::Unix(socket) => socket.accept().map(|(stream, _)| stream.into()),
        }
    }

    /// Makes all current and later calls of [`Listener::accept`] fail, even one that blocks.
    pub fn close(&self) {
        // An error means that the socket no longer listens.
        let _ = self.socket().shutdown(std::net::Shutdown::Both);
    }

    fn socket(&self) -> SockRef<'_> {
        match self {
            Listener::Tcp(socket) | Listener::Tls(socket, _) => SockRef::from(socket),
            Listener::Unix(socket) => SockRef::from(socket),
        }
    }
}

/// End of the message for an error of [`Listener::bind`]: the next step, or an empty text.
pub fn listen_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "; use an address of this machine. Behind NAT or in a container, pass the local address with --listen"
        }
        _ => "",
    }
}

fn accept_tcp(socket: &TcpListener) -> io::Result<TcpStream> {
    let (stream, _) = socket.accept()?;
    // A failure concerns this connection only, as if the peer had left.
    set_options(&stream).map_err(|_| Errno::CONNABORTED)?;
    Ok(stream)
}

fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    // Without this, a peer whose machine has failed would keep its connection forever.
    SockRef::from(stream).set_tcp_keepalive(&keepalive())
}

/// The kernel probes a silent peer after a minute, and closes the connection after three unanswered probes.
fn keepalive() -> TcpKeepalive {
    TcpKeepalive::new().with_time(Duration::from_secs(60)).with_interval(Duration::from_secs(10)).with_retries(3)
}

fn bind_tcp(address: &str) -> io::Result<TcpListener> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, format!("{address} has no address"));
    for candidate in address.to_socket_addrs()? {
        match bind_address(candidate) {
            Ok(listener) => return Ok(listener),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn bind_address(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_machines_reach_all_but_loopback_and_unix_sockets() {
        let is_open = |endpoint: Endpoint| {
            let is_rejected =
                matches!(Listener::open(&endpoint, None, ListenScope::Loopback), Err(ListenError::Exposed));
            let bound = Listener::open(&endpoint, None, ListenScope::Any).unwrap();
            assert_eq!(bound.duplicate(None, ListenScope::Loopback).is_err(), is_rejected, "{endpoint} after the bind");
            is_rejected
        };
        assert!(is_open(Endpoint::Tcp("0.0.0.0:0".into())));
        assert!(!is_open(Endpoint::Tcp("127.0.0.1:0".into())));
        let unix = Endpoint::Unix(format!("mcomp-net-open.{}", std::process::id()));
        Listener::open(&unix, None, ListenScope::Loopback).unwrap();
    }
}
