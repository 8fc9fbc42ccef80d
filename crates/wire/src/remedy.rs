//! The remedies that mcomp suggests for problems. Each one tells the operator what to do next, and
//! keeping them all in one enum lets us test them.
//!
//! - A remedy travels as a value, and becomes text in the program that prints it. That program adds
//!   whatever flags or `sudo` the local installation needs to each command
//!   (`mcomp_monitor::Installation`). Commands contain no placeholders, and
//!   `tests/e2e/monitoring/remedies.rs` executes all of them.
//! - We suggest a command that discards data only when data is already lost or unreachable, and the
//!   text says what will be discarded.

use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// What an operator should do about a problem: run a command, or wait for something. `Display`
/// prints the advice without completing its commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remedy {
    /// Advice in plain text, without a command to run.
    Plain(String),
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
    AwaitSnapshots(String),
    /// Restore without waiting for an unreachable snapshot location, even though it might hold
    /// newer snapshots. The first string describes a safer alternative, which we suggest before
    /// this one. The second string names the cluster and the time of the snapshot that would be
    /// restored.
    SkipUnavailable(String, String),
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterProcess {
    /// A memory server, which is run by `mcomp server`.
    Server(u32),
    /// A snapshot process, which is run by `mcomp snapshotter`.
    Snapshotter(u32),
}

/// The supervisor that manages a process. It determines which commands a remedy suggests for
/// starting, resuming or reloading the process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Supervision {
    /// The process has no supervisor that we know of.
    None,
    /// The process is managed by `mcomp up`.
    Up,
    /// The process is managed by systemd, as the unit with this name.
    Systemd(String),
}

/// A shell command that we suggest, before it is completed for a particular installation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShellCommand {
    /// The command, without configuration flags or `sudo`.
    pub line: String,
    /// What it takes to run the command.
    pub needs: Needs,
}

/// The rights and the place that a [`ShellCommand`] needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// An `mcomp` command that any client can run.
    Client,
    /// An `mcomp` command that needs an admin key, or access to a server's files.
    Admin,
    /// Like `Admin`, but the command also reads the backup.
    Backup,
    /// An `mcomp` command that must run on a server's machine, as the server's user.
    Machine,
    /// Another program, which sends a signal to a process of the server's user.
    Signal,
    /// Another program, which must run as root.
    Root,
}

impl Needs {
    /// Returns the command `line` with these needs.
    pub fn command(self, line: impl Into<String>) -> ShellCommand {
        ShellCommand {
            line: line.into(),
            needs: self,
        }
    }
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
    pub fn start_command(&self, process: ClusterProcess) -> ShellCommand {
        match self {
            Supervision::None => Needs::Machine.command(format!(
                "mcomp {} --id {}",
                process.subcommand(),
                process.id()
            )),
            Supervision::Up => {
                Needs::Machine.command(format!("mcomp start {}", process.arguments()))
            }
            Supervision::Systemd(unit) => systemctl("start", unit),
        }
    }

    /// Returns the shell command that resumes `process` after a signal has stopped it.
    pub fn continue_command(&self, process: ClusterProcess, pid: u32) -> ShellCommand {
        match self {
            Supervision::None => Needs::Signal.command(format!("kill -CONT {pid}")),
            Supervision::Up => {
                Needs::Machine.command(format!("mcomp thaw {}", process.arguments()))
            }
            Supervision::Systemd(unit) => systemctl("kill --signal CONT", unit),
        }
    }

    fn reload_command(&self, pid: u32) -> ShellCommand {
        match self {
            Supervision::None | Supervision::Up => {
                Needs::Signal.command(format!("kill -HUP {pid}"))
            }
            Supervision::Systemd(unit) => systemctl("reload", unit),
        }
    }
}

fn systemctl(action: &str, unit: &str) -> ShellCommand {
    Needs::Root.command(format!("systemctl {action} {}", shell_word(unit)))
}

impl Remedy {
    /// Creates a [`Remedy::Plain`].
    pub fn plain(text: &str) -> Remedy {
        Remedy::Plain(text.to_owned())
    }

