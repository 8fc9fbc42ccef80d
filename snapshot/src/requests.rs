//! Client requests to snapshot processes: create a snapshot, list snapshots, and get a process's
//! status.

use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Options};
use mcomp_config::{Config, is_scratch_name};
use mcomp_net::auth::Keyring;
use mcomp_net::{Backoff, CallError, Cancellation, Connection};
use mcomp_wire::control::{
    self, Baseline, ListedSnapshot, Occasion, SnapshotCreate, SnapshotCreated, SnapshotProgress,
    SnapshotterStatus,
};
use mcomp_wire::{Kind, Problem, ProblemKind, Role, Status};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::connect::{connect_cancellable, connect_snapshot_process, keyring};
use crate::members::{Members, is_down, order};
use crate::parallel::{Effort, for_each};
use crate::s3::is_in_object_store;

/// How long we wait for a scratch cluster to restart its master before we ask a stand-in.
const MASTER_RESTART_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const QUEUE_BACKOFF: Backoff = Backoff::new(POLL_INTERVAL, Duration::from_secs(1));

/// Asks the master to create a snapshot, and waits until it is done. If the master doesn't respond,
/// we ask the next snapshot process instead.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`] or [`SnapshotError::Unavailable`] if no snapshot process responds,
/// and [`SnapshotError::Rejected`] with the reason if the snapshot fails. The servers keep running
/// in either case. It is also an error if `config` has a backup that got no copy of the snapshot.
pub fn create(
    config: &Config,
    incremental: bool,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    create_as(
        config,
        SnapshotCreate::checkpoint(incremental, None),
        progress,
    )
}

/// Like [`create`], for any kind of snapshot.
///
/// # Errors
///
/// The same as for [`create`].
pub fn create_as(
    config: &Config,
    request: SnapshotCreate,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    let (_, created) = request_snapshot(
        config,
        &request,
        &Cancellation::default(),
        progress,
        &mut drop,
    )?;
    Ok(created)
}

