//! Arguments of `mcomp member`.

use clap::{Args, Subcommand};
use mcomp_config::{HostPort, parse_zone};

use super::install::host_arg;

/// `mcomp member`.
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

/// Zone of a new server.
#[derive(Args, Clone, Debug)]
pub(crate) struct ZoneFlag {
    /// Write this zone into the bundle [default: that of the host]
    #[arg(long, value_parser = parse_zone)]
    pub(crate) zone: Option<String>,
}

/// Subcommands of `mcomp member`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum MemberCommand {
    /// List servers with address, state, zone, role and disk
    #[command(after_help = "\
Any server can tell the list, also without a leader. A voter takes part in the decisions of the \
                            metadata, and a learner only receives them. A server that lost its \
                            memory returns with a higher incarnation. The other servers then \
                            rebuild its blocks.

Examples:
  mcomp member ls
  mcomp member ls --json")]
    Ls,
    /// Move a server to another machine or address
    #[command(after_help = "\
Start the new server with `mcomp server --id ID`, before or after this command. In its mcomp.cfg, \
                            the server has the new ADDRESS. Without replicas, it copies the \
                            memory while the old server serves, and takes over after a short \
                            pause. With replicas, it takes over at once, and the other replicas \
                            rebuild its blocks. The old process ends by itself. In the folder of \
                            `mcomp init`, this command writes HOST.bundle for `mcomp join` on \
                            the new host.

Programs with the old mcomp.cfg find the new address. Ctrl-C cancels the move, and so does a move \
                            of the server to its present address. The move continues if this \
                            command ends in another way.

With --timeout, the command exits with 1 if nothing changes for that time. The committed change \
                            remains.

Examples:
  mcomp member replace 1 10.0.0.9:7001
  mcomp member replace 1 10.0.0.9:7001 --no-wait")]
    Replace(ReplaceArgs),
    /// Add a server at the end of the address space
    #[command(after_help = "\
In the folder of `mcomp init`, this command writes HOST.bundle, and waits until `mcomp join` has \
                            started the server there. Elsewhere, first add the server to the end \
                            of mcomp.cfg, raise `n`, and start `mcomp server` there. With \
                            replicas, blocks move to the new server before the address space \
                            grows. Servers restart briefly at each step. Only the new server \
                            needs the new mcomp.cfg: running programs, snapshot processes and \
                            this command get the list from the cluster.

With --timeout, the command exits with 1 if nothing changes for that time. The committed change \
                            remains.

Examples:
  mcomp member add 10.0.0.9 --zone rack-2
  mcomp member add 10.0.0.9:7001 --no-wait")]
    Add {
        /// Address of the new server, as host:port; the default port is 7401
        #[arg(value_parser = host_arg)]
        address: HostPort,
        #[command(flatten)]
        zone: ZoneFlag,
        /// Return once the change is committed, before data has moved
        #[arg(long)]
        no_wait: bool,
    },
    /// Continue with the best metadata log that is left, after most voters have lost theirs
    #[command(after_help = "\
Start all servers first. Each one must reply, or be named with --gone. Entries that no server has \
                            any more are lost. Names and the contents of the memory remain. All \
                            sessions, leases, locks, handles and mappings end.

The command can be repeated if it fails. It changes nothing while the metadata has a leader.

Examples:
  mcomp member recover
  mcomp member recover --gone 0 --gone 1")]
    Recover {
        /// Continue without this server, whose machine is lost
        #[arg(long, value_name = "ID")]
        gone: Vec<u32>,
        /// Do not ask on a terminal
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove the last server, and the end of the address space
    #[command(after_help = "\
Free the allocations on that server first. The command is rejected while one remains, if programs \
                            have written there by plain addresses, or if fewer servers than \
                            replicas would be left. The server may be dead; without replicas, \
                            that needs --discard. To free the machine of another server, remove \
                            the last one, and move that server to its place.

The removed process deletes its memory and its log, and ends by itself. The others restart \
                            briefly. They finish the removal also if this command is \
                            interrupted. Repeat it with the ID to wait again.

With --timeout, the command exits with 1 if nothing changes for that time. The committed change \
                            remains.

Examples:
  mcomp member remove
  mcomp member remove 3 --discard")]
    Remove {
        /// Id of the last server; with it, a repeated command removes no further one
        id: Option<u32>,
        /// Give up bytes that were written by plain addresses
        #[arg(long)]
        discard: bool,
        /// Return once the change is committed, before data has moved
        #[arg(long)]
        no_wait: bool,
    },
    /// Raise the cluster version, after a new release runs on all servers
    #[command(after_help = "\
Until this command, the new release uses the formats of the previous one, and that one can be \
                            installed again. Afterwards it cannot. The command exits with 76 \
                            while a server still has the previous release, and with 0 if there \
                            is nothing to raise.

Examples:
  mcomp member upgrade")]
    Upgrade,
    /// Accept the empty memory of a server that has lost its contents
    #[command(after_help = "\
A server without replicas loses its memory when its machine restarts. Reads and writes of its \
                            addresses then exit with 69 until `mcomp restore` has written a \
                            snapshot. Without a snapshot, use this command: the addresses of the \
                            server read as zeros from then on. The other servers and all \
                            allocations stay as they are.

Examples:
  mcomp member accept-loss 1")]
    AcceptLoss {
        /// Id of the server: its position in mcomp.cfg, from 0
        id: u32,
    },
}

/// `mcomp member replace`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReplaceArgs {
    /// Id of the server: its position in mcomp.cfg, from 0
    pub(crate) id: u32,
    /// New address, as host:port; the default port is 7401
    #[arg(value_parser = host_arg)]
    pub(crate) address: HostPort,
    #[command(flatten)]
    pub(crate) zone: ZoneFlag,
    /// Return once the change is committed, before data has moved
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Give up the memory of a server without replicas whose machine is gone
    #[arg(long, conflicts_with = "no_wait")]
    pub(crate) discard: bool,
}
