//! The commands and queries with which clients use the cluster's metadata (allocations, sessions,
//! leases, locks and the server list), and their results.
//!
//! A client can send a [`CommandRequest`] or a [`Query`] to any server. Commands go through the
//! Raft log and are executed by the state machine in the `meta` crate. Queries only read.
//!
//! These types are encoded with postcard ([`crate::control::encode`]), both on the wire and in the
//! log on disk, so the order of their fields and variants must not change. [`crate::limits`]
//! defines the limits on their values.
//!
//! Timestamps are in *cluster time*, a millisecond clock that only the Raft leader advances.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::lineage::{SnapshotEvent, SnapshotRecords};
use crate::members::{
    ListPosition, MemberState, RemovalCheck, RemovedServer, ServerLocation, ServerMove,
    ServerRecord, VersionRange, address_checksum,
};
use crate::{BLOCK_SIZE, ClusterSize, Malformed, limits};

#[cfg(test)]
mod golden;

/// The body of a COMMAND request: a metadata command, plus the fields that make it safe to retry.
/// If a session resends a command with the same number and nonce, it gets the stored reply, and the
/// command isn't executed again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The session that issues the command, or nil for [`Command::OpenSession`].
    pub session: Uuid,
    /// The command's sequence number within its session, starting at 1. Commands that can block
    /// have a separate sequence that starts at [`FIRST_WAIT`]. The number is ignored for
    /// [`Command::OpenSession`].
    pub number: u64,
    /// The client has received the replies to all commands up to this number, so the servers can
    /// discard their stored copies.
    pub acked_up_to: u64,
    /// The command to execute.
    pub command: Command,
    /// A random value that is new for each command, or 0. If a client's virtual machine is cloned,
    /// both copies use the same session and sequence numbers, and only the nonce distinguishes
    /// their commands from retries.
    pub nonce: u64,
}

impl CommandRequest {
    /// Builds the request for a command that doesn't need a session.
    pub fn without_session(command: Command) -> CommandRequest {
        CommandRequest {
            session: Uuid::nil(),
            number: 0,
            acked_up_to: 0,
            command,
            nonce: 0,
        }
    }

    /// Builds a request that closes a session on behalf of a process that has exited. We don't know
    /// which sequence numbers that process used, so we take the highest one that a non-blocking
    /// command can have.
    pub fn closing(session: Uuid) -> CommandRequest {
        let number = FIRST_WAIT - 1;
        CommandRequest {
            session,
            number,
            acked_up_to: number - 1,
            command: Command::CloseSession,
            nonce: 0,
        }
    }
}

/// The first sequence number for commands that can block on other clients ([`Command::may_wait`]).
/// They can complete in any order, so they are numbered separately and `acked_up_to` doesn't apply
/// to them.
pub const FIRST_WAIT: u64 = 1 << 63;

