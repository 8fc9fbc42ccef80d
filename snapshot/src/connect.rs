//! Opens connections to servers and snapshot processes, using the secret named in mcomp.cfg.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::tls::Tls;
use mcomp_net::{
    Backoff, CallError, Cancellation, ConnectError, Connection, Credentials, Dialer, PeerAddress,
    Sockets, Timeouts, in_effect,
};
use mcomp_shm::segment_owner;
use mcomp_wire::control::{self, Hello, SnapshotProgress, features};
use mcomp_wire::{Kind, Role, Status};
use serde::Serialize;

use crate::SnapshotError;
use crate::file::{FileKeys, SnapshotKey};

/// The delays between attempts while a snapshot process is at its connection limit.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(200));

/// Connects to a server in the node role. `name` identifies it in error messages.
pub(crate) fn connect(
    config: &Config,
    server: u32,
    name: &str,
) -> Result<Connection, SnapshotError> {
    let address = config.servers()[server as usize].address.to_string();
    let to_error = |error| SnapshotError::connect(name, error);
    let cancellation = Cancellation::default();
    match connect_with(
        config,
        address,
        (server, config.n()),
        Role::Node,
        timeouts(config),
        &cancellation,
        to_error,
    ) {
        // The node role is exempt from the limit on clients, so `Busy` normally means that the
        // server is shutting down. If it is overloaded instead, the message says so.
        Err(SnapshotError::Rejected {
            name,
            status: Status::Busy,
            message,
            ..
        }) => Err(SnapshotError::rejected(name, Status::Stopping, message)),
        connected => connected,
    }
}

/// Connects to server `id` without requiring it to agree with us on the number of servers.
pub(crate) fn connect_any_size(config: &Config, id: u32) -> Result<Connection, SnapshotError> {
    connect_within(config, id, timeouts(config))
}

/// Like [`connect_any_size`], but with the given timeouts.
pub(crate) fn connect_within(
    config: &Config,
    id: u32,
    timeouts: Timeouts,
) -> Result<Connection, SnapshotError> {
    let address = config.servers()[id as usize].address.to_string();
    connect_with(
        config,
        address,
        (id, 0),
        Role::Node,
        timeouts,
        &Cancellation::default(),
        |error| SnapshotError::connect("a server", error),
    )
}

