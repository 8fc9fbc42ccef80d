//! Runs the *job*, the command that the user passed to `mcomp scratch`. The job shares our terminal
//! and process group, and we forward our signals to it.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{Config, SEEDS_VARIABLE};
use rustix::process::Pid;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::batch;
use super::controller::{Controller, ControllerEvent};
use crate::exit::{CliError, Exit};
use crate::forward;
use crate::globals::Globals;
use crate::report;
use crate::up::wait_for_exit;

/// Tells the job which snapshot file the cluster was resumed from. It is unset after a fresh start.
const RESUMED_VARIABLE: &str = "MCOMP_RESUMED";

/// How long we wait for processes that outlive the job's command, unless the batch system has set a
/// deadline. They might be daemons that never exit.
pub(super) const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Catches signals, and sends them to the controller's main thread as events.
pub(super) fn catch_signals(events: Sender<ControllerEvent>) -> io::Result<()> {
    // Sending can only fail if the process is already exiting.
    forward::catch(move |caught| {
        let _ = events.send(ControllerEvent::Signal(caught));
    })
}

/// Starts the cluster, runs the user's command (`words`) to completion, and returns its exit code.
pub(super) fn run(
    globals: &Globals,
    controller: &mut Controller,
    words: &[OsString],
) -> anyhow::Result<Exit> {
    let started = controller.start()?;
    if let Some(note) = &started.note {
        globals.note(format_args!("mcomp scratch: {note}"));
    }
    let (program, arguments) = words.split_first().expect("a command is required");
    let mut command = Command::new(program);
    // An inherited fencing token or seed list refers to some other cluster, so the job must not see
    // it.
    command
        .args(arguments)
        .env("MCOMP_CONFIG", started.config.path())
        .env_remove(RESUMED_VARIABLE)
        .env_remove("MCOMP_FENCE")
        .env_remove(SEEDS_VARIABLE);
    if let Some(path) = &started.resumed {
        command.env(RESUMED_VARIABLE, path);
    }
    if std::env::var_os("MCOMP_PROGRAM").is_none() {
        command.env("MCOMP_PROGRAM", crate::arguments::executable()?);
    }
    let mut job = command
        .spawn()
        .map_err(|error| CliError::cannot_run(program, &error))?;
    let pid = Pid::from_child(&job);
    controller.watch(Some(pid));
    let events = controller.sender();
    // Wait for the job to exit without reaping it. We reap it only after we have stopped forwarding
    // signals, so that a signal can never hit another process that reuses its PID.
    let wait = move || {
        let _ = wait_for_exit(pid);
        let _ = events.send(ControllerEvent::Finished);
    };
    thread::Builder::new().name("job".into()).spawn(wait)?;
    supervise(globals, controller, pid);
    let status = job
        .wait()
        .map_err(|error| CliError::io("wait for the command", &error))?;
    let config = &started.config;
    let is_terminating = status.signal() == Some(SIGTERM) || controller.is_terminating();
    if is_terminating || controller.saves_at_exit() {
        let mut straggler = await_stragglers(controller, config, Some(STRAGGLER_TIMEOUT));
        let is_in_grace_time =
            is_terminating && batch::job_id().is_some() && controller.cleanup_at().is_none();
        if straggler.is_some() && is_in_grace_time {
            // The batch system will end these processes, so we keep the memory for them. But we
            // don't know when its SIGKILL comes, so we save what we have first.
            if let Err(error) = save(globals, controller, config) {
                report::line(&format!("mcomp scratch: {error}"));
            }
            straggler = await_stragglers(controller, config, None);
        }
        if let Some(pid) = straggler {
            globals.note(format_args!(
                "mcomp scratch: process {pid} of the job is still running, but the cluster ends now"
            ));
        }
    }
    match save(globals, controller, config) {
        Ok(()) => {}
        Err(error) if status.success() => return Err(error.into()),
        Err(error) => report::line(&format!("mcomp scratch: {error}")),
    }
    Ok(Exit::of_command(status))
}

fn save(globals: &Globals, controller: &mut Controller, config: &Config) -> Result<(), CliError> {
    if let Some(path) = controller.save(config)? {
        globals.note(format_args!(
            "mcomp scratch: saved an exit snapshot to {}",
            path.display()
        ));
    }
    Ok(())
}

/// Waits for the job's remaining processes on this machine. SIGTERM kills a shell script at once,
/// while the programs that it started might still be saving their work.
///
/// Returns the PID of one that is still running after `timeout` or at Ctrl-C. If the batch system
/// sets a deadline, we wait for half of the time until then instead, and leave the other half for
/// the exit snapshot.
pub(super) fn await_stragglers(
    controller: &mut Controller,
    config: &Config,
    timeout: Option<Duration>,
) -> Option<u32> {
    let timeout_at = timeout.map(|timeout| Instant::now() + timeout);
    let mut halfway = None;
    loop {
        let pid = find_straggler(config.path())?;
        let now = Instant::now();
        if let Some(cleanup_at) = controller.cleanup_at() {
            halfway.get_or_insert(now + cleanup_at.saturating_duration_since(now) / 2);
        }
        if halfway.or(timeout_at).is_some_and(|end| now >= end) {
            return Some(pid);
        }
        if let Some(ControllerEvent::Signal(caught)) = controller.next_before(now + POLL_INTERVAL)
            && caught.signal == SIGINT
        {
            return Some(pid);
        }
    }
}

/// Returns the PID of a process that has inherited the cluster's `config` from the job. Unlike the
/// process tree, the environment still identifies a process after its parent has exited.
///
/// Pagers don't count, because they belong to the cluster.
fn find_straggler(config: &Path) -> Option<u32> {
    let setting = [b"MCOMP_CONFIG=", config.as_os_str().as_bytes()].concat();
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse() else {
            continue;
        };
        // Reading fails for another user's process, and for one that has just exited.
        let contains = |file: &str, word: &[u8]| {
            let words = fs::read(entry.path().join(file)).unwrap_or_default();
            words.split(|byte| *byte == 0).any(|found| found == word)
        };
        if contains("environ", &setting) && !contains("cmdline", b"--on-demand") {
            return Some(pid);
        }
    }
    None
}

/// Forwards signals to the job and prints problems reported by the machines, until the job exits.
fn supervise(globals: &Globals, controller: &mut Controller, job: Pid) {
    loop {
        match controller.next() {
            ControllerEvent::Finished => return,
            ControllerEvent::Signal(caught) => caught.pass_to(job),
            ControllerEvent::Gone(at, text) | ControllerEvent::Printed(at, text) => {
                globals.note(format_args!(
                    "mcomp scratch: {}: {text}",
                    controller.name(at)
                ));
            }
            ControllerEvent::OutOfTime => report::line(
                "mcomp scratch: removed the cluster, because Slurm is about to kill the job",
            ),
            _ => {}
        }
    }
}
