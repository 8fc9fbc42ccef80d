//! The bodies of control messages: the handshake, status reports, snapshots, restores, and waiting.
//!
//! They are encoded with postcard, which identifies fields by position. Within one protocol
//! version, a field must therefore never be added, removed or reordered.
//!
//! Every connection starts with a [`Hello`] from the client, and the server accepts it with a
//! [`Welcome`]. If the cluster has a secret, a TLS handshake comes first.
//!
//! A snapshot captures all servers at one instant, the *cut*. The snapshot master sends each of
//! these steps to every server, and waits for all replies before it goes on:
//!
//! 1. [`CutPrepare`]: the servers collect the dirty blocks from other machines' caches.
//! 2. CUT_PAUSE: they defer new allocations, and the master waits until earlier ones are zeroed.
//! 3. [`CutSwitch`]: they enter a new snapshot epoch, preserve each block's old contents before its
//!    next write, and withhold their replies to clients. This period is the *hold*.
//! 4. [`CutSync`]: they report their positions in the metadata log.
//! 5. [`CutRelease`]: they resume replying and allocating. The master now gathers the preserved
//!    memory from the snapshot processes, with [`SnapshotCollect`].
//! 6. [`CutEnd`]: they discard the preserved contents.
//!
//! With replicated memory, the servers pause all operations in step 3 instead of withholding
//! replies. They bring their replicas up to date in step 4, and enter the new epoch only in step 5.
//!
//! A restore starts with [`RestoreBegin`], overwrites the memory with ordinary data requests, and
//! finishes with [`RestoreEnd`].

pub(crate) mod mismatch;

pub mod memory;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroU32;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use self::memory::MemoryReport;
pub use crate::codec::{decode, encode};
use crate::lineage::Rollback;
use crate::mapping::PagerReport;
use crate::moves::MoveProgress;
use crate::versions::VersionRange;
use crate::{ClusterSize, Problem, Remedy, Role, Supervision};

/// The feature bits that are negotiated in the handshake. The client requests features in its
/// [`Hello`], and the server's [`Welcome`] contains those that it accepts.
pub mod features {
    /// Every frame body carries a CRC-32.
    pub const CHECKSUM: u32 = 1 << 0;
    /// The server can answer a large read with two frames: the bytes, followed by
    /// [`crate::Corrections`] for any that changed while they were being sent.
    pub const CORRECTIONS: u32 = 1 << 1;
    /// The client can pass large writes through a shared memory buffer; see [`crate::Kind::Stage`].
    pub const STAGING: u32 = 1 << 2;
    /// The server's `Welcome` includes the cluster's ID and a checksum of its server list.
    pub const CLUSTER_ID: u32 = 1 << 3;
    /// Both sides stop using TLS after the server's `Welcome`. The server accepts this on a Unix
    /// socket that nobody relays (see [`SocketUsers`](super::SocketUsers)), and on TCP if it has
    /// `security.encrypt = false`.
    pub const PLAINTEXT: u32 = 1 << 4;
    /// The session has a *progress record* in the server's segment, which counts how much of its
    /// last modifying request has been applied. The client can then safely resend that request
    /// even after the server has restarted.
    pub const PROGRESS: u32 = 1 << 5;
    /// Asks the server to create the session's progress record (see [`PROGRESS`]). The client must
    /// set this only in the session's first HELLO. A record created later would start from zero, so
    /// a resent request could be applied twice.
    pub const NEW_PROGRESS: u32 = 1 << 6;
    /// The client knows only the server's address, and asks for an
    /// [`Introduction`](super::Introduction) to the cluster. The server then doesn't check the
    /// server ID in the HELLO. If the cluster name is empty, it doesn't check the name, the memory
    /// size or the number of replicas either.
    pub const SEED: u32 = 1 << 7;
    /// The bit position of a three-bit field in the features of a [`Hello`](super::Hello). The
    /// field holds the number of replicas according to the client's `mcomp.cfg`, or 0 if the client
    /// doesn't specify it.
    pub const REPLICAS_SHIFT: u32 = 8;
    /// The server takes its memory on demand; see [`super::memory`].
    pub const ON_DEMAND: u32 = 1 << 11;

