//! `mcomp lock`: runs a command while holding a lock.

use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::exit::{CliError, Exit};
use crate::flags::LockArgs;
use crate::globals::Globals;
use crate::output::SignalCleanup;
use crate::repl_session::{CommandSession, run_before_exit};
use crate::up::wait_for_exit;

/// Time limit for the lock without `--timeout`; the servers accept at most a day.
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// Minimum time for the servers to reply. With a shorter `--timeout`, they can still say that the
/// lock is held.
const REPLY_TIMEOUT_MIN: Duration = Duration::from_secs(1);

pub(crate) fn run(globals: &Globals, args: &LockArgs) -> anyhow::Result<Exit> {
    let timeout = globals
        .timeout
        .map(|timeout| timeout.max(REPLY_TIMEOUT_MIN));
    let seed_config = if timeout == globals.timeout {
        globals.seed_config.clone()
    } else {
        None
    };
    let for_requests = Globals {
        timeout,
        seed_config,
        ..globals.clone()
    }
    .with_seeds()?;
    let session = Arc::new(for_requests.session(&for_requests.cluster()?)?);
    let wait = globals.timeout.unwrap_or(LOCK_TIMEOUT_MAX);
    let waiting = Arc::downgrade(&session);
    // A signal during the wait ends the session, so that the servers remove it from the queue of
    // the lock at once. The REPL closes its own session.
    let abandon = move || {
        let waiting = waiting.clone();
        run_before_exit(move || {
            if let Some(session) = waiting.upgrade() {
                let _ = session.abandon();
            }
        });
    };
    let signals = match *session {
        CommandSession::Own(_) => Some(SignalCleanup::new(abandon)?),
        CommandSession::Repl(_) => None,
    };
    let lock = session.acquire(&args.name, args.permits, wait)?;
    drop(signals);
    let fence = lock.fence();
    let (program, rest) = args.command.split_first().expect("a command is required");
    let mut command = Command::new(program);
    command
        .args(rest)
        .env("MCOMP_FENCE", format!("{}:{}", fence.id, fence.number));
    let status = run_to_end(&mut command);
    // If the request fails, the lock is released when the session ends. `is_lost` tells whether it
    // was lost before.
    let _ = lock.unlock();
    let is_lost = session.is_lost();
    if let Some(session) = Arc::into_inner(session) {
        session.close()?;
    }
    let status = status?;
    if is_lost {
        globals.note(format_args!(
            "the lock {:?} was lost while the command ran: another holder may have run at the \
             same time",
            args.name
        ));
        // A successful command may have been disturbed by the other holder, so scripts must not
        // see 0.
        if status.success() {
            return Ok(Exit::TRY_AGAIN);
        }
    }
    Ok(Exit::of_command(status))
}

/// Runs a command and waits for its end. Signals do not end this process before: the command gets
/// them, and holds the lock until it has cleaned up.
fn run_to_end(command: &mut Command) -> Result<ExitStatus, CliError> {
    let signals = Signals::new([SIGHUP, SIGINT, SIGQUIT, SIGTERM]);
    let mut signals = signals.map_err(|error| CliError::io("listen for signals", &error))?;
    let mut child = command
        .spawn()
        .map_err(|error| CliError::cannot_run(command.get_program(), &error))?;
    let pid = Pid::from_child(&child);
    let handle = signals.handle();
    let forward = std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            for signal in signals.forever() {
                // A terminal sends SIGINT and SIGQUIT to both processes.
                let signal = match signal {
                    SIGTERM => Signal::TERM,
                    SIGHUP => Signal::HUP,
                    _ => continue,
                };
                let _ = kill_process(pid, signal);
            }
        });
    let exited = wait_for_exit(pid);
    // The thread must stop before `wait` frees the process id for another process.
    handle.close();
    if let Ok(thread) = forward {
        let _ = thread.join();
    }
    exited
        .and_then(|()| child.wait())
        .map_err(|error| CliError::io("wait for the command", &error))
}
