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

use mcomp_config::SEEDS_VARIABLE;
use rustix::process::Pid;
use signal_hook::consts::{SIGINT, SIGTERM};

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
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    if status.signal() == Some(SIGTERM) || controller.saves_at_exit() {
        await_stragglers(globals, controller, started.config.path());
    }
    match controller.save(&started.config) {
        Ok(None) => {}
        Ok(Some(path)) => globals.note(format_args!(
            "mcomp scratch: saved a last snapshot to {}",
            path.display()
        )),
        Err(error) if status.success() => return Err(error.into()),
        Err(error) => report::line(&format!("mcomp scratch: {error}")),
    }
    Ok(Exit::of_command(status))
}

/// Waits for the job's remaining processes on this machine. SIGTERM kills a shell script at once,
/// while the programs that it started might still be saving their work. Ctrl-C ends the wait.
fn await_stragglers(globals: &Globals, controller: &mut Controller, config: &Path) {
    let start = Instant::now();
    while let Some(pid) = find_straggler(config) {
        // Leave half of the remaining time for the exit snapshot.
        let timeout = match controller.cleanup_at() {
            Some(cleanup_at) => cleanup_at.saturating_duration_since(start) / 2,
            None => STRAGGLER_TIMEOUT,
        };
        if start.elapsed() >= timeout {
            globals.note(format_args!(
                "mcomp scratch: process {pid} of the job is still running, but the cluster ends now"
            ));
            return;
        }
        if let Some(ControllerEvent::Signal(caught)) =
            controller.next_before(Instant::now() + POLL_INTERVAL)
            && caught.signal == SIGINT
        {
            return;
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
