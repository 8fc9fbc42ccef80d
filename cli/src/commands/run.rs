//! `mcomp run`: runs an unmodified program so that its shared memory, and optionally its heap, live
//! in the cluster.
//!
//! We first check that a library can be preloaded into the program. Then we start the *keeper* (the
//! `keeper` crate), a helper process that holds the program's allocations, and run the program with
//! the `preload` crate's library. When it exits, we wait until its last stores have reached the
//! servers, and exit with the same status.

mod keeper;
mod library;
mod program;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

use mcomp_client::{UserfaultLevel, available_userfault};
use mcomp_config::format_size;
use mcomp_keeper::{Channel, KeeperError, Report, Request, Settings};
use mcomp_launch::{forward, interrupt};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::exit::{CliError, Exit};
use crate::flags::{HeapFork, RunArgs};
use crate::globals::Globals;

const PRELOAD_VARIABLE: &str = "LD_PRELOAD";
const USERFAULT_REMEDY: &str = "run `sudo setfacl -m u:$USER:rw /dev/userfaultfd`";
/// Environment variables that stop Open MPI 4 and 5 from using process_vm_writev(2), which our
/// `LD_PRELOAD` library blocks. Open MPI doesn't test whether that call works before relying on it.
const OPEN_MPI_DEFAULTS: [(&str, &str); 2] = [
    ("OMPI_MCA_btl_vader_single_copy_mechanism", "emulated"),
    ("OMPI_MCA_smsc", "^cma"),
];

pub(crate) fn run(globals: &Globals, args: &RunArgs) -> anyhow::Result<Exit> {
    if let Some(name) = &args.keeper {
        return Ok(keeper::serve(globals, args, name));
    }
    let (program, arguments) = args.command.split_first().expect("a program is required");
    if std::env::var_os(Settings::VARIABLE).is_some_and(|settings| !settings.is_empty()) {
        let message =
            "this process already runs under `mcomp run`: pass all flags to the outer command";
        return Err(CliError::usage(message).into());
    }
    let library = library::find()?;
    program::check(program)?;
    check_userfault(globals, args)?;
    let settings = Settings {
        keeper: format!("mcomp.run.{}", uuid::Uuid::new_v4().simple()),
        has_heap: args.heap.is_some(),
        copies_heap: args.heap_fork == HeapFork::Copy,
        is_verbose: globals.verbose > 0,
        patterns: args.share.clone(),
    };
    let started = keeper::start(args, &settings.keeper)?;
    if started != Exit::DONE {
        return Ok(started);
    }
    // The keeper process keeps running for as long as this connection is open.
    let channel = Channel::connect(&settings.keeper).map_err(unavailable)?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env(PRELOAD_VARIABLE, preloaded(library.into()))
        .env(Settings::VARIABLE, settings.to_string());
    for (name, value) in OPEN_MPI_DEFAULTS {
        if std::env::var_os(name).is_none() {
            command.env(name, value);
        }
    }
    let status = forward::run_until_exit(&mut command);
    let report = channel
        .call::<Report>(&Request::Finish)
        .map_err(|error| unavailable(error.during("confirm the last stores")));
    let status = status?;
    match report {
        Ok(report) if settings.is_verbose => print(globals, args, &report),
        Ok(report) if report.shared.is_empty() && !args.share.is_empty() => {
            globals.note_on_terminal(
                "mcomp run: the program opened no object that matches --share: -v lists the names \
                 that it used",
            );
        }
        Ok(_) => {}
        Err(error) if status.success() => return Err(error.into()),
        Err(error) => globals.note(format_args!("mcomp run: {error}")),
    }
    Ok(exit_like(status))
}

/// Builds the error for a problem that we detect before starting the program.
fn setup_error(message: impl Into<String>) -> CliError {
    CliError::new(Exit::CONFIG, "config", message)
}

fn unavailable(error: KeeperError) -> CliError {
    CliError::new(Exit::UNAVAILABLE, "unavailable", error.to_string())
}

/// Checks whether userfaultfd can handle page faults inside system calls, which otherwise fail with
/// EFAULT.
///
/// `--heap` requires that, because programs read files into their heap all the time. Few programs
/// pass shared memory to system calls, so without `--heap` we only warn.
fn check_userfault(globals: &Globals, args: &RunArgs) -> Result<(), CliError> {
    match available_userfault().map_err(|error| setup_error(error.to_string()))? {
        UserfaultLevel::Full => Ok(()),
        _ if args.heap.is_some() => Err(setup_error(format!(
            "--heap needs userfaultfd to cover system calls too: {USERFAULT_REMEDY}"
        ))),
        _ => {
            globals.note_on_terminal(format_args!(
                "mcomp run: system calls on shared memory may fail with EFAULT: {USERFAULT_REMEDY}"
            ));
            Ok(())
        }
    }
}

/// Builds the new value of `$LD_PRELOAD`. Our library goes before any existing entries, so that it
/// intercepts every call.
fn preloaded(mut libraries: OsString) -> OsString {
    if let Some(others) = std::env::var_os(PRELOAD_VARIABLE).filter(|others| !others.is_empty()) {
        libraries.extend([":".into(), others]);
    }
    libraries
}

/// Exits the same way as the program did. If it was killed by a signal, we raise that signal on
/// ourselves, because a shell only breaks out of a loop if its command really died of the signal.
fn exit_like(status: ExitStatus) -> Exit {
    // Don't dump core. The program has already written its own core file, which is the interesting
    // one.
    let no_core_dump = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    if let Some(signal) = status.signal()
        && setrlimit(Resource::Core, no_core_dump).is_ok()
    {
        interrupt::die_of(signal);
    }
    Exit::of_command(status)
}

fn print(globals: &Globals, args: &RunArgs, report: &Report) {
    if globals.json {
        // Even the JSON report goes to stderr, because stdout belongs to the program.
        return globals.note(serde_json::json!(report));
    }
    for (name, size) in &report.shared {
        globals.note(format_args!("shared: {name} ({})", format_size(*size)));
    }
    for name in &report.local {
        globals.note(format_args!("local: {name}"));
    }
    if let Some(size) = args.heap {
        globals.note(format_args!(
            "heap: at most {} of {}",
            format_size(report.heap_peak_bytes),
            format_size(size)
        ));
    }
    globals.note(format_args!(
        "moved: {} fetched, {} sent",
        format_size(report.fetched_bytes),
        format_size(report.sent_bytes)
    ));
}
