//! `mcomp demo`: shows off the main features on a temporary cluster, in a few seconds.
//!
//! - Each step uses real processes and a real file, and checks its own result. The first wrong
//!   result ends the demo with an error.
//! - The demo cleans up after itself, even after an error, a panic, SIGINT, SIGTERM or SIGHUP.
//!   Other fatal signals, such as SIGKILL, leave segments and a folder behind, and the same user's
//!   next demo removes those.
//! - Other clusters are unaffected. The demo uses a fresh name, ports and folder, and ignores
//!   mcomp.cfg and the `MCOMP_*` environment variables, except for `MCOMP_LOG`.

mod cluster;
mod layout;
mod leftovers;
mod programs;
mod report;
mod scratch;
mod steps;
mod writers;

use std::io::Write;
use std::time::Duration;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::exit::{CliError, Exit};
use crate::flags::DemoArgs;
use crate::globals::Globals;
use crate::interrupt;
use crate::up::{Events, exit_with_parent, signal_name};
use cluster::DemoContext;
use leftovers::RemovedLeftovers;
use report::DemoReport;
use scratch::DemoFolder;
use steps::DemoSteps;

/// After a stop signal, how long the current demo step has to finish, so that we can clean up. When
/// this expires, the process is terminated, and the next run of the demo removes the leftovers.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the demo or, with `--program`, one of the child programs that the demo starts.
pub(crate) fn run(globals: &Globals, args: &DemoArgs) -> anyhow::Result<Exit> {
    if let Some(program) = args.program {
        if let Some(parent) = args.parent.die_with {
            exit_with_parent(parent, rustix::process::Signal::TERM)?;
        }
        return programs::run_one(&globals.config()?, program.into());
    }
    let events = Events::listen_with_timeout(&[SIGINT, SIGTERM, SIGHUP], STEP_TIMEOUT)
        .map_err(|error| CliError::io("listen for signals", &error))?;
    let result = run_steps(globals, &events);
    let signal = events.stop_signal();
    drop(events);
    match (result, signal) {
        (Err(_), Some(signal)) => {
            globals.note(format_args!(
                "mcomp demo: stopped by {}; everything was removed",
                signal_name(signal)
            ));
            interrupt::die_of(signal)
        }
        (result, _) => result.map(|()| Exit::DONE),
    }
}

/// Runs all demo steps, and then removes everything that they created.
fn run_steps(globals: &Globals, events: &Events) -> anyhow::Result<()> {
    print_removed(globals, &leftovers::remove(&std::env::temp_dir()));
    let scratch = DemoFolder::create()?;
    let context = DemoContext::new(&scratch, events)?;
    let mut report = DemoReport::new(globals.json);
    let result = DemoSteps::new(&context).and_then(|steps| steps.run(&mut report));
    if result.is_err() && events.stop_signal().is_none() {
        // Print the child processes' stderr output, which may explain the failure.
        for line in &context.messages() {
            let _ = writeln!(std::io::stderr(), "{line}");
        }
    }
    result?;
    report.finish()
}

fn print_removed(globals: &Globals, removed: &RemovedLeftovers) {
    let RemovedLeftovers { segments, folders } = removed;
    if *segments > 0 {
        globals.note_on_terminal(format_args!(
            "removed {segments} memory segments left by a killed demo"
        ));
    }
    for folder in folders {
        globals.note_on_terminal(format_args!(
            "removed {}, a folder left by a killed demo",
            folder.display()
        ));
    }
}
