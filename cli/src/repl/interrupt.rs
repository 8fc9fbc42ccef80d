//! Ctrl-C while a command runs. While a line is typed, the editor handles it, see
//! [`super::editor`].
//!
//! Promises
//! - The first Ctrl-C suppresses the output of the command, so that a long dump ends at once. A
//!   command that waits for servers continues within its time limit, so that its outcome is known.
//! - The second Ctrl-C ends the REPL with exit code 2, because the outcome is unknown.
//!
//! Commands with an [`InterruptGuard`](crate::commands) of their own, such as write and restore,
//! end the REPL with the first one.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use mcomp_client::RenewedSession;
use signal_hook::consts::SIGINT;
use signal_hook::iterator::{Handle, Signals};

use crate::exit::{CliError, Exit};
use crate::output;
use crate::repl_session::close_before_exit;

/// No command runs.
const IDLE: u8 = 0;
/// A command runs.
const RUNNING: u8 = 1;
/// A command runs without output.
const SUPPRESSED: u8 = 2;

/// Handles SIGINT until it is dropped.
pub(super) struct Interrupts {
    state: Arc<AtomicU8>,
    handle: Handle,
}

impl Interrupts {
    /// Before the second Ctrl-C ends the process, it closes the session of `repl`.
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
                    // Another program has sent the signal: the editor turns Ctrl-C into a key.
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

    /// Marks the start of a command. The command runs until [`RunningCommand::end`].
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

/// A running command.
pub(super) struct RunningCommand<'a>(&'a Interrupts);

impl RunningCommand<'_> {
    /// Marks the end of the command. Returns whether its output was suppressed.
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
    // A command may still use the session. The session expires then.
    if let Some(repl) = repl {
        close_before_exit(repl);
    }
    std::process::exit(i32::from(Exit::UNKNOWN.code()));
}
