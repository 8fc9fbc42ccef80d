//! The remedies that mcomp suggests for problems. Each one tells the operator what to do next, and
//! keeping them all in one enum lets us test them.
//!
//! - Every command in a remedy is enclosed in backticks, and contains no placeholders. The program
//!   that prints the remedy adds whatever flags or `sudo` the local installation needs
//!   (`mcomp_monitor::Installation`). `tests/e2e/monitoring/remedies.rs` executes all of these commands.
//! - We suggest a command that discards data only when data is already lost or unreachable, and the
//!   text says what will be discarded.

use std::fmt;

/// What an operator should do about a problem: run a command, or wait for something. `Display`
/// prints the advice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Advice in plain text, without a command to run.
    Plain(&'static str),
    /// Start a process that isn't running.
    Start(ClusterProcess, Supervision),
    /// Start a process by hand, or start the whole cluster with `mcomp up`. We suggest this only if
    /// nothing supervises the process, and none of the cluster's processes is running on this
    /// machine.
    StartOneOrAll(ClusterProcess),
    /// Resume a process that was stopped by a signal. The number is its process ID.
    Continue(ClusterProcess, Supervision, u32),
    /// Reload the server with this process ID, so that it recreates its deleted segment file
    /// without losing the memory.
    NameSegment(Supervision, u32),
    /// Run `mcomp doctor` on the affected process's machine to find the cause.
    Doctor,
    /// Check the secret on this machine, because the remote process may well be healthy.
    CheckCredentials,
    /// Wait, or run `mcomp health` to find the underlying cause of this symptom.
    Health,
    /// Restore a snapshot or accept the data loss, after the unreplicated server with this ID has
    /// lost its memory.
    RestoreOrAcceptLoss(u32),
    /// Restore a snapshot, after some blocks have lost a majority of their replicas.
    Restore,
    /// Bring an unreachable snapshot folder or backup back online, because the reachable locations
    /// have no snapshot that is worth restoring. The string tells the operator how.
    AwaitSnapshots(&'static str),
    /// Restore without waiting for an unreachable snapshot location, even though it might hold
    /// newer snapshots. The first string describes a safer alternative, which we suggest before
    /// this one. The second string names the cluster and the time of the snapshot that would be
    /// restored.
    SkipUnavailable(&'static str, String),
    /// Restore a snapshot that was taken by an earlier cluster with the same name.
    RestorePredecessor,
    /// Run an interrupted restore again.
    RepeatRestore,
    /// Put the metadata files back, or else continue from the best surviving metadata log.
    RecoverMetadata,
    /// Make unreadable blocks usable again, by overwriting them or by accepting their older
    /// contents.
    AcceptLostBlocks,
    /// Wait for the pagers whose lease has expired, or expel them and lose their unsaved stores.
    ExpelPagers,
    /// List the programs that map memory, in order to resume or terminate them.
    ListMappings,
    /// Take a snapshot, because the last one failed or is overdue.
    CreateSnapshot,
    /// Take a new snapshot, because the last one contains poisoned (unreadable) blocks.
    ReplacePoisonedSnapshot,
    /// Wait while the snapshot process retries copying snapshots to the backup. If its credentials
    /// are wrong, correct them and restart the process, because it reads them only at startup.
    AwaitCopies,
    /// Free some allocations, or add a server.
    FreeMemory,
    /// Spread the replicas and Raft voters over more failure zones. The string is a formatted
    /// [`ZoneRemedy`](crate::zones::ZoneRemedy).
    SpreadZones(String),
}

/// A server or a snapshot process, identified by its server ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterProcess {
    /// A memory server, which is run by `mcomp server`.
    Server(u32),
    /// A snapshot process, which is run by `mcomp snapshotter`.
    Snapshotter(u32),
}

/// The supervisor that manages a process. It determines which commands a remedy suggests for
/// starting, resuming or reloading the process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supervision {
    /// The process has no supervisor that we know of.
    None,
    /// The process is managed by `mcomp up`.
    Up,
    /// The process is managed by systemd, as the unit with this name.
    Systemd(String),
}

impl ClusterProcess {
    /// Returns the `mcomp` subcommand that runs this process.
    pub fn subcommand(self) -> &'static str {
        match self {
            ClusterProcess::Server(_) => "server",
            ClusterProcess::Snapshotter(_) => "snapshotter",
        }
    }

    /// Returns the server ID, which is the server's position in `mcomp.cfg`.
    pub fn id(self) -> u32 {
        match self {
            ClusterProcess::Server(id) | ClusterProcess::Snapshotter(id) => id,
        }
    }

    /// Returns the command-line arguments that select this process in `mcomp start` and
    /// `mcomp thaw`.
    fn arguments(self) -> String {
        match self {
            ClusterProcess::Server(id) => id.to_string(),
            ClusterProcess::Snapshotter(id) => format!("{id} --snapshotter"),
        }
    }
}

