//! The commands that manage allocations: `mcomp alloc`, `free`, `realloc`, `ls`, `stat` and `gc`.

use std::collections::BTreeSet;
use std::time::Duration;

use mcomp_client::array::{self, UntypedArray};
use mcomp_client::meta::{Allocation, AllocationSpec, Owner, is_plain_name};
use mcomp_client::{Cluster, Error};
use mcomp_config::{format_duration, format_size};
use mcomp_monitor::{ClusterHealth, CurrentMembers, Installation, Topology};
use mcomp_wire::ProblemKind::{MemoryLost, Restoring};
use mcomp_wire::printable;
use serde_json::{Map, Value, json};

use crate::exit::{CliError, Exit};
use crate::flags::{AllocArgs, FreeArgs, GcArgs, ListArgs, ReallocArgs, StatArgs};
use crate::globals::Globals;
use crate::operations::{self, AllocationReply, KeyCounts, ListReply, SpaceReply, WholeAllocation};
use crate::output::{self, table};
use crate::position::addr_of;

/// How long `mcomp ls` waits for each server's status when it checks for lost memory.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) fn alloc(globals: &Globals, args: AllocArgs) -> anyhow::Result<Exit> {
    let AllocArgs {
        size,
        name,
        lease,
        shared,
        labels,
        server,
        split,
    } = args;
    let mut keys = BTreeSet::new();
    for (key, _) in &labels {
        if !keys.insert(key) {
            let text = format!("the label {key:?} is given twice: each key has one value");
            return Err(CliError::usage(text).into());
        }
    }
    let cluster = globals.cluster()?;
    let flexible = split.as_ref().is_some_and(Vec::is_empty);
    let parts = match split.or(server.map(|server| vec![server])) {
        Some(servers) if size > 0 => cluster.split_rows(size, 1, &servers)?,
        _ => Vec::new(),
    };
    let session = globals.session(&cluster)?;
    let lease_ms = lease.map(|lease| lease.as_millis() as u64);
    let spec = AllocationSpec {
        size,
        name,
        lease_ms,
        shared,
        labels,
        parts,
        flexible,
        ..AllocationSpec::default()
    };
    let allocation = operations::alloc(&session, spec)?;
    globals.close(session)?;
    if globals.json {
        output::ok(allocation)?;
        return Ok(Exit::DONE);
    }
    output::line(place_of(&allocation))?;
    if let (Some(lease), Some(fence)) = (allocation.details.lease, allocation.details.fence) {
        globals.note(format_args!("lease {lease}, fence {fence}"));
    }
    Ok(Exit::DONE)
}

/// Formats an allocation's location for printing, which is normally its address. An allocation that
/// is split across servers has no single address, so we print its name (quoted if necessary), or
/// its extents if it has no name.
fn place_of(allocation: &AllocationReply) -> String {
    let extents = allocation
        .details
        .extents
        .iter()
        .map(|extent| format!("{}:{}", extent.addr, extent.size));
    match (allocation.addr, &allocation.details.name) {
        (Some(addr), _) => addr.to_string(),
        (None, Some(name)) if is_plain_name(name) => name.clone(),
        (None, Some(name)) => format!("\"{name}\""),
        (None, None) => extents.collect::<Vec<_>>().join(","),
    }
}

pub(crate) fn free(globals: &Globals, args: &FreeArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let target = WholeAllocation::find(&cluster, &args.place, globals.fence)?;
    let session = globals.session(&cluster)?;
    let freed = operations::free(&session, target, args.generation)?;
    globals.close(session)?;
    if globals.json {
        output::ok(freed)?;
    } else {
        let place = freed
            .addr
            .map(|addr| format!(" at address {addr}"))
            .unwrap_or_default();
        globals.note_on_terminal(format_args!("freed {} bytes{place}", freed.size));
    }
    Ok(Exit::DONE)
}

pub(crate) fn realloc(globals: &Globals, args: &ReallocArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let target = WholeAllocation::find(&cluster, &args.place, globals.fence)?;
    let session = globals.session(&cluster)?;
    let allocation = operations::realloc(&session, &target, args.size)?;
    globals.close(session)?;
    output::reply(globals.json, &allocation, place_of(&allocation))?;
    Ok(Exit::DONE)
}