/// A change to the metadata, which is replicated as an entry in the Raft log. Most commands come
/// from clients. Those that change the server list come from operators or from the servers
/// themselves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a client session, which can own allocations and hold locks. The result is
    /// [`CommandResult::Session`].
    OpenSession {
        /// A random ID that matches the reply to this request, since there is no session yet to
        /// identify it.
        token: Uuid,
        /// How long the session survives without a heartbeat, in milliseconds.
        ttl_ms: u64,
    },
    /// A heartbeat that keeps the session from expiring. If it is sent with sequence number 0, its
    /// reply isn't stored.
    KeepAlive,
    /// Closes the session and releases its locks. Its allocations pass to the cluster, except that
    /// those labeled [`EPHEMERAL`] are freed.
    CloseSession,
    /// Allocates zeroed memory, and returns the new [`Allocation`].
    Allocate(AllocationSpec),
    /// Frees an allocation. The sender doesn't have to be its owner.
    Free {
        /// The allocation's start address.
        addr: u64,
        /// The generation (unique ID) that the allocation must have, if given. This protects a
        /// newer allocation that has reused the address.
        generation: Option<u64>,
    },
    /// Grows or shrinks an allocation in place, and returns the updated [`Allocation`].
    Resize {
        /// The allocation's start address.
        addr: u64,
        /// The new size in bytes.
        size: u64,
        /// The generation (unique ID) that the allocation must have, if given. This protects a
        /// newer allocation that has reused the address.
        generation: Option<u64>,
    },
    /// Transfers an allocation's name, lease, owner and labels to a new allocation, and frees the
    /// old one. A client uses this after copying an allocation that it couldn't resize in place.
    Replace {
        /// The start address of the old allocation.
        from: u64,
        /// The start address of the new allocation, which must belong to this session and have
        /// neither a name nor a lease.
        to: u64,
        /// The new allocation's generation. Generations increase over time, so if the allocation at
        /// `from` has a higher one, it isn't the allocation that the client copied, and the command
        /// is rejected.
        generation: u64,
    },
    /// Renews an allocation's lease, so that it expires `lease_ms` from now. Returns the updated
    /// [`Lease`].
    Renew {
        /// The ID of the lease to renew.
        lease: Uuid,
        /// The lease's new duration in milliseconds.
        lease_ms: u64,
    },
    /// Releases a lease, and frees the leased allocation.
    Release {
        /// The ID of the lease to release.
        lease: Uuid,
    },
    /// Transfers a lease to another session. The returned [`Lease`] has a new fencing token, which
    /// invalidates the previous holder's token.
    Transfer {
        /// The ID of the lease to transfer.
        lease: Uuid,
        /// The session that becomes the new holder.
        to: Uuid,
    },
    /// Acquires a lock, or one permit of a semaphore. The result is [`CommandResult::Locked`].
    Acquire {
        /// The name of the lock or semaphore.
        name: String,
        /// How many holders are allowed at the same time, which is 1 for a lock.
        permits: u32,
        /// How long to wait for the lock, in milliseconds. With 0, the command fails at once if the
        /// lock is taken.
        wait_ms: u64,
    },
    /// Releases a lock or semaphore permit, or cancels a command that is still waiting for one or
    /// at a barrier.
    Unlock {
        /// The name of the lock, semaphore or barrier.
        name: String,
        /// The sequence number of the `Acquire` or `Arrive` command to undo. If that command was
        /// delayed and arrives after the `Unlock`, it is rejected.
        taken_by: u64,
    },
    /// Waits at a barrier until all parties have arrived. The result is [`CommandResult::Passed`].
    Arrive {
        /// The name of the barrier.
        name: String,
        /// How many `Arrive` commands it takes to open the barrier. They can come from the same
        /// session or from different ones.
        parties: u32,
        /// How long to wait for the other parties, in milliseconds.
        wait_ms: u64,
    },
    /// Frees all allocations that have lost their owner ([`Owner::Orphaned`]), except for any that
    /// are still leased.
    FreeOrphans,
    /// Uploads one part of a snapshot's allocation table during a restore. No memory can be
    /// allocated until the last part arrives. The uploaded table then replaces the current one, and
    /// all sessions, leases and locks are dropped.
    ReplaceAllocations {
        /// The index of this part. Part 0 starts a new table.
        part: u32,
        /// Whether this is the last part of the table.
        last: bool,
        /// All future fencing tokens and generations will be greater than this number. The snapshot
        /// may come from a cluster whose log is lost, and we must not reissue any token that the
        /// old cluster handed out. Only the value in the last part counts, and it must not exceed
        /// [`limits::MAX_SERIAL_GIVEN`].
        above: u64,
        /// The allocations in this part of the table.
        allocations: Vec<Allocation>,
    },
    /// Sent by a server with replicated blocks when it starts, to register its segment as one of
    /// the replicas. It needs no session. The result is [`CommandResult::Joined`].
    Join {
        /// The ID of the joining server.
        server: u32,
        /// The ID of the server's segment. If it differs from the recorded ID, the server has lost
        /// its previous memory.
        memory: Uuid,
        /// The ID of the sender's copy of the Raft log. If this shows that the sender is the target
        /// of a server move, the command also commits that move.
        disk: u64,
        /// The highest membership epoch (version of the replica set) in which this segment has
        /// taken part in Paxos rounds, or 0 for a new segment.
        epoch: u64,
    },
    /// An operator's announcement that a server is going to move to another address. The old
    /// process keeps serving until a later log entry commits the move.
    Move {
        /// The ID of the server to move.
        server: u32,
        /// Where the server is moving to. `None`, or the server's current address, cancels the
        /// move.
        location: Option<ServerLocation>,
    },
    /// An operator's command to add a server, whose memory extends the end of the address space.
    AddServer {
        /// The new server's ID, which must equal the current number of servers.
        server: u32,
        /// The new server's network addresses and failure zone.
        location: ServerLocation,
        /// The cluster versions that the new server can run, as reported in its status.
        versions: VersionRange,
        /// The number of replicas per block.
        replicas: u32,
        /// The membership epoch in which the sender saw that every server had its complete memory.
        /// The command is rejected if the epoch has changed, because a server may have lost its
        /// memory since.
        epoch: u64,
    },
    /// Sent by a server once it has received all the replicas that move to it in the current step
    /// of adding a server. This starts the next step. It needs no session.
    CopiesReceived {
        /// The ID of the server that received the replicas.
        server: u32,
        /// The ID of the segment that now holds the replicas.
        memory: Uuid,
        /// The cluster size, including the number of the step that has been completed.
        shape: ClusterSize,
        /// The number of replicas per block.
        replicas: u32,
        /// The membership epoch in which the sender saw that the servers had their complete memory.
        /// The command is rejected if the epoch has changed, because a server may have lost its
        /// memory since.
        epoch: u64,
    },
    /// What a server submits to the log in place of a client's [`Command::OpenSession`]. It adds
    /// where the client connected from, so that the number of sessions per origin can be limited.
    OpenSessionFrom {
        /// The random request ID from the client's [`Command::OpenSession`].
        token: Uuid,
        /// How long the session survives without a heartbeat, in milliseconds.
        ttl_ms: u64,
        /// The IP address or local user that the client connected from.
        origin: SessionOrigin,
    },
    /// An operator's command to terminate another client's session, as if it had expired. The
    /// sender needs no session of its own.
    EndSession {
        /// The ID of the session to terminate.
        session: Uuid,
    },
    /// Sent by a server without replicas to register its segment, and to learn whether it has lost
    /// an earlier one. It needs no session. The result is [`CommandResult::MemoryReported`].
    ReportMemory {
        /// The ID of the reporting server.
        server: u32,
        /// The ID of the server's current segment.
        memory: Uuid,
        /// What to do if another segment is on record.
        on_loss: OnLoss,
    },
    /// Atomically assigns names and labels to unnamed allocations: either all of them are
    /// published, or none. Their ownership passes from the session to the cluster, unless the new
    /// labels include [`EPHEMERAL`]. This lets a program fill its allocations first, so that others
    /// never see them half-written.
    ///
    /// The reply contains only the first allocation, so that its size doesn't depend on the length
    /// of the list.
    Publish(Vec<Publication>),
    /// Takes a reference to an allocation that a program is about to map. As long as references
    /// exist, the allocation can't move or shrink, and its memory isn't reused even if it is freed.
    Retain {
        /// The allocation's start address.
        addr: u64,
        /// The allocation's generation (its unique ID). It is fine if the allocation has been freed
        /// already, as long as another reference keeps its memory alive.
        generation: u64,
        /// The minimum size in bytes that the allocation must have. It may have shrunk since the
        /// client looked it up.
        size: u64,
    },
    /// Drops a reference that was taken with [`Command::Retain`] or [`Command::RetainSoftly`].
    /// References are also dropped when their session closes or expires.
    Unretain {
        /// The sequence number of the command that took the reference.
        taken_by: u64,
    },
    /// Reports that a clone of the client, such as a copied virtual machine, is using the same
    /// session. The session then rejects all further commands, and expires. This command is sent
    /// with sequence number 0.
    ReportCopy,
    /// Renames an allocation. If another allocation already has the new name, that one is freed in
    /// the same step. The sender doesn't have to be the owner.
    Rename {
        /// The allocation's current name.
        from: String,
        /// The allocation's new name.
        to: String,
    },
    /// Frees an allocation by name. The lookup is part of the command, so it can't race with a
    /// rename. The sender doesn't have to be the owner.
    FreeNamed {
        /// The name of the allocation to free.
        name: String,
    },
    /// Frees this session's allocations that carry the given label and have neither a name nor a
    /// lease. By labeling its unpublished allocations uniquely, a client can clean up even if it
    /// never received the reply to its [`Command::Allocate`] or [`Command::Publish`].
    Discard {
        /// The key and value of the label to match.
        label: (String, String),
    },
    /// Records in the metadata that a snapshot was taken or restored. It needs no session.
    Record(SnapshotEvent),
    /// Sent by a server to update its own record in the server list. It needs no session.
    Describe {
        /// The sender's server ID.
        server: u32,
        /// The ID of the sender's copy of the Raft log. It selects the record to update, since a
        /// server that is moving has one record for each of its processes.
        disk: u64,
        /// The sender's addresses and zone, according to its own `mcomp.cfg`.
        location: ServerLocation,
        /// The cluster versions that the sender can run.
        versions: VersionRange,
    },
    /// Proposed by the Raft leader when the process at a server's address has a different copy of
    /// the log than the one on record, for example because it lost its disk. This records the new
    /// copy, so that it can become a Raft member. It needs no session.
    AdmitDisk {
        /// The ID of the server whose record to update.
        server: u32,
        /// The address of the process. It selects the record to update, since a server that is
        /// moving has one record for each of its processes.
        address: String,
        /// The ID of the Raft log copy that the leader found at that address.
        disk: u64,
    },
    /// An operator's command to remove the highest-numbered server. Unless `discard` is set, this
    /// only starts a [`RemovalCheck`], and the server is removed once that has found no data in its
    /// memory.
    RemoveServer {
        /// The ID of the server to remove, which must be the highest.
        server: u32,
        /// The number of replicas per block.
        replicas: u32,
        /// Whether to remove the server at once, discarding any data that programs have written to
        /// its memory outside of allocations.
        discard: bool,
        /// The membership epoch in which the sender saw that all other servers had their complete
        /// memory. The command is rejected if the epoch has changed since.
        epoch: u64,
    },
    /// Sent by each server that stores a replica of the memory of a server being removed. It has
    /// blocked access to that replica and searched it for data, and reports the result. It needs no
    /// session.
    RemovalChecked {
        /// The ID of the reporting server, not of the one being removed.
        server: u32,
        /// Identifies the check that this report belongs to; see [`RemovalCheck::epoch`].
        epoch: u64,
        /// The address of a block that contains data, if the search found one.
        written: Option<u64>,
    },
    /// Commits or cancels a server move that was announced with [`Command::Move`]. Only the first
    /// decision on each attempt has an effect. It needs no session.
    DecideMove {
        /// The ID of the server being moved.
        server: u32,
        /// Identifies the move attempt by the index of the log entry that announced it.
        attempt: u64,
        /// `true` commits the move, so that the new process becomes the server. `false` cancels it.
        switches: bool,
    },
    /// An operator's command to raise the cluster version, which selects the wire and file formats.
    /// It is rejected unless every server process has reported that it can run the new version.
    Upgrade {
        /// The version to activate, which is one above the active version.
        version: u16,
    },
    /// Looks up a name and takes a *soft reference* to its allocation, so that a reader can finish
    /// even if the allocation is replaced or freed meanwhile. The result is
    /// [`CommandResult::RetainedSoftly`].
    ///
    /// Unlike [`Command::Retain`], this never makes another command fail. The reference is revoked
    /// if the allocation is resized, or if it has been freed and another command needs the memory.
    /// Otherwise it lasts until [`Command::Unretain`] or the end of the session.
    RetainSoftly {
        /// The allocation's name.
        name: String,
    },
    /// Allocates zeroed memory as the next *child* of another allocation ([`Owner::Parent`]), and
    /// returns the new [`Allocation`]. It needs no session.
    AddChild {
        /// The allocation that gets the child. It must not be a child itself.
        parent: ParentId,
        /// The [`ChildrenPage::version`] that the sender saw. If the children have changed since,
        /// the command fails with [`crate::Status::Exists`], so a resent copy has no effect.
        version: u64,
        /// What to allocate. It must have neither a name nor a lease.
        spec: AllocationSpec,
    },
    /// Frees all children of an allocation. It needs no session.
    FreeChildren {
        /// The allocation whose children to free.
        parent: ParentId,
        /// The generation that the first child must have. Otherwise the command does nothing, so a
        /// resent copy can't free newer children.
        first: u64,
    },
    /// Revokes the soft references that are all that keeps a freed allocation alive. An allocation
    /// does that by itself if it lacks addresses, but the log doesn't know of a lack of memory.
    Reclaim,
}

