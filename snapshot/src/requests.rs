//! The requests that mcomp's own commands and a job's controller make to snapshot processes. Those
//! that programs make too are in the client library.

use std::collections::HashSet;
use std::convert::Infallible;

use mcomp_client::snapshot::SnapshotOptions;
use mcomp_client::snapshot::connect::{connect_master, connect_snapshot_process};
use mcomp_client::snapshot::requests::{self, request_snapshot, viewer_role, wait_for_queue};
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::control::{
    Baseline, ListedSnapshot, Occasion, SnapshotCreate, SnapshotCreated, SnapshotOrigin,
    SnapshotProgress, SnapshotterStatus,
};
use mcomp_wire::{Kind, Problem, ProblemKind, Status};
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::members::is_down;
use crate::parallel::{Effort, for_each};

/// Asks the master to create a snapshot, and waits until it is done. If the master doesn't respond,
/// we ask the next snapshot process instead.
///
/// # Errors
///
/// [`SnapshotError::Request`] if no snapshot process responds, or if the snapshot fails. The
/// servers keep running in either case. It is also an error if `config` has a backup that got no
/// copy of the snapshot.
pub fn create(
    config: &Config,
    incremental: bool,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    let options = SnapshotOptions {
        incremental,
        ..SnapshotOptions::default()
    };
    create_as(config, options, progress)
}

/// Like [`create`], with all options.
///
/// # Errors
///
/// The same as for [`create`].
pub fn create_as(
    config: &Config,
    options: SnapshotOptions,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    let (_, created) = request_snapshot(
        config,
        &options.to_request(config)?,
        &Cancellation::default(),
        progress,
        &mut drop,
    )?;
    Ok(created)
}

/// Like [`create`], but takes the schedule's next snapshot, which is pruned like the others.
///
/// # Errors
///
/// The same as for [`create`].
pub fn create_scheduled(
    config: &Config,
    progress: &mut dyn FnMut(SnapshotProgress),
) -> Result<SnapshotCreated, SnapshotError> {
    let request = SnapshotCreate::Scheduled;
    let cancellation = Cancellation::default();
    let (_, created) = request_snapshot(config, &request, &cancellation, progress, &mut drop)?;
    Ok(created)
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
        Err(error) => Err(error.into()),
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

/// Lists the most recent snapshots in the folder of server `id`'s snapshot process, newest first.
///
/// # Errors
///
/// [`SnapshotError::Request`] if the process isn't listening, or doesn't respond in time.
pub fn list(config: &Config, id: u32) -> Result<Vec<ListedSnapshot>, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotList, &())
        .map_err(|error| SnapshotError::call(name, error))
}

/// Asks server `id`'s snapshot process for the newest non-empty snapshot in its folder. Returns
/// `None` if there is none, or if the cluster with the ID `cluster_id` has one of its own there.
///
/// # Errors
///
/// The same as for [`list`].
pub fn predecessor(
    config: &Config,
    id: u32,
    cluster_id: u64,
) -> Result<Option<SnapshotOrigin>, SnapshotError> {
    let (name, mut connection) = connect_snapshot_process(config, id, viewer_role(config)?)?;
    connection
        .call(Kind::SnapshotPredecessor, &cluster_id)
        .map_err(|error| SnapshotError::call(name, error))
}

/// Requests the status and counters of server `id`'s snapshot process.
///
/// # Errors
///
/// The same as for [`list`].
pub fn snapshotter_status(config: &Config, id: u32) -> Result<SnapshotterStatus, SnapshotError> {
    Ok(requests::snapshotter_status(config, id)?)
}
