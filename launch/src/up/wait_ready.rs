//! Waits for servers to become ready, by polling their status.

use std::sync::mpsc::{TryRecvError, channel};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Error, Options};
use mcomp_config::Config;
use mcomp_monitor::Installation;
use mcomp_process::spawn_thread;
use mcomp_wire::{Problem, ProblemKind};

use super::LaunchError;
use super::supervisor::{Supervisor, SupervisorEvent};

/// We stop waiting if the reported problem hasn't changed for this long.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The slowest speed that we allow for when a server rebuilds its blocks from the other replicas.
const REBUILT_BYTES_PER_SECOND: u64 = 16 << 20;
/// Timeout for one server's status reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often we poll the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of a cluster after its servers have been started.
#[derive(Debug)]
pub(super) enum ClusterReadiness {
    /// All servers that we checked are ready.
    Ready,
    /// The running cluster consists of only the first `n` servers in mcomp.cfg. The next one has
    /// either been removed, or has yet to be added.
    Smaller { n: u32, was_removed: bool },
    /// The cluster isn't ready, for this reason.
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
    /// Waits until the cluster is ready, or has stopped making progress. If a child dies or a
    /// signal arrives in the meantime, stops all children and fails.
    pub(super) fn wait_for_cluster(
        &mut self,
        config: &Config,
        servers: &[u32],
    ) -> Result<ClusterReadiness, LaunchError> {
        let (sender, result) = channel();
        let config = config.clone();
        let servers = servers.to_vec();
        // We poll on a separate thread, so that we can keep handling events. If it can't be
        // spawned, the channel disconnects and we assume that the cluster is ready.
        let _ = spawn_thread("wait-ready", move || {
            sender.send(wait_for(&config, &servers))
        });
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

    /// Waits briefly for one event and handles it. Fails if the event aborts the startup: a child
    /// has died unexpectedly, or a stop signal has arrived.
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

/// Waits until a server is ready. If it stops making progress, returns the problem that it reports.
pub(super) fn wait_for_server(config: &Config, id: u32) -> Result<(), NotReady> {
    wait_for(config, &[id]).into_result()
}

/// Like [`wait_for_server`], but waits for all servers in mcomp.cfg, on every machine.
pub(crate) fn wait_for_servers(config: &Config) -> Result<(), NotReady> {
    wait_for(config, &Vec::from_iter(0..config.n())).into_result()
}

/// Checks whether it is unsafe to restart a running server. Returns the server's problem if its
/// segment file has been deleted, and a restart could fail or would break programs' mappings.
pub(super) fn stranded_segment(config: &Config, id: u32) -> Option<Problem> {
    let status = client(config)
        .and_then(|cluster| cluster.admin().status(id))
        .ok()?;
    status
        .problems
        .into_iter()
        .find(|problem| problem.kind == ProblemKind::SegmentStranded)
}

/// Checks once whether these servers are ready, without waiting.
pub(super) fn readiness(config: &Config, servers: &[u32]) -> ClusterReadiness {
    check(config, servers).unwrap_or_else(ClusterReadiness::NotReady)
}

/// Waits until these servers are ready, however long that takes.
pub(super) fn wait_without_limit(config: &Config, servers: &[u32]) {
    while !matches!(readiness(config, servers), ClusterReadiness::Ready) {
        thread::sleep(TIMEOUT / 20);
    }
}

/// Polls until these servers are ready, or until they have reported the same problem for
/// [too long](timeout_for).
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
        } else if since.elapsed() >= timeout_for(config, &problem) {
            return ClusterReadiness::NotReady(problem);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns how long a server can keep reporting exactly this problem. A rebuild reports its
/// progress in whole percent, each of which can be many GiB.
fn timeout_for(config: &Config, problem: &NotReady) -> Duration {
    match problem {
        NotReady::Problem {
            kind: ProblemKind::Rebuilding,
            ..
        } => {
            let percent_bytes = config.k() * u64::from(config.replicas()) / 100;
            TIMEOUT + Duration::from_secs(percent_bytes / REBUILT_BYTES_PER_SECOND)
        }
        _ => TIMEOUT,
    }
}

/// Asks the servers for their status once. Returns `Ok` with a verdict that more waiting wouldn't
/// change, or `Err` with a problem that may be transient.
fn check(config: &Config, servers: &[u32]) -> Result<ClusterReadiness, NotReady> {
    let cluster = client(config)?;
    for &id in servers {
        let status = cluster.admin().status(id)?;
        if status.cluster_size.servers() < config.n() {
            let n = status.cluster_size.servers();
            let report = cluster.admin().members()?;
            let was_removed = report.removed.iter().any(|removed| removed.server == n);
            return Ok(ClusterReadiness::Smaller { n, was_removed });
        }
        if let Some(problem) = status
            .problems
            .iter()
            .find(|problem| problem.kind.prevents_ready())
        {
            let remedy = Installation::new(config, &[]).advice(&problem.remedy, id);
            let reason = NotReady::Problem {
                id,
                kind: problem.kind,
                text: problem.text.clone(),
                remedy,
            };
            return match problem.kind {
                // These problems don't go away until an operator intervenes, so there is no point
                // in waiting.
                ProblemKind::Restoring | ProblemKind::MemoryLost | ProblemKind::LogFailed => {
                    Ok(ClusterReadiness::NotReady(reason))
                }
                _ => Err(reason),
            };
        }
    }
    Ok(ClusterReadiness::Ready)
}

/// Creates a client that contacts exactly the addresses in mcomp.cfg, whether or not those
/// processes are cluster members.
fn client(config: &Config) -> Result<Cluster, Error> {
    Cluster::with_options(Options {
        timeout: REPLY_TIMEOUT,
        has_fixed_servers: true,
        ..Options::for_command(config)
    })
}
