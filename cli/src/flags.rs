//! The command-line syntax, defined with clap: one struct of arguments per subcommand.
//!
//! Malformed arguments are rejected here, with exit code 64, before any file or socket is opened.
//! All arguments share the parsers in [`value`], so numbers, addresses, sizes and durations are
//! written the same way everywhere. Checks that need the configuration, such as whether an address
//! exists, are left to the commands.
//!
//! clap turns the doc comments on fields and enum variants into `--help` text, so those are written
//! for users.

mod allocations;
mod bench;
mod command_groups;
mod data;
mod gateway;
mod install;
mod map;
mod member;
mod process;
mod run;
mod scratch;
mod secret;
mod session;
mod snapshot;
pub(crate) mod value;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::Resettable;
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use mcomp_client::meta::Fence;
use mcomp_config::HostPort;

pub(crate) use allocations::{
    AllocArgs, FreeArgs, GcArgs, LeaseArgs, LeaseCommand, ListArgs, LockArgs, ReallocArgs, StatArgs,
};
pub(crate) use bench::BenchArgs;
pub(crate) use command_groups::COMMAND_GROUPS;
pub(crate) use data::{
    AddArgs, CasArgs, CompareArgs, CopyArgs, FillArgs, Format, InputSource, ReadArgs, SourceFlags,
    SwapArgs, WatchArgs, WriteArgs,
};
pub(crate) use gateway::{Buttons, GatewayArgs};
pub(crate) use install::{BundleArgs, FIRST_PORT, InitArgs, JoinArgs, ManArgs};
pub(crate) use map::{MapArgs, MapCommand, PagerArgs};
pub(crate) use member::{MemberArgs, MemberCommand, ReplaceArgs};
pub(crate) use process::{DemoArgs, ParentFlag, ProcessArgs, ServerArgs, SnapshotterArgs, UpArgs};
pub(crate) use run::{HeapFork, RunArgs};
pub(crate) use scratch::ScratchArgs;
pub(crate) use secret::{SecretArgs, SecretCommand, SecretExport, SecretRole};
pub(crate) use session::{SessionArgs, SessionCommand};
pub(crate) use snapshot::{
    CreateArgs, ExportArgs, FileArgs, FolderFlag, PruneArgs, RestoreArgs, SnapshotArgs,
    SnapshotCommand, UnsignedFlag, VerifyArgs,
};

const EXAMPLES: &str = "\
Examples:
  mcomp config init             create mcomp.cfg for three local servers
  mcomp up                      run them; Ctrl-C stops them
  mcomp write 0x1000 hello      write five bytes
  mcomp read 0x1000 5           read them
  mcomp snapshot create         save the whole memory to a file

`mcomp COMMAND --help` explains a command and has examples.

Addresses are decimal, or hexadecimal with 0x. Sizes accept K, M, G, KiB, MiB and GiB, all powers \
of two. Durations accept ms, s, min and h, and default to seconds.

Exit codes: 0 done, 1 negative answer, 2 outcome unknown, 64 usage, 65 bad data, 69 unavailable, \
70 a bug in mcomp, 73 memory full, 74 local I/O, 75 try again, 76 protocol, 77 not permitted, 78 \
configuration, 124 timed out. `mcomp lock` and `mcomp scratch` also exit with 126 if their \
command cannot be run, and with 127 if it does not exist.";

/// Shared memory for processes on many machines
#[derive(Debug, Parser)]
#[command(name = "mcomp", version, after_help = EXAMPLES, max_term_width = 100)]
#[command(help_template = command_groups::help_template())]
#[command(subcommand_required = true, arg_required_else_help = true)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalFlags,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Returns a parser in which `--fence` does not default to `$MCOMP_FENCE`.
    pub(crate) fn without_fence_variable() -> clap::Command {
        Cli::command().mut_arg("fence", |fence| fence.env(Resettable::Reset))
    }
}