/// What a [`Command::ReportMemory`] does if the server has lost the segment that is on record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnLoss {
    /// Keep the record, because the lost segment might still turn up.
    Wait,
    /// Record the new segment, which a restore has filled.
    Restored,
    /// Record the new segment, because an operator has accepted that its memory reads as zeros.
    /// Children that this affects get the label [`LOST`].
    Accept,
}

/// The label (key and value) of a child whose contents can't be trusted, because it, its parent or
/// a sibling has lost memory ([`OnLoss::Accept`]). It replaces all other labels of the child.
pub const LOST: (&str, &str) = ("contents", "lost");

/// Identifies an allocation in the commands and queries about its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentId {
    /// The allocation's start address.
    pub addr: u64,
    /// The allocation's generation (its unique ID), which guards against reuse of the address.
    pub generation: u64,
}

impl ParentId {
    /// Returns the error message for the case that the allocation no longer exists.
    pub fn gone_message(self) -> String {
        format!(
            "the allocation at {} was freed, replaced, moved or shrunk: open it again",
            self.addr
        )
    }
}

/// One of the allocations that a [`Command::Publish`] gives a name to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// The allocation's start address.
    pub addr: u64,
    /// The allocation's generation (its unique ID), which guards against reuse of the address.
    pub generation: u64,
    /// The name to publish the allocation under.
    pub name: String,
    /// Key-value labels, which replace any that the allocation had before.
    pub labels: Vec<(String, String)>,
    /// What to do if another allocation already has this name.
    pub replaces: Replaces,
}

/// Whether publishing a draft can take a name away from an existing allocation. If it does,
/// that allocation is freed in the same step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replaces {
    /// The name must not be in use.
    Nothing,
    /// The name can be unused, or belong to any allocation.
    Anything,
    /// The name must currently belong to the allocation with this generation (unique ID). This
    /// makes publishing a compare-and-swap.
    Generation(u64),
}

/// Where a session's client connected from, as seen by the server that it contacted. Each origin is
/// limited to a share of the available sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionOrigin {
    /// The client connected over the network, from this IP address.
    Address(IpAddr),
    /// The client runs on the same machine as the server, and is identified by its Unix user.
    User {
        /// The ID of the server that the client connected to.
        server: u32,
        /// The client's Unix user ID.
        id: u32,
    },
}

impl fmt::Display for SessionOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SessionOrigin::Address(ip) => write!(f, "address {ip}"),
            SessionOrigin::User { server, id } => write!(f, "user {id} at server {server}"),
        }
    }
}

