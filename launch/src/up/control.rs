//! The control socket, through which commands such as `mcomp kill` talk to a running `mcomp up`.
//! This module defines the requests and replies, and its submodules implement both ends.
//!
//! It is an abstract Unix socket, named after the cluster and the user, that carries one JSON
//! object per line. Anyone on the machine can bind or connect to such a socket, so each end checks
//! the other's user ID with the kernel, and rejects other users. Lines are limited in length and
//! must arrive in time. The main thread, which owns the children, executes the requests one at a
//! time.
//!
//! docs/internals/protocol.md specifies the messages.

mod client;
mod error;
mod line;
mod server;

use std::fmt;
use std::sync::mpsc::SyncSender;

use mcomp_config::Config;
use mcomp_net::own_user;
use serde::{Deserialize, Serialize};

use super::Role;
use crate::Error;

pub use client::{ControlClient, WhichServer};
pub(super) use error::ControlError;
pub(super) use server::ControlServer;

/// A request to the running `mcomp up`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub enum ControlRequest {
    /// Stop a server if it is running, and then start it again.
    Restart {
        /// The server's ID.
        id: u32,
    },
    /// Kill a process with SIGKILL.
    Kill(Role),
    /// Pause a process with SIGSTOP.
    Freeze(Role),
    /// Resume a paused process with SIGCONT.
    Thaw(Role),
    /// Start a dead process again.
    Start(Role),
}

impl ControlRequest {
    /// Returns the child process that the request applies to.
    pub(super) fn role(self) -> Role {
        match self {
            ControlRequest::Restart { id } => Role::Server(id),
            ControlRequest::Kill(role)
            | ControlRequest::Freeze(role)
            | ControlRequest::Thaw(role)
            | ControlRequest::Start(role) => role,
        }
    }
}

/// The reply to a [`ControlRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub(super) enum ControlReply {
    Ok(ControlResult),
    Fail {
        /// A machine-readable name for the kind of error, such as "busy".
        kind: String,
        error: String,
        /// The exit code that the requesting command should return.
        exit: u8,
    },
}

/// The result of a successful control request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ControlResult {
    /// The result of a restart.
    Restarted(Restarted),
    /// The result of a kill, freeze, thaw or start.
    Process(ProcessReport),
}

/// Describes a server that was restarted on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarted {
    pub(crate) id: u32,
    pub(crate) pid: u32,
    /// The server's previous PID, or `None` if it wasn't running.
    pub(crate) was: Option<u32>,
    /// The downtime in milliseconds: from when we began to stop the old process (or to start the
    /// new one, if none was running) until the new one was ready.
    pub(crate) down_ms: u64,
}

/// The state of a child process after a control request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessReport {
    #[serde(flatten)]
    pub(crate) role: Role,
    /// The process's PID, or its last PID if it is dead.
    pub(crate) pid: u32,
    pub(crate) state: ProcessState,
    /// Whether the request changed anything. False if the process was already in the requested
    /// state.
    pub(crate) changed: bool,
}

/// The state of a child process, as reported to control clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ProcessState {
    Dead,
    /// Paused by SIGSTOP.
    Frozen,
    Running,
}

impl ControlReply {
    pub(super) fn fail(error: &Error) -> ControlReply {
        let (exit, kind) = error.exit_code_and_kind();
        ControlReply::Fail {
            kind: kind.to_owned(),
            error: error.to_string(),
            exit,
        }
    }
}

/// A control request on its way to the main thread, with a channel for the reply. If it is dropped
/// unanswered, the client gets an error.
#[derive(Debug)]
pub(crate) struct PendingControl {
    pub(super) request: ControlRequest,
    sender: SyncSender<ControlReply>,
}

impl PendingControl {
    pub(super) fn reply(self, reply: ControlReply) {
        // This fails only if the connection's thread has stopped waiting for the reply.
        let _ = self.sender.send(reply);
    }
}

/// Returns the control socket's name. It can't collide with a server's socket, whose name has the
/// server ID in place of `up`.
fn socket_of(config: &Config) -> String {
    format!("mcomp.{}.up.{}", config.name(), own_user())
}

