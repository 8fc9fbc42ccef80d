//! Arguments of `mcomp member`.

use clap::{Args, Subcommand};
use mcomp_config::{HostPort, parse_zone};

use super::install::host_arg;

/// Arguments of `mcomp member`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp member ls
  mcomp member replace 1 10.0.0.9:7001
  mcomp member add 10.0.0.9:7001
  mcomp member recover
  mcomp member remove 3
  mcomp member accept-loss 1")]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

/// The `--zone` flag, which sets the failure domain of an added or moved server.
#[derive(Args, Clone, Debug)]
pub(crate) struct ZoneFlag {
    /// Zone to write into the bundle [default: the host's zone]
    #[arg(long, value_parser = parse_zone)]
    pub(crate) zone: Option<String>,
}

/// Subcommands of `mcomp member`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List servers with address, state, zone, role and disk
    #[command(after_help = "\
Any server can provide the list, even without a leader. Voters take part in decisions about the \
metadata, whereas learners only receive them. A server that has lost its memory comes back with a \
higher incarnation number, and the other servers then rebuild its blocks.

Examples:
  mcomp member ls
  mcomp member ls --json")]
    Ls,
    /// Move a server to another machine or address
    #[command(after_help = "\
Start the new server with `mcomp server --id ID`, before or after this command, using an \
mcomp.cfg that lists the new ADDRESS. Without replicas, it copies the memory while the old server \
keeps serving, and takes over after a short pause. With replicas, it takes over immediately, and \
its blocks are rebuilt from the other replicas. The old process exits by itself. When run in the \
folder created by `mcomp init`, this command also writes HOST.bundle for `mcomp join` on the new \
host.

Programs that use the old mcomp.cfg discover the new address. To cancel the move, press Ctrl-C, \
or move the server to its current address. If this command exits in any other way, the move \
continues.

With --timeout, the command exits with 1 if there is no progress for that long. The change stays \
committed.

Examples:
  mcomp member replace 1 10.0.0.9:7001
  mcomp member replace 1 10.0.0.9:7001 --no-wait")]
    Replace(ReplaceArgs),
    /// Add a server at the end of the address space
    #[command(after_help = "\
When run in the folder created by `mcomp init`, this command writes HOST.bundle and waits until \
`mcomp join` has started the server on that host. Otherwise, first append the server to \
mcomp.cfg, increase `n`, and start `mcomp server` on the new host. With replicas, blocks move to \
the new server before the address space grows, and the servers restart briefly at each step. Only \
the new server needs the new mcomp.cfg, because running programs, snapshot processes and this \
command get the server list from the cluster.

With --timeout, the command exits with 1 if there is no progress for that long. The change stays \
committed.

Examples:
  mcomp member add 10.0.0.9 --zone rack-2
  mcomp member add 10.0.0.9:7001 --no-wait")]
    Add {
        /// Address of the new server, as host:port; the default port is 7401
        #[arg(value_parser = host_arg)]
        address: HostPort,
        #[command(flatten)]
        zone: ZoneFlag,
        /// Return as soon as the change is committed, without waiting for data to move
        #[arg(long)]
        no_wait: bool,
    },
    /// Continue from the best surviving metadata log after most voters have lost theirs
    #[command(after_help = "\
Start all servers first. Each one must either reply or be named with --gone. Log entries that \
survive on no server are lost. Names and memory contents are kept, but all sessions, leases, \
locks, handles and mappings become invalid.

If the command fails, it is safe to run it again. It changes nothing while the metadata has a \
leader.

Examples:
  mcomp member recover
  mcomp member recover --gone 0 --gone 1")]
    Recover {
        /// Continue without this server, whose machine is gone for good
        #[arg(long, value_name = "ID")]
        gone: Vec<u32>,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove the last server, shrinking the address space
    #[command(after_help = "\
Free the allocations on that server first. The removal is rejected if an allocation remains, if \
programs have written there using plain addresses, or if fewer servers than replicas would be \
left. A dead server can be removed too, but without replicas that requires --discard. To retire \
the machine of any other server, remove the last server, and move the other one to the machine \
that this frees.

If the cluster takes snapshots, the command saves one that fits the remaining servers.

The removed server deletes its memory and its log, and exits by itself. The others restart \
briefly, and finish the removal even if this command is interrupted. To resume waiting, run it \
again with the ID.

With --timeout, the command exits with 1 if there is no progress for that long. The change stays \
committed.

Examples:
  mcomp member remove
  mcomp member remove 3 --discard")]
    Remove {
        /// ID of the last server; prevents a repeated command from removing another one
        id: Option<u32>,
        /// Discard data that was written using plain addresses
        #[arg(long)]
        discard: bool,
        /// Return as soon as the change is committed, without waiting for data to move
        #[arg(long)]
        no_wait: bool,
    },
    /// Raise the cluster version once all servers run a new release
    #[command(after_help = "\
Until you run this command, a new release keeps using the previous release's formats, so you can \
still roll back. Afterwards you cannot. Exits with 76 if a server still runs the previous \
release, and with 0 if there is nothing to upgrade.

Examples:
  mcomp member upgrade")]
    Upgrade,
    /// Accept that a server has lost its memory, and continue with zeros
    #[command(after_help = "\
A server without replicas loses its memory when its machine reboots. Reads and writes at its \
addresses then fail with exit code 69 until `mcomp restore` has restored a snapshot. If you have \
no snapshot, use this command, after which the server's memory reads as zeros. Other servers and \
all allocations are unaffected, except that an array with memory or idempotency keys on this \
server refuses keyed calls until you `forget` its keys.

Examples:
  mcomp member accept-loss 1")]
    AcceptLoss {
        /// Server ID: the position in mcomp.cfg, counting from 0
        id: u32,
    },
}

/// Arguments of `mcomp member replace`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReplaceArgs {
    /// Server ID: the position in mcomp.cfg, counting from 0
    pub(crate) id: u32,
    /// New address, as host:port; the default port is 7401
    #[arg(value_parser = host_arg)]
    pub(crate) address: HostPort,
    #[command(flatten)]
    pub(crate) zone: ZoneFlag,
    /// Return as soon as the change is committed, without waiting for data to move
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Discard the memory of an unreplicated server whose machine is gone
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) discard: bool,
}
