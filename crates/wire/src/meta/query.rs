//! The queries that read the metadata, and the reports that answer them. A [`Query`] needs no
//! session and changes nothing, so a client can repeat it at any server. Long lists come one page
//! at a time, and each page says where the next one starts.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::allocation::{Allocation, ParentId};
use super::command::{CommandReply, SessionOrigin};
use super::server_list::MembersReport;
use crate::lineage::SnapshotRecords;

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
        /// The sequence number of the [`Command::RetainSoftly`](super::Command::RetainSoftly) that
        /// took it.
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
        /// The command's [nonce](super::CommandRequest::nonce).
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