/// Creates a snapshot for a program that uses `cluster`, and waits out an outage as that
/// client's other calls do. Also returns the name of the snapshot process whose folder holds the
/// new file.
///
/// # Errors
///
/// The same as for [`create`].
pub fn create_for_program(
    cluster: &Cluster,
    config: &Config,
    request: SnapshotCreate,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<(String, SnapshotCreated), SnapshotError> {
    // The master itself might be on the machine that a scratch cluster loses.
    let cancellation = Cancellation::when({
        let cancellation = cancellation.clone();
        let cluster = cluster.clone();
        move || cancellation.check().is_err() || cluster.admin().check_not_lost().is_err()
    });
    let admin = cluster.admin();
    admin.retry_during_outage(SnapshotError::is_outage, || {
        admin.check_not_lost()?;
        let config = admin.current_config(config);
        let created = wait_for_queue(&config, || {
            request_snapshot(&config, &request, &cancellation, progress, &mut drop)
        });
        if created.is_err() {
            admin.check_not_lost()?;
        }
        created
    })
}

/// Describes what is missing from a new snapshot and what to do, or returns `None` if it is
/// complete.
pub fn flaw_of(created: &SnapshotCreated) -> Option<String> {
    let path = &created.path;
    if created.allocations.is_none() {
        return Some(format!(
            "the snapshot {path} contains no names, because the metadata was unavailable: take \
             another snapshot"
        ));
    }
    let blocks = created.poisoned_blocks;
    (blocks > 0).then(|| {
        format!(
            "the snapshot {path} has {blocks} poisoned (torn or lost) blocks: run `mcomp health`"
        )
    })
}

/// Takes a snapshot for a scratch cluster's controller. If the memory still matches
/// `baseline`, this writes nothing, and returns the snapshot that the job has resumed from.
///
/// Poisoned blocks don't make it fail. The file lists them, so they stay unreadable in the next job
/// while the rest of the memory is saved.
///
/// Checking a large file and pruning can outlast a job's grace time. So `published` is told when
/// the file is in place, and gets `None` if it is removed again.
///
/// # Errors
///
/// As for [`create`]. It also fails, and leaves no file, unless it can save every allocation.
pub fn create_for_job(
    config: &Config,
    occasion: Occasion,
    baseline: Option<Baseline>,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
    published: &mut dyn FnMut(Option<SnapshotCreated>),
) -> Result<SnapshotCreated, SnapshotError> {
    check_servers_run(config)?;
    let request = SnapshotCreate::Job(occasion, baseline);
    match wait_for_queue(config, || {
        request_snapshot(config, &request, cancellation, progress, published)
    }) {
        Ok((_, created)) => Ok(created),
        // The master reports lost replicas as an outage, which our caller would wait out forever.
        Err(error) if error.is_outage() && are_replicas_lost(config) => {
            Err(SnapshotError::rejected(
                "the servers",
                Status::MemoryLost,
                "most replicas of some memory are lost",
            ))
        }
        // A running restore will finish, or might be aborted before it has changed anything.
        Err(error) if error.status() == Status::Restoring && !is_restore_interrupted(config) => {
            Err(SnapshotError::unavailable(
                "the memory",
                "a restore is running, or must be repeated",
            ))
        }
        Err(error) => Err(error),
    }
}

/// Asks the master to make way for a more urgent snapshot. It stops pruning, and aborts a job's
/// periodic snapshot if there is an earlier file to build on. It aborts a finished job's complete
/// file if saving only the changes would be quicker than writing the rest, and a preemptible
/// snapshot during its first half.
///
/// # Errors
///
/// Fails if no snapshot process responds.
pub fn make_way(config: &Config) -> Result<(), SnapshotError> {
    let (_, name, mut connection) = connect_master(config, &Cancellation::default())?;
    connection
        .call(Kind::SnapshotCancel, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// Repeats `request` for as long as the master is busy with other snapshots that make progress.
fn wait_for_queue<T>(
    config: &Config,
    mut request: impl FnMut() -> Result<T, SnapshotError>,
) -> Result<T, SnapshotError> {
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

/// Whether most replicas of some memory report that a restore was interrupted after it had begun to
/// write. If only a minority does, the other replicas might still hold the job's data.
fn is_restore_interrupted(config: &Config) -> bool {
    let mut problems = problems_of_servers(config);
    problems.retain(|(_, problem)| problem.is_interrupted_restore());
    let is_interrupted = |id| problems.iter().any(|(server, _)| *server == id);
    find_lost_majority(config, is_interrupted).is_some()
}

/// Whether enough servers report that some replicated memory is lost for good.
fn are_replicas_lost(config: &Config) -> bool {
    if config.replicas() == 1 {
        return false;
    }
    let mut problems = problems_of_servers(config);
    problems.retain(|(_, problem)| problem.kind == ProblemKind::MemoryLost);
    problems.len() as u32 > config.replicas() / 2
}

/// Returns the health problems of all servers that respond, each with its server's ID.
fn problems_of_servers(config: &Config) -> Vec<(u32, Problem)> {
    let Ok(cluster) = Cluster::with_options(Options::for_command(config)) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    for id in 0..config.n() {
        if let Ok(status) = cluster.admin().status(id) {
            problems.extend(status.problems.into_iter().map(|problem| (id, problem)));
        }
    }
    problems
}

/// Fails if a majority of the replicas of some memory are certainly down. The master would notice
/// that too, but only after waiting out several timeouts in a row, and a job's grace time is short.
fn check_servers_run(config: &Config) -> Result<(), SnapshotError> {
    let ids = Vec::from_iter(0..config.n());
    let down = Mutex::new(HashSet::new());
    let Ok(()) = for_each(&ids, Effort::Threads(ids.len()), |id, (): &mut ()| {
        if is_down(&config.servers()[*id as usize]) {
            down.lock().insert(*id);
        }
        Ok::<(), Infallible>(())
    });
    let down = down.into_inner();
    match find_lost_majority(config, |id| down.contains(&id)) {
        Some((home, server)) => Err(SnapshotError::unavailable(
            format!("the memory of server {home}"),
            format!("server {server} does not run"),
        )),
        None => Ok(()),
    }
}

/// Finds memory that a snapshot can't read without the servers for which `is_missing` is true,
/// because they hold a majority of its replicas. Returns the IDs of its home server and of one of
/// those servers.
pub fn find_lost_majority(config: &Config, is_missing: impl Fn(u32) -> bool) -> Option<(u32, u32)> {
    for home in 0..config.n() {
        let replicas = (0..config.replicas()).map(|replica| (home + replica) % config.n());
        let missing: Vec<u32> = replicas.filter(|id| is_missing(*id)).collect();
        if missing.len() as u32 > config.replicas() / 2 {
            return Some((home, missing[0]));
        }
    }
    None
}

fn request_snapshot(
    config: &Config,
    request: &SnapshotCreate,
    cancellation: &Cancellation,
    progress: &mut dyn FnMut(SnapshotProgress),
    published: &mut dyn FnMut(Option<SnapshotCreated>),
) -> Result<(String, SnapshotCreated), SnapshotError> {
    let current = Members::new(config, Role::Admin, cancellation).current_config();
    let (id, name, mut connection) = connect_master(&current, cancellation)?;
    let failed = |error| SnapshotError::call(&name, error);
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
    connection
        .start(Kind::SnapshotCreate, &control::encode(request))
        .map_err(failed)?;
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
                return Err(SnapshotError::unavailable(name, reason));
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
                return Err(SnapshotError::Protocol {
                    name,
                    reason: format!("unexpected frame: {header}"),
                });
            }
        }
    }
}

/// Fails if `stand_in` has saved a job's snapshot in a folder that this machine doesn't see. The
/// next job wouldn't find that file either, and would resume from an older one.
fn check_folder_is_shared(
    config: &Config,
    stand_in: &str,
    created: &SnapshotCreated,
) -> Result<(), SnapshotError> {
    let is_for_job = is_scratch_name(config.name()) && config.snapshot().key_file.is_some();
    if !is_for_job || Path::new(&created.path).exists() {
        return Ok(());
    }
    Err(SnapshotError::NotShared {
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
fn not_copied(process: &str, mismatch: &str, created: &SnapshotCreated) -> SnapshotError {
    SnapshotError::unavailable(
        "the backup",
        format!(
            "{process} {mismatch}, so the snapshot {} was not copied there: install the same \
             settings on both machines, and restart that process",
            created.path
        ),
    )
}

/// Connects to the master, or failing that to the next snapshot process that responds. Returns its
/// ID, its name and the connection, or the master's error if none responds.
fn connect_master(
    config: &Config,
    cancellation: &Cancellation,
) -> Result<(u32, String, Connection), SnapshotError> {
    use SnapshotError::{NotRunning, Unavailable};
    let began = Instant::now();
    let mut failed = None;
    for id in order(config) {
        let mut connected = connect_cancellable(config, id, Role::Admin, cancellation);
        // A stand-in writes to the folder on its own machine, where the job's successor might not
        // look. So we prefer to wait for a master that is about to be restarted.
        while is_scratch_name(config.name())
            && id == config.snapshot().master
            && matches!(connected, Err(NotRunning { .. }))
            && began.elapsed() < MASTER_RESTART_TIMEOUT
        {
            std::thread::sleep(POLL_INTERVAL);
            connected = connect_cancellable(config, id, Role::Admin, cancellation);
        }
        match connected {
            // A `Config` error means that this server has no snapshot process, so we move on too.
            Err(error @ (Unavailable { .. } | NotRunning { .. } | SnapshotError::Config(_))) => {
                failed.get_or_insert(error);
            }
            connected => return connected.map(|(name, connection)| (id, name, connection)),
        }
    }
    Err(failed.expect("a cluster has a master"))
}

/// Lists the most recent snapshots in the folder of server `id`'s snapshot process, newest first.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`] if the process isn't listening, or [`SnapshotError::Unavailable`]
/// if it doesn't respond in time.
pub fn list(config: &Config, id: u32) -> Result<Vec<ListedSnapshot>, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotList, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// Requests the status and counters of server `id`'s snapshot process.
///
/// # Errors
///
/// [`SnapshotError::NotRunning`] if the process isn't listening, or [`SnapshotError::Unavailable`]
/// if it doesn't respond in time.
pub fn snapshotter_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotStatus, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// Returns a role that we have a key for, preferring the client role. Any role is allowed to
/// request the status and the snapshot list.
fn viewer_role(config: &Config) -> Result<Role, SnapshotError> {
    let has_key = |keyring: Keyring| {
        Role::ALL
            .iter()
            .copied()
            .find(|role| keyring.of(*role).next().is_some())
    };
    Ok(keyring(config)?.and_then(has_key).unwrap_or(Role::Client))
}
