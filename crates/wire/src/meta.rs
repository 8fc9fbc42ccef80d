//! Commands and queries about the metadata, and their results.
//!
//! They are encoded with postcard, in control bodies ([`crate::control::encode`]) and in the Raft
//! log. Crate `meta` executes them. [`crate::limits`] has the maximum of each value.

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
use crate::{BLOCK_SIZE, ClusterSize, Malformed, codec, limits};

#[cfg(test)]
mod golden;

/// A command of a session. If a session repeats a number with the same nonce, it gets the stored
/// reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandRequest {
    /// The session; nil for [`Command::OpenSession`].
    pub session: Uuid,
    /// Number of the command, counted by the session from 1. For [`Command::OpenSession`] any
    /// number. Commands that may wait are counted separately, from [`FIRST_WAIT`] on.
    pub number: u64,
    /// The client has the replies to all commands up to this number, so they need not be stored any
    /// longer.
    pub acked_up_to: u64,
    /// The command.
    pub command: Command,
    /// Random bits that are new for each command, or 0. Two copies of a virtual machine have the
    /// same session and the same numbers, and only this tells their commands apart.
    pub nonce: u64,
}

impl CommandRequest {
    /// Decodes the body of a COMMAND. It may end before the nonce, or before the parts of a
    /// [`Command::Allocate`].
    pub fn decode(body: &[u8]) -> Result<CommandRequest, Malformed> {
        let error = match codec::decode(body) {
            Ok(request) => return Ok(request),
            Err(error) => error,
        };
        let decode_padded = |zeros: &[u8]| codec::decode::<CommandRequest>(&[body, zeros].concat());
        // A zero byte encodes both a nonce of 0 and an empty list of parts.
        if let Ok(request) = decode_padded(&[0]) {
            return Ok(request);
        }
        if let Ok(request) = decode_padded(&[0, 0])
            && let Command::Allocate(spec) = &request.command
            && spec.parts.is_empty()
        {
            return Ok(request);
        }
        Err(error)
    }

    /// The request for a command that belongs to no session.
    pub fn without_session(command: Command) -> CommandRequest {
        CommandRequest {
            session: Uuid::nil(),
            number: 0,
            acked_up_to: 0,
            command,
            nonce: 0,
        }
    }

