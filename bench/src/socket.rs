//! Blocking TCP and Unix sockets for the raw server and other systems.
//!
//! They are independent of mcomp's own sockets, so that a change there cannot affect the
//! comparison. Leaves out TLS, host names and reconnection.

use std::fmt;
use std::io::{self, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as UnixAddr, UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use socket2::{SockAddr, SockRef};

use crate::peer::Transport;

/// Timeout of a reply. The run fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Address of a server.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    /// A loopback address and a port.
    Tcp(SocketAddr),
    /// A name in the abstract namespace of Unix sockets.
    Abstract(String),
    /// A Unix socket in the temporary folder, for servers without abstract names.
    Path(PathBuf),
}

impl Address {
    /// Returns the transport.
    pub(crate) fn transport(&self) -> Transport {
        match self {
            Address::Tcp(_) => Transport::Tcp,
            _ => Transport::Unix,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => write!(f, "{address}"),
            Address::Abstract(name) => write!(f, "@{name}"),
            Address::Path(path) => write!(f, "{}", path.display()),
        }
    }
}

/// A connected socket.
#[derive(Debug)]
pub(crate) enum Socket {
    /// Over TCP, with TCP_NODELAY.
    Tcp(TcpStream),
    /// Over a Unix socket.
    Unix(UnixStream),
}

/// Connects within [`TIMEOUT`].
pub(crate) fn connect<T: From<socket2::Socket>>(address: &SockAddr) -> io::Result<T> {
    let socket = socket2::Socket::new(address.domain(), socket2::Type::STREAM, None)?;
    // It also limits `connect`: see SO_SNDTIMEO in socket(7).
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.connect(address)?;
    Ok(socket.into())
}

impl Socket {
    /// Connects. `buffer_bytes` sets the size of both socket buffers.
    pub(crate) fn connect(address: &Address, buffer_bytes: Option<usize>) -> io::Result<Socket> {
        let socket = match address {
            Address::Tcp(address) => Socket::Tcp(connect(&(*address).into())?),
            Address::Abstract(name) => {
                Socket::Unix(connect(&SockAddr::unix(format!("\0{name}"))?)?)
            }
            Address::Path(path) => Socket::Unix(connect(&SockAddr::unix(path)?)?),
        };
        socket.tune(buffer_bytes)?;
        let raw = socket.as_ref();
        raw.set_read_timeout(Some(TIMEOUT))?;
        Ok(socket)
    }

    fn tune(&self, buffer_bytes: Option<usize>) -> io::Result<()> {
        if let Socket::Tcp(socket) = self {
            socket.set_nodelay(true)?;
        }
        if let Some(bytes) = buffer_bytes {
            self.as_ref().set_send_buffer_size(bytes)?;
            self.as_ref().set_recv_buffer_size(bytes)?;
        }
        Ok(())
    }

    fn as_ref(&self) -> SockRef<'_> {
        match self {
            Socket::Tcp(socket) => SockRef::from(socket),
            Socket::Unix(socket) => SockRef::from(socket),
        }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Socket::Tcp(socket) => socket.as_fd(),
            Socket::Unix(socket) => socket.as_fd(),
        }
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(socket) => socket.read(buffer),
            Socket::Unix(socket) => socket.read(buffer),
        }
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Socket::Tcp(socket) => socket.write(bytes),
            Socket::Unix(socket) => socket.write(bytes),
        }
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Socket::Tcp(socket) => socket.write_vectored(parts),
            Socket::Unix(socket) => socket.write_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Listening {
    /// On a TCP port.
    Tcp(TcpListener),
    /// On a Unix socket.
    Unix(UnixListener),
}

impl Listening {
    /// Starts to listen.
    pub(crate) fn bind(address: &Address) -> io::Result<Listening> {
        Ok(match address {
            Address::Tcp(address) => Listening::Tcp(TcpListener::bind(address)?),
            Address::Abstract(name) => Listening::Unix(UnixListener::bind_addr(
                &UnixAddr::from_abstract_name(name)?,
            )?),
            Address::Path(path) => Listening::Unix(UnixListener::bind(path)?),
        })
    }

    /// Waits for the next connection.
    pub(crate) fn accept(&self, buffer_bytes: Option<usize>) -> io::Result<Socket> {
        let socket = match self {
            Listening::Tcp(socket) => Socket::Tcp(socket.accept()?.0),
            Listening::Unix(socket) => Socket::Unix(socket.accept()?.0),
        };
        socket.tune(buffer_bytes)?;
        Ok(socket)
    }
}
