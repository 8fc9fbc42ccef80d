//! The `mcomp` command. It is built as a library so that both `main.rs` and the Python package can
//! run it.
//!
//! This crate parses the arguments, calls the crate that does the actual work, and prints the
//! result. `flags` defines the syntax, and `execute` below dispatches to the subcommand. Most
//! subcommands are a module in `commands`; the larger ones have a top-level module:
//!
//! - `repl` is the interactive prompt for people, and `shell` is a JSON-lines interface for
//!   programs.
//! - `doctor`, `bench` and `demo` diagnose, measure and demonstrate a cluster.
//!
//! All subcommands follow the same conventions:
//!
//! - Data goes to stdout, and messages go to stderr. With `--json`, an error is also printed to
//!   stdout as one JSON object.
//! - Exit codes are stable; see `exit.rs`. A panic is reported as a bug, with exit code 70.
//! - Ctrl-C and SIGTERM end every wait; see [`mcomp_launch::interrupt`].
//! - If the reader closes stdout, the command exits without an error.
//! - Text that others can choose, such as an allocation's name, is escaped before it is printed, so
//!   that it cannot inject terminal control sequences. Only explicitly raw output is exempt.

use mcomp_features as _;

mod bench;
mod commands;
mod demo;
mod doctor;
mod exit;
mod exposed;
mod flags;
mod globals;
mod hint;
mod operations;
mod output;
mod position;
mod repl;
mod report;
mod secret_file;
mod shell;

use std::any::Any;
use std::env;
use std::ffi::OsString;
use std::panic::{self, PanicHookInfo};
use std::process::ExitCode;
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches};
use mcomp_launch::arguments;
use mcomp_launch::up::ControlRequest;
use signal_hook::consts::SIGXFSZ;

use crate::exit::Exit;
use crate::flags::{Cli, Command};
use crate::globals::Globals;

/// Runs the `mcomp` command. The first element of `arguments` must be the program's path, because
/// commands such as `mcomp up` use it to start child processes.
pub fn run(arguments: Vec<OsString>) -> ExitCode {
    ExitCode::from(exit_code_of(arguments))
}

/// Like [`run`], but returns the exit code as a number.
pub fn exit_code_of(arguments: Vec<OsString>) -> u8 {
    arguments::set(arguments);
    panic::set_hook(Box::new(report_bug));
    ignore_file_size_signal();
    mcomp_process::fit_malloc_arenas();
    let exit = panic::catch_unwind(parse_and_run).unwrap_or_else(|panic| {
        // The panic hook has already printed the message on stderr. We can't know how far the
        // command got, so the JSON outcome is "unknown".
        if report::has_json_flag(arguments::flags()) {
            report::json_error(
                "unknown",
                "bug",
                &format!("a bug in mcomp: {}", panic_message(&*panic)),
            );
        }
        Exit::BUG
    });
    exit.code()
}

/// Catches SIGXFSZ, which would otherwise kill the process when a write exceeds the file size limit
/// (`ulimit -f`). The write then fails with an error that we can report.
fn ignore_file_size_signal() {
    // We only need a handler to exist, so nothing reads the flag. If registration fails, the signal
    // kills us as usual and we merely lose the error message.
    let _ = signal_hook::flag::register(SIGXFSZ, Arc::default());
}

fn parse_and_run() -> Exit {
    let Cli { global, command } = match parse() {
        Ok(cli) => cli,
        Err(error) => return report::usage(&error, report::has_json_flag(arguments::flags())),
    };
    let globals = Globals::from(global);
    output::logging::start(&globals);
    if !globals.seeds.is_empty() && !command.is_client() {
        let text = "--seed is for clients, and this command needs mcomp.cfg or no cluster: remove \
                    the flag";
        return report::finish(&globals, Err(exit::CliError::usage(text).into()));
    }
    // Nearly every command needs threads, and would otherwise fail with a misleading message.
    if !matches!(command, Command::Completion(_) | Command::Man(_))
        && let Err(error) = mcomp_process::thread::check_permitted()
    {
        let error = exit::CliError::new(Exit::NOT_PERMITTED, "denied", error.to_string());
        return report::finish(&globals, Err(error.into()));
    }
    let guard = commands::interrupted::guard(&globals, &command);
    let result = execute(&globals, command);
    drop(guard);
    report::finish(&globals, result)
}

/// Parses the command line. An empty `$MCOMP_FENCE` is treated as unset, just like the environment
/// variables that override mcomp.cfg.
fn parse() -> Result<Cli, clap::Error> {
    let is_empty = env::var_os("MCOMP_FENCE").is_some_and(|fence| fence.is_empty());
    let parser = if is_empty {
        Cli::without_fence_variable()
    } else {
        Cli::command()
    };
    let parser = parser.mut_subcommand("shell", shell::with_operations);
    parser
        .try_get_matches_from(arguments::all())
        .and_then(|matches| Cli::from_arg_matches(&matches))
}