impl fmt::Display for ControlResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ControlResult::Restarted(restarted) => write!(f, "mcomp up: {restarted}"),
            ControlResult::Process(process) => process.fmt(f),
        }
    }
}

impl fmt::Display for Restarted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Restarted {
            id,
            pid,
            was,
            down_ms,
        } = self;
        match was {
            Some(was) => write!(
                f,
                "server {id} restarted in {down_ms} ms: process {pid} after {was}"
            ),
            None => write!(f, "server {id} started in {down_ms} ms: process {pid}"),
        }
    }
}

impl fmt::Display for ProcessReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessReport {
            role,
            pid,
            state,
            changed,
        } = self;
        let state = match (state, changed) {
            (ProcessState::Dead, true) => "was killed",
            (ProcessState::Dead, false) => "is already dead",
            (ProcessState::Frozen, true) => "is frozen",
            (ProcessState::Frozen, false) => "is already frozen",
            (ProcessState::Running, true) => "is running again",
            (ProcessState::Running, false) => "is already running",
        };
        write!(f, "{role} (pid {pid}) {state}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_as_documented() {
        let request = ControlRequest::Restart { id: 3 };
        assert_eq!(
            serde_json::to_string(&request).unwrap(),
            r#"{"op":"restart","id":3}"#
        );
        assert_eq!(
            serde_json::from_str::<ControlRequest>(r#"{"id":3,"op":"restart"}"#).unwrap(),
            request
        );
        let wrong = [
            r#"{"op":"restart"}"#,
            r#"{"op":"restart","id":-1}"#,
            r#"{"op":"stop","id":1}"#,
            r#"{"op":"kill","id":1}"#,
            r#"{"op":"kill","role":"master","id":1}"#,
            r#"{"op":"kill","role":"server","id":1,"signal":9}"#,
            "{}",
            "[]",
        ];
        for wrong in wrong {
            assert!(
                serde_json::from_str::<ControlRequest>(wrong).is_err(),
                "{wrong}"
            );
        }
        let done = ControlReply::Ok(ControlResult::Restarted(Restarted {
            id: 3,
            pid: 8,
            was: Some(7),
            down_ms: 21,
        }));
        let line = r#"{"outcome":"ok","id":3,"pid":8,"was":7,"down_ms":21}"#;
        assert_eq!(serde_json::to_string(&done).unwrap(), line);
        assert_eq!(serde_json::from_str::<ControlReply>(line).unwrap(), done);
        let failed = ControlReply::fail(&Error::Usage("no".into()));
        let line = r#"{"outcome":"fail","kind":"usage","error":"no","exit":64}"#;
        assert_eq!(serde_json::to_string(&failed).unwrap(), line);
        assert_eq!(serde_json::from_str::<ControlReply>(line).unwrap(), failed);
    }

    #[test]
    fn role_and_id_name_a_process() {
        let server = Role::Server(1);
        let snapshotter = Role::Snapshotter(0);
        for (request, line) in [
            (
                ControlRequest::Kill(server),
                r#"{"op":"kill","role":"server","id":1}"#,
            ),
            (
                ControlRequest::Freeze(server),
                r#"{"op":"freeze","role":"server","id":1}"#,
            ),
            (
                ControlRequest::Thaw(snapshotter),
                r#"{"op":"thaw","role":"snapshotter","id":0}"#,
            ),
            (
                ControlRequest::Start(snapshotter),
                r#"{"op":"start","role":"snapshotter","id":0}"#,
            ),
        ] {
            assert_eq!(serde_json::to_string(&request).unwrap(), line);
            assert_eq!(
                serde_json::from_str::<ControlRequest>(line).unwrap(),
                request
            );
        }
        let killed = ProcessReport {
            role: server,
            pid: 7,
            state: ProcessState::Dead,
            changed: true,
        };
        let line =
            r#"{"outcome":"ok","role":"server","id":1,"pid":7,"state":"dead","changed":true}"#;
        let reply = ControlReply::Ok(ControlResult::Process(killed));
        assert_eq!(serde_json::to_string(&reply).unwrap(), line);
        assert_eq!(serde_json::from_str::<ControlReply>(line).unwrap(), reply);
        assert_eq!(killed.to_string(), "server 1 (pid 7) was killed");
    }
}