    /// Extracts the number of replicas from the features of a [`Hello`](super::Hello), or returns
    /// `None` if the client didn't specify it.
    pub fn replicas(features: u32) -> Option<u32> {
        let replicas = (features >> REPLICAS_SHIFT) & 0b111;
        (replicas != 0).then_some(replicas)
    }
}

/// The first message on every connection, from the client to a server or snapshot process. It lets
/// the receiver check that both sides have the same configuration. The reply is a [`Welcome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name. The server rejects the connection if its own is different.
    pub cluster: String,
    /// The role that the client claims, which determines the requests it may send.
    pub role: Role,
    /// The ID of the server or snapshot process that the client expects at this address.
    pub server: u32,
    /// The bytes of memory per server, according to the client's `mcomp.cfg`.
    pub k: u64,
    /// The number of servers that the client knows of, or 0 if it doesn't matter. It is only
    /// checked when the client starts a snapshot or a restore, which must cover every server.
    pub n: u32,
    /// A random ID that the client keeps across reconnects, or nil if it never resends requests.
    /// The server uses it together with the request ID to recognize a resent request.
    pub session: Uuid,
    /// The [`features`] that the client requests.
    pub features: u32,
    /// The users at both ends of the client's Unix socket. `None` over TCP, and without a secret.
    pub socket_users: Option<SocketUsers>,
}

/// The user IDs at both ends of a Unix socket. If the client and the server see different ones,
/// another process may be relaying their connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketUsers {
    /// The user ID of the process that connected.
    pub client: u32,
    /// The user ID of the process that listens.
    pub listener: u32,
}

impl Hello {
    /// Creates a minimal HELLO, which has no session or features, and doesn't specify the number of
    /// servers.
    pub fn new(cluster: &str, role: Role, server: u32, k: u64) -> Hello {
        Hello {
            cluster: cluster.to_owned(),
            role,
            server,
            k,
            n: 0,
            session: Uuid::nil(),
            features: 0,
            socket_users: None,
        }
    }
}

/// The server's reply to a [`Hello`], which completes the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The ID of the replying server or snapshot process.
    pub server: u32,
    /// The size of a block in bytes.
    pub block_size: u32,
    /// The restore epoch that the client must put in its data requests. It rises each time a
    /// snapshot is restored. A replica that started with empty memory sends 0 until it has learned
    /// the epoch.
    pub restore_epoch: u64,
    /// A number that increases each time the server starts. If it has changed after a reconnect,
    /// the server has lost its cached replies, so the outcome of any unanswered request is unknown.
    pub incarnation: u64,
    /// The ID of the server's shared memory segment. If it has changed after a reconnect, the
    /// server no longer has the same memory.
    pub segment: Uuid,
    /// The [`features`] that the server accepted, a subset of those requested.
    pub features: u32,
    /// Whether the server still has the cached replies of the client's session, so that it is safe
    /// to resend unanswered requests.
    pub resumed: bool,
    /// Optional information about the cluster. With [`features::CLUSTER_ID`], it starts with 12
    /// bytes that [`Welcome::cluster_id`] and [`Welcome::address_checksum`] decode. With
    /// [`features::SEED`], an [`Introduction`] follows them.
    pub cluster: Vec<u8>,
}

impl Welcome {
    /// Returns the cluster's unique ID, which is the ID of its metadata log. This is `None` if the
    /// server didn't send it, or if the cluster has no metadata yet.
    pub fn cluster_id(&self) -> Option<u64> {
        Some(u64::from_le_bytes(*self.cluster.first_chunk()?)).filter(|id| *id != 0)
    }

