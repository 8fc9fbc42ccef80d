//! Operations that are available both as a subcommand and in `mcomp shell`, together with their
//! JSON replies.
//!
//! Sharing one reply type per operation guarantees that both interfaces print the same fields,
//! which docs/reference/shell.md documents.
//!
//! Reads, writes, fills and copies are not shared, because their subcommands also stream data and
//! report interruptions.

use std::collections::BTreeMap;

use mcomp_client::meta::{Allocation, AllocationSpec, Extent, Fence, Owner, SpaceReport};
use mcomp_client::snapshot::SnapshotOptions;
use mcomp_client::snapshot::requests::check_complete;
use mcomp_client::{Cluster, Error, OpenPlace, Options, Place, Role, Session};
use mcomp_config::Config;
use mcomp_snapshot::SnapshotError;
use mcomp_wire::control::SnapshotCreated;
use serde::Serialize;
use uuid::Uuid;

use crate::position::addr_of;

/// Reply to `cas`.
#[derive(Debug, Serialize)]
pub(crate) struct ExchangeReply {
    pub(crate) swapped: bool,
    /// The value before the operation.
    pub(crate) value: u64,
}

/// Reply to `add` and `swap`.
#[derive(Debug, Serialize)]
pub(crate) struct ValueReply {
    /// The value before the operation.
    pub(crate) value: u64,
}

/// Reply to `alloc`, `realloc`, and `stat` for a single allocation.
#[derive(Debug, Serialize)]
pub(crate) struct AllocationReply {
    /// The start address, or `None` if the allocation is split across servers and so has no single
    /// address.
    pub(crate) addr: Option<u64>,
    size: u64,
    #[serde(flatten)]
    pub(crate) details: AllocationDetails,
    /// In a listing, the array's entry in [`KeyCounts`].
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Option<u64>>,
}

/// The number of idempotency keys of each array that has any, by its address. It is `None` if we
/// couldn't read them.
pub(crate) type KeyCounts = BTreeMap<u64, Option<u64>>;

/// Everything that we report about an allocation apart from its address and size.
#[derive(Debug, Serialize)]
pub(crate) struct AllocationDetails {
    capacity: u64,
    generation: u64,
    pub(crate) name: Option<String>,
    owner: Option<String>,
    pub(crate) lease: Option<Uuid>,
    pub(crate) fence: Option<u64>,
    remaining_ms: Option<u64>,
    shared: Option<bool>,
    created_ms: u64,
    labels: BTreeMap<String, String>,
    servers: Vec<u32>,
    pub(crate) extents: Vec<ExtentReply>,
}

/// One contiguous piece of an allocation that is split across servers.
#[derive(Debug, Serialize)]
pub(crate) struct ExtentReply {
    /// The server whose address range contains the extent's first byte.
    server: u64,
    pub(crate) addr: u64,
    pub(crate) size: u64,
}

/// Reply to `free`.
#[derive(Debug, Serialize)]
pub(crate) struct FreeReply {
    /// The start address, or `None` if the allocation was split across servers and so had no single
    /// address.
    pub(crate) addr: Option<u64>,
    pub(crate) size: u64,
    /// `None` if the allocation that we freed is not one that we had looked up. This happens if the
    /// lookup found nothing at the address, and another program then allocated there.
    #[serde(flatten)]
    details: Option<AllocationDetails>,
}

/// Reply to `ls`.
#[derive(Debug, Serialize)]
pub(crate) struct ListReply {
    allocations: Vec<AllocationReply>,
}

/// Reply to `stat` without an argument: usage figures for the whole cluster.
#[derive(Debug, Serialize)]
pub(crate) struct SpaceReply {
    pub(crate) size: u64,
    pub(crate) requested: u64,
    pub(crate) allocated: u64,
    pub(crate) free: u64,
    pub(crate) retained: u64,
    pub(crate) largest_free: u64,
    pub(crate) internal_fragmentation: f64,
    pub(crate) external_fragmentation: f64,
    pub(crate) allocations: u64,
    pub(crate) leases: u64,
    pub(crate) sessions: u64,
    pub(crate) servers: Vec<ServerSpace>,
}

/// The free memory on one server, in bytes.
#[derive(Debug, Serialize)]
pub(crate) struct ServerSpace {
    pub(crate) free: u64,
    pub(crate) largest_free: u64,
}

/// Reply to `renew`.
#[derive(Debug, Serialize)]
pub(crate) struct RenewReply {
    deadline_ms: u64,
    remaining_ms: u64,
}

/// Reply to `release`.
#[derive(Debug, Serialize)]
pub(crate) struct ReleaseReply {
    /// Always 0, because a released lease has no expiry time.
    deadline_ms: u64,
    size: u64,
}

