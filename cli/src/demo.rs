//! `mcomp demo`: runs a small job on a temporary cluster, through a killed worker, a killed server
//! and a resume from a snapshot.
//!
//! - Each step uses real processes and a real file, and checks its own result. The first wrong
//!   result ends the demo with an error.
//! - The demo cleans up after itself, even after an error, a panic, SIGINT, SIGTERM or SIGHUP. Its
//!   two clusters are scratch clusters, so not even SIGKILL leaves their memory behind. It does
//!   leave the snapshot file and a link to it in /dev/shm, which the same user's next scratch
//!   cluster or demo removes.
//! - Other clusters are unaffected. The demo uses fresh names, ports and folders, and ignores
//!   mcomp.cfg and the `MCOMP_*` environment variables.

mod child;
mod input;
mod job;
mod programs;
mod report;
mod steps;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mcomp_launch::interrupt::{self, Caught, Response};
use mcomp_launch::up::{exit_with_parent, signal_name, stop_signals};

use crate::exit::{CliError, Exit};
use crate::flags::DemoArgs;
use crate::globals::Globals;
use report::DemoReport;
use steps::DemoSteps;

/// After a stop signal, how long the current demo step has to finish, so that we can clean up. When
/// this expires, the process is terminated.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the demo or, with `--worker` or `--program`, one of its child processes.
pub(crate) fn run(globals: &Globals, args: &DemoArgs) -> anyhow::Result<Exit> {
    if let Some(parent) = args.parent.die_with {
        exit_with_parent(parent, rustix::process::Signal::TERM)?;
    }
    if args.worker {
        return job::run_worker(&globals.config()?, !args.no_keys);
    }
    if let Some(program) = args.program {
        return programs::run_one(&globals.config()?, program.into());
    }
    let stop_signal = Arc::new(OnceLock::new());
    let first_signal = Arc::clone(&stop_signal);
    let record = move |Caught { signal, .. }| {
        first_signal.get_or_init(|| signal);
        Response::Deferred(STEP_TIMEOUT)
    };
    let guard = interrupt::catch(&stop_signals(), record)
        .map_err(|error| CliError::io("listen for signals", &error))?;
    let mut report = DemoReport::new(globals.json);
    let result = DemoSteps::new(args, &stop_signal).and_then(|steps| steps.run(&mut report));
    drop(guard);
    let result = result.and_then(|()| report.finish());
    match (result, stop_signal.get().copied()) {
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
