//! Opens a connection to a server or snapshot process: resolves its address, chooses between a Unix
//! socket and TCP, and performs the handshake.
//!
//! - All connection attempts and the handshake share one deadline. A DNS lookup doesn't count
//!   toward it, and has the same timeout for itself, or else [`Dialer::first_lookup_timeout`].
//! - The application can cancel every step.
//! - We fall back from a Unix socket to TCP only if no trusted server listens on it, its accept
//!   queue stays full, or a security policy forbids it. A server that has rejected our HELLO
//!   therefore never receives it a second time.
//!
//! Retrying and validating the server's WELCOME reply are left to the callers, whose needs differ.

pub(crate) mod lost_servers;

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use mcomp_wire::control::{Hello, features};

use crate::connection::handshake_error;
use crate::peer::may_be_server;
use crate::socket::local::{is_local, unix_name};
use crate::socket::{dial, resolver};
use crate::{
    Cancellation, ConnectError, Connection, Credentials, Endpoint, Stream, Timeouts, socket_name,
};

/// How long to wait for room in a Unix socket's accept queue before falling back to TCP.
const FULL_QUEUE_TIMEOUT: Duration = Duration::from_millis(250);

/// The settings for opening a connection to a server or snapshot process.
#[derive(Clone, Debug)]
pub struct Dialer<'a> {
    /// The first message of the handshake. Its cluster name and server ID also determine the name
    /// of the server's Unix socket.
    pub hello: Hello,
    /// The keys with which we and the server authenticate each other.
    pub credentials: Credentials<'a>,
    /// The timeouts for connecting and for subsequent requests.
    pub timeouts: Timeouts,
    /// The timeout for this process's first DNS lookup of a name, if it exceeds the connect
    /// timeout. Later connections don't have to wait for the DNS. The default is the request
    /// timeout.
    pub first_lookup_timeout: Duration,
    /// Which kinds of socket to try. The default is TCP only.
    pub sockets: Sockets,
    /// If set, the protocol features to request instead of `hello.features` when connecting over
    /// TCP to a non-loopback address. Otherwise, we add checksums there if we are willing to stop
    /// encrypting, because TCP's own checksum misses some corruption.
    pub network_features: Option<u32>,
    /// Lets the application cancel the connection attempt, and any later wait on the connection.
    pub cancellation: Cancellation,
}

/// Which kinds of socket a [`Dialer`] tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sockets {
    /// TCP only.
    Tcp,
    /// Prefer the server's Unix socket if it runs on this machine, because that is cheaper.
    /// Otherwise, use TCP.
    UnixIfLocal,
}

/// A peer's `host:port`. After the first successful DNS lookup, it also remembers whether the host
/// is this machine.
#[derive(Debug)]
pub struct PeerAddress {
    text: String,
    reach: OnceLock<Reach>,
}

/// What a DNS lookup revealed about a host's location.
#[derive(Clone, Copy, Debug)]
struct Reach {
    /// Whether any of the host's addresses belongs to this machine.
    is_local: bool,
    /// Whether all of the host's addresses are loopback addresses.
    is_loopback: bool,
}

