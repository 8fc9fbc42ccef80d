//! `mcomp shell`: a JSON-lines interface that lets programs in any language use the cluster.
//! docs/reference/shell.md describes the operations.
//!
//! Every input line gets exactly one reply line, which echoes the request's `id`. Replies come in
//! request order and are never buffered. A malformed line gets an error reply, and the shell
//! carries on. The shell exits at the end of its input, or quietly when the reader closes its
//! output.
//!
//! Memory use is bounded by the longest line, the longest read and the list of allocations. There
//! is no prompt or history; `mcomp repl` is the interface for people.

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

/// Appends the reference for all operations to `mcomp shell --help`. The short `-h` output is
/// unchanged.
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

/// Parses and executes one request line, and prints the reply.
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

/// One reply line: the request's ID and the outcome, followed by the result or error fields.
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
