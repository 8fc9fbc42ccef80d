//! Waits until servers are ready, as they report it themselves.

use std::sync::mpsc::{TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Error, Options};
use mcomp_config::Config;
use mcomp_monitor::Installation;
use mcomp_wire::{Problem, ProblemKind};

use super::LaunchError;
use super::supervisor::{Supervisor, SupervisorEvent};

/// Maximum time without progress.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for the reply of one server.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// State of a cluster after its start.
#[derive(Debug)]
pub(super) enum ClusterReadiness {
    /// All servers of mcomp.cfg work.
    Ready,
    /// The cluster works with only the first `n` servers of mcomp.cfg. The next one was removed, or
    /// must be added.
    Smaller { n: u32, was_removed: bool },
    /// The cluster does not work for this reason.
    NotReady(NotReady),
}

/// Why a cluster is not ready.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotReady {
    /// A request to a server failed.
    #[error(transparent)]
    Request(#[from] Error),
    /// A server replied, but reported a problem.
    #[error("server {id}, {}: {text}: {remedy}", .kind.word())]
    Problem {
        id: u32,
        kind: ProblemKind,
        text: String,
        remedy: String,
    },
}

impl ClusterReadiness {
    fn into_result(self) -> Result<(), NotReady> {
        match self {
            ClusterReadiness::Ready | ClusterReadiness::Smaller { .. } => Ok(()),
            ClusterReadiness::NotReady(problem) => Err(problem),
        }
    }
}

impl Supervisor<'_> {
    /// Waits until the cluster works, or until the time limit. If a child dies or a signal arrives,
    /// all children are stopped.
    pub(super) fn wait_for_cluster(
        &mut self,
        config: &Config,
        servers: &[u32],
    ) -> Result<ClusterReadiness, LaunchError> {
        let (sender, result) = channel();
        let config = config.clone();
        let servers = servers.to_vec();
        // If the thread cannot start, the channel is disconnected, and the cluster counts as ready.
        let _ = thread::Builder::new()
            .name("wait-ready".into())
            .spawn(move || sender.send(wait_for(&config, &servers)));
        loop {
            match result.try_recv() {
                Ok(readiness) => return Ok(readiness),
                Err(TryRecvError::Disconnected) => return Ok(ClusterReadiness::Ready),
                Err(TryRecvError::Empty) => {}
            }
            if let Err(error) = self.handle_event() {
                self.stop();
                return Err(error);
            }
        }
    }

    /// Handles at most one event. Fails if it ends the start.
    fn handle_event(&mut self) -> Result<(), LaunchError> {
        let Some(event) = self.events.next_before(Instant::now() + POLL_INTERVAL) else {
            return Ok(());
        };
        match self.apply(event) {
            Some(SupervisorEvent::Exited(child)) if child.departure.is_none() => {
                return Err(LaunchError::Exited(child));
            }
            Some(SupervisorEvent::Signal { signal }) => return Err(LaunchError::Signal { signal }),
            event => self.pending.extend(event),
        }
        Ok(())
    }
}

/// Waits until a server is ready. Returns the problem that remains if there is no progress.
pub(super) fn wait_for_server(config: &Config, id: u32) -> Result<(), NotReady> {
    wait_for(config, &[id]).into_result()
}

/// Like [`wait_for_server`], for the servers of all machines.
pub(crate) fn wait_for_servers(config: &Config) -> Result<(), NotReady> {
    wait_for(config, &Vec::from_iter(0..config.n())).into_result()
}

/// The problem of a running server whose restart could fail, or would end mappings.
pub(super) fn stranded_segment(config: &Config, id: u32) -> Option<Problem> {
    let status = client(config).and_then(|cluster| cluster.status(id)).ok()?;
    status
        .problems
        .into_iter()
        .find(|problem| problem.kind == ProblemKind::SegmentStranded)
}

/// Returns the present state of these servers.
pub(super) fn readiness(config: &Config, servers: &[u32]) -> ClusterReadiness {
    check(config, servers).unwrap_or_else(ClusterReadiness::NotReady)
}

/// Waits until these servers are ready.
pub(super) fn wait_without_limit(config: &Config, servers: &[u32]) {
    while !matches!(readiness(config, servers), ClusterReadiness::Ready) {
        thread::sleep(TIMEOUT / 20);
    }
}

/// Waits until these servers are ready, or until nothing has changed for the time limit.
fn wait_for(config: &Config, servers: &[u32]) -> ClusterReadiness {
    let mut last = String::new();
    let mut since = Instant::now();
    loop {
        let problem = match check(config, servers) {
            Ok(readiness) => return readiness,
            Err(problem) => problem,
        };
        let message = problem.to_string();
        if message != last {
            last = message;
            since = Instant::now();
        } else if since.elapsed() >= TIMEOUT {
            return ClusterReadiness::NotReady(problem);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the final state, or a problem that may end soon.
fn check(config: &Config, servers: &[u32]) -> Result<ClusterReadiness, NotReady> {
    let cluster = client(config)?;
    for &id in servers {
        let status = cluster.status(id)?;
        if status.cluster_size.servers() < config.n() {
            let n = status.cluster_size.servers();
            let report = cluster.members()?;
            let was_removed = report.removed.iter().any(|removed| removed.server == n);
            return Ok(ClusterReadiness::Smaller { n, was_removed });
        }
        if let Some(problem) = status
            .problems
            .iter()
            .find(|problem| problem.kind.prevents_ready())
        {
            let remedy = Installation::new(config, &[]).adapt(&problem.remedy, id);
            let reason = NotReady::Problem {
                id,
                kind: problem.kind,
                text: problem.text.clone(),
                remedy,
            };
            return match problem.kind {
                // These end only with another command.
                ProblemKind::Restoring | ProblemKind::MemoryLost | ProblemKind::LogFailed => {
                    Ok(ClusterReadiness::NotReady(reason))
                }
                _ => Err(reason),
            };
        }
    }
    Ok(ClusterReadiness::Ready)
}

/// A client of the processes that mcomp.cfg lists, whether they are members or not.
fn client(config: &Config) -> Result<Cluster, Error> {
    Cluster::with_options(Options {
        timeout: REPLY_TIMEOUT,
        has_fixed_servers: true,
        ..Options::from_config(config)
    })
}
