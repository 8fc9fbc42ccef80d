//! Read-only queries of the metadata. Long lists are returned in pages, each of which fits into one
//! reply.

use std::ops::Bound::{Included, Unbounded};

use mcomp_wire::limits;
use mcomp_wire::meta::{
    Allocation, ChangesReport, ChildrenPage, ConsensusReport, LockReport, ParentId, Query,
    QueryResult, SessionReport, SpaceReport,
};
use uuid::Uuid;

use crate::MetadataState;
use crate::entry::CommandId;
use crate::records::SoftReference;

/// We end a page of results once it exceeds this many bytes. That leaves room in the reply for one
/// more item of the largest size.
const LIST_BYTES: usize =
    limits::MAX_CONTROL - limits::MAX_LABEL_BYTES - limits::MAX_EXTENTS * EXTENT_BYTES - 1024;
/// The maximum encoded size of an allocation, excluding its name, labels and extents.
const ALLOCATION_BYTES: usize = 172;
/// The maximum encoded size of an extent.
const EXTENT_BYTES: usize = 18;
/// The maximum encoded size of an allocation change, excluding the allocation itself.
const CHANGE_BYTES: usize = 21;
/// The maximum encoded size of a session report.
const SESSION_BYTES: usize = 80;
/// The maximum encoded size of a lock holder.
const HOLDER_BYTES: usize = 28;

/// Summary counts of the metadata's contents.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetadataCounts {
    /// The number of live sessions.
    pub sessions: usize,
    /// The number of allocations, not counting children.
    pub allocations: usize,
    /// The total requested size of all allocations.
    pub requested_bytes: u64,
    /// The bytes unavailable to new allocations. This includes the allocator's rounding, and freed
    /// memory that is still mapped.
    pub taken_bytes: u64,
    /// The number of leases.
    pub leases: usize,
    /// The number of locks and semaphores that are currently held.
    pub locks: usize,
}

impl MetadataState {
    /// Returns summary counts, in constant time.
    pub fn counts(&self) -> MetadataCounts {
        MetadataCounts {
            sessions: self.sessions.len(),
            allocations: self.allocations.len() - self.children.len(),
            requested_bytes: self.requested_bytes,
            taken_bytes: self.allocator.taken_bytes()
                - self.closed_run().map_or(0, |run| run.capacity),
            leases: self.leases.len(),
            locks: self.locks.len(),
        }
    }

    /// Executes a query. For `Query::Consensus` we only know the applied index and the time, and
    /// the caller fills in the Raft state.
    pub fn query(&self, query: &Query) -> QueryResult {
        let one = |addr: Option<u64>| {
            QueryResult::Allocation(addr.map(|addr| Box::new(self.allocation(addr))))
        };
        match query {
            Query::Allocations { from } => self.allocations(*from),
            Query::At { addr } => one(self.base_of(*addr)),
            Query::Named { name } => one(self.names.get(name).copied()),
            Query::SoftReference { session, taken_by } => {
                let id = CommandId {
                    session: *session,
                    number: *taken_by,
                };
                let found = self
                    .soft_references
                    .get(&id)
                    .map(|SoftReference { addr, entry }| {
                        Box::new(entry.report(*addr, None, entry.zeroed_at()))
                    });
                QueryResult::Allocation(found)
            }
            Query::Leased { lease } => one(self.leases.get(lease).map(|lease| lease.addr)),
            Query::Space => QueryResult::Space(self.space_report()),
            Query::Locks { from } => self.lock_reports(from),
            Query::Sessions { from } => self.session_reports(*from),
            Query::Names { prefix, from } => self.named_allocations(prefix, from),
            Query::Children { parent, from } => {
                QueryResult::Children(self.children_page(*parent, *from))
            }
            Query::HaveChildren { parents } => {
                let flags = parents.iter().map(|parent| self.has_children(*parent));
                QueryResult::HaveChildren(flags.collect())
            }
            Query::Changes { from, all_until } => {
                QueryResult::Changes(self.changes(*from, *all_until))
            }
            &Query::Outcome {
                session,
                number,
                nonce,
            } => {
                let key = CommandId { session, number }.key(nonce);
                QueryResult::Outcome(self.expired_sessions.outcome_of(key))
            }
            Query::Members | Query::LocalMembers => QueryResult::Members(self.members.clone()),
            Query::Snapshots => QueryResult::Snapshots(self.snapshots.clone()),
            Query::Consensus => {
                let report = ConsensusReport {
                    applied: self.index,
                    now_ms: self.now_ms,
                    ..ConsensusReport::default()
                };
                QueryResult::Consensus(report)
            }
        }
    }