    /// The request that closes the session of a process that has ended. It has the last number,
    /// which that process has not used.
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

/// First number of a command that may wait for other clients ([`Command::may_wait`]). `acked_up_to`
/// does not cover these.
pub const FIRST_WAIT: u64 = 1 << 63;

/// A change of the metadata, and the content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Opens a session.
    OpenSession {
        /// Random id of this request, because there is no session yet.
        token: Uuid,
        /// Time without a heartbeat after which the session expires, in milliseconds.
        ttl_ms: u64,
    },
    /// Heartbeat of the session. With the number 0, its reply is not stored.
    KeepAlive,
    /// Closes the session. Its allocations remain unless they are [`EPHEMERAL`]; its locks are
    /// released.
    CloseSession,
    /// Allocates memory.
    Allocate(AllocationSpec),
    /// Frees an allocation. Any session may do it.
    Free {
        /// Its first address.
        addr: u64,
        /// The generation of the allocation. A newer allocation at the same address is then left
        /// alone.
        generation: Option<u64>,
    },
    /// Changes the size of an allocation without moving it.
    Resize {
        /// Its first address.
        addr: u64,
        /// New size in bytes.
        size: u64,
        /// The generation of the allocation. A newer allocation at the same address is then left
        /// alone.
        generation: Option<u64>,
    },
    /// Replaces an allocation by another one, which gets its name, lease, owner and labels. The old
    /// one is freed.
    Replace {
        /// First address of the old allocation.
        from: u64,
        /// First address of the new allocation. It belongs to this session, and has no name and no
        /// lease.
        to: u64,
        /// Generation of the new allocation. The old one has a lower generation, or it is another
        /// one than was copied.
        generation: u64,
    },
    /// Renews a lease for `lease_ms` from now.
    Renew {
        /// Its id.
        lease: Uuid,
        /// Duration in milliseconds.
        lease_ms: u64,
    },
    /// Ends a lease and frees its memory.
    Release {
        /// Its id.
        lease: Uuid,
    },
    /// Gives a lease to another session, with a new fencing token.
    Transfer {
        /// Its id.
        lease: Uuid,
        /// The new holder.
        to: Uuid,
    },
    /// Acquires a lock or a permit of a semaphore.
    Acquire {
        /// Its name.
        name: String,
        /// Number of simultaneous holders; 1 for a lock.
        permits: u32,
        /// Maximum time to wait in milliseconds; 0 does not wait.
        wait_ms: u64,
    },
    /// Releases a lock or a permit, or ends the wait of a command for it or at a barrier.
    Unlock {
        /// Its name.
        name: String,
        /// Number of the command that took it or waits. If that command arrives later, it has no
        /// effect.
        taken_by: u64,
    },
    /// Waits at a barrier for other commands.
    Arrive {
        /// Name of the barrier.
        name: String,
        /// Number of commands that the barrier waits for, of any sessions.
        parties: u32,
        /// Maximum time to wait in milliseconds.
        wait_ms: u64,
    },
    /// Frees all orphans.
    FreeOrphans,
    /// Part of the allocation table of a snapshot. Until the last part has arrived, no memory can
    /// be allocated. Then the table replaces the present one, and all sessions, leases and locks
    /// end.
    ReplaceAllocations {
        /// Number of the part. Part 0 begins a new table.
        part: u32,
        /// Whether this is the last part.
        last: bool,
        /// In the last part: all further fencing tokens and generations are above this number,
        /// which is at most [`limits::MAX_SERIAL_GIVEN`](crate::limits). The snapshot may come from
        /// a cluster whose log is lost, and no token of that cluster may be given out again.
        above: u64,
        /// Allocations of this part.
        allocations: Vec<Allocation>,
    },
    /// A server joins the replicas with the given memory. Each server sends this for itself,
    /// without a session.
    Join {
        /// Its id.
        server: u32,
        /// Id of its segment. If the id has changed, the previous memory is lost.
        memory: Uuid,
        /// Id of its metadata log. If that is the disk of a move's target, this command decides the
        /// move.
        disk: u64,
        /// Highest membership epoch in which this memory has replied.
        epoch: u64,
    },
    /// Announces the move of a server to another address.
    Move {
        /// Its id.
        server: u32,
        /// The new location. `None` or the present address cancels the move.
        location: Option<ServerLocation>,
    },
    /// Adds a server at the end of the address space.
    AddServer {
        /// Its id, which is the present number of servers.
        server: u32,
        /// Its addresses and zone.
        location: ServerLocation,
        /// Cluster versions that it can run, from its status.
        versions: VersionRange,
        /// Number of replicas of each block.
        replicas: u32,
        /// Membership epoch in which all members had their memory.
        epoch: u64,
    },
    /// A server has received all replicas that move to it while a server is added. Each server
    /// sends this for itself, without a session.
    CopiesReceived {
        /// Its id.
        server: u32,
        /// Id of its segment.
        memory: Uuid,
        /// Size of the cluster at that time.
        shape: ClusterSize,
        /// Number of replicas of each block.
        replicas: u32,
        /// Membership epoch in which all members had their memory.
        epoch: u64,
    },
    /// An [`Command::OpenSession`] with the origin of the client, which its server adds.
    OpenSessionFrom {
        /// As in [`Command::OpenSession`].
        token: Uuid,
        /// As in [`Command::OpenSession`].
        ttl_ms: u64,
        /// Origin of the client.
        origin: SessionOrigin,
    },
    /// An operator ends a session. The command needs no session of its own.
    EndSession {
        /// Id of the session.
        session: Uuid,
    },
    /// A server without replicas reports its memory. Only the server itself sends this, and it
    /// needs no session.
    ReportMemory {
        /// Its id.
        server: u32,
        /// The id of its segment.
        memory: Uuid,
        /// Whether this memory takes the place of lost memory: a restore has written it, or an
        /// operator accepts the loss.
        replaces: bool,
    },
    /// Gives names and labels to allocations without a name, to all at one instant or to none. They
    /// then belong to the cluster and not to a session. So a program can write their contents
    /// first, and others never see a part of them.
    ///
    /// The reply has only the first allocation, so its size does not depend on the length of the
    /// list.
    Publish(Vec<Publication>),
    /// Takes a reference to an allocation, because the program maps it. While it has references, it
    /// neither moves nor shrinks, and its memory is not reused after a free.
    Retain {
        /// Its first address.
        addr: u64,
        /// Its generation. The allocation may be freed already, as long as it has another
        /// reference.
        generation: u64,
        /// Bytes that it must have, because it may have shrunk since the client looked it up.
        size: u64,
    },
    /// Ends a reference, as the end of its session does.
    Unretain {
        /// Number of the command that took it.
        taken_by: u64,
    },
    /// Reports that a copy of the client uses this session too. The session then accepts no
    /// commands, and expires. This command has no number.
    ReportCopy,
    /// Gives another name to an allocation, and frees the one that had this name. Any session may
    /// do it.
    Rename {
        /// The present name.
        from: String,
        /// The new name.
        to: String,
    },
    /// Frees the allocation that has a name at this instant. Any session may do it.
    FreeNamed {
        /// The name.
        name: String,
    },
    /// Frees the allocations of this session that have a label, and neither a name nor a lease. So
    /// a client can clean up without the reply to its [`Command::Allocate`] or
    /// [`Command::Publish`].
    Discard {
        /// Key and value of the label.
        label: (String, String),
    },
    /// Records a snapshot or a restore. The command needs no session.
    Record(SnapshotEvent),
    /// A server corrects its own record. Only the server itself sends this, and it needs no
    /// session.
    Describe {
        /// Its id.
        server: u32,
        /// Id of its metadata log, which selects the record.
        disk: u64,
        /// Its entry in its own mcomp.cfg.
        location: ServerLocation,
        /// Cluster versions that it can run.
        versions: VersionRange,
    },
    /// The leader has found another disk at the address of a record. Only the leader proposes this,
    /// without a session.
    AdmitDisk {
        /// Id of the server.
        server: u32,
        /// The address, which selects the record.
        address: String,
        /// Id of the metadata log that is there.
        disk: u64,
    },
    /// Removes the last server. Without `discard`, this only begins the search for written blocks.
    RemoveServer {
        /// Its id.
        server: u32,
        /// Number of replicas of each block.
        replicas: u32,
        /// Whether written blocks may be lost.
        discard: bool,
        /// Membership epoch in which all other servers had their memory.
        epoch: u64,
    },
    /// A server has closed and searched its replica of the last server's memory. Each one sends
    /// this for itself, without a session.
    RemovalChecked {
        /// Its id.
        server: u32,
        /// See [`RemovalCheck::epoch`].
        epoch: u64,
        /// Address of a written block, if there is one.
        written: Option<u64>,
    },
    /// Decides an attempt to move a server, unless an earlier entry has. The command needs no
    /// session.
    DecideMove {
        /// Id of the server.
        server: u32,
        /// Index of the entry that has announced the move.
        attempt: u64,
        /// Whether the target becomes the server. Otherwise the move is cancelled.
        switches: bool,
    },
    /// Raises the cluster version, if all processes can run the next one.
    Upgrade {
        /// The version after the active one.
        version: u16,
    },
}