/// Flags that every subcommand accepts, either before or after its name.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalFlags {
    /// Configuration file or bundle [default: $MCOMP_CONFIG, or mcomp.cfg in ., ~/.config/mcomp or
    /// /etc/mcomp]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Discover the cluster from this server instead of a file; repeat the flag or use commas
    /// [default: $MCOMP_SEEDS]
    #[arg(long, global = true, value_name = "HOST:PORT", value_delimiter = ',')]
    pub(crate) seed: Vec<HostPort>,
    /// Base folder for the snapshots, metadata and logs [default: the configuration file's folder]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) base_dir: Option<PathBuf>,
    /// Print the result as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Give up on a request after this time without progress, such as 500ms
    #[arg(long, global = true, value_name = "DURATION", value_parser = value::timeout)]
    pub(crate) timeout: Option<Duration>,
    /// Use TCP even for servers on this machine
    #[arg(long, global = true)]
    pub(crate) remote: bool,
    /// Write only while the lease or lock with this fencing token (ID:NUMBER) is held; `mcomp lock`
    /// sets it for its command
    #[arg(long, global = true, value_name = "FENCE")]
    #[arg(env = "MCOMP_FENCE", hide_env_values = true, value_parser = allocations::fence)]
    pub(crate) fence: Option<Fence>,
    /// Print only errors
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
    /// Log events of servers and snapshot processes; -vv also logs connections
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub(crate) verbose: u8,
    /// Format of log events on stderr
    #[arg(long, global = true, value_name = "FORMAT")]
    #[arg(value_enum, default_value_t = LogFormat::Text)]
    pub(crate) log_format: LogFormat,
}

impl Command {
    /// Whether the command only talks to a running cluster. Such a command does not need mcomp.cfg,
    /// because it can fetch the configuration from a seed server (`--seed`).
    pub(crate) fn is_client(&self) -> bool {
        use Command::*;
        match self {
            Snapshot(args) => matches!(args.command, SnapshotCommand::Create(_)),
            Pager(args) => !args.on_demand,
            Read(_) | Write(_) | Fill(_) | Copy(_) | Compare(_) | Cas(_) | Add(_) | Swap(_)
            | Watch(_) | Map(_) => true,
            Alloc(_) | Free(_) | Realloc(_) | Ls(_) | Stat(_) | Gc(_) | Lease(_) | Session(_)
            | Lock(_) | Run(_) => true,
            Member(_) | Restore(_) | Status | Health | Top | OkToStop(_) | Bench(_)
            | Gateway(_) | Repl | Shell => true,
            _ => false,
        }
    }
}

/// Format of log events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// One line of text for each event.
    Text,
    /// One JSON object per line.
    Json,
}

/// All subcommands. Their grouping and order in the help text are defined in `command_groups.rs`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run this machine's servers from mcomp.cfg
    Up(UpArgs),
    /// Run a demonstration on a temporary cluster
    Demo(DemoArgs),
    /// Run a command with a temporary cluster
    Scratch(Box<ScratchArgs>),
    /// Run one memory server
    Server(ServerArgs),
    /// Run one snapshot process
    Snapshotter(SnapshotterArgs),
    /// Serve the memory and a dashboard over HTTP
    Gateway(GatewayArgs),
    /// Read bytes
    Read(ReadArgs),
    /// Write bytes
    Write(WriteArgs),
    /// Set all bytes of a range to one value
    Fill(FillArgs),
    /// Copy a range to another address
    Copy(CopyArgs),
    /// Compare a range with a file
    Compare(CompareArgs),
    /// Compare and swap an 8-byte number
    Cas(CasArgs),
    /// Add to an 8-byte number
    Add(AddArgs),
    /// Replace an 8-byte number
    Swap(SwapArgs),
    /// Print the 8-byte numbers in a range as they change
    Watch(WatchArgs),
    /// Allocate memory and print its address
    Alloc(AllocArgs),
    /// Free an allocation
    Free(FreeArgs),
    /// Resize an allocation
    Realloc(ReallocArgs),
    /// List allocations
    Ls(ListArgs),
    /// Show one allocation, or the memory usage
    Stat(StatArgs),
    /// Free allocations left by programs that died
    Gc(GcArgs),
    /// Allocate memory that is freed after a time limit
    Lease(LeaseArgs),
    /// Run a command while holding a lock
    Lock(LockArgs),
    /// Run an unmodified program on the cluster's memory
    Run(RunArgs),
    /// List and end client sessions
    Session(SessionArgs),
    /// List memory mappings and find false sharing
    Map(MapArgs),
    /// Run a pager for local programs that map remote memory
    Pager(PagerArgs),
    /// Create, list, check and export snapshots
    Snapshot(SnapshotArgs),
    /// Restore the whole memory from a snapshot
    Restore(RestoreArgs),
    /// Show the state of all servers and snapshot processes
    #[command(after_help = STATUS_EXAMPLES)]
    Status,
    /// Check whether the cluster works, and print problems and remedies
    #[command(after_help = HEALTH_EXAMPLES)]
    Health,
    /// Watch the memory, servers, locks and snapshots live
    #[command(after_help = TOP_EXAMPLES)]
    Top,
    /// Check whether servers or a zone can safely be stopped now
    OkToStop(OkToStopArgs),
    /// List, move and add servers
    Member(MemberArgs),
    /// Kill a process run by `mcomp up`
    #[command(after_help = process::KILL_EXAMPLES)]
    Kill(ProcessArgs),
    /// Pause a process (SIGSTOP)
    #[command(after_help = process::FREEZE_EXAMPLES)]
    Freeze(ProcessArgs),
    /// Resume a paused process
    #[command(after_help = process::THAW_EXAMPLES)]
    Thaw(ProcessArgs),
    /// Start a dead process again
    #[command(after_help = process::START_EXAMPLES)]
    Start(ProcessArgs),
    /// Measure latency and throughput
    Bench(BenchArgs),
    /// Create, check or show the configuration
    Config(ConfigArgs),
    /// Manage the authentication keys
    Secret(SecretArgs),
    /// Write the files for a new cluster on several machines
    Init(InitArgs),
    /// Install a bundle on this machine, and start its servers
    Join(JoinArgs),
    /// Regenerate the bundles with the current settings and secret
    Bundle(BundleArgs),
    /// Find problems on this machine and suggest fixes
    #[command(after_help = DOCTOR_EXAMPLES)]
    Doctor,
    /// Run commands interactively, with history and completion
    #[command(after_help = process::REPL_EXAMPLES)]
    Repl,
    /// Execute JSON requests from a program, one per line
    #[command(after_help = SHELL_EXAMPLES)]
    Shell,
    /// Print a shell completion script
    Completion(CompletionArgs),
    /// Write man pages for all commands
    Man(ManArgs),
    /// Delete the cluster's memory and metadata on this machine
    #[command(after_help = PURGE_EXAMPLES)]
    Purge(PurgeArgs),
}

