//! `mcomp status`: prints a row for every server and snapshot process, including those that don't
//! reply.

use std::time::Duration;

use indicatif::FormattedDuration;
use mcomp_client::Cluster;
use mcomp_client::admin::ServerStatus;
use mcomp_config::{Config, format_size};
use mcomp_monitor::{ClusterStatus, Level, NoStatus, ProcessStatus, UNREACHABLE};
use mcomp_wire::ProblemKind;
use mcomp_wire::control::SnapshotterStatus;
use mcomp_wire::control::memory::Rounded;

use crate::exit::Exit;
use crate::exposed::PLAINTEXT_RISK;
use crate::globals::Globals;
use crate::hint;
use crate::output;

/// The grace period after a server starts, in milliseconds. The servers need this long to connect
/// and elect a leader, so being down during it doesn't count as a failure.
const START_MS: u64 = 5000;

pub(crate) fn run(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let cluster = Cluster::for_command(&config)?;
    let status = ClusterStatus::request(&config, &cluster);
    output::reply(globals.json, &status, text(&status))?;
    if let Some(hint) = hint_without_servers(&config, &status) {
        globals.note(hint);
    }
    Ok(exit(&status))
}

/// Chooses the exit code: success if every server replied and the cluster is neither down nor
/// missing memory. If the only failures are rejections of our secret, the servers are running, so
/// we report "not permitted" rather than "unavailable".
fn exit(status: &ClusterStatus) -> Exit {
    let missing: Vec<&NoStatus> = status
        .servers
        .iter()
        .filter_map(|server| server.status.as_ref().err())
        .collect();
    let is_down = |kind| status.health.health == Level::Down && status.health.has(kind);
    let mut uptimes = status
        .servers
        .iter()
        .filter_map(|server| Some(server.status.as_ref().ok()?.uptime_ms));
    let is_starting = uptimes.any(|uptime_ms| uptime_ms < START_MS);
    let stays_down = status.health.health == Level::Down && !is_starting;
    let needs_operator = stays_down
        || status.health.has(ProblemKind::MemoryLost)
        || is_down(ProblemKind::Restoring)
        || is_down(ProblemKind::LogFailed);
    if missing.is_empty() {
        return if needs_operator {
            Exit::UNAVAILABLE
        } else {
            Exit::DONE
        };
    }
    let all_denied = missing
        .iter()
        .all(|no_status| no_status.kind == NoStatus::DENIED);
    if all_denied {
        Exit::NOT_PERMITTED
    } else {
        Exit::UNAVAILABLE
    }
}

/// If no server replied, returns a hint such as the command that starts the cluster.
fn hint_without_servers(config: &Config, status: &ClusterStatus) -> Option<String> {
    if status.servers.iter().any(|server| server.status.is_ok()) {
        return None;
    }
    status.servers.iter().find_map(|server| {
        let error = server.status.as_ref().err()?;
        hint::about_server(config, server.id, &server.address, error.cause)
    })
}

fn text(status: &ClusterStatus) -> String {
    let ClusterStatus { cluster, k, n, .. } = status;
    let memory = match status.on_demand {
        Some(memory) => format!(
            "with memory on demand: {} taken, room for {} more",
            Rounded(memory.reserved_bytes),
            Rounded(memory.room_bytes)
        ),
        None => format!("x {} = {}", format_size(*k), format_size(k * u64::from(*n))),
    };
    let members = &status.health.members;
    let servers = output::count(*n as usize, "server");
    let mut text = format!("cluster {cluster}: {servers} {memory}\n");
    if let Some(version) = members.cluster_version {
        text += &format!("cluster version {version}; ");
    }
    text += &format!("{}\n\n", members.phrase());
    let headers = [
        "SERVER",
        "ADDRESS",
        "STATE",
        "PID",
        "UP",
        "WRITTEN",
        "CONNECTIONS",
        "OPS",
        "EPOCH",
    ];
    text += &output::table(&headers, status.servers.iter().map(server_row));
    if !status.snapshotters.is_empty() {
        let headers = [
            "SNAPSHOTTER",
            "ADDRESS",
            "STATE",
            "PID",
            "OK",
            "ABORTED",
            "LAST",
        ];
        text += "\n\n";
        text += &output::table(&headers, status.snapshotters.iter().map(snapshotter_row));
    }
    let lines: Vec<String> = members
        .change_lines()
        .chain(status.health.lines())
        .chain(plaintext_notice(status))
        .collect();
    if !lines.is_empty() {
        text += "\n\n";
        text += &lines.join("\n");
    }
    text
}

/// Returns a notice if any running server allows unencrypted connections. That is the operator's
/// choice, so it doesn't count against the cluster's health.
fn plaintext_notice(status: &ClusterStatus) -> Option<String> {
    let (plain, _) = status.servers_by_encryption();
    if plain.is_empty() {
        return None;
    }
    Some(format!(
        "encryption is off on {}, for peers that also have security.encrypt = false: \
         {PLAINTEXT_RISK}",
        output::id_list(&plain, "server", "servers")
    ))
}

fn server_row(server: &ProcessStatus<ServerStatus>) -> Vec<String> {
    let mut row = vec![server.id.to_string(), server.address.clone()];
    match &server.status {
        Ok(status) => row.extend([
            state(status),
            status.pid.to_string(),
            FormattedDuration(Duration::from_millis(status.uptime_ms)).to_string(),
            format_size(status.bytes_used),
            status.connections.to_string(),
            status.counters.ops.values().sum::<u64>().to_string(),
            status.restore_epoch.to_string(),
        ]),
        Err(_) => row.push(UNREACHABLE.to_owned()),
    }
    row
}

