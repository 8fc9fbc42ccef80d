//! Opening a connection to an address: the client's HELLO and its credentials.

use std::time::Duration;

use mcomp_net::{ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets, Timeouts};
use mcomp_shm::segment_owner;
use mcomp_wire::Status;
use mcomp_wire::control::{Hello, features};

use crate::transport::credentials::{ClientCredentials, Loaded};
use crate::{Checksum, Error, Options};

/// The options of a client, with the keys and certificates that they name.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) options: Options,
    credentials: ClientCredentials,
}

impl Connector {
    pub(crate) fn new(options: Options) -> Result<Connector, Error> {
        Ok(Connector {
            credentials: ClientCredentials::load(&options)?,
            options,
        })
    }

    /// A HELLO for a server of this cluster. It has `wanted` in addition to the usual features.
    pub(crate) fn hello(&self, server: u32, wanted: u32) -> Hello {
        let Options {
            cluster,
            role,
            space,
            replicas,
            ..
        } = &self.options;
        let features = wanted | features::CLUSTER_ID | (replicas << features::REPLICAS_SHIFT);
        Hello {
            features,
            ..Hello::new(cluster, *role, server, space.k())
        }
    }

    /// Connects and performs the handshake within `timeout`.
    ///
    /// If the server rejects the keys or certificates, their files are read again, because they may
    /// have been replaced. The new contents only count if the server accepts them. So wrong files
    /// cost no connection to other servers.
    pub(crate) fn open(
        &self,
        address: &PeerAddress,
        hello: &Hello,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let used = self.credentials.current();
        let connected = self.open_with(&used, address, hello, timeout);
        let is_denied = matches!(
            connected,
            Err(ConnectError::Rejected {
                status: Status::Denied,
                ..
            })
        );
        if is_denied && let Some(new) = ClientCredentials::read_changed(&self.options, &used) {
            let connection = self.open_with(&new, address, hello, timeout)?;
            self.credentials.replace(new);
            return Ok(connection);
        }
        connected
    }

    fn open_with(
        &self,
        loaded: &Loaded,
        address: &PeerAddress,
        hello: &Hello,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let options = &self.options;
        let server = hello.server;
        // The segment and the Unix socket of a server have the name of its cluster.
        let has_name = !hello.cluster.is_empty();
        let owner = if has_name {
            segment_owner(&hello.cluster, server)
        } else {
            None
        };
        let server_users: Vec<u32> = options.server_user.into_iter().chain(owner).collect();
        let dialer = Dialer {
            hello: Hello {
                features: hello.features | transport(options.checksum == Checksum::On),
                ..hello.clone()
            },
            credentials: Credentials {
                keyring: loaded.keyring.as_ref(),
                tls: loaded.tls.as_ref(),
                server_users: &server_users,
            },
            timeouts: Timeouts {
                connect: timeout,
                request: options.timeout,
            },
            extra_lookup_time: Duration::ZERO,
            sockets: if options.unix && has_name {
                Sockets::UnixIfLocal
            } else {
                Sockets::Tcp
            },
            network_features: Some(hello.features | transport(options.checksum != Checksum::Off)),
            cancellation: options.cancellation.clone(),
        };
        let mut connection = dialer
            .open(address)
            .inspect_err(|error| tracing::debug!(server, %error, "not connected"))?;
        tracing::debug!(server, endpoint = %connection.endpoint(), "connected");
        connection.set_spin(options.spin);
        Ok(connection)
    }
}

/// Features for the transport of bytes.
fn transport(wants_checksum: bool) -> u32 {
    if wants_checksum {
        features::CHECKSUM
    } else {
        features::CORRECTIONS | features::STAGING
    }
}