    /// Returns all allocations in address order.
    pub fn all_allocations(&self) -> impl Iterator<Item = Allocation> + '_ {
        self.allocations.keys().map(|addr| self.allocation(*addr))
    }

    fn allocations(&self, from: u64) -> QueryResult {
        let mut addrs = self.allocations.range(from..).map(|(addr, _)| *addr);
        let allocations = self.first_allocations(&mut addrs);
        QueryResult::Allocations {
            allocations,
            next: addrs.next(),
        }
    }

    fn named_allocations(&self, prefix: &str, from: &str) -> QueryResult {
        let names = self
            .names
            .range::<str, _>((Included(from.max(prefix)), Unbounded))
            .take_while(|(name, _)| name.starts_with(prefix));
        let mut addrs = names.map(|(_, addr)| *addr);
        let allocations = self.first_allocations(&mut addrs);
        let next = addrs
            .next()
            .and_then(|addr| self.allocations[&addr].name.clone());
        QueryResult::Names { allocations, next }
    }

    fn children_page(&self, parent: ParentId, from: u32) -> Option<ChildrenPage> {
        let version = self.find_parent(parent).ok()?.children_version;
        let last = self.child_count(parent.addr).saturating_sub(1);
        let mut addrs = self.children_of(parent.addr, from.min(last));
        let children = self.first_allocations(&mut addrs);
        Some(ChildrenPage {
            version,
            children,
            is_last: addrs.next().is_none(),
        })
    }

    fn has_children(&self, parent: ParentId) -> bool {
        self.find_parent(parent).is_ok() && self.child_count(parent.addr) > 0
    }

    /// Takes as many allocations from `addrs` as fit into one reply.
    fn first_allocations(&self, addrs: &mut impl Iterator<Item = u64>) -> Vec<Allocation> {
        let mut allocations = Vec::new();
        let mut bytes = 0;
        while bytes <= LIST_BYTES
            && let Some(addr) = addrs.next()
        {
            let allocation = self.allocation(addr);
            bytes += bytes_in_list(&allocation);
            allocations.push(allocation);
        }
        allocations
    }

    /// Returns as many of the allocation table's recent changes as fit into one reply.
    fn changes(&self, from: (u64, u64), all_until: u64) -> ChangesReport {
        let mut rest = self.allocations.changes(from, all_until);
        let mut changes = Vec::new();
        let mut bytes = 0;
        while bytes <= LIST_BYTES
            && let Some(change) = rest.next()
        {
            bytes += CHANGE_BYTES + change.before.as_ref().map_or(0, bytes_in_list);
            changes.push(change);
        }
        let next = match rest.next() {
            Some(change) => (change.index, change.addr),
            None => (self.index.saturating_add(1), 0),
        };
        ChangesReport {
            index: self.index,
            complete_after: self.allocations.complete_after(),
            changes,
            next,
        }
    }

    fn space_report(&self) -> SpaceReport {
        let stats = self.allocator.stats();
        let retained: u64 = self.withheld().map(|run| run.capacity).sum();
        SpaceReport {
            size: self.space.size(),
            requested: self.requested_bytes,
            allocated: self.space.size()
                - stats.free_bytes
                - retained
                - self.closed_run().map_or(0, |run| run.capacity),
            retained,
            largest_free: stats.largest_free_run,
            allocations: self.counts().allocations as u64,
            leases: self.leases.len() as u64,
            sessions: self.sessions.len() as u64,
            servers: stats
                .servers
                .iter()
                .map(|server| (server.free_bytes, server.largest_free_run))
                .collect(),
        }
    }

    fn session_reports(&self, from: Uuid) -> QueryResult {
        let mut rest = self
            .sessions
            .range(from..)
            .map(|(id, session)| SessionReport {
                id: *id,
                origin: session.origin,
                ttl_ms: session.ttl_ms,
                remaining_ms: session.deadline_ms.saturating_sub(self.now_ms),
                allocations: session.owned.len() as u64,
                locks: session.locks.len() as u64,
            });
        let sessions = rest.by_ref().take(LIST_BYTES / SESSION_BYTES).collect();
        QueryResult::Sessions {
            sessions,
            next: rest.next().map(|session| session.id),
        }
    }

    fn lock_reports(&self, from: &str) -> QueryResult {
        let locks = self
            .locks
            .range(from.to_owned()..)
            .map(|(name, lock)| LockReport {
                name: name.clone(),
                permits: lock.permits,
                barrier: false,
                holders: lock
                    .holders
                    .iter()
                    .map(|(key, fence)| (key.session, *fence))
                    .collect(),
                waiting: lock.waiting.len() as u64,
            });
        let barriers = self
            .barriers
            .range(from.to_owned()..)
            .map(|(name, barrier)| LockReport {
                name: name.clone(),
                permits: barrier.parties,
                barrier: true,
                holders: barrier
                    .arrived
                    .iter()
                    .map(|waiter| (waiter.session, 0))
                    .collect(),
                waiting: barrier.arrived.len() as u64,
            });
        let mut reports = Vec::new();
        let mut bytes = 0;
        for report in merged(locks, barriers) {
            bytes += report.name.len() + report.holders.len() * HOLDER_BYTES + 32;
            if bytes > LIST_BYTES && !reports.is_empty() {
                return QueryResult::Locks {
                    locks: reports,
                    next: Some(report.name),
                };
            }
            reports.push(limit_holders(report));
        }
        QueryResult::Locks {
            locks: reports,
            next: None,
        }
    }
}

fn bytes_in_list(allocation: &Allocation) -> usize {
    let labels: usize = allocation
        .labels
        .iter()
        .map(|(key, value)| key.len() + value.len() + 4)
        .sum();
    ALLOCATION_BYTES
        + allocation.name.as_ref().map_or(0, String::len)
        + labels
        + EXTENT_BYTES * allocation.extents.len()
}

/// Truncates the list of holders so that the report fits into one reply.
fn limit_holders(mut report: LockReport) -> LockReport {
    report.holders.truncate(LIST_BYTES / HOLDER_BYTES);
    report
}

/// Merges two lists that are sorted by name and have no name in common.
fn merged(
    left: impl Iterator<Item = LockReport>,
    right: impl Iterator<Item = LockReport>,
) -> impl Iterator<Item = LockReport> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    std::iter::from_fn(move || match (left.peek(), right.peek()) {
        (Some(l), Some(r)) if l.name > r.name => right.next(),
        (Some(_), _) => left.next(),
        (None, _) => right.next(),
    })
}
