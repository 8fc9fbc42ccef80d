//! Forwards signals to a child program that we run on the user's behalf, as `mcomp run` and
//! `mcomp scratch` do.
//!
//! The child shares our terminal and process group, so it already receives Ctrl-C directly. We take
//! care not to deliver such signals twice.

use std::io;
use std::thread;

use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};
use signal_hook::consts::{
    SIGABRT, SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU,
};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::up::is_ignored;

/// The `si_code` of a signal sent by the kernel rather than by a process; see sigaction(2).
const SI_KERNEL: i32 = 0x80;

/// A signal that this process has caught.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caught {
    pub(crate) signal: i32,
    is_from_terminal: bool,
}

/// Catches the signals that users commonly send, and calls `handle` for each one on a background
/// thread.
///
/// Signals that are currently ignored (by `nohup`, say) are left alone. Installing a handler would
/// stop the child from inheriting the ignored state.
pub(crate) fn catch(handle: impl Fn(Caught) + Send + 'static) -> io::Result<()> {
    let caught = [
        SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGABRT, SIGXCPU,
    ];
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(
        caught.into_iter().filter(|signal| !is_ignored(*signal)),
    )?;
    let forward = move || {
        for info in signals.forever() {
            let is_from_terminal =
                info.si_code == SI_KERNEL && [SIGINT, SIGQUIT].contains(&info.si_signo);
            handle(Caught {
                signal: info.si_signo,
                is_from_terminal,
            });
        }
    };
    thread::Builder::new()
        .name("signals".into())
        .spawn(forward)
        .map(drop)
}

impl Caught {
    /// Forwards the signal to `child`, unless the terminal has already delivered it there. The
    /// child must not have been reaped yet, or its PID might belong to another process.
    pub(crate) fn pass_to(self, child: Pid) {
        // The terminal signals our whole process group. That normally includes the child, but
        // programs such as timeout(1) move to a group of their own.
        let child_has_it = self.is_from_terminal && getpgid(Some(child)) == Ok(getpgrp());
        if !child_has_it && let Some(signal) = Signal::from_named_raw(self.signal) {
            // This can only fail if the child has switched to another user.
            let _ = kill_process(child, signal);
        }
    }
}
