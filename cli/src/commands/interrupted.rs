//! Message of a command that a signal interrupts while it changes memory. The outcome is unknown,
//! and the exit code says so.

use std::io::{self, Write};

use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::{Handle, Signals};

use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output;
use crate::repl_session::close_before_exit;

/// While this value exists, a signal ends the process with a message and exit code 2.
#[derive(Debug)]
pub(crate) struct InterruptGuard(Handle);

impl InterruptGuard {
    /// `message` is called when SIGINT or SIGTERM arrives.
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
                // The REPL ends as well. Closing its session keeps its allocations from becoming
                // orphans.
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
    // The newline ends the line of the progress bar, or of ^C on a terminal.
    let _ = writeln!(io::stderr(), "\nmcomp: {message}");
    if json {
        let _ =
            output::json(&json!({ "outcome": "unknown", "kind": "interrupted", "error": message }));
    }
}
