//! One frame of the picture. Its JSON form is the response to `GET /v1/live/{seen}`.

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
use crate::health::{ClusterHealth, Copies, Level, has_memory};
use crate::history::Rates;
use crate::mapped::MappedRange;
use crate::results::PollResults;

/// Maximum number of locks, of leases and of snapshots in a frame.
const MAX_ROWS: usize = 60;

/// State of a cluster at one time.
#[derive(Debug, Serialize)]
pub struct Live {
    /// Number that grows with each important change; see [`Monitor::live`](crate::Monitor::live).
    pub version: u64,
    /// Time since 1970.
    pub now_ms: i64,
    /// Name of the cluster.
    pub cluster: String,
    /// Bytes of each server.
    pub k: u64,
    /// Number of copies of each block.
    pub replicas: u32,
    /// Verdict and problems, as in `mcomp health`.
    #[serde(flatten)]
    pub health: ClusterHealth,
    /// Meaning of the health for programs, in a sentence.
    pub summary: String,
    /// Sum of the rates of all servers.
    pub rates: Rates,
    /// All servers, by id.
    pub servers: Vec<LiveServer>,
    /// See [`Catalog::revision`].
    revision: u64,
    /// Whether allocations, locks and leases could not be listed the last time.
    pub is_catalog_old: bool,
    /// Sum of the sizes of all allocations.
    pub allocated_bytes: u64,
    /// The first locks, and the leases that end next.
    pub held: Vec<Held>,
    /// Number of all locks and leases.
    held_total: usize,
    /// The newest first.
    pub snapshots: Vec<ListedSnapshot>,
}

/// A server, and its part of the address space.
#[derive(Debug, Serialize)]
pub struct LiveServer {
    address: String,
    /// State of `mcomp status`, or the reason why the server sent none.
    pub state: String,
    /// Whether it is the leader of the metadata.
    pub is_leader: bool,
    /// Its zone.
    zone: String,
    /// Whether it counts as a copy of its blocks.
    has_memory: bool,
    /// Whether it copies its blocks from other replicas.
    is_rebuilding: bool,
    uptime_s: Option<u64>,
    connections: Option<u64>,
    /// Its data requests.
    pub rates: Rates,
    /// Servers that should have the copies of its part.
    copies: Vec<u32>,
    /// Number of these servers that have their copy.
    pub whole_copies: u32,
    /// Whether that number is a majority.
    pub is_usable: bool,
    /// Recent writes in equal slices of its part, from any copy.
    #[serde(serialize_with = "as_base64")]
    pub heat: Vec<u8>,
    /// Mapped ranges of its part.
    pub mapped: Vec<MappedRange>,
    pagers: Vec<PagerReport>,
}

/// A lock, semaphore, barrier or lease.
#[derive(Debug, Serialize)]
pub struct Held {
    /// Name, or the address of a lease without a name.
    pub name: String,
    /// Description of the holder.
    pub holder: String,
    /// Remaining time, or the number of waiters.
    pub state: String,
}

impl Live {
    pub(crate) fn of(results: &PollResults) -> Live {
        let config = results.present.config();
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
        let server = |id| LiveServer::of(results, id, Copies::of(config.replicas(), &statuses, id));
        let servers: Vec<_> = (0..config.n()).map(server).collect();
        let mut snapshots: Vec<_> = results.snapshots.values().flatten().collect();
        snapshots.sort_by_key(|snapshot| (snapshot.created_us, &snapshot.name));
        // Processes on one machine list the same folder.
        snapshots.dedup();
        let catalog = &*results.catalog;
        let locks = catalog
            .locks
            .iter()
            .take(MAX_ROWS)
            .map(|lock| Held::lock(catalog, lock));
        let leases = catalog
            .leased
            .iter()
            .take(MAX_ROWS)
            .map(|index| Held::lease(catalog, *index));
        Live {
            version: results.version,
            now_ms: Timestamp::now().as_millisecond(),
            cluster: config.name().to_owned(),
            k: config.k(),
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

impl LiveServer {
    fn of(results: &PollResults, id: u32, copies: Copies) -> LiveServer {
        let servers = &results.servers;
        let server = &servers[id as usize];
        let mut heat = vec![0; server.slices];
        for of_copy in copies
            .whole
            .iter()
            .filter_map(|copy| servers[*copy as usize].heat.get(&id))
        {
            for (heat, other) in heat.iter_mut().zip(of_copy) {
                *heat = (*heat).max(*other);
            }
        }
        let status = server.process.status.as_ref().ok();
        LiveServer {
            address: server.process.address.clone(),
            state: server.state().to_owned(),
            is_leader: server.is_leader(),
            zone: results
                .topology
                .zones
                .get(id as usize)
                .cloned()
                .unwrap_or_default(),
            has_memory: status.is_some_and(has_memory),
            is_rebuilding: server.is_rebuilding(),
            uptime_s: status.map(|status| status.uptime_ms / 1000),
            connections: status.map(|status| status.connections),
            rates: server.rates,
            whole_copies: copies.whole.len() as u32,
            is_usable: copies.are_usable(),
            copies: copies.servers,
            heat,
            mapped: results.mapped.get(&id).cloned().unwrap_or_default(),
            pagers: status
                .map(|status| status.pagers.clone())
                .unwrap_or_default(),
        }
    }
}

impl Held {
    fn lock(catalog: &Catalog, lock: &LockReport) -> Held {
        let holder = match lock.holders.as_slice() {
            [(session, _)] => catalog.owner(Owner::Session(*session)).to_owned(),
            holders => format!("{} holders", holders.len()),
        };
        let state = match lock.waiting {
            arrived if lock.barrier => format!("{arrived} of {} arrived", lock.permits),
            0 => "locked".to_owned(),
            waiting => format!("{waiting} waiting"),
        };
        Held {
            name: lock.name.clone(),
            holder,
            state,
        }
    }

    fn lease(catalog: &Catalog, index: usize) -> Held {
        let allocation = &catalog.allocations[index];
        let state = match catalog.lease_left_s(allocation).unwrap_or(0) {
            seconds @ ..100 => format!("{seconds} s left"),
            seconds => format!("{} min left", seconds / 60),
        };
        let name = allocation
            .name
            .clone()
            .unwrap_or_else(|| format!("{:#x}", allocation.addr));
        Held {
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
    if unusable > 0 {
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