impl Command {
    /// Whether the command can block, waiting for a lock or at a barrier.
    pub fn may_wait(&self) -> bool {
        matches!(self, Command::Acquire { .. } | Command::Arrive { .. })
    }
}

/// The description of an allocation that is to be created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationSpec {
    /// The requested size in bytes, at least 1.
    pub size: u64,
    /// An optional name, which must not be in use by another allocation.
    pub name: Option<String>,
    /// The duration of the allocation's lease in milliseconds. When the lease expires, the memory
    /// is freed. `None` requests an allocation without a lease.
    pub lease_ms: Option<u64>,
    /// For a leased allocation, whether clients are allowed to write to it without the lease's
    /// fencing token.
    pub shared: bool,
    /// Key-value labels to attach to the allocation.
    pub labels: Vec<(String, String)>,
    /// Servers on which the allocation must not be placed, because the client can't reach them.
    pub avoid: Vec<u32>,
    /// An explicit placement: the server ID and the size in bytes of each part, in the order of the
    /// allocation's contents. The sizes must add up to `size`.
    ///
    /// - If the list is empty, the allocator chooses the servers.
    /// - A single part creates an ordinary allocation on that server.
    /// - Two to [`limits::MAX_EXTENTS`] parts create a *split* allocation, with one [`Extent`] per
    ///   part. Every size except the last must be a positive multiple of [`BLOCK_SIZE`].
    ///
    /// `avoid` doesn't apply to these parts.
    pub parts: Vec<(u32, u64)>,
    /// Whether any free memory will do if the requested placement has no room, or would
    /// [fill a server](crate::shares). `parts` is then only a preference, and the result can be a
    /// split allocation even if `parts` is empty. Set this if the memory is accessed through
    /// handles, not as `addr + offset`, and is never resized.
    ///
    /// An allocation with a lease is never split.
    pub flexible: bool,
}

/// The label (key and value) that makes an allocation ephemeral: it is freed when the session that
/// owns it closes or expires.
pub const EPHEMERAL: (&str, &str) = ("lifetime", "session");

/// Whether an allocation's labels include [`EPHEMERAL`].
pub fn is_ephemeral(labels: &[(String, String)]) -> bool {
    labels
        .iter()
        .any(|(key, value)| (key.as_str(), value.as_str()) == EPHEMERAL)
}

/// An allocated range of the cluster's memory, as the metadata reports it to clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The start address, by which commands refer to the allocation. If the allocation is split
    /// across servers, this is the address of its first extent.
    pub addr: u64,
    /// The size in bytes that the client requested, summed over all extents.
    pub size: u64,
    /// The number of bytes that the allocator reserved, which is at least `size`.
    pub capacity: u64,
    /// A unique ID that is never reused, even if the address is. The allocation gets a new
    /// generation when it moves or shrinks.
    pub generation: u64,
    /// The allocation's name, if it has one.
    pub name: Option<String>,
    /// Who owns the allocation.
    pub owner: Owner,
    /// The allocation's lease, if it has one.
    pub lease: Option<Lease>,
    /// Key-value labels that clients have attached to the allocation.
    pub labels: Vec<(String, String)>,
    /// When the allocation was created, in milliseconds of cluster time (the Raft leader's clock).
    pub created_ms: u64,
    /// The index of the log entry that the allocation's servers must have applied before the memory
    /// is used, or 0 if they are known to have applied it. Until then, the memory might not be
    /// zeroed yet. Clients wait for this with an AWAIT request.
    pub ready_at: u64,
    /// If the allocation is split across servers, its contiguous parts in the order of its
    /// contents. Otherwise empty.
    pub extents: Vec<Extent>,
}

/// One contiguous part of an allocation that is split across servers. An extent reserves whole
/// blocks, and only an allocation's last extent can end in a partly used block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The extent's start address, a multiple of [`BLOCK_SIZE`].
    pub addr: u64,
    /// How many bytes of the allocation's contents are in this extent, at least 1.
    pub size: u64,
}

impl Extent {
    /// Returns the number of bytes that the extent reserves: its size, rounded up to whole blocks.
    pub fn capacity(self) -> u64 {
        self.size
            .checked_next_multiple_of(BLOCK_SIZE)
            .unwrap_or(u64::MAX)
    }
}

/// Whether `extents` is a valid list of extents for an allocation with this address, size and
/// capacity. An empty list, meaning that the allocation isn't split, is always valid. This doesn't
/// check whether extents overlap.
pub fn are_extents(extents: &[Extent], addr: u64, size: u64, capacity: u64) -> bool {
    let Some((last, others)) = extents.split_last() else {
        return true;
    };
    let is_placed = |extent: &Extent| {
        extent.size > 0
            && extent.addr.is_multiple_of(BLOCK_SIZE)
            && extent.addr.checked_add(extent.capacity()).is_some()
    };
    let before_last: u128 = others.iter().map(|extent| u128::from(extent.size)).sum();
    (2..=limits::MAX_EXTENTS).contains(&extents.len())
        && extents[0].addr == addr
        && extents.iter().all(is_placed)
        && others
            .iter()
            .all(|extent| extent.size.is_multiple_of(BLOCK_SIZE))
        && before_last + u128::from(last.size) == u128::from(size)
        && before_last + u128::from(last.capacity()) == u128::from(capacity)
}

/// Returns the address and length of each range that an allocation reserves: one per extent, or
/// just `(addr, capacity)` if it has no extents.
pub fn reserved_ranges(
    addr: u64,
    capacity: u64,
    extents: &[Extent],
) -> impl Iterator<Item = (u64, u64)> + Clone {
    let whole = extents.is_empty().then_some((addr, capacity));
    whole.into_iter().chain(
        extents
            .iter()
            .map(|extent| (extent.addr, extent.capacity())),
    )
}

impl Allocation {
    /// Whether the allocation is split into separate extents. If so, it isn't contiguous, and
    /// `addr + offset` is only valid within the first extent.
    pub fn is_split(&self) -> bool {
        !self.extents.is_empty()
    }

    /// If this is a child allocation, returns the start address of its parent.
    pub fn parent(&self) -> Option<u64> {
        match self.owner {
            Owner::Parent { addr, .. } => Some(addr),
            _ => None,
        }
    }

