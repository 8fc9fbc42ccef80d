//! What servers and snapshot processes report about themselves, for `mcomp status`, the health
//! checks and the web page. Any client can ask for these reports. The status codes of replies are
//! something else; see [`crate::Status`].

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::memory::MemoryReport;
use crate::lineage::Rollback;
use crate::mapping::PagerReport;
use crate::moves::MoveProgress;
use crate::versions::VersionRange;
use crate::{ClusterSize, Problem, Remedy, Supervision};

/// A server's reply to a STATUS request, as used by `mcomp status` and the health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's ID.
    pub id: u32,
    /// What the server is doing, in short. `problems` has the details.
    pub state: ServerState,
    /// The server's process ID.
    pub pid: u32,
    /// A number that increases each time the server starts; see
    /// [`Welcome::incarnation`](super::Welcome::incarnation).
    pub incarnation: u64,
    /// The server's restore epoch, which rises each time a snapshot is restored.
    pub restore_epoch: u64,
    /// The server's snapshot epoch, which rises each time a snapshot is taken.
    pub cut_epoch: u64,
    /// The time since the server started, in milliseconds.
    pub uptime_ms: u64,
    /// The bytes of memory that the server contributes to the address space.
    pub k: u64,
    /// The total size in bytes of the blocks that have been written at least once.
    pub bytes_used: u64,
    /// The number of open connections.
    pub connections: u64,
    /// The maximum number of connections. This is the configured limit, or less if the process
    /// isn't allowed to open that many files.
    pub max_connections: u64,
    /// Statistics accumulated since the server started.
    pub counters: Counters,
    /// The health problems that the server has detected, most severe first.
    pub problems: Vec<Problem>,
    /// The pagers attached to this server, including those whose lease has expired.
    pub pagers: Vec<PagerReport>,
    /// How the server was started.
    pub launch: Launch,
    /// The cluster size that the server currently uses to place blocks. When the size in the
    /// metadata changes, the server restarts to adopt it.
    pub cluster_size: ClusterSize,
    /// The progress of moving this server to another address. Both the old and the new process
    /// report it during the move, and the new process continues to do so afterwards.
    pub moving: Option<MoveProgress>,
    /// The cluster versions that the server can run.
    pub versions: VersionRange,
    /// Whether the server has a secret and `security.encrypt = false`, so that it stops encrypting
    /// TCP connections for peers that ask for it.
    pub allows_plaintext: bool,
    /// The cluster-wide settings that the server runs with.
    pub settings: RunningSettings,
    /// The memory of a server that takes it on demand. `k` is then only a range of addresses.
    pub memory: Option<MemoryReport>,
}

impl ServerStatus {
    /// Returns how many of the server's addresses an [`Activity`] describes, from the first one on.
    pub fn span_bytes(&self) -> u64 {
        self.memory
            .as_ref()
            .map_or(self.k, |memory| memory.span_bytes)
    }

    /// Whether the server passes its readiness check; see [`crate::is_ready`].
    pub fn is_ready(&self) -> bool {
        crate::is_ready(&self.problems)
    }
}

/// The values that a running process uses for the settings that should be the same on all machines.
/// They can differ from its mcomp.cfg, because that file may have changed since the last reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningSettings {
    /// The values in effect, indexed by their key in mcomp.cfg.
    pub values: BTreeMap<String, String>,
    /// The keys that are set by an environment variable or a flag, rather than by the file.
    pub overridden: Vec<String>,
}

/// How a server was started. Monitoring tools use this to suggest commands that work on this
/// particular installation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The name of the server's systemd unit, if it runs as one.
    pub unit: Option<String>,
    /// The ID of the Unix user that runs the server.
    pub user: u32,
    /// The absolute path of the server's `mcomp.cfg`.
    pub config: String,
    /// The folder against which the server resolves relative paths (`--base-dir`), if that isn't
    /// the folder of `mcomp.cfg`.
    pub base_dir: Option<String>,
}

