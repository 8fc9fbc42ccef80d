//! Sessions of commands. A command has one of its own, unless it is a line of the REPL.
//!
//! The servers see the REPL as one program. The allocations of all its lines have one owner, and
//! become orphans only if the REPL dies.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use mcomp_client::{Error, RenewedSession, Session};

/// Time limit for closing a session before the process exits.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Session of a command.
#[derive(Debug)]
pub(crate) enum CommandSession {
    /// A session of its own, which ends with the command.
    Own(Session),
    /// The session of the REPL, which continues.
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

/// Closes the session of the REPL before the process exits, within [`CLOSE_TIMEOUT`].
pub(crate) fn close_before_exit(session: Arc<RenewedSession>) {
    run_before_exit(move || drop(session.close()));
}

/// Runs `close`, which tells the servers that a session ends, and waits for it for
/// [`CLOSE_TIMEOUT`]. Without the message the session expires.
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
