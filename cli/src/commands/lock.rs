//! `mcomp lock`: runs a command while holding a cluster-wide lock, and passes it the fencing token
//! in `$MCOMP_FENCE`.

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

/// How long we wait for the lock if `--timeout` isn't given. One day is the most that the servers
/// accept.
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// The shortest timeout that we use for individual requests. Even with a shorter `--timeout`, the
/// servers need time to reply that the lock is taken.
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
    // If a signal arrives while we wait for the lock, close the session so that the servers remove
    // us from the lock's queue right away. Inside the REPL this isn't needed, because the REPL
    // closes its own session.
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
    let status = run_until_exit(&mut command);
    // If unlocking fails, closing the session releases the lock anyway. `is_lost` tells us whether
    // we had already lost it while the command ran.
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
        // Another lock holder may have interfered with the command, so we must not report success
        // even if the command did.
        if status.success() {
            return Ok(Exit::TRY_AGAIN);
        }
    }
    Ok(Exit::of_command(status))
}

/// Runs a command and waits for it to exit. In the meantime, signals go to the command instead of
/// terminating this process, so that the lock stays held while the command cleans up.
fn run_until_exit(command: &mut Command) -> Result<ExitStatus, CliError> {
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
                // We don't forward SIGINT and SIGQUIT, because the terminal already sends them to
                // both processes.
                let signal = match signal {
                    SIGTERM => Signal::TERM,
                    SIGHUP => Signal::HUP,
                    _ => continue,
                };
                let _ = kill_process(pid, signal);
            }
        });
    let exited = wait_for_exit(pid);
    // Stop the forwarding thread before `wait` reaps the child. After that, the PID could be reused
    // and we might signal the wrong process.
    handle.close();
    if let Ok(thread) = forward {
        let _ = thread.join();
    }
    exited
        .and_then(|()| child.wait())
        .map_err(|error| CliError::io("wait for the command", &error))
}
