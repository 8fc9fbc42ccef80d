//! `mcomp pager`: runs a pager, the process that caches remote blocks for programs that map them.
//! There are two kinds. The *service pager* is a long-running daemon for all of a user's programs.
//! An *on-demand pager* (`--on-demand`) is started by the client library for one job, meaning the
//! processes that share a user, cgroups and namespaces, such as a Slurm job or a container.
//!
//! A batch scheduler sends SIGTERM to all of a job's processes at once, while the programs may
//! still need their memory. So the first signal only makes the pager write back its dirty blocks
//! and exit once the last program has exited. On a second signal, the service pager revokes the
//! remaining mappings, whereas an on-demand pager ignores that signal.
//!
//! Programs find the service pager under a socket name derived from the cluster's ID. It therefore
//! waits until a server has told it that ID, and starts over if mcomp.cfg later points to a new
//! cluster. While it is waiting, programs start on-demand pagers instead.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_client::admin::{MachinePager, PagerRequest};
use mcomp_config::Config;
use mcomp_launch::ScratchFolder;
use mcomp_net::Backoff;
use rustix::thread::{CpuSet, sched_setaffinity};
use sd_notify::NotifyState;
use serde_json::json;
use signal_hook::consts::{SIGALRM, SIGQUIT, SIGUSR1, SIGUSR2, SIGXFSZ};

use super::daemon::notify;
use super::process::{StopSignals, Wakeup, print_status};
use crate::exit::{CliError, Exit};
use crate::flags::{PagerArgs, ParentFlag};
use crate::globals::Globals;
use crate::output::LogFile;

/// How long an on-demand pager stays idle before it exits.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// If the pager service is still running this long after the first stop signal, it logs why.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
/// How often the long-running pager daemon refreshes its list of servers, and checks whether
/// mcomp.cfg now points to a different cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delays between the pager's attempts to reach the cluster at startup.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(2));

pub(crate) fn run(globals: &Globals, args: &PagerArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(ParentFlag::default())?;
    signals.outlive_terminal();
    ignore_signals_of_programs(args)?;
    if !args.on_demand {
        return run_service(globals, &mut signals);
    }
    if let Some(pager) = bind_for_job()? {
        serve(&pager, Some(IDLE_TIME), &mut signals, |signals| {
            handle_job_signals(signals, &pager);
        })?;
    }
    Ok(Exit::DONE)
}

/// Runs the pager until it has finished, while `supervise` handles signals on another thread.
/// `supervise` must return when it receives [`Wakeup::Woken`], which means that the pager is done.
fn serve(
    pager: &MachinePager,
    idle: Option<Duration>,
    signals: &mut StopSignals,
    supervise: impl FnOnce(&mut StopSignals) + Send,
) -> Result<(), CliError> {
    // Terminating a running pager would lose dirty blocks, so turn off the timeout that terminates
    // the process when a stop signal isn't handled promptly.
    signals.set_patient(true);
    let waker = signals.waker();
    let served = std::thread::scope(|scope| {
        scope.spawn(|| supervise(signals));
        let served = pager.run(idle);
        waker.wake();
        served
    });
    signals.set_patient(false);
    served.map_err(|error| CliError::new(Exit::UNAVAILABLE, "unavailable", error.to_string()))
}

fn run_service(globals: &Globals, signals: &mut StopSignals) -> anyhow::Result<Exit> {
    while let Some(service) = Service::wait_for_cluster(globals, signals)? {
        let pager = service.bind(globals)?;
        let mut is_replaced = false;
        let served = serve(&pager, None, signals, |signals| {
            is_replaced = service.supervise(globals, signals, &pager);
        });
        if !is_replaced {
            served?;
            break;
        }
        if let Err(error) = served {
            tracing::warn!(%error, "the pager of the replaced cluster has failed");
        }
    }
    Ok(Exit::DONE)
}

/// The state of a long-running pager daemon, which serves all of a user's programs for one cluster.
struct Service {
    cluster: Cluster,
    config: Config,
    socket_name: String,
}

