//! Arguments of the commands that run processes, and of those that control the processes of
//! `mcomp up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use super::value::{self, WhichServer};

/// `mcomp up`.
#[derive(Args, Debug)]
#[command(after_help = "\
Starts servers and snapshot processes, and prints one line on stdout when all of them are ready. \
                        If the whole cluster runs on this machine, it first waits up to 10 s for \
                        a leader. Ctrl-C or SIGTERM stops all processes. The memory stays until \
                        `mcomp purge` or a reboot, and the next `mcomp up` uses it again.

--restart asks the running `mcomp up` to restart a server, or to start a dead one, with the \
                        executable that is installed now. The memory stays, and clients \
                        reconnect. For each server, it prints the milliseconds until the server \
                        was ready again, and the new and the old process id. `all` skips servers \
                        that this `mcomp up` has not started, and names them.

Examples:
  mcomp up
  mcomp up --config /etc/mcomp/mcomp.cfg --base-dir /var/lib/mcomp
  mcomp up --restart 0
  mcomp up --restart all --json")]
pub(crate) struct UpArgs {
    /// Restart this server, or `all`, one by one; may be repeated
    #[arg(long, value_name = "ID", value_parser = value::which_server)]
    pub(crate) restart: Vec<WhichServer>,
}

/// `mcomp kill`, `freeze`, `thaw`, `start`.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ProcessArgs {
    /// Id of the server
    #[arg(value_name = "ID")]
    pub(crate) id: u32,
    /// Act on the snapshot process with this id, not on the server
    #[arg(long)]
    pub(crate) snapshotter: bool,
}

pub(super) const KILL_EXAMPLES: &str = "\
Sends SIGKILL to a process of the `mcomp up` on this machine, for example to test how the cluster \
     reacts. The process stays dead until `mcomp start`. The memory of a server stays, with all \
     acknowledged writes. Exits with 0 also if the process is dead already, with 64 if there is \
     no such process, and with 69 if no `mcomp up` runs.

Examples:
  mcomp kill 1
  mcomp kill 0 --snapshotter --json";

pub(super) const FREEZE_EXAMPLES: &str = "\
Sends SIGSTOP to a process of the `mcomp up` on this machine, and waits until all its threads have \
     stopped. The process keeps its memory, connections and addresses, but does not reply until \
     `mcomp thaw`. When `mcomp up` stops, it resumes and stops the process as well.

Examples:
  mcomp freeze 1
  mcomp freeze 0 --snapshotter --json";

pub(super) const THAW_EXAMPLES: &str = "\
Sends SIGCONT to a process of the `mcomp up` on this machine. Exits with 0 also if the process is \
                                        not frozen, and with 69 if it is dead.

Examples:
  mcomp thaw 1
  mcomp thaw 0 --snapshotter --json";

pub(super) const START_EXAMPLES: &str = "\
Asks the `mcomp up` on this machine to start one of its dead processes, and waits until it is \
                                         ready. A server finds its memory unchanged. Exits with 0 \
                                         also if the process runs already, and with 75 if it is \
                                         frozen.

Examples:
  mcomp start 1
  mcomp start 0 --snapshotter --json";

pub(super) const REPL_EXAMPLES: &str = "\
Each line is a command without the word mcomp, or one of the short commands that `h` lists. Lines \
     are split into words as in a shell, with quotes and # comments, but without variables, \
     patterns and pipes. All lines share one session with the servers.

On a terminal, TAB completes commands, names and files. Ctrl-C clears the line. Ctrl-D on an empty \
     line and exit end the REPL. While a command runs, Ctrl-C stops its output, and a second \
     Ctrl-C ends the REPL with exit code 2. The history is in $XDG_STATE_HOME/mcomp/history or \
     ~/.local/state/mcomp/history; lines that start with a space are left out. $NO_COLOR turns \
     off colours and suggestions.

Without a terminal there is no prompt. A failed line does not stop the others, and the exit code \
     is that of the first failed line.

Examples:
  mcomp repl
  mcomp repl < commands.txt
  printf 'm 64KiB --name results\nw results 5 hello\nd results\n' | mcomp repl";

/// `mcomp demo`.
#[derive(Args, Debug)]
#[command(after_help = "\
Starts three servers on free local ports, stores a file, takes a snapshot during writes, and \
                        restores it on two servers. Two programs then share an array through \
                        pointers. Needs no configuration, and removes everything at the end.

Examples:
  mcomp demo
  mcomp demo --json")]
pub(crate) struct DemoArgs {
    /// Run one of the programs that share an array
    #[arg(long, value_name = "NUMBER", hide = true)]
    pub(crate) program: Option<u8>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// `mcomp server`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints one line on stdout when it is ready. SIGTERM stops it. The memory segment stays, and the \
                        next start uses it again. A replicated server that the others still need \
                        first waits for up to 5 s; SIGINT stops it at once. SIGHUP reloads \
                        mcomp.cfg, the secret and the certificates, and reopens the operation \
                        log.

If a server with the same id is already running, the new process names it and exits with 75.

--op-log, or op_log in [trace] of mcomp.cfg, appends one line for each data request, including \
                        rejected ones:
  1700000000.123456 conn=7 op=write addr=4096 len=5 status=ok us=12
The fields are the time in seconds since 1970, connection number, operation, first address (for a \
                        copy, of the destination; - if there is none), number of bytes, status, \
                        and duration in microseconds.

Examples:
  mcomp server --id 0
  mcomp server --id 1 --op-log ops.log -v")]
pub(crate) struct ServerArgs {
    /// Id of the server [default: the one whose address belongs to this machine]
    #[arg(long, value_name = "I")]
    pub(crate) id: Option<u32>,
    /// Listen on this address, to which a container or NAT forwards the address in mcomp.cfg
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    /// Log all operations to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) op_log: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// `mcomp snapshotter`.
#[derive(Args, Debug)]
#[command(after_help = "\
Runs on the machine of the server with the same id. Prints one line on stdout when it is ready. \
                        Exits with 0 when that server was removed or has moved, and has ended.

Examples:
  mcomp snapshotter --id 0")]
pub(crate) struct SnapshotterArgs {
    /// Id of the snapshot process [default: that of the server on this machine]
    #[arg(long, value_name = "I")]
    pub(crate) id: Option<u32>,
    /// Listen on this address, to which a container or NAT forwards the address in mcomp.cfg
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// Flag that ties a process to the `mcomp` process that started it.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ParentFlag {
    /// Stop when the parent process, which has this id, ends; never delay a stop
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) die_with: Option<u32>,
}
