//! Handles signals while the REPL is running a command. At the prompt, [`super::editor`] handles
//! Ctrl-C instead.
//!
//! On a terminal, the first Ctrl-C only suppresses the command's output, which stops a long dump
//! immediately. A command that is waiting for the servers keeps going until it finishes or times
//! out, so that we learn its outcome. A second Ctrl-C terminates the REPL.
//!
//! Commands that register their own cleanup, such as `lock` and `restore`, terminate the REPL on
//! the first Ctrl-C.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use mcomp_launch::interrupt::{self, Guard, Response};
use signal_hook::consts::SIGINT;

use crate::exit::CliError;
use crate::{output, report};

/// No command is running.
const IDLE: u8 = 0;
/// A command is running.
const RUNNING: u8 = 1;
/// A command is running, and Ctrl-C has suppressed its output.
const SUPPRESSED: u8 = 2;

/// Tracks whether a command is running, so that a signal can report that its outcome is unknown.
pub(super) struct Interrupts {
    state: Arc<AtomicU8>,
    _guard: Guard,
}

impl Interrupts {
    pub(super) fn new(json: bool) -> Result<Interrupts, CliError> {
        let state = Arc::new(AtomicU8::new(IDLE));
        let shared = Arc::clone(&state);
        let explain = move |_| {
            if shared.load(Ordering::Relaxed) != IDLE {
                let message = "interrupted before the reply: the outcome of the command is unknown";
                report::interruption(json, message);
            }
        };
        let _guard = interrupt::on_termination(explain)
            .map_err(|error| CliError::io("listen for signals", &error))?;
        Ok(Interrupts { state, _guard })
    }

    /// While the returned guard exists, the first Ctrl-C during a command only suppresses that
    /// command's output, and a second one terminates the REPL.
    pub(super) fn catch_ctrl_c(&self) -> Result<Guard, CliError> {
        let shared = Arc::clone(&self.state);
        let handler = move |_| {
            let relaxed = Ordering::Relaxed;
            match shared.compare_exchange(RUNNING, SUPPRESSED, relaxed, relaxed) {
                Ok(_) => output::suppress(true),
                Err(SUPPRESSED) => return Response::Terminate,
                // No command is running. At the prompt, the editor reads Ctrl-C as an ordinary key,
                // so this signal was meant for a command that has just finished.
                Err(_) => {}
            }
            Response::Handled
        };
        interrupt::catch(&[SIGINT], handler)
            .map_err(|error| CliError::io("listen for signals", &error))
    }

    /// Records that a command has started. Call [`RunningCommand::end`] when it finishes.
    pub(super) fn command(&self) -> RunningCommand<'_> {
        self.state.store(RUNNING, Ordering::Relaxed);
        // If a signal is terminating the process, its cleanup is closing our session, so block here
        // instead of running the script's next command.
        interrupt::halt_if_terminating();
        RunningCommand(self)
    }
}

/// Represents the command that the REPL is currently running.
pub(super) struct RunningCommand<'a>(&'a Interrupts);

impl RunningCommand<'_> {
    /// Records that the command has finished and re-enables output. Returns whether Ctrl-C had
    /// suppressed the output.
    pub(super) fn end(self) -> bool {
        let state = self.0.state.swap(IDLE, Ordering::Relaxed);
        output::suppress(false);
        state == SUPPRESSED
    }
}
