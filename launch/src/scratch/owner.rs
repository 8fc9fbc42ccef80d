//! `mcomp scratch --owner`: runs a scratch cluster for a program that is already running, such as a
//! Python script that calls `mcomp.scratch()`.
//!
//! That program, the *owner*, starts us as its child, and talks to us in lines of JSON:
//!
//! 1. If there are `--machine` flags, we print `{"launch_spec": …}`. The owner starts a node daemon
//!    on each of those machines, and writes the launch spec to its stdin.
//! 2. For each machine, the owner sends `{"machine": 0, "output": …}`, containing everything that
//!    the node daemon printed, or the reason why it could not be started.
//! 3. When startup has finished, we print an error, or `{"config": …}` with the path of mcomp.cfg.
//!    That line also has the fields `resumed`, `notes` and `join_spec`; see [`Started`].
//! 4. The owner sends `{"signal": 15}` if it closes the cluster because of SIGTERM, and
//!    `{"succeeded": true}` if it closes the cluster without any signal or error.
//! 5. We print `{"note": …}` for each message to the user. Our last line is `{"ended": true}`, or
//!    an error if the cluster or its exit snapshot has failed.
//!
//! The cluster is removed when our stdin closes or the owner exits. We watch for both, because the
//! owner's forked children can keep stdin open after it has died. Once the cluster is running, we
//! ignore SIGTERM and SIGINT, because the owner might receive them too and want to save its work.
//!
//! If one of the cluster's processes keeps dying, we save and remove the cluster without waiting
//! for the owner. Its calls then fail, and it reads our error when it closes the cluster.

use std::io::{self, Cursor};
use std::path::Path;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, getppid};
use serde::Deserialize;
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};

use super::controller::{Controller, ControllerEvent, Started};
use super::launcher::Output;
use super::stragglers::{self, JobEnd};
use crate::{Console, Error};

/// How often we check whether our parent process, which owns the cluster, has exited. We poll
/// because a pidfd needs Linux 5.3.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many deaths of the cluster's processes we report. The owner reads our output only when it
/// closes the cluster, so an unlimited number could fill the socket and block us.
const DEATH_NOTES_MAX: usize = 20;

/// A JSON message on our stdin from the program that owns the cluster, which is our parent process.
#[derive(Deserialize)]
#[serde(untagged)]
enum OwnerMessage {
    /// The output of a node daemon that the owner has started for us.
    Launched { machine: usize, output: String },
    /// The owner has received this signal.
    Signaled { signal: i32 },
    /// Whether the owner has done its work, without a signal or an error.
    Ended { succeeded: bool },
}

/// Starts the cluster, and serves our parent process `pid` as described above.
pub(super) fn serve(
    console: &dyn Console,
    controller: &mut Controller,
    pid: i32,
) -> Result<(), Error> {
    if !is_parent(pid) {
        return Err(Error::Usage(format!(
            "process {pid} of --owner is not the parent of this process"
        )));
    }
    let events = controller.sender();
    thread::Builder::new()
        .name("owner".into())
        .spawn(move || await_exit(pid, &events))?;
    let events = controller.sender();
    thread::Builder::new()
        .name("stdin".into())
        .spawn(move || read_lines(&events))?;
    if let Some(launch_spec) = controller.launch_spec() {
        console.json(&json!({"launch_spec": launch_spec}))?;
    }
    let Started {
        config,
        resumed,
        notes,
        join_spec,
    } = controller.start()?;
    console.json(&json!({
        "config": config.path(),
        "resumed": resumed.as_deref().map(Path::to_string_lossy),
        "notes": notes,
        "join_spec": join_spec,
    }))?;
    // We ignore errors when printing notes. Printing fails if the owning program has been killed,
    // and we must still take the exit snapshot in that case.
    let tell = |text: &str| drop(console.json(&json!({"note": text})));
    let end = JobEnd {
        config: &config,
        owner: Some(pid),
        tell: &tell,
        warn: &tell,
    };
    let mut deaths = 0;
    let mut failure = None;
    let mut has_succeeded = false;
    while !controller.is_job_over() {
        match controller.next() {
            ControllerEvent::Signal(caught) if ![SIGINT, SIGTERM].contains(&caught.signal) => break,
            ControllerEvent::Died(at, text) if deaths < DEATH_NOTES_MAX => {
                deaths += 1;
                (end.tell)(&format!("{}: {text}", controller.name(at)));
            }
            ControllerEvent::OwnerSucceeded => has_succeeded = true,
            ControllerEvent::Failed if failure.is_none() => {
                failure = controller.failure();
                // If we can't save the memory now, we keep it until the owner is done. The owner
                // itself might be using up the memory that the dying process needs.
                if end.try_save(controller).is_ok()
                    && let Some(error) = failure
                {
                    return Err(error);
                }
            }
            _ => {}
        }
    }
    // After a SIGTERM, the owning program's children might still be saving their work to the
    // cluster, so we wait for them before the exit snapshot.
    if controller.is_terminating() {
        end.await_stragglers(controller, stragglers::TIMEOUT);
    }
    let mut is_clean = has_succeeded;
    if is_clean && let Some(pid) = end.find_straggler() {
        is_clean = false;
        (end.tell)(&format!(
            "process {pid} of the job is still running, so the exit snapshot is not marked as \
             finished"
        ));
    }
    let saved = end.save(controller, is_clean);
    if let Some(failure) = failure {
        let text = match saved {
            Ok(()) => failure.to_string(),
            Err(error) => format!("{failure}; {error}"),
        };
        return Err(Error::Unavailable(text));
    }
    saved?;
    console.json(&json!({"ended": true}))?;
    Ok(())
}

fn is_parent(pid: i32) -> bool {
    getppid().map(Pid::as_raw_pid) == Some(pid)
}

fn await_exit(owner: i32, events: &Sender<ControllerEvent>) {
    while is_parent(owner) {
        thread::sleep(POLL_INTERVAL);
    }
    let _ = events.send(ControllerEvent::Finished);
}

fn read_lines(events: &Sender<ControllerEvent>) {
    let lines = io::stdin()
        .lines()
        .map_while(|line| serde_json::from_str(&line.ok()?).ok());
    for message in lines {
        let event = match message {
            OwnerMessage::Launched { machine, output } => {
                ControllerEvent::Launched(machine, Output::new(Cursor::new(output)))
            }
            OwnerMessage::Signaled { signal: SIGTERM } => ControllerEvent::OwnerTerminated,
            OwnerMessage::Ended { succeeded: true } => ControllerEvent::OwnerSucceeded,
            OwnerMessage::Signaled { .. } | OwnerMessage::Ended { .. } => continue,
        };
        let _ = events.send(event);
    }
    let _ = events.send(ControllerEvent::Finished);
}
