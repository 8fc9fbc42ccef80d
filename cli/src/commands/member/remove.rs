//! `mcomp member remove`: removes the last server, which shrinks the address space.
//!
//! The command only submits the first Raft log entry, and the servers do the rest on their own (see
//! `crates/meta/src/removal.rs`). It is therefore safe to interrupt, and running it again just
//! resumes waiting.
//!
//! Earlier snapshots can have allocations on that server, and then don't fit into the smaller
//! cluster. So we first take a new one, from which the memory can come back after a reboot. If the
//! server's only copy of its memory is gone, we can take that snapshot only afterwards.

use anyhow::Context;
use mcomp_client::admin::{ServerState, ServerStatus};
use mcomp_client::meta::MembersReport;
use mcomp_client::{Cluster, Error};
use mcomp_config::{Config, format_size};
use serde_json::json;

use super::add::members_of;
use super::recovery_point::{save, takes_snapshots};
use super::{
    POLL_INTERVAL, StallTimer, check_serving, connect, problem_of, rebuilt_fraction, state,
};
use crate::exit::{CliError, Exit};
use crate::globals::Globals;
use crate::output::{self, progress};

pub(super) fn remove(
    globals: &Globals,
    id: Option<u32>,
    discard: bool,
    no_wait: bool,
) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let (cluster, report) = connect(&config)?;
    let statuses = cluster.admin().statuses();
    let id = id
        .or_else(|| unfinished_removal(&report, &statuses))
        .unwrap_or(report.shape.servers() - 1);
    let mut in_time = true;
    let mut needs_snapshot = takes_snapshots(&config, &cluster)?;
    if is_removed(&report, id) {
        needs_snapshot = needs_snapshot && may_lack_snapshot(&config, &cluster, &report)?;
    } else {
        if id + 1 == report.shape.servers() && id >= config.replicas() {
            check_servers(&cluster, &report, config.replicas(), discard)?;
            let is_readable =
                config.replicas() > 1 || statuses.get(id as usize).is_some_and(is_serving);
            // With allocations, the servers reject the removal, and a snapshot would be wasted.
            if needs_snapshot
                && is_readable
                && report.open_removal().is_none()
                && !has_allocations(&cluster, id, config.k())?
            {
                save(globals, &config).with_context(|| {
                    format!("server {id} stays, because the snapshot before its removal has failed")
                })?;
                needs_snapshot = false;
            }
        }
        if discard || report.open_removal().is_none_or(|check| check.server != id) {
            cluster
                .admin()
                .remove_server(id, config.replicas(), discard, report.epoch)?;
        }
        in_time = await_check(globals, &cluster, id)?;
    }
    // Without replication, no blocks move between servers, so we don't have to wait for servers
    // that are down.
    let is_awaited = |server: &u32| {
        config.replicas() > 1 || statuses.get(*server as usize).is_some_and(is_serving)
    };
    let awaited: Vec<u32> = (0..id.min(report.shape.servers()))
        .filter(is_awaited)
        .collect();
    if in_time && !no_wait {
        in_time = await_completion(globals, &cluster, id, &awaited)?;
    }
    let report = members_of(&cluster)?;
    let done = if no_wait {
        in_time && blocker(&cluster, &report, id, &awaited).is_none()
    } else {
        in_time
    };
    if done && needs_snapshot {
        save(globals, &config).with_context(|| {
            format!(
                "server {id} is removed, but earlier snapshots might no longer fit, so run `mcomp \
                 snapshot create` until it succeeds"
            )
        })?;
    }
    let n = report.shape.n.min(id);
    let space = u64::from(n) * config.k();
    if globals.json {
        output::json(
            &json!({ "outcome": "ok", "server": id, "n": n, "space": space, "done": done }),
        )?;
    } else if done {
        output::line(format_args!(
            "server {id} is removed: {n} servers, {}",
            format_size(space)
        ))?;
    } else {
        output::line(format_args!(
            "server {id} is being removed: `mcomp member remove {id}` waits for that"
        ))?;
    }
    if done && is_leaving(&report, id) {
        globals.note(format_args!(
            "a server is down: keep the process of server {id} running until it exits by itself"
        ));
    }
    if config.replicas() == 1 && statuses.get(id as usize).is_some_and(Result::is_err) {
        globals.note(format_args!(
            "server {id} is down, and may serve its old memory after a start: disable its units, \
             and run `mcomp purge` there"
        ));
    }
    if config.n() > id {
        globals.note_on_terminal(format_args!(
            "remove the server from mcomp.cfg on all machines: n = {n}"
        ));
    }
    Ok(if in_time { Exit::DONE } else { Exit::NEGATIVE })
}

/// Whether a removal that has already happened might still lack its snapshot. It then had to save
/// afterwards, which is only so without replicas, and nobody has saved since the list changed.
fn may_lack_snapshot(
    config: &Config,
    cluster: &Cluster,
    report: &MembersReport,
) -> Result<bool, Error> {
    if config.replicas() > 1 {
        return Ok(false);
    }
    let newest = cluster.admin().snapshot_records()?.newest;
    Ok(newest.is_none_or(|made| made.position.log_index < report.position.index))
}

