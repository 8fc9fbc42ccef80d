//! The remedies of all problems: the next step of an operator, as data.
//!
//! Promises
//! - Each command stands in backquotes and has no placeholder. The program that prints a remedy
//!   adds the flags and the `sudo` of its installation (`mcomp_monitor::Installation`).
//!   `tests/e2e/remedies.rs` executes all commands.
//! - A command that discards data appears only if data are known to be lost, and the text says what
//!   it discards.

use std::fmt;

/// The next step after a problem: a command, or an event to wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// A step without a command.
    Plain(&'static str),
    /// Starts a process that does not run.
    Start(ClusterProcess, Supervision),
    /// Starts a process on a machine that runs no process of the cluster, and has no supervisor for
    /// it.
    StartOneOrAll(ClusterProcess),
    /// Continues a process that a signal has stopped.
    Continue(ClusterProcess, Supervision, u32),
    /// Reloads the server with this process id, which gives its segment a name again.
    NameSegment(Supervision, u32),
    /// Reloads the server with this process id after its certificate was replaced.
    RenewCertificate(Supervision, u32),
    /// Searches for the cause on the machine of a process.
    Doctor,
    /// Searches for the cause in the secret and the certificates of the program that asks.
    CheckCredentials,
    /// Shows the cause of a problem that is only an effect.
    Health,
    /// Replaces the lost memory of this server, which has no replicas.
    RestoreOrAcceptLoss(u32),
    /// Replaces memory that has lost most of its replicas.
    Restore,
    /// Ends the wait of an automatic restore for a place that may have newer snapshots. The text is
    /// the better step.
    SkipUnavailable(&'static str),
    /// Restores the memory of an earlier cluster with this name.
    RestorePredecessor,
    /// Completes an interrupted restore.
    RepeatRestore,
    /// Continues with the best metadata log that is left.
    RecoverMetadata,
    /// Makes torn and lost blocks readable.
    AcceptLostBlocks,
    /// Gives up the expired pagers.
    ExpelPagers,
    /// Lists the pagers, and the programs that map memory.
    ListMappings,
    /// Makes a snapshot after a failed or missing one.
    CreateSnapshot,
    /// Makes a snapshot after one with marks.
    ReplacePoisonedSnapshot,
    /// Waits for the copies to the backup.
    AwaitCopies,
    /// Finds allocations that can be freed.
    FreeMemory,
    /// Keeps the copies in different zones. The text is the [remedy](crate::zones::ZoneRemedy).
    SpreadZones(String),
}

/// A server or a snapshot process, with its id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterProcess {
    /// `mcomp server`.
    Server(u32),
    /// `mcomp snapshotter`.
    Snapshotter(u32),
}

/// The program that starts a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Supervision {
    /// None is known.
    None,
    /// `mcomp up`.
    Up,
    /// systemd, with the name of the unit.
    Systemd(String),
}

impl ClusterProcess {
    /// The subcommand that runs the process.
    pub fn subcommand(self) -> &'static str {
        match self {
            ClusterProcess::Server(_) => "server",
            ClusterProcess::Snapshotter(_) => "snapshotter",
        }
    }

    /// Position in mcomp.cfg.
    pub fn id(self) -> u32 {
        match self {
            ClusterProcess::Server(id) | ClusterProcess::Snapshotter(id) => id,
        }
    }

    /// Arguments that name the process for `mcomp start` and `mcomp thaw`.
    fn arguments(self) -> String {
        match self {
            ClusterProcess::Server(id) => id.to_string(),
            ClusterProcess::Snapshotter(id) => format!("{id} --snapshotter"),
        }
    }
}

impl Supervision {
    /// The command that starts a process.
    pub fn start_command(&self, process: ClusterProcess) -> String {
        match self {
            Supervision::None => format!("mcomp {} --id {}", process.subcommand(), process.id()),
            Supervision::Up => format!("mcomp start {}", process.arguments()),
            Supervision::Systemd(unit) => format!("systemctl start {}", shell_word(unit)),
        }
    }

    /// The command that continues a stopped process.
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
            Remedy::RenewCertificate(by, pid) => {
                write!(
                    f,
                    "install a new certificate from the same authority, and run `{}` on its \
                     machine",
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
            Remedy::SkipUnavailable(first) => write!(
                f,
                "{first}, or restore without the snapshots that are missing, which may be newer: \
                 `mcomp restore latest --skip-unavailable`"
            ),
            Remedy::RestorePredecessor => {
                f.write_str("run `mcomp restore latest` to restore the memory of that cluster")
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
                "wait, because the snapshot process retries its copies; on its machine, `mcomp \
                 doctor` tries the backup",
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

/// A text as one word of a shell.
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:@%,=".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
