//! Arguments for the commands that run long-lived processes, and for the commands that control the
//! children of `mcomp up`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use mcomp_launch::up::WhichServer;

use super::value;

/// Arguments of `mcomp up`.
#[derive(Args, Debug)]
#[command(after_help = "\
Starts servers and snapshot processes, and prints one line on stdout when all of them are ready. \
If the whole cluster runs on this machine, it first waits up to 10 s for a leader. Ctrl-C or \
SIGTERM stops all processes. The memory is kept until `mcomp purge` or a reboot, and the next \
`mcomp up` reuses it.

--restart asks the running `mcomp up` to restart a server, or to start a dead one, using the \
currently installed executable. The memory is kept, and clients reconnect. For each server, it \
prints the downtime in milliseconds and the new and old PIDs. `all` skips and reports servers \
that this `mcomp up` did not start.

Examples:
  mcomp up
  mcomp up --config /etc/mcomp/mcomp.cfg --base-dir /var/lib/mcomp
  mcomp up --restart 0
  mcomp up --restart all --json")]
pub(crate) struct UpArgs {
    /// Restart this server, or `all` of them one at a time; may be repeated
    #[arg(long, value_name = "ID", value_parser = value::which_server)]
    pub(crate) restart: Vec<WhichServer>,
}

/// Arguments of `mcomp kill`, `freeze`, `thaw` and `start`.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct ProcessArgs {
    /// Server ID
    #[arg(value_name = "ID")]
    pub(crate) id: u32,
    /// Act on the snapshot process with this ID instead of the server
    #[arg(long)]
    pub(crate) snapshotter: bool,
}

pub(super) const KILL_EXAMPLES: &str = "\
Sends SIGKILL to a process run by `mcomp up` on this machine, for example to test how the cluster \
reacts. The process stays dead until `mcomp start`. A server's memory survives, including all \
acknowledged writes. Exits with 0 even if the process is already dead, with 64 if there is no \
such process, and with 69 if `mcomp up` is not running.

Examples:
  mcomp kill 1
  mcomp kill 0 --snapshotter --json";

pub(super) const FREEZE_EXAMPLES: &str = "\
Sends SIGSTOP to a process run by `mcomp up` on this machine, and waits until all its threads \
have stopped. The process keeps its memory, connections and addresses, but does not reply until \
`mcomp thaw`. When `mcomp up` shuts down, it resumes the process so that it can exit too.

Examples:
  mcomp freeze 1
  mcomp freeze 0 --snapshotter --json";

pub(super) const THAW_EXAMPLES: &str = "\
Sends SIGCONT to a process run by `mcomp up` on this machine. Exits with 0 even if the process is \
not frozen, and with 69 if it is dead.

Examples:
  mcomp thaw 1
  mcomp thaw 0 --snapshotter --json";

pub(super) const START_EXAMPLES: &str = "\
Asks `mcomp up` on this machine to start one of its dead processes again, and waits until that \
process is ready. A server finds its memory unchanged. Exits with 0 even if the process is \
already running, and with 75 if it is frozen.

Examples:
  mcomp start 1
  mcomp start 0 --snapshotter --json";

pub(super) const REPL_EXAMPLES: &str = "\
Each line is a command without the leading `mcomp`, or one of the short commands that `h` lists. \
Lines are split into words as in a shell, with quotes and # comments, but without variables, \
globs or pipes. All lines share one session with the servers.

On a terminal, TAB completes commands, names and files, and Ctrl-C clears the line. To quit, type \
exit, or Ctrl-D on an empty line. While a command runs, Ctrl-C suppresses its output, and a \
second Ctrl-C quits. The history is saved in $XDG_STATE_HOME/mcomp/history or \
~/.local/state/mcomp/history, except for lines that start with a space. $NO_COLOR turns off \
colours and suggestions.

Without a terminal there is no prompt. Execution continues after a line fails, and the REPL exits \
with the code of the first failure.

Examples:
  mcomp repl
  mcomp repl < commands.txt
  printf 'm 64KiB --name notes\\nw notes 5 hello\\nd notes\\n' | mcomp repl";

