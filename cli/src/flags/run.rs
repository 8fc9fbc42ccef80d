//! Arguments of `mcomp run`.

use std::ffi::OsString;

use clap::{ArgGroup, Args, ValueEnum};
use mcomp_wire::BLOCK_SIZE;

use super::value;

/// Arguments of `mcomp run`.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("memory").args(["share", "heap"]).required(true).multiple(true))]
#[command(after_help = "\
The program needs no changes. A call that mcomp cannot support fails with a one-line message on \
stderr. Pipes, sockets, signals and file locks stay local to each machine. With -v, the command \
finishes by listing what was shared, what stayed local, and how much data was transferred.

--heap is slower than swap, so use it only on machines that have none.

Exits with the program's exit code.

Examples:
  mcomp run --share 'sim*' -- python producer.py
  mcomp run --heap 64GiB -- python analyse.py")]
pub(crate) struct RunArgs {
    /// Store shm_open and sem_open objects with matching names in the cluster; may be repeated
    #[arg(long, value_name = "PATTERN", value_parser = pattern)]
    pub(crate) share: Vec<String>,
    /// Serve allocations of 256 KiB or more from a cluster heap of this size
    #[arg(long, value_name = "SIZE", value_parser = heap_size)]
    pub(crate) heap: Option<u64>,
    /// Where a forked child keeps its copy of the heap
    #[arg(long, value_name = "MODE", requires = "heap")]
    #[arg(value_enum, default_value_t = HeapFork::Local)]
    pub(crate) heap_fork: HeapFork,
    /// Run as the keeper process, listening on the socket with this name
    #[arg(long, hide = true, value_name = "NAME")]
    pub(crate) keeper: Option<String>,
    /// Program to run, with its arguments
    #[arg(value_name = "PROGRAM", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

/// Where a forked child keeps its copy of its parent's heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HeapFork {
    /// In this machine's memory. A copy that does not fit lasts only long enough to call exec
    Local,
    /// In the cluster. Each copy takes the full size of the heap
    Copy,
}

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn pattern(text: &str) -> Result<String, String> {
    match text.trim_start_matches('/') {
        name if name.is_empty() || name.contains('/') => Err(format!(
            "{text:?} cannot match any shm_open name: write a pattern without folders, such as \
             'sim*'"
        )),
        name => Ok(name.to_owned()),
    }
}

// A `String` error is enough here, because it is only ever shown as a usage message.
// ast-grep-ignore: string-error
fn heap_size(text: &str) -> Result<u64, String> {
    let size = value::size(text)?
        .checked_next_multiple_of(BLOCK_SIZE)
        .filter(|size| *size > 0);
    size.ok_or_else(|| format!("{text:?} is not a valid heap size: write a size such as 64GiB"))
}
