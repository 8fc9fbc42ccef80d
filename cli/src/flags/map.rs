//! Arguments of `mcomp map` and `mcomp pager`.

use clap::{Args, Subcommand};

/// Arguments of `mcomp map`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp map ls
  mcomp map top")]
pub(crate) struct MapArgs {
    #[command(subcommand)]
    pub(crate) command: MapCommand,
}

/// Subcommands of `mcomp map`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MapCommand {
    /// List mappings and pagers
    #[command(after_help = "\
Each mapping gets one line per server that holds part of its memory. Identical mappings through \
the same pager share a line, which shows the PID of one of their programs.

Each pager gets one line per server that it uses. A pager expires when the server has not heard \
from it for mapping.lease. Its poisoned blocks are then unusable until it rejoins or is expelled. \
OLDEST STORE is the age of the oldest store that the pager has not yet written back.

Examples:
  mcomp map ls
  mcomp map ls --json")]
    Ls,
    /// List blocks that move often between machines
    #[command(after_help = "\
Memory moves between machines in whole 4 KiB blocks, so machines that use different bytes of the \
same block slow each other down (false sharing). The list covers the last 10 seconds.

Examples:
  mcomp map top
  watch mcomp map top")]
    Top,
    /// Serve the last written-back contents of lost blocks and of blocks held by expired pagers
    #[command(after_help = "\
A block is lost when a pager with write access to it is expelled. After this command, the block \
contains all stores up to its last write-back, but later ones may be missing.

The command also expels all expired pagers that hold writable blocks, even though they might \
still rejoin. Their latest stores are lost, and their programs get SIGBUS. `mcomp map ls` shows \
these pagers and their poisoned blocks.

Examples:
  mcomp map accept-loss")]
    AcceptLoss,
}

/// Arguments of `mcomp pager`.
#[derive(Args, Debug)]
#[command(after_help = "\
Normally the library starts one pager per job, which logs to $TMPDIR/mcomp-pager.UID.log. This \
command instead runs one pager for all of the user's jobs, so the stores of a killed job are not \
lost. On SIGTERM or SIGINT, it writes all dirty blocks back to the servers and keeps serving \
until its last program exits. A second signal revokes the remaining mappings.

Examples:
  mcomp pager
  MCOMP_PAGER=second mcomp pager")]
pub(crate) struct PagerArgs {
    /// Read the options from the client library on stdin, and exit when no program needs the pager
    #[arg(long, hide = true)]
    pub(crate) on_demand: bool,
}
