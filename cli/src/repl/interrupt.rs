//! Handles Ctrl-C while the REPL is running a command. At the prompt, [`super::editor`] handles it
//! instead.
//!
//! The first Ctrl-C only suppresses the command's output, which stops a long dump immediately. A
//! command that is waiting for the servers keeps going until it finishes or times out, so that we
//! learn its outcome. A second Ctrl-C exits the REPL with code 2, "outcome unknown".
//!
//! Commands that install their own [`InterruptGuard`](crate::commands), such as `fill` and
//! `restore`, exit the REPL on the first Ctrl-C.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use mcomp_client::RenewedSession;
use signal_hook::consts::SIGINT;
use signal_hook::iterator::{Handle, Signals};

use crate::exit::{CliError, Exit};
use crate::output;
use crate::repl_session::close_before_exit;

/// No command is running.
const IDLE: u8 = 0;
/// A command is running.
const RUNNING: u8 = 1;
/// A command is running, and Ctrl-C has suppressed its output.
const SUPPRESSED: u8 = 2;

/// Handles SIGINT on a background thread until this value is dropped.
pub(super) struct Interrupts {
    state: Arc<AtomicU8>,
    handle: Handle,
}

impl Interrupts {
    /// Starts handling SIGINT. `repl` is the REPL's session, which we try to close if a second
    /// Ctrl-C forces us to exit.
    pub(super) fn catch(repl: &Arc<RenewedSession>) -> Result<Interrupts, CliError> {
        let failed = |error: io::Error| CliError::io("listen for signals", &error);
        let mut signals = Signals::new([SIGINT]).map_err(failed)?;
        let handle = signals.handle();
        let state = Arc::new(AtomicU8::new(IDLE));
        let repl = Arc::downgrade(repl);
        let shared = Arc::clone(&state);
        let listen = move || {
            for _ in signals.forever() {
                match shared.compare_exchange(
                    RUNNING,
                    SUPPRESSED,
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                ) {
                    Ok(_) => output::suppress(true),
                    Err(SUPPRESSED) => end(repl.upgrade()),
                    // No command is running. At the prompt, the editor reads Ctrl-C as an ordinary
                    // key, so this signal came from another process and we ignore it.
                    Err(_) => {}
                }
            }
        };
        std::thread::Builder::new()
            .name("interrupts".into())
            .spawn(listen)
            .map_err(failed)?;
        Ok(Interrupts { state, handle })
    }

    /// Records that a command has started. Call [`RunningCommand::end`] when it finishes.
    pub(super) fn command(&self) -> RunningCommand<'_> {
        self.state.store(RUNNING, Ordering::Relaxed);
        RunningCommand(self)
    }
}

impl Drop for Interrupts {
    fn drop(&mut self) {
        self.handle.close();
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

fn end(repl: Option<Arc<RenewedSession>>) {
    let _ = writeln!(
        io::stderr(),
        "\nmcomp: interrupted before the reply: the outcome of the command is unknown"
    );
    // The interrupted command may still be using the session. If that prevents us from closing it,
    // the session will expire on the servers instead.
    if let Some(repl) = repl {
        close_before_exit(repl);
    }
    std::process::exit(i32::from(Exit::UNKNOWN.code()));
}
