//! Log events on stderr, one on each line.

use std::io::{self, IsTerminal};
use std::sync::OnceLock;

use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::flags::LogFormat;
use crate::globals::Globals;
use crate::output::LossyStderr;

/// Variable with a filter in the syntax of `RUST_LOG`.
const VARIABLE: &str = "MCOMP_LOG";

/// The filter, unless a flag or the variable has chosen it.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Starts logging to stderr. `$MCOMP_LOG` overrides `-q` and `-v`.
pub(crate) fn start(globals: &Globals) {
    let level = match (globals.quiet, globals.verbose) {
        (true, _) => "error",
        (_, 0) => "warn",
        (_, 1) => "info",
        (_, 2) => "debug",
        _ => "trace",
    };
    let of_variable = EnvFilter::try_from_env(VARIABLE).ok();
    let is_default = of_variable.is_none() && !globals.quiet && globals.verbose == 0;
    let (filter, handle) = reload::Layer::new(without_libraries(of_variable.unwrap_or_else(|| EnvFilter::new(level))));
    if is_default {
        FILTER.get_or_init(|| handle);
    }
    let colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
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
        filter.reload(without_libraries(EnvFilter::new(level))).expect("the subscriber lives as long as the process");
    }
}

/// Strangers can make rustls log as often as they like, and ureq logs signed URLs.
fn without_libraries(filter: EnvFilter) -> EnvFilter {
    let directives = ["rustls=off", "ureq=off"].map(|directive| directive.parse().expect("a valid directive"));
    directives.into_iter().fold(filter, EnvFilter::add_directive)
}
