//! `mcomp health`, which reports whether the cluster works, and `mcomp ok-to-stop`, which reports
//! whether it would keep working without certain servers.

use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use mcomp_client::Cluster;
use mcomp_config::Config;
use mcomp_monitor::{ClusterStatus, CurrentMembers, Level, NoStatus, rollback_line, unavailable};
use mcomp_wire::members::MemberState;
use mcomp_wire::printable;
use serde_json::json;

use super::process::StopSignals;
use crate::exit::{CliError, Exit};
use crate::flags::OkToStopArgs;
use crate::globals::Globals;
use crate::output::{self, count, count_of, id_list};

/// The longest that a server delays its shutdown because the cluster still needs it.
const MAX_LINGER: Duration = Duration::from_secs(5);
/// While a server delays its shutdown, it treats other servers as down if they don't report their
/// status within this time.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) fn run(globals: &Globals) -> anyhow::Result<Exit> {
    let status = request(globals)?;
    let health = &status.health;
    if globals.json {
        output::ok(health)?;
        return Ok(exit(health.health));
    }
    let ClusterStatus {
        cluster,
        n,
        replicas,
        ..
    } = &status;
    let mut text = match health.health {
        Level::Ok => format!(
            "OK: cluster {cluster} has {} with {} of each block, and all are ready",
            count(*n as usize, "server"),
            count_of(*replicas as usize, "copy", "copies")
        ),
        level => format!(
            "{}: cluster {cluster} has {}",
            level.word(),
            count(health.problems.len(), "problem")
        ),
    };
    text += &format!(" ({})", health.members.phrase());
    for problem in &health.problems {
        let [what, remedy] = [&problem.text, &problem.remedy].map(|text| printable::line(text));
        text += &format!(
            "\nserver {}, {}: {what}\n  {remedy}",
            problem.server, problem.kind
        );
    }
    for line in health.members.change_lines() {
        text += &format!("\n{line}");
    }
    if let Some(warning) = &health.zone_warning {
        text += &format!("\nwarning: {}", printable::line(warning));
    }
    if let Some(backup) = &health.backup {
        text += &format!("\n{}", backup.line());
    }
    if let Some(predecessor) = &health.predecessor {
        let remedy = printable::line(&predecessor.remedy);
        text += &format!("\nnote: {}\n  {remedy}", predecessor.line());
    }
    if let Some(rollback) = &health.rollback {
        text += &format!("\n{}", rollback_line(rollback));
    }
    if status
        .snapshotters
        .iter()
        .any(|process| process.status.is_ok())
    {
        text += &format!("\n{}", health.snapshot_line());
    }
    if let Some(line) = health.pagers.line() {
        text += &format!("\n{line}");
    }
    output::line(text)?;
    Ok(exit(health.health))
}

fn exit(level: Level) -> Exit {
    match level {
        Level::Ok => Exit::DONE,
        Level::Degraded => Exit::NEGATIVE,
        Level::Down => Exit::UNAVAILABLE,
    }
}

pub(crate) fn ok_to_stop(globals: &Globals, args: &OkToStopArgs) -> anyhow::Result<Exit> {
    let status = request(globals)?;
    let ids = servers_to_stop(args, &status)?;
    let mut reasons = unavailable(&status.topology, &status.servers, &ids);
    reasons.extend(args.zones.iter().flat_map(|zone| changes_in(zone, &status)));
    if reasons.is_empty() && status.topology.voters.is_none() {
        reasons.push("the voters are unknown, because no server has reported them".to_owned());
    }
    if reasons.is_empty() && status.topology.is_changing {
        reasons.push(
            "the metadata may have no majority, because some servers have not stored the final \
             voters"
                .to_owned(),
        );
    }
    let servers = if ids.is_empty() {
        format!("the processes of {}", args.zones.join(", "))
    } else {
        id_list(&ids, "server", "servers")
    };
    if globals.json {
        let server = (ids.len() == 1).then(|| ids[0]);
        output::json(&json!({
            "outcome": "ok", "server": server, "servers": ids,
            "ok_to_stop": reasons.is_empty(), "reasons": reasons,
        }))?;
    } else if reasons.is_empty() {
        let text = "all memory and the metadata keep a majority of their copies";
        output::line(format_args!("{servers} may be stopped: {text}"))?;
    } else {
        let pronoun = if ids.len() == 1 { "it" } else { "them" };
        output::line(format_args!(
            "{servers} must run. Without {pronoun}:\n  {}",
            reasons.join("\n  ")
        ))?;
    }
    Ok(if reasons.is_empty() {
        Exit::DONE
    } else {
        Exit::TRY_AGAIN
    })
}