    /// Returns the [`address_checksum`](crate::members::address_checksum) of the server's list of
    /// servers, if it sent one.
    pub fn address_checksum(&self) -> Option<u32> {
        Some(u32::from_le_bytes(
            *self.cluster.get(size_of::<u64>()..)?.first_chunk()?,
        ))
    }

    /// Returns the cluster's settings, if the client asked for them with [`features::SEED`].
    pub fn introduction(&self) -> Option<Introduction> {
        decode(self.cluster.get(size_of::<u64>() + size_of::<u32>()..)?).ok()
    }
}

/// The cluster's basic settings, which a server sends to a client that has no `mcomp.cfg` and knows
/// only the server's address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The cluster's name.
    pub cluster: String,
    /// The bytes of memory per server.
    pub k: u64,
    /// The number of replicas per block.
    pub replicas: u32,
    /// The replying server's address as it appears in the server list, which can differ from the
    /// address that the client dialed.
    pub address: String,
}

/// The number of random low bits in a cluster ID. The bits above them hold the time at which the
/// cluster was first started, in milliseconds since the Unix epoch.
pub const CLUSTER_ID_RANDOM_BITS: u32 = 22;

/// A server's reply to a STATUS request, as used by `mcomp status` and the health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's ID.
    pub id: u32,
    /// What the server is doing, in short. `problems` has the details.
    pub state: ServerState,
    /// The server's process ID.
    pub pid: u32,
    /// A number that increases each time the server starts; see [`Welcome::incarnation`].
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

/// The body of CUT_DRAIN, CUT_PREPARE and CUT_PAUSE, with which the snapshot master asks a server
/// to get ready for a new cut (the instant that a snapshot captures). CUT_RENEW has the same body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepare {
    /// A random ID for this cut, which all later messages about it repeat.
    pub cut: Uuid,
}

/// The body of CUT_PROTECT, which makes a server pause writes rather than abort a job's snapshot
/// for lack of memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutProtect {
    /// The cut's ID.
    pub cut: Uuid,
    /// Whether the job might get no other chance to save. Even the writes that can't be paused then
    /// wait for memory, and a hanging disk doesn't end the pause early.
    pub may_be_last: bool,
}

/// A server's reply to CUT_PREPARE, which says that it is ready to switch to a new snapshot epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutPrepared {
    /// The server's current snapshot epoch. The master chooses a new epoch that is higher than any
    /// server's.
    pub epoch: u64,
    /// The ID of the server's shared memory segment.
    pub segment: Uuid,
    /// The server's restore epoch, which rises each time a snapshot is restored.
    pub restore_epoch: u64,
    /// Whether the server has all its blocks. This is false for a replica that is still being
    /// rebuilt.
    pub has_all_blocks: bool,
}

/// The body of CUT_SWITCH, with which the snapshot master tells a server to enter a new snapshot
/// epoch. The server then withholds its replies to clients until CUT_RELEASE, so that no client can
/// observe some servers before the snapshot's instant and others after it.
///
/// With replicated memory, the server pauses all operations instead, and enters the new epoch only
/// on CUT_RELEASE.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSwitch {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The new snapshot epoch, which is the same for all servers.
    pub epoch: u64,
}

/// The body of CUT_SYNC, which the snapshot master sends once all servers have completed
/// CUT_SWITCH. If the memory is replicated, the server updates some of its replicas to the values
/// that a majority has accepted, so that the snapshot can be copied from its segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSync {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The home servers whose blocks will be copied from the receiver. The receiver stores a
    /// replica for each of them.
    pub homes: Vec<u32>,
}

/// A server's reply to [`CutSync`]: its positions in the metadata log, from which the master finds
/// the allocation table that matches the saved memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutSynced {
    /// The server had already zeroed the memory of all allocations up to this log entry when it
    /// received the snapshot's CUT_SWITCH.
    pub zeroed: u64,
    /// The server's last applied log entry when it received CUT_SYNC.
    pub applied: u64,
}

