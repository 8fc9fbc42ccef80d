//! The state that `mcomp top` and the web page display in one refresh. Serialized as JSON, it is
//! the response to `GET /v1/live/{seen}`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use mcomp_client::meta::{LockReport, Owner};
use mcomp_config::{Config, format_size};
use mcomp_wire::ProblemKind;
use mcomp_wire::control::ListedSnapshot;
use mcomp_wire::mapping::PagerReport;
use serde::{Serialize, Serializer};

use crate::catalog::Catalog;
use crate::health::{ClusterHealth, Level, Replicas, has_complete_memory};
use crate::history::Rates;
use crate::mapped::MappedRange;
use crate::results::PollResults;
use crate::status::{OnDemandMemory, on_demand_capacities};

/// We show at most this many locks, this many leases, and this many snapshots.
const MAX_ROWS: usize = 60;

/// The state of a cluster at one moment, prepared for display.
#[derive(Debug, Serialize)]
pub struct LiveState {
    /// Increases with every change that viewers should see immediately. Pass it to
    /// [`Monitor::live`](crate::Monitor::live) to wait for the next such change.
    pub version: u64,
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// Name of the cluster.
    pub cluster: String,
    /// The size of each server's address range.
    pub k: u64,
    /// How many bytes the cluster can hold, including those that are allocated.
    pub memory_bytes: u64,
    /// Number of replicas of each block.
    pub replicas: u32,
    /// The health level and problems, as `mcomp health` reports them.
    #[serde(flatten)]
    pub health: ClusterHealth,
    /// A short explanation of how the cluster's health affects programs, such as "Every byte can be
    /// used."
    pub summary: String,
    /// The request rates, summed over all servers.
    pub rates: Rates,
    /// All servers, indexed by server ID.
    pub servers: Vec<LiveServer>,
    /// A hash of the allocation list, which tells the web page when to fetch that list again. See
    /// [`Catalog::revision`].
    revision: u64,
    /// Whether the allocations, locks and leases might be stale, because the last attempt to list
    /// them failed.
    pub is_catalog_old: bool,
    /// Total size of all allocations, in bytes.
    pub allocated_bytes: u64,
    /// The locks and leases to display. Both lists are truncated, and we keep the leases that
    /// expire soonest.
    pub held: Vec<LockOrLease>,
    /// Total number of locks and leases, including those that didn't fit into `held`.
    held_total: usize,
    /// The most recent snapshots, newest first.
    pub snapshots: Vec<ListedSnapshot>,
}

/// The displayed state of one server, and of the address range that is assigned to it.
#[derive(Debug, Serialize)]
pub struct LiveServer {
    address: String,
    /// The server's state for display, such as "serving" or "no leader". If we couldn't get its
    /// status, this is a short reason, such as "down".
    pub state: String,
    /// Whether `state` is plain "serving", so that the server needs no attention.
    #[serde(skip)]
    pub is_serving: bool,
    /// Whether the server is the Raft leader.
    pub is_leader: bool,
    /// The server's zone (failure domain).
    zone: String,
    /// Whether the server's memory is complete and in service, so that it counts as a replica.
    has_memory: bool,
    /// Whether the server is rebuilding its memory from other replicas.
    is_rebuilding: bool,
    uptime_s: Option<u64>,
    connections: Option<u64>,
    /// The server's request rates.
    pub rates: Rates,
    /// The servers that should each store a replica of this server's address range.
    copies: Vec<u32>,
    /// How many complete replicas of this server's address range currently exist.
    pub whole_copies: u32,
    /// Whether a majority of the replicas is complete, so that this server's address range is
    /// accessible.
    pub is_usable: bool,
    /// The memory that the server has taken for its own address range, if we know it.
    reserved_bytes: Option<u64>,
    /// How much of the server's address range a map shows. If the server takes memory on demand,
    /// this is about as much as it could hold, so that the map only looks full when memory is.
    pub map_bytes: u64,
    /// How much of the server's address range `heat` covers. The rest has never had memory.
    pub span_bytes: u64,
    /// A heat map of recent writes to those addresses, with one byte (0 to 255) for each equally
    /// sized slice. Each value is the maximum over all complete replicas.
    #[serde(serialize_with = "as_base64")]
    pub heat: Vec<u8>,
    /// The parts of this server's address range that programs have mapped.
    pub mapped: Vec<MappedRange>,
    pagers: Vec<PagerReport>,
}

