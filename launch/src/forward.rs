//! Forwards signals to a child program that we run on the user's behalf, as `mcomp run`,
//! `mcomp lock` and `mcomp scratch` do.
//!
//! The child shares our terminal and process group, so it already receives Ctrl-C directly. We take
//! care not to deliver such signals twice.

use std::io;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use nix::unistd::{self, getpgid, getpgrp};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{
    SIGABRT, SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU,
};

use crate::Error;
use crate::interrupt::{self, Caught, Guard, Response};
use crate::up::wait_for_exit;

/// Catches the signals that users commonly send, except for those that we inherited as ignored.
pub fn catch(handler: impl FnMut(Caught) -> Response + Send + 'static) -> io::Result<Guard> {
    let signals = interrupt::unless_ignored(&[
        SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGABRT, SIGXCPU,
    ]);
    interrupt::catch(&signals, handler)
}

/// Forwards a signal to `child`, unless the terminal has already delivered it there. The child must
/// not have been reaped yet, or its PID might belong to another process.
pub fn pass(caught: Caught, child: Pid) {
    // The terminal signals our whole process group. That normally includes the child, but programs
    // such as timeout(1) move to a group of their own. A group from outside our PID namespace has
    // the ID 0, at which rustix's wrappers would panic.
    let group = getpgid(Some(unistd::Pid::from_raw(child.as_raw_pid())));
    let child_has_it = caught.is_from_terminal && group == Ok(getpgrp());
    if !child_has_it && let Some(signal) = Signal::from_named_raw(caught.signal) {
        // This can only fail if the child has switched to another user.
        let _ = kill_process(child, signal);
    }
}

/// Runs a program and waits for it to exit. In the meantime, we forward signals to the program
/// instead of terminating. That way, the lock or memory that we hold on the program's behalf stays
/// available while the program cleans up.
pub fn run_until_exit(command: &mut Command) -> Result<ExitStatus, Error> {
    let running = Arc::new(Mutex::new(None));
    // Hold this lock while we spawn the child. If a signal arrives meanwhile, the handler blocks
    // until we have stored the child's PID, and can then forward the signal.
    let mut starting = running.lock();
    let receiver = Arc::clone(&running);
    let handler = move |caught| match *receiver.lock() {
        Some(child) => {
            pass(caught, child);
            Response::Handled
        }
        None => Response::Terminate,
    };
    let forwarding = catch(handler).map_err(|error| Error::system("listen for signals", error))?;
    // Install a handler in case we inherited SIGCHLD as ignored, which would make the kernel
    // discard the child's exit status.
    let _ = signal_hook::flag::register(SIGCHLD, Arc::default());
    let spawned = command.spawn();
    *starting = spawned.as_ref().ok().map(Pid::from_child);
    drop(starting);
    let mut child = spawned.map_err(|source| Error::CannotRun {
        program: command.get_program().into(),
        source,
    })?;
    let exited = wait_for_exit(Pid::from_child(&child));
    // Stop forwarding before `wait` reaps the child, because its PID can be reused after that.
    drop(forwarding);
    exited
        .and_then(|()| child.wait())
        .map_err(|error| Error::system("wait for the program", error))
}
