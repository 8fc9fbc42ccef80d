//! The session that a command uses for allocations, leases and locks.
//!
//! A session registers a program with the cluster, and expires if the program stops sending
//! heartbeats. A standalone command opens its own session. In the REPL, the lines share one session
//! (unless their flags change the connection settings), so the servers see a single program. Their
//! allocations then have the same owner, and are orphaned only if that session is lost, for example
//! because the REPL was killed.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use mcomp_client::{Error, RenewedSession, Session};

/// How long we wait for a session to close when the process is about to exit.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The session that a command uses, which is either its own or borrowed from the REPL.
#[derive(Debug)]
pub(crate) enum CommandSession {
    /// A session opened for this command alone.
    Own(Session),
    /// The REPL's session, which outlives the command.
    Repl(Arc<Session>),
}

impl CommandSession {
    /// Closes the session, unless it belongs to the REPL.
    pub(crate) fn close(self) -> Result<(), Error> {
        match self {
            CommandSession::Own(session) => session.close(),
            CommandSession::Repl(_) => Ok(()),
        }
    }
}

impl Deref for CommandSession {
    type Target = Session;

    fn deref(&self) -> &Session {
        match self {
            CommandSession::Own(session) => session,
            CommandSession::Repl(session) => session,
        }
    }
}

/// Closes the REPL's session just before the process exits, waiting at most [`CLOSE_TIMEOUT`].
pub(crate) fn close_before_exit(session: Arc<RenewedSession>) {
    run_before_exit(move || drop(session.close()));
}

/// Runs `close`, which tells the servers that a session is over, and waits at most
/// [`CLOSE_TIMEOUT`] for it. It runs on a separate thread, so that an unreachable server cannot
/// delay our exit. If the message doesn't get through, the session simply expires.
pub(crate) fn run_before_exit(close: impl FnOnce() + Send + 'static) {
    let (done, closed) = channel();
    let work = move || {
        close();
        let _ = done.send(());
    };
    let thread = std::thread::Builder::new()
        .name("close-session".into())
        .spawn(work);
    if thread.is_ok() {
        let _ = closed.recv_timeout(CLOSE_TIMEOUT);
    }
}