/// Arguments of `mcomp demo`.
#[derive(Args, Debug)]
#[command(after_help = "\
Starts three servers on free local ports, and four workers that count the byte pairs of a file \
into one shared array. A worker and a server are killed meanwhile. The job is saved halfway, \
resumes on two servers, and must equal a serial count. Two programs then share an array through \
pointers. The demo needs no configuration and cleans up after itself.

Examples:
  mcomp demo
  mcomp demo README.md
  mcomp demo --json")]
pub(crate) struct DemoArgs {
    /// The file to count [default: at most 8 MiB of this executable]
    pub(crate) file: Option<PathBuf>,
    /// Add without idempotency keys, which must make the demo fail
    #[arg(long, hide = true)]
    pub(crate) no_keys: bool,
    /// Run as one of the demo's workers
    #[arg(long, hide = true)]
    pub(crate) worker: bool,
    /// Run as one of the demo programs that share an array
    #[arg(long, value_name = "NUMBER", hide = true)]
    pub(crate) program: Option<u8>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// Arguments of `mcomp server`.
#[derive(Args, Debug)]
#[command(after_help = "\
Prints one line on stdout when it is ready. SIGTERM stops the server, but keeps its memory \
segment for the next start. If the other replicas still need the server, SIGTERM first waits for \
up to 5 s, whereas SIGINT stops it immediately. SIGHUP reloads mcomp.cfg and the secret, and \
reopens the operation log.

If a server with the same ID is already running, the new process reports it and exits with 75.

If the server's host name does not lead to this machine yet, as in a new Kubernetes pod, the \
server says so and waits for up to 2 minutes. Under `mcomp up` or systemd, it fails at once.

--op-log, or op_log in [trace] of mcomp.cfg, logs one line for each data request, including \
rejected ones:

  1700000000.123456 conn=7 op=write addr=4096 len=5 status=ok us=12

The fields are the time in seconds since 1970, connection ID, operation, start address (the \
destination of a copy, or - if there is none), number of bytes, status, and duration in \
microseconds.

Examples:
  mcomp server --id 0
  mcomp server --id 1 --op-log ops.log -v")]
pub(crate) struct ServerArgs {
    /// Server ID [default: the server whose address belongs to this machine]
    #[arg(long, value_name = "I")]
    pub(crate) id: Option<u32>,
    /// Listen here instead, when a container or NAT forwards the address in mcomp.cfg
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    /// Log all operations to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) op_log: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// Arguments of `mcomp snapshotter`.
#[derive(Args, Debug)]
#[command(after_help = "\
Must run on the same machine as the server with this ID. Prints one line on stdout when it is \
ready. Exits with 0 once that server has been removed or moved and its process has exited. It \
waits for its host name as `mcomp server` does.

Examples:
  mcomp snapshotter --id 0")]
pub(crate) struct SnapshotterArgs {
    /// ID of the snapshot process [default: the ID of the server on this machine]
    #[arg(long, value_name = "I")]
    pub(crate) id: Option<u32>,
    /// Listen here instead, when a container or NAT forwards the address in mcomp.cfg
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) listen: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) parent: ParentFlag,
}

/// The hidden `--die-with` flag, which makes a child process exit together with the `mcomp` process
/// that started it. A server with this flag also stops immediately on SIGTERM, even if other
/// replicas still need it, because its parent decides the order in which processes stop.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct ParentFlag {
    /// Stop when the parent process with this PID exits; on SIGTERM, stop at once even if the
    /// cluster still needs this process
    #[arg(long, value_name = "PID", hide = true)]
    pub(crate) die_with: Option<u32>,
    /// Ignore SIGTERM and SIGINT, which a batch system sends to all processes of a job, and stop on
    /// SIGPWR instead
    #[arg(long, hide = true, requires = "die_with")]
    pub(crate) ignore_job_signals: bool,
    /// Print status lines as JSON for the parent, but errors as text for its user
    #[arg(long, hide = true, requires = "die_with")]
    pub(crate) json_status: bool,
}
