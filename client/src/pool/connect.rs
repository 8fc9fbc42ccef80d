//! Opening a connection: the client's HELLO and credentials, and the check of the reply.

use std::time::Duration;

use mcomp_net::{ConnectError, Connection, Credentials, Dialer, Sockets, Timeouts};
use mcomp_shm::segment_owner;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{BLOCK_SIZE, Status};
use uuid::Uuid;

use super::{Pool, REPLICA_TIMEOUT};
use crate::credentials::{ClientCredentials, Loaded};
use crate::{Checksum, Error};

impl Pool {
    /// Whether an earlier connection has found the server's address on this machine.
    pub(crate) fn has_local_address(&self) -> bool {
        self.location.load().address.is_local()
    }

    /// Opens a connection for a caller that sends no data requests, and handles failures itself.
    pub(crate) fn connect_without_session(&self, timeout: Duration) -> Result<Connection, Error> {
        self.connect(Uuid::nil(), 0, timeout).map_err(|error| self.label.not_connected(error, timeout))
    }

    /// Connects and performs the handshake within `timeout`. `progress` has the features for the session's progress record.
    ///
    /// If the server rejects the keys or certificates, their files are read again, because they may have been replaced.
    /// The new contents only count if the server accepts them. So wrong files cost no connection to other servers.
    pub(super) fn connect(&self, session: Uuid, progress: u32, timeout: Duration) -> Result<Connection, ConnectError> {
        let used = self.credentials.current();
        let connected = self.connect_with(&used, session, progress, timeout);
        if matches!(connected, Err(ConnectError::Rejected { status: Status::Denied, .. }))
            && let Some(new) = ClientCredentials::read_changed(&self.options, &used)
        {
            return self.connect_with(&new, session, progress, timeout).inspect(|_| self.credentials.replace(new));
        }
        connected
    }

    fn connect_with(
        &self,
        loaded: &Loaded,
        session: Uuid,
        progress: u32,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let (options, server) = (&*self.options, self.label.server);
        let owner = segment_owner(&options.cluster, server);
        let server_users: Vec<u32> = options.server_user.into_iter().chain(owner).collect();
        let dialer = Dialer {
            hello: Hello {
                n: options.space.n(),
                session,
                features: progress | self.features(options.checksum == Checksum::On),
                ..Hello::new(&options.cluster, options.role, server, options.space.k())
            },
            credentials: Credentials {
                keyring: loaded.keyring.as_ref(),
                tls: loaded.tls.as_ref(),
                server_users: &server_users,
            },
            timeouts: Timeouts { connect: timeout, request: options.timeout },
            extra_lookup_time: Duration::ZERO,
            sockets: if options.unix { Sockets::UnixIfLocal } else { Sockets::Tcp },
            network_features: Some(progress | self.features(options.checksum != Checksum::Off)),
            cancellation: options.cancellation.clone(),
        };
        let opened = dialer.open(&self.location.load_full().address);
        let mut connection = opened.inspect_err(|error| tracing::debug!(server, %error, "not connected"))?;
        tracing::debug!(server, endpoint = %connection.endpoint(), "connected");
        connection.set_spin(options.spin);
        let welcome = &connection.handshake().welcome;
        if welcome.server != server || u64::from(welcome.block_size) != BLOCK_SIZE {
            let message = format!("server {} with blocks of {} bytes replied", welcome.server, welcome.block_size);
            return Err(ConnectError::Protocol { endpoint: connection.endpoint().clone(), message });
        }
        Ok(connection)
    }

    /// Features to request.
    fn features(&self, wants_checksum: bool) -> u32 {
        let wanted = if wants_checksum { features::CHECKSUM } else { features::CORRECTIONS | features::STAGING };
        wanted | features::CLUSTER_ID | self.options.replicas << features::REPLICAS_SHIFT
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