const STATUS_EXAMPLES: &str = "\
WRITTEN (bytes_used in JSON) is the size of all blocks that were ever written, including those \
that a restore has cleared. To see how much memory is allocated or free, run `mcomp stat`.

Exits with 69 if a server does not reply, if memory has been lost, or if `mcomp health` still \
reports DOWN 5 seconds after the servers started. Exits with 77 if all servers reject this user. \
Processes that do reply are always shown.

Examples:
  mcomp status
  mcomp status --json | jq '.servers[].counters.ops'";

const TOP_EXAMPLES: &str = "\
Shows the dashboard of `mcomp gateway` in a terminal. The arrow keys scroll through the servers, \
and q quits. Without a terminal, or with --json, it measures for one second and prints the result \
once.

Examples:
  mcomp top
  mcomp top --json | jq .rates";

const HEALTH_EXAMPLES: &str = "\
Exits with 0 if the cluster is healthy (OK), with 1 if it works despite a problem (DEGRADED), and \
with 69 if some memory or the metadata is unavailable (DOWN). If the servers reject this user, it \
gives no verdict and exits with 77.

Examples:
  mcomp health
  mcomp health --json | jq -r '.problems[].kind'";

/// Arguments of `mcomp ok-to-stop`.
#[derive(Args, Debug)]
#[command(after_help = "\
Exits with 0 if every block and the metadata would keep a quorum without these servers, and with \
75 otherwise. The metadata needs a majority of the voters. In a cluster without replicas, each \
server holds the only copy of its memory.

Examples:
  mcomp ok-to-stop 1 && mcomp up --restart 1
  mcomp ok-to-stop 1 4
  until mcomp ok-to-stop --zone 10.0.0.2; do sleep 1; done")]
pub(crate) struct OkToStopArgs {
    /// IDs of the servers to be stopped together
    #[arg(
        value_name = "ID",
        value_delimiter = ',',
        required_unless_present = "zones"
    )]
    pub(crate) ids: Vec<u32>,
    /// Include all servers in this zone (by default, each host is a zone); may be repeated
    #[arg(long = "zone", value_name = "ZONE")]
    pub(crate) zones: Vec<String>,
}

const DOCTOR_EXAMPLES: &str = "\
Checks shared memory, segments, resource limits, addresses, other machines, clocks and the \
snapshot folder. It changes nothing, except that it tests the backup by writing and removing a \
small file.

Each line shows a level (ok, warn: may fail, fail: will fail, skipped), the name of the check, \
its subject and the result. The fix follows on the next line. -q hides lines that need no fix, \
and -v adds the segments of other clusters.