impl Launch {
    /// Returns the server's supervisor. This is never [`Supervision::Up`], because a server can't
    /// tell that `mcomp up` started it.
    pub fn supervision(&self) -> Supervision {
        self.unit
            .clone()
            .map_or(Supervision::None, Supervision::Systemd)
    }
}

/// The state of a server, as `mcomp status` shows it.
///
/// On the wire and in JSON, a state is the string that `Display` prints. This lets an older build
/// decode and show the states that a newer server has added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum ServerState {
    /// The server's memory is complete, and it serves requests.
    Serving,
    /// The server serves its memory, but cannot take part in replicating the metadata log.
    ServingWithoutLog,
    /// The server serves only reads, because it or another server is about to stop.
    Paused,
    /// The server serves only reads, until another server's host has rebooted.
    PausedForReboot,
    /// A majority of the servers has yet to accept this server's memory.
    Joining,
    /// The server is copying its blocks from the other replicas.
    Rebuilding {
        /// The percentage of its blocks that it has copied so far.
        percent: u64,
    },
    /// A restore is running, or was interrupted.
    Restoring,
    /// The server has lost its memory; see [`crate::ProblemKind::MemoryLost`].
    MemoryLost,
    /// The memory is unavailable because it is being moved to or from this process.
    Moving,
    /// The memory has moved to another process.
    Moved,
    /// A state that this build does not know, as the server sent it.
    Unknown(String),
}

impl ServerState {
    /// Returns the state's name, which omits the progress of a rebuild.
    pub fn name(&self) -> &str {
        match self {
            ServerState::Serving => "serving",
            ServerState::ServingWithoutLog => "serving without log",
            ServerState::Paused => "paused",
            ServerState::PausedForReboot => "paused for reboot",
            ServerState::Joining => "joining",
            ServerState::Rebuilding { .. } => "rebuilding",
            ServerState::Restoring => "restoring",
            ServerState::MemoryLost => "memory lost",
            ServerState::Moving => "moving",
            ServerState::Moved => "moved",
            ServerState::Unknown(text) => text,
        }
    }

    /// Returns the progress of a rebuild, or `None` in any other state.
    pub fn rebuilt_percent(&self) -> Option<u64> {
        match self {
            ServerState::Rebuilding { percent } => Some(*percent),
            _ => None,
        }
    }
}

impl Default for ServerState {
    fn default() -> ServerState {
        ServerState::Unknown(String::new())
    }
}

impl fmt::Display for ServerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ServerState::Rebuilding { percent } => write!(f, "{} {percent}%", self.name()),
            _ => f.write_str(self.name()),
        }
    }
}

impl From<ServerState> for String {
    fn from(state: ServerState) -> String {
        state.to_string()
    }
}

impl From<String> for ServerState {
    /// Inverts `Display` exactly, so every string survives a round trip unchanged.
    fn from(text: String) -> ServerState {
        let number = text.trim_matches(|c: char| !c.is_ascii_digit());
        let percent = number.parse().unwrap_or(0);
        let candidates = [
            ServerState::Serving,
            ServerState::ServingWithoutLog,
            ServerState::Paused,
            ServerState::PausedForReboot,
            ServerState::Joining,
            ServerState::Rebuilding { percent },
            ServerState::Restoring,
            ServerState::MemoryLost,
            ServerState::Moving,
            ServerState::Moved,
        ];
        let known = candidates
            .into_iter()
            .find(|state| state.to_string() == text);
        known.unwrap_or(ServerState::Unknown(text))
    }
}

/// A server's statistics, accumulated since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The number of executed data requests, by the name of their kind.
    pub ops: BTreeMap<String, u64>,
    /// The amount of data that clients have read and written.
    pub bytes: ByteCounters,
    /// The number of rejected requests, connections and frames, by cause.
    pub rejected: BTreeMap<String, u64>,
    /// The outcomes of the snapshots in which the server took part.
    pub snapshot: SnapshotCounters,
    /// The number of blocks that were left half-written by a crash, and that the server has
    /// repaired.
    pub repaired_blocks: u64,
    /// The number of blocks that are unreadable until they are completely overwritten, because they
    /// are half-written or their latest contents were lost. Blocks that an expired pager could
    /// still return are not included.
    pub torn_blocks: u64,
}

