//! Opening a connection: choice of the socket, and the handshake.

use std::io;
use std::time::{Duration, Instant};

use mcomp_net::{
    Cancellation, ConnectError, Connection, Credentials, Endpoint, Timeouts, is_local, resolve, unix_name,
};
use mcomp_shm::segment_owner;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{BLOCK_SIZE, Status};
use uuid::Uuid;

use super::{Pool, REPLICA_TIMEOUT, Reach, ServerLocation};
use crate::{Checksum, Error};

impl Pool {
    /// Whether an earlier connection has found the server's address on this machine.
    pub(crate) fn has_local_address(&self) -> bool {
        self.location.load().is_local()
    }

    /// Opens a connection for a caller that sends no data requests, and handles failures itself.
    pub(crate) fn connect_without_session(&self, timeout: Duration) -> Result<Connection, Error> {
        self.connect(Uuid::nil(), timeout).map_err(|error| self.label.not_connected(error, timeout))
    }

    /// Connects and performs the handshake within `timeout`.
    ///
    /// If the server rejects the keys or certificates, their files are read again, because they may have been replaced.
    pub(super) fn connect(&self, session: Uuid, timeout: Duration) -> Result<Connection, ConnectError> {
        let used = self.credentials.current();
        let connected = self.connect_once(session, timeout);
        match connected {
            Err(ConnectError::Refused { status: Status::Denied, .. })
                if self.credentials.reload(&self.options, &used) =>
            {
                self.connect_once(session, timeout)
            }
            connected => connected,
        }
    }

    /// Uses the Unix socket of a server on this machine if there is one, and TCP otherwise.
    fn connect_once(&self, session: Uuid, timeout: Duration) -> Result<Connection, ConnectError> {
        let deadline = Instant::now() + timeout;
        let location = self.location.load_full();
        location.find(deadline, self.cancellation());
        let connect = |endpoint| {
            let timeout = deadline.saturating_duration_since(Instant::now());
            self.connect_to(&endpoint, &location, session, timeout)
        };
        if self.options.unix && location.is_local() {
            match connect(Endpoint::Unix(unix_name(&self.options.cluster, self.label.server, &location.address))) {
                Err(ConnectError::Unreachable { source, .. }) if has_no_listener(&source) => {}
                result => return result,
            }
        }
        connect(Endpoint::Tcp(location.address.clone()))
    }

    fn connect_to(
        &self,
        endpoint: &Endpoint,
        location: &ServerLocation,
        session: Uuid,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let options = &*self.options;
        let wants_checksum = match (options.checksum, endpoint) {
            (Checksum::On, _) => true,
            (Checksum::Off, _) | (Checksum::Auto, Endpoint::Unix(_)) => false,
            (Checksum::Auto, Endpoint::Tcp(_)) => !location.is_loopback(),
        };
        let wanted = if wants_checksum { features::CHECKSUM } else { features::CORRECTIONS | features::STAGING };
        let hello = Hello {
            cluster: options.cluster.clone(),
            role: options.role,
            server: self.label.server,
            k: options.space.k(),
            n: options.space.n(),
            session,
            features: wanted | features::CLUSTER_ID | options.replicas << features::REPLICAS_SHIFT,
            auth: Vec::new(),
        };
        let timeouts = Timeouts { connect: timeout, request: options.timeout };
        let loaded = self.credentials.current();
        let owner = segment_owner(&options.cluster, self.label.server);
        let server_users: Vec<u32> = options.server_user.into_iter().chain(owner).collect();
        let trust =
            Credentials { keyring: loaded.keyring.as_ref(), tls: loaded.tls.as_ref(), server_users: &server_users };
        let opened = Connection::open_unless(endpoint, &hello, timeouts, trust, &options.cancellation);
        match &opened {
            Ok(_) => tracing::debug!(server = self.label.server, %endpoint, "connected"),
            Err(error) => tracing::debug!(server = self.label.server, %error, "not connected"),
        }
        let mut socket = opened?;
        socket.set_spin(options.spin);
        let welcome = &socket.greeting().welcome;
        if welcome.server != self.label.server || u64::from(welcome.block_size) != BLOCK_SIZE {
            let message = format!("server {} with blocks of {} bytes replied", welcome.server, welcome.block_size);
            return Err(ConnectError::Protocol { endpoint: endpoint.clone(), message });
        }
        Ok(socket)
    }

    /// Maximum time for a connection and its handshake. Shorter if other replicas can be tried.
    pub(super) fn connect_timeout(&self) -> Duration {
        let timeout = self.options.connect_timeout.min(self.options.timeout);
        if self.is_replicated() { timeout.min(REPLICA_TIMEOUT) } else { timeout }
    }

    pub(super) fn not_connected(&self, error: ConnectError) -> Error {
        self.label.not_connected(error, self.connect_timeout())
    }
}

impl ServerLocation {
    /// Finds out where the address leads, unless that is known. If the name is not found, the next connection tries again.
    fn find(&self, deadline: Instant, cancellation: &Cancellation) {
        if self.reach.get().is_none()
            && let Ok(found) = resolve(&self.address, deadline, cancellation)
        {
            let is_local = found.iter().any(|one| is_local(*one));
            let is_loopback = found.iter().all(|one| one.ip().is_loopback());
            // On failure another thread has found the same.
            let _ = self.reach.set(Reach { is_local, is_loopback });
        }
    }

    /// Whether the server is on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.reach.get().is_some_and(|reach| reach.is_local)
    }

    fn is_loopback(&self) -> bool {
        self.reach.get().is_some_and(|reach| reach.is_loopback)
    }
}

/// Whether the operating system reported that no process listens at an endpoint.
pub(super) fn has_no_listener(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound)
}
