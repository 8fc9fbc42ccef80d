//! Lets a starting server or snapshot process wait until its own host names lead to this machine.
//!
//! Kubernetes publishes a pod's DNS record only after the pod has started, and caches keep the
//! previous pod's address, or the absence of a record, for a while longer. A process that exited
//! meanwhile would be restarted with a growing delay, while the cluster lacks a replica.
//!
//! We can't tell such a delay from a typing error, so we log the problem at once, and give up
//! after [`TIME_LIMIT`].

use std::io;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_config::{Config, HostPort};
use mcomp_net::is_local;
use mcomp_server::StartError;
use mcomp_snapshot::SnapshotError;

use super::daemon::Daemon;
use super::process::StopSignals;
use crate::exit::CliError;

/// Four times as long as the DNS of Kubernetes caches a reply by default. The startup probes in
/// deploy/kubernetes/mcomp.yaml must allow more than this.
const TIME_LIMIT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How often we check for a stop signal.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `start` as soon as the host names among `addresses` lead to this machine. Returns `None`
/// if a stop signal arrives first. After the time limit, `start` reports the problem as its error.
///
/// A child of `mcomp up` or of systemd doesn't wait. The person who started it may not see its log,
/// so only a failed start tells them about a wrong name.
pub(super) fn start_when_resolved<S>(
    daemon: &mut Daemon,
    addresses: [Option<HostPort>; 2],
    start: impl Fn(&Config) -> anyhow::Result<S>,
) -> anyhow::Result<Option<S>> {
    let mut names: Vec<HostPort> = addresses.into_iter().flatten().collect();
    names.retain(|address| address.ip().is_none());
    let has_systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
    if names.is_empty() || daemon.signals.is_supervised() || has_systemd {
        return daemon.start(start).map(Some);
    }
    let deadline = Instant::now() + TIME_LIMIT;
    while wait_for_names(&names, deadline, &mut daemon.signals)? {
        match daemon.start(&start) {
            // The start resolves the names again, and may have asked another DNS server, whose
            // cache is still stale.
            Err(error) if is_lookup_failure(&error, &names) && Instant::now() < deadline => {
                tracing::warn!("waiting for the DNS: {error}");
                std::thread::sleep(RETRY_INTERVAL);
            }
            started => return started.map(Some),
        }
    }
    Ok(None)
}

/// Waits until all `names` lead to this machine, or until the deadline. Returns false if a stop
/// signal arrives first.
fn wait_for_names(
    names: &[HostPort],
    deadline: Instant,
    signals: &mut StopSignals,
) -> anyhow::Result<bool> {
    // A lookup blocks for many seconds if the DNS server is down, and signals don't interrupt it,
    // so it needs its own thread.
    let (sender, problems) = channel();
    let names = names.to_vec();
    let look_up = move || {
        while let Some(problem) = names.iter().find_map(problem_of) {
            if sender.send(problem).is_err() {
                return;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    };
    std::thread::Builder::new()
        .name("own-names".into())
        .spawn(look_up)
        .map_err(|error| CliError::io("start a thread", &error))?;

    let mut logged = String::new();
    while Instant::now() < deadline {
        if signals.is_stop_requested() {
            return Ok(false);
        }
        match problems.recv_timeout(POLL_INTERVAL) {
            Ok(problem) if problem != logged => {
                tracing::warn!("waiting up to {TIME_LIMIT:?} for the DNS: {problem}");
                logged = problem;
            }
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            // The thread has found no problem.
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(true)
}

/// Whether a start has failed because one of `names` didn't lead to this machine.
fn is_lookup_failure(error: &anyhow::Error, names: &[HostPort]) -> bool {
    let is_absent = |address: &str, source: &io::Error| {
        // A resolver's error has no errno.
        let is_unresolved = source.raw_os_error().is_none();
        let is_foreign = source.kind() == io::ErrorKind::AddrNotAvailable;
        (is_unresolved || is_foreign) && names.iter().any(|name| name.to_string() == address)
    };
    if let Some(StartError::Listen {
        endpoint, source, ..
    }) = error.downcast_ref()
    {
        return is_absent(&endpoint.to_string(), source);
    }
    if let Some(SnapshotError::Listen {
        address, source, ..
    }) = error.downcast_ref()
    {
        return is_absent(address, source);
    }
    false
}

/// Returns the reason why we can't listen on `name` yet, if there is one.
fn problem_of(name: &HostPort) -> Option<String> {
    match name.resolve() {
        Err(error) => Some(error.to_string()),
        Ok(addresses) if addresses.iter().copied().any(is_local) => None,
        Ok(addresses) => Some(format!(
            "{name} leads to {}, which is not an address of this machine. If the record is not \
             about to change, correct mcomp.cfg or --id, or pass the local address with --listen",
            addresses[0].ip()
        )),
    }
}