impl<'a> Dialer<'a> {
    /// Creates a dialer that uses only TCP and can't be cancelled.
    pub fn new(hello: Hello, credentials: Credentials<'a>, timeouts: Timeouts) -> Dialer<'a> {
        Dialer {
            hello,
            credentials,
            timeouts,
            first_lookup_timeout: timeouts.request,
            sockets: Sockets::Tcp,
            network_features: None,
            cancellation: Cancellation::default(),
        }
    }

    /// Connects to `address` and performs the handshake.
    pub fn open(&self, address: &PeerAddress) -> Result<Connection, ConnectError> {
        let deadline = Instant::now() + self.timeouts.connect;
        loop {
            match self.open_once(address, deadline) {
                // A server that starts to reload sends STOPPING right behind its WELCOME. If we
                // have just agreed to drop TLS, that plaintext frame can end up in our TLS
                // layer (see `Stream::stop_encrypting`). We haven't sent a request yet, and the
                // server keeps listening during a reload, so we simply connect again.
                Err(ConnectError::Unreachable { source, .. })
                    if source.kind() == ErrorKind::ConnectionAborted
                        && Instant::now() < deadline => {}
                opened => return opened,
            }
        }
    }

    fn open_once(
        &self,
        address: &PeerAddress,
        mut deadline: Instant,
    ) -> Result<Connection, ConnectError> {
        // Resolve the address up front only the first time, to learn whether it is local. After
        // that, connecting over the Unix socket needs no DNS lookup.
        let mut found = None;
        if address.reach.get().is_none() {
            found = Some(self.look_up(address, &mut deadline)?);
        }
        if self.sockets == Sockets::UnixIfLocal && address.is_local() {
            let now = Instant::now();
            let timeout = FULL_QUEUE_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
            let (stream, endpoint) = self.connect_unix(address, now + timeout);
            if !stream.as_ref().is_err_and(should_try_tcp) {
                match self.handshake(stream, &endpoint, &self.hello, deadline) {
                    // The listener belongs to a user that we don't trust. Fall back to TCP.
                    Err(error) if error.has_no_listener() => {}
                    opened => return opened,
                }
            }
        }
        let found = match found {
            Some(found) => found,
            None => self.look_up(address, &mut deadline)?,
        };
        self.open_tcp(address, found, deadline)
    }

    /// Resolves `address`, and postpones `deadline` by the time that this took.
    fn look_up(
        &self,
        address: &PeerAddress,
        deadline: &mut Instant,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let began = Instant::now();
        let first_deadline = (began + self.first_lookup_timeout).max(*deadline);
        let found = resolver::resolve_patiently(
            &address.text,
            *deadline,
            first_deadline,
            &self.cancellation,
        );
        *deadline += began.elapsed();
        let found =
            found.map_err(|error| handshake_error(&address.tcp(), error.into(), self.timeouts))?;
        address.reach.get_or_init(|| Reach {
            is_local: found.iter().copied().any(is_local),
            is_loopback: found.iter().all(|one| one.ip().is_loopback()),
        });
        Ok(found)
    }

    fn connect_unix(
        &self,
        address: &PeerAddress,
        deadline: Instant,
    ) -> (io::Result<Stream>, Endpoint) {
        let name = unix_name(&self.hello.cluster, self.hello.server, &address.text);
        let is_trusted = |user| may_be_server(user, self.credentials);
        (
            socket_name::connect(&name, is_trusted, deadline, &self.cancellation),
            Endpoint::Unix(name),
        )
    }

    fn open_tcp(
        &self,
        address: &PeerAddress,
        found: Vec<SocketAddr>,
        deadline: Instant,
    ) -> Result<Connection, ConnectError> {
        let may_be_plaintext = self.credentials.tls.is_some_and(|tls| !tls.encrypts());
        let features = match self.network_features {
            _ if address.is_loopback() => self.hello.features,
            Some(features) => features,
            None if may_be_plaintext => self.hello.features | features::CHECKSUM,
            None => self.hello.features,
        };
        let stream = dial::tcp(found, deadline, &self.cancellation).map(Stream::tcp);
        self.handshake(
            stream,
            &address.tcp(),
            &Hello {
                features,
                ..self.hello.clone()
            },
            deadline,
        )
    }

    fn handshake(
        &self,
        stream: io::Result<Stream>,
        endpoint: &Endpoint,
        hello: &Hello,
        deadline: Instant,
    ) -> Result<Connection, ConnectError> {
        let failed = |error| handshake_error(endpoint, error, self.timeouts);
        let stream = stream.map_err(|error| failed(error.into()))?;
        let left = Timeouts {
            connect: deadline.saturating_duration_since(Instant::now()),
            ..self.timeouts
        };
        let opened = Connection::over(
            stream,
            endpoint,
            hello,
            left,
            self.credentials,
            &self.cancellation,
        );
        opened.map_err(failed)
    }
}

/// Whether to fall back to TCP after failing to connect to a Unix socket. `PermissionDenied` is
/// included because SELinux and AppArmor can block abstract sockets between containers.
fn should_try_tcp(error: &io::Error) -> bool {
    [
        ErrorKind::ConnectionRefused,
        ErrorKind::WouldBlock,
        ErrorKind::PermissionDenied,
    ]
    .contains(&error.kind())
}

impl PeerAddress {
    /// Creates an address from `host:port`, without resolving it yet.
    pub fn new(text: impl Into<String>) -> PeerAddress {
        let text = text.into();
        resolver::expect(&text);
        PeerAddress {
            text,
            reach: OnceLock::new(),
        }
    }

    /// Returns the address as `host:port`.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the address belongs to this machine. Always false until a [`Dialer`] has resolved
    /// it.
    pub fn is_local(&self) -> bool {
        self.reach.get().is_some_and(|reach| reach.is_local)
    }

    fn is_loopback(&self) -> bool {
        self.reach.get().is_some_and(|reach| reach.is_loopback)
    }

    fn tcp(&self) -> Endpoint {
        Endpoint::Tcp(self.text.clone())
    }
}
