//! The commands that change the metadata, and their replies. A [`CommandRequest`] wraps each
//! [`Command`] with the numbers that make it safe to retry. Requests are also stored in the Raft
//! log, so their encoding is a file format as well as a message.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::allocation::{Allocation, AllocationSpec, Lease, ParentId};
use super::server_list::Member;
use crate::ClusterSize;
use crate::lineage::SnapshotEvent;
use crate::members::{ServerLocation, VersionRange};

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
    /// those labeled [`EPHEMERAL`](super::EPHEMERAL) are freed.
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
    /// Frees all allocations that have lost their owner
    /// ([`Owner::Orphaned`](super::Owner::Orphaned)), except for any that are still leased.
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
        /// [`limits::MAX_SERIAL_GIVEN`](crate::limits::MAX_SERIAL_GIVEN).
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
    /// labels include [`EPHEMERAL`](super::EPHEMERAL). This lets a program fill its allocations
    /// first, so that others never see them half-written.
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
    /// only starts a [`RemovalCheck`](crate::members::RemovalCheck), and the server is removed once
    /// that has found no data in its memory.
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
        /// Identifies the check that this report belongs to; see
        /// [`RemovalCheck::epoch`](crate::members::RemovalCheck::epoch).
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
    /// Allocates zeroed memory as the next *child* of another allocation
    /// ([`Owner::Parent`](super::Owner::Parent)), and returns the new [`Allocation`]. It needs no
    /// session.
    AddChild {
        /// The allocation that gets the child. It must not be a child itself.
        parent: ParentId,
        /// The [`ChildrenPage::version`](super::ChildrenPage::version) that the sender saw. If the
        /// children have changed since, the command fails with [`crate::Status::Exists`], so a
        /// resent copy has no effect.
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

impl Command {
    /// Whether the command can block, waiting for a lock or at a barrier.
    pub fn may_wait(&self) -> bool {
        matches!(self, Command::Acquire { .. } | Command::Arrive { .. })
    }

    /// Whether a program asks for a change of the allocations that a snapshot saves. That excludes
    /// a restore, and the cleanup of a session's temporary memory.
    pub fn changes_allocations(&self) -> bool {
        matches!(
            self,
            Command::Allocate(_)
                | Command::Free { .. }
                | Command::Resize { .. }
                | Command::Replace { .. }
                | Command::Release { .. }
                | Command::FreeOrphans
                | Command::Publish(_)
                | Command::Rename { .. }
                | Command::FreeNamed { .. }
                | Command::AddChild { .. }
                | Command::FreeChildren { .. }
        )
    }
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
    /// ([`Fence`](super::Fence)).
    Locked {
        /// The ID part of the fencing token. It is derived from the lock's name; see
        /// [`lock_id`](super::lock_id).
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
