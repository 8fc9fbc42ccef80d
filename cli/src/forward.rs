//! Signals for a command that this process runs. The command shares the terminal and the process
//! group.

use std::io;
use std::thread;

use rustix::process::{Pid, Signal, getpgid, getpgrp, kill_process};
use signal_hook::consts::{
    SIGABRT, SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXCPU,
};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::up::is_ignored;

/// Value of `si_code` for a signal of the kernel, see sigaction(2).
const SI_KERNEL: i32 = 0x80;

/// A signal that this process has caught.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Caught {
    pub(crate) signal: i32,
    is_from_terminal: bool,
}

/// Calls `take` in a thread for each signal that users send. An ignored signal stays ignored, so
/// that the command inherits that.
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
    /// Sends the signal to a child that was not reaped yet, unless that has got it too.
    pub(crate) fn pass_to(self, child: Pid) {
        // The terminal reaches only its process group, which programs such as timeout(1) leave.
        let child_has_it = self.is_from_terminal && getpgid(Some(child)) == Ok(getpgrp());
        if !child_has_it && let Some(signal) = Signal::from_named_raw(self.signal) {
            // This fails only for a child that has changed its user.
            let _ = kill_process(child, signal);
        }
    }
}