/// Reply to `snapshot`.
#[derive(Debug, Serialize)]
pub(crate) struct SnapshotReply {
    path: String,
    name: String,
    cut: Uuid,
    full: bool,
    bytes: u64,
    file_bytes: u64,
    hold_us: u64,
    took_us: u64,
    allocations: Option<u64>,
    poisoned_blocks: u64,
}

/// An allocation that the user has asked to free or resize.
#[derive(Debug)]
pub(crate) struct WholeAllocation {
    addr: u64,
    /// The allocation as we looked it up, or `None` if the user gave an address at which no
    /// allocation started. Lookups by name always fill this in. We send its generation (a unique
    /// allocation ID) with the request, so that we cannot hit a newer allocation that has reused
    /// the address.
    found: Option<Allocation>,
}

/// Returns the ID of the cluster that `server` belongs to, if it replies and knows one.
pub(crate) fn cluster_id_at(cluster: &Cluster, server: u32) -> Option<u64> {
    let connection = cluster.admin().dedicated(server).ok()?;
    connection.welcome().cluster_id()
}

/// Creates a client with the admin role.
pub(crate) fn admin(config: &Config) -> Result<Cluster, Error> {
    Cluster::with_options(Options {
        role: Role::Admin,
        ..Options::for_command(config)
    })
}

pub(crate) fn cas(
    cluster: &Cluster,
    place: &Place,
    old: u64,
    new: u64,
) -> Result<ExchangeReply, Error> {
    let OpenPlace { memory, offset, .. } = place.open(cluster, Some(8))?;
    let exchanged = memory.compare_exchange(offset, old, new)?;
    Ok(ExchangeReply {
        swapped: exchanged.swapped,
        value: exchanged.previous,
    })
}

pub(crate) fn add(cluster: &Cluster, place: &Place, delta: u64) -> Result<ValueReply, Error> {
    let OpenPlace { memory, offset, .. } = place.open(cluster, Some(8))?;
    Ok(ValueReply {
        value: memory.fetch_add(offset, delta)?,
    })
}

pub(crate) fn swap(cluster: &Cluster, place: &Place, new: u64) -> Result<ValueReply, Error> {
    let OpenPlace { memory, offset, .. } = place.open(cluster, Some(8))?;
    Ok(ValueReply {
        value: memory.swap(offset, new)?,
    })
}

pub(crate) fn alloc(session: &Session, spec: AllocationSpec) -> Result<AllocationReply, Error> {
    Ok(AllocationReply::of(
        &session.allocate(spec)?,
        session.cluster().space().k(),
    ))
}

pub(crate) fn realloc(
    session: &Session,
    target: &WholeAllocation,
    size: u64,
) -> Result<AllocationReply, Error> {
    Ok(AllocationReply::of(
        &session.resize(target.addr, size, target.generation())?,
        session.cluster().space().k(),
    ))
}

/// Frees the allocation. If `generation` is given, the servers free it only if its generation (a
/// unique allocation ID) matches.
pub(crate) fn free(
    session: &Session,
    target: WholeAllocation,
    generation: Option<u64>,
) -> Result<FreeReply, Error> {
    let generation = generation.or(target.generation());
    let size = session.free(target.addr, generation)?;
    let freed = target
        .found
        .filter(|found| Some(found.generation) == generation);
    let addr = freed.as_ref().map_or(Some(target.addr), addr_of);
    let details = freed.map(|freed| AllocationDetails::of(&freed, session.cluster().space().k()));
    Ok(FreeReply {
        addr,
        size,
        details,
    })
}

pub(crate) fn renew(session: &Session, lease: Uuid, lease_ms: u64) -> Result<RenewReply, Error> {
    let lease = session.renew(lease, lease_ms)?;
    Ok(RenewReply {
        deadline_ms: lease.deadline_ms,
        remaining_ms: lease.remaining_ms,
    })
}

pub(crate) fn release(session: &Session, lease: Uuid) -> Result<ReleaseReply, Error> {
    Ok(ReleaseReply {
        deadline_ms: 0,
        size: session.release(lease)?,
    })
}

/// Fails if the lock or lease behind the fencing token `fence` has been lost. We test this by
/// reading one byte at `addr`, which the servers reject if the token is stale. `cluster` must
/// already be set up to send the token.
pub(crate) fn check_fence(cluster: &Cluster, fence: Option<Fence>, addr: u64) -> Result<(), Error> {
    if fence.is_some() {
        cluster.read_at(addr, &mut [0])
    } else {
        Ok(())
    }
}

