//! Launches the *keeper*, the helper process that holds the memory of an `mcomp run`. We re-execute
//! our own command line with `--keeper` added, so that the keeper finds the same cluster.
//!
//! The keeper's standard streams are connected to `mcomp run` through a socket. During startup it
//! writes any messages there, followed by a zero byte and a one-byte exit code that says whether it
//! started successfully.

use std::ffi::CString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use mcomp_client::Options;
use mcomp_keeper::{Keeper, KeeperOptions};
use mcomp_launch::interrupt::Response;
use mcomp_launch::{arguments, forward};

use super::setup_error;
use crate::commands::process::raise_open_files;
use crate::exit::{CliError, Exit};
use crate::flags::RunArgs;
use crate::globals::Globals;
use crate::report;

/// Starts the keeper process and relays its startup messages to stderr. Any exit code other than
/// [`Exit::DONE`] means that it failed to start and has exited.
pub(super) fn start(args: &RunArgs, name: &str) -> Result<Exit, CliError> {
    let start = || -> io::Result<Exit> {
        // Remove the user's program from the keeper's command line, so that tools such as
        // `pgrep -f` don't mistake the keeper for that program.
        let mut words: Vec<_> = arguments::flags().collect();
        words.truncate(words.len() - args.command.len());
        words.pop_if(|word| word == "--");
        words.extend(["--keeper", name, "--", "-"].map(Into::into));
        let words: Vec<_> = words
            .into_iter()
            .map(|word| CString::new(word.into_vec()))
            .collect::<Result<_, _>>()?;
        let (near, far) = UnixStream::pair()?;
        let program = arguments::executable()?;
        mcomp_process::spawn_detached(
            program.as_os_str(),
            &Vec::from_iter(words.iter().map(CString::as_c_str)),
            far.as_fd(),
        )?;
        drop(far);
        let mut output = BufReader::new(near);
        let mut messages = Vec::new();
        let mut code = [0];
        output.read_until(0, &mut messages)?;
        // A closed stderr is no reason to fail.
        let _ = io::stderr().write_all(messages.strip_suffix(&[0]).unwrap_or(&messages));
        output
            .read_exact(&mut code)
            .map(|()| Exit::from_code(code[0]))
    };
    start().map_err(|error| CliError::io("start the keeper", &error))
}

/// The main function of the keeper process.
pub(super) fn serve(globals: &Globals, args: &RunArgs, name: &str) -> Exit {
    let (keeper, exit) = match listen(globals, args, name) {
        Ok(keeper) => (Some(keeper), Exit::DONE),
        Err(error) => (None, report::finish(globals, Err(error))),
    };
    // Report the startup result to `mcomp run`. If the write fails, `mcomp run` is gone, and no
    // program will ever connect to us.
    let _ = io::stdout()
        .write_all(&[0, exit.code()])
        .and_then(|()| io::stdout().flush());
    if let Some(keeper) = keeper {
        keeper.wait_for_processes();
    }
    exit
}

fn listen(globals: &Globals, args: &RunArgs, name: &str) -> anyhow::Result<Arc<Keeper>> {
    // Ignore signals. One that is sent to all of a job's processes is meant for the user's
    // programs, which still need their memory while they handle it.
    let ignoring = forward::catch(|_| Response::Handled);
    std::mem::forget(ignoring.map_err(|error| CliError::io("catch signals", &error))?);
    raise_open_files();
    let config = globals.config()?;
    let mut client = Options::for_command(&config);
    if client.replicas > 1 {
        let replicas = client.replicas;
        return Err(setup_error(format!(
            "memory with {replicas} replicas cannot be mapped: use a cluster without them"
        ))
        .into());
    }
    if std::env::var_os("MCOMP_PROGRAM").is_none() {
        client.pager_program = arguments::executable()?;
    }
    let give_up = config.mapping().give_up;
    let is_verbose = globals.verbose > 0;
    let keeper = Keeper::new(KeeperOptions {
        client,
        heap_bytes: args.heap,
        give_up,
        is_verbose,
    })?;
    keeper
        .listen(name)
        .map_err(|error| CliError::io("listen for the programs", &error))?;
    Ok(keeper)
}