impl Service {
    /// Waits until a server has told us the cluster's ID, from which our socket name is derived.
    /// Returns `None` if a stop signal arrives first.
    fn wait_for_cluster(
        globals: &Globals,
        signals: &mut StopSignals,
    ) -> anyhow::Result<Option<Service>> {
        let mut backoff = BACKOFF;
        let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
        loop {
            let config = globals.config()?;
            let cluster = Cluster::for_command(&config)?;
            match cluster.admin().service_pager_name() {
                Ok(socket_name) => {
                    return Ok(Some(Service {
                        cluster,
                        config,
                        socket_name,
                    }));
                }
                Err(error) if notice_at.is_some_and(|at| Instant::now() >= at) => {
                    notice_at = None;
                    tracing::warn!(%error, "the pager waits for its cluster");
                    // Tell systemd that we are ready even though we are still waiting, so that an
                    // unreachable cluster doesn't hold up this machine's boot.
                    notify(&[NotifyState::Ready]);
                }
                Err(_) => {}
            }
            if let Some(Wakeup::Stop { .. }) = signals.next(Some(backoff.next_delay())) {
                return Ok(None);
            }
        }
    }

    fn bind(&self, globals: &Globals) -> Result<MachinePager, CliError> {
        let cluster = self.config.name();
        let Some(pager) = unless_taken(self.cluster.admin().pager_named(self.socket_name.clone()))?
        else {
            let text = format!(
                "this user already has a pager for cluster {cluster}: use that one, or stop it \
                 first"
            );
            return Err(CliError::new(Exit::TRY_AGAIN, "busy", text));
        };
        let fields = json!({"ready": "pager", "cluster": cluster, "pid": std::process::id()});
        print_status(
            globals,
            &format!("mcomp pager ready for cluster {cluster}"),
            &fields,
        );
        notify(&[NotifyState::Ready]);
        Ok(pager)
    }

    /// Handles signals until the pager has finished or has been told to stop. If a new cluster
    /// replaces ours in the meantime, we make the pager finish once its last program has exited.
    /// Returns true if that is why it finished, so that the caller can start a pager for the new
    /// cluster.
    fn supervise(
        &self,
        globals: &Globals,
        signals: &mut StopSignals,
        pager: &MachinePager,
    ) -> bool {
        let mut is_replaced = false;
        loop {
            match signals.next(Some(CHECK_INTERVAL)) {
                Some(Wakeup::Woken) => return is_replaced,
                Some(Wakeup::Stop { .. }) => break,
                Some(Wakeup::Reload) | None => {}
            }
            if !is_replaced && self.is_replaced(globals) {
                tracing::warn!(
                    "the cluster was replaced: the pager switches to the new one once its last \
                     program has exited"
                );
                is_replaced = true;
                pager.drain();
            }
        }
        pager.drain();
        if next_wakeup(signals, Some(Instant::now() + NOTICE_DELAY)).is_none() {
            tracing::warn!(
                "the pager serves until its last program has exited: a second signal revokes the \
                 remaining mappings"
            );
            next_wakeup(signals, None);
        }
        pager.stop();
        false
    }

    /// Whether a new cluster has replaced the one that we serve. We detect this by recomputing our
    /// socket name, which depends on the cluster's ID. An unreachable cluster doesn't count as
    /// replaced.
    fn is_replaced(&self, globals: &Globals) -> bool {
        let name_for_new_programs = || -> anyhow::Result<String> {
            let config = globals.config()?;
            // Reuse our existing client as long as it can reach the cluster, because creating a new
            // client would connect to every server.
            if config.encrypt() == self.config.encrypt()
                && self.cluster.admin().renew_servers().is_ok()
            {
                return Ok(self.cluster.admin().service_pager_name()?);
            }
            Ok(Cluster::for_command(&config)?
                .admin()
                .service_pager_name()?)
        };
        name_for_new_programs().is_ok_and(|name| name != self.socket_name)
    }
}