impl WholeAllocation {
    /// Looks up the allocation at `place`, and then checks the fencing token. Doing it in this
    /// order proves that we saw the allocation while the caller still held its lock or lease.
    pub(crate) fn find(
        cluster: &Cluster,
        place: &Place,
        fence: Option<Fence>,
    ) -> Result<WholeAllocation, Error> {
        let (addr, found) = match *place {
            Place::Addr(addr) => (
                addr,
                cluster
                    .admin()
                    .peek_allocation_at(addr)?
                    .filter(|found| found.addr == addr),
            ),
            Place::Named {
                from: 0, to: None, ..
            } => {
                let found = place.allocation(cluster)?;
                (found.addr, Some(found))
            }
            Place::Named { ref name, .. } => {
                return Err(Error::Usage(format!(
                    "this command works only on whole allocations: write {name} without an offset \
                     or range"
                )));
            }
        };
        check_fence(cluster, fence, addr)?;
        Ok(WholeAllocation { addr, found })
    }

    fn generation(&self) -> Option<u64> {
        self.found.as_ref().map(|found| found.generation)
    }
}

impl AllocationReply {
    /// Describes `allocation`. `k` is the number of bytes per server, which we need to map
    /// addresses to servers.
    pub(crate) fn of(allocation: &Allocation, k: u64) -> AllocationReply {
        AllocationReply {
            addr: addr_of(allocation),
            size: allocation.size,
            details: AllocationDetails::of(allocation, k),
            keys: None,
        }
    }
}

impl AllocationDetails {
    fn of(allocation: &Allocation, k: u64) -> AllocationDetails {
        let extent = |&Extent { addr, size }| ExtentReply {
            server: addr / k,
            addr,
            size,
        };
        let lease = allocation.lease.as_ref();
        let owner = match allocation.owner {
            Owner::Session(id) => Some(id.to_string()),
            Owner::Cluster => None,
            Owner::Orphaned => Some("orphaned".to_owned()),
            Owner::Parent { addr, .. } => Some(format!("parent {addr:#x}")),
        };
        AllocationDetails {
            capacity: allocation.capacity,
            generation: allocation.generation,
            name: allocation.name.clone(),
            owner,
            lease: lease.map(|lease| lease.id),
            fence: lease.map(|lease| lease.fence),
            remaining_ms: lease.map(|lease| lease.remaining_ms),
            shared: lease.map(|lease| lease.shared),
            created_ms: allocation.created_ms,
            labels: allocation.labels.iter().cloned().collect(),
            servers: allocation.servers(k),
            extents: allocation.extents.iter().map(extent).collect(),
        }
    }
}

impl ListReply {
    pub(crate) fn of(allocations: &[Allocation], k: u64) -> ListReply {
        ListReply {
            allocations: allocations
                .iter()
                .map(|allocation| AllocationReply::of(allocation, k))
                .collect(),
        }
    }

    /// Adds the key counts to the listing of `allocations`.
    pub(crate) fn with_keys(mut self, allocations: &[Allocation], keys: &KeyCounts) -> ListReply {
        for (reply, allocation) in self.allocations.iter_mut().zip(allocations) {
            reply.keys = keys.get(&allocation.addr).copied();
        }
        self
    }
}

impl SpaceReply {
    pub(crate) fn of(report: &SpaceReport) -> SpaceReply {
        let SpaceReport {
            size,
            requested,
            allocated,
            retained,
            largest_free,
            ..
        } = *report;
        let free = size - allocated - retained;
        SpaceReply {
            size,
            requested,
            allocated,
            free,
            retained,
            largest_free,
            internal_fragmentation: fraction(allocated - requested, allocated),
            external_fragmentation: fraction(free - largest_free, free),
            allocations: report.allocations,
            leases: report.leases,
            sessions: report.sessions,
            servers: report
                .servers
                .iter()
                .map(|&(free, largest_free)| ServerSpace { free, largest_free })
                .collect(),
        }
    }
}

/// Returns `part / whole`, or 0 if `whole` is 0.
fn fraction(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    }
}

/// Takes a snapshot. If it lacks the names or some blocks, its file stays, but this fails.
pub(crate) fn take_snapshot(
    config: &Config,
    options: SnapshotOptions,
) -> Result<SnapshotCreated, SnapshotError> {
    let created = mcomp_snapshot::create_as(config, options, &mut drop)?;
    check_complete(&created)?;
    Ok(created)
}

impl SnapshotReply {
    pub(crate) fn of(created: &SnapshotCreated) -> SnapshotReply {
        SnapshotReply {
            path: created.path.clone(),
            name: created.name.clone(),
            cut: created.cut,
            full: created.full,
            bytes: created.memory_bytes,
            file_bytes: created.file_bytes,
            hold_us: created.hold_us,
            took_us: created.took_us,
            allocations: created.allocations,
            poisoned_blocks: created.poisoned_blocks,
        }
    }
}
