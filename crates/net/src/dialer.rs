//! Opening a connection to a server or snapshot process: the name lookup, the choice of the socket,
//! and the handshake.
//!
//! Promises:
//! - The lookup, all attempts to connect and TLS share one deadline, which a slow lookup may
//!   postpone by a given time. Each reply of the handshake may take the time that was left until
//!   then. The program can cancel every step.
//! - TCP follows a Unix socket only if no server listens there, its queue stays full, or the system
//!   forbids it. So a peer that has rejected a HELLO does not get it again.
//!
//! Leaves out retries, and the check of the WELCOME, which differ between the callers.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mcomp_wire::control::Hello;

use crate::connection::handshake_error;
use crate::peer::may_be_server;
use crate::socket::dial;
use crate::socket::local::{is_local, unix_name};
use crate::{
    Cancellation, ConnectError, Connection, Credentials, Endpoint, Stream, Timeouts, socket_name,
};

/// Longest wait for space in the queue of a Unix socket, if TCP can be tried instead.
const FULL_QUEUE_TIMEOUT: Duration = Duration::from_millis(250);

/// Settings with which a connection is opened.
#[derive(Clone, Debug)]
pub struct Dialer<'a> {
    /// First message. Its cluster and server also name the Unix socket.
    pub hello: Hello,
    /// Keys and certificates that the peer must have.
    pub credentials: Credentials<'a>,
    /// Timeouts for the connection, and for its later requests.
    pub timeouts: Timeouts,
    /// Time for the first lookup of an address that does not count as time to connect. Zero by
    /// default.
    pub extra_lookup_time: Duration,
    /// Sockets to try. TCP by default.
    pub sockets: Sockets,
    /// Features in place of those of `hello`, for TCP to other than loopback addresses.
    pub network_features: Option<u32>,
    /// Ends the attempt, and all later waits of the connection.
    pub cancellation: Cancellation,
}

/// Sockets that a [`Dialer`] tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sockets {
    /// TCP only.
    Tcp,
    /// The Unix socket of a server on this machine, because it costs less, and TCP otherwise.
    UnixIfLocal,
}

/// `host:port` of a process. It remembers where the first successful lookup has led.
#[derive(Debug)]
pub struct PeerAddress {
    text: String,
    reach: OnceLock<Reach>,
}

/// Targets of a name.
#[derive(Clone, Copy, Debug)]
struct Reach {
    /// One of them is on this machine.
    is_local: bool,
    /// All of them are loopback addresses.
    is_loopback: bool,
}

impl<'a> Dialer<'a> {
    /// A dialer for TCP that cannot be cancelled.
    pub fn new(hello: Hello, credentials: Credentials<'a>, timeouts: Timeouts) -> Dialer<'a> {
        Dialer {
            hello,
            credentials,
            timeouts,
            extra_lookup_time: Duration::ZERO,
            sockets: Sockets::Tcp,
            network_features: None,
            cancellation: Cancellation::default(),
        }
    }

    /// Connects, and performs the handshake.
    pub fn open(&self, address: &PeerAddress) -> Result<Connection, ConnectError> {
        let began = Instant::now();
        let mut deadline = began + self.timeouts.connect;
        // A Unix socket needs no further lookup once the address is known to be local.
        let mut found = None;
        if address.reach.get().is_none() {
            found = Some(self.look_up(address, deadline + self.extra_lookup_time)?);
            deadline += began.elapsed().min(self.extra_lookup_time);
        }
        if self.sockets == Sockets::UnixIfLocal && address.is_local() {
            let now = Instant::now();
            let timeout = FULL_QUEUE_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
            let (stream, endpoint) = self.connect_unix(address, now + timeout);
            if !stream.as_ref().is_err_and(should_try_tcp) {
                match self.shake_hands(stream, &endpoint, &self.hello, deadline) {
                    // The proof has shown that the listener may be a relay.
                    Err(error) if error.has_no_listener() => {}
                    opened => return opened,
                }
            }
        }
        let found = match found {
            Some(found) => found,
            None => self.look_up(address, deadline)?,
        };
        self.open_tcp(address, found, deadline)
    }

    fn look_up(
        &self,
        address: &PeerAddress,
        deadline: Instant,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let found = dial::resolve(&address.text, deadline, &self.cancellation);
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
        let features = match self.network_features {
            Some(features) if !address.is_loopback() => features,
            _ => self.hello.features,
        };
        let stream = dial::tcp(found, deadline, &self.cancellation)
            .map(Arc::new)
            .map(Stream::Tcp);
        self.shake_hands(
            stream,
            &address.tcp(),
            &Hello {
                features,
                ..self.hello.clone()
            },
            deadline,
        )
    }

    fn shake_hands(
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

/// Whether TCP may work after this error of a Unix socket. SELinux and AppArmor can forbid abstract
/// sockets between containers.
fn should_try_tcp(error: &io::Error) -> bool {
    [
        ErrorKind::ConnectionRefused,
        ErrorKind::WouldBlock,
        ErrorKind::PermissionDenied,
    ]
    .contains(&error.kind())
}

impl PeerAddress {
    /// An address that was not looked up yet.
    pub fn new(text: impl Into<String>) -> PeerAddress {
        PeerAddress {
            text: text.into(),
            reach: OnceLock::new(),
        }
    }

    /// The address as `host:port`.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether a [`Dialer`] has found the address on this machine.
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