/// Ignores signals that are meant for the user's programs. A batch scheduler may send them to all
/// of a job's processes, for example to request a checkpoint.
///
/// We also ignore SIGXFSZ, so that a cache file that exceeds `ulimit -f` results in an error for
/// the program instead of killing the pager.
fn ignore_signals_of_programs(args: &PagerArgs) -> Result<(), CliError> {
    let mut signals = vec![SIGUSR1, SIGUSR2, SIGALRM, SIGXFSZ];
    if args.on_demand {
        signals.push(SIGQUIT);
    }
    for signal in signals {
        signal_hook::flag::register(signal, Arc::default())
            .map_err(|error| CliError::io("catch signals", &error))?;
    }
    Ok(())
}

/// Sets up an on-demand pager, using the options that the launching program sends on stdin. Returns
/// `None` if the job already has a pager.
fn bind_for_job() -> anyhow::Result<Option<MachinePager>> {
    let PagerRequest { options, name } = PagerRequest::read(io::stdin())?;
    let prefix = format!("pager {} of {}: ", std::process::id(), options.cluster);
    let log_folder = join_scratch(&options.cluster).unwrap_or_else(std::env::temp_dir);
    let pager = unless_taken(Cluster::with_options(options)?.admin().pager_named(name))?;
    std::env::set_current_dir("/")
        .map_err(|error| CliError::io("leave the folder of the program", &error))?;
    use_all_cores();
    LogFile::replace_stderr(log_folder, prefix);
    // Ignore errors. The program that launched us may have exited, but the job's other programs
    // still need the pager.
    let _ = PagerRequest::confirm(io::stderr());
    Ok(pager)
}

/// If `cluster` is a scratch (temporary) cluster with a folder on this machine, registers this
/// process to be killed when the cluster is removed, and returns that folder.
fn join_scratch(cluster: &str) -> Option<PathBuf> {
    let folder = ScratchFolder::of(cluster)?;
    // The registration lasts while the file is open, so we leak it to keep it open until we exit.
    std::mem::forget(folder.register_pager().ok()?);
    Some(folder.path().to_owned())
}

/// Resets our CPU affinity to all cores. We inherited it from the program that launched us, which
/// may be pinned to one core, for example by `mpirun`. The kernel still confines us to the job's
/// cpuset.
fn use_all_cores() {
    let mut cores = CpuSet::new();
    for core in 0..CpuSet::MAX_CPU {
        cores.set(core);
    }
    // If this fails, the pager merely runs slower.
    let _ = sched_setaffinity(None, &cores);
}

/// Converts the result of binding the pager's socket, returning `None` if another pager already
/// owns its name.
fn unless_taken(bound: io::Result<MachinePager>) -> Result<Option<MachinePager>, CliError> {
    match bound {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        bound => bound
            .map(Some)
            .map_err(|error| CliError::io("listen for programs", &error)),
    }
}

/// Handles stop signals for an on-demand pager, until the pager has finished. The first signal
/// makes it write back its dirty blocks and exit once the last program using it has exited.
///
/// Further signals change nothing. A batch scheduler sends them to the programs too, but those
/// might survive any number of signals and still need their memory. Only SIGKILL is certain to end
/// them.
fn handle_job_signals(signals: &mut StopSignals, pager: &MachinePager) {
    while next_wakeup(signals, None) != Some(Wakeup::Woken) {
        pager.drain();
    }
}

/// Waits for a stop signal or a wakeup, and returns `None` if the deadline passes first. We ignore
/// SIGHUP here: a pager needs no reload, because it follows its secret file like any client.
fn next_wakeup(signals: &mut StopSignals, deadline: Option<Instant>) -> Option<Wakeup> {
    while deadline.is_none_or(|deadline| Instant::now() < deadline) {
        let timeout = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        match signals.next(timeout) {
            None | Some(Wakeup::Reload) => {}
            wakeup => return wakeup,
        }
    }
    None
}
