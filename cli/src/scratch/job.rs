//! The command that `mcomp scratch` runs. It shares the terminal and the process group, and gets
//! the signals of the controller.

use std::ffi::OsString;
use std::io;
use std::process::Command;
use std::sync::mpsc::Sender;
use std::thread;

use mcomp_config::SEEDS_VARIABLE;
use rustix::process::Pid;

use super::controller::{Controller, ControllerEvent};
use crate::exit::{CliError, Exit};
use crate::forward;
use crate::globals::Globals;
use crate::up::wait_for_exit;

/// Turns signals into events.
pub(super) fn catch_signals(events: Sender<ControllerEvent>) -> io::Result<()> {
    // This fails only if the process is ending anyway.
    forward::catch(move |caught| {
        let _ = events.send(ControllerEvent::Signal(caught));
    })
}

/// Starts the cluster, runs the job to its end, and returns its exit code.
pub(super) fn run(
    globals: &Globals,
    controller: &mut Controller,
    words: &[OsString],
) -> anyhow::Result<Exit> {
    let config = controller.start()?;
    let (program, arguments) = words.split_first().expect("a command is required");
    let mut command = Command::new(program);
    // A fencing token or a seed belongs to another cluster.
    command
        .args(arguments)
        .env("MCOMP_CONFIG", config)
        .env_remove("MCOMP_FENCE")
        .env_remove(SEEDS_VARIABLE);
    if std::env::var_os("MCOMP_PROGRAM").is_none() {
        command.env("MCOMP_PROGRAM", crate::arguments::executable()?);
    }
    let mut job = command
        .spawn()
        .map_err(|error| CliError::cannot_run(program, &error))?;
    let pid = Pid::from_child(&job);
    controller.watch(pid);
    let events = controller.sender();
    // The job is reaped after the last signal, so that no other process has its id.
    let wait = move || {
        let _ = wait_for_exit(pid);
        let _ = events.send(ControllerEvent::Finished);
    };
    thread::Builder::new().name("job".into()).spawn(wait)?;
    supervise(globals, controller, pid);
    let status = job
        .wait()
        .map_err(|error| CliError::io("wait for the command", &error))?;
    Ok(Exit::of_command(status))
}

/// Passes signals to the job, and reports the troubles of machines, until the job has ended.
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
            _ => {}
        }
    }
}
