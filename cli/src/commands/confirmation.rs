//! The question on the terminal before a command that discards data.

use std::io::{self, Write};

use crate::exit::{CliError, Exit};

/// Asks a question, and fails with the text `declined` unless the reply is yes.
pub(super) fn ask(question: &str, declined: &str) -> Result<(), CliError> {
    let failed = |error| CliError::io("ask on the terminal", &error);
    // One write keeps the echo of an early reply out of the question.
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
