//! A cached listing of the cluster's allocations, leases and locks.
//!
//! Session and lease IDs are capabilities: anyone who knows one can use the session or lease. We
//! therefore show viewers only the first digits of a session ID.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::time::Instant;

use mcomp_client::meta::{Allocation, LockReport, Owner, SessionReport};
use mcomp_client::{Cluster, Error};
use uuid::Uuid;

/// A cached listing of a cluster's allocations and locks, with their owners.
#[derive(Debug, Default)]
pub struct Catalog {
    /// A hash of the allocations' addresses, sizes, names and owners, which lets viewers detect
    /// changes. It is 0 until the first listing has been fetched.
    pub revision: u64,
    /// All allocations except children, sorted by address.
    pub allocations: Vec<Allocation>,
    /// The address ranges that the allocations occupy, sorted by address.
    pub ranges: Vec<AllocatedRange>,
    pub(crate) allocated_bytes: u64,
    /// Indices into `allocations` of the leased allocations, sorted by lease expiry, earliest
    /// first.
    pub(crate) leased: Vec<usize>,
    pub(crate) locks: Vec<LockReport>,
    /// A short description of each client session for display, by session ID.
    sessions: HashMap<Uuid, String>,
    fetched: Option<Instant>,
}

/// A contiguous range of allocated memory: either a whole allocation, or one extent of an
/// allocation that is split across servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AllocatedRange {
    /// Start address of the range.
    pub addr: u64,
    /// Length of the range in bytes.
    pub size: u64,
    /// Index in [`Catalog::allocations`] of the allocation that the range belongs to.
    pub allocation: usize,
}

impl Catalog {
    pub(crate) fn fetch(cluster: &Cluster) -> Result<Catalog, Error> {
        let mut allocations = cluster.allocations_and_children()?;
        let allocated_bytes = allocations
            .iter()
            .map(|allocation| allocation.size)
            .fold(0, u64::saturating_add);
        allocations.retain(|allocation| allocation.parent().is_none());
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
        let ranges = ranges_of(&allocations);
        let locks = cluster.locks()?;
        let sessions = cluster
            .admin()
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
        // Keep 53 bits, so that the web page's JavaScript can represent the hash exactly. Setting
        // the lowest bit avoids 0, which means "not fetched yet".
        (hasher.finish() >> 11) | 1
    }

    /// Returns the allocated ranges that overlap the address range `range`.
    pub fn overlapping(&self, range: Range<u64>) -> &[AllocatedRange] {
        let first = self
            .ranges
            .partition_point(|one| one.addr.saturating_add(one.size) <= range.start);
        let rest = &self.ranges[first..];
        &rest[..rest.partition_point(|one| one.addr < range.end)]
    }

    /// Describes an allocation's or lock's owner for display.
    pub fn owner(&self, owner: Owner) -> &str {
        match owner {
            Owner::Session(id) => self
                .sessions
                .get(&id)
                .map_or("a session that has ended", String::as_str),
            Owner::Cluster => "the cluster",
            Owner::Orphaned => "none (orphan)",
            Owner::Parent { .. } => "its parent",
        }
    }

    /// Returns the seconds left until an allocation's lease expires, allowing for the time since
    /// the catalog was fetched. Returns `None` if the allocation has no lease.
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