/// The body of CUT_RELEASE, with which the snapshot master tells a server that all servers have
/// completed CUT_SWITCH, so it can resume replying to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutRelease {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
}

/// A server's reply to [`CutRelease`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutReleased {
    /// How long the server withheld its replies to clients, in microseconds.
    pub held_us: u64,
    /// Whether the server knows that none of its memory was written or mapped by plain address.
    pub is_handle_only: bool,
}

/// The body of CUT_END, with which the snapshot master tells a server that the snapshot has been
/// copied or has failed. The server then frees the block contents that it preserved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CutEnd {
    /// The ID that the master gave this cut in CUT_PREPARE. It is nil if the server has no cut in
    /// progress, and the master only wants to report a failed snapshot.
    pub cut: Uuid,
    /// Why the snapshot failed, or `None` if it succeeded.
    pub failure: Option<String>,
}

/// The body of RESTORE_BEGIN, with which a restore gets exclusive access to a server's memory. The
/// server rejects data requests from all other connections until the restore finishes.
/// RESTORE_REVOKE and RESTORE_JOIN have the same body.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBegin {
    /// A random ID for this restore, which all later messages about it repeat.
    pub restore: Uuid,
}

/// The body of RESTORE_RESERVE, which makes sure that a restore's writes to an on-demand server
/// can't fail for lack of memory. The reply is BUSY while the work goes on, and FULL if it fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreReserve {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The addresses that need memory.
    pub ranges: Vec<Range<u64>>,
    /// Whether they will hold data outside of all allocations, which must never be released.
    pub is_plain: bool,
}

/// The body of RESTORE_POISON, which a restore sends for blocks that were unreadable when the
/// snapshot was taken. The blocks keep the bytes that the restore wrote, but are flagged as lost,
/// so that reading them fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePoison {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The address of the first block to poison.
    pub addr: u64,
    /// The total size of the blocks in bytes, at most [`crate::limits::MAX_SPAN`].
    pub len: u64,
}

/// The body of RESTORE_END, which tells a server that the restore is complete and that it can serve
/// clients again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEnd {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The new restore epoch, which is higher than any server's previous one. Requests from clients
    /// that connected earlier carry an old epoch, and are rejected.
    pub restore_epoch: u64,
    /// Whether all restored bytes outside of the allocations are known to be garbage.
    pub is_handle_only: bool,
}

/// The body of RESTORE_ABORT, which cancels a restore so that the server serves clients again under
/// its old restore epoch. It fails if this restore, or an earlier one that was interrupted, has
/// already written to the memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreAbort {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
}

/// The body of SNAPSHOT_CREATE, which asks the snapshot master to take a snapshot. The master
/// streams [`SnapshotProgress`] frames, and finishes with a [`SnapshotCreated`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotCreate {
    /// Save all blocks.
    Full,
    /// Save only the blocks that have changed since the last snapshot. The master takes a full
    /// snapshot if that isn't possible.
    Incremental,
    /// Save the memory on behalf of a scratch cluster's controller. If there is a baseline and the
    /// memory still matches it, no file is written, and the reply describes the baseline's file.
    Job(Occasion, Option<Baseline>),
    /// Save all blocks in a file that is deleted once this many later ones of its kind descend from
    /// it.
    Rotating(NonZeroU32),
    /// Like `Rotating`, but usually save only the changes since the last such file.
    RotatingIncremental(NonZeroU32),
}

impl SnapshotCreate {
    /// Request IDs from this one on are idempotency keys, which the client draws at random. The
    /// master answers a repeated request with the file of the first.
    pub const FIRST_KEY: u64 = 1 << 63;

