//! Makes a starting server or snapshot process wait until its configured host names resolve to this
//! machine.
//!
//! Kubernetes publishes a pod's DNS record only after the pod has started, and DNS caches keep the
//! previous pod's address, or a negative answer, for a while longer. If we simply exited,
//! Kubernetes would restart us with a growing back-off, and the cluster would lack a replica all
//! that time.
//!
//! We can't tell such a delay from a mistyped name, so we log the problem at once, and give up
//! after [`TIME_LIMIT`].

use std::io;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_config::{Config, HostPort, ServerEntry};
use mcomp_net::is_local;
use mcomp_server::StartError;
use mcomp_snapshot::SnapshotError;

use super::daemon::Daemon;
use super::process::{StopSignals, Wakeup};
use crate::exit::CliError;

/// How long we wait for our host names to resolve to this machine. This is four times the default
/// DNS cache lifetime in Kubernetes. The startup probes in deploy/kubernetes/mcomp.yaml must allow
/// more time than this.
const TIME_LIMIT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// While we wait for DNS, how often we check whether a signal has asked us to exit or to reload.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `start` as soon as our host names resolve to this machine. `addresses_of` picks our
/// addresses from the entry of server `id`, which SIGHUP can change while we wait. Returns `None`
/// if a stop signal arrives first. If the time limit expires, we call `start` anyway, so that it
/// fails with its usual error.
///
/// We don't wait when running under `mcomp up` or systemd. The user may not be watching our log
/// there, and would only notice a wrong name if the start fails.
pub(super) fn start_when_resolved<S>(
    daemon: &mut Daemon,
    id: u32,
    addresses_of: impl Fn(&ServerEntry) -> [Option<HostPort>; 2],
    start: impl Fn(&Config) -> anyhow::Result<S>,
) -> anyhow::Result<Option<S>> {
    let has_systemd = std::env::var_os("NOTIFY_SOCKET").is_some();
    let deadline = Instant::now() + TIME_LIMIT;
    loop {
        let addresses = addresses_of(daemon.config().server(id)?);
        let mut names: Vec<HostPort> = addresses.into_iter().flatten().collect();
        names.retain(|address| address.ip().is_none());
        if names.is_empty() || daemon.signals.is_supervised() || has_systemd {
            return daemon.start(start).map(Some);
        }
        match wait_for_names(&names, deadline, &mut daemon.signals)? {
            Some(Wakeup::Stop { .. }) => return Ok(None),
            Some(Wakeup::Reload) => {
                daemon.reload_before_start(id);
                continue;
            }
            Some(Wakeup::Woken) | None => {}
        }
        match daemon.start(&start) {
            // `start` resolves the names again, and may have reached a different DNS server whose
            // cache is still stale. Retry in that case.
            Err(error) if is_lookup_failure(&error, &names) && Instant::now() < deadline => {
                tracing::warn!("waiting for the DNS: {error}");
                std::thread::sleep(RETRY_INTERVAL);
            }
            started => return started.map(Some),
        }
    }
}

/// Waits until all `names` resolve to this machine, or until the deadline. If a signal ends the
/// wait first, returns what it asks for.
fn wait_for_names(
    names: &[HostPort],
    deadline: Instant,
    signals: &mut StopSignals,
) -> anyhow::Result<Option<Wakeup>> {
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
    mcomp_process::spawn_thread("own-names", look_up)
        .map_err(|error| CliError::io("start a thread", &error))?;

    let mut logged = String::new();
    while Instant::now() < deadline {
        if let Some(wakeup) = signals.next(Some(Duration::ZERO)) {
            return Ok(Some(wakeup));
        }
        match problems.recv_timeout(POLL_INTERVAL) {
            Ok(problem) if problem != logged => {
                tracing::warn!("waiting up to {TIME_LIMIT:?} for the DNS: {problem}");
                logged = problem;
            }
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            // The lookup thread has exited, which means that all names now resolve to this machine.
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    Ok(None)
}

/// Whether this startup error means that one of `names` didn't resolve to this machine.
fn is_lookup_failure(error: &anyhow::Error, names: &[HostPort]) -> bool {
    let is_absent = |address: &str, source: &io::Error| {
        // Errors from name resolution carry no errno, unlike errors from bind(2).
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