/// A lock, semaphore, barrier or lease, formatted as a table row for display.
#[derive(Debug, Serialize)]
pub struct LockOrLease {
    /// The name of the lock or leased allocation. An unnamed allocation is shown by its address.
    pub name: String,
    /// Who holds the lock or lease.
    pub holder: String,
    /// A short status, such as a lease's remaining time or the number of waiters for a lock.
    pub state: String,
}

impl LiveState {
    pub(crate) fn of(results: &PollResults) -> LiveState {
        let config = results.members.config();
        let statuses: Vec<_> = results
            .servers
            .iter()
            .map(|server| server.process.clone())
            .collect();
        let snapshotters = results.snapshotter_statuses();
        let mut health = ClusterHealth::of(
            &results.topology,
            &statuses,
            &snapshotters,
            config.snapshot().needs_processes(),
        );
        health.add_blockers(config, &snapshotters);
        health.compare_settings(None, &statuses, &snapshotters);
        let capacities = on_demand_capacities(&statuses);
        let server = |id| {
            let copies = Replicas::of(config.replicas(), &statuses, id);
            LiveServer::of(results, id, copies, capacities.get(&id).copied())
        };
        let servers: Vec<_> = (0..config.n()).map(server).collect();
        let mut snapshots: Vec<_> = results.snapshots.values().flatten().collect();
        snapshots.sort_by_key(|snapshot| (snapshot.created_us, &snapshot.name));
        // Snapshot processes on the same machine share a folder, so they report the same files.
        snapshots.dedup();
        let catalog = &*results.catalog;
        let locks = catalog
            .locks
            .iter()
            .take(MAX_ROWS)
            .map(|lock| LockOrLease::lock(catalog, lock));
        let leases = catalog
            .leased
            .iter()
            .take(MAX_ROWS)
            .map(|index| LockOrLease::lease(catalog, *index));
        let memory_bytes = match OnDemandMemory::of(config, &statuses) {
            Some(memory) => catalog.allocated_bytes.saturating_add(memory.room_bytes),
            None => config.space(),
        };
        LiveState {
            version: results.version,
            now_ms: Timestamp::now().as_millisecond(),
            cluster: config.name().to_owned(),
            k: config.k(),
            memory_bytes,
            replicas: config.replicas(),
            summary: summary(config, &health, &servers),
            health,
            rates: servers.iter().map(|server| server.rates).sum(),
            servers,
            revision: catalog.revision,
            is_catalog_old: results.is_catalog_old,
            allocated_bytes: catalog.allocated_bytes,
            held: locks.chain(leases).collect(),
            held_total: catalog.locks.len() + catalog.leased.len(),
            snapshots: snapshots
                .into_iter()
                .rev()
                .take(MAX_ROWS)
                .cloned()
                .collect(),
        }
    }
}

/// Rounds the size of a map up to five significant bits. A machine's free memory changes all the
/// time, and we don't want the allocations on the map to move with it.
fn steady_scale(bytes: u64) -> u64 {
    let bytes = bytes.max(mcomp_wire::BLOCK_SIZE);
    bytes.next_multiple_of(1 << (bytes.ilog2() - 4))
}

