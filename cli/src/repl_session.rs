//! The session that a command uses for allocations, leases and locks.
//!
//! A session registers a program with the cluster, and expires if the program stops sending
//! heartbeats. A standalone command opens its own session. In the REPL, the lines share one session
//! (unless their flags change the connection settings), so the servers see a single program. Their
//! allocations then have the same owner, and are orphaned only if that session is lost, for example
//! because the REPL was killed.

use std::ops::Deref;
use std::sync::Arc;

use mcomp_client::{Error, Session};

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