/// One allocation of a [`Command::Publish`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    /// First address of the allocation.
    pub addr: u64,
    /// Its generation.
    pub generation: u64,
    /// Its name.
    pub name: String,
    /// Keys and values for people. They take the place of its earlier labels.
    pub labels: Vec<(String, String)>,
    /// Condition on the allocation that has the name already.
    pub replaces: Replaces,
}

/// Allocation whose name a [`Command::Publish`] may take. That allocation is freed at the same
/// instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replaces {
    /// The name must be free.
    Nothing,
    /// The name may be free, or belong to any allocation.
    Anything,
    /// The name must belong to the allocation with this generation.
    Generation(u64),
}

/// Origin of a session, as the server knows it to which the client was connected. Sessions are
/// shared out among origins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum SessionOrigin {
    /// Network address.
    Address(IpAddr),
    /// User of the machine of this server.
    User {
        /// Id of the server.
        server: u32,
        /// Id of the user.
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
    /// Whether the command may wait for a lock or a barrier.
    pub fn may_wait(&self) -> bool {
        matches!(self, Command::Acquire { .. } | Command::Arrive { .. })
    }
}

/// Parameters of an allocation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationSpec {
    /// Size in bytes, at least 1.
    pub size: u64,
    /// Optional name, which no other allocation has.
    pub name: Option<String>,
    /// Duration of its lease in milliseconds. Without a lease, it remains until it is freed.
    pub lease_ms: Option<u64>,
    /// Whether leased memory can be written without its fencing token.
    pub shared: bool,
    /// Keys and values for people.
    pub labels: Vec<(String, String)>,
    /// Servers that must not contain it, because they do not reply.
    pub avoid: Vec<u32>,
    /// Home server and bytes of each part, in the order of the contents. The bytes add up to
    /// `size`.
    ///
    /// Without parts, the allocation may be anywhere. One part makes an ordinary allocation on that
    /// server. Two to [`limits::MAX_EXTENTS`] parts make a split one, with an [`Extent`] for each.
    /// Then each part except the last one is a positive multiple of [`BLOCK_SIZE`]. `avoid` has no
    /// effect on parts.
    pub parts: Vec<(u32, u64)>,
}

