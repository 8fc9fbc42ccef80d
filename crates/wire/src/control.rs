//! Bodies of control messages, encoded with postcard.
//!
//! Within a protocol version, no field is added, removed or moved.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use crate::codec::{decode, encode};
use crate::lineage::Rollback;
use crate::mapping::PagerReport;
use crate::moves::MoveProgress;
use crate::versions::VersionRange;
use crate::{ClusterSize, Problem, Role, Supervision};

/// Feature bits of [`Hello`] and [`Welcome`].
pub mod features {
    /// Bodies have a CRC-32.
    pub const CHECKSUM: u32 = 1 << 0;
    /// The reply to a large read may have two parts: the bytes, then [`crate::Corrections`].
    pub const CORRECTIONS: u32 = 1 << 1;
    /// Large writes may use a staging buffer: see [`crate::Kind::Stage`].
    pub const STAGING: u32 = 1 << 2;
    /// `Welcome` names the cluster.
    pub const CLUSTER_ID: u32 = 1 << 3;
    /// Frames after the handshake have no MAC. Only over a Unix socket whose users are at the
    /// beginning of the nonce.
    pub const NO_MAC: u32 = 1 << 4;
    /// The session has a progress record, so an ACCUMULATE can be repeated after a restart of the
    /// server.
    pub const PROGRESS: u32 = 1 << 5;
    /// Only in the first [`Hello`](super::Hello) of a session: the server makes its progress
    /// record. A later record would hide the parts that were finished before.
    pub const NEW_PROGRESS: u32 = 1 << 6;
    /// The sender knows only the address, and gets an [`Introduction`](super::Introduction). The
    /// server ignores the id in the HELLO. After an empty name it also ignores the name, k and the
    /// replicas.
    pub const SEED: u32 = 1 << 7;
    /// Only in [`Hello`](super::Hello): position of the number of replicas in the sender's
    /// mcomp.cfg, in three bits. Zero if the sender does not tell.
    pub const REPLICAS_SHIFT: u32 = 8;

    /// Number of replicas in the features of a [`Hello`](super::Hello), if the sender tells.
    pub fn replicas(features: u32) -> Option<u32> {
        let replicas = (features >> REPLICAS_SHIFT) & 0b111;
        (replicas != 0).then_some(replicas)
    }
}

/// First message on a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Name of the cluster. The server rejects another name.
    pub cluster: String,
    /// Role of the client.
    pub role: Role,
    /// Id of the server or snapshot process that the client wants to reach.
    pub server: u32,
    /// Bytes of each server in the client's mcomp.cfg.
    pub k: u64,
    /// Number of servers that the client knows, or 0. Only requests for the whole memory check it.
    pub n: u32,
    /// Id of the client across connections. Together with the request id it identifies an
    /// operation. Nil if the client never repeats requests.
    pub session: Uuid,
    /// Requested [`features`].
    pub features: u32,
    /// [`NONCE_LEN`] random bytes if the client has a secret, otherwise empty.
    pub auth: Vec<u8>,
}

impl Hello {
    /// A HELLO for any number of servers, without a session, features and a nonce.
    pub fn new(cluster: &str, role: Role, server: u32, k: u64) -> Hello {
        Hello {
            cluster: cluster.to_owned(),
            role,
            server,
            k,
            n: 0,
            session: Uuid::nil(),
            features: 0,
            auth: Vec::new(),
        }
    }
}

/// Length of the nonces in the handshake.
pub const NONCE_LEN: usize = 32;

/// Id of a key during one handshake: a MAC of the client's nonce with that key.
pub type KeyId = [u8; 8];

/// Reply to [`Hello`] of a server with a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Challenge {
    /// Nonce of the server.
    pub nonce: [u8; NONCE_LEN],
    /// Keys that the server accepts for the role, at most two.
    pub keys: Vec<KeyId>,
}

/// Reply of the client to a [`Challenge`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prove {
    /// The chosen key.
    pub key: KeyId,
    /// MAC of the frames of [`Hello`] and [`Challenge`] with that key.
    pub proof: [u8; 32],
}

/// Reply to [`Hello`], or to [`Prove`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// Id of the server.
    pub server: u32,
    /// Size of a block in bytes.
    pub block_size: u32,
    /// Restore epoch that data requests must carry; 0 if a replica with new memory does not know it
    /// yet.
    pub restore_epoch: u64,
    /// Incarnation: it grows with each start of the server. If it has changed, the outcome of
    /// unanswered requests is unknown.
    pub incarnation: u64,
    /// Id of the segment. Another id means other memory.
    pub segment: Uuid,
    /// Accepted [`features`], a subset of the requested ones.
    pub features: u32,
    /// Whether the server still has the stored replies of the session.
    pub resumed: bool,
    /// With [`features::CLUSTER_ID`], 12 bytes: [`Welcome::cluster_id`], and
    /// [`Welcome::address_checksum`]. With [`features::SEED`], an [`Introduction`] follows.
    pub cluster: Vec<u8>,
}