/// Returns the IDs of the servers that `ok-to-stop` was asked about, directly or through their
/// zone, sorted and without duplicates.
fn servers_to_stop(args: &OkToStopArgs, status: &ClusterStatus) -> anyhow::Result<Vec<u32>> {
    if let Some(&id) = args.ids.iter().find(|id| **id >= status.n) {
        let text = format!(
            "the cluster has no server {id}: its servers are 0 to {}",
            status.n - 1
        );
        return Err(CliError::new(Exit::CONFIG, "config", text).into());
    }
    let mut ids: BTreeSet<u32> = args.ids.iter().copied().collect();
    for zone in &args.zones {
        let servers = status.topology.servers_in(zone);
        if servers.is_empty() && changes_in(zone, status).is_empty() {
            let known: BTreeSet<&str> = status.topology.zones.iter().map(String::as_str).collect();
            let text = format!(
                "no server is in zone {zone}: name one of {}. If its servers have moved away, \
                 wait until their processes exit",
                Vec::from_iter(known).join(", ")
            );
            return Err(CliError::usage(text).into());
        }
        ids.extend(servers);
    }
    Ok(ids.into_iter().collect())
}

/// Returns the reasons why an unfinished membership change needs `zone` to stay up. The zone could
/// contain the target of a server's move, or a replaced process whose Raft vote is still needed.
fn changes_in(zone: &str, status: &ClusterStatus) -> Vec<String> {
    let processes = status
        .topology
        .list
        .iter()
        .flat_map(|list| list.processes());
    let in_zone = processes.filter(|(.., record)| record.location.zone == zone);
    let reasons = in_zone.filter_map(|(id, member_state, _)| match member_state {
        MemberState::Present => None,
        MemberState::Target => Some(format!("server {id} cannot complete its move to this zone")),
        MemberState::Leaving => Some(format!(
            "the metadata may need the vote of the former process of server {id}"
        )),
    });
    reasons.collect()
}

/// Says what would be unavailable without the servers `ids`, unless that makes no difference.
fn reason_to_stay(present: &mut CurrentMembers, ids: &[u32]) -> Option<String> {
    let servers = present.request_statuses();
    let topology = present.request_topology(&servers);
    let with_server = unavailable(&topology, &servers, &[]);
    let without_server = unavailable(&topology, &servers, ids);
    (without_server.len() > with_server.len()).then(|| without_server.join("; "))
}

/// Whether stopping the servers `ids` now would make some memory or the metadata unavailable.
pub(super) fn are_needed(config: &Config, ids: &[u32]) -> bool {
    CurrentMembers::listed(config, STATUS_TIMEOUT)
        .is_ok_and(|mut present| reason_to_stay(&mut present, ids).is_some())
}

/// Delays the shutdown of server `id` for as long as stopping it would make some memory or the
/// metadata unavailable, and logs why. Gives up after [`MAX_LINGER`], or when another stop signal
/// arrives.
pub(super) fn linger(config: Config, id: u32, signals: &mut StopSignals) {
    let deadline = Instant::now() + MAX_LINGER;
    let (sender, reasons) = channel();
    // We poll on a separate thread, because a request to a frozen server could block past the
    // deadline. If the thread can't be spawned, the channel disconnects and we don't delay.
    let _ = mcomp_process::spawn_thread("linger", move || {
        let Ok(mut present) = CurrentMembers::listed(&config, STATUS_TIMEOUT) else {
            return;
        };
        while let Some(reason) = reason_to_stay(&mut present, &[id])
            && sender.send(reason).is_ok()
        {
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    let mut last = None;
    while Instant::now() < deadline && !signals.is_stop_requested() {
        let time_left = deadline.saturating_duration_since(Instant::now());
        match reasons.recv_timeout(POLL_INTERVAL.min(time_left)) {
            Ok(reason) => {
                if last.is_none() {
                    tracing::warn!(
                        "delaying the shutdown for up to {MAX_LINGER:?}, because without this \
                         server {reason}"
                    );
                }
                last = Some(reason);
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
    if let Some(reason) = last {
        tracing::error!(
            "stopping although {reason}: start this server again, and do not reboot its machine"
        );
    }
}

/// Requests the status of the whole cluster. Fails if no server reports its status and at least one
/// rejects our credentials, because we shouldn't report a cluster as down when it might be healthy.
fn request(globals: &Globals) -> anyhow::Result<ClusterStatus> {
    let config = globals.config()?;
    let cluster = Cluster::for_command(&config)?;
    let status = ClusterStatus::request(&config, &cluster);
    let has_reply = status.servers.iter().any(|server| server.status.is_ok());
    let is_denied = |no_status: &NoStatus| no_status.kind == NoStatus::DENIED;
    let rejecting = status
        .servers
        .iter()
        .find(|server| server.status.as_ref().is_err_and(is_denied));
    if !has_reply && let Some(server) = rejecting {
        // The status contains only the error's message, so we repeat the request to get the typed
        // error.
        cluster.admin().status(server.id)?;
    }
    Ok(status)
}