/// Key and value of the label of an ephemeral allocation, which is freed at the end of the session
/// that owns it.
pub const EPHEMERAL: (&str, &str) = ("lifetime", "session");

/// Whether the labels of an allocation contain [`EPHEMERAL`].
pub fn is_ephemeral(labels: &[(String, String)]) -> bool {
    labels
        .iter()
        .any(|(key, value)| (key.as_str(), value.as_str()) == EPHEMERAL)
}

/// One allocation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// Its first address, which identifies it in commands. Only the first extent of a split
    /// allocation is there.
    pub addr: u64,
    /// Requested size in bytes, of all extents together.
    pub size: u64,
    /// Reserved bytes, at least `size`.
    pub capacity: u64,
    /// Number that no other allocation has ever had. It changes when the allocation moves or
    /// shrinks.
    pub generation: u64,
    /// Its name, if any.
    pub name: Option<String>,
    /// Its owner.
    pub owner: Owner,
    /// Its lease, if any.
    pub lease: Option<Lease>,
    /// Keys and values for people.
    pub labels: Vec<(String, String)>,
    /// Time of its creation, in milliseconds of the cluster's time.
    pub created_ms: u64,
    /// Log entry that its servers must apply before the memory is used; 0 if they are known to have
    /// applied it.
    pub ready_at: u64,
    /// The memory of a split allocation, in the order of its contents. Empty for all others.
    pub extents: Vec<Extent>,
}

/// Contiguous part of a split allocation. It reserves whole blocks, and only the last extent may
/// leave bytes of them unused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Its first address, a multiple of [`BLOCK_SIZE`].
    pub addr: u64,
    /// Bytes of the contents in it, at least 1.
    pub size: u64,
}

impl Extent {
    /// Reserved bytes.
    pub fn capacity(self) -> u64 {
        self.size
            .checked_next_multiple_of(BLOCK_SIZE)
            .unwrap_or(u64::MAX)
    }
}

/// Whether `extents` are valid for an allocation with this address, size and capacity. Overlaps are
/// not checked.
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