pub(crate) fn ls(globals: &Globals, args: &ListArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let (children, mut allocations): (Vec<_>, Vec<_>) = cluster
        .allocations_and_children()?
        .into_iter()
        .partition(|allocation| allocation.parent().is_some());
    let mut none = "there are no allocations".to_owned();
    if let Some(prefix) = &args.prefix {
        allocations = cluster.allocations_with_prefix(prefix)?;
        none = format!("no name starts with {prefix:?}");
    }
    let parents: BTreeSet<u64> = children.iter().filter_map(Allocation::parent).collect();
    let keyed = allocations
        .iter()
        .filter(|each| parents.contains(&each.addr));
    let keys = count_keys(globals, &cluster, keyed);
    print_allocations(globals, &allocations, &keys, &none)?;
    note_lost_memory(globals)?;
    Ok(Exit::DONE)
}

/// Counts the idempotency keys of arrays. That reads their memory, which the rest of the listing
/// doesn't need, so a failure only leaves the count unknown.
fn count_keys<'a>(
    globals: &Globals,
    cluster: &Cluster,
    arrays: impl Iterator<Item = &'a Allocation>,
) -> KeyCounts {
    let mut counts = KeyCounts::new();
    let mut has_timed_out = false;
    for allocation in arrays.filter(|allocation| array::summary(allocation).is_some()) {
        counts.insert(allocation.addr, None);
        if has_timed_out {
            continue;
        }
        let array = cluster
            .open_allocation(allocation)
            .and_then(UntypedArray::open);
        match array.and_then(|array| array.key_count()) {
            Ok(count) => {
                counts.insert(allocation.addr, Some(count));
            }
            Err(error) => {
                has_timed_out = matches!(error, Error::Timeout(_));
                let name = allocation.name.as_deref().unwrap_or_default();
                globals.note(format_args!("cannot count the keys of {name:?}: {error}"));
            }
        }
    }
    counts
}

/// Prints a warning if a server has lost its memory or is being restored. The listing comes from
/// the metadata, so it would otherwise suggest that the allocations are intact.
fn note_lost_memory(globals: &Globals) -> anyhow::Result<()> {
    let config = globals.config()?;
    let servers = CurrentMembers::listed(&config, STATUS_TIMEOUT)?.request_statuses();
    let mut health = ClusterHealth::of(&Topology::listed(&config), &servers, &[], false);
    health
        .problems
        .retain(|problem| [MemoryLost.word(), Restoring.word()].contains(&problem.kind));
    health.adapt_remedies(&Installation::new(&config, &servers));
    for line in health.lines() {
        globals.note(line);
    }
    Ok(())
}

/// Prints the allocations as a table or as JSON. In place of an empty table, prints the message
/// `none` on stderr.
pub(crate) fn print_allocations(
    globals: &Globals,
    allocations: &[Allocation],
    keys: &KeyCounts,
    none: &str,
) -> anyhow::Result<()> {
    let k = globals.config()?.k();
    if globals.json {
        return Ok(output::ok(
            ListReply::of(allocations, k).with_keys(allocations, keys),
        )?);
    }
    if allocations.is_empty() {
        globals.note(none);
        return Ok(());
    }
    let headers = [
        "ADDR",
        "SIZE",
        "CAPACITY",
        "NAME",
        "OWNER",
        "GENERATION",
        "LEASE",
        "ENDS IN",
        "SERVERS",
        "LABELS",
    ];
    Ok(output::line(table(
        &headers,
        allocations
            .iter()
            .map(|allocation| row(allocation, keys, k)),
    ))?)
}

fn row(allocation: &Allocation, keys: &KeyCounts, k: u64) -> Vec<String> {
    let description = array::summary(allocation);
    let is_array = description.is_some();
    let mut labels = Vec::from_iter(description);
    match keys.get(&allocation.addr) {
        Some(Some(count)) => labels.push(format!("keys={count}")),
        Some(None) => labels.push("keys=?".to_owned()),
        None => {}
    }
    for (key, value) in shown_labels(allocation) {
        if !(is_array && array::LABELS.contains(&key.as_str())) {
            labels.push(format!("{key}={value}"));
        }
    }
    let servers: Vec<String> = allocation.servers(k).iter().map(u32::to_string).collect();
    let (lease, ends_in) = match &allocation.lease {
        Some(lease) => (
            lease.id.to_string(),
            format_duration(Duration::from_millis(lease.remaining_ms)),
        ),
        None => ("-".to_owned(), "-".to_owned()),
    };
    vec![
        addr_of(allocation).map_or_else(|| "split".to_owned(), |addr| addr.to_string()),
        allocation.size.to_string(),
        allocation.capacity.to_string(),
        allocation.name.clone().unwrap_or_else(|| "-".to_owned()),
        owner(allocation.owner),
        allocation.generation.to_string(),
        lease,
        ends_in,
        servers.join(","),
        if labels.is_empty() {
            "-".to_owned()
        } else {
            labels.join(" ")
        },
    ]
}