impl Supervision {
    /// Returns the shell command that starts `process` under this supervisor.
    pub fn start_command(&self, process: ClusterProcess) -> String {
        match self {
            Supervision::None => format!("mcomp {} --id {}", process.subcommand(), process.id()),
            Supervision::Up => format!("mcomp start {}", process.arguments()),
            Supervision::Systemd(unit) => format!("systemctl start {}", shell_word(unit)),
        }
    }

    /// Returns the shell command that resumes `process` after a signal has stopped it.
    pub fn continue_command(&self, process: ClusterProcess, pid: u32) -> String {
        match self {
            Supervision::None => format!("kill -CONT {pid}"),
            Supervision::Up => format!("mcomp thaw {}", process.arguments()),
            Supervision::Systemd(unit) => {
                format!("systemctl kill --signal CONT {}", shell_word(unit))
            }
        }
    }

    fn reload_command(&self, pid: u32) -> String {
        match self {
            Supervision::None | Supervision::Up => format!("kill -HUP {pid}"),
            Supervision::Systemd(unit) => format!("systemctl reload {}", shell_word(unit)),
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const RESTORE: &str =
            "run `mcomp restore latest`, which rolls all servers back to the newest snapshot";
        match self {
            Remedy::Plain(text) => f.write_str(text),
            Remedy::Start(process, by) => {
                write!(f, "start it with `{}`", by.start_command(*process))
            }
            Remedy::StartOneOrAll(process) => {
                write!(
                    f,
                    "{}, or all processes with `mcomp up`",
                    Remedy::Start(*process, Supervision::None)
                )
            }
            Remedy::Continue(process, by, pid) => {
                write!(
                    f,
                    "a signal has stopped process {pid}: continue it with `{}`",
                    by.continue_command(*process, *pid)
                )
            }
            Remedy::NameSegment(by, pid) => {
                write!(
                    f,
                    "run `{}` on its machine, which keeps the memory; do not kill it",
                    by.reload_command(*pid)
                )
            }
            Remedy::Doctor => {
                f.write_str("check its machine and the network, and run `mcomp doctor` there")
            }
            Remedy::CheckCredentials => {
                f.write_str("it may be healthy: check the credentials here with `mcomp doctor`")
            }
            Remedy::Health => f.write_str("wait, or run `mcomp health` for the reason"),
            Remedy::RestoreOrAcceptLoss(id) => {
                write!(
                    f,
                    "{RESTORE}; or accept the empty memory with `mcomp member accept-loss {id}`"
                )
            }
            Remedy::Restore => write!(f, "start all servers, and {RESTORE}"),
            Remedy::AwaitSnapshots(first) => write!(
                f,
                "{first}; if the missing snapshots are gone for good, `mcomp restore latest \
                 --dry-run` says what is left"
            ),
            Remedy::SkipUnavailable(first, origin) => write!(
                f,
                "{first}; if the missing snapshots are gone for good, `mcomp restore latest \
                 --skip-unavailable` goes back to a snapshot {origin}"
            ),
            Remedy::RestorePredecessor => {
                f.write_str("run `mcomp restore latest` to replace all memory with that cluster's")
            }
            Remedy::RepeatRestore => write!(f, "repeat that restore, or {RESTORE}"),
            Remedy::RecoverMetadata => f.write_str(
                "put the files of metadata.dir back; or run `mcomp member recover`, which \
                 continues with the best log that is left, and discards the entries that no \
                 server has",
            ),
            Remedy::AcceptLostBlocks => f.write_str(
                "overwrite each of these blocks completely; `mcomp map accept-loss` accepts the \
                 older bytes of lost blocks",
            ),
            Remedy::ExpelPagers => f.write_str(
                "wait for that machine, or run `mcomp map accept-loss`, which expels all expired \
                 pagers, discards their last stores, and terminates their programs",
            ),
            Remedy::ListMappings => {
                f.write_str("resume or terminate the programs: `mcomp map ls` lists them")
            }
            Remedy::CreateSnapshot => {
                f.write_str("run `mcomp snapshot create`, and see the log of the snapshot master")
            }
            Remedy::ReplacePoisonedSnapshot => f.write_str(
                "run `mcomp snapshot create` when all blocks can be read; `mcomp snapshot ls` \
                 shows older snapshots without poisoned blocks",
            ),
            Remedy::AwaitCopies => f.write_str(
                "if access is denied, correct the credentials and restart the snapshot process. \
                 Otherwise it retries by itself; on its machine, `mcomp doctor` tries the backup",
            ),
            Remedy::FreeMemory => f.write_str(
                "free allocations, or add a server: `mcomp ls` lists them, and `mcomp gc \
                 --dry-run` lists those without an owner",
            ),
            Remedy::SpreadZones(remedy) => write!(
                f,
                "{remedy}; `mcomp member --help` shows how servers are moved and added"
            ),
        }
    }
}

/// Quotes `text`, if necessary, so that a POSIX shell treats it as a single word.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%,=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
