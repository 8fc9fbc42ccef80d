//! `mcomp run`: runs an unmodified program with memory of the cluster.
//!
//! It checks the program, starts the keeper (crate `keeper`), and runs the program with the
//! preloaded library (crate `preload`). It then waits until the servers have the stores, and ends
//! as the program has.

mod keeper;
mod library;
mod program;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::sync::Arc;

use mcomp_client::{UserfaultLevel, available_userfault};
use mcomp_config::format_size;
use mcomp_keeper::{Channel, KeeperError, Report, Request, Settings};
use parking_lot::Mutex;
use rustix::process::{Pid, Resource, Rlimit, setrlimit};
use signal_hook::low_level::emulate_default_handler;

use crate::exit::{CliError, Exit};
use crate::flags::{HeapFork, RunArgs};
use crate::forward;
use crate::globals::Globals;
use crate::up::wait_for_exit;

const PRELOAD_VARIABLE: &str = "LD_PRELOAD";
const USERFAULT_REMEDY: &str = "run `sudo setfacl -m u:$USER:rw /dev/userfaultfd`";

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
    // The keeper stays while this is open.
    let channel = Channel::connect(&settings.keeper).map_err(unavailable)?;
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env(PRELOAD_VARIABLE, preloaded(library.into()))
        .env(Settings::VARIABLE, settings.to_string());
    let status = run_to_end(&mut command);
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
    Ok(end_like(status))
}

/// A failure that this command finds before the program starts.
fn setup_error(message: impl Into<String>) -> CliError {
    CliError::new(Exit::CONFIG, "config", message)
}

fn unavailable(error: KeeperError) -> CliError {
    CliError::new(Exit::UNAVAILABLE, "unavailable", error.to_string())
}

/// Programs read files into their heap all the time. Few do that with shared memory, and they get
/// an error.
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

/// The library comes first, so that it sees each call.
fn preloaded(mut libraries: OsString) -> OsString {
    if let Some(others) = std::env::var_os(PRELOAD_VARIABLE).filter(|others| !others.is_empty()) {
        libraries.extend([":".into(), others]);
    }
    libraries
}

/// The program gets the signals of this process while it runs. Afterwards they end this process,
/// which may wait for a server.
fn run_to_end(command: &mut Command) -> Result<ExitStatus, CliError> {
    let running = Arc::new(Mutex::new(None));
    let mut starting = running.lock();
    let receiver = Arc::clone(&running);
    let pass = move |caught: forward::Caught| match *receiver.lock() {
        Some(child) => caught.pass_to(child),
        None => drop(emulate_default_handler(caught.signal)),
    };
    forward::catch(pass).map_err(|error| CliError::io("listen for signals", &error))?;
    // With SIGCHLD ignored, the kernel would discard the exit code.
    let _ = signal_hook::flag::register(signal_hook::consts::SIGCHLD, Arc::default());
    let mut child = command
        .spawn()
        .map_err(|error| CliError::cannot_run(command.get_program(), &error))?;
    *starting = Some(Pid::from_child(&child));
    drop(starting);
    let exited = wait_for_exit(Pid::from_child(&child));
    *running.lock() = None;
    exited
        .and_then(|()| child.wait())
        .map_err(|error| CliError::io("wait for the program", &error))
}

/// A shell ends a loop only if its command has died of the signal.
fn end_like(status: ExitStatus) -> Exit {
    // The program has written its own core file.
    let no_core_dump = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    if let Some(signal) = status.signal()
        && setrlimit(Resource::Core, no_core_dump).is_ok()
    {
        // It fails for a signal without a name, which the exit code tells then.
        let _ = emulate_default_handler(signal);
    }
    Exit::of_command(status)
}

fn print(globals: &Globals, args: &RunArgs, report: &Report) {
    if globals.json {
        // The standard output belongs to the program.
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
