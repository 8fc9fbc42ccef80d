//! Log events on stderr, one on each line.
//!
//! Leaves out the messages of libraries that use the crate `log`. Strangers can make rustls log as often as they like, and
//! ureq logs signed URLs.

use std::env;
use std::io::{self, IsTerminal};
use std::sync::OnceLock;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, reload};

use crate::flags::LogFormat;
use crate::globals::Globals;
use crate::output::LossyStderr;

/// Variable with a filter such as `warn,mcomp_server=debug`.
const VARIABLE: &str = "MCOMP_LOG";

/// The filter, unless a flag or the variable has chosen it.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Starts logging to stderr. `$MCOMP_LOG` overrides `-q` and `-v`.
pub(crate) fn start(globals: &Globals) {
    let level = match (globals.quiet, globals.verbose) {
        (true, _) => "error",
        (_, 0) => "warn",
        (_, 1) => "info",
        (_, 2) => "debug",
        _ => "trace",
    };
    let of_variable = env::var(VARIABLE).ok().and_then(|filter| parse(&filter));
    let is_default = of_variable.is_none() && !globals.quiet && globals.verbose == 0;
    let (filter, handle) = reload::Layer::new(of_variable.unwrap_or_else(|| from_level(level)));
    if is_default {
        FILTER.get_or_init(|| handle);
    }
    let colours = io::stderr().is_terminal() && env::var_os("NO_COLOR").is_none();
    let log = tracing_subscriber::fmt::layer().with_writer(|| LossyStderr).with_ansi(colours);
    // By default, tracing prints failed writes with eprintln, which panics, for example if the disk of the log is full.
    let log = log.log_internal_errors(false);
    match globals.log_format {
        LogFormat::Text => Registry::default().with(filter).with(log).init(),
        LogFormat::Json => Registry::default().with(filter).with(log.json()).init(),
    }
}

/// Sets the level of mcomp.cfg. Flags and the variable have precedence.
pub(crate) fn set_level(level: &str) {
    if let Some(filter) = FILTER.get() {
        filter.reload(from_level(level)).expect("the subscriber lives as long as the process");
    }
}

/// `Targets` would take an empty part for the level `error`.
fn parse(filter: &str) -> Option<Targets> {
    let parts: Vec<&str> = filter.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    parts.join(",").parse().ok()
}

fn from_level(level: &str) -> Targets {
    Targets::new().with_default(level.parse::<tracing::Level>().expect("the name of a level"))
}