impl Welcome {
    /// Id of the cluster: that of its metadata log. `None` if the server does not name it, or if
    /// the cluster has no metadata yet.
    pub fn cluster_id(&self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.cluster.first_chunk()?)).filter(|id| *id != 0)
    }

    /// The [`address_checksum`](crate::members::address_checksum) of the server's list, if it
    /// tells.
    pub fn address_checksum(&self) -> Option<u32> {
        Some(u32::from_le_bytes(
            *self.cluster.get(size_of::<u64>()..)?.first_chunk()?,
        ))
    }

    /// The reply to [`features::SEED`].
    pub fn introduction(&self) -> Option<Introduction> {
        decode(self.cluster.get(size_of::<u64>() + size_of::<u32>()..)?).ok()
    }
}

/// Values of a server that a client without mcomp.cfg lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// Name of the cluster.
    pub cluster: String,
    /// Bytes of each server.
    pub k: u64,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// Address of this process, as its record has it.
    pub address: String,
}

/// Number of random low bits in the id of a cluster. The others are the time of its first start, in
/// milliseconds since 1970.
pub const CLUSTER_ID_RANDOM_BITS: u32 = 22;

/// Status of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Its id.
    pub id: u32,
    /// What the server is doing, in short. `problems` has the details.
    pub state: ServerState,
    /// Process id.
    pub pid: u32,
    /// Incarnation; see [`Welcome::incarnation`].
    pub incarnation: u64,
    /// Restore epoch.
    pub restore_epoch: u64,
    /// Snapshot epoch.
    pub cut_epoch: u64,
    /// Time since the start of the server in milliseconds.
    pub uptime_ms: u64,
    /// Bytes that the server contributes.
    pub k: u64,
    /// Bytes in blocks that were written at least once.
    pub bytes_used: u64,
    /// Number of open connections.
    pub connections: u64,
    /// Maximum number of connections: the configured one, or that of the limit of open files.
    pub max_connections: u64,
    /// Counters.
    pub counters: Counters,
    /// Problems of the server, the most severe first.
    pub problems: Vec<Problem>,
    /// The pagers that the server has not given up.
    pub pagers: Vec<PagerReport>,
    /// The way in which it was started.
    pub launch: Launch,
    /// Size of the cluster by which it places blocks. When the metadata has a later one, the server
    /// restarts.
    pub cluster_size: ClusterSize,
    /// The move of its memory, while this process is its source or target, and afterwards at the
    /// target.
    pub moving: Option<MoveProgress>,
    /// Cluster versions that it can run.
    pub versions: VersionRange,
}

/// The way in which a server was started. The commands of remedies follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// Name of its systemd unit, if it has one.
    pub unit: Option<String>,
    /// Id of its user.
    pub user: u32,
    /// Absolute path of its mcomp.cfg.
    pub config: String,
    /// Folder of its relative paths, if that is not the folder of mcomp.cfg.
    pub base_dir: Option<String>,
}

impl Launch {
    /// The program that supervises the server. A server does not know of `mcomp up`.
    pub fn supervision(&self) -> Supervision {
        self.unit
            .clone()
            .map_or(Supervision::None, Supervision::Systemd)
    }
}

impl ServerStatus {
    /// See [`crate::is_ready`].
    pub fn is_ready(&self) -> bool {
        crate::is_ready(&self.problems)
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

/// Counters since the start of the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Executed requests by kind.
    pub ops: BTreeMap<String, u64>,
    /// Payload bytes.
    pub bytes: ByteCounters,
    /// Rejected requests, connections and frames by cause.
    pub rejected: BTreeMap<String, u64>,
    /// Cuts.
    pub snapshot: SnapshotCounters,
    /// Half-written blocks that the start of the server has repaired.
    pub repaired_blocks: u64,
    /// Torn and lost blocks, without those of expired pagers. They cannot be read until they are
    /// written completely.
    pub torn_blocks: u64,
}

/// Payload bytes of data requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteCounters {
    /// Bytes sent to clients.
    pub read: u64,
    /// Bytes received from clients.
    pub written: u64,
}

/// Cuts of this server, by result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCounters {
    /// Cuts of successful snapshots.
    pub ok: u64,
    /// Cuts of failed snapshots.
    pub aborted: u64,
    /// Reason of the last failure; empty if there was none.
    pub last_error: String,
}

