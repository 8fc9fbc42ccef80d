//! If a signal terminates a command, tells the user what state it may have left behind and what to
//! do next.

use mcomp_launch::interrupt::{self, Guard};

use crate::exit::CliError;
use crate::flags::{Command, LeaseCommand, MemberCommand, SessionCommand, SnapshotCommand};
use crate::globals::Globals;
use crate::report;

/// Prints the text returned by `message` if a signal terminates the process while the returned
/// guard exists. `message` is called on another thread, with the signal's number.
pub(super) fn explain(
    globals: &Globals,
    message: impl FnOnce(i32) -> String + Send + 'static,
) -> Result<Guard, CliError> {
    let json = globals.json;
    let print = move |signal| report::interruption(json, &message(signal));
    interrupt::on_termination(print).map_err(|error| CliError::io("listen for signals", &error))
}

/// Returns a guard to hold while `command` runs, which explains the possible outcome if a signal
/// terminates the command. Returns `None` if the command needs no guard, or if we can't install
/// signal handlers. In the latter case, a signal terminates the command without a message.
pub(crate) fn guard(globals: &Globals, command: &Command) -> Option<Guard> {
    match state_after(command) {
        Some(state) => explain(globals, move |_| format!("interrupted: {state}")).ok(),
        None if interrupt::is_init() => interrupt::on_termination(|_| {}).ok(),
        None => None,
    }
}

/// Describes the state that `command` may leave behind if it is interrupted at an arbitrary point.
/// Returns `None` for commands that change nothing, or that report an interruption themselves.
fn state_after(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Write(_) | Command::Cas(_) | Command::Add(_) | Command::Swap(_) => {
            "the memory may have changed: check it with `mcomp read` before you repeat the command"
        }
        Command::Fill(_) | Command::Copy(_) => {
            "all, some or none of the bytes have changed: check them with `mcomp read`"
        }
        Command::Alloc(_) | Command::Free(_) | Command::Realloc(_) | Command::Gc(_) => {
            "the allocations may have changed: see `mcomp ls`"
        }
        Command::Lease(args) => match args.command {
            Some(LeaseCommand::Get { .. } | LeaseCommand::Ls) => return None,
            _ => "the command may have taken effect: see `mcomp lease ls`",
        },
        Command::Session(args) if matches!(args.command, SessionCommand::End { .. }) => {
            "the sessions may have ended: see `mcomp session ls`"
        }
        Command::Snapshot(args) if matches!(args.command, SnapshotCommand::Create(_)) => {
            "a snapshot that has started may still complete: see `mcomp snapshot ls`"
        }
        Command::Member(args) => match args.command {
            MemberCommand::Ls => return None,
            MemberCommand::Recover { .. } => {
                "the recovery may be incomplete: run the command again to finish it"
            }
            _ => {
                "the servers complete any change that has started: see `mcomp member ls`, or run \
                 the command again to continue"
            }
        },
        Command::Kill(_) | Command::Freeze(_) | Command::Thaw(_) | Command::Start(_) => {
            "`mcomp up` may still carry out the request: see `mcomp status`"
        }
        Command::Join(_) | Command::Purge(_) => {
            "only some of the files may have changed: run the command again to finish"
        }
        _ => return None,
    })
}
