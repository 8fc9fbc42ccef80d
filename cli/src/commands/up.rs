//! `mcomp up`, and the commands that control its children: `kill`, `freeze`, `thaw` and `start`.

use std::io::{self, Write};

use mcomp_launch::up::{self, ControlClient, ControlRequest, ControlResult, Role, UpOptions};

use crate::exit::Exit;
use crate::flags::{ProcessArgs, UpArgs};
use crate::globals::Globals;
use crate::output::{self, LossyStderr};
use crate::secret_file;

/// Runs this machine's processes until a signal arrives. With `--restart`, sends restart requests
/// to the `mcomp up` that is already running instead.
pub(crate) fn run(globals: &Globals, args: &UpArgs) -> anyhow::Result<Exit> {
    if !args.restart.is_empty() {
        let config = globals.config()?;
        let client = ControlClient::new(&config, globals.timeout)?;
        client.restart(globals, &args.restart, |result| print(globals, result))?;
        return Ok(Exit::DONE);
    }
    let config = globals.config_of_process()?;
    secret_file::create_pending(&config)?;
    let options = UpOptions {
        child_flags: globals.child_flags(),
        print_child_line: |line| drop(LossyStderr.write_all(format!("{line}\n").as_bytes())),
        print_ready: if globals.json {
            |_, fields| output::json(fields)
        } else {
            |text, _| output::line(text)
        },
    };
    up::run(globals, &config, &options)?;
    Ok(Exit::DONE)
}

/// Asks the running `mcomp up` to kill, freeze, thaw or start one of its child processes.
pub(crate) fn control(
    globals: &Globals,
    action: fn(Role) -> ControlRequest,
    args: &ProcessArgs,
) -> anyhow::Result<Exit> {
    let role = if args.snapshotter {
        Role::Snapshotter(args.id)
    } else {
        Role::Server(args.id)
    };
    print(globals, &request(globals, action(role))?)?;
    Ok(Exit::DONE)
}

/// Sends a control request to the running `mcomp up`.
pub(super) fn request(globals: &Globals, request: ControlRequest) -> anyhow::Result<ControlResult> {
    let config = globals.config()?;
    Ok(ControlClient::new(&config, globals.timeout)?.request(request)?)
}

fn print(globals: &Globals, result: &ControlResult) -> io::Result<()> {
    output::reply(globals.json, result, result)
}
