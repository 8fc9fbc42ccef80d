//! A snapshot process's connections to servers, its long calls to peers, and its keys for files.

use std::path::Path;
use std::time::Instant;

use mcomp_client::snapshot::RequestError;
use mcomp_client::snapshot::connect::{connect_with, keyring, timeouts};
use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::{CallError, Cancellation, Connection, Timeouts};
use mcomp_wire::control::{self, SnapshotProgress};
use mcomp_wire::{Kind, Role, Status};
use serde::Serialize;

use crate::SnapshotError;
use crate::file::{FileKeys, SnapshotKey};

/// Connects to a server in the node role. `name` identifies it in error messages.
pub(crate) fn connect(
    config: &Config,
    server: u32,
    name: &str,
) -> Result<Connection, SnapshotError> {
    let address = config.servers()[server as usize].address.to_string();
    let to_error = |error| RequestError::connect(name, error);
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
        Err(RequestError::Rejected {
            name,
            status: Status::Busy,
            message,
            ..
        }) => Err(SnapshotError::rejected(name, Status::Stopping, message)),
        connected => Ok(connected?),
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
        |error| RequestError::connect("a server", error),
    )
    .map_err(SnapshotError::from)
}

/// Loads the keys for signing and verifying snapshot files: the key in `snapshot.key_file` if that
/// is set, and otherwise the secret's node keys. Returns `None` if the cluster has neither.
///
/// If the secret file has been rotated, we use the new keys even before the process reloads its
/// configuration. Otherwise new snapshots would be signed with a key that is about to be retired.
///
/// # Errors
///
/// [`RequestError::Secret`] if the secret file named in mcomp.cfg cannot be loaded, and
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
/// to this user and that nobody else can access. Also if the folder's file system ignores modes, or
/// has neither hard links nor `RENAME_NOREPLACE`.
pub fn ensure_snapshot_key(path: &Path) -> Result<String, SnapshotError> {
    Ok(SnapshotKey::load_or_create(path)?.fingerprint())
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
