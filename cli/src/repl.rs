//! `mcomp repl`: executes commands line by line, interactively or from a script.
//!
//! A line is either an `mcomp` subcommand that finishes by itself, or one of the short commands
//! that `h` lists. A failed line does not stop the REPL. The lines share one session with the
//! servers; see [`Globals::session`].
//!
//! On a terminal, the REPL exits with 0 even if lines have failed. Without a terminal, it prints no
//! prompt and exits with the code of the first line that failed. If the reader closes stdout, the
//! REPL exits quietly.
//!
//! There are no variables, pipes or conditionals. Users who need them can call `mcomp` from a real
//! shell.

mod assistant;
mod classic;
mod editor;
mod help;
mod history;
mod interrupt;
mod request;
mod words;

use std::io::{self, IsTerminal};
use std::sync::Arc;

use anyhow::bail;
use clap::FromArgMatches;
use mcomp_client::RenewedSession;
use mcomp_config::format_size;

use crate::exit::{CliError, Exit, is_reader_gone};
use crate::flags::{Cli, Command};
use crate::globals::Globals;
use crate::output;
use crate::report;
use crate::shell::line::{LINE_LEN_MAX, Line, LineReader};
use editor::{Editor, EditorInput};
use interrupt::Interrupts;
use request::ReplCommand;

/// The function that runs an `mcomp` subcommand. The crate root passes it in, so that this module
/// does not have to import its parent.
type RunCommand = fn(&Globals, Command) -> anyhow::Result<Exit>;

pub(crate) fn run(globals: &Globals, run_command: RunCommand) -> anyhow::Result<Exit> {
    let session = Arc::new(RenewedSession::new(globals.cluster()?));
    let globals = Globals {
        repl: Some(Arc::clone(&session)),
        ..globals.clone()
    };
    let repl = Repl {
        globals: &globals,
        run_command,
    };
    // Close the session even after a signal, or its allocations would be left behind as orphans.
    let closing = Arc::clone(&session);
    let _guard = mcomp_launch::interrupt::on_termination(move |_| drop(closing.close()))?;
    let result = if io::stdin().is_terminal() && io::stdout().is_terminal() {
        repl.run_on_terminal(&session)
    } else {
        repl.run_script()
    };
    if let Err(error) = session.close() {
        globals.note(format_args!(
            "cannot close the session, so it will expire instead: {error}"
        ));
    }
    result
}

struct Repl<'a> {
    globals: &'a Globals,
    run_command: RunCommand,
}

/// The result of executing one line.
enum LineOutcome {
    /// The line finished with this exit code, and the REPL continues.
    Exit(Exit),
    /// The user asked to quit.
    End,
    /// The command could not write its output, because stdout was closed.
    StdoutClosed,
}

