//! `mcomp alloc`, `free`, `realloc`, `ls`, `stat` and `gc`.

use std::collections::BTreeSet;
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec, Owner, SpaceReport};
use mcomp_client::{Cluster, Error};
use mcomp_config::{format_duration, format_size};
use mcomp_monitor::{ClusterHealth, PresentServers};
use mcomp_wire::ProblemKind::{MemoryLost, Restoring};
use serde_json::{Map, Value, json};

use crate::exit::{CliError, Exit};
use crate::flags::{AllocArgs, FreeArgs, GcArgs, ReallocArgs, StatArgs};
use crate::globals::Globals;
use crate::output::{self, table};

/// Time for which `ls` waits for a server that does not reply.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn alloc(globals: &Globals, args: AllocArgs) -> anyhow::Result<Exit> {
    let AllocArgs { size, name, lease, shared, labels } = args;
    let mut keys = BTreeSet::new();
    if let Some((key, _)) = labels.iter().find(|(key, _)| !keys.insert(key)) {
        return Err(CliError::usage(format!("the label {key:?} is given twice: each key has one value")).into());
    }
    let session = globals.session(&globals.cluster()?)?;
    let lease_ms = lease.map(|lease| lease.as_millis() as u64);
    let allocation =
        session.allocate(AllocationSpec { size, name, lease_ms, shared, labels, ..AllocationSpec::default() })?;
    session.close()?;
    match globals.json {
        true => output::json(&ok(allocation_json(&allocation)))?,
        false => output::line(allocation.addr)?,
    }
    if let Some(lease) = allocation.lease.filter(|_| !globals.json) {
        globals.note(format_args!("lease {}, fence {}", lease.id, lease.fence));
    }
    Ok(Exit::DONE)
}

pub(crate) fn free(globals: &Globals, args: &FreeArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let (addr, generation) = args.place.allocation_start(&cluster)?;
    check_fence(globals, &cluster, addr)?;
    let session = globals.session(&cluster)?;
    let size = session.free(addr, args.generation.or(generation))?;
    session.close()?;
    if globals.json {
        output::json(&json!({"outcome": "ok", "addr": addr, "size": size}))?;
    } else {
        globals.note_on_terminal(format_args!("freed {size} bytes at address {addr}"));
    }
    Ok(Exit::DONE)
}

/// Fails if `--fence` is set and its lock or lease is lost: a fenced read is rejected then.
pub(super) fn check_fence(globals: &Globals, cluster: &Cluster, addr: u64) -> Result<(), Error> {
    if globals.fence.is_some() { cluster.read_at(addr, &mut [0]) } else { Ok(()) }
}

pub(crate) fn realloc(globals: &Globals, args: &ReallocArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let (addr, generation) = args.place.allocation_start(&cluster)?;
    check_fence(globals, &cluster, addr)?;
    let session = globals.session(&cluster)?;
    let allocation = session.resize(addr, args.size, generation)?;
    session.close()?;
    match globals.json {
        true => output::json(&ok(allocation_json(&allocation)))?,
        false => output::line(allocation.addr)?,
    }
    Ok(Exit::DONE)
}

pub(crate) fn ls(globals: &Globals) -> anyhow::Result<Exit> {
    print_allocations(globals, &globals.cluster()?.allocations()?, "there are no allocations")?;
    note_lost_memory(globals)?;
    Ok(Exit::DONE)
}

/// Says that listed allocations may have lost their bytes.
fn note_lost_memory(globals: &Globals) -> anyhow::Result<()> {
    let config = globals.config()?;
    let servers = PresentServers::listed(&config, STATUS_TIMEOUT)?.request_statuses();
    let mut health = ClusterHealth::of(config.replicas(), &servers, &[], false);
    health.problems.retain(|problem| [MemoryLost.word(), Restoring.word()].contains(&problem.kind));
    health.lines().into_iter().for_each(|line| globals.note(line));
    Ok(())
}

/// Prints allocations, or the note `none` if there are none.
pub(crate) fn print_allocations(globals: &Globals, allocations: &[Allocation], none: &str) -> anyhow::Result<()> {
    if globals.json {
        return Ok(output::json(&ok(allocations_json(allocations)))?);
    }
    if allocations.is_empty() {
        globals.note(none);
        return Ok(());
    }
    let headers = ["ADDR", "SIZE", "CAPACITY", "NAME", "OWNER", "GENERATION", "LEASE", "ENDS IN", "LABELS"];
    Ok(output::line(table(&headers, allocations.iter().map(row)))?)
}

fn row(allocation: &Allocation) -> Vec<String> {
    let labels: Vec<String> = allocation.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let (lease, ends_in) = match &allocation.lease {
        Some(lease) => (lease.id.to_string(), format_duration(Duration::from_millis(lease.remaining_ms))),
        None => ("-".to_owned(), "-".to_owned()),
    };
    vec![
        allocation.addr.to_string(),
        allocation.size.to_string(),
        allocation.capacity.to_string(),
        allocation.name.clone().unwrap_or_else(|| "-".to_owned()),
        owner(allocation.owner),
        allocation.generation.to_string(),
        lease,
        ends_in,
        if labels.is_empty() { "-".to_owned() } else { labels.join(" ") },
    ]
}

fn owner(owner: Owner) -> String {
    match owner {
        Owner::Session(id) => id.simple().to_string()[..8].to_owned(),
        Owner::Cluster => "-".to_owned(),
        Owner::Orphaned => "orphaned".to_owned(),
    }
}

