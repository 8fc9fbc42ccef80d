//! Sets up logging to stderr, with one line per event.
//!
//! We deliberately don't forward messages from libraries that use the `log` crate. Unauthenticated
//! peers could make rustls flood the log, and ureq logs request headers.

use std::env;
use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use mcomp_wire::printable;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, reload};

use crate::flags::LogFormat;
use crate::globals::Globals;
use crate::output::LossyStderr;

/// The environment variable that sets a log filter, such as `warn,mcomp_server=debug`.
const VARIABLE: &str = "MCOMP_LOG";

/// A handle for changing the log filter at runtime. It stays unset if a flag or `$MCOMP_LOG` chose
/// the filter, so that mcomp.cfg can't override them.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts logging to stderr, at the level chosen by `-q` and `-v`. `$MCOMP_LOG` overrides that
/// level for the targets that it names, or for all targets if it contains a bare level.
pub(crate) fn start(globals: &Globals) {
    let level = match (globals.quiet, globals.verbose) {
        (true, _) => "error",
        (_, 0) => "warn",
        (_, 1) => "info",
        (_, 2) => "debug",
        _ => "trace",
    };
    let of_variable = env::var(VARIABLE)
        .ok()
        .and_then(|filter| parse(&filter, level));
    let is_default = of_variable.is_none() && !globals.quiet && globals.verbose == 0;
    let (filter, handle) = reload::Layer::new(of_variable.unwrap_or_else(|| from_level(level)));
    if is_default {
        FILTER.get_or_init(|| handle);
    }
    let colours = io::stderr().is_terminal() && env::var_os("NO_COLOR").is_none();
    let log = tracing_subscriber::fmt::layer()
        .with_writer(|| LossyStderr)
        .with_ansi(colours);
    // By default, tracing reports a failed write with `eprintln!`. That panics if stderr itself is
    // failing, for example because the log's disk is full.
    let log = log.log_internal_errors(false);
    match globals.log_format {
        LogFormat::Text => Registry::default()
            .with(filter)
            .with(log.fmt_fields(PrintableFields))
            .init(),
        LogFormat::Json => Registry::default()
            .with(filter)
            .with(log.json().with_writer(|| PrintableJson))
            .init(),
    }
}

/// Applies the log level from mcomp.cfg. Does nothing if a flag or `$MCOMP_LOG` has already chosen
/// a level.
pub(crate) fn set_level(level: &str) {
    if let Some(filter) = FILTER.get() {
        filter
            .reload(from_level(level))
            .expect("the subscriber lives as long as the process");
    }
}

/// Parses the value of `$MCOMP_LOG`. Returns `None` if it is empty or invalid.
///
/// Targets that the filter doesn't name get the default `level`. That matters because a misspelled
/// level parses as a target name, and would otherwise turn off all other logging.
fn parse(filter: &str, level: &str) -> Option<Targets> {
    // Drop empty entries, which `Targets` would interpret as the level `error`.
    let parts: Vec<&str> = filter
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .collect();
    if parts.is_empty() {
        return None;
    }
    // The last bare level wins, so one in the user's filter overrides the default.
    format!("{level},{}", parts.join(",")).parse().ok()
}

fn from_level(level: &str) -> Targets {
    Targets::new().with_default(
        level
            .parse::<tracing::Level>()
            .expect("the name of a level"),
    )
}

/// Formats a log event's message and fields as one line, with control characters escaped. The
/// colour codes of the timestamp and level are added elsewhere, and aren't affected.
struct PrintableFields;

impl<'w> FormatFields<'w> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable::line(&text))
    }
}

/// A stderr writer for JSON log events that escapes characters that are unsafe for a terminal. Each
/// write must be one complete event.
struct PrintableJson;

impl Write for PrintableJson {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        LossyStderr.write_all(printable::json(&String::from_utf8_lossy(event)).as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn only_an_explicit_level_hides_warnings() {
        let shows = |filter, level| {
            parse(filter, "warn")
                .unwrap()
                .would_enable("mcomp_server::accept", &level)
        };
        assert!(shows("warning", Level::WARN) && shows("mcomp_net=trace", Level::WARN));
        assert!(shows("debug,", Level::DEBUG) && shows("error, mcomp_server=info", Level::INFO));
        assert!(!shows("error", Level::WARN) && !shows("mcomp_server=off", Level::ERROR));
        assert!(
            [parse("", "warn"), parse(" ,", "warn"), parse("a=b", "warn")]
                .iter()
                .all(Option::is_none)
        );
    }
}