fn connect_with(
    config: &Config,
    address: String,
    (server, n): (u32, u32),
    role: Role,
    timeouts: Timeouts,
    cancellation: &Cancellation,
    to_error: impl FnOnce(ConnectError) -> SnapshotError,
) -> Result<Connection, SnapshotError> {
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

/// Returns the keys that this process currently uses, or `None` if the cluster has no secret.
pub(crate) fn keyring(config: &Config) -> Result<Option<Keyring>, SnapshotError> {
    Ok(config.secret_file().map(in_effect::keyring).transpose()?)
}

/// Loads the keys for signing and verifying snapshot files: the key in `snapshot.key_file` if that
/// is set, and otherwise the secret's node keys. Returns `None` if the cluster has neither.
///
/// If the secret file has been rotated, we use the new keys even before the process reloads its
/// configuration. Otherwise new snapshots would be signed with a key that is about to be retired.
///
/// # Errors
///
/// [`SnapshotError::Secret`] if the secret file named in mcomp.cfg cannot be loaded, and
/// [`SnapshotError::File`] if the key file cannot.
pub fn file_keys(config: &Config) -> Result<Option<FileKeys>, SnapshotError> {
    if let Some(path) = &config.snapshot().key_file {
        return Ok(Some(SnapshotKey::load(path)?.file_keys()));
    }
    let Some(accepted) = keyring(config)? else {
        return Ok(None);
    };
    let current = config
        .secret_file()
        .and_then(|path| Keyring::load(path).ok());
    let rotated = current.filter(|current| current.shares_key_with(&accepted, Role::Node));
    Ok(Some(FileKeys::of(&rotated.unwrap_or(accepted))))
}

/// Creates the key file for `snapshot.key_file` and its folder, unless they exist. Returns a
/// fingerprint of the key, which isn't secret. Concurrent callers all get the same key.
///
/// # Errors
///
/// [`SnapshotError::File`] if the file can't be created, or if it isn't a regular file that belongs
/// to this user and that nobody else can access.
pub fn ensure_snapshot_key(path: &Path) -> Result<String, SnapshotError> {
    Ok(SnapshotKey::load_or_create(path)?.fingerprint())
}

/// Returns the TLS configuration for this process's current keys, or `None` if the cluster has no
/// secret.
pub(crate) fn tls(config: &Config) -> Result<Option<Tls>, SnapshotError> {
    Ok(keyring(config)?.map(|keyring| Tls::new(&keyring, config.encrypt())))
}

fn timeouts(config: &Config) -> Timeouts {
    let client = config.client();
    Timeouts {
        connect: client.connect_timeout.min(client.command_timeout),
        request: client.command_timeout,
    }
}

/// Returns the address of server `id`'s snapshot process.
pub(crate) fn snapshot_address(config: &Config, id: u32) -> Result<String, SnapshotError> {
    let entry = config
        .server(id)
        .map_err(|error| SnapshotError::Config(error.to_string()))?;
    match &entry.snapshot {
        Some(address) => Ok(address.to_string()),
        None => Err(SnapshotError::Config(format!(
            "server {id} has no snapshot process: add `snapshot = \"host:port\"` to its \
             [[server]] in its mcomp.cfg"
        ))),
    }
}

/// Connects to server `id`'s snapshot process, and returns the process's name (for error messages)
/// along with the connection. Snapshot processes accept only a few connections, so we retry while
/// it is busy, up to the request timeout.
pub(crate) fn connect_snapshot_process(
    config: &Config,
    id: u32,
    role: Role,
) -> Result<(String, Connection), SnapshotError> {
    connect_cancellable(config, id, role, &Cancellation::default())
}

/// Like [`connect_snapshot_process`], but `cancellation` can interrupt waits on the connection.
pub(crate) fn connect_cancellable(
    config: &Config,
    id: u32,
    role: Role,
    cancellation: &Cancellation,
) -> Result<(String, Connection), SnapshotError> {
    let address = snapshot_address(config, id)?;
    let name = format!("snapshot process {id} ({address})");
    let to_error = |error: ConnectError| match &error {
        ConnectError::Unreachable { source, .. }
            if source.kind() == io::ErrorKind::ConnectionRefused =>
        {
            SnapshotError::NotRunning {
                id,
                address: address.clone(),
                reason: error.to_string(),
            }
        }
        _ => SnapshotError::connect(&name, error),
    };
    let began = Instant::now();
    let mut backoff = BUSY_BACKOFF;
    loop {
        match connect_with(
            config,
            address.clone(),
            (id, config.n()),
            role,
            timeouts(config),
            cancellation,
            to_error,
        ) {
            Err(SnapshotError::Rejected {
                status: Status::Busy,
                ..
            }) if began.elapsed() < config.client().command_timeout => {
                std::thread::sleep(backoff.next_delay());
            }
            connected => return Ok((name, connected?)),
        }
    }
}

/// Sends a request to the snapshot process `name`, and waits for as long as it makes progress.
/// `advance` is told the number of newly processed bytes at each report, and can end the wait.
pub(crate) fn call_with_progress(
    config: &Config,
    name: &str,
    connection: &mut Connection,
    kind: Kind,
    request: &impl Serialize,
    advance: impl Fn(u64) -> Result<(), SnapshotError>,
) -> Result<(), SnapshotError> {
    let failed = |error| SnapshotError::call(name, error);
    let time_limit = config.snapshot().time_limit;
    connection
        .start(kind, &control::encode(request))
        .map_err(failed)?;
    let mut done = 0;
    let mut advanced_at = Instant::now();
    while advanced_at.elapsed() < time_limit {
        let (header, body) = connection.next_reply().map_err(failed)?;
        if header.kind == kind as u8 {
            return Ok(());
        }
        let progress: SnapshotProgress =
            control::decode(body).map_err(|error| failed(error.into()))?;
        advance(progress.done.saturating_sub(done))?;
        if progress.done > done {
            done = progress.done;
            advanced_at = Instant::now();
        }
    }
    Err(failed(CallError::TimedOut(time_limit)))
}
