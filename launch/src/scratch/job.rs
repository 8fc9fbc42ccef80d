//! Runs the *job*, the command that the user passed to `mcomp scratch`. The job shares our terminal
//! and process group, and we forward our signals to it.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::SEEDS_VARIABLE;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGTERM;

use super::batch;
use super::controller::{Controller, ControllerEvent};
use super::stragglers::{self, JobEnd};
use crate::forward;
use crate::up::wait_for_exit;
use crate::{Console, Error};

/// Tells the job which snapshot file the cluster was resumed from. It is unset after a fresh start.
const RESUMED_VARIABLE: &str = "MCOMP_RESUMED";
/// How long the job has between our SIGTERM and SIGKILL if the cluster fails.
const KILL_DELAY: Duration = Duration::from_secs(10);

/// Starts the cluster, runs the user's command (`words`) to completion, and returns its status.
pub(super) fn run(
    console: &dyn Console,
    controller: &mut Controller,
    words: &[OsString],
) -> Result<ExitStatus, Error> {
    let started = controller.start()?;
    let tell = |text: &str| console.note(&format!("mcomp scratch: {text}"));
    for note in &started.notes {
        tell(note);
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
    let mut job = command.spawn().map_err(|source| Error::CannotRun {
        program: program.clone(),
        source,
    })?;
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
    supervise(console, controller, pid);
    let failure = controller.failure();
    let status = job
        .wait()
        .map_err(|error| Error::system("wait for the command", error))?;
    if status.signal() == Some(SIGTERM) && failure.is_none() {
        controller.note_sigterm();
    }
    let end = JobEnd {
        config: &started.config,
        owner: None,
        tell: &tell,
        warn: &|text| console.warn(&format!("mcomp scratch: {text}")),
    };
    let mut has_stragglers = false;
    if controller.is_terminating() && batch::job_id().is_some() {
        has_stragglers = end.await_stragglers(controller, stragglers::BATCH_TIMEOUT);
    } else if controller.is_terminating() || controller.saves_at_exit() {
        has_stragglers = end.await_stragglers(controller, stragglers::TIMEOUT);
    }
    match end.save(controller, status.success() && !has_stragglers) {
        Ok(()) => {}
        Err(error) if status.success() && failure.is_none() => return Err(error),
        Err(error) => (end.warn)(&error.to_string()),
    }
    match failure {
        Some(error) => Err(error),
        None => Ok(status),
    }
}

/// Forwards signals to the job and prints problems reported by the machines, until the job exits.
/// If the cluster fails, we terminate the job.
fn supervise(console: &dyn Console, controller: &mut Controller, job: Pid) {
    let mut kill_at = None;
    loop {
        let event = match kill_at {
            Some(at) => controller.next_before(at),
            None => Some(controller.next()),
        };
        // Sending a signal can only fail if the job has switched to another user.
        let Some(event) = event else {
            let _ = kill_process(job, Signal::KILL);
            kill_at = None;
            continue;
        };
        match event {
            ControllerEvent::Finished => return,
            ControllerEvent::Signal(caught) => forward::pass(caught, job),
            ControllerEvent::Failed if kill_at.is_none() => {
                console.warn("mcomp scratch: ending the job, because the cluster has failed");
                controller.terminate_job(job);
                kill_at = Some(Instant::now() + KILL_DELAY);
            }
            ControllerEvent::Gone(at, text)
            | ControllerEvent::Printed(at, text)
            | ControllerEvent::Died(at, text) => {
                console.note(&format!("mcomp scratch: {}: {text}", controller.name(at)));
            }
            ControllerEvent::OutOfTime => console
                .warn("mcomp scratch: removed the cluster, because Slurm is about to kill the job"),
            _ => {}
        }
    }
}