/// Address and length of each range that an allocation with this address, capacity and `extents`
/// reserves.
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
    /// Whether it consists of extents. Then the bytes after its first extent are not at `addr` plus
    /// their offset.
    pub fn is_split(&self) -> bool {
        !self.extents.is_empty()
    }

    /// Address and size of each contiguous part, in the order of the contents. The sizes add up to
    /// `size`.
    pub fn ranges(&self) -> impl Iterator<Item = (u64, u64)> + Clone {
        let whole = self.extents.is_empty().then_some((self.addr, self.size));
        whole
            .into_iter()
            .chain(self.extents.iter().map(|extent| (extent.addr, extent.size)))
    }

    /// Like [`Allocation::ranges`], with the unused bytes at the end. The lengths add up to
    /// `capacity`.
    pub fn reserved_ranges(&self) -> impl Iterator<Item = (u64, u64)> + Clone {
        reserved_ranges(self.addr, self.capacity, &self.extents)
    }

    /// Home servers of its memory in ascending order, in a cluster with `k` bytes on each.
    pub fn servers(&self, k: u64) -> Vec<u32> {
        // The first of the servers that cannot exist stands for all of them.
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

    /// Returns the owner after a restore, which ends all sessions and leases. Orphans, and leased
    /// and ephemeral allocations, become orphans. All others remain.
    pub fn owner_after_restore(&self) -> Owner {
        match self.owner {
            Owner::Session(_) if is_ephemeral(&self.labels) => Owner::Orphaned,
            Owner::Session(_) | Owner::Cluster if self.lease.is_none() => Owner::Cluster,
            _ => Owner::Orphaned,
        }
    }
}

/// Home servers of `len` bytes at `addr`, in a cluster with `k` bytes on each.
pub fn servers_of(addr: u64, len: u64, k: u64) -> RangeInclusive<u32> {
    let server = |addr: u64| u32::try_from(addr / k).unwrap_or(u32::MAX);
    server(addr)..=server(addr.saturating_add(len.saturating_sub(1)))
}

/// Owner of an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owner {
    /// A live session.
    Session(Uuid),
    /// No session: the owner has closed its session and left the allocation to the cluster.
    Cluster,
    /// No session: the owner has expired, or the lease has ended with a restore.
    Orphaned,
}

/// A lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Random id. A client that knows it can use the lease.
    pub id: Uuid,
    /// Fencing token: a number that grows with each holder of the memory. Writes carry it.
    pub fence: u64,
    /// Its end, in milliseconds of the cluster's time.
    pub deadline_ms: u64,
    /// Remaining time when the reply was made, in milliseconds.
    pub remaining_ms: u64,
    /// Whether writes without the fencing token are accepted.
    pub shared: bool,
}

/// Reply to a successful command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandReply {
    /// Index of the log entry. Servers that have applied this entry know the result.
    pub index: u64,
    /// The result.
    pub result: CommandResult,
    /// Servers with memory of allocations that the command has ended, unless they are known to have
    /// applied it. Until then, they accept requests for these allocations.
    pub ended_on: Vec<u32>,
}

/// Result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResult {
    /// Success without a value.
    Done,
    /// The new session.
    Session {
        /// Its id.
        id: Uuid,
        /// Time without a heartbeat after which it expires, in milliseconds.
        ttl_ms: u64,
    },
    /// The present state of the allocation.
    Allocation(Box<Allocation>),
    /// The present state of the lease.
    Lease(Lease),
    /// Memory was freed.
    Freed {
        /// Number of freed allocations.
        allocations: u64,
        /// Number of freed bytes.
        bytes: u64,
    },
    /// The lock was acquired.
    Locked {
        /// Id of the lock in fencing tokens.
        id: Uuid,
        /// Number of the fencing token.
        fence: u64,
    },
    /// All sessions have arrived at the barrier.
    Passed {
        /// Number of times that the barrier has opened, including this one.
        round: u64,
    },
    /// The server has joined.
    Joined(Member),
    /// The memory of the server is recorded.
    MemoryReported {
        /// Whether the server had other memory before, which is lost.
        is_lost: bool,
    },
}

