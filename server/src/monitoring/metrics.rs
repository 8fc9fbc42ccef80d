//! The server's Prometheus metrics.
//!
//! Each scrape reads the server's own atomic counters, so no value is stored twice. It also briefly
//! acquires a few locks that data requests use, mainly the pager's lock and the read lock on the
//! replicas' membership. Every series exists from startup, even if nothing has been counted yet.
//! The series are documented in docs/reference/metrics.md, and a test checks that page against the
//! descriptions here.

use mcomp_net::http::MetricsPage;
use mcomp_wire::changes::{ChangeKind, MemberChange};
use mcomp_wire::members::voters_for;
use mcomp_wire::zones::ZoneWarning;
use mcomp_wire::{BLOCK_SIZE, Problem, ProblemKind, is_ready};

use crate::context::ServerContext;

/// Collects all of a server's metrics.
pub(crate) fn page(context: &ServerContext) -> MetricsPage {
    let mut page = MetricsPage::default();
    for section in [
        state, peers, members, metadata, memory, mappings, requests, snapshots,
    ] {
        section(context, &mut page);
    }
    page
}

fn state(context: &ServerContext, page: &mut MetricsPage) {
    let ServerContext {
        segment,
        cluster,
        id,
        ..
    } = context;
    let build = [
        ("version", env!("CARGO_PKG_VERSION")),
        ("cluster", cluster),
        ("server", &id.to_string()),
    ];
    page.gauge("build_info", "Version and id of the server")
        .info(&build);
    page.gauge("start_time_seconds", "Start time")
        .value(context.started_unix.as_secs_f64());
    let mut problems = context.problems();
    problems.extend(zone_problem(context));
    let has = |kind: ProblemKind| {
        (
            kind.word(),
            problems.iter().any(|problem| problem.kind == kind).into(),
        )
    };
    page.gauge("ready", "Whether the server is ready, as /readyz says")
        .value(u8::from(is_ready(&problems)));
    page.gauge("problem", "Whether the server has a problem of this kind")
        .by("kind", ProblemKind::ALL.iter().copied().map(has));
    page.gauge(
        "incarnation",
        "Number of starts of a server on this segment",
    )
    .value(segment.incarnation());
    page.gauge("restore_epoch", "Number that grows with each restore")
        .value(segment.restore_epoch());
    page.gauge("cut_epoch", "Number that grows with each snapshot")
        .value(segment.epoch());
}

fn peers(context: &ServerContext, page: &mut MetricsPage) {
    let states = context.metadata.peers.all();
    let placement = context.placement();
    let replicas = placement.replicas();
    let reachable = (0..)
        .zip(&states)
        .filter(|(server, state)| *server != context.id && state.is_some())
        .count();
    let denied = context.metadata.peers.denied().len();
    page.gauge("servers", "Servers of the cluster")
        .value(context.servers());
    page.gauge("replicas", "Copies that each block should have")
        .value(replicas);
    page.gauge(
        "peers_reachable",
        "Other servers whose messages arrive, here or at the leader",
    )
    .value(reachable);
    page.gauge("peers_denied", "Other servers that have a different secret")
        .value(denied);

    let has_memory = |server: u32| match &context.replicas {
        Some(replicas) if server == context.id => replicas.has_memory(),
        None if server == context.id => !context.segment.is_closed(),
        _ => matches!(states.get(server as usize), Some(Some(state)) if state.has_memory),
    };
    let copies = |home| {
        (0..replicas)
            .filter(|replica| has_memory(placement.server(home, *replica)))
            .count() as u32
    };
    let blocks_below = |minimum: u32| {
        let homes = (0..placement.shape().n).filter(|home| copies(*home) < minimum);
        homes.count() as u64 * (context.space.k() / BLOCK_SIZE)
    };
    let short = blocks_below(replicas);
    let unusable = blocks_below(replicas / 2 + 1);
    page.gauge(
        "blocks_short_of_copies",
        "Blocks of the cluster that lack a copy",
    )
    .value(short);
    page.gauge(
        "blocks_without_majority",
        "Blocks of the cluster that lack most of their copies",
    )
    .value(unusable);
}

/// Reports a problem if the servers are spread badly over failure zones. This concerns the whole
/// cluster, so it isn't in any server's problem list, and `mcomp health` derives it separately with
/// the same rule.
fn zone_problem(context: &ServerContext) -> Option<Problem> {
    let roster = context.metadata.status.roster();
    let zones: Vec<&str> = roster
        .list
        .servers
        .iter()
        .map(|record| record.location.zone.as_str())
        .collect();
    ZoneWarning::find(&zones, context.placement().replicas(), Some(&roster.voters))?.problem()
}

fn members(context: &ServerContext, page: &mut MetricsPage) {
    let roster = context.metadata.status.roster();
    let list = &roster.list;
    page.gauge("voter", "Whether the server votes in the metadata")
        .value(u8::from(roster.votes));
    page.gauge("voters", "Voters of the metadata")
        .value(roster.voters.len());
    page.gauge("voters_wanted", "Voters that the cluster should have")
        .value(voters_for(context.servers()));
    page.gauge(
        "learners",
        "Processes that receive the metadata without a vote",
    )
    .value(roster.learners.len());
    let zone = list
        .servers
        .get(context.id as usize)
        .map_or("", |record| &record.location.zone);
    page.gauge("zone_info", "Zone of the server")
        .info(&[("zone", zone)]);
    page.gauge("cluster_version", "The active cluster version")
        .value(list.version);
    page.gauge(
        "cluster_version_max",
        "Highest cluster version that the server can run",
    )
    .value(context.versions.max);

    let changes = MemberChange::all(
        list,
        context.placement().replicas(),
        &[&context.quick_status()],
    );
    let has = |kind: ChangeKind| {
        (
            kind.word(),
            changes.iter().any(|change| change.kind == kind).into(),
        )
    };
    page.gauge(
        "member_change",
        "Whether a change of this kind is in progress",
    )
    .by("kind", ChangeKind::ALL.iter().copied().map(has));
    let percent = changes
        .iter()
        .map(|change| change.percent)
        .max()
        .unwrap_or(0);
    page.gauge(
        "member_change_progress_ratio",
        "Completed share of that change",
    )
    .value(f64::from(percent) / 100.0);
}

