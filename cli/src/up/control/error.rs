//! Reasons why a control request failed, and the text for each.

use std::io;
use std::path::PathBuf;

use rustix::process::Signal;

use crate::exit::{CliError, Exit};
use crate::output::id_list;
use crate::up::supervisor::STOP_TIMEOUT;
use crate::up::{LaunchError, Role};

/// Reason why a control request failed.
#[derive(Debug)]
pub(in crate::up) enum ControlError {
    /// There is no such child.
    NotFound {
        /// Ids of the children of this kind.
        ids: Vec<u32>,
    },
    /// The executable cannot be run. The old process was not changed.
    Program { path: PathBuf, source: io::Error },
    /// The process is stopped by a signal, so it cannot react. It was not changed.
    Frozen { pid: u32 },
    /// The process is dead.
    Dead,
    /// The process did not react to a signal in time. It may still do so.
    NoReaction { pid: u32, signal: Signal },
    /// The old process has ended, but the new one did not become ready.
    Launch(LaunchError),
    /// A signal asked `mcomp up` to stop.
    Stopping,
}

impl ControlError {
    /// The error for `role`. `command` returns an `mcomp` command with the arguments for this
    /// cluster.
    pub(in crate::up) fn for_role(self, role: Role, command: impl Fn(&str) -> String) -> CliError {
        let argument = role.argument();
        match self {
            ControlError::NotFound { ids } => CliError::usage(not_found(role, &ids)),
            ControlError::Program { path, source } => CliError::io(
                format_args!("start {role} as {}, so it was not changed", path.display()),
                &source,
            ),
            ControlError::Frozen { pid } => {
                let thaw = command(&format!("thaw {argument}"));
                let text = format!(
                    "{role} (pid {pid}) is frozen, so it was not changed: {thaw} resumes it"
                );
                CliError::new(Exit::TRY_AGAIN, "busy", text)
            }
            ControlError::Dead => {
                let start = command(&format!("start {argument}"));
                CliError::new(
                    Exit::UNAVAILABLE,
                    "unavailable",
                    format!("{role} is dead: {start} starts it again"),
                )
            }
            ControlError::NoReaction { pid, signal } => CliError::new(
                Exit::TRY_AGAIN,
                "busy",
                no_reaction(role, pid, signal, command),
            ),
            ControlError::Stopping => {
                CliError::new(Exit::TRY_AGAIN, "interrupted", "`mcomp up` is stopping")
            }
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
    let after = STOP_TIMEOUT.as_secs();
    match signal {
        Signal::TERM => {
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

/// The error if the new process did not become ready. The old one has ended.
fn launch_failure(role: Role, error: LaunchError) -> CliError {
    let memory = if role.is_server() {
        "; the memory stays"
    } else {
        ""
    };
    let child_code = error.exit_code_of_child().filter(|code| *code != 0);
    match error {
        LaunchError::Exited(child) => {
            let exit = child_code.map_or(Exit::UNAVAILABLE, Exit::from_code);
            let text = format!(
                "{child} before it was ready: see its message in the output of `mcomp up`{memory}"
            );
            CliError::new(exit, "start", text)
        }
        LaunchError::Timeout { role, pid, after } => {
            let after = after.as_secs();
            let text =
                format!("{role} (pid {pid}) was not ready within {after} s and was killed{memory}");
            CliError::new(Exit::UNAVAILABLE, "start", text)
        }
        error => error.into(),
    }
}