    /// Returns the address and size of each contiguous part, in the order of the allocation's
    /// contents. The sizes add up to `size`.
    pub fn ranges(&self) -> impl Iterator<Item = (u64, u64)> + Clone {
        let whole = self.extents.is_empty().then_some((self.addr, self.size));
        whole
            .into_iter()
            .chain(self.extents.iter().map(|extent| (extent.addr, extent.size)))
    }

    /// Like [`Allocation::ranges`], but includes the unused padding at the end, so that the lengths
    /// add up to `capacity`.
    pub fn reserved_ranges(&self) -> impl Iterator<Item = (u64, u64)> + Clone {
        reserved_ranges(self.addr, self.capacity, &self.extents)
    }

    /// Returns the IDs of the servers whose address ranges the allocation touches, in ascending
    /// order. `k` is the number of bytes per server.
    pub fn servers(&self, k: u64) -> Vec<u32> {
        // A bogus size from a peer could span billions of server IDs. Taking one more than the
        // maximum bounds the work, and still leaves an invalid ID in the result for the caller to
        // notice.
        let possible =
            |servers: RangeInclusive<u32>| servers.take(limits::MAX_SERVERS as usize + 1);
        let of_ranges = self
            .reserved_ranges()
            .map(|(addr, len)| servers_of(addr, len, k));
        let mut servers: Vec<u32> = of_ranges.flat_map(possible).collect();
        servers.sort_unstable();
        servers.dedup();
        servers
    }

    /// Returns who will own this allocation after it is restored from a snapshot. A restore drops
    /// all sessions and leases, so leased and ephemeral allocations become orphans, and orphans
    /// stay orphans. Children stay with their parents. All other allocations pass to the cluster.
    pub fn owner_after_restore(&self) -> Owner {
        match self.owner {
            Owner::Parent { .. } => self.owner,
            Owner::Session(_) if is_ephemeral(&self.labels) => Owner::Orphaned,
            Owner::Session(_) | Owner::Cluster if self.lease.is_none() => Owner::Cluster,
            _ => Owner::Orphaned,
        }
    }
}

/// Returns the IDs of the servers whose address ranges contain the `len` bytes at `addr`. `k` is
/// the number of bytes per server.
pub fn servers_of(addr: u64, len: u64, k: u64) -> RangeInclusive<u32> {
    let server = |addr: u64| u32::try_from(addr / k).unwrap_or(u32::MAX);
    server(addr)..=server(addr.saturating_add(len.saturating_sub(1)))
}

/// The owner of an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// The allocation belongs to this open session.
    Session(Uuid),
    /// The allocation belongs to the cluster as a whole, for example because its creator published
    /// it or closed its session cleanly.
    Cluster,
    /// The allocation has lost its owner, because the session expired or a restore dropped the
    /// lease. `mcomp gc` frees such allocations.
    Orphaned,
    /// The allocation is a *child* of another one, and is freed together with it. A child has no
    /// name, no lease and no children, and can't be freed or resized alone.
    Parent {
        /// The parent's start address. An allocation can't move while it has children.
        addr: u64,
        /// The number of the parent's children that were created before this one.
        position: u32,
    },
}

/// A lease on an allocation. Unless the lease is renewed, the allocation is freed at its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease's random ID. It acts as a capability: any client that knows it can renew, release
    /// or transfer the lease.
    pub id: Uuid,
    /// The number of the lease's fencing token, which increases with each new holder. Write
    /// requests carry it, so that servers can reject an earlier holder.
    pub fence: u64,
    /// When the lease expires, in milliseconds of cluster time (the Raft leader's clock).
    pub deadline_ms: u64,
    /// How many milliseconds were left on the lease when this reply was created.
    pub remaining_ms: u64,
    /// Whether servers accept writes to the leased memory that don't carry the fencing token.
    pub shared: bool,
}

/// The reply to a COMMAND request that succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandReply {
    /// The index of the command's entry in the Raft log. The command is visible on every server
    /// that has applied this entry.
    pub index: u64,
    /// What the command returned.
    pub result: CommandResult,
    /// The servers that might still accept requests for an allocation that this command freed or
    /// gave a new generation (unique ID), because they aren't known to have applied the command
    /// yet. The client sends each of them an AWAIT.
    pub ended_on: Vec<u32>,
}

/// The value that a successful [`Command`] returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResult {
    /// The command succeeded, and has nothing to return.
    Done,
    /// A session was opened.
    Session {
        /// The new session's ID.
        id: Uuid,
        /// How long the session survives without a heartbeat, in milliseconds.
        ttl_ms: u64,
    },
    /// The allocation that the command created or changed, in its new state.
    Allocation(Box<Allocation>),
    /// The lease that the command renewed or transferred, in its new state.
    Lease(Lease),
    /// The command freed memory.
    Freed {
        /// The number of allocations that were freed.
        allocations: u64,
        /// The total size of the freed allocations in bytes.
        bytes: u64,
    },
    /// The lock or semaphore permit was acquired. The two fields form its fencing token
    /// ([`Fence`]).
    Locked {
        /// The ID part of the fencing token. It is derived from the lock's name; see [`lock_id`].
        id: Uuid,
        /// The fencing token's number, which increases with each acquisition.
        fence: u64,
    },
    /// All parties have arrived, so the barrier has opened.
    Passed {
        /// A number that is higher each time the barrier opens, though not necessarily by one.
        round: u64,
    },
    /// The server has been registered as one of the replicas.
    Joined(Member),
    /// The answer to [`Command::ReportMemory`].
    MemoryReported {
        /// Whether the metadata has a different segment on record for this server, which means that
        /// the server has lost its memory.
        is_lost: bool,
    },
    /// The answer to [`Command::RetainSoftly`].
    RetainedSoftly {
        /// The allocation that has the name.
        allocation: Box<Allocation>,
        /// A second generation for the same memory. Servers accept it for as long as the reference
        /// exists, while the allocation's own generation still ends when it is freed.
        generation: u64,
    },
}