fn metadata(context: &ServerContext, page: &mut MetricsPage) {
    let driver = &context.metadata.status;
    let summary = driver.summary();
    page.gauge("leader", "Whether the server is the Raft leader")
        .value(u8::from(driver.is_leader(context.id)));
    page.gauge("raft_term", "Number that grows with each election")
        .value(summary.term);
    page.gauge(
        "raft_applied_index",
        "Last entry that the server has applied",
    )
    .value(summary.applied);
    page.gauge("sessions", "Sessions of the cluster")
        .value(summary.counts.sessions);
    page.gauge("allocations", "Allocations of the cluster")
        .value(summary.counts.allocations);
    page.gauge("allocated_bytes", "Size of all allocations of the cluster")
        .value(summary.counts.requested_bytes);
    page.gauge(
        "taken_bytes",
        "Memory of the cluster that new allocations cannot get",
    )
    .value(summary.counts.taken_bytes);
    page.gauge("space_bytes", "Size of the address space of the cluster")
        .value(context.space.size());
    page.gauge("leases", "Leases of the cluster")
        .value(summary.counts.leases);
    page.gauge("locks", "Locks and semaphores of the cluster")
        .value(summary.counts.locks);
}

fn memory(context: &ServerContext, page: &mut MetricsPage) {
    let segment = &context.segment;
    let reserved_bytes = segment.reserved_bytes(0..u64::MAX);
    let data_bytes = reserved_bytes.min(context.space.k());
    page.gauge("memory_bytes", "Memory that the server contributes")
        .value(reserved_bytes);
    page.gauge(
        "memory_used_bytes",
        "Memory in blocks that were ever written",
    )
    .value(segment.bytes_used());
    page.gauge(
        "memory_blocks",
        "Blocks of 4 KiB that the server contributes",
    )
    .value(reserved_bytes / BLOCK_SIZE);
    let purposes = [
        ("data", data_bytes),
        ("replicas", reserved_bytes - data_bytes),
        ("tables", segment.table_bytes()),
        ("shadow_pages", segment.shadow_bytes()),
        ("buffers", context.budget.taken() as u64),
    ];
    page.gauge(
        "memory_reserved_bytes",
        "Memory of the machine that the server takes",
    )
    .by("purpose", purposes);
    let torn = context.pager_health().torn_blocks;
    page.gauge(
        "torn_blocks",
        "Half-written or lost blocks, which cannot be read",
    )
    .value(torn);
    let repaired = segment.repaired_blocks();
    page.counter(
        "repaired_blocks_total",
        "Half-written blocks that recovery has repaired",
    )
    .value(repaired);
}

fn mappings(context: &ServerContext, page: &mut MetricsPage) {
    let report = context
        .pager
        .as_ref()
        .map(|pager| pager.report())
        .unwrap_or_default();
    page.counter(
        "mapping_faults_total",
        "Page faults of mappings that the server has served",
    )
    .value(report.faults);
    let pagers = &report.pagers;
    let count = |is_expired| {
        pagers
            .iter()
            .filter(|pager| pager.is_expired == is_expired)
            .count() as u64
    };
    page.gauge("pagers", "Pagers that the server has not expelled")
        .by("state", [("live", count(false)), ("expired", count(true))]);
    let poisoned: u64 = pagers.iter().map(|pager| pager.poisoned_blocks).sum();
    page.gauge(
        "poisoned_blocks",
        "Blocks that expired pagers may have changed",
    )
    .value(poisoned);
    let age_ms = pagers
        .iter()
        .filter_map(|pager| pager.oldest_store_ms)
        .max()
        .unwrap_or(0);
    page.gauge(
        "oldest_store_age_seconds",
        "Age of the oldest store that a pager has not sent",
    )
    .value(age_ms as f64 / 1000.0);
}

fn requests(context: &ServerContext, page: &mut MetricsPage) {
    let ServerContext {
        connections,
        counters,
        ..
    } = context;
    page.gauge("connections", "Open connections")
        .value(connections.count());
    page.gauge("connections_limit", "Maximum number of open connections")
        .value(connections.max());
    page.counter("ops_total", "Executed data requests")
        .by("kind", counters.ops());
    let bytes = counters.bytes();
    page.counter(
        "data_bytes_total",
        "Payload bytes that clients have read and written",
    )
    .by("direction", bytes);
    page.counter("rejected_total", "Rejected requests and connections")
        .by("cause", counters.rejected());
    page.counter("slow_requests_total", "Slow data requests")
        .value(counters.slow());
    let mut durations = page.histogram(
        "request_duration_seconds",
        "Time from the request to the end of its reply",
    );
    for (kind, histogram) in counters.durations() {
        let values = histogram.read();
        durations.buckets(&[("kind", kind)], &values.buckets, values.sum_s);
    }
}

fn snapshots(context: &ServerContext, page: &mut MetricsPage) {
    let counters = &context.counters;
    page.counter("snapshots_total", "Snapshots in which the server took part")
        .by("outcome", counters.cuts());
    let values = counters.holds().read();
    let mut holds = page.histogram(
        "cut_hold_seconds",
        "Time for which a cut has withheld replies",
    );
    holds.buckets(&[], &values.buckets, values.sum_s);
}
