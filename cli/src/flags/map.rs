//! Arguments of `mcomp map` and `mcomp pager`.

use clap::{Args, Subcommand};

/// `mcomp map`.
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
A mapping has one line for each server of its memory. Equal mappings through one pager share a \
                            line, with the process id of one of their programs.

A pager has one line for each server that it uses. It is silent after mapping.lease without a \
                            message. Its poisoned blocks then cannot be used until it returns or \
                            is given up. OLDEST STORE is the age of its oldest store that the \
                            server lacks.

Examples:
  mcomp map ls
  mcomp map ls --json")]
    Ls,
    /// List blocks that move often between machines
    #[command(after_help = "\
A block of 4 KiB moves as a whole. Machines that use different bytes of one block slow each other \
                            down, which is called false sharing. The list has the blocks that \
                            moved in the last 10 seconds.

Examples:
  mcomp map top
  watch mcomp map top")]
    Top,
    /// Serve the older bytes of lost blocks, and of blocks that wait for a silent machine
    #[command(after_help = "\
A block is lost if a pager is given up while it may store to it. After this command the block has \
                            all stores up to its last write-back, and may lack later ones.

The command also gives up all expired pagers that have writable blocks, although they might still \
                            return. Their last stores are gone, and their programs end with \
                            SIGBUS. `mcomp map ls` shows these pagers with their poisoned blocks.

Examples:
  mcomp map accept-loss")]
    AcceptLoss,
}

/// `mcomp pager`.
#[derive(Args, Debug)]
#[command(after_help = "\
The library starts a pager for each job, with its log in $TMPDIR/mcomp-pager.UID.log. This command \
                        serves all jobs of the user instead, and saves the stores of a job that \
                        is killed. After SIGTERM or SIGINT it sends all stores to the servers, \
                        and serves until its last program has ended. A second signal ends the \
                        remaining mappings.

Examples:
  mcomp pager
  MCOMP_PAGER=second mcomp pager")]
pub(crate) struct PagerArgs {
    /// Read the options from the library, and end when no program needs the pager
    #[arg(long, hide = true)]
    pub(crate) on_demand: bool,
}