pub(crate) fn allocations_json(allocations: &[Allocation]) -> Value {
    let allocations: Vec<Value> = allocations.iter().map(|allocation| allocation_json(allocation).into()).collect();
    json!({ "allocations": allocations })
}

pub(crate) fn allocation_json(allocation: &Allocation) -> Map<String, Value> {
    let mut fields = Map::new();
    let lease = allocation.lease.as_ref();
    fields.insert("addr".into(), allocation.addr.into());
    fields.insert("size".into(), allocation.size.into());
    fields.insert("capacity".into(), allocation.capacity.into());
    fields.insert("generation".into(), allocation.generation.into());
    fields.insert("name".into(), allocation.name.clone().into());
    let owner = match allocation.owner {
        Owner::Session(id) => Value::from(id.to_string()),
        Owner::Cluster => Value::Null,
        Owner::Orphaned => Value::from("orphaned"),
    };
    fields.insert("owner".into(), owner);
    fields.insert("lease".into(), lease.map(|lease| lease.id.to_string()).into());
    fields.insert("fence".into(), lease.map(|lease| lease.fence).into());
    fields.insert("remaining_ms".into(), lease.map(|lease| lease.remaining_ms).into());
    fields.insert("shared".into(), lease.map(|lease| lease.shared).into());
    fields.insert("created_ms".into(), allocation.created_ms.into());
    let labels: Map<String, Value> =
        allocation.labels.iter().map(|(key, value)| (key.clone(), value.as_str().into())).collect();
    fields.insert("labels".into(), labels.into());
    fields
}

pub(crate) fn ok(fields: impl Into<Value>) -> Value {
    let mut whole = fields.into();
    whole["outcome"] = "ok".into();
    whole
}

pub(crate) fn stat(globals: &Globals, args: &StatArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let Some(place) = &args.place else { return stat_space(globals, &cluster.space_report()?) };
    let allocation = place.allocation(&cluster)?;
    if globals.json {
        output::json(&ok(allocation_json(&allocation)))?;
    } else {
        let fields = allocation_json(&allocation);
        let shown = fields.into_iter().filter(|(_, value)| !value.is_null());
        let lines = shown.map(|(key, value)| vec![key, value.as_str().map_or(value.to_string(), str::to_owned)]);
        output::line(table(&["FIELD", "VALUE"], lines))?;
    }
    Ok(Exit::DONE)
}

fn stat_space(globals: &Globals, report: &SpaceReport) -> anyhow::Result<Exit> {
    if globals.json {
        output::json(&ok(space_json(report)))?;
        return Ok(Exit::DONE);
    }
    let SpaceReport { size, requested, allocated, quarantined, largest_free, allocations, leases, sessions, servers } =
        report;
    let (free, internal, external) = shares(report);
    output::line(format_args!(
        "{} in total: {} allocated for {} requested ({:.1} % internal fragmentation), {} in quarantine\n{} free, largest \
         range {} ({:.1} % external fragmentation)\n{allocations} allocations, {leases} of them leased; {sessions} sessions\n",
        format_size(*size),
        format_size(*allocated),
        format_size(*requested),
        internal * 100.0,
        format_size(*quarantined),
        format_size(free),
        format_size(*largest_free),
        external * 100.0,
    ))?;
    let rows = servers.iter().enumerate();
    let rows = rows.map(|(id, (free, largest))| vec![id.to_string(), format_size(*free), format_size(*largest)]);
    output::line(table(&["SERVER", "FREE", "LARGEST RANGE"], rows))?;
    Ok(Exit::DONE)
}

pub(crate) fn space_json(report: &SpaceReport) -> Value {
    let SpaceReport { size, requested, allocated, quarantined, largest_free, allocations, leases, sessions, servers } =
        report;
    let (free, internal, external) = shares(report);
    let servers: Vec<Value> =
        servers.iter().map(|(free, largest)| json!({"free": free, "largest_free": largest})).collect();
    json!({
        "size": size, "requested": requested, "allocated": allocated, "free": free, "quarantined": quarantined,
        "largest_free": largest_free, "internal_fragmentation": internal, "external_fragmentation": external,
        "allocations": allocations, "leases": leases, "sessions": sessions, "servers": servers,
    })
}

/// Free bytes, and the fractions lost to internal and to external fragmentation.
fn shares(report: &SpaceReport) -> (u64, f64, f64) {
    let SpaceReport { size, requested, allocated, quarantined, largest_free, .. } = report;
    let free = size - allocated - quarantined;
    (free, share(allocated - requested, *allocated), share(free - largest_free, free))
}

/// A part as a fraction of the whole, from 0 to 1.
fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

pub(crate) fn gc(globals: &Globals, args: &GcArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let is_orphan = |allocation: &Allocation| allocation.owner == Owner::Orphaned && allocation.lease.is_none();
    if args.dry_run {
        let orphans: Vec<Allocation> = cluster.allocations()?.into_iter().filter(is_orphan).collect();
        print_allocations(globals, &orphans, "there are no orphans: `mcomp ls` lists all allocations")?;
        return Ok(Exit::DONE);
    }
    let session = globals.session(&cluster)?;
    let (allocations, bytes) = session.free_orphans()?;
    session.close()?;
    match globals.json {
        true => output::json(&json!({"outcome": "ok", "allocations": allocations, "bytes": bytes}))?,
        false => output::line(format_args!("freed {allocations} allocations, {bytes} bytes"))?,
    }
    Ok(Exit::DONE)
}
