//! The requests to snapshot processes that programs share with mcomp's own commands.

use std::io;
use std::path::Path;
use std::time::Duration;

use mcomp_config::{Config, is_in_object_store};
use mcomp_net::auth::Keyring;
use mcomp_net::{Backoff, CallError, Cancellation, Connection};
use mcomp_wire::control::{
    self, SnapshotCreate, SnapshotCreated, SnapshotProgress, SnapshotterStatus,
};
use mcomp_wire::{Kind, Role, Status};

use super::connect::{connect_master, connect_snapshot_process, keyring};
use crate::request_error::RequestError;
use crate::{Cluster, Options};

const QUEUE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Sends `request` to the master, or to the next snapshot process if the master doesn't respond,
/// and waits for the result. Also returns the name of the process whose folder holds the new file.
///
/// For a job's snapshot, `published` is told when the file is in place, and gets `None` if it is
/// removed again.
pub fn request_snapshot(
    config: &Config,
    request: &SnapshotCreate,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
    published: &mut dyn FnMut(Option<SnapshotCreated>),
) -> Result<(String, SnapshotCreated), RequestError> {
    request_with_key(config, request, None, cancellation, progress, published)
}

/// Like [`request_snapshot`]. All attempts with the same [`key`](SnapshotCreate::FIRST_KEY) make
/// one snapshot, so with a key we can afford to leave a connection whose packets vanish.
pub(super) fn request_with_key(
    config: &Config,
    request: &SnapshotCreate,
    key: Option<u64>,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
    published: &mut dyn FnMut(Option<SnapshotCreated>),
) -> Result<(String, SnapshotCreated), RequestError> {
    // A job's start refuses the variable, but a worker or a later program can still have it.
    if config.is_scratch()
        && let Some(backup) = &config.snapshot().backup
    {
        return Err(RequestError::Config(format!(
            "a scratch cluster cannot copy its snapshots to {}: unset $MCOMP_SNAPSHOT_BACKUP",
            backup.display()
        )));
    }
    let current = current_config(config, cancellation);
    let (id, name, mut connection) = connect_master(&current, cancellation)?;
    let failed = |error| RequestError::call(&name, error);
    // Check whether the snapshot process has the same backup configured. If it doesn't, it will
    // report success without copying the snapshot to the backup that we expect.
    let mut mismatch = None;
    if config.snapshot().backup.is_some() {
        let status: SnapshotterStatus =
            connection.call(Kind::SnapshotStatus, &()).map_err(failed)?;
        mismatch = backup_mismatch(config, &status);
    }
    // The master sends frames for as long as it advances, and should notice a stall before we do.
    let timeout = config.snapshot().time_limit * 2;
    connection
        .set_request_timeout(timeout)
        .map_err(|error| failed(error.into()))?;
    // A job's controller repeats its saves too.
    if key.is_some() || config.is_scratch() {
        watch_path(&mut connection).map_err(|error| failed(error.into()))?;
    }
    let body = control::encode(request);
    let header = connection
        .header(Kind::SnapshotCreate, key.unwrap_or(0))
        .for_body(&body, connection.handshake().checksum);
    connection.send(header, &[&body]).map_err(failed)?;
    loop {
        // The connection checks for cancellation only during a long wait, which never happens while
        // progress frames keep arriving. So we check here.
        cancellation
            .check()
            .map_err(|cancelled| failed(CallError::Cancelled(cancelled)))?;
        let (header, body) = match connection.next_reply() {
            Err(error @ CallError::TimedOut(_)) => {
                let folder = config.snapshot().dir.display();
                let reason = format!("{error}: check whether its access to {folder} hangs");
                return Err(RequestError::unavailable(name, reason));
            }
            reply => reply.map_err(failed)?,
        };
        match Kind::from_wire(header.kind) {
            Some(Kind::SnapshotProgress) => {
                progress(control::decode(body).map_err(|error| failed(error.into()))?)
            }
            Some(Kind::SnapshotCreate) if header.has_more() => {
                // A stand-in's file might be in a folder where the next job won't look.
                if id == current.snapshot().master {
                    published(control::decode(body).map_err(|error| failed(error.into()))?);
                }
            }
            Some(Kind::SnapshotCreate) => {
                let created = control::decode(body).map_err(|error| failed(error.into()))?;
                if let Some(mismatch) = mismatch {
                    return Err(not_copied(&name, &mismatch, &created));
                }
                if id != current.snapshot().master {
                    check_folder_is_shared(config, &name, &created)?;
                }
                return Ok((name, created));
            }
            _ => {
                return Err(RequestError::Protocol {
                    name,
                    reason: format!("unexpected frame: {header}"),
                });
            }
        }
    }
}

/// Makes a wait on `connection` fail within seconds if its packets vanish.
fn watch_path(connection: &mut Connection) -> io::Result<()> {
    let stream = connection.stream().handle();
    stream.probe_when_idle()?;
    connection.on_long_wait(move |waited| stream.check_path(waited))
}

