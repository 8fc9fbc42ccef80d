//! Opens connections to snapshot processes, using the secret named in mcomp.cfg.

use std::io;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{
    Backoff, Cancellation, ConnectError, Connection, Credentials, Dialer, PeerAddress, Sockets,
    Timeouts, in_effect,
};
use mcomp_shm::segment_owner;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{Role, Status};

use crate::request_error::RequestError;

/// How long we wait for a scratch cluster to restart its master before we ask a stand-in.
const MASTER_RESTART_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The delays between attempts while a snapshot process is at its connection limit.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Connects to the master, or failing that to the next snapshot process that responds. Returns its
/// ID, its name and the connection, or the master's error if none responds.
pub fn connect_master(
    config: &Config,
    cancellation: &Cancellation,
) -> Result<(u32, String, Connection), RequestError> {
    use RequestError::{NotRunning, Unavailable};
    let began = Instant::now();
    let mut failed = None;
    for id in order(config) {
        let mut connected = connect_cancellable(config, id, Role::Admin, cancellation);
        // A stand-in writes to the folder on its own machine, where the job's successor might not
        // look. So we prefer to wait for a master that is about to be restarted.
        while config.is_scratch()
            && id == config.snapshot().master
            && matches!(connected, Err(NotRunning { .. }))
            && began.elapsed() < MASTER_RESTART_TIMEOUT
        {
            std::thread::sleep(POLL_INTERVAL);
            connected = connect_cancellable(config, id, Role::Admin, cancellation);
        }
        match connected {
            // A `Config` error means that this server has no snapshot process, so we move on too.
            Err(error @ (Unavailable { .. } | NotRunning { .. } | RequestError::Config(_))) => {
                failed.get_or_insert(error);
            }
            connected => return connected.map(|(name, connection)| (id, name, connection)),
        }
    }
    Err(failed.expect("a cluster has a master"))
}

/// Returns the snapshot process IDs in failover order: first the master, then the following IDs,
/// wrapping around.
pub fn order(config: &Config) -> impl Iterator<Item = u32> {
    let n = config.n();
    let master = config.snapshot().master;
    (0..n).map(move |next| (master + next) % n)
}

/// Connects to server `id`'s snapshot process, and returns the process's name (for error messages)
/// along with the connection. Snapshot processes accept only a few connections, so we retry while
/// it is busy, up to the request timeout.
pub fn connect_snapshot_process(
    config: &Config,
    id: u32,
    role: Role,
) -> Result<(String, Connection), RequestError> {
    connect_cancellable(config, id, role, &Cancellation::default())
}

/// Like [`connect_snapshot_process`], but `cancellation` can interrupt waits on the connection.
fn connect_cancellable(
    config: &Config,
    id: u32,
    role: Role,
    cancellation: &Cancellation,
) -> Result<(String, Connection), RequestError> {
    retry_while_busy(config, || try_connect(config, id, role, cancellation))
}

/// Repeats `attempt` while a snapshot process has too many connections, up to the request timeout.
///
/// Don't keep an idle connection to the same process meanwhile: if enough callers did, they would
/// fill the limit and wait for each other.
pub fn retry_while_busy<T>(
    config: &Config,
    mut attempt: impl FnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let began = Instant::now();
    let mut backoff = BUSY_BACKOFF;
    loop {
        match attempt() {
            Err(RequestError::Rejected {
                status: Status::Busy,
                ..
            }) if began.elapsed() < config.client().command_timeout => {
                std::thread::sleep(backoff.next_delay());
            }
            result => return result,
        }
    }
}

/// Makes a single attempt of [`connect_snapshot_process`].
pub fn try_connect(
    config: &Config,
    id: u32,
    role: Role,
    cancellation: &Cancellation,
) -> Result<(String, Connection), RequestError> {
    let address = snapshot_address(config, id)?;
    let name = format!("snapshot process {id} ({address})");
    let to_error = |error: ConnectError| match &error {
        ConnectError::Unreachable { source, .. }
            if source.kind() == io::ErrorKind::ConnectionRefused =>
        {
            RequestError::NotRunning {
                id,
                address: address.clone(),
                reason: error.to_string(),
            }
        }
        _ => RequestError::connect(&name, error),
    };
    let connection = connect_with(
        config,
        address.clone(),
        (id, config.n()),
        role,
        timeouts(config),
        cancellation,
        to_error,
    )?;
    Ok((name, connection))
}

/// Connects to the server or the snapshot process with the ID `server`. Unless `n` is zero, that
/// process must agree that the cluster has `n` servers.
pub fn connect_with(
    config: &Config,
    address: String,
    (server, n): (u32, u32),
    role: Role,
    timeouts: Timeouts,
    cancellation: &Cancellation,
    to_error: impl FnOnce(ConnectError) -> RequestError,
) -> Result<Connection, RequestError> {
    let hello = Hello {
        n,
        features: features::CLUSTER_ID,
        ..Hello::new(config.name(), role, server, config.k())
    };
    let tls = tls(config)?;
    let server_users: Vec<u32> = config
        .server_user()
        .into_iter()
        .chain(segment_owner(config.name(), server))
        .collect();
    let credentials = Credentials {
        tls: tls.as_ref(),
        server_users: &server_users,
    };
    let mut dialer = Dialer::new(hello, credentials, timeouts);
    // Another user of this machine can use up the handshakes that our IP address is allowed. On a
    // Unix socket, each user has a limit of their own.
    if config.client().unix {
        dialer.sockets = Sockets::UnixIfLocal;
    }
    dialer.cancellation = cancellation.clone();
    dialer.open(&PeerAddress::new(address)).map_err(to_error)
}

/// Returns the address of server `id`'s snapshot process.
pub fn snapshot_address(config: &Config, id: u32) -> Result<String, RequestError> {
    let entry = config
        .server(id)
        .map_err(|error| RequestError::Config(error.to_string()))?;
    match &entry.snapshot {
        Some(address) => Ok(address.to_string()),
        None => Err(RequestError::Config(format!(
            "server {id} has no snapshot process: add `snapshot = \"host:port\"` to its \
             [[server]] in its mcomp.cfg"
        ))),
    }
}

/// Returns the keys that this process currently uses, or `None` if the cluster has no secret.
pub fn keyring(config: &Config) -> Result<Option<Keyring>, RequestError> {
    let keyring = config.secret_file().map(in_effect::keyring).transpose();
    keyring.map_err(|error| RequestError::Secret(error.into()))
}

/// Returns the TLS configuration for this process's current keys, or `None` if the cluster has no
/// secret.
pub fn tls(config: &Config) -> Result<Option<Tls>, RequestError> {
    Ok(keyring(config)?.map(|keyring| Tls::new(&keyring, config.encrypt())))
}

/// Returns the timeouts of ordinary requests.
pub fn timeouts(config: &Config) -> Timeouts {
    let client = config.client();
    Timeouts {
        connect: client.connect_timeout.min(client.command_timeout),
        request: client.command_timeout,
    }
}
