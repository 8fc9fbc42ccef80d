//! Queries. They change nothing.

use std::ops::Bound::{Included, Unbounded};

use mcomp_wire::limits;
use mcomp_wire::meta::{
    Allocation, ChangesReport, ConsensusReport, LockReport, Query, QueryResult, SessionReport,
    SpaceReport,
};
use uuid::Uuid;

use crate::MetadataState;

/// Bytes after which a list ends. With one more item of the largest size, it still fits into a
/// control body.
const LIST_BYTES: usize =
    limits::MAX_CONTROL - limits::MAX_LABEL_BYTES - limits::MAX_EXTENTS * EXTENT_BYTES - 1024;
/// Maximum size of an allocation in a list, without its name, labels and extents.
const ALLOCATION_BYTES: usize = 172;
/// Maximum size of an extent in a list.
const EXTENT_BYTES: usize = 18;
/// Maximum size of a change in a list, without its allocation.
const CHANGE_BYTES: usize = 21;
/// Maximum size of a session in a list.
const SESSION_BYTES: usize = 80;
/// Maximum size of a lock holder in a list.
const HOLDER_BYTES: usize = 28;

/// Numbers of things in the metadata.
#[derive(Clone, Copy, Debug, Default)]
pub struct MetadataCounts {
    /// Live sessions.
    pub sessions: usize,
    /// Allocations.
    pub allocations: usize,
    /// Bytes that they have requested.
    pub requested_bytes: u64,
    /// Bytes that new allocations cannot get: those of all allocations, as the allocator has
    /// rounded them.
    pub taken_bytes: u64,
    /// Leases.
    pub leases: usize,
    /// Locks and semaphores.
    pub locks: usize,
}

impl MetadataState {
    /// Numbers of things, in constant time.
    pub fn counts(&self) -> MetadataCounts {
        MetadataCounts {
            sessions: self.sessions.len(),
            allocations: self.allocations.len(),
            requested_bytes: self.requested_bytes,
            taken_bytes: self.allocator.taken_bytes()
                - self.closed_run().map_or(0, |run| run.capacity),
            leases: self.leases.len(),
            locks: self.locks.len(),
        }
    }

    /// Executes a query. The consensus report contains only what this state knows; the caller adds
    /// the rest.
    pub fn query(&self, query: &Query) -> QueryResult {
        let one = |addr: Option<u64>| {
            QueryResult::Allocation(addr.map(|addr| Box::new(self.allocation(addr))))
        };
        match query {
            Query::Allocations { from } => self.allocations(*from),
            Query::At { addr } => one(self.base_of(*addr)),
            Query::Named { name } => one(self.names.get(name).copied()),
            Query::Leased { lease } => one(self.leases.get(lease).map(|lease| lease.addr)),
            Query::Space => QueryResult::Space(self.space_report()),
            Query::Locks { from } => self.lock_reports(from),
            Query::Sessions { from } => self.session_reports(*from),
            Query::Names { prefix, from } => self.named_allocations(prefix, from),
            Query::Changes { from, all_until } => {
                QueryResult::Changes(self.changes(*from, *all_until))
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

    /// All allocations, in address order. A snapshot stores them.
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

    /// As many allocations as fit into a reply.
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

    /// As many changes as fit into a reply.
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
            allocations: self.allocations.len() as u64,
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

/// Drops the holders that do not fit into a reply.
fn limit_holders(mut report: LockReport) -> LockReport {
    report.holders.truncate(LIST_BYTES / HOLDER_BYTES);
    report
}

/// Merges two lists that are sorted by name. No name is in both.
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
