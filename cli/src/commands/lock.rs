//! `mcomp lock`: runs a command while holding a cluster-wide lock, and passes it the fencing token
//! in `$MCOMP_FENCE`.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use mcomp_launch::{forward, interrupt};

use crate::exit::Exit;
use crate::flags::LockArgs;
use crate::globals::{Globals, is_job_step};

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
    let session = for_requests.session(&for_requests.cluster()?)?;
    let wait = globals.timeout.unwrap_or(LOCK_TIMEOUT_MAX);
    // If a signal terminates us, close the session so that the servers immediately release the
    // lock, or remove us from its wait queue. If we only borrowed the REPL's session, the REPL
    // closes it.
    let own_session = globals.repl.is_none().then(|| Arc::clone(&session));
    let guard = interrupt::on_termination(move |_| {
        if let Some(session) = own_session {
            let _ = session.abandon();
        }
    })?;
    let lock = session.acquire(&args.name, args.permits, wait)?;
    let fence = lock.fence();
    let (program, rest) = args.command.split_first().expect("a command is required");
    let mut command = Command::new(program);
    command
        .args(rest)
        .env("MCOMP_FENCE", format!("{}:{}", fence.id, fence.number));
    let status = forward::run_until_exit(&mut command);
    let was_confirmed = session.is_confirmed();
    // If unlocking fails, closing the session releases the lock anyway. In a job, both would wait
    // out an outage, even after a signal, so there we try briefly and then let the session expire.
    let config = for_requests.config();
    let must_close = if config.is_ok_and(|config| is_job_step(&config)) {
        lock.revoke(&[]).is_ok()
    } else {
        let _ = lock.unlock();
        true
    };
    // Without a reply, we assume that a session that could have expired has done so.
    let is_lost = session.is_lost() || (!must_close && !was_confirmed);
    drop(guard);
    if must_close {
        globals.close(session)?;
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