    /// Returns the request for a checkpoint, which `keep` later ones replace if that is given.
    pub fn checkpoint(is_incremental: bool, keep: Option<NonZeroU32>) -> SnapshotCreate {
        match keep {
            Some(keep) if is_incremental => SnapshotCreate::RotatingIncremental(keep),
            Some(keep) => SnapshotCreate::Rotating(keep),
            None if is_incremental => SnapshotCreate::Incremental,
            None => SnapshotCreate::Full,
        }
    }
}

/// Why a scratch cluster takes a snapshot by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Occasion {
    /// The job's interval has passed.
    Periodic,
    /// The job has finished its work.
    Finished,
    /// The job was interrupted, or is about to be.
    Interrupted {
        /// Whether the job has declared that its memory is a valid state at any instant.
        is_always_valid: bool,
        /// Whether a checkpoint aborts this snapshot, which then starts over. That is for a job
        /// that still runs after SIGTERM, and might be about to save its work by itself.
        is_preemptible: bool,
    },
    /// The job has finished, but SIGKILL might come before a complete file is written. If there is
    /// an earlier file to build on, only the changes are saved. Otherwise this means `Finished`.
    FinalChanges,
    /// The node daemons have lost their controller. They might not hold the folder's lock, so the
    /// file is marked as late, and nothing is deleted.
    Orphaned {
        /// As for `Interrupted`.
        is_always_valid: bool,
        /// The cut ID of the newest snapshot that the folder had when the cluster started.
        newest_at_start: Option<Uuid>,
    },
}

/// Describes a scratch cluster right after its resume, so that we can later prove that it still
/// holds exactly the snapshot that it has loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    /// The cut ID of that snapshot.
    pub cut: Uuid,
    /// A snapshot epoch that began after the last write of the resume.
    pub epoch: u64,
    /// A hash of the allocation table, the segment IDs and the restore epochs.
    pub digest: [u8; 32],
}

/// A progress report within the streamed reply to SNAPSHOT_CREATE or SNAPSHOT_COLLECT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotProgress {
    /// The bytes of memory processed so far.
    pub done: u64,
    /// The total bytes of memory to process.
    pub total: u64,
}

/// The final frame of the reply to [`SnapshotCreate`], which describes the finished snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCreated {
    /// The ID of the snapshot's cut, the instant that it captures.
    pub cut: Uuid,
    /// The name of the snapshot file in the master's snapshot folder.
    pub name: String,
    /// The path of the snapshot file on the master's machine.
    pub path: String,
    /// Whether this is a full snapshot, as opposed to an incremental one.
    pub full: bool,
    /// The bytes of memory that the file contains, before compression.
    pub memory_bytes: u64,
    /// The size of the snapshot file in bytes.
    pub file_bytes: u64,
    /// The longest time for which any server withheld its replies to clients, in microseconds.
    pub hold_us: u64,
    /// The time from the request until the file was complete, in microseconds.
    pub took_us: u64,
    /// The number of allocations in the snapshot, or `None` if the metadata was unavailable and the
    /// snapshot has no allocation table.
    pub allocations: Option<u64>,
    /// The number of blocks that were unreadable (half-written or lost) when the snapshot was
    /// taken.
    pub poisoned_blocks: u64,
    /// A problem that has slowed the snapshot down, and that the user should hear about.
    pub warning: Option<String>,
}