fn state(status: &ServerStatus) -> String {
    match status.counters.torn_blocks {
        0 => status.state.to_string(),
        1 => format!("{}, 1 torn block", status.state),
        torn => format!("{}, {torn} torn blocks", status.state),
    }
}

fn snapshotter_row(process: &ProcessStatus<SnapshotterStatus>) -> Vec<String> {
    let mut row = vec![process.id.to_string(), process.address.clone()];
    match &process.status {
        Ok(status) => row.extend([
            if status.master {
                "running, master"
            } else {
                "running"
            }
            .to_owned(),
            status.pid.to_string(),
            status.ok.to_string(),
            status.aborted.to_string(),
            status.last.clone(),
        ]),
        Err(_) => row.push(UNREACHABLE.to_owned()),
    }
    row
}

#[cfg(test)]
mod tests {
    use mcomp_monitor::{ClusterHealth, Topology};

    use super::*;

    /// Text after a change, with the health that follows from it.
    fn text_after(change: impl FnOnce(&mut ClusterStatus)) -> String {
        let mut status = status();
        change(&mut status);
        status.health = ClusterHealth::of(
            &status.topology,
            &status.servers,
            &status.snapshotters,
            true,
        );
        text(&status)
    }

    fn status() -> ClusterStatus {
        let server = ServerStatus {
            id: 0,
            state: mcomp_client::admin::ServerState::Serving,
            pid: 77,
            k: 4096,
            ..ServerStatus::default()
        };
        let error = "server 1 at 127.0.0.1:2 is unavailable: connection refused".to_owned();
        let topology = Topology {
            replicas: 1,
            ..Topology::default()
        };
        ClusterStatus {
            cluster: "demo".into(),
            k: 4096,
            n: 2,
            on_demand: None,
            replicas: 1,
            servers: vec![
                ProcessStatus {
                    id: 0,
                    address: "127.0.0.1:1".into(),
                    status: Ok(server),
                },
                ProcessStatus {
                    id: 1,
                    address: "127.0.0.1:2".into(),
                    status: Err(NoStatus::new("unavailable", error)),
                },
            ],
            snapshotters: vec![ProcessStatus {
                id: 0,
                address: "127.0.0.1:3".into(),
                status: Ok(SnapshotterStatus {
                    master: true,
                    ok: 2,
                    last: "x.mcs".into(),
                    ..Default::default()
                }),
            }],
            health: ClusterHealth::of(&topology, &[], &[], false),
            topology,
        }
    }

    #[test]
    fn exit_code_tells_rejected_from_unreachable() {
        let exit_with = |kinds: &[&'static str]| {
            let mut status = status();
            for (server, kind) in status.servers.iter_mut().zip(kinds) {
                server.status = Err(NoStatus::new(kind, ""));
            }
            exit(&status).code()
        };
        assert_eq!(exit_with(&["denied"]), 69);
        assert_eq!(exit_with(&["denied", "denied"]), 77);
        assert_eq!(exit_with(&["denied", "timeout"]), 69);
        let mut status = status();
        status.servers.truncate(1);
        status.health = ClusterHealth::of(&status.topology, &status.servers, &[], false);
        assert_eq!(exit(&status).code(), 0);
    }

    #[test]
    fn table_lists_every_process() {
        let text = text_after(|_| ());
        assert!(
            text.starts_with("cluster demo: 2 servers x 4 KiB = 8 KiB\n"),
            "{text}"
        );
        for part in [
            "WRITTEN",
            "127.0.0.1:2  unreachable",
            "running, master",
            "x.mcs",
            "connection refused",
        ] {
            assert!(text.contains(part), "{part:?} in {text}");
        }
    }

    #[test]
    fn plaintext_is_a_notice_and_not_a_failure() {
        let mut status = status();
        status.servers.truncate(1);
        assert!(!text(&status).contains("encryption"));

        status.servers[0].status.as_mut().unwrap().allows_plaintext = true;
        status.health = ClusterHealth::of(&status.topology, &status.servers, &[], false);
        let text = text(&status);
        assert!(text.contains("\nencryption is off on server 0,"), "{text}");
        assert!(text.ends_with(PLAINTEXT_RISK), "{text}");
        assert_eq!(exit(&status).code(), 0);
    }

    #[test]
    fn problems_of_snapshot_processes_are_reported() {
        assert!(!text_after(|_| ()).contains("snapshot failed"));
        let last_error = |status: &mut ClusterStatus| {
            status.snapshotters[0].status.as_mut().unwrap().last_error = "no space left".into();
        };
        let text = text_after(last_error);
        assert!(
            text.contains("\nserver 0, snapshots: the last snapshot failed: no space left: "),
            "{text}"
        );
        let second = SnapshotterStatus {
            id: 1,
            master: true,
            ..Default::default()
        };
        let second = ProcessStatus {
            id: 1,
            address: "127.0.0.1:4".into(),
            status: Ok(second),
        };
        let text = text_after(|status| status.snapshotters.push(second));
        assert!(
            text.contains("snapshot processes 0 and 1 are all masters"),
            "{text}"
        );
    }
}
