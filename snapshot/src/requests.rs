//! Requests to snapshot processes: make a snapshot, list them, and get the status.

use mcomp_config::Config;
use mcomp_net::auth::Keyring;
use mcomp_net::{CallError, Cancellation, Connection};
use mcomp_wire::control::{
    self, ListedSnapshot, SnapshotCreate, SnapshotCreated, SnapshotProgress, SnapshotterStatus,
};
use mcomp_wire::{Kind, Role};

use crate::SnapshotError;
use crate::connect::{connect_cancellable, connect_snapshot_process, keyring};
use crate::members::{Members, order};

/// Makes the master create a snapshot, and waits for it. If the master does not respond, the next
/// snapshot process makes it.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`] or [`SnapshotError::Unavailable`] when no snapshot process
/// responds. [`SnapshotError::Rejected`] with the reason when the snapshot fails. The servers
/// continue in any case.
pub fn create(
    config: &Config,
    incremental: bool,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    create_cancellable(config, incremental, &Cancellation::default(), progress)
        .map(|(_, created)| created)
}

/// Like [`create`], with a wait that the program can end. Also returns the name of the process that
/// has the file.
///
/// # Errors
///
/// The errors of [`create`].
pub fn create_cancellable(
    config: &Config,
    incremental: bool,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<(String, SnapshotCreated), SnapshotError> {
    let current = Members::new(config, Role::Admin, cancellation).current_config();
    let (name, mut connection) = connect_master(&current, cancellation)?;
    let failed = |error| SnapshotError::call(&name, error);
    // Another snapshot may be in progress first. Each ends by its own time limit.
    let timeout = config.snapshot().time_limit * 2;
    connection
        .set_request_timeout(timeout)
        .map_err(|error| failed(error.into()))?;
    connection
        .start(
            Kind::SnapshotCreate,
            &control::encode(&SnapshotCreate { incremental }),
        )
        .map_err(failed)?;
    loop {
        // Progress frames end each wait early, so the connection itself would never ask.
        cancellation
            .check()
            .map_err(|cancelled| failed(CallError::Cancelled(cancelled)))?;
        let (header, body) = connection.next_reply().map_err(failed)?;
        match Kind::from_wire(header.kind) {
            Some(Kind::SnapshotProgress) => {
                progress(control::decode(body).map_err(|error| failed(error.into()))?)
            }
            Some(Kind::SnapshotCreate) => {
                let created = control::decode(body).map_err(|error| failed(error.into()))?;
                return Ok((name, created));
            }
            _ => {
                return Err(SnapshotError::Protocol {
                    name,
                    reason: format!("unexpected frame: {header}"),
                });
            }
        }
    }
}

/// Connects to the first snapshot process that responds. The error is that of the master.
fn connect_master(
    config: &Config,
    cancellation: &Cancellation,
) -> Result<(String, Connection), SnapshotError> {
    use SnapshotError::{NotRunning, Unavailable};
    let mut failed = None;
    for id in order(config) {
        match connect_cancellable(config, id, Role::Admin, cancellation) {
            // Without an address there is no such process.
            Err(error @ (Unavailable { .. } | NotRunning { .. } | SnapshotError::Config(_))) => {
                failed.get_or_insert(error);
            }
            connected => return connected,
        }
    }
    Err(failed.expect("a cluster has a master"))
}

/// The newest snapshots in the folder of the snapshot process of server `id`, the newest first.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`], or [`SnapshotError::Unavailable`] when it does not respond in
/// time.
pub fn list(config: &Config, id: u32) -> Result<Vec<ListedSnapshot>, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotList, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// Status and counters of the snapshot process of server `id`.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`], or [`SnapshotError::Unavailable`] when it does not respond in
/// time.
pub fn snapshotter_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotStatus, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// The lowest role for which the secret has a key. Any role may ask for the status and the list.
fn viewer_role(config: &Config) -> Result<Role, SnapshotError> {
    let has_key = |keyring: Keyring| {
        Role::ALL
            .iter()
            .copied()
            .find(|role| keyring.of(*role).next().is_some())
    };
    Ok(keyring(config)?.and_then(has_key).unwrap_or(Role::Client))
}
