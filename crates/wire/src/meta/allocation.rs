//! Allocations as the metadata describes them to clients: what a client asks for, and the extents,
//! owner and lease of what it gets. Commands and queries both carry these types. The allocator
//! itself is in the `meta` crate.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{BLOCK_SIZE, limits};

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
