//! Runs the *job*, the command that the user passed to `mcomp scratch`. The job shares our terminal
//! and process group, and we forward our signals to it.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use mcomp_config::SEEDS_VARIABLE;
use mcomp_process::{name_limit, spawn_thread};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use signal_hook::consts::SIGTERM;

use super::batch;
use super::controller::{Controller, ControllerEvent};
use super::driver::{self, Job, JobProcess};
use super::lifecycle::JobEnd;
use crate::{Console, Error};

/// Tells the job which snapshot file the cluster was resumed from. It is unset after a fresh start.
const RESUMED_VARIABLE: &str = "MCOMP_RESUMED";

enum Message {
    Note(String),
    Warning(String),
}

struct CommandJob<'a> {
    /// Another thread prints our messages, because a blocked stderr must not hold up a snapshot.
    messages: Sender<Message>,
    child: &'a mut Child,
}

impl Job for CommandJob<'_> {
    fn process(&self) -> JobProcess {
        JobProcess::Command(Pid::from_child(self.child))
    }

    fn tell(&mut self, text: &str) {
        let _ = self.messages.send(Message::Note(text.to_owned()));
    }

    fn warn(&mut self, text: &str) {
        let _ = self.messages.send(Message::Warning(text.to_owned()));
    }

    fn on_end(&mut self) {
        // `Child` remembers the status for our later call.
        let _ = self.child.wait();
    }
}

/// Starts the cluster, runs the user's command (`words`) to completion, and returns its status.
pub(super) fn run(
    console: &dyn Console,
    controller: &mut Controller,
    words: &[OsString],
) -> Result<ExitStatus, Error> {
    let started = controller.start()?;
    controller.save_if_orphaned(&started);
    for note in started
        .notes
        .iter()
        .map(String::as_str)
        .chain(batch::array_note())
    {
        console.note(&format!("mcomp scratch: {note}"));
    }
    let mut child = command_of(words, started.config.path(), started.resumed.as_deref())?
        .spawn()
        .map_err(name_limit)
        .map_err(|source| Error::CannotRun {
            program: words[0].clone(),
            source,
        })?;
    let pid = Pid::from_child(&child);
    controller.watch(Some(pid));
    let events = controller.sender();
    spawn_thread("job", move || report_exit(pid, &events))?;

    let failures = thread::scope(|scope| {
        let (messages, queued) = channel();
        thread::Builder::new()
            .name("print".into())
            .spawn_scoped(scope, || print_all(console, queued))
            .map_err(name_limit)?;
        let mut job = CommandJob {
            messages,
            child: &mut child,
        };
        driver::run(controller, &started, &mut job)
    })?;
    let status = child
        .wait()
        .map_err(|error| Error::system("wait for the command", error))?;
    if let Some(error) = failures.memory {
        if status.success() && failures.crash_loop.is_none() {
            return Err(error);
        }
        console.warn(&format!("mcomp scratch: {error}"));
    }
    failures.crash_loop.map_or(Ok(status), Err)
}

/// Builds the command that runs `words` with the cluster of `config` as its default.
pub(super) fn command_of(
    words: &[OsString],
    config: &Path,
    resumed: Option<&Path>,
) -> Result<Command, Error> {
    let (program, arguments) = words.split_first().expect("a command is required");
    let mut command = Command::new(program);
    // An inherited fencing token or seed list refers to some other cluster, so the job must not see
    // it.
    command
        .args(arguments)
        .env("MCOMP_CONFIG", config)
        .env_remove(RESUMED_VARIABLE)
        .env_remove("MCOMP_FENCE")
        .env_remove(SEEDS_VARIABLE);
    if let Some(path) = resumed {
        command.env(RESUMED_VARIABLE, path);
    }
    if std::env::var_os("MCOMP_PROGRAM").is_none() {
        command.env("MCOMP_PROGRAM", crate::arguments::executable()?);
    }
    Ok(command)
}

fn print_all(console: &dyn Console, messages: Receiver<Message>) {
    for message in messages {
        match message {
            Message::Note(text) => console.note(&format!("mcomp scratch: {text}")),
            Message::Warning(text) => console.warn(&format!("mcomp scratch: {text}")),
        }
    }
}

/// Waits for the job to exit without reaping it. The main thread reaps it when it stops forwarding
/// signals, so that a signal can never hit another process that reuses its PID.
fn report_exit(job: Pid, events: &Sender<ControllerEvent>) {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let status = retry_on_intr(|| waitid(WaitId::Pid(job), options))
        .ok()
        .flatten();
    if status.and_then(|status| status.terminating_signal()) == Some(SIGTERM) {
        let _ = events.send(ControllerEvent::JobTerminated);
    }
    let end = match status.and_then(|status| status.exit_status()) {
        Some(0) => JobEnd::Succeeded,
        _ => JobEnd::Failed,
    };
    let _ = events.send(ControllerEvent::JobEnded(end));
}