/// ACTIVITY: the request of a monitor that polls a server several times a second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetActivity {
    /// Number of equal slices in which to count the changes of each replica. The reply has at most
    /// [`GetActivity::MAX_SLICES`], and at most one for each block.
    pub slices: u32,
}

impl GetActivity {
    /// Maximum number of slices. Those of five replicas fit into a control body.
    pub const MAX_SLICES: u32 = 2048;
}

/// Reply to [`GetActivity`]. Its counts only have a meaning as the difference between two replies
/// of one incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The status, with 0 in `bytes_used`, because that takes a pass over all blocks.
    pub status: ServerStatus,
    /// Whether the server is the Raft leader.
    pub is_leader: bool,
    /// Index of the last entry that was applied to the metadata.
    pub applied: u64,
    /// Data requests by duration: element i counts those of at most 2^i µs that no earlier element
    /// counts.
    pub durations: Vec<u64>,
    /// Changes of blocks in each slice, by the home server of the replica. The counts wrap around.
    pub changes: BTreeMap<u32, Vec<u32>>,
}

/// CUT_DRAIN and CUT_PREPARE: joins a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepare {
    /// Id of the cut in all later messages.
    pub cut: Uuid,
}

/// Reply to [`CutPrepare`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepared {
    /// The snapshot epoch before the cut. The new epoch must be higher on every server.
    pub epoch: u64,
    /// Id of the segment.
    pub segment: Uuid,
    /// Restore epoch of the memory.
    pub restore_epoch: u64,
    /// Whether all blocks are present. Replicated blocks may be missing until they are rebuilt.
    pub is_whole: bool,
}

/// CUT_SWITCH: switches to the new snapshot epoch and withholds replies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSwitch {
    /// Id of the cut.
    pub cut: Uuid,
    /// The snapshot epoch of the cut.
    pub epoch: u64,
}

/// CUT_SYNC, for replicated memory, after all servers have switched: updates the blocks of these
/// home servers from a majority of their replicas. The snapshot process then copies them here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSync {
    /// Id of the cut.
    pub cut: Uuid,
    /// Home servers of the blocks. This server has a replica of each.
    pub homes: Vec<u32>,
}

/// CUT_RELEASE: all servers have switched, so replies can be sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutRelease {
    /// Id of the cut.
    pub cut: Uuid,
}

/// Reply to [`CutRelease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutReleased {
    /// Duration of the hold in microseconds.
    pub held_us: u64,
    /// Positions of the server in the log of the metadata.
    pub log: CutLog,
}

/// Positions of a server in the log of the metadata during a cut. Each is the index of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutLog {
    /// The server had zeroed its memory up to this entry before its switch.
    pub ready: u64,
    /// The last applied entry at an instant after its switch, and before any server released.
    pub first: u64,
    /// The last applied entry at an instant after all servers had switched.
    pub last: u64,
}

/// CUT_END: the copy has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutEnd {
    /// Id of the cut; nil if the snapshot has failed before or after its cut.
    pub cut: Uuid,
    /// Reason of a failure; `None` after a successful snapshot.
    pub failure: Option<String>,
}

/// RESTORE_BEGIN: closes the memory to all other connections. Also the body of RESTORE_REVOKE.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBegin {
    /// Id of the restore.
    pub restore: Uuid,
}

/// RESTORE_POISON: makes blocks lost, with the bytes that the restore has written to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoison {
    /// Id of the restore.
    pub restore: Uuid,
    /// Address of the first block.
    pub addr: u64,
    /// Bytes of the blocks, at most [`crate::limits::MAX_SPAN`].
    pub len: u64,
}

/// RESTORE_END: opens the memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEnd {
    /// Id of the restore.
    pub restore: Uuid,
    /// The new restore epoch, higher than that of any server.
    pub restore_epoch: u64,
}

/// RESTORE_ABORT: opens the memory in its old epoch, if nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreAbort {
    /// Id of the restore.
    pub restore: Uuid,
}

/// SNAPSHOT_CREATE.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCreate {
    /// Whether to save only the blocks that have changed since the newest snapshot, if possible.
    pub incremental: bool,
}

/// Progress of a SNAPSHOT_CREATE or SNAPSHOT_COLLECT, in a frame before the last one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// Bytes of memory that were processed.
    pub done: u64,
    /// Bytes of memory in total.
    pub total: u64,
}

