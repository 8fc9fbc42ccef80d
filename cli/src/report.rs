//! Reports a command's failure. The error message and any hint go to stderr, and with `--json` an
//! error object also goes to stdout.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::sync::Once;

use clap::error::ErrorKind;
use mcomp_config::{Config, ConfigError};
use mcomp_launch::Console;
use mcomp_monitor::Installation;
use mcomp_wire::printable;
use serde_json::{Value, json};

use crate::exit::{ErrorReport, Exit, is_reader_gone};
use crate::globals::Globals;
use crate::{hint, output};

/// Prints the command's error, if any, and returns the exit code. A closed stdout does not count as
/// an error.
pub(crate) fn finish(globals: &Globals, result: anyhow::Result<Exit>) -> Exit {
    let config = if result.is_err() && !globals.has_seeds() {
        globals.config().ok()
    } else {
        None
    };
    let flags = config
        .as_ref()
        .and_then(|config| missing_flags(globals, config));
    finish_with(globals.json, config.as_ref(), flags.as_deref(), result)
}

/// Returns the flags, such as `--config`, that another `mcomp` command would need in order to use
/// `config`. Returns `None` if it would find that configuration by default.
fn missing_flags(globals: &Globals, config: &Config) -> Option<String> {
    let plain = Globals {
        config_path: None,
        base_dir: None,
        ..globals.clone()
    };
    let is_found = plain
        .config()
        .is_ok_and(|found| found.location() == config.location());
    (!is_found).then(|| Installation::new(config, &[]).flags())
}

/// Appends `flags` to each `mcomp` command that an error message suggests, so that the user can
/// paste it as is. A bare `mcomp up` is left alone, because messages use it to refer to the running
/// process rather than to suggest a command. So is `mcomp scratch`, which starts another cluster.
fn with_flags(message: &str, flags: &str) -> String {
    let mut parts: Vec<String> = message.split('`').map(str::to_owned).collect();
    for command in parts.iter_mut().skip(1).step_by(2) {
        let is_exempt = command == "mcomp up" || command.starts_with("mcomp scratch");
        if command.starts_with("mcomp ") && !is_exempt && !command.contains("--config") {
            *command += &format!(" {flags}");
        }
    }
    parts.join("`")
}

fn finish_with(
    json: bool,
    config: Option<&Config>,
    flags: Option<&str>,
    result: anyhow::Result<Exit>,
) -> Exit {
    let error = match result {
        Ok(exit) => return exit,
        Err(error) if is_reader_gone(&error) => return Exit::DONE,
        Err(error) => error,
    };
    let mut report = ErrorReport::of(&error);
    if let Some(flags) = flags {
        report.message = with_flags(&report.message, flags);
    }
    if error.chain().any(|cause| cause.is::<ConfigError>()) {
        // A configuration error lists one problem per line, so we must keep its newlines.
        line(&format!("mcomp: {}", report.message));
    } else {
        message(&report.message);
    }
    if json {
        json_error(report.outcome(), report.kind, &report.message);
    }
    if let Some(hint) = config.and_then(|config| hint::about(&error, config)) {
        line(&hint);
    }
    report.exit
}

/// Prints what clap returned instead of parsed arguments, which is the help text, the version or a
/// usage error, and returns the exit code.
pub(crate) fn usage(error: &clap::Error, json: bool) -> Exit {
    let text = error.render().to_string();
    let message = match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            let printed = output::Stdout::lock().write_all(text.as_bytes());
            return finish_with(
                false,
                None,
                None,
                printed.map(|()| Exit::DONE).map_err(Into::into),
            );
        }
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            line(text.trim_end());
            let usage = text
                .lines()
                .find_map(|line| line.strip_prefix("Usage: "))
                .unwrap_or("mcomp <COMMAND>");
            format!("a subcommand is missing: {usage}")
        }
        _ => {
            let text = text.trim_start_matches("error: ").trim_end();
            let (error, advice) = text.split_once("\n\n").unwrap_or((text, ""));
            // clap puts missing arguments and possible values on separate lines. Join them into a
            // one-line message.
            let message = error.lines().map(str::trim).collect::<Vec<_>>().join(" ");
            line(format!("mcomp: {message}\n\n{advice}").trim_end());
            message
        }
    };
    if json {
        json_error("fail", "usage", &message);
    }
    Exit::USAGE
}

/// Returns whether `--json` appears among the flags. We scan the raw arguments, so that this works
/// even if clap rejected them.
pub(crate) fn has_json_flag(args: impl Iterator<Item = impl AsRef<OsStr>>) -> bool {
    args.take_while(|arg| arg.as_ref() != "--")
        .any(|arg| arg.as_ref() == "--json")
}

/// Reports that a signal has interrupted an operation whose outcome is unknown. Several nested
/// cleanup functions may call this. Only the first call prints anything, because it comes from the
/// innermost operation and has the most specific message.
pub(crate) fn interruption(json: bool, message: &str) {
    static REPORT: Once = Once::new();
    REPORT.call_once(|| {
        // The leading newline moves past the progress bar, or the `^C` that the terminal echoed.
        line(&format!("\nmcomp: {message}"));
        if json {
            json_error("unknown", "interrupted", message);
        }
    });
}

/// Prints an error as a JSON object. Ignores a closed stdout.
pub(crate) fn json_error(outcome: &str, kind: &str, message: &str) {
    let _ = output::json(&json!({"outcome": outcome, "kind": kind, "error": message}));
}

/// Prints `text` on stderr as a single line prefixed with `mcomp:`.
pub(crate) fn message(text: &str) {
    line(&format!("mcomp: {}", printable::line(text)));
}

/// Prints `text` on stderr, even with `--quiet`, or to the log file if that has replaced stderr.
/// Write errors are ignored.
pub(crate) fn line(text: &str) {
    let text = printable::lines(text);
    let _ = match output::LogFile::current() {
        Some(file) => file.append(format!("{text}\n").as_bytes()),
        None => writeln!(io::stderr(), "{text}"),
    };
}

impl Console for Globals {
    fn note(&self, text: &str) {
        Globals::note(self, text);
    }

    fn warn(&self, text: &str) {
        line(text);
    }

    fn line(&self, text: &str) -> io::Result<()> {
        output::line(text)
    }

    fn json(&self, value: &Value) -> io::Result<()> {
        output::json(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_in_an_error_get_the_flags_once() {
        let found = with_flags(
            "`mcomp up` says: `mcomp ls`, `kill 7`, `mcomp thaw 1 --config b`",
            "--config a",
        );
        assert_eq!(
            found,
            "`mcomp up` says: `mcomp ls --config a`, `kill 7`, `mcomp thaw 1 --config b`"
        );
    }

    #[test]
    fn json_flag_is_found_on_an_invalid_line() {
        assert!(has_json_flag(["read", "--jsn", "--json"].iter()));
        assert!(!has_json_flag(["read", "0"].iter()));
        assert!(!has_json_flag(["write", "0", "--", "--json"].iter()));
    }
}
