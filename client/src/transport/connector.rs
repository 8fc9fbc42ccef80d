//! Opens authenticated connections. This module builds the client's HELLO (the first message of the
//! handshake), and supplies the credentials.

use std::sync::Arc;
use std::time::Duration;

use mcomp_config::{Config, Overrides, RunningScratch, Search, is_missing_scratch_file};
use mcomp_net::{ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets, Timeouts};
use mcomp_shm::segment_owner;
use mcomp_wire::Status;
use mcomp_wire::control::{Hello, features};

use crate::transport::credentials::ClientCredentials;
use crate::transport::outage::OutagePolicy;
use crate::{Checksum, Error, Options};

/// Everything that is needed to open a connection: the client's options, and the keys from the
/// secret file named there.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) options: Options,
    pub(crate) outages: Arc<OutagePolicy>,
    /// `None` if the cluster has no secret.
    credentials: Option<Arc<ClientCredentials>>,
    /// The `MCOMP_*` variables from when the client was created. Our background threads must not
    /// read the environment, because a concurrent setenv(3) in the program can free it.
    overrides: Overrides,
}

impl Connector {
    pub(crate) fn new(options: Options) -> Result<Connector, Error> {
        let credentials = match &options.secret_file {
            Some(path) => Some(Arc::new(ClientCredentials::load(path, options.encrypt)?)),
            None => None,
        };
        let mut overrides = Overrides::of_process();
        overrides
            .environment
            .retain(|(name, _)| name.as_encoded_bytes().starts_with(b"MCOMP_"));
        Ok(Connector {
            outages: Arc::new(OutagePolicy::new(&options)),
            options,
            credentials,
            overrides,
        })
    }

    /// Rereads the options' `config_file` and returns the server addresses in it. The result is
    /// empty if the file can't be read, or if it now describes a cluster with a different name.
    pub(crate) fn addresses_in_file(&self) -> Vec<String> {
        // Reading a pipe such as /dev/stdin a second time could block, or steal the program's
        // input.
        let Some(path) = self
            .options
            .config_file
            .clone()
            .filter(|path| path.is_file())
        else {
            return Vec::new();
        };
        let search = Search {
            explicit: Some(path),
            places: Vec::new(),
            overrides: self.overrides.clone(),
        };
        match Config::load(&search) {
            Ok(config) if config.name() == self.options.cluster => {
                let servers = config.servers().iter();
                servers.map(|server| server.address.to_string()).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Finds out whether this is a scratch cluster that has ended. If so, calls stop waiting.
    ///
    /// That takes two pieces of evidence. This machine might merely have left the cluster if its
    /// node daemon is gone, and a server also refuses connections while it is being restarted.
    pub(crate) fn detect_end(&self) -> bool {
        let options = &self.options;
        let has_no_folder = options
            .config_file
            .as_deref()
            .is_some_and(is_missing_scratch_file);
        let has_no_daemon =
            self.outages.is_for_job() && RunningScratch::named(&options.cluster).is_none();
        if !has_no_folder && !has_no_daemon {
            return false;
        }
        if self.outages.has_cluster_ended() {
            return true;
        }
        let timeout = options.connect_timeout.min(options.timeout);
        let mut has_refusal = false;
        for (server, address) in (0..).zip(&options.servers) {
            match self.open(&PeerAddress::new(address), &self.hello(server, 0), timeout) {
                Err(error) if is_refusal(&error) => has_refusal = true,
                // A machine that has died stays silent after the cluster's end too.
                Err(ConnectError::Unreachable { .. }) if has_no_folder => {}
                _ => return false,
            }
        }
        if has_refusal {
            self.outages.record_end();
        }
        has_refusal
    }

    /// Builds the HELLO handshake message for a server of this cluster. `wanted` holds the feature
    /// bits to request in addition to the standard ones.
    pub(crate) fn hello(&self, server: u32, wanted: u32) -> Hello {
        let Options {
            cluster,
            role,
            space,
            replicas,
            ..
        } = &self.options;
        let features = wanted
            | features::ON_DEMAND
            | features::CLUSTER_ID
            | (replicas << features::REPLICAS_SHIFT);
        Hello {
            features,
            ..Hello::new(cluster, *role, server, space.k())
        }
    }

    /// Connects to `address` and performs the handshake, within `timeout`.
    pub(crate) fn open(
        &self,
        address: &PeerAddress,
        hello: &Hello,
        timeout: Duration,
    ) -> Result<Connection, ConnectError> {
        let options = &self.options;
        let server = hello.server;
        let tls = self
            .credentials
            .as_deref()
            .map(ClientCredentials::current_tls);
        // A local server's shared memory segment and Unix socket are named after its cluster. A
        // client that starts from just an address doesn't know that name yet, so it can't look for
        // either.
        let has_name = !hello.cluster.is_empty();
        let owner = if has_name {
            segment_owner(&hello.cluster, server)
        } else {
            None
        };
        let server_users: Vec<u32> = options.server_user.into_iter().chain(owner).collect();
        // TLS detects corruption by itself, so `Auto` adds a checksum only without it.
        let checks_network = match options.checksum {
            Checksum::On => true,
            Checksum::Auto => tls.is_none() || !options.encrypt,
            Checksum::Off => false,
        };
        let dialer = Dialer {
            hello: Hello {
                features: hello.features | transfer_features(options.checksum == Checksum::On),
                ..hello.clone()
            },
            credentials: Credentials {
                tls: tls.as_ref(),
                server_users: &server_users,
            },
            timeouts: Timeouts {
                connect: timeout,
                request: options.timeout,
            },
            first_lookup_timeout: options.timeout,
            sockets: if options.unix && has_name {
                Sockets::UnixIfLocal
            } else {
                Sockets::Tcp
            },
            network_features: Some(hello.features | transfer_features(checks_network)),
            cancellation: options.cancellation.clone(),
        };
        let mut connection = dialer
            .open(address)
            .inspect_err(|error| tracing::debug!(server, %error, "not connected"))?;
        tracing::debug!(server, endpoint = %connection.endpoint(), "connected");
        connection.set_spin(options.spin);
        self.outages.record_handshake();
        if let Some(credentials) = &self.credentials {
            connection.keep_checking_server_key(credentials.clone());
        }
        Ok(connection)
    }
}

/// Whether `error` proves that our server is not at its address: nothing listens there, or another
/// cluster does.
pub(crate) fn is_refusal(error: &ConnectError) -> bool {
    match error {
        ConnectError::Rejected { status, .. } => {
            matches!(status, Status::Denied | Status::WrongCluster)
        }
        error => error.has_no_listener(),
    }
}

/// Returns the feature bits that determine how data is transferred. We request either checksums, or
/// the optimizations for large reads and writes, but never both.
fn transfer_features(wants_checksum: bool) -> u32 {
    if wants_checksum {
        features::CHECKSUM
    } else {
        features::CORRECTIONS | features::STAGING
    }
}
