//! Asks the user for confirmation before a command discards data.

use std::io::{self, Write};

use crate::exit::{CliError, Exit};

/// Asks a yes/no question on the terminal. Any answer but yes returns an error with the message
/// `declined`.
pub(super) fn ask(question: &str, declined: &str) -> Result<(), CliError> {
    let failed = |error| CliError::io("ask on the terminal", &error);
    // Print the prompt in a single write, so that the echo of typed-ahead input can't land in the
    // middle of it.
    io::stderr()
        .write_all(format!("{question} [y/N] ").as_bytes())
        .map_err(failed)?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply).map_err(failed)?;
    match reply.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::new(
            Exit::NEGATIVE,
            "usage",
            format!("{declined}: type y, or pass --yes"),
        )),
    }
}