/// Repeats `request` for as long as the master is busy with other snapshots that make progress.
pub fn wait_for_queue<T>(
    config: &Config,
    mut request: impl FnMut() -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let is_advancing = || {
        let status = snapshotter_status(config, config.snapshot().master);
        status.is_ok_and(|status| status.is_advancing)
    };
    let mut backoff = QUEUE_BACKOFF;
    loop {
        match request() {
            Err(error) if error.status() == Status::Busy && is_advancing() => {
                std::thread::sleep(backoff.next_delay())
            }
            result => return result,
        }
    }
}

/// Fails if a new snapshot lacks the names or some blocks, so that nobody mistakes it for a
/// checkpoint. Its file stays, because it might hold all that is left of the memory.
///
/// # Errors
///
/// [`RequestError::Incomplete`], which says what is missing and what to do.
pub fn check_complete(created: &SnapshotCreated) -> Result<(), RequestError> {
    let path = &created.path;
    if created.allocations.is_none() {
        return Err(RequestError::Incomplete(format!(
            "the snapshot {path} contains no names, because the metadata was unavailable: bring \
             back a majority of the servers, and take another snapshot"
        )));
    }
    let blocks = created.poisoned_blocks;
    if blocks > 0 {
        return Err(RequestError::Incomplete(format!(
            "the snapshot {path} has {blocks} poisoned (torn or lost) blocks: repair them as \
             `mcomp health` says, and take another snapshot"
        )));
    }
    Ok(())
}

/// Fails if `stand_in` has saved a job's snapshot in a folder that this machine doesn't see. The
/// next job wouldn't find that file either, and would resume from an older one.
fn check_folder_is_shared(
    config: &Config,
    stand_in: &str,
    created: &SnapshotCreated,
) -> Result<(), RequestError> {
    if config.job_folder().is_none() || Path::new(&created.path).exists() {
        return Ok(());
    }
    Err(RequestError::NotShared {
        stand_in: stand_in.to_owned(),
        path: created.path.clone().into(),
    })
}

/// Describes how the backup of the snapshot process with this `status` differs from the one in
/// `config`, if it does. We compare the same values as `mcomp health`, which leave out a folder or
/// an endpoint that a variable sets for one machine.
fn backup_mismatch(config: &Config, status: &SnapshotterStatus) -> Option<String> {
    let file = config.path().display();
    if status.backup.is_none() {
        return Some(format!("runs without the snapshot.backup of {file}"));
    }
    let mut keys = vec!["snapshot.backup"];
    let snapshot = config.snapshot();
    if snapshot.backup.as_deref().is_some_and(is_in_object_store) && snapshot.s3_endpoint.is_some()
    {
        keys.push("snapshot.s3_endpoint");
    }
    let settings = config.snapshotter_settings();
    for key in keys {
        // Compare the values as paths, so that a trailing slash makes no difference.
        if let Some(ours) = settings.get(key)
            && let Some(theirs) = status.settings.values.get(key)
            && Path::new(ours) != Path::new(theirs)
        {
            return Some(format!("runs with {key} = {theirs}, but {file} has {ours}"));
        }
    }
    None
}

/// Returns the error for a snapshot that was created but not copied to the backup that we expect.
/// `mismatch` comes from [`backup_mismatch`].
fn not_copied(process: &str, mismatch: &str, created: &SnapshotCreated) -> RequestError {
    RequestError::unavailable(
        "the backup",
        format!(
            "{process} {mismatch}, so the snapshot {} was not copied there: install the same \
             settings on both machines, and restart that process",
            created.path
        ),
    )
}

/// Requests the status and counters of server `id`'s snapshot process.
///
/// # Errors
///
/// [`RequestError::NotRunning`] if the process isn't listening, or [`RequestError::Unavailable`]
/// if it doesn't respond in time.
pub fn snapshotter_status(config: &Config, id: u32) -> Result<SnapshotterStatus, RequestError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotStatus, &())
        .map_err(|error| RequestError::call(name, error))
}

/// Returns a role that we have a key for, preferring the client role. Any role is allowed to
/// request the status and the snapshot list.
pub fn viewer_role(config: &Config) -> Result<Role, RequestError> {
    let has_key = |keyring: Keyring| {
        Role::ALL
            .iter()
            .copied()
            .find(|role| keyring.of(*role).next().is_some())
    };
    Ok(keyring(config)?.and_then(has_key).unwrap_or(Role::Client))
}

/// Returns `config` with the cluster's current server list, or unchanged if no server replies.
fn current_config(config: &Config, cancellation: &Cancellation) -> Config {
    let options = Options {
        role: Role::Admin,
        cancellation: cancellation.clone(),
        ..Options::for_command(config)
    };
    match Cluster::with_options(options) {
        Ok(cluster) => cluster.admin().current_config(config),
        // The keys can't be loaded, which the next connection will report.
        Err(_) => config.clone(),
    }
}
