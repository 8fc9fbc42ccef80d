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
//!    That line also has the fields `resumed`, `notes` and `join_spec`, and
//!    `array_note`, which the owner shows only for its first cluster.
//! 4. The owner can send `{"notice": N}` if a machine might be about to leave. We reply
//!    `{"acknowledged": N}` after trying to save.
//! 5. The owner sends `{"caught": 15}` as soon as SIGTERM reaches it, and `{"signal": 15}` if it is
//!    going to die of that signal. `{"end": …}` says which [`JobEnd`] it is if the owner goes away
//!    now. Without that, it has failed. `{"closed": true}` ends the cluster, and leaves the
//!    connection open for a SIGTERM during the exit snapshot.
//! 6. We print `{"note": …}` for each message to the user, or `{"warning": …}` if it can't wait
//!    until the owner closes the cluster. Our last line is `{"ended": true}`, or an error if the
//!    cluster or its exit snapshot has failed.
//!
//! While the cluster starts or ends, we also print `{"progress": …}` with a [`Progress`], or with
//! `null` when that step is over.
//!
//! The cluster also ends when our stdin closes or the owner exits. We watch for both, because the
//! owner's forked children can keep stdin open after it has died. Once the cluster is running, we
//! ignore SIGTERM and SIGINT, because the owner might receive them too and want to save its work.
//!
//! If one of the cluster's processes keeps dying, we save and remove the cluster without waiting
//! for the owner. Its calls then fail, and it reads our error when it closes the cluster.

use std::io::{self, Cursor, Write};
use std::path::Path;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use mcomp_process::spawn_thread;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{Pid, getppid};
use serde::Deserialize;
use serde_json::json;
use signal_hook::consts::SIGTERM;

use super::batch;
use super::controller::{Controller, ControllerEvent};
use super::driver::{self, Job, JobProcess};
use super::launcher::Output;
use super::lifecycle::JobEnd;
use super::options::Progress;
use crate::{Console, Error};

/// How often we check whether our parent process, which owns the cluster, has exited. We poll
/// because a pidfd needs Linux 5.3.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many notes we send while the owner is running. It might read our output only when it closes
/// the cluster, so an unlimited number could fill the socket and block us.
const EARLY_NOTES_MAX: usize = 20;

/// A JSON message on our stdin from the program that owns the cluster, which is our parent process.
#[derive(Deserialize)]
#[serde(untagged)]
enum OwnerMessage {
    /// The output of a node daemon that the owner has started for us.
    Launched { machine: usize, output: String },
    /// This signal has reached the owner, whose handler has yet to run.
    Caught { caught: i32 },
    /// The owner will die of this signal.
    Signaled { signal: i32 },
    /// A machine might be about to leave. The number identifies our reply.
    Notice { notice: u64 },
    /// How the owner has ended, unless it sends another such message.
    End { end: JobEnd },
    /// The owner has closed the cluster.
    Closed { closed: bool },
}

/// We ignore errors when printing. Printing fails if the owning program has been killed, and we
/// must still take the exit snapshot in that case.
struct OwnerJob<'a> {
    console: &'a dyn Console,
    pid: i32,
    notes: usize,
    has_ended: bool,
}

impl Job for OwnerJob<'_> {
    fn process(&self) -> JobProcess {
        JobProcess::Owner(self.pid)
    }

    fn tell(&mut self, text: &str) {
        self.notes += 1;
        if self.has_ended || self.notes <= EARLY_NOTES_MAX {
            let _ = self.console.json(&json!({"note": text}));
        }
    }

    fn warn(&mut self, text: &str) {
        let key = if self.has_ended { "note" } else { "warning" };
        let _ = self.console.json(&json!({key: text}));
    }

    fn on_end(&mut self) {
        self.has_ended = true;
    }

    fn acknowledge(&mut self, notice: u64) {
        let _ = self.console.json(&json!({"acknowledged": notice}));
    }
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
    spawn_thread("owner", move || await_exit(pid, &events))?;
    let events = controller.sender();
    spawn_thread("stdin", move || read_lines(&events))?;
    if let Some(launch_spec) = controller.launch_spec() {
        console.json(&json!({"launch_spec": launch_spec}))?;
    }
    let started = controller.start()?;
    controller.save_if_orphaned(&started);
    console.json(&json!({
        "config": started.config.path(),
        "resumed": started.resumed.as_deref().map(Path::to_string_lossy),
        "notes": started.notes,
        "array_note": batch::array_note(),
        "join_spec": started.join_spec,
    }))?;
    let mut job = OwnerJob {
        console,
        pid,
        notes: 0,
        has_ended: false,
    };
    driver::run(controller, &started, &mut job)?.into_result()?;
    Ok(console.json(&json!({"ended": true}))?)
}

/// Reports progress to the program that owns the cluster, but drops the report if the write could
/// block. A paused or killed owner must not hold up its exit snapshot. A Unix socket only counts as
/// writable while it is three quarters empty, so there is also room left for our last lines.
pub fn send_progress(progress: Option<Progress>) {
    let stdout = io::stdout();
    let ready = poll(
        &mut [PollFd::new(&stdout, PollFlags::OUT)],
        Some(&Timespec::default()),
    );
    if ready == Ok(1) {
        let line = format!("{}\n", json!({"progress": progress}));
        let _ = stdout.lock().write_all(line.as_bytes());
    }
}

fn is_parent(pid: i32) -> bool {
    getppid().map(Pid::as_raw_pid) == Some(pid)
}

fn await_exit(owner: i32, events: &Sender<ControllerEvent>) {
    while is_parent(owner) {
        thread::sleep(POLL_INTERVAL);
    }
    // `read_lines` still gets what the owner has sent, and then reports the end.
    if shutdown(io::stdin(), Shutdown::Read).is_err() {
        let _ = events.send(ControllerEvent::JobEnded(JobEnd::Failed));
    }
}

fn read_lines(events: &Sender<ControllerEvent>) {
    let mut last_end = JobEnd::Failed;
    let lines = io::stdin()
        .lines()
        .map_while(|line| serde_json::from_str(&line.ok()?).ok());
    for message in lines {
        let event = match message {
            OwnerMessage::Launched { machine, output } => {
                ControllerEvent::Launched(machine, Output::new(Cursor::new(output)))
            }
            OwnerMessage::Signaled { signal: SIGTERM } => ControllerEvent::JobTerminated,
            OwnerMessage::Caught { caught: SIGTERM } => ControllerEvent::OwnerCaughtSigterm,
            OwnerMessage::Closed { closed: true } => ControllerEvent::JobEnded(last_end),
            OwnerMessage::Signaled { .. }
            | OwnerMessage::Caught { .. }
            | OwnerMessage::Closed { .. } => continue,
            OwnerMessage::Notice { notice } => ControllerEvent::Notice(notice),
            OwnerMessage::End { end } => {
                last_end = end;
                continue;
            }
        };
        let _ = events.send(event);
    }
    let _ = events.send(ControllerEvent::JobEnded(last_end));
}