/// The body of a QUERY request, which reads the metadata. It needs no session, and any server can
/// answer it with a [`QueryResult`].
///
/// Except for `Consensus` and `LocalMembers`, queries are linearizable: the result reflects every
/// command that completed before the query was sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Lists allocations, including children, in address order, one page at a time.
    Allocations {
        /// The address at which to start listing.
        from: u64,
    },
    /// Looks up the allocation that contains an address.
    At {
        /// Any address inside the allocation.
        addr: u64,
    },
    /// Looks up an allocation by name.
    Named {
        /// The allocation's name.
        name: String,
    },
    /// Looks up an allocation by its lease.
    Leased {
        /// The ID of the lease.
        lease: Uuid,
    },
    /// Returns statistics on how much of the address space is in use.
    Space,
    /// Lists locks, semaphores and barriers in name order, one page at a time.
    Locks {
        /// The name at which to start listing.
        from: String,
    },
    /// Returns this server's view of Raft, including the leader and its own progress. It is
    /// answered locally, so it works without a leader.
    Consensus,
    /// Returns the current list of servers.
    Members,
    /// Returns this server's own copy of the server list, which may be stale. It is answered
    /// locally, so it works without a leader.
    LocalMembers,
    /// Lists sessions in order of their IDs, one page at a time.
    Sessions {
        /// The session ID at which to start listing.
        from: Uuid,
    },
    /// Lists named allocations in name order, one page at a time.
    Names {
        /// Only names that start with this prefix are listed.
        prefix: String,
        /// The name at which to start listing.
        from: String,
    },
    /// Lists recent changes to allocations, ordered by log index and then by address. The snapshot
    /// master undoes these changes to reconstruct the allocation table at the instant of its
    /// snapshot.
    Changes {
        /// The log index and address at which to start listing.
        from: (u64, u64),
        /// Up to this log index, every change is listed. Beyond it, the server can omit all but the
        /// first change to each address, because that one is enough to undo the rest.
        all_until: u64,
    },
    /// Returns what the metadata has recorded about snapshots and restores.
    Snapshots,
    /// Checks that a soft reference still exists. The result describes its memory as an unnamed
    /// allocation with the reference's generation.
    SoftReference {
        /// The session that holds the reference.
        session: Uuid,
        /// The sequence number of the [`Command::RetainSoftly`] that took it.
        taken_by: u64,
    },
    /// Lists the children of an allocation in the order of their creation, one page at a time.
    Children {
        /// The allocation whose children to list.
        parent: ParentId,
        /// The position at which to start listing. A position beyond the end selects the last
        /// child.
        from: u32,
    },
    /// Asks which of several allocations have children.
    HaveChildren {
        /// The allocations. One that no longer exists has no children.
        parents: Vec<ParentId>,
    },
    /// Asks what became of a command whose session expired before its client had the reply.
    Outcome {
        /// The expired session.
        session: Uuid,
        /// The command's sequence number.
        number: u64,
        /// The command's [nonce](CommandRequest::nonce).
        nonce: u64,
    },
}

/// The reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// One page of the allocations, in reply to [`Query::Allocations`].
    Allocations {
        /// The allocations on this page, in address order.
        allocations: Vec<Allocation>,
        /// The `from` value that fetches the next page, or `None` if this is the last page.
        next: Option<u64>,
    },
    /// The allocation that was looked up by address, name or lease, or `None` if there is no match.
    Allocation(Option<Box<Allocation>>),
    /// Usage statistics for the address space.
    Space(SpaceReport),
    /// One page of the locks, semaphores and barriers, in reply to [`Query::Locks`].
    Locks {
        /// The locks on this page, in name order.
        locks: Vec<LockReport>,
        /// The `from` value that fetches the next page, or `None` if this is the last page.
        next: Option<String>,
    },
    /// The replying server's view of Raft.
    Consensus(ConsensusReport),
    /// The list of servers.
    Members(MembersReport),
    /// One page of the sessions, in reply to [`Query::Sessions`].
    Sessions {
        /// The sessions on this page, in order of their IDs.
        sessions: Vec<SessionReport>,
        /// The `from` value that fetches the next page, or `None` if this is the last page.
        next: Option<Uuid>,
    },
    /// One page of the named allocations, in reply to [`Query::Names`].
    Names {
        /// The allocations on this page, in name order.
        allocations: Vec<Allocation>,
        /// The `from` value that fetches the next page, or `None` if this is the last page.
        next: Option<String>,
    },
    /// One page of the recent changes to allocations.
    Changes(ChangesReport),
    /// What the metadata has recorded about snapshots and restores.
    Snapshots(SnapshotRecords),
    /// One page of an allocation's children, or `None` if that allocation no longer exists.
    Children(Option<ChildrenPage>),
    /// One flag for each allocation of [`Query::HaveChildren`], in the same order.
    HaveChildren(Vec<bool>),
    /// The reply to [`Query::Outcome`].
    Outcome(PastCommand),
}

/// What a server remembers about a command of an expired session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PastCommand {
    /// The server can't tell.
    Forgotten,
    /// The command never arrived, was rejected, or was still waiting for a lock or at a barrier.
    NoEffect,
    /// The command succeeded, with this reply.
    Done(Box<CommandReply>),
}

/// One page of an allocation's children, in reply to [`Query::Children`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChildrenPage {
    /// A counter that increases whenever the children change. Pages with the same version belong to
    /// the same list.
    pub version: u64,
    /// The children on this page, in the order of their creation.
    pub children: Vec<Allocation>,
    /// Whether this is the last page.
    pub is_last: bool,
}

/// One page of the recent changes to allocations, in reply to [`Query::Changes`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesReport {
    /// The index of the last log entry that the replying server has applied.
    pub index: u64,
    /// The server's history of changes is complete only for log entries after this index. It has
    /// discarded older changes.
    pub complete_after: u64,
    /// The changes on this page, ordered by log index and then by address.
    pub changes: Vec<AllocationChange>,
    /// The `from` value (log index and address) that fetches the next page. If its log index is
    /// greater than `index`, there are no further changes yet.
    pub next: (u64, u64),
}

/// An undo record for a log entry that created, changed or freed the allocation at one address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationChange {
    /// The index of the log entry that made the change.
    pub index: u64,
    /// The allocation's start address.
    pub addr: u64,
    /// The allocation as it was before the change, or `None` if it didn't exist. If it had a
    /// lease, all fields of that lease are zero.
    pub before: Option<Allocation>,
}

/// The description of one client session, as listed by [`Query::Sessions`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    /// The session's ID.
    pub id: Uuid,
    /// The IP address or local user that the client connected from, if known.
    pub origin: Option<SessionOrigin>,
    /// How long the session survives without a heartbeat, in milliseconds.
    pub ttl_ms: u64,
    /// Milliseconds until the session expires, as of the last log entry.
    pub remaining_ms: u64,
    /// The number of allocations that the session owns.
    pub allocations: u64,
    /// The number of locks that the session holds or is waiting for, plus the barriers at which it
    /// is waiting.
    pub locks: u64,
}