/// Last frame of the reply to [`SnapshotCreate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCreated {
    /// Id of the cut.
    pub cut: Uuid,
    /// Name of the file in the master's snapshot folder.
    pub name: String,
    /// Path of the file on the master's machine.
    pub path: String,
    /// Whether the snapshot is full.
    pub full: bool,
    /// Bytes of memory in the file.
    pub memory_bytes: u64,
    /// Size of the file in bytes.
    pub file_bytes: u64,
    /// Longest hold of a server in microseconds.
    pub hold_us: u64,
    /// Time from the request to the finished file in microseconds.
    pub took_us: u64,
    /// Number of saved allocations; `None` if the metadata was unavailable.
    pub allocations: Option<u64>,
    /// Number of allocations that are missing, because they changed during the cut.
    pub missing_count: u64,
    /// Names of the first missing allocations, at most 64. An address stands for an allocation
    /// without a name.
    pub missing: Vec<String>,
    /// Number of blocks that were torn or lost at the cut.
    pub poisoned_blocks: u64,
}

/// SNAPSHOT_COLLECT: copies the segment of this machine as of a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollect {
    /// Id of the cut.
    pub cut: Uuid,
    /// The snapshot epoch of the cut.
    pub epoch: u64,
    /// Id of the segment.
    pub segment: Uuid,
    /// 0 for all blocks, or the epoch since which a block must have changed.
    pub since: u64,
    /// Compression level of zstd; 0 for no compression.
    pub level: i32,
    /// Home server of the wanted blocks. Without replicas, the server of this machine.
    pub home: u32,
}

/// Blocks that were torn or lost at the cut, in a frame before the last one of the reply to
/// [`SnapshotCollect`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPoison {
    /// Addresses of runs of whole blocks.
    pub runs: Vec<Range<u64>>,
}

/// Last frame of the reply to [`SnapshotCollect`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollected {
    /// Number of chunks.
    pub chunks: u64,
    /// Number of blocks in all [`SnapshotPoison`].
    pub poisoned_blocks: u64,
}

/// Status of a snapshot process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotterStatus {
    /// Its id.
    pub id: u32,
    /// Whether it is the master.
    pub master: bool,
    /// Process id.
    pub pid: u32,
    /// Number of successful snapshots.
    pub ok: u64,
    /// Number of failed snapshots.
    pub aborted: u64,
    /// Reason of the newest failure; empty if the newest snapshot succeeded.
    pub last_error: String,
    /// File name of the last successful snapshot; empty if there is none.
    pub last: String,
    /// Rejections by cause.
    pub rejected: BTreeMap<String, u64>,
    /// Number of poisoned blocks in the newest snapshot.
    pub poisoned_blocks: u64,
    /// Age of the newest complete snapshot in its folder, in milliseconds. `None` without one, or
    /// if its date is in the future.
    pub age_ms: Option<u64>,
    /// Time whose writes may be in no snapshot of its folder, in milliseconds. It is at most the
    /// age of the cluster.
    pub unsaved_ms: u64,
    /// Whether that time is too long for its schedule.
    pub is_overdue: bool,
    /// None without a backup.
    pub backup: Option<BackupStatus>,
    /// State of the automatic restore.
    pub recovery: RecoveryStatus,
    /// Error of a snapshot file in its folder or in the backup that cannot be read; empty if there
    /// is none.
    pub unreadable: String,
}

/// State of `snapshot.restore_on_loss` in the master.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// Reasons why lost memory is not restored yet.
    pub blockers: Vec<RestoreBlocker>,
    /// The last restore of the cluster, if it was an automatic one.
    pub rollback: Option<Rollback>,
}

/// A reason why lost memory is not restored yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBlocker {
    /// Description, with the values.
    pub text: String,
    /// The next step of an operator.
    pub remedy: String,
    /// Whether the restore only waits for a reply. Otherwise it has failed.
    pub is_waiting: bool,
}

/// SNAPSHOT_READ: reads bytes of a file. The reply has the size of the file in 8 bytes, and then
/// the bytes that exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRead {
    /// Name of the file in the folder of the process.
    pub name: String,
    /// Offset of the first byte.
    pub offset: u64,
    /// Number of bytes, at most [`crate::limits::MAX_PAYLOAD`].
    pub len: u32,
}

/// The copies in the backup of the snapshots in the folder of one snapshot process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// Time of the newest snapshot with a verified copy, in microseconds since 1970.
    pub verified_us: Option<i64>,
    /// Number of snapshots without a verified copy.
    pub missing: u64,
    /// Reason why copies are missing, or the backup cannot be used. Empty while the first attempts
    /// are in progress.
    pub error: String,
}