Run this command as the user that runs the servers. Any other user, or one with only a client \
key, gets only the cluster-wide checks. With the systemd units, use \
`runuser -u mcomp -- mcomp doctor`, and then run it as root to test a backup in S3, because only \
root can read the credentials.

Exits with 0 if no check failed, even if some were skipped, with 1 if one failed, and with 78 if \
the configuration is invalid. A cluster that is DOWN counts as a failure, unless this machine's \
servers have yet to be started.

Examples:
  mcomp doctor
  mcomp doctor -q --config /etc/mcomp/mcomp.cfg
  mcomp doctor --json | jq '.findings[] | select(.level == \"fail\")'";

const SHELL_EXAMPLES: &str = "\
Each request is a JSON object on one line, in which \"op\" names the operation and the other \
fields are its arguments. Each reply is also one line. It echoes the request's \"id\", if any, \
and contains an \"outcome\": ok, fail (no effect) or unknown (may have taken effect). A reply \
other than ok also contains \"kind\" and \"error\".

Examples:
  echo '{\"id\":1,\"op\":\"write\",\"addr\":0,\"text\":\"hello\"}' | mcomp shell
  echo '{\"id\":2,\"op\":\"read\",\"addr\":0,\"len\":5}' | mcomp shell
  echo '{\"id\":3,\"op\":\"cas\",\"addr\":64,\"old\":0,\"new\":7}' | mcomp shell
  echo '{\"id\":4,\"op\":\"read\",\"addr\":\"results\"}' | mcomp shell";

const PURGE_EXAMPLES: &str = "\
Deletes the cluster's memory segments and metadata files on this machine. Only a snapshot can \
bring the memory back. A purged server gets the metadata back from the other servers, as long as \
a majority of them still has it.

Refuses to delete them while any of the cluster's servers runs on this machine. Pass the IDs of \
stopped servers to delete only their files. Asks for confirmation if stdin is a terminal.

Unused object copies cached by Python's mcomp.get are always deleted, because the cluster holds \
the originals.

Examples:
  mcomp purge
  mcomp purge 2
  mcomp purge --yes --json";

/// Arguments of `mcomp purge`.
#[derive(Args, Debug)]
pub(crate) struct PurgeArgs {
    /// Servers to purge [default: all that have files on this machine]
    #[arg(value_name = "ID")]
    pub(crate) ids: Vec<u32>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
}

/// Arguments of `mcomp config`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp config init
  mcomp config check
  mcomp config show --config /etc/mcomp/mcomp.cfg
  MCOMP_CLIENT_TIMEOUT=1s mcomp config show --json")]
pub(crate) struct ConfigArgs {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

/// Subcommands of `mcomp config`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Create a commented configuration for local servers, and its secret
    #[command(after_help = "\
Creates ./mcomp.cfg, or the file given by --config, and mcomp.secret next to it. Exits with 1 if \
the configuration already exists. An existing secret is kept.

Examples:
  mcomp config init && mcomp up
  mcomp config init --servers 4 --size 1GiB")]
    Init {
        /// Number of servers
        #[arg(long, value_name = "N", default_value_t = 3)]
        #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
        servers: u16,
        /// Memory per server, a multiple of 4KiB
        #[arg(short = 'k', long, value_name = "SIZE")]
        #[arg(default_value = "64MiB", value_parser = value::size)]
        size: u64,
    },
    /// Check the configuration and list all errors
    #[command(after_help = "\
Also tests the secret against the running processes, so use it before a reload. Exits with 78 if \
the configuration is invalid or would cut a process off from the cluster, and with 74 if it refers \
to a file that cannot be read.

Examples:
  mcomp config check --config new.cfg")]
    Check,
    /// Print all settings and where they come from
    #[command(
        after_help = "Examples:\n  mcomp config show\n  MCOMP_CLIENT_TIMEOUT=1s mcomp config show \
                      --json"
    )]
    Show,
}

/// Arguments of `mcomp completion`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  mcomp completion bash > /etc/bash_completion.d/mcomp
  mcomp completion zsh > ~/.zfunc/_mcomp
  mcomp completion fish > ~/.config/fish/completions/mcomp.fish")]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    #[arg(value_enum)]
    pub(crate) shell: CompletionShell,
}

/// The shells for which we can generate a completion script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompletionShell {
    /// GNU bash.
    Bash,
    /// zsh.
    Zsh,
    /// fish.
    Fish,
}

#[cfg(test)]
mod tests;