/// The body of SNAPSHOT_COLLECT, with which the snapshot master asks a snapshot process for its
/// server's memory as it was at the cut (the snapshot's instant). The process streams
/// chunks, [`SnapshotPoison`] and [`SnapshotProgress`] frames, and finishes with a
/// [`SnapshotCollected`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollect {
    /// The ID that the master gave this cut in CUT_PREPARE.
    pub cut: Uuid,
    /// The new snapshot epoch that the master announced in CUT_SWITCH.
    pub epoch: u64,
    /// The segment ID that the server reported for this cut. The request fails if the snapshot
    /// process finds a different segment.
    pub segment: Uuid,
    /// For an incremental snapshot, only blocks that changed in this snapshot epoch or later are
    /// sent. It is 0 for a full snapshot.
    pub since: u64,
    /// The zstd compression level, or 0 for no compression.
    pub level: i32,
    /// The ID of the home server whose blocks to send. Without replicas, this is always the
    /// snapshot process's own server.
    pub home: u32,
    /// Whether the file will be signed, so that its chunks need hashes.
    pub is_signed: bool,
    /// Whether to use all cores, instead of yielding to other programs.
    pub is_urgent: bool,
    /// The name of the master's temporary file. A process that finds it in its own snapshot folder
    /// writes whole stripes there, and sends only their table entries.
    pub file: Option<String>,
    /// Whether to only count the blocks, without reading or sending them.
    pub is_dry_run: bool,
}

/// A frame within the streamed reply to [`SnapshotCollect`]. It lists blocks that were unreadable
/// (half-written or lost) when the snapshot was taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPoison {
    /// The address ranges of the unreadable blocks. Each range consists of whole blocks.
    pub ranges: Vec<Range<u64>>,
}

/// The final frame of the reply to [`SnapshotCollect`]. Its totals let the master check that it has
/// received everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCollected {
    /// The number of chunks that were sent.
    pub chunks: u64,
    /// The total number of blocks listed in the [`SnapshotPoison`] frames.
    pub poisoned_blocks: u64,
    /// Whether the process has found the master's temporary file in its own folder.
    pub shares_folder: bool,
    /// The number of blocks that have changed since the requested epoch.
    pub changed_blocks: u64,
    /// The number of blocks that were last written before that epoch.
    pub unchanged_blocks: u64,
}

/// The body of SNAPSHOT_CHECK, which asks a snapshot process to verify parts of a file in its
/// folder. It streams [`SnapshotProgress`] frames, and finishes with an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotCheck {
    /// The file's name.
    pub name: String,
    /// The cut ID that the file's header must have.
    pub cut: Uuid,
    /// Whether to use all cores, instead of yielding to other programs.
    pub is_urgent: bool,
    /// The parts to verify.
    pub spans: Vec<FileSpan>,
}

/// About 1 MiB or less of a snapshot file, with a description of what it must contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileSpan {
    /// The offsets in the file.
    pub range: Range<u64>,
    /// The encoded table entries of the chunks that fill the span. Empty if it is padding.
    pub entries: Vec<u8>,
}

/// The body of SNAPSHOT_LOAD, which asks a snapshot process to copy memory from a snapshot into its
/// server. It streams [`SnapshotProgress`] frames, and finishes with an empty one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotLoad {
    /// The restore's ID from RESTORE_BEGIN.
    pub restore: Uuid,
    /// The absolute path of the snapshot file.
    pub path: String,
    /// A hash of that file and of those that it builds on.
    pub fingerprint: String,
    /// Whether the server's memory is new, so that zeros needn't be written.
    pub is_zeroed: bool,
    /// What to copy.
    pub ranges: Vec<LoadRange>,
}

/// A range of a snapshot's memory, and where a restore puts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadRange {
    /// The address in the snapshot.
    pub from: u64,
    /// The address in the cluster.
    pub to: u64,
    /// The length in bytes.
    pub len: u64,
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

/// The body of SNAPSHOT_READ, which asks a snapshot process for a byte range of one of its snapshot
/// files. The reply is the file's size as 8 bytes, followed by the requested bytes up to the end of
/// the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotRead {
    /// The name of the file in the snapshot process's folder.
    pub name: String,
    /// The file offset at which to start reading.
    pub offset: u64,
    /// The number of bytes to read, at most [`crate::limits::MAX_PAYLOAD`].
    pub len: u32,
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