impl LiveServer {
    fn of(results: &PollResults, id: u32, copies: Replicas, capacity: Option<u64>) -> LiveServer {
        let servers = &results.servers;
        let server = &servers[id as usize];
        let mut heat = vec![0; server.slices];
        for of_copy in copies
            .complete
            .iter()
            .filter_map(|copy| servers[*copy as usize].heat.get(&id))
        {
            for (heat, other) in heat.iter_mut().zip(of_copy) {
                *heat = (*heat).max(*other);
            }
        }
        let status = server.process.status.as_ref().ok();
        let config = results.members.config();
        let reserved_bytes = match status.and_then(|status| status.memory.as_ref()) {
            Some(memory) => Some(memory.reserved_bytes),
            None if config.is_on_demand() => None,
            None => Some(config.k()),
        };
        let span_bytes = server.span_bytes.unwrap_or(config.k());
        let first = u64::from(id) * config.k();
        let allocated = results.catalog.overlapping(first..first + config.k());
        let allocated_end = allocated
            .last()
            .map_or(0, |range| range.addr.saturating_add(range.size) - first);
        let map_bytes = match capacity {
            // Gaps between allocations take no memory, so the last one can lie beyond the capacity.
            Some(capacity) => steady_scale(capacity.max(allocated_end).min(config.k())),
            None => span_bytes,
        };
        LiveServer {
            address: server.process.address.clone(),
            state: server.state(),
            is_serving: server.is_serving(),
            is_leader: server.is_leader(),
            zone: results
                .topology
                .zones
                .get(id as usize)
                .cloned()
                .unwrap_or_default(),
            has_memory: status.is_some_and(has_complete_memory),
            is_rebuilding: server.is_rebuilding(),
            uptime_s: status.map(|status| status.uptime_ms / 1000),
            connections: status.map(|status| status.connections),
            rates: server.rates,
            whole_copies: copies.complete.len() as u32,
            is_usable: copies.has_quorum(),
            copies: copies.servers,
            reserved_bytes,
            map_bytes: map_bytes.min(config.k()),
            span_bytes,
            heat,
            mapped: results.mapped.get(&id).cloned().unwrap_or_default(),
            pagers: status
                .map(|status| status.pagers.clone())
                .unwrap_or_default(),
        }
    }
}

impl LockOrLease {
    fn lock(catalog: &Catalog, lock: &LockReport) -> LockOrLease {
        let holder = match lock.holders.as_slice() {
            [(session, _)] => catalog.owner(Owner::Session(*session)).to_owned(),
            holders => format!("{} holders", holders.len()),
        };
        let state = match lock.waiting {
            arrived if lock.barrier => format!("{arrived} of {} arrived", lock.permits),
            0 => "locked".to_owned(),
            waiting => format!("{waiting} waiting"),
        };
        LockOrLease {
            name: lock.name.clone(),
            holder,
            state,
        }
    }

    fn lease(catalog: &Catalog, index: usize) -> LockOrLease {
        let allocation = &catalog.allocations[index];
        let state = match catalog.lease_left_s(allocation).unwrap_or(0) {
            seconds @ ..100 => format!("{seconds} s left"),
            seconds => format!("{} min left", seconds / 60),
        };
        let name = allocation
            .name
            .clone()
            .unwrap_or_else(|| format!("{:#x}", allocation.addr));
        LockOrLease {
            name,
            holder: catalog.owner(allocation.owner).to_owned(),
            state,
        }
    }
}

fn summary(config: &Config, health: &ClusterHealth, servers: &[LiveServer]) -> String {
    let replicas = config.replicas();
    let size = |parts: usize| format_size(parts as u64 * config.k());
    let unusable = servers.iter().filter(|server| !server.is_usable).count();
    let short = servers
        .iter()
        .filter(|server| server.whole_copies < replicas)
        .count();
    if unusable > 0 && config.is_on_demand() {
        format!(
            "The memory of {unusable} of {} servers cannot be used now.",
            servers.len()
        )
    } else if unusable > 0 {
        format!(
            "{} of {} cannot be used now.",
            size(unusable),
            size(servers.len())
        )
    } else if health.health == Level::Down {
        "Allocations, leases and locks cannot be used now.".to_owned()
    } else if health.has(ProblemKind::TornBlocks) {
        "Some blocks cannot be read.".to_owned()
    } else if health.has(ProblemKind::ExpiredPager) {
        "Some blocks are waiting for an expired pager.".to_owned()
    } else if short > 0 {
        format!(
            "Every byte can be used. {} have fewer than {replicas} copies.",
            size(short)
        )
    } else if health.health == Level::Ok && replicas > 1 {
        format!("Every byte can be used and has {replicas} copies.")
    } else {
        "Every byte can be used.".to_owned()
    }
}

fn as_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(bytes))
}