/// WAIT: the server replies with the value of a word, a u64, when the word meets a condition or the
/// time is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// Address of the word, a multiple of 8.
    pub addr: u64,
    /// The condition.
    pub until: Until,
    /// Timeout in milliseconds. The server lowers it to [`crate::limits::MAX_SLEEP_MS`].
    pub timeout_ms: u64,
    /// Generation of the word's allocation, if it is checked.
    pub generation: Option<crate::Generation>,
    /// Fencing token, if the client has one.
    pub fence: Option<crate::meta::Fence>,
}

/// Condition that ends a [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Until {
    /// The word has another value than this one.
    Differs(u64),
    /// The word has this value or a higher one.
    AtLeast(u64),
}

impl Until {
    /// Whether a word with this value ends the wait.
    pub fn is_met_by(self, value: u64) -> bool {
        match self {
            Until::Differs(seen) => value != seen,
            Until::AtLeast(minimum) => value >= minimum,
        }
    }
}

/// NOTIFY: the connections that wait for a word read it again. The reply tells whether there were
/// any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    /// Address of the word.
    pub addr: u64,
    /// Generation of the word's allocation, if it is checked.
    pub generation: Option<crate::Generation>,
}

/// A snapshot in the reply to SNAPSHOT_LIST.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// Name of the file.
    pub name: String,
    /// Time of the cut, in microseconds since 1970.
    pub created_us: i64,
    /// Size of the file in bytes.
    pub file_bytes: u64,
    /// Whether the snapshot is full.
    pub full: bool,
    /// Whether the snapshot can be restored, as far as known without reading its chunks.
    pub complete: bool,
    /// Number of blocks that were torn or lost at the cut.
    pub poisoned_blocks: u64,
}

/// AWAIT: the server replies when it has applied a log entry to its memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitApplied {
    /// Index of the entry, from a [`crate::meta::CommandReply`].
    pub index: u64,
    /// The home server of the memory, if it does not reply. This server applies the entry to its
    /// replicas in its place.
    pub home: Option<u32>,
}

/// Claim of a server that it has opened this connection. The reply is the disk id of the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identify {
    /// Id of the server.
    pub server: u32,
    /// Random number of its process. The server at the address of `server` confirms it.
    pub token: Uuid,
    /// Id of its metadata log.
    pub disk: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Kind, Malformed};

    #[test]
    fn a_server_state_is_encoded_as_its_text() {
        let unknown = |text: &str| ServerState::Unknown(text.to_owned());
        for (state, text) in [
            (ServerState::Serving, "serving"),
            (ServerState::ServingWithoutLog, "serving without log"),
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

    #[test]
    fn golden_hello() {
        let hello = Hello {
            cluster: "demo".into(),
            role: Role::Client,
            server: 1,
            k: 16384,
            n: 3,
            session: Uuid::from_u128(0x0102),
            features: features::CHECKSUM,
            auth: Vec::new(),
        };
        let bytes = encode(&hello);
        #[rustfmt::skip]
        assert_eq!(bytes, [
            4, b'd', b'e', b'm', b'o', 1, 1, 0x80, 0x80, 1, 3,
            16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2,
            1, 0,
        ]);
        assert_eq!(decode::<Hello>(&bytes), Ok(hello));
        assert!(decode::<Hello>(&bytes[..9]).is_err());
        assert_eq!(decode::<CutRelease>(&[16; 18]), Err(Malformed::Trailing(1)));
    }

    #[test]
    fn golden_restore() {
        let restore = Uuid::from_u128(0x0102);
        let id = [16, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2];
        assert_eq!(encode(&RestoreBegin { restore }), id);
        assert_eq!(
            encode(&RestoreEnd {
                restore,
                restore_epoch: 300
            }),
            [&id[..], &[0xac, 2]].concat()
        );
        assert_eq!(encode(&RestoreAbort { restore }), id);
        assert_eq!(decode::<RestoreAbort>(&id), Ok(RestoreAbort { restore }));
        let kinds = [Kind::RestoreBegin, Kind::RestoreEnd, Kind::RestoreAbort];
        assert_eq!(kinds.map(|kind| kind as u8), [0x38, 0x39, 0x3a]);
    }

    #[test]
    fn golden_empty_body() {
        assert_eq!((encode(&()), decode::<()>(&[])), (Vec::new(), Ok(())));
        assert_eq!(decode::<()>(&[0]), Err(Malformed::Trailing(1)));
    }

    #[test]
    fn a_claimed_length_is_not_believed() {
        let claim = [0xff, 0xff, 0xff, 0xff, 0x0f, b'x'];
        assert!(decode::<Hello>(&claim).is_err());
    }
}