/// The registration of a server's segment as one of the replicas, created by [`Command::Join`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The ID of the server's current segment.
    pub memory: Uuid,
    /// A short number that identifies this segment in Paxos ballots. It is never reused, so two
    /// proposers can't produce the same ballot.
    pub incarnation: u16,
    /// Whether this segment started out without the blocks that it should hold, because the server
    /// lost its previous segment or was added to a running cluster. It must then be rebuilt from
    /// the other replicas.
    pub lost_memory: bool,
    /// The ID of the server's previous segment. We remember it in order to reject a delayed `Join`
    /// from that stale segment.
    pub previous_memory: Option<Uuid>,
}

/// The cluster's server list: where each server is, which segments hold the replicas, and which
/// membership changes are in progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersReport {
    /// The membership epoch, which increases whenever the set of replicas changes. Messages between
    /// replicas carry it, and are dropped if it doesn't match the receiver's.
    pub epoch: u64,
    /// The segment that each server has registered as a replica, by server ID. This is empty if the
    /// memory is not replicated.
    pub members: BTreeMap<u32, Member>,
    /// The number of servers, and the progress of adding another one.
    pub shape: ClusterSize,
    /// How many of the cluster's original servers remain. Servers with this ID or higher were added
    /// later.
    pub first_servers: u32,
    /// The version of this list, for comparing it with a copy from another server.
    pub position: ListPosition,
    /// The active cluster version, which selects the wire and file formats.
    pub version: u16,
    /// The record of each server, indexed by server ID, including a server that is being added or
    /// removed. This is empty if the sender has no metadata log.
    pub servers: Vec<ServerRecord>,
    /// The move of a server to another address that is in progress, if any.
    pub moving: Option<ServerMove>,
    /// The old processes of moved or removed servers that are still Raft members, each with its
    /// server ID.
    pub leaving: Vec<(u32, ServerRecord)>,
    /// The check for leftover data on a server that is being removed. If a check finds data and
    /// rejects the removal, it stays here so that the operator can see why.
    pub removal: Option<RemovalCheck>,
    /// How many servers have been removed from the cluster so far.
    pub removals: u16,
    /// Tombstones for the last [`limits::MAX_SERVERS`] removed servers, oldest first.
    pub removed: Vec<RemovedServer>,
}

impl MembersReport {
    /// Returns the [`address_checksum`] of the servers' addresses, leaving out a server that is
    /// still being added.
    pub fn address_checksum(&self) -> u32 {
        let in_space = self.servers.iter().take(self.shape.n as usize);
        address_checksum(
            &in_space
                .map(|record| record.location.address.clone())
                .collect::<Vec<_>>(),
        )
    }

    /// Iterates over every process in the list, with its server ID and state: first the current
    /// servers, then the target of a move, and finally the old processes that are leaving.
    pub fn processes(&self) -> impl Iterator<Item = (u32, MemberState, &ServerRecord)> {
        let present = (0..)
            .zip(&self.servers)
            .map(|(server, record)| (server, MemberState::Present, record));
        let target = self
            .moving
            .iter()
            .map(|moving| (moving.server, MemberState::Target, &moving.target));
        let leaving = self
            .leaving
            .iter()
            .map(|(server, record)| (*server, MemberState::Leaving, record));
        present.chain(target).chain(leaving)
    }

    /// Finds the process of `server` whose copy of the Raft log has the ID `disk`.
    pub fn process(&self, server: u32, disk: u64) -> Option<(MemberState, &ServerRecord)> {
        let found = self
            .processes()
            .find(|(id, _, record)| *id == server && record.disk == Some(disk));
        found.map(|(_, member_state, record)| (member_state, record))
    }

    /// Returns the check for a server removal that is still in progress, ignoring one that has
    /// already rejected its removal.
    pub fn open_removal(&self) -> Option<&RemovalCheck> {
        self.removal
            .as_ref()
            .filter(|check| check.written.is_none())
    }

    /// Whether the Raft log copy `disk` or the segment `memory` belonged to a server that has been
    /// removed.
    pub fn has_removed(&self, disk: u64, memory: Uuid) -> bool {
        self.removed
            .iter()
            .any(|removed| removed.disk == Some(disk) || removed.memory == Some(memory))
    }

    /// Returns a server's current address.
    pub fn address(&self, server: u32) -> Option<&str> {
        Some(&self.servers.get(server as usize)?.location.address)
    }

    /// Returns the address that a server is being moved to, or `None` if it isn't being moved.
    pub fn target_address(&self, server: u32) -> Option<&str> {
        let moving = self
            .moving
            .as_ref()
            .filter(|moving| moving.server == server)?;
        Some(&moving.target.location.address)
    }
}

/// Usage statistics for the cluster's address space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// The total size of the address space in bytes.
    pub size: u64,
    /// The total number of bytes that clients requested for the existing allocations.
    pub requested: u64,
    /// The total number of bytes reserved for those allocations, including the allocator's
    /// rounding.
    pub allocated: u64,
    /// The number of bytes that have been freed, but can't be reused yet because programs still map
    /// them.
    pub retained: u64,
    /// The size of the largest free range in bytes.
    pub largest_free: u64,
    /// The number of allocations, not counting children. The byte counts do include them.
    pub allocations: u64,
    /// The number of leased allocations.
    pub leases: u64,
    /// The number of open sessions.
    pub sessions: u64,
    /// The free bytes and the size of the largest free range on each server, indexed by server ID.
    pub servers: Vec<(u64, u64)>,
}

/// The state of one lock, semaphore or barrier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockReport {
    /// The name of the lock, semaphore or barrier.
    pub name: String,
    /// For a lock or semaphore, how many holders it allows at the same time. For a barrier, how
    /// many parties it waits for.
    pub permits: u32,
    /// Whether this is a barrier, as opposed to a lock or semaphore.
    pub barrier: bool,
    /// The sessions that hold the lock, each with its fencing token number. For a barrier, these
    /// are the sessions that have arrived, each with the number 0.
    pub holders: Vec<(Uuid, u64)>,
    /// The number of commands that are waiting for the lock.
    pub waiting: u64,
}