/// A read of the metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Allocations at `from` and above, in the order of addresses.
    Allocations {
        /// Lowest address of the result.
        from: u64,
    },
    /// The allocation that contains an address.
    At {
        /// The address.
        addr: u64,
    },
    /// The allocation with a name.
    Named {
        /// The name.
        name: String,
    },
    /// The allocation with a lease.
    Leased {
        /// Id of the lease.
        lease: Uuid,
    },
    /// Use of the address space.
    Space,
    /// Locks, semaphores and barriers from `from` on, in the order of names.
    Locks {
        /// Lowest name of the result.
        from: String,
    },
    /// The leader, and the progress of this server. A server without a leader replies too.
    Consensus,
    /// The members: servers that have joined.
    Members,
    /// The members as this server knows them. A server without a leader replies too.
    LocalMembers,
    /// Sessions from an id on, in the order of ids.
    Sessions {
        /// First id.
        from: Uuid,
    },
    /// Named allocations, in the order of names.
    Names {
        /// Start of the names.
        prefix: String,
        /// Lowest name of the result.
        from: String,
    },
    /// Recent changes of allocations, in the order of log entries and addresses.
    Changes {
        /// Log entry and address of the first change.
        from: (u64, u64),
        /// After this entry, the result may skip all changes of an address except the first one.
        all_until: u64,
    },
    /// The records of snapshots and restores.
    Snapshots,
}

/// Result of a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryResult {
    /// Some allocations.
    Allocations {
        /// Allocations in the order of addresses.
        allocations: Vec<Allocation>,
        /// Start of the next query; `None` if there are no more.
        next: Option<u64>,
    },
    /// The allocation, if there is one.
    Allocation(Option<Box<Allocation>>),
    /// Use of the address space.
    Space(SpaceReport),
    /// Some locks.
    Locks {
        /// Locks in the order of names.
        locks: Vec<LockReport>,
        /// Start of the next query; `None` if there are no more.
        next: Option<String>,
    },
    /// State of Raft.
    Consensus(ConsensusReport),
    /// The members.
    Members(MembersReport),
    /// Some sessions.
    Sessions {
        /// In the order of ids.
        sessions: Vec<SessionReport>,
        /// First id of the next request; none after the last session.
        next: Option<Uuid>,
    },
    /// Some named allocations.
    Names {
        /// Allocations in the order of names.
        allocations: Vec<Allocation>,
        /// Start of the next query; `None` if there are no more.
        next: Option<String>,
    },
    /// Some changes of allocations.
    Changes(ChangesReport),
    /// The records of snapshots and restores.
    Snapshots(SnapshotRecords),
}

/// Recent changes of allocations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesReport {
    /// Index of the last applied entry.
    pub index: u64,
    /// The server knows all changes by entries after this one.
    pub complete_after: u64,
    /// Changes in the order of log entries and addresses.
    pub changes: Vec<AllocationChange>,
    /// Start of the next query. Its entry is above `index` if there are no more changes yet.
    pub next: (u64, u64),
}

/// A log entry has made, changed or freed the allocation at an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllocationChange {
    /// Index of the entry.
    pub index: u64,
    /// First address of the allocation.
    pub addr: u64,
    /// The allocation before the entry, if there was one. A leased one appears as an orphan without
    /// a lease.
    pub before: Option<Allocation>,
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    /// Its id.
    pub id: Uuid,
    /// Origin of its client.
    pub origin: Option<SessionOrigin>,
    /// Time without heartbeats after which it expires, in milliseconds.
    pub ttl_ms: u64,
    /// Time until then at the last entry of the log, in milliseconds.
    pub remaining_ms: u64,
    /// Number of its allocations.
    pub allocations: u64,
    /// Number of locks that it holds or waits for, and of barriers at which it waits.
    pub locks: u64,
}