/// The number of payload bytes that a server's data requests have transferred.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteCounters {
    /// The bytes that clients have read from the server.
    pub read: u64,
    /// The bytes that clients have written to the server.
    pub written: u64,
}

/// How many of the snapshots in which a server took part have succeeded or failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCounters {
    /// The number of snapshots that succeeded.
    pub ok: u64,
    /// The number of snapshots that failed.
    pub aborted: u64,
    /// Why the most recent failed snapshot failed, or an empty string if none has.
    pub last_error: String,
}

/// The body of ACTIVITY, with which `mcomp top` and the web page poll a server several times per
/// second. The reply is an [`Activity`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetActivity {
    /// The resolution of the write statistics: the server divides each replica that it stores into
    /// this many equal slices, and counts block changes per slice. It uses at most
    /// [`GetActivity::MAX_SLICES`] slices, and never more slices than there are blocks.
    pub slices: u32,
}

impl GetActivity {
    /// The maximum number of slices per replica. It is chosen so that the counts for five replicas
    /// fit in one control message.
    pub const MAX_SLICES: u32 = 2048;
}

/// A server's reply to [`GetActivity`]. The counts are cumulative, so only the difference between
/// two replies is meaningful, and only if the server hasn't restarted in between.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The server's status. Its `bytes_used` is always 0, because computing it would take a scan of
    /// all blocks.
    pub status: ServerStatus,
    /// Whether the server is the Raft leader.
    pub is_leader: bool,
    /// The index of the last Raft log entry that the server has applied to its metadata.
    pub applied: u64,
    /// A latency histogram of the data requests, which the server starts recording when it is first
    /// polled. Bucket `i` counts the requests that took at most 2^i µs and don't belong in an
    /// earlier bucket.
    pub durations: Vec<u64>,
    /// A heat map of the writes to each replica that the server stores, keyed by the ID of the
    /// replica's home server. A replica is divided into [`GetActivity::slices`] equal address
    /// ranges, and each entry counts the block changes in one range. The counts wrap around, and
    /// are estimated from a sample if the replica is larger than 1 GiB.
    pub changes: BTreeMap<u32, Vec<u32>>,
}

/// A snapshot process's reply to SNAPSHOT_STATUS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotterStatus {
    /// The snapshot process's ID, which is also its server's ID.
    pub id: u32,
    /// Whether this process is the snapshot master, which coordinates snapshots and writes the
    /// files.
    pub master: bool,
    /// The operating system's ID for the process.
    pub pid: u32,
    /// The number of snapshots that this process has completed.
    pub ok: u64,
    /// The number of this process's snapshots that have failed.
    pub aborted: u64,
    /// Why the most recent snapshot failed, or an empty string if it succeeded.
    pub last_error: String,
    /// The file name of the last successful snapshot, or an empty string if there is none.
    pub last: String,
    /// The number of rejected requests and connections, by cause.
    pub rejected: BTreeMap<String, u64>,
    /// The number of poisoned (unreadable) blocks in the newest snapshot.
    pub poisoned_blocks: u64,
    /// The age in milliseconds of the newest complete snapshot in this process's folder. It is
    /// `None` if there is no such snapshot, or if its timestamp is in the future.
    pub age_ms: Option<u64>,
    /// How many milliseconds' worth of writes might not be covered by any snapshot in this
    /// process's folder. This is the age of the newest snapshot or of the cluster, whichever is
    /// lower.
    pub unsaved_ms: u64,
    /// Whether a snapshot is overdue, because `unsaved_ms` is too long for the configured schedule.
    pub is_overdue: bool,
    /// The state of this process's backup copies, or `None` if no backup location is configured.
    pub backup: Option<BackupStatus>,
    /// The state of the automatic restore, which replaces lost memory from a snapshot.
    pub recovery: RecoveryStatus,
    /// The error from a snapshot file that can't be read, in this process's folder or in the
    /// backup. It is an empty string if there is no such file.
    pub unreadable: String,
    /// The cluster-wide settings that the snapshot process runs with.
    pub settings: RunningSettings,
    /// Whether the process is taking a snapshot that has made progress within its time limit.
    pub is_advancing: bool,
}