/// One server's view of Raft, in reply to [`Query::Consensus`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsensusReport {
    /// The ID of the Raft leader, if the server knows of one.
    pub leader: Option<u32>,
    /// The server's current Raft term.
    pub term: u64,
    /// The index of the last log entry that the server knows to be committed.
    pub committed: u64,
    /// The index of the last log entry that the server has applied to its metadata.
    pub applied: u64,
    /// The server's estimate of the current cluster time (the Raft leader's clock), in
    /// milliseconds.
    pub now_ms: u64,
    /// The IDs of the servers that are Raft voters, in ascending order. A server that is being
    /// moved appears twice while both its old and its new process vote.
    pub voters: Vec<u32>,
    /// The IDs of the servers that are Raft learners, in ascending order.
    pub learners: Vec<u32>,
    /// Whether the Raft configuration has settled: every server has stored a full set of voters,
    /// none of which has lost its log or is leaving. In that state, the cluster can survive a
    /// minority of the voters losing their disks. Always false on a server that knows no leader.
    pub is_ready: bool,
}

/// A fencing token, which proves that the sender of a request still holds a lease or lock. It
/// precedes the body of a data request that has the flag FENCED.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// The ID of the lease, or the lock's ID as returned in [`CommandResult::Locked`].
    pub id: Uuid,
    /// The token's number. All leases and locks draw their numbers from one increasing counter, so
    /// a server can tell whether a token is stale or just newer than the log entries it has
    /// applied.
    pub number: u64,
}

impl Fence {
    /// The encoded length of a fencing token in bytes.
    pub const LEN: usize = 24;

    /// Encodes the token as its 16-byte ID followed by its little-endian number.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(self.id.as_bytes());
        bytes[16..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Parses the fencing token at the start of `body`, and returns it with the remaining bytes.
    pub fn parse(body: &[u8]) -> Result<(Fence, &[u8]), Malformed> {
        let (id, rest) = body.split_first_chunk::<16>().ok_or(Malformed::Short)?;
        let (number, rest) = rest.split_first_chunk::<8>().ok_or(Malformed::Short)?;
        Ok((
            Fence {
                id: Uuid::from_bytes(*id),
                number: u64::from_le_bytes(*number),
            },
            rest,
        ))
    }
}

/// The body of a PEER frame: one fragment of a metadata message, such as a Raft message, from one
/// server to another. The fragments of a message are sent consecutively on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerFragment<'a> {
    /// The ID of the sending server.
    pub from: u32,
    /// Whether the message continues in another fragment.
    pub more: bool,
    /// This fragment's share of the message.
    pub bytes: &'a [u8],
}

impl<'a> PeerFragment<'a> {
    /// Appends the encoded fragment to `out`: four bytes each for `from` and `more`, followed by
    /// `bytes`.
    pub fn emit(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.from.to_le_bytes());
        out.extend_from_slice(&u32::from(self.more).to_le_bytes());
        out.extend_from_slice(self.bytes);
    }

    /// Decodes the body of a PEER frame.
    pub fn parse(body: &'a [u8]) -> Result<PeerFragment<'a>, Malformed> {
        let (from, rest) = body.split_first_chunk::<4>().ok_or(Malformed::Short)?;
        let (more, bytes) = rest.split_first_chunk::<4>().ok_or(Malformed::Short)?;
        let more = match u32::from_le_bytes(*more) {
            0 => false,
            1 => true,
            _ => return Err(Malformed::Reserved),
        };
        Ok(PeerFragment {
            from: u32::from_le_bytes(*from),
            more,
            bytes,
        })
    }
}

/// Returns the ID that represents a lock in fencing tokens, which is the 128-bit FNV-1a hash of its
/// name. A semaphore XORs this with the token's number, so that concurrent holders don't fence each
/// other off.
///
/// A hash collision can't make a stale token valid, because token numbers are unique across all
/// locks.
pub fn lock_id(name: &str) -> Uuid {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let hash = name.bytes().fold(BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(PRIME)
    });
    Uuid::from_u128(hash)
}

/// Whether `name` is valid for an allocation, lock or barrier: it has 1 to [`limits::MAX_NAME`]
/// bytes and no control characters.
pub fn is_name(name: &str) -> bool {
    (1..=limits::MAX_NAME).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Whether `name` can be written on a command line without quotes. Such a name starts with a letter
/// or `_`, so it can't be mistaken for an address, and contains only letters, digits and `_ - . /`.
pub fn is_plain_name(name: &str) -> bool {
    let is_first_byte = |b: u8| b.is_ascii_alphabetic() || b == b'_';
    let is_later_byte = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'/');
    name.bytes().next().is_some_and(is_first_byte)
        && name.bytes().all(is_later_byte)
        && is_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_fence() {
        let fence = Fence {
            id: Uuid::from_u128(0x0102),
            number: 0x0304,
        };
        let mut bytes = fence.emit().to_vec();
        assert_eq!(
            bytes,
            [
                0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 4, 3, 0, 0, 0, 0, 0, 0
            ]
        );
        assert_eq!(Fence::parse(&bytes[..23]), Err(Malformed::Short));
        bytes.push(9);
        assert_eq!(Fence::parse(&bytes), Ok((fence, &[9][..])));
    }

    #[test]
    fn golden_peer_part() {
        let part = PeerFragment {
            from: 2,
            more: true,
            bytes: b"xy",
        };
        let mut bytes = Vec::new();
        part.emit(&mut bytes);
        assert_eq!(bytes, [2, 0, 0, 0, 1, 0, 0, 0, b'x', b'y']);
        assert_eq!(PeerFragment::parse(&bytes), Ok(part));
        assert_eq!(PeerFragment::parse(&bytes[..7]), Err(Malformed::Short));
        bytes[4] = 2;
        assert_eq!(PeerFragment::parse(&bytes), Err(Malformed::Reserved));
    }

    #[test]
    fn lock_ids_are_those_of_fnv() {
        // Published values of FNV-1a with 128 bits, for the empty string and for "a".
        assert_eq!(lock_id("").as_u128(), 0x6c62272e07bb014262b821756295c58d);
        assert_eq!(lock_id("a").as_u128(), 0xd228cb696f1a8caf78912b704e4a8964);
    }

    #[test]
    fn plain_names_never_look_like_addresses() {
        for good in ["a", "_", "results/day-1.bin", "A9"] {
            assert!(is_plain_name(good), "{good}");
        }
        for bad in ["9a", "0x10", "a b", "a+4", "a[0:4]", "\u{e9}", "-a", "/a"] {
            assert!(is_name(bad) && !is_plain_name(bad), "{bad}");
        }
        for bad in ["", "a\n", &"a".repeat(limits::MAX_NAME + 1)] {
            assert!(!is_name(bad) && !is_plain_name(bad), "{bad:?}");
        }
    }
}
