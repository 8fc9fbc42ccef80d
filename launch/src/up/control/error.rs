//! The ways in which a control request can fail, and the message for each.

use std::io;
use std::path::PathBuf;

use mcomp_monitor::phrases::id_list;
use rustix::process::Signal;

use crate::Error;
use crate::up::child::not_ready;
use crate::up::supervisor::STOP_TIMEOUT;
use crate::up::{LaunchError, Role};

/// The reason why a control request failed.
#[derive(Debug)]
pub(in crate::up) enum ControlError {
    /// `mcomp up` has no child with the requested role.
    NotFound {
        /// The IDs of the existing children of the same kind (servers or snapshot processes).
        ids: Vec<u32>,
    },
    /// Our executable is missing or can't be run, so we left the old process alone.
    Program { path: PathBuf, source: io::Error },
    /// The process is paused by SIGSTOP and can't respond, so we left it alone.
    Frozen { pid: u32 },
    /// The process is dead.
    Dead,
    /// The process didn't react to our signal in time, although it still might.
    NoReaction { pid: u32, signal: Signal },
    /// The old process has exited, but its replacement didn't become ready.
    Launch(LaunchError),
    /// `mcomp up` received a stop signal while it was executing the request.
    Stopping,
}

impl ControlError {
    /// Converts this into a user-facing error about the process `role`. `command` expands a
    /// subcommand into a full `mcomp` command line for this cluster, so that the message can
    /// suggest what to run.
    pub(in crate::up) fn for_role(self, role: Role, command: impl Fn(&str) -> String) -> Error {
        let argument = role.argument();
        match self {
            ControlError::NotFound { ids } => Error::Usage(not_found(role, &ids)),
            ControlError::Program { path, source } => Error::system(
                format_args!("start {role} as {}, so it was not changed", path.display()),
                source,
            ),
            ControlError::Frozen { pid } => {
                let thaw = command(&format!("thaw {argument}"));
                let text = format!(
                    "{role} (pid {pid}) is frozen, so it was not changed: {thaw} resumes it"
                );
                Error::Busy(text)
            }
            ControlError::Dead => {
                let start = command(&format!("start {argument}"));
                Error::Unavailable(format!("{role} is dead: {start} starts it again"))
            }
            ControlError::NoReaction { pid, signal } => {
                Error::Busy(no_reaction(role, pid, signal, command))
            }
            ControlError::Stopping => Error::Interrupted("`mcomp up` is stopping".into()),
            ControlError::Launch(error) => launch_failure(role, error),
        }
    }
}

fn not_found(role: Role, ids: &[u32]) -> String {
    let (singular, plural) = if role.is_server() {
        ("server", "servers")
    } else {
        ("snapshot process", "snapshot processes")
    };
    if ids.is_empty() {
        format!("{role} does not run here: this `mcomp up` has no {plural}")
    } else {
        format!(
            "{role} does not run here: this `mcomp up` has {}",
            id_list(ids, singular, plural)
        )
    }
}

fn no_reaction(role: Role, pid: u32, signal: Signal, command: impl Fn(&str) -> String) -> String {
    let after = STOP_TIMEOUT.get().as_secs();
    match signal {
        crate::up::PRIVATE_STOP_SIGNAL => {
            let kill = command(&format!("kill {}", role.argument()));
            format!(
                "{role} (pid {pid}) did not stop within {after} s, and was not killed: find out \
                 why it is stuck, or run {kill} and try again; its memory stays"
            )
        }
        _ => format!(
            "{role} (pid {pid}) did not react to a signal within {after} s: it is blocked in the \
             kernel, for example on a disk, and will react later"
        ),
    }
}

/// Builds the error for a restart in which the old process has exited, but the new one didn't
/// become ready.
fn launch_failure(role: Role, error: LaunchError) -> Error {
    let memory = if role.is_server() {
        "; the memory stays"
    } else {
        ""
    };

    match error {
        LaunchError::Exited(child) => {
            let text = format!(
                "{child} before it was ready: see its message in the output of `mcomp up`{memory}"
            );
            not_ready(Some(child), text)
        }
        LaunchError::Timeout { role, pid, after } => {
            let after = after.as_secs();
            let text =
                format!("{role} (pid {pid}) was not ready within {after} s and was killed{memory}");
            not_ready(None, text)
        }
        error => error.into(),
    }
}
