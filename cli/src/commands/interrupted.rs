//! Handles a signal that interrupts a command while it is modifying the cluster's memory. We can't
//! know how much of the change took effect, so the message and the exit code report an unknown
//! outcome.

use std::io::{self, Write};

use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output;
use crate::repl_session::close_before_exit;

/// While this guard exists, SIGINT or SIGTERM makes the process print a message and exit with code
/// 2 (outcome unknown).
#[derive(Debug)]
pub(crate) struct InterruptGuard(Handle);

impl InterruptGuard {
    /// Installs the signal handler. If a signal arrives, `message` is called on another thread to
    /// describe what was interrupted.
    pub(crate) fn new(
        globals: &Globals,
        message: impl Fn() -> String + Send + 'static,
    ) -> Result<InterruptGuard, CliError> {
        let failed = |error: io::Error| CliError::io("listen for signals", &error);
        let mut signals = Signals::new([SIGINT, SIGTERM]).map_err(failed)?;
        let handle = signals.handle();
        let json = globals.json;
        let repl = globals.repl.clone();
        let end = move || {
            if signals.forever().next().is_some() {
                report(json, &message());
                // If the command runs inside the REPL, exiting ends the REPL too. Close its session
                // first, so that its allocations aren't left behind as orphans.
                if let Some(repl) = repl {
                    close_before_exit(repl);
                }
                std::process::exit(i32::from(Exit::UNKNOWN.code()));
            }
        };
        std::thread::Builder::new()
            .name("signals".into())
            .spawn(end)
            .map_err(failed)?;
        Ok(InterruptGuard(handle))
    }
}

impl Drop for InterruptGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

fn report(json: bool, message: &str) {
    // The leading newline moves past the progress bar, or the `^C` that the terminal echoed.
    let _ = writeln!(io::stderr(), "\nmcomp: {message}");
    if json {
        let _ =
            output::json(&json!({ "outcome": "unknown", "kind": "interrupted", "error": message }));
    }
}
