//! Arguments of `mcomp run`.

use std::ffi::OsString;

use clap::{ArgGroup, Args, ValueEnum};
use mcomp_wire::BLOCK_SIZE;

use super::value;

/// `mcomp run`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("memory").args(["share", "heap"]).required(true).multiple(true))]
#[command(after_help = "\
The program needs no change. It works, or a call fails with one message on stderr. Pipes, sockets, signals and file locks \
stay on their machine. With -v, the command ends with a list of what was shared, what stayed local, and how much moved.

The exit code is that of the program.

Examples:
  mcomp run --share 'sim*' -- python producer.py
  mcomp run --heap 64GiB -- python analyse.py")]
pub(crate) struct RunArgs {
    /// Put the objects of shm_open and sem_open with matching names into the cluster; may be
    /// repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    pub(crate) share: Vec<String>,
    /// Put blocks of 256 KiB and more into this much memory of the cluster
    #[arg(long, value_name = "SIZE", value_parser = heap_size)]
    pub(crate) heap: Option<u64>,
    /// Choose what the child of a fork gets
    #[arg(long, value_name = "MODE", requires = "heap")]
    #[arg(value_enum, default_value_t = HeapFork::None)]
    pub(crate) heap_fork: HeapFork,
    /// Be the keeper of a run, at the socket with this name
    #[arg(long, hide = true, value_name = "NAME")]
    pub(crate) keeper: Option<String>,
    /// Program to run, with its arguments
    #[arg(value_name = "PROGRAM", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

/// The heap of the child of a fork.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HeapFork {
    /// No heap: an access ends the child
    None,
    /// A copy, if the parent has one thread
    Copy,
}

// clap only displays the error.
// ast-grep-ignore: string-error
fn pattern(text: &str) -> Result<String, String> {
    match text.trim_start_matches('/') {
        name if name.is_empty() || name.contains('/') => Err(format!(
            "{text:?} matches no name of shm_open: write a pattern without folders, such as 'sim*'"
        )),
        name => Ok(name.to_owned()),
    }
}

// clap only displays the error.
// ast-grep-ignore: string-error
fn heap_size(text: &str) -> Result<u64, String> {
    let size = value::size(text)?
        .checked_next_multiple_of(BLOCK_SIZE)
        .filter(|size| *size > 0);
    size.ok_or_else(|| format!("{text:?} is no size of a heap: write one such as 64GiB"))
}
