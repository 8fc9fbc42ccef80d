//! `mcomp shell`: reads one JSON request a line, and writes one JSON reply a line, in the same
//! order.
//!
//! docs/shell.md describes the operations.
//!
//! Promises
//! - Every line gets exactly one reply, with the `id` of the request. The reply is written at once.
//!   A malformed line gets an error, and the shell continues.
//! - The shell ends with its input, or without a message when the reader of its output has left.
//! - Memory is bounded by the longest line, the longest read, and the list of allocations.
//!
//! Leaves out prompts and history, because its users are programs.

mod error;
mod fields;
mod help;
pub(crate) mod line;
mod ops;
mod request;
mod session;

use std::io;

use serde::Serialize;

use crate::exit::{CliError, ErrorReport, Exit};
use crate::globals::Globals;
use crate::output;
use error::RequestError;
use line::{Line, LineReader};
use request::{Id, ShellRequest};
use session::ShellState;

/// Adds all operations to `mcomp shell --help`. `-h` stays short.
pub(crate) fn with_operations(command: clap::Command) -> clap::Command {
    let help = command
        .get_after_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    command.after_long_help(format!("{help}\n\n{}", help::text()))
}

pub(crate) fn run(globals: &Globals) -> anyhow::Result<Exit> {
    let mut state = ShellState::open(globals)?;
    let mut lines = LineReader::new(io::stdin().lock());
    while let Some(line) = lines
        .next()
        .map_err(|error| CliError::io("read stdin", &error))?
    {
        reply_to(&mut state, line)?;
    }
    Ok(Exit::DONE)
}

/// Executes one line, and prints the reply.
fn reply_to(state: &mut ShellState, line: Line<'_>) -> io::Result<()> {
    let (id, request) = ShellRequest::parse(line);
    let result = request
        .map_err(|error| CliError::from(error).into())
        .and_then(|request| state.run(request));
    match result {
        Ok(fields) => output::json(&Reply {
            id: &id,
            outcome: "ok",
            fields,
        }),
        Err(error) => {
            let report = ErrorReport::of(&error);
            let fields = FailureReply {
                kind: report.kind,
                error: &report.message,
            };
            output::json(&Reply {
                id: &id,
                outcome: report.outcome(),
                fields,
            })
        }
    }
}

/// One line of output.
#[derive(Serialize)]
struct Reply<'a, T> {
    id: &'a Id,
    outcome: &'static str,
    #[serde(flatten)]
    fields: T,
}

#[derive(Serialize)]
struct FailureReply<'a> {
    kind: &'static str,
    error: &'a str,
}

impl From<RequestError> for CliError {
    fn from(error: RequestError) -> CliError {
        CliError::new(Exit::USAGE, error.kind, error.text)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::value::to_raw_value;

    use super::session::ShellReply;
    use super::*;
    use crate::operations::ValueReply;

    #[test]
    fn a_reply_is_one_line_with_the_id_first() {
        let id = to_raw_value("a\nb").unwrap();
        let reply = Reply {
            id: &id,
            outcome: "ok",
            fields: ShellReply::Value(ValueReply { value: u64::MAX }),
        };
        let text = serde_json::to_string(&reply).unwrap();
        assert_eq!(
            text,
            r#"{"id":"a\nb","outcome":"ok","value":18446744073709551615}"#
        );
        let reply = Reply {
            id: &to_raw_value(&()).unwrap(),
            outcome: "ok",
            fields: ShellReply::Nothing {},
        };
        assert_eq!(
            serde_json::to_string(&reply).unwrap(),
            r#"{"id":null,"outcome":"ok"}"#
        );
    }
}