fn execute(globals: &Globals, command: Command) -> anyhow::Result<Exit> {
    let globals = &globals.for_command(&command)?;
    let may_use_backup = matches!(
        command,
        Command::Snapshot(_) | Command::Restore(_) | Command::Doctor
    );
    if may_use_backup {
        // Use the same object store credentials as this machine's systemd units. We ignore an
        // invalid configuration here, because a subcommand that needs it will report the error.
        mcomp_snapshot::use_variables_of_units(globals.config().ok().as_ref());
    }
    match command {
        Command::Up(args) => commands::up::run(globals, &args),
        Command::Demo(args) => demo::run(globals, &args),
        Command::Scratch(args) => commands::scratch::run(globals, *args),
        Command::Server(args) => commands::server::run(globals, &args),
        Command::Snapshotter(args) => commands::snapshotter::run(globals, &args),
        Command::Gateway(args) => commands::gateway::run(globals, &args),
        Command::Read(args) => commands::read::run(globals, &args),
        Command::Write(args) => commands::write::run(globals, args),
        Command::Fill(args) => commands::modify::fill(globals, &args),
        Command::Copy(args) => commands::modify::copy(globals, &args),
        Command::Compare(args) => commands::compare::run(globals, &args),
        Command::Cas(args) => commands::modify::cas(globals, &args),
        Command::Add(args) => commands::modify::add(globals, &args),
        Command::Swap(args) => commands::modify::swap(globals, &args),
        Command::Watch(args) => commands::watch::run(globals, &args),
        Command::Alloc(args) => commands::allocations::alloc(globals, args),
        Command::Free(args) => commands::allocations::free(globals, &args),
        Command::Realloc(args) => commands::allocations::realloc(globals, &args),
        Command::Ls(args) => commands::allocations::ls(globals, &args),
        Command::Stat(args) => commands::allocations::stat(globals, &args),
        Command::Gc(args) => commands::allocations::gc(globals, &args),
        Command::Member(args) => commands::member::run(globals, &args),
        Command::Lease(args) => commands::lease::run(globals, args),
        Command::Session(args) => commands::session::run(globals, &args),
        Command::Map(args) => commands::map::run(globals, &args),
        Command::Pager(args) => commands::pager::run(globals, &args),
        Command::Lock(args) => commands::lock::run(globals, &args),
        Command::Run(args) => commands::run::run(globals, &args),
        Command::Snapshot(args) => commands::snapshot::run(globals, &args),
        Command::Restore(args) => commands::restore::run(globals, &args),
        Command::Status => commands::status::run(globals),
        Command::Health => commands::health::run(globals),
        Command::Top => commands::top::run(globals),
        Command::OkToStop(args) => commands::health::ok_to_stop(globals, &args),
        Command::Kill(args) => commands::up::control(globals, ControlRequest::Kill, &args),
        Command::Freeze(args) => commands::up::control(globals, ControlRequest::Freeze, &args),
        Command::Thaw(args) => commands::up::control(globals, ControlRequest::Thaw, &args),
        Command::Start(args) => commands::up::control(globals, ControlRequest::Start, &args),
        Command::Bench(args) => bench::run(globals, &args),
        Command::Doctor => doctor::run(globals),
        Command::Config(args) => commands::config::run(globals, &args),
        Command::Secret(args) => commands::secret::run(globals, &args),
        Command::Init(args) => commands::init::run(globals, &args),
        Command::Join(args) => commands::join::run(globals, &args),
        Command::Bundle(args) => commands::bundle::run(globals, &args),
        Command::Man(args) => commands::man::run(globals, &args),
        Command::Repl => repl::run(globals, execute),
        Command::Shell => shell::run(globals),
        Command::Completion(args) => commands::completion::run(&args),
        Command::Purge(args) => commands::purge::run(globals, &args),
    }
}

fn report_bug(info: &PanicHookInfo<'_>) {
    // A damaged metadata file can make the database library panic. The server catches that panic
    // and reports the damage itself, so it is not a bug.
    if mcomp_server::is_reading_damage() {
        return;
    }
    let location = info
        .location()
        .map(|location| format!(" at {location}"))
        .unwrap_or_default();
    let text = panic_message(info.payload()).replace('\n', " ");
    report::message(&format!(
        "a bug in mcomp{location}: {text}; please report it, with the steps that led to it"
    ));
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let literal = payload.downcast_ref::<&str>().copied();
    literal
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_keep_their_message() {
        assert_eq!(panic_message(&"literal"), "literal");
        assert_eq!(panic_message(&"formatted".to_owned()), "formatted");
        assert_eq!(panic_message(&5), "no message");
    }
}