/// A server that has joined, with its present memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Id of its segment.
    pub memory: Uuid,
    /// Number of this memory in ballots. It is never reused.
    pub incarnation: u16,
    /// Whether the server had another memory before, which is lost.
    pub lost_memory: bool,
    /// Id of the memory before this one. Its late messages are rejected.
    pub previous_memory: Option<Uuid>,
}

/// The members: servers that have joined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersReport {
    /// Membership epoch: it grows with each change, and messages between replicas carry it.
    pub epoch: u64,
    /// Members by server id.
    pub members: BTreeMap<u32, Member>,
    /// Size of the cluster.
    pub shape: ClusterSize,
    /// Servers with this id or a higher one were added to the running cluster.
    pub first_servers: u32,
    /// Age of this list.
    pub position: ListPosition,
    /// The active cluster version.
    pub version: u16,
    /// Record of each server by id, also of one that is being added or removed. Empty if the sender
    /// has no log.
    pub servers: Vec<ServerRecord>,
    /// The move in progress.
    pub moving: Option<ServerMove>,
    /// Processes of moved and removed servers that are still members of Raft, each with its server
    /// id.
    pub leaving: Vec<(u32, ServerRecord)>,
    /// The check of a removal that is in progress, or of the last one if it was rejected.
    pub removal: Option<RemovalCheck>,
    /// Number of removals so far.
    pub removals: u16,
    /// The last [`limits::MAX_SERVERS`] removed servers, the oldest first.
    pub removed: Vec<RemovedServer>,
}

impl MembersReport {
    /// Returns the [`address_checksum`] of this list.
    pub fn address_checksum(&self) -> u32 {
        let in_space = self.servers.iter().take(self.shape.n as usize);
        address_checksum(
            &in_space
                .map(|record| record.location.address.clone())
                .collect::<Vec<_>>(),
        )
    }

    /// All records, each with its server id: the servers, the target of a move, and the processes
    /// that leave.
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

    /// The record of the process with this disk.
    pub fn process(&self, server: u32, disk: u64) -> Option<(MemberState, &ServerRecord)> {
        let found = self
            .processes()
            .find(|(id, _, record)| *id == server && record.disk == Some(disk));
        found.map(|(_, member_state, record)| (member_state, record))
    }

    /// The check of a removal that is in progress.
    pub fn open_removal(&self) -> Option<&RemovalCheck> {
        self.removal
            .as_ref()
            .filter(|check| check.written.is_none())
    }

    /// Whether a removed server had this disk, or this memory.
    pub fn has_removed(&self, disk: u64, memory: Uuid) -> bool {
        self.removed
            .iter()
            .any(|removed| removed.disk == Some(disk) || removed.memory == Some(memory))
    }

    /// The present address of a server.
    pub fn address(&self, server: u32) -> Option<&str> {
        Some(&self.servers.get(server as usize)?.location.address)
    }

    /// The address to which a server is being moved.
    pub fn target_address(&self, server: u32) -> Option<&str> {
        let moving = self
            .moving
            .as_ref()
            .filter(|moving| moving.server == server)?;
        Some(&moving.target.location.address)
    }
}

/// Use of the address space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    /// Size in bytes.
    pub size: u64,
    /// Bytes requested by allocations.
    pub requested: u64,
    /// Bytes reserved for them, rounded to whole units.
    pub allocated: u64,
    /// Freed bytes that are still mapped.
    pub retained: u64,
    /// Size of the largest free range.
    pub largest_free: u64,
    /// Number of allocations.
    pub allocations: u64,
    /// Number of leases.
    pub leases: u64,
    /// Number of live sessions.
    pub sessions: u64,
    /// For each server: its free bytes, and the size of its largest free range.
    pub servers: Vec<(u64, u64)>,
}

/// A lock, a semaphore or a barrier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockReport {
    /// Its name.
    pub name: String,
    /// Number of possible holders, or of sessions that a barrier waits for.
    pub permits: u32,
    /// Whether it is a barrier.
    pub barrier: bool,
    /// Sessions that hold it or have arrived, with the numbers of their fencing tokens.
    pub holders: Vec<(Uuid, u64)>,
    /// Number of waiting commands.
    pub waiting: u64,
}