    /// Returns the advice as text. Each command appears in backticks, in the form that `complete`
    /// gives it.
    pub fn text(&self, complete: &dyn Fn(ShellCommand) -> String) -> String {
        let quote = |command| format!("`{}`", complete(command));
        let client = |line| quote(Needs::Client.command(line));
        let admin = |line: &str| quote(Needs::Admin.command(line));
        let restore = |flag| quote(Needs::Backup.command(format!("mcomp restore latest{flag}")));
        let doctor = || quote(Needs::Machine.command("mcomp doctor"));
        let roll_back = || {
            format!(
                "run {}, which rolls all servers back to the newest snapshot",
                restore("")
            )
        };
        match self {
            Remedy::Plain(text) => text.clone(),
            Remedy::Start(process, by) => {
                format!("start it with {}", quote(by.start_command(*process)))
            }
            Remedy::StartOneOrAll(process) => format!(
                "{}, or all processes with {}",
                Remedy::Start(*process, Supervision::None).text(complete),
                quote(Needs::Machine.command("mcomp up"))
            ),
            Remedy::Continue(process, by, pid) => format!(
                "a signal has stopped process {pid}: continue it with {}",
                quote(by.continue_command(*process, *pid))
            ),
            Remedy::NameSegment(by, pid) => format!(
                "run {} on its machine, which keeps the memory; do not kill it",
                quote(by.reload_command(*pid))
            ),
            Remedy::Doctor => format!(
                "check its machine and the network, and run {} there",
                doctor()
            ),
            // The credentials to check are those of the current process rather than the server's.
            Remedy::CheckCredentials => format!(
                "it may be healthy: check the credentials here with {}",
                client("mcomp doctor")
            ),
            Remedy::Health => format!("wait, or run {} for the reason", client("mcomp health")),
            Remedy::RestoreOrAcceptLoss(id) => format!(
                "{}; or accept the empty memory with {}",
                roll_back(),
                admin(&format!("mcomp member accept-loss {id}"))
            ),
            Remedy::Restore => format!("start all servers, and {}", roll_back()),
            Remedy::AwaitSnapshots(first) => format!(
                "{first}; if the missing snapshots are gone for good, {} says what is left",
                restore(" --dry-run")
            ),
            Remedy::SkipUnavailable(first, origin) => format!(
                "{first}; if the missing snapshots are gone for good, {} goes back to a snapshot \
                 {origin}",
                restore(" --skip-unavailable")
            ),
            Remedy::RestorePredecessor => format!(
                "run {} to replace all memory with that cluster's",
                restore("")
            ),
            Remedy::RepeatRestore => format!("repeat that restore, or {}", roll_back()),
            Remedy::RecoverMetadata => format!(
                "put the files of metadata.dir back; or run {}, which continues with the best log \
                 that is left, and discards the entries that no server has",
                admin("mcomp member recover")
            ),
            Remedy::AcceptLostBlocks => format!(
                "overwrite each of these blocks completely; {} accepts the older bytes of lost \
                 blocks",
                admin("mcomp map accept-loss")
            ),
            Remedy::ExpelPagers => format!(
                "wait for that machine, or run {}, which expels all expired pagers, discards \
                 their last stores, and terminates their programs",
                admin("mcomp map accept-loss")
            ),
            Remedy::ListMappings => format!(
                "resume or terminate the programs: {} lists them",
                client("mcomp map ls")
            ),
            Remedy::CreateSnapshot => format!(
                "run {}, and see the log of the snapshot master",
                admin("mcomp snapshot create")
            ),
            Remedy::ReplacePoisonedSnapshot => format!(
                "run {} when all blocks can be read; {} shows older snapshots without poisoned \
                 blocks",
                admin("mcomp snapshot create"),
                admin("mcomp snapshot ls")
            ),
            Remedy::AwaitCopies => format!(
                "if access is denied, correct the credentials and restart the snapshot process. \
                 Otherwise it retries by itself; on its machine, {} tries the backup",
                doctor()
            ),
            Remedy::FreeMemory => format!(
                "free allocations, or add a server: {} lists them, and {} lists those without an \
                 owner",
                client("mcomp ls"),
                client("mcomp gc --dry-run")
            ),
            Remedy::SpreadZones(remedy) => format!(
                "{remedy}; {} shows how servers are moved and added",
                admin("mcomp member --help")
            ),
        }
    }

    /// Serializes a remedy as a value on the wire, but as its text in JSON.
    pub(crate) fn serialize_field<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            self.serialize(serializer)
        }
    }
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(&|command| command.line))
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