impl Repl<'_> {
    fn run_on_terminal(&self, session: &Arc<RenewedSession>) -> anyhow::Result<Exit> {
        let mut editor = Editor::new(session.cluster())?;
        let interrupts = Interrupts::new(self.globals.json)?;
        let _ctrl_c = interrupts.catch_ctrl_c()?;
        let n = session.cluster().space().n();
        let size = if self.globals.config()?.is_on_demand() {
            "memory on demand".to_owned()
        } else {
            format_size(session.cluster().size())
        };
        self.globals.note_on_terminal(format_args!(
            "{size} on {n} servers; h lists the commands, Ctrl-D quits"
        ));
        while let EditorInput::Line(line) = editor.line()? {
            let command = interrupts.command();
            let outcome = self.execute(&line);
            let was_suppressed = command.end();
            if was_suppressed {
                editor.discard_pending_input(session.cluster())?;
            }
            match outcome {
                LineOutcome::End => break,
                // Ctrl-C suppresses a command's output by pretending that stdout is closed. Quit
                // only if it really is.
                LineOutcome::StdoutClosed if !was_suppressed => break,
                LineOutcome::Exit(_) | LineOutcome::StdoutClosed => {}
            }
        }
        Ok(Exit::DONE)
    }

    fn run_script(&self) -> anyhow::Result<Exit> {
        let interrupts = Interrupts::new(self.globals.json)?;
        let mut first_failure = Exit::DONE;
        loop {
            // Lock stdin only while reading the line. A command that reads stdin can then consume
            // the following lines, as it would in a shell script.
            let mut lines = LineReader::new(io::stdin().lock());
            let next = lines
                .next()
                .map_err(|error| CliError::io("read stdin", &error))?;
            let Some(line) = next.map(text_of) else {
                return Ok(first_failure);
            };
            drop(lines);
            let command = interrupts.command();
            let outcome = match line {
                Ok(line) => self.execute(&line),
                Err(error) => LineOutcome::Exit(report::finish(self.globals, Err(error.into()))),
            };
            command.end();
            match outcome {
                LineOutcome::Exit(exit) if first_failure == Exit::DONE => first_failure = exit,
                LineOutcome::Exit(_) => {}
                LineOutcome::End | LineOutcome::StdoutClosed => return Ok(first_failure),
            }
        }
    }

    /// Executes one line, and prints the error if it fails.
    fn execute(&self, line: &str) -> LineOutcome {
        let result = match ReplCommand::parse(line) {
            Ok(ReplCommand::Exit) => return LineOutcome::End,
            Ok(ReplCommand::Empty) => return LineOutcome::Exit(Exit::DONE),
            Ok(ReplCommand::Help) => output::line(help::text())
                .map(|()| Exit::DONE)
                .map_err(Into::into),
            Ok(ReplCommand::Command(words)) => return self.execute_command(&words),
            Ok(command) => classic::run(self.globals, command),
            Err(error) => Err(error.into()),
        };
        self.finish(self.globals, result)
    }

    /// Parses and runs a line that holds a regular `mcomp` subcommand.
    fn execute_command(&self, words: &[String]) -> LineOutcome {
        // The REPL's own flags already include `$MCOMP_FENCE`. Reading it again would look like a
        // per-line `--fence`, which would stop the line from sharing the REPL's session.
        let parser = Cli::without_fence_variable();
        let matches = parser
            .try_get_matches_from(std::iter::once("mcomp").chain(words.iter().map(String::as_str)));
        let Cli { global, command } =
            match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
                Ok(cli) => cli,
                Err(error) => {
                    let json = self.globals.json || report::has_json_flag(words.iter());
                    return LineOutcome::Exit(report::usage(&error, json));
                }
            };
        let globals = self.globals.with_line(global);
        self.finish(&globals, self.run(&globals, command))
    }

    fn run(&self, globals: &Globals, command: Command) -> anyhow::Result<Exit> {
        if let Some(reason) = help::rejection(&command) {
            bail!(CliError::usage(reason));
        }
        let is_restore = matches!(command, Command::Restore(_));
        let exit = (self.run_command)(globals, command)?;
        if is_restore && let Some(repl) = &globals.repl {
            // After a restore, a client fails all requests until it reconnects, so that programs
            // notice that the memory was replaced. This user ran the restore and knows, so we
            // reconnect right away.
            repl.cluster().reconnect();
        }
        Ok(exit)
    }

    fn finish(&self, globals: &Globals, result: anyhow::Result<Exit>) -> LineOutcome {
        if let Err(error) = &result {
            if is_reader_gone(error) {
                return LineOutcome::StdoutClosed;
            }
            // A stale epoch means that the memory was restored from a snapshot. The error tells the
            // user so, and we reconnect so that the next line can use the restored memory.
            let is_stale = |cause: &(dyn std::error::Error + 'static)| {
                matches!(
                    cause.downcast_ref(),
                    Some(mcomp_client::Error::StaleEpoch { .. })
                )
            };
            if let Some(repl) = &self.globals.repl
                && error.chain().any(is_stale)
            {
                repl.cluster().reconnect();
            }
        }
        LineOutcome::Exit(report::finish(globals, result))
    }
}

fn text_of(line: Line<'_>) -> Result<String, CliError> {
    match line {
        Line::Complete(bytes) => String::from_utf8(bytes.to_vec()).map_err(|_| {
            CliError::usage("the line is not UTF-8: use `write ADDR --hex` or a file")
        }),
        Line::TooLong => Err(CliError::usage(format!(
            "the line is longer than {LINE_LEN_MAX} bytes: use a file"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::flags::GlobalFlags;

    fn flags(line: &str) -> GlobalFlags {
        Cli::from_arg_matches(&Cli::command().get_matches_from(line.split_whitespace()))
            .unwrap()
            .global
    }

    #[test]
    fn line_for_another_cluster_has_its_own_session() {
        let config = "[cluster]\nname = \"repl\"\nk = \"4KiB\"\nn = 1\n[[server]]\naddress = \
                      \"127.0.0.1:7401\"\n";
        let config =
            mcomp_config::Config::parse(config, "mcomp.cfg".as_ref(), &Default::default()).unwrap();
        let session = Arc::new(RenewedSession::new(
            mcomp_client::Cluster::for_command(&config).unwrap(),
        ));
        let repl = Globals {
            repl: Some(session),
            ..Globals::from(flags("mcomp --quiet --timeout 3s repl"))
        };
        for (line, uses_session) in [
            ("mcomp ls", true),
            ("mcomp ls --json -v", true),
            ("mcomp ls --remote", false),
            ("mcomp ls --timeout 1s", false),
            ("mcomp ls --config other.cfg", false),
            ("mcomp ls --base-dir elsewhere", false),
        ] {
            let globals = repl.with_line(flags(line));
            assert_eq!(globals.repl.is_some(), uses_session, "{line}");
            assert!(globals.quiet && globals.timeout.is_some(), "{line}");
        }
    }
}