/// State of Raft on a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsensusReport {
    /// The leader, if the server knows one.
    pub leader: Option<u32>,
    /// The Raft term.
    pub term: u64,
    /// Index of the last entry that is known to be committed.
    pub committed: u64,
    /// Index of the last entry that was applied to the metadata.
    pub applied: u64,
    /// The cluster's time as of the last command, in milliseconds.
    pub now_ms: u64,
    /// The servers that vote, in order. A server appears twice while both processes of its move
    /// vote.
    pub voters: Vec<u32>,
    /// The servers that receive the log without a vote, in order.
    pub learners: Vec<u32>,
    /// Whether every server has stored a complete set of voters without a lost or leaving disk. A
    /// minority of the voters may then lose their disks. False on a server without a leader.
    pub is_ready: bool,
}

/// Fencing token of a request. It precedes the body of a request with the flag
/// [`crate::flags::FENCED`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// Id of a lease, or [`lock_id`] of a lock.
    pub id: Uuid,
    /// Number of the token. Numbers grow across all leases and locks, so a server knows whether it
    /// has applied the token.
    pub number: u64,
}

impl Fence {
    /// Length on the wire in bytes.
    pub const LEN: usize = 24;

    /// Encodes the id and the number.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..16].copy_from_slice(self.id.as_bytes());
        bytes[16..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Splits a body into the fencing token and the rest.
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

/// Part of a message of one server to another about the metadata. The parts of a message follow
/// each other on one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerFragment<'a> {
    /// Id of the sender.
    pub from: u32,
    /// Whether the message has another part after this one.
    pub more: bool,
    /// Bytes of this part.
    pub bytes: &'a [u8],
}

impl<'a> PeerFragment<'a> {
    /// Length of the fields before `bytes`.
    pub const OVERHEAD: usize = 8;

    /// Appends the encoded part: `from` in four bytes, `more` in four bytes, then `bytes`.
    pub fn emit(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.from.to_le_bytes());
        out.extend_from_slice(&u32::from(self.more).to_le_bytes());
        out.extend_from_slice(self.bytes);
    }

    /// Decodes a part.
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

/// Id of a lock in fencing tokens: FNV-1a of its name with 128 bits. Collisions do no harm, because
/// the numbers of the tokens are unique.
pub fn lock_id(name: &str) -> Uuid {
    const BASIS: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let hash = name.bytes().fold(BASIS, |hash, byte| {
        (hash ^ u128::from(byte)).wrapping_mul(PRIME)
    });
    Uuid::from_u128(hash)
}

/// Whether `name` is a valid name of an allocation, a lock or a barrier: 1 to [`limits::MAX_NAME`]
/// bytes of UTF-8 without control characters.
pub fn is_name(name: &str) -> bool {
    (1..=limits::MAX_NAME).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// Whether `name` is a name that needs no quotes on a command line: a letter or `_`, then letters,
/// digits and `_ - . /`. So it does not look like an address.
pub fn is_plain_name(name: &str) -> bool {
    let begins = |b: u8| b.is_ascii_alphabetic() || b == b'_';
    let goes_on = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'/');
    name.bytes().next().is_some_and(begins) && name.bytes().all(goes_on) && is_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_nonce_and_the_parts_may_be_left_out() {
        let without = |command, count: usize| {
            let body = codec::encode(&CommandRequest::without_session(command));
            CommandRequest::decode(&body[..body.len() - count])
                .ok()
                .map(|request| request.command)
        };
        let allocate = Command::Allocate(AllocationSpec {
            size: 1,
            ..AllocationSpec::default()
        });
        let free = Command::Free {
            addr: 0,
            generation: None,
        };
        assert_eq!(
            [0, 1, 2, 3].map(|count| without(allocate.clone(), count).is_some()),
            [true, true, true, false]
        );
        assert_eq!(
            [1, 2].map(|count| without(free.clone(), count)),
            [Some(free), None]
        );
    }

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