/// The body of WAIT, with which a client sleeps on a `u64` word in a server's memory, much like a
/// futex wait. The server replies with the word's value once it meets the condition, or when the
/// timeout expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wait {
    /// The word's address, which must be a multiple of 8.
    pub addr: u64,
    /// The condition to wait for.
    pub until: Until,
    /// The timeout in milliseconds, which the server caps at [`crate::limits::MAX_SLEEP_MS`].
    pub timeout_ms: u64,
    /// The generation (unique ID) of the word's allocation, if the server should check that it
    /// still exists.
    pub generation: Option<crate::Generation>,
    /// The client's fencing token, if the server should check that its lease or lock is still held.
    pub fence: Option<crate::meta::Fence>,
}

/// The condition on a word's value that completes a [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Until {
    /// The word differs from this value.
    Differs(u64),
    /// The word is greater than or equal to this value.
    AtLeast(u64),
}

impl Until {
    /// Whether `value` satisfies the condition.
    pub fn is_met_by(self, value: u64) -> bool {
        match self {
            Until::Differs(seen) => value != seen,
            Until::AtLeast(minimum) => value >= minimum,
        }
    }
}

/// The body of NOTIFY, which wakes the WAIT requests for a word so that they check it again. Write
/// requests do this automatically, but the server can't see a store through a mapping. The reply is
/// a `bool` that says whether anyone was waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    /// The address of the word that has changed.
    pub addr: u64,
    /// The generation (unique ID) of the word's allocation, if the server should check that it
    /// still exists.
    pub generation: Option<crate::Generation>,
}

/// Something on which a client has given up without learning its outcome. A frozen server or a
/// proxy might still hold it. A SETTLE request lists at most [`crate::limits::MAX_SETTLED`] of
/// these, and its empty reply promises that each has either taken effect or never will.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Abandoned {
    /// Without replicas: all unanswered requests of the session with this [ID](Hello::session).
    Session(Uuid),
    /// With replicas: the change of one block by a request or a batch item.
    Change {
        /// The retry ID of the request or item.
        retry_id: crate::replica::RetryId,
        /// The block, counted over all servers.
        block: u64,
    },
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

/// The body of AWAIT, which asks a server to reply once a metadata log entry has taken effect in
/// its memory. Clients send it before they use a new allocation, to be sure that it has been
/// zeroed. The reply is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitApplied {
    /// The index of the log entry to wait for, typically from a [`crate::meta::CommandReply`].
    pub index: u64,
    /// For replicated memory, the ID of a home server that isn't responding. The receiver stores a
    /// replica of that server's blocks, and applies the entry to them on its behalf.
    pub home: Option<u32>,
    /// The addresses that the sender wants to use, or `None` for all. A server with replicated
    /// memory then doesn't wait for other memory to be zeroed. A server that takes its memory on
    /// demand also reserves the allocated parts of the listed ranges, or replies FULL.
    pub within: Option<Vec<Range<u64>>>,
}

impl AwaitApplied {
    /// The maximum number of ranges in `within`.
    pub const MAX_RANGES: usize = 1024;

    /// Asks to wait until the entries up to `index` have been applied to these address ranges. If
    /// there are too many, the request waits for all memory instead.
    pub fn within(index: u64, ranges: Vec<Range<u64>>) -> AwaitApplied {
        AwaitApplied {
            index,
            home: None,
            within: (ranges.len() <= Self::MAX_RANGES).then_some(ranges),
        }
    }
}

/// The body of IDENTIFY, with which a server says who it is after connecting to another server. The
/// receiver verifies this with CONFIRM_IDENTITY, and replies with the ID of its own copy of the
/// Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identify {
    /// The server ID that the sender claims.
    pub server: u32,
    /// A random token that belongs to the sending process. The receiver connects to the known
    /// address of `server`, and asks the process there to confirm the token.
    pub token: Uuid,
    /// The ID of the sender's copy of the Raft log.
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
            socket_users: None,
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
                restore_epoch: 300,
                is_handle_only: false
            }),
            [&id[..], &[0xac, 2, 0]].concat()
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