/// Returns the labels that a listing shows to people.
///
/// An allocation has at least one byte, so clients mark one without contents as `length=0`. On an
/// array or a ragged table that would read as the number of rows, so we leave it out. A table keeps
/// its rows in other allocations, and an array of shape (5, 0) has five rows but no bytes.
pub(super) fn shown_labels(allocation: &Allocation) -> Vec<(String, String)> {
    let mut labels = allocation.labels.clone();
    let is_table = labels
        .iter()
        .any(|(key, value)| key == "table" && value == "ragged");
    if is_table || array::summary(allocation).is_some() {
        labels.retain(|(key, value)| key != "length" || value != "0");
    }
    labels
}

fn owner(owner: Owner) -> String {
    match owner {
        Owner::Session(id) => id.simple().to_string()[..8].to_owned(),
        Owner::Cluster => "-".to_owned(),
        Owner::Orphaned => "orphaned".to_owned(),
        Owner::Parent { addr, .. } => format!("parent {addr:#x}"),
    }
}

pub(crate) fn stat(globals: &Globals, args: &StatArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let Some(place) = &args.place else {
        return stat_space(globals, &SpaceReply::of(&cluster.space_report()?));
    };
    let allocation = AllocationReply::of(&place.allocation(&cluster)?, cluster.space().k());
    if globals.json {
        output::ok(allocation)?;
        return Ok(Exit::DONE);
    }
    let fields: Map<String, Value> = serde_json::from_value(json!(allocation))?;
    let shown = fields.into_iter().filter(|(_, value)| !value.is_null());
    let text = |value: &Value| {
        value
            .as_str()
            .map_or(printable::json(&value.to_string()), str::to_owned)
    };
    let lines = shown.map(|(key, value)| vec![key, text(&value)]);
    output::line(table(&["FIELD", "VALUE"], lines))?;
    Ok(Exit::DONE)
}

fn stat_space(globals: &Globals, space: &SpaceReply) -> anyhow::Result<Exit> {
    if globals.json {
        output::ok(space)?;
        return Ok(Exit::DONE);
    }
    let SpaceReply {
        allocations,
        leases,
        sessions,
        ..
    } = space;
    output::line(format_args!(
        "{} in total: {} allocated for {} requested ({:.1} % internal fragmentation), {} freed \
         but mapped\n{} free, largest range {} ({:.1} % external fragmentation)\n{allocations} \
         allocations, {leases} of them leased; {sessions} sessions\n",
        format_size(space.size),
        format_size(space.allocated),
        format_size(space.requested),
        space.internal_fragmentation * 100.0,
        format_size(space.retained),
        format_size(space.free),
        format_size(space.largest_free),
        space.external_fragmentation * 100.0,
    ))?;
    let rows = space.servers.iter().enumerate();
    let rows = rows.map(|(id, server)| {
        vec![
            id.to_string(),
            format_size(server.free),
            format_size(server.largest_free),
        ]
    });
    output::line(table(&["SERVER", "FREE", "LARGEST RANGE"], rows))?;
    Ok(Exit::DONE)
}

pub(crate) fn gc(globals: &Globals, args: &GcArgs) -> anyhow::Result<Exit> {
    let cluster = globals.cluster()?;
    let is_orphan =
        |allocation: &Allocation| allocation.owner == Owner::Orphaned && allocation.lease.is_none();
    if args.dry_run {
        let orphans: Vec<Allocation> = cluster
            .allocations()?
            .into_iter()
            .filter(is_orphan)
            .collect();
        print_allocations(
            globals,
            &orphans,
            &KeyCounts::new(),
            "there are no orphans: `mcomp ls` lists all allocations",
        )?;
        return Ok(Exit::DONE);
    }
    let session = globals.session(&cluster)?;
    let (allocations, bytes) = session.free_orphans()?;
    globals.close(session)?;
    let value = json!({"outcome": "ok", "allocations": allocations, "bytes": bytes});
    let text = format!("freed {allocations} allocations, {bytes} bytes");
    output::either(globals.json, &value, text)?;
    Ok(Exit::DONE)
}
