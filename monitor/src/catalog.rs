//! Allocations, leases and locks, as of the last time that they were listed.
//!
//! The id of a session or lease gives the right to use it. So viewers get only the first digits of
//! session ids.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::time::Instant;

use mcomp_client::meta::{Allocation, LockReport, Owner, SessionReport};
use mcomp_client::{Cluster, Error};
use uuid::Uuid;

/// Allocations and locks of a cluster, with their owners.
#[derive(Debug, Default)]
pub struct Catalog {
    /// Hash of the places, names and owners of the allocations; 0 until the first list has arrived.
    pub revision: u64,
    /// By address.
    pub allocations: Vec<Allocation>,
    /// The memory of the allocations, by address.
    pub ranges: Vec<AllocatedRange>,
    pub(crate) allocated_bytes: u64,
    /// Indices of the allocations with a lease, the next to end first.
    pub(crate) leased: Vec<usize>,
    pub(crate) locks: Vec<LockReport>,
    /// Description of each session.
    sessions: HashMap<Uuid, String>,
    fetched: Option<Instant>,
}

/// All bytes of an allocation, or one extent of a split one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllocatedRange {
    /// First address.
    pub addr: u64,
    /// Number of bytes.
    pub size: u64,
    /// Index of its allocation in [`Catalog::allocations`].
    pub allocation: usize,
}

impl Catalog {
    pub(crate) fn fetch(cluster: &Cluster) -> Result<Catalog, Error> {
        let allocations = cluster.allocations()?;
        let fetched = Some(Instant::now());
        let mut leased: Vec<usize> = (0..allocations.len())
            .filter(|at| allocations[*at].lease.is_some())
            .collect();
        leased.sort_by_key(|at| {
            allocations[*at]
                .lease
                .as_ref()
                .map(|lease| lease.deadline_ms)
        });
        let allocated_bytes = allocations
            .iter()
            .map(|allocation| allocation.size)
            .fold(0, u64::saturating_add);
        let ranges = ranges_of(&allocations);
        let locks = cluster.locks()?;
        let sessions = cluster
            .sessions()?
            .iter()
            .map(|session| (session.id, describe(session)))
            .collect();
        let catalog = Catalog {
            revision: 0,
            allocations,
            ranges,
            allocated_bytes,
            leased,
            locks,
            sessions,
            fetched,
        };
        Ok(Catalog {
            revision: catalog.hash(),
            ..catalog
        })
    }

    fn hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for AllocatedRange {
            addr,
            size,
            allocation,
        } in &self.ranges
        {
            let Allocation {
                addr: first,
                name,
                owner,
                lease,
                ..
            } = &self.allocations[*allocation];
            (addr, size, first, name, self.owner(*owner), lease.is_some()).hash(&mut hasher);
        }
        // Numbers of JavaScript have 53 bits.
        (hasher.finish() >> 11) | 1
    }

    /// The allocations and extents that have bytes in a range.
    pub fn overlapping(&self, range: Range<u64>) -> &[AllocatedRange] {
        let first = self
            .ranges
            .partition_point(|one| one.addr.saturating_add(one.size) <= range.start);
        let rest = &self.ranges[first..];
        &rest[..rest.partition_point(|one| one.addr < range.end)]
    }

    /// Description of an owner.
    pub fn owner(&self, owner: Owner) -> &str {
        match owner {
            Owner::Session(id) => self
                .sessions
                .get(&id)
                .map_or("a session that has ended", String::as_str),
            Owner::Cluster => "the cluster",
            Owner::Orphaned => "none (orphan)",
        }
    }

    /// Seconds until the lease of an allocation ends, if it has one.
    pub fn lease_left_s(&self, allocation: &Allocation) -> Option<u64> {
        let passed_ms = self.fetched?.elapsed().as_millis() as u64;
        let lease = allocation.lease.as_ref()?;
        Some(lease.remaining_ms.saturating_sub(passed_ms) / 1000)
    }
}

fn ranges_of(allocations: &[Allocation]) -> Vec<AllocatedRange> {
    let mut ranges = Vec::with_capacity(allocations.len());
    for (index, allocation) in allocations.iter().enumerate() {
        ranges.extend(allocation.ranges().map(|(addr, size)| AllocatedRange {
            addr,
            size,
            allocation: index,
        }));
    }
    ranges.sort_unstable();
    ranges
}

fn describe(session: &SessionReport) -> String {
    let origin = session
        .origin
        .map(|origin| format!(", {origin}"))
        .unwrap_or_default();
    format!("session {:08x}{origin}", session.id.as_fields().0)
}
