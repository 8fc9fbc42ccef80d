//! The command that `mcomp scratch` runs. It shares the terminal and the process group, and gets the signals of the creator.

use std::ffi::OsString;
use std::io;
use std::process::Command;
use std::sync::mpsc::Sender;
use std::thread;

use mcomp_config::SEEDS_VARIABLE;
use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};
use signal_hook::consts::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use super::creator::{Creator, Event};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::up::{is_ignored, wait_for_exit};

/// Value of `si_code` for a signal of the kernel, see sigaction(2).
const SI_KERNEL: i32 = 0x80;

/// Turns signals into events. An ignored signal stays ignored, so that the job inherits that.
pub(super) fn catch_signals(events: Sender<Event>) -> io::Result<()> {
    let caught = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM];
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(caught.into_iter().filter(|signal| !is_ignored(*signal)))?;
    let forward = move || {
        for info in signals.forever() {
            let is_from_terminal = info.si_code == SI_KERNEL && [SIGINT, SIGQUIT].contains(&info.si_signo);
            // This fails only if the process is ending anyway.
            let _ = events.send(Event::Signal { signal: info.si_signo, is_from_terminal });
        }
    };
    thread::Builder::new().name("signals".into()).spawn(forward).map(drop)
}

/// Starts the cluster, runs the job to its end, and returns its exit code.
pub(super) fn run(globals: &Globals, creator: &mut Creator, words: &[OsString]) -> anyhow::Result<Exit> {
    let config = creator.start()?;
    let (program, arguments) = words.split_first().expect("a command is required");
    let mut command = Command::new(program);
    // A fencing token or a seed belongs to another cluster.
    command.args(arguments).env("MCOMP_CONFIG", config).env_remove("MCOMP_FENCE").env_remove(SEEDS_VARIABLE);
    if std::env::var_os("MCOMP_PROGRAM").is_none() {
        command.env("MCOMP_PROGRAM", crate::arguments::executable()?);
    }
    let mut job = command.spawn().map_err(|error| CliError::cannot_run(program, &error))?;
    let pid = Pid::from_child(&job);
    creator.watch(pid);
    let events = creator.sender();
    // The job is reaped after the last signal, so that no other process has its id.
    let wait = move || {
        let _ = wait_for_exit(pid);
        let _ = events.send(Event::Finished);
    };
    thread::Builder::new().name("job".into()).spawn(wait)?;
    attend(globals, creator, pid);
    let status = job.wait().map_err(|error| CliError::io("wait for the command", &error))?;
    Ok(Exit::of_command(status))
}

/// Passes signals to the job, and reports the troubles of machines, until the job has ended.
fn attend(globals: &Globals, creator: &mut Creator, job: Pid) {
    loop {
        match creator.next() {
            Event::Finished => return,
            // The terminal reaches only its process group, which programs such as timeout(1) leave.
            Event::Signal { is_from_terminal: true, .. } if getpgid(Some(job)) == Ok(getpgrp()) => {}
            Event::Signal { signal, .. } => {
                // This fails only for a job that has changed its user.
                let _ = Signal::from_named_raw(signal).map(|signal| kill_process(job, signal));
            }
            Event::Left(at, text) | Event::Printed(at, text) => {
                globals.note(format_args!("mcomp scratch: {}: {text}", creator.name(at)));
            }
            _ => {}
        }
    }
}
