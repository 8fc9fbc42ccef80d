//! `mcomp member ls`: lists each server's membership record and current state. It works even when
//! the metadata has no Raft leader.

use mcomp_client::admin::ServerStatus;
use mcomp_client::meta::{ConsensusReport, Member, MembersReport};
use mcomp_client::{Cluster, Error};
use mcomp_wire::printable;
use mcomp_wire::versions::VersionRange;
use serde_json::{Value, json};

use super::state;
use crate::exit::Exit;
use crate::globals::Globals;
use crate::output::{self, table};

const HEADERS: [&str; 9] = [
    "SERVER",
    "ADDRESS",
    "STATE",
    "ZONE",
    "ROLE",
    "DISK",
    "INCARNATION",
    "SEGMENT ID",
    "VERSIONS",
];

pub(super) fn ls(globals: &Globals) -> anyhow::Result<Exit> {
    let config = globals.config()?;
    let cluster = globals.cluster_of(&config)?;
    let statuses = cluster.admin().statuses();
    let consensus = request_consensus(&cluster, &statuses);
    let has_leader = consensus
        .as_ref()
        .is_some_and(|consensus| consensus.leader.is_some());
    // Without a leader, fall back to the list that the servers have locally. We also do so if the
    // query fails, because the leader may have died since we saw it.
    let report = if has_leader && let Ok(report) = cluster.admin().members() {
        report
    } else {
        cluster.admin().renew_servers()?
    };
    let row = |server: u32| Row {
        server,
        report: &report,
        state: state(
            statuses
                .get(server as usize)
                .and_then(|status| status.clone().ok()),
        ),
        role: consensus
            .as_ref()
            .and_then(|consensus| role(consensus, server)),
    };
    let rows = (0..report.servers.len() as u32).map(row);
    if globals.json {
        output::json(&json!({
            "outcome": "ok",
            "epoch": report.epoch,
            "version": report.version,
            "replicas": config.replicas(),
            "members": rows.map(|row| row.json()).collect::<Vec<_>>(),
            "adding": adding(&report),
        }))?;
        return Ok(Exit::DONE);
    }
    globals.note(format_args!("the cluster version is {}", report.version));
    if config.replicas() == 1 {
        globals.note("this cluster has no replicas: each block is on one server");
    }
    output::line(table(&HEADERS, rows.map(|row| row.cells())))?;
    Ok(Exit::DONE)
}

/// Fetches the Raft status from a reachable server. We prefer the leader's view, because followers
/// learn of membership changes later.
fn request_consensus(
    cluster: &Cluster,
    statuses: &[Result<ServerStatus, Error>],
) -> Option<ConsensusReport> {
    let ask = |server: u32| match statuses.get(server as usize)? {
        Ok(_) => cluster.admin().consensus(server).ok(),
        Err(_) => None,
    };
    let first = (0..statuses.len() as u32)
        .filter_map(ask)
        .find(|report| !report.voters.is_empty())?;
    Some(first.leader.and_then(ask).unwrap_or(first))
}

fn role(consensus: &ConsensusReport, server: u32) -> Option<&'static str> {
    if consensus.voters.contains(&server) {
        return Some("voter");
    }
    consensus.learners.contains(&server).then_some("learner")
}

fn adding(report: &MembersReport) -> Option<u32> {
    (report.shape.step > 0).then_some(report.shape.n)
}

/// One server's row in the output of `mcomp member ls`.
struct Row<'a> {
    server: u32,
    report: &'a MembersReport,
    state: String,
    /// "voter" or "learner". `None` if the role is unknown, or if the server isn't a Raft member
    /// yet.
    role: Option<&'static str>,
}

impl Row<'_> {
    fn json(&self) -> Value {
        let location = &self.report.servers[self.server as usize].location;
        let member = self.member();
        json!({
            "server": self.server,
            "address": location.address,
            "snapshot_address": location.snapshot_address,
            "state": self.state,
            "zone": location.zone,
            "role": self.role,
            "disk": self.disk(),
            "incarnation": member.map(|member| member.incarnation),
            "segment_id": member.map(|member| member.memory.to_string()),
            "lost_memory": member.map(|member| member.lost_memory),
            "moves_to": self.moves_to(),
            "versions": self.versions(),
        })
    }

    fn cells(&self) -> Vec<String> {
        let location = &self.report.servers[self.server as usize].location;
        let member = self.member();
        let state = match self.moves_to() {
            Some(address) => format!("{}, moving to {address}", self.state),
            None if adding(self.report) == Some(self.server) => {
                format!("{}, being added", self.state)
            }
            None => self.state.clone(),
        };
        let cells = [
            Some(self.server.to_string()),
            Some(location.address.clone()),
            Some(state),
            Some(location.zone.clone()),
            self.role.map(str::to_owned),
            self.disk(),
            member.map(|member| member.incarnation.to_string()),
            member.map(|member| member.memory.to_string()),
            self.versions()
                .map(|VersionRange { min, max }| format!("{min}-{max}")),
        ];
        cells
            .iter()
            .map(|cell| printable::line(cell.as_deref().unwrap_or("-")).to_string())
            .collect()
    }

    fn member(&self) -> Option<&Member> {
        self.report.members.get(&self.server)
    }

    /// Returns the server's disk ID, a random `u64`, in hex. As a JSON number, it would lose its
    /// low bits in many parsers.
    fn disk(&self) -> Option<String> {
        self.report.servers[self.server as usize]
            .disk
            .map(|disk| format!("{disk:016x}"))
    }

    fn versions(&self) -> Option<VersionRange> {
        self.report.servers[self.server as usize].versions
    }

    fn moves_to(&self) -> Option<&str> {
        self.report.target_address(self.server)
    }
}
