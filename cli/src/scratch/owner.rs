//! `mcomp scratch --owner`: a cluster for a program that runs already, such as `mcomp.scratch()` in
//! Python.
//!
//! The program and the controller exchange lines of JSON:
//!
//! | stream | line | when |
//! |---|---|---|
//! | stdout | `{"launch_spec": …}` | first, if there is a `--machine`; the program passes it to the stdin of each node daemon |
//! | stdin | `{"machine": 0, "output": …}` | for each `--machine`: all that its node daemon has printed, or the reason for a failure |
//! | stdout | `{"config": …}`, or an error | when the start has ended |
//!
//! The cluster ends with stdin, or with the process of the program. Its forked children may keep
//! stdin open.

use std::io::{self, Cursor};
use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::thread;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, getppid, pidfd_open};
use serde::Deserialize;
use serde_json::json;

use super::controller::{Controller, ControllerEvent};
use super::launcher::Output;
use crate::exit::{CliError, Exit};
use crate::output;

/// A line from the owning program, reporting the output of a node daemon that it started for us.
#[derive(Deserialize)]
struct Launched {
    machine: usize,
    output: String,
}

/// Starts the cluster, and keeps it running until our parent process `pid` exits or closes our
/// stdin.
pub(super) fn serve(controller: &mut Controller, pid: i32) -> anyhow::Result<Exit> {
    // pidfd_open(2) needs Linux 5.3. On older kernels, we only notice the parent's exit when stdin
    // closes.
    let process =
        Pid::from_raw(pid.max(0)).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    if getppid().map(Pid::as_raw_pid) != Some(pid) {
        return Err(CliError::usage(format!(
            "process {pid} of --owner is not the parent of this process"
        ))
        .into());
    }
    if let Some(process) = process {
        let events = controller.sender();
        thread::Builder::new()
            .name("owner".into())
            .spawn(move || await_exit(&process, &events))?;
    }
    let events = controller.sender();
    thread::Builder::new()
        .name("stdin".into())
        .spawn(move || read_lines(&events))?;
    if let Some(launch_spec) = controller.launch_spec() {
        output::json(&json!({"launch_spec": launch_spec}))?;
    }
    output::json(&json!({"config": controller.start()?}))?;
    while !matches!(
        controller.next(),
        ControllerEvent::Finished | ControllerEvent::Signal(_)
    ) {}
    Ok(Exit::DONE)
}

fn await_exit(process: &OwnedFd, events: &Sender<ControllerEvent>) {
    while poll(&mut [PollFd::new(process, PollFlags::IN)], None) == Err(Errno::INTR) {}
    let _ = events.send(ControllerEvent::Finished);
}

fn read_lines(events: &Sender<ControllerEvent>) {
    let lines = io::stdin()
        .lines()
        .map_while(|line| serde_json::from_str(&line.ok()?).ok());
    for Launched { machine, output } in lines {
        let _ = events.send(ControllerEvent::Launched(
            machine,
            Output::new(Cursor::new(output)),
        ));
    }
    let _ = events.send(ControllerEvent::Finished);
}
