//! Arguments of `mcomp session`.

use clap::{Args, Subcommand};
use uuid::Uuid;

/// Arguments of `mcomp session`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp session ls
  mcomp session end 0b4ad3f1-6b0c-4f2e-8a3c-5d1f0e9b7c21")]
pub(crate) struct SessionArgs {
    #[command(subcommand)]
    pub(crate) command: SessionCommand,
}

/// Subcommands of `mcomp session`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// List sessions with origin, allocations and locks
    #[command(after_help = "\
Every program that allocates memory or takes locks has a session. Its origin is a network \
address, or a local user on a server's machine.

Examples:
  mcomp session ls
  mcomp session ls --json")]
    Ls,
    /// End sessions and release their locks
    #[command(after_help = "\
The programs that own these sessions get errors from then on. Their allocations become orphans, \
which `mcomp gc` frees unless they are leased.

Examples:
  mcomp session end 0b4ad3f1-6b0c-4f2e-8a3c-5d1f0e9b7c21")]
    End {
        /// Session ID; may be repeated
        #[arg(required = true, value_name = "ID")]
        ids: Vec<Uuid>,
    },
}
