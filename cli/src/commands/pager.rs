//! `mcomp pager`: runs a pager, the process that caches remote blocks for programs that map them.
//! It runs either as a service for all of a user's programs or, with `--on-demand`, as the pager
//! that the client library starts for one job.
//!
//! A scheduler sends SIGTERM to all of a job's processes at once, while the programs may still need
//! their memory. So the first signal only makes the pager write back its dirty blocks and exit
//! after its last program. A second signal makes the service revoke the remaining mappings, whereas
//! an on-demand pager ignores it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, MachinePager, Options, PagerRequest};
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
use crate::scratch_folder::ScratchFolder;

/// How long an on-demand pager stays idle before it exits.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// If the pager service is still running this long after the first stop signal, it logs why.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn run(globals: &Globals, args: &PagerArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(ParentFlag::default())?;
    signals.outlive_terminal();
    ignore_signals_of_programs(args)?;
    let pager = if args.on_demand {
        bind_for_job()?
    } else {
        Some(bind_service(globals)?)
    };
    let Some(pager) = pager else {
        return Ok(Exit::DONE);
    };
    let waker = signals.waker();
    let served = std::thread::scope(|scope| {
        scope.spawn(|| handle_signals(&mut signals, &pager, args));
        let served = pager.run(args.on_demand.then_some(IDLE_TIME));
        waker.wake();
        served
    });
    served.map_err(|error| CliError::new(Exit::UNAVAILABLE, "unavailable", error.to_string()))?;
    Ok(Exit::DONE)
}

fn bind_service(globals: &Globals) -> anyhow::Result<MachinePager> {
    let options = Options::from_config(&globals.config()?);
    let cluster = options.cluster.clone();
    let Some(pager) = unless_taken(Cluster::with_options(options)?.pager())? else {
        let text = format!(
            "this user already has a pager for cluster {cluster}: use that one, or stop it first"
        );
        return Err(CliError::new(Exit::TRY_AGAIN, "busy", text).into());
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
    let pager = unless_taken(Cluster::with_options(options)?.pager_named(name))?;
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

/// Handles stop signals. The first one makes the pager write back its dirty blocks and exit after
/// its last program. A second one stops the pager service immediately. Returns once the pager has
/// finished or been told to stop.
fn handle_signals(signals: &mut StopSignals, pager: &MachinePager, args: &PagerArgs) {
    if next_wakeup(signals, None) == Some(Wakeup::Woken) {
        return;
    }
    pager.drain();
    if args.on_demand {
        // An on-demand pager ignores further signals. The job's programs might survive any number
        // of them, and would still need their memory. Only SIGKILL is certain to end the job.
        while next_wakeup(signals, None) != Some(Wakeup::Woken) {}
        return;
    }
    if next_wakeup(signals, Some(Instant::now() + NOTICE_DELAY)).is_none() {
        tracing::warn!(
            "the pager serves until its last program has exited: a second signal revokes the \
             remaining mappings"
        );
        next_wakeup(signals, None);
    }
    pager.stop();
}

/// Waits for a stop signal or a wakeup, and returns `None` if the deadline passes first. SIGHUP is
/// ignored: a pager needs no reload, because it rereads its keys whenever a server rejects them.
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