/// The state of the automatic restore that the snapshot master performs when memory is lost, if
/// `snapshot.restore_on_loss` is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// The reasons why lost memory hasn't been restored yet.
    pub blockers: Vec<RestoreBlocker>,
    /// Details of the cluster's last restore, if it was automatic.
    pub rollback: Option<Rollback>,
}

/// One reason why the automatic restore hasn't replaced lost memory yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBlocker {
    /// A description for the operator, including the relevant values.
    pub text: String,
    /// What the operator should do next.
    #[serde(serialize_with = "Remedy::serialize_field")]
    pub remedy: Remedy,
    /// Whether the restore is merely waiting, for example for an unreachable snapshot location, as
    /// opposed to having failed.
    pub is_waiting: bool,
}

/// How far a snapshot process has got with copying its snapshots to the backup location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// The time of the newest snapshot that has a verified backup copy, in microseconds since the
    /// Unix epoch.
    pub verified_us: Option<i64>,
    /// The number of snapshots that don't have a verified backup copy yet.
    pub missing: u64,
    /// Why copies are missing, or why the backup location can't be used. It is empty if nothing has
    /// failed, even while the first attempts to copy are still running.
    pub error: String,
    /// The newest non-empty snapshot in the backup, if it might come from an earlier cluster with
    /// the same name. Only the snapshot master reports this, and only until the backup holds a
    /// non-empty snapshot of the current cluster.
    pub predecessor: Option<SnapshotOrigin>,
}

/// Which cluster took a snapshot, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotOrigin {
    /// The ID of the cluster.
    pub cluster_id: u64,
    /// The time of the snapshot, in microseconds since the Unix epoch.
    pub created_us: i64,
}

/// One snapshot in a snapshot process's reply to SNAPSHOT_LIST.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The name of the snapshot file.
    pub name: String,
    /// When the snapshot was taken, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// The size of the snapshot file in bytes.
    pub file_bytes: u64,
    /// Whether this is a full snapshot, as opposed to an incremental one.
    pub full: bool,
    /// Whether the snapshot can be restored, as far as we can tell without reading all its data.
    pub complete: bool,
    /// The number of blocks that were unreadable (half-written or lost) when the snapshot was
    /// taken.
    pub poisoned_blocks: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{decode, encode};

    #[test]
    fn a_server_state_is_encoded_as_its_text() {
        let unknown = |text: &str| ServerState::Unknown(text.to_owned());
        for (state, text) in [
            (ServerState::Serving, "serving"),
            (ServerState::ServingWithoutLog, "serving without log"),
            (ServerState::Paused, "paused"),
            (ServerState::PausedForReboot, "paused for reboot"),
            (ServerState::Joining, "joining"),
            (ServerState::Rebuilding { percent: 42 }, "rebuilding 42%"),
            (ServerState::Restoring, "restoring"),
            (ServerState::MemoryLost, "memory lost"),
            (ServerState::Moving, "moving"),
            (ServerState::Moved, "moved"),
            (unknown("draining 7%"), "draining 7%"),
            (unknown("rebuilding 042%"), "rebuilding 042%"),
            (ServerState::default(), ""),
        ] {
            let bytes = encode(&text.to_owned());
            assert_eq!(encode(&state), bytes);
            assert_eq!(decode::<ServerState>(&bytes).unwrap(), state);
        }
    }
}
