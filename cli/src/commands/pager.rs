//! `mcomp pager`: the service for all programs of a user, or with `--on-demand` the pager of one
//! job.
//!
//! SIGTERM reaches all processes of a job at once, and its programs may still need their memory. So
//! the first signal only makes the pager write back, and end after its last program. A second
//! signal ends the mappings.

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
use super::process::{StopSignals, Wakeup, say_ready};
use crate::exit::{CliError, Exit};
use crate::flags::{PagerArgs, ParentFlag};
use crate::globals::Globals;
use crate::output::LogFile;
use crate::scratch_folder::ScratchFolder;

/// Time without work after which the pager of a job ends.
const IDLE_TIME: Duration = Duration::from_secs(1);
/// Time after the first signal at which the service says why it still runs.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn run(globals: &Globals, args: &PagerArgs) -> anyhow::Result<Exit> {
    let mut signals = StopSignals::catch(ParentFlag { die_with: None })?;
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
    say_ready(
        globals,
        &format!("mcomp pager ready for cluster {cluster}"),
        &fields,
    );
    notify(&[NotifyState::Ready]);
    Ok(pager)
}

/// A scheduler may send these signals to all processes of a job, for example to ask for a
/// checkpoint. Without SIGXFSZ, a cache that exceeds `ulimit -f` is an error for the program.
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

/// Returns `None` if the job has a pager already.
fn bind_for_job() -> anyhow::Result<Option<MachinePager>> {
    let PagerRequest { options, name } = PagerRequest::read(io::stdin())?;
    let prefix = format!("pager {} of {}: ", std::process::id(), options.cluster);
    let log_folder = join_scratch(&options.cluster).unwrap_or_else(std::env::temp_dir);
    let pager = unless_taken(Cluster::with_options(options)?.pager_named(name))?;
    std::env::set_current_dir("/")
        .map_err(|error| CliError::io("leave the folder of the program", &error))?;
    use_all_cores();
    LogFile::replace_stderr(log_folder, prefix);
    // The other programs of the job need the pager also if its first program has left.
    let _ = PagerRequest::confirm(io::stderr());
    Ok(pager)
}

/// Lets this process end with its cluster, if that is a scratch cluster with a folder on this
/// machine. Returns the folder.
fn join_scratch(cluster: &str) -> Option<PathBuf> {
    let folder = ScratchFolder::of(cluster)?;
    // The file stays open until the end of the process.
    std::mem::forget(folder.register_pager().ok()?);
    Some(folder.path().to_owned())
}

/// The first program may be bound to one core, as by `mpirun`. The kernel still keeps the pager to
/// the cores of its job.
fn use_all_cores() {
    let mut cores = CpuSet::new();
    for core in 0..CpuSet::MAX_CPU {
        cores.set(core);
    }
    // After an error the pager is only slower.
    let _ = sched_setaffinity(None, &cores);
}

/// Turns a name that another pager has into `None`.
fn unless_taken(bound: io::Result<MachinePager>) -> Result<Option<MachinePager>, CliError> {
    match bound {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        bound => bound
            .map(Some)
            .map_err(|error| CliError::io("listen for programs", &error)),
    }
}

/// Returns when the pager has ended, or after the second signal to the service.
fn handle_signals(signals: &mut StopSignals, pager: &MachinePager, args: &PagerArgs) {
    if next_wakeup(signals, None) == Some(Wakeup::Woken) {
        return;
    }
    pager.drain();
    if args.on_demand {
        // Programs may handle any number of signals to their job, and only SIGKILL ends it for
        // certain.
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

/// Returns `None` at the deadline. Ignores SIGHUP, because a pager reads its keys again when a
/// server rejects them.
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