fn has_allocations(cluster: &Cluster, id: u32, k: u64) -> Result<bool, Error> {
    let allocations = cluster.allocations_and_children()?;
    Ok(allocations.iter().any(|one| one.servers(k).contains(&id)))
}

fn is_removed(report: &MembersReport, id: u32) -> bool {
    id >= report.shape.servers() && report.removed.iter().any(|removed| removed.server == id)
}

fn is_serving(status: &Result<ServerStatus, Error>) -> bool {
    status
        .as_ref()
        .is_ok_and(|status| status.state == ServerState::Serving)
}

/// Returns the ID of the server whose removal is still in progress, if any. Rerunning the command
/// without an ID must wait for that removal, rather than remove yet another server.
fn unfinished_removal(
    report: &MembersReport,
    statuses: &[Result<ServerStatus, Error>],
) -> Option<u32> {
    let id = report
        .removed
        .last()
        .map(|removed| removed.server)
        .filter(|id| is_removed(report, *id))?;
    let is_at_work = |status: &ServerStatus| status.cluster_size != report.shape;
    (is_leaving(report, id) || statuses.iter().flatten().any(is_at_work)).then_some(id)
}

fn is_leaving(report: &MembersReport, id: u32) -> bool {
    report.leaving.iter().any(|(server, _)| *server == id)
}

/// Fails unless the servers that the removal depends on are serving. With replication, all
/// remaining servers are needed to rebuild the last server's replicas. Without it, the last server
/// has to check its memory for data, unless `discard` is set.
fn check_servers(
    cluster: &Cluster,
    report: &MembersReport,
    replicas: u32,
    discard: bool,
) -> Result<(), CliError> {
    let last = report.shape.servers() - 1;
    if replicas > 1 {
        return check_serving(cluster, report, 0..last, "blocks move between them");
    }
    let Some(problem) = problem_of(report, Some(&cluster.admin().status(last))) else {
        return Ok(());
    };
    if discard {
        return Ok(());
    }
    let text = format!(
        "server {last} is {problem}, so its blocks cannot be checked: start it, or drop them with \
         --discard"
    );
    Err(CliError::new(Exit::UNAVAILABLE, "unavailable", text))
}

/// Waits while the servers check that server `id` holds no written blocks, and fails if they then
/// reject the removal. Returns false if the check outlasts `--timeout`.
fn await_check(globals: &Globals, cluster: &Cluster, id: u32) -> anyhow::Result<bool> {
    let mut bar = progress::fraction_bar(globals);
    let mut timer = StallTimer::new(globals);
    let state = format!("looking for written blocks of server {id}");
    let report = loop {
        let report = members_of(cluster)?;
        if report.open_removal().is_none() {
            break report;
        }
        bar(&state, 0.0);
        if timer.has_expired(&state) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL / 4);
    };
    if is_removed(&report, id) {
        return Ok(true);
    }
    let (exit, text) = match report.removal.as_ref().and_then(|check| check.written) {
        Some(addr) => (
            Exit::NEGATIVE,
            format!(
                "server {id} has a written block at address {addr}, or a program maps it: copy \
                 the bytes and fill them with zeros, or drop them with --discard"
            ),
        ),
        None => (
            Exit::TRY_AGAIN,
            format!("the members have changed during the removal of server {id}: try again"),
        ),
    };
    Err(CliError::new(exit, "locked", text).into())
}

/// Waits until the cluster is ready again without the removed server. Returns false if there is no
/// progress for the duration of `--timeout`.
fn await_completion(
    globals: &Globals,
    cluster: &Cluster,
    id: u32,
    awaited: &[u32],
) -> anyhow::Result<bool> {
    let mut bar = progress::fraction_bar(globals);
    let mut timer = StallTimer::new(globals);
    while let Some((server, state, fraction)) = blocker(cluster, &members_of(cluster)?, id, awaited)
    {
        let line = format!("server {server}: {state}");
        bar(&line, fraction);
        if timer.has_expired(&line) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Returns the ID, state and rebuild progress of a server that the removal is still waiting for, or
/// `None` if the removal is complete.
fn blocker(
    cluster: &Cluster,
    report: &MembersReport,
    id: u32,
    awaited: &[u32],
) -> Option<(u32, String, f64)> {
    let awaits_all = awaited.len() as u32 == report.shape.servers();
    // Being ready isn't enough. A lagging server can be ready with the old cluster size, and still
    // has to restart.
    let is_done = |status: &ServerStatus| {
        status.cluster_size == report.shape && (status.is_ready() || !awaits_all)
    };
    let mut statuses = awaited
        .iter()
        .map(|server| (*server, cluster.admin().status(*server).ok()));
    let busy = statuses.find(|(_, status)| !status.as_ref().is_some_and(is_done));
    let busy = busy.map(|(server, status)| {
        let fraction = rebuilt_fraction(status.as_ref());
        (server, state(status), fraction)
    });
    // The removed process leaves the Raft group only after all servers have persisted the new set
    // of voters. So we wait for that only if all of them are up.
    if busy.is_none() && awaits_all && is_leaving(report, id) {
        return Some((id, "leaving the metadata".to_owned(), 0.0));
    }
    busy
}
