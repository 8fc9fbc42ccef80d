//! Health of the cluster, and whether a server may be stopped. Both follow from the problems that
//! the servers report.

use std::time::Duration;

use mcomp_client::{Cause, ServerStatus};
use mcomp_config::Config;
use mcomp_wire::control::{RestoreBlocker, SnapshotterStatus};
use mcomp_wire::lineage::Rollback;
use mcomp_wire::printable;
use mcomp_wire::zones::ZoneWarning;
use mcomp_wire::{ClusterProcess, ClusterSize, Problem, ProblemKind, Remedy, ReplicaPlacement};
use serde::Serialize;

use crate::age::rounded;
use crate::backup::{self, BackupSummary};
use crate::installation::Installation;
use crate::members::MemberSummary;
use crate::pagers::PagerSummary;
use crate::process::{NoStatus, ProcessStatus};
use crate::recovery::{blockers, recent_rollback};
use crate::topology::Topology;

/// Kind of the problem of a server that sent no status.
const UNREACHABLE: &str = "unreachable";
/// Kind of the problems of snapshot processes.
const SNAPSHOTS: &str = "snapshots";
/// Kind of the problem of missing copies in the backup.
const BACKUP: &str = "backup";
/// Kind of the problem of an automatic restore that cannot begin yet.
const RESTORE_WAITS: &str = "restore_waits";
/// Kind of the problem of a snapshot with poisoned blocks.
const POISONED_SNAPSHOT: &str = "poisoned_snapshot";
/// Kind of the problem of a snapshot file that cannot be read.
const UNREADABLE_SNAPSHOT: &str = "unreadable_snapshot";
/// Kind of the problem of a schedule whose snapshot is missing.
const OVERDUE_SNAPSHOT: &str = "overdue_snapshot";

/// Health of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Level {
    /// There is no problem.
    Ok,
    /// The cluster works, and something needs attention.
    Degraded,
    /// Some memory or the metadata cannot be used.
    Down,
}

impl Level {
    /// The word in capitals, as in JSON.
    pub fn word(self) -> &'static str {
        match self {
            Level::Ok => "OK",
            Level::Degraded => "DEGRADED",
            Level::Down => "DOWN",
        }
    }
}

/// Health of a cluster with the reasons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// The verdict.
    pub health: Level,
    /// Problems of all processes, without those that follow from others.
    pub problems: Vec<ClusterProblem>,
    /// Voters, zones and changes in progress.
    #[serde(flatten)]
    pub members: MemberSummary,
    /// State of the pagers, also if it is no problem.
    pub pagers: PagerSummary,
    /// Age of the newest snapshot of the processes that have replied, in milliseconds.
    pub snapshot_age_ms: Option<u64>,
    /// State of the backup, also if it is no problem. None without a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSummary>,
    /// The automatic restore of the last day. It is no problem, because the cluster works again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// Warning that one of two zones has a majority. It is no problem, because no order of the
    /// servers avoids it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_warning: Option<String>,
}

/// A problem, with the process that has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterProblem {
    /// The first server that reports the problem.
    pub server: u32,
    /// Word of a [`ProblemKind`], or `unreachable`.
    pub kind: &'static str,
    /// Description, with the values.
    pub text: String,
    /// The next step: a command, or an event to wait for.
    pub remedy: String,
    /// Set if a process has sent no status. Its remedy depends on the installation.
    #[serde(skip)]
    missing_status: Option<MissingStatus>,
}

/// The reason why a process has sent no status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MissingStatus {
    /// The credentials of this process cannot be loaded, or were rejected.
    Credentials,
    /// The process does not reply.
    NoReply(ClusterProcess, Cause),
}

impl ClusterHealth {
    /// Health according to the status of all processes. `is_scheduled` tells whether mcomp.cfg has
    /// a schedule or a backup, which need all snapshot processes.
    pub fn of(
        topology: &Topology,
        servers: &[ProcessStatus<ServerStatus>],
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
        is_scheduled: bool,
    ) -> ClusterHealth {
        let mut problems: Vec<ClusterProblem> = Vec::new();
        for server in servers {
            match &server.status {
                Ok(status) => problems.extend(
                    status
                        .problems
                        .iter()
                        .map(|problem| ClusterProblem::of(server.id, problem)),
                ),
                Err(no_status) => problems.push(ClusterProblem::of_unresponsive(
                    ClusterProcess::Server(server.id),
                    no_status,
                )),
            }
        }
        problems.extend(snapshot_problems(snapshotters, is_scheduled));
        problems.extend(overdue_snapshot(snapshotters));
        problems.extend(replies(snapshotters).filter_map(unreadable_snapshot));
        problems.extend(backup::failures(snapshotters).map(backup_problem));
        let mut zone_warning = topology.zone_warning();
        if let Some(problem) = zone_warning.as_ref().and_then(ClusterProblem::of_zones) {
            problems.push(problem);
            zone_warning = None;
        }
        remove_secondary_problems(&mut problems);
        let health = if !unavailable(topology, servers, &[]).is_empty() {
            Level::Down
        } else if problems.is_empty() {
            Level::Ok
        } else {
            Level::Degraded
        };
        let snapshot_age_ms = replies(snapshotters)
            .filter_map(|status| status.age_ms)
            .min();
        ClusterHealth {
            health,
            problems,
            members: MemberSummary::of(topology, servers),
            pagers: PagerSummary::of(servers),
            rollback: recent_rollback(snapshotters),
            snapshot_age_ms,
            backup: BackupSummary::of(snapshotters),
            zone_warning: zone_warning.map(|warning| format!("{warning}: {}", warning.remedy)),
        }
    }

    /// Gives the remedies the commands of an installation. Call it once.
    pub fn adapt_remedies(&mut self, installation: &Installation) {
        for problem in &mut self.problems {
            problem.remedy = match problem.missing_status {
                Some(MissingStatus::Credentials) => installation.remedy_for_credentials(),
                Some(MissingStatus::NoReply(process, cause)) => {
                    installation.remedy_for_unresponsive(process, cause)
                }
                None => installation.adapt(&problem.remedy, problem.server),
            };
        }
    }

    /// A sentence with the age of the newest snapshot.
    pub fn snapshot_line(&self) -> String {
        match self.snapshot_age_ms {
            Some(age_ms) => format!(
                "the newest snapshot is {} old",
                rounded(Duration::from_millis(age_ms))
            ),
            None => "the age of the newest snapshot is unknown, or there is none".to_owned(),
        }
    }

    /// Whether the backup has a verified copy, and no problem.
    pub fn has_working_backup(&self) -> bool {
        let has_copy = self
            .backup
            .as_ref()
            .is_some_and(|backup| backup.verified_us.is_some());
        has_copy && self.problems.iter().all(|problem| problem.kind != BACKUP)
    }

    /// Adds the reasons why lost memory is not restored yet.
    pub(crate) fn add_blockers(
        &mut self,
        config: &Config,
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
    ) {
        if self.has(ProblemKind::MemoryLost) || self.has(ProblemKind::Restoring) {
            let blockers = blockers(config, snapshotters);
            if blockers.iter().any(|(_, blocker)| blocker.is_waiting) {
                // A plain restore would fail too, and an accepted loss would end the automatic one.
                for lost in self
                    .problems
                    .iter_mut()
                    .filter(|problem| problem.kind == ProblemKind::MemoryLost.word())
                {
                    lost.remedy = format!("see {RESTORE_WAITS}");
                }
            }
            let problem = |(server, RestoreBlocker { text, remedy, .. })| ClusterProblem {
                server,
                kind: RESTORE_WAITS,
                text,
                remedy,
                missing_status: None,
            };
            self.problems.extend(blockers.into_iter().map(problem));
        }
    }

    /// Whether any server has a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems
            .iter()
            .any(|problem| problem.kind == kind.word())
    }

    /// One line for each problem.
    pub fn lines(&self) -> Vec<String> {
        let line = |problem: &ClusterProblem| {
            let ClusterProblem {
                server,
                kind,
                text,
                remedy,
                ..
            } = problem;
            printable::line(&format!("server {server}, {kind}: {text}: {remedy}"))
        };
        self.problems.iter().map(line).collect()
    }
}

impl ClusterProblem {
    fn of(server: u32, problem: &Problem) -> ClusterProblem {
        let Problem { kind, text, remedy } = problem.clone();
        ClusterProblem {
            server,
            kind: kind.word(),
            text,
            remedy,
            missing_status: None,
        }
    }

    fn of_zones(warning: &ZoneWarning) -> Option<ClusterProblem> {
        Some(ClusterProblem::of(
            warning.majorities.first()?.server,
            &warning.problem()?,
        ))
    }

    fn new(server: u32, kind: &'static str, text: String, remedy: Remedy) -> ClusterProblem {
        ClusterProblem {
            server,
            kind,
            text,
            remedy: remedy.to_string(),
            missing_status: None,
        }
    }

    fn of_unresponsive(process: ClusterProcess, no_status: &NoStatus) -> ClusterProblem {
        let kind = if matches!(process, ClusterProcess::Server(_)) {
            UNREACHABLE
        } else {
            SNAPSHOTS
        };
        let problem =
            ClusterProblem::new(process.id(), kind, no_status.error.clone(), Remedy::Doctor);
        let missing_status = match no_status.kind {
            NoStatus::NOT_SENT | NoStatus::DENIED => MissingStatus::Credentials,
            _ => MissingStatus::NoReply(process, no_status.cause),
        };
        ClusterProblem {
            missing_status: Some(missing_status),
            ..problem
        }
    }

    /// Whether the problem is that a process has sent no status.
    pub fn is_unresponsive(&self) -> bool {
        self.missing_status.is_some()
    }
}

/// Snapshot processes that do not reply or whose last snapshot failed or has marks, and a second
/// master.
fn snapshot_problems(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
    is_scheduled: bool,
) -> Vec<ClusterProblem> {
    let problem = |server, text, remedy| ClusterProblem::new(server, SNAPSHOTS, text, remedy);
    let mut problems = Vec::new();
    let mut masters = Vec::new();
    let has_master = snapshotters
        .iter()
        .any(|process| process.status.as_ref().is_ok_and(|status| status.master));
    for process in snapshotters {
        match &process.status {
            Err(no_status) if is_scheduled => {
                problems.push(ClusterProblem::of_unresponsive(
                    ClusterProcess::Snapshotter(process.id),
                    no_status,
                ));
            }
            Err(_) => {}
            Ok(status) => {
                // Other processes make snapshots only while the master is away.
                let is_in_charge = status.master || !has_master;
                if status.poisoned_blocks > 0 && is_in_charge {
                    problems.push(poisoned_snapshot(process.id, status.poisoned_blocks));
                }
                if !status.last_error.is_empty() && is_in_charge {
                    let text = format!("the last snapshot failed: {}", status.last_error);
                    problems.push(problem(process.id, text, Remedy::CreateSnapshot));
                }
                if status.master {
                    masters.push(process.id.to_string());
                }
            }
        }
    }
    if masters.len() > 1 {
        let text = format!(
            "snapshot processes {} are all masters",
            masters.join(" and ")
        );
        problems.push(problem(
            snapshotters[0].id,
            text,
            Remedy::Plain("restart them with the same mcomp.cfg"),
        ));
    }
    problems
}

fn backup_problem((server, text): (u32, String)) -> ClusterProblem {
    ClusterProblem::new(server, BACKUP, text, Remedy::AwaitCopies)
}

fn poisoned_snapshot(server: u32, blocks: u64) -> ClusterProblem {
    let plural = if blocks == 1 { "" } else { "s" };
    let text =
        format!("the newest snapshot has {blocks} poisoned block{plural}, torn or lost at the cut");
    ClusterProblem::new(
        server,
        POISONED_SNAPSHOT,
        text,
        Remedy::ReplacePoisonedSnapshot,
    )
}

fn unreadable_snapshot(status: &SnapshotterStatus) -> Option<ClusterProblem> {
    if status.unreadable.is_empty() {
        return None;
    }
    let text = format!("old snapshots cannot be removed: {}", status.unreadable);
    let remedy = Remedy::Plain(
        "make that file readable for the snapshot process, or move it to another folder",
    );
    Some(ClusterProblem::new(
        status.id,
        UNREADABLE_SNAPSHOT,
        text,
        remedy,
    ))
}

/// A schedule for which no process has a recent snapshot. Without the master, the newest one is
/// unknown.
fn overdue_snapshot(snapshotters: &[ProcessStatus<SnapshotterStatus>]) -> Option<ClusterProblem> {
    let master = replies(snapshotters).find(|status| status.master)?;
    let unsaved_ms = replies(snapshotters)
        .map(|status| status.unsaved_ms)
        .min()?;
    let text = format!(
        "a snapshot is overdue: there was none for {}",
        rounded(Duration::from_millis(unsaved_ms))
    );
    let is_overdue = replies(snapshotters).all(|status| status.is_overdue);
    is_overdue
        .then(|| ClusterProblem::new(master.id, OVERDUE_SNAPSHOT, text, Remedy::CreateSnapshot))
}

fn replies(
    snapshotters: &[ProcessStatus<SnapshotterStatus>],
) -> impl Iterator<Item = &SnapshotterStatus> {
    snapshotters.iter().flat_map(|process| &process.status)
}

/// Keeps one problem of those with the same text. Leaves out that other servers wait for one that
/// has a problem itself, and that closed memory has no new snapshot.
fn remove_secondary_problems(problems: &mut Vec<ClusterProblem>) {
    let has = |kind: &str| problems.iter().any(|problem| problem.kind == kind);
    let own: Vec<&str> = ProblemKind::ALL
        .iter()
        .filter(|kind| kind.is_own())
        .map(|kind| kind.word())
        .collect();
    let is_gone_known = has(UNREACHABLE);
    let is_incomplete_known = own.iter().any(|kind| has(kind));
    let is_closed = has(ProblemKind::MemoryLost.word()) || has(ProblemKind::Restoring.word());
    let new_snapshot = Remedy::CreateSnapshot.to_string();
    let mut seen: Vec<(&str, String)> = Vec::new();
    problems.retain(|problem| {
        let is_effect = (is_gone_known && problem.kind == ProblemKind::PeerGone.word())
            || (is_incomplete_known && problem.kind == ProblemKind::PeerIncomplete.word())
            || (is_closed && problem.remedy == new_snapshot);
        let is_new = !seen
            .iter()
            .any(|(kind, text)| *kind == problem.kind && *text == problem.text);
        seen.push((problem.kind, problem.text.clone()));
        !is_effect && is_new
    });
}

/// Copies of the memory of one server.
pub(crate) struct Copies {
    /// Servers that should have one.
    pub(crate) servers: Vec<u32>,
    /// Those of them that have one.
    pub(crate) whole: Vec<u32>,
}

impl Copies {
    /// Copies of the memory of server `home`.
    pub(crate) fn of(replicas: u32, all: &[ProcessStatus<ServerStatus>], home: u32) -> Copies {
        let placement = ReplicaPlacement::new(
            ClusterSize {
                n: all.len() as u32,
                step: 0,
            },
            replicas,
        );
        let server = |replica| placement.map_or(home, |placement| placement.server(home, replica));
        let servers: Vec<u32> = (0..replicas).map(server).collect();
        let is_whole = |server: &u32| all[*server as usize].status.as_ref().is_ok_and(has_memory);
        let whole = servers.iter().copied().filter(is_whole).collect();
        Copies { servers, whole }
    }

    /// Whether the whole copies are a majority.
    pub(crate) fn are_usable(&self) -> bool {
        self.whole.len() > self.servers.len() / 2
    }
}

/// Whether a server counts as a copy of its blocks.
pub(crate) fn has_memory(status: &ServerStatus) -> bool {
    use ProblemKind::{Joining, MemoryLost, Rebuilding, Restoring, Stopping};
    has_none_of(
        status,
        &[Stopping, Restoring, MemoryLost, Joining, Rebuilding],
    )
}

/// Whether a server counts as a copy of the metadata.
pub(crate) fn votes(status: &ServerStatus) -> bool {
    use ProblemKind::{LogBehind, LogFailed, NoLeader, Stopping};
    has_none_of(status, &[Stopping, LogFailed, LogBehind, NoLeader])
}

fn has_none_of(status: &ServerStatus, kinds: &[ProblemKind]) -> bool {
    !status
        .problems
        .iter()
        .any(|problem| kinds.contains(&problem.kind))
}

/// Parts of the cluster that cannot be used, or that could not without the servers `stopped`. All
/// servers count as voters while the real ones are unknown.
pub fn unavailable(
    topology: &Topology,
    servers: &[ProcessStatus<ServerStatus>],
    stopped: &[u32],
) -> Vec<String> {
    let runs = |server: &u32| !stopped.contains(server);
    let n = servers.len() as u32;
    let replicas = topology.replicas;
    let mut reasons = Vec::new();
    for home in 0..n {
        let mut copies = Copies::of(replicas, servers, home);
        copies.whole.retain(runs);
        if !copies.are_usable() {
            let whole = copies.whole.len();
            reasons.push(match replicas {
                1 => format!("the memory of server {home} has no other copy"),
                _ => format!(
                    "the memory of server {home} has {whole} of {replicas} copies, which is not a \
                     majority"
                ),
            });
        }
    }
    let voters = topology.voters.clone().unwrap_or_else(|| (0..n).collect());
    let is_fit = |server: &u32| {
        servers
            .get(*server as usize)
            .is_some_and(|one| one.status.as_ref().is_ok_and(votes))
    };
    let fit = voters.iter().copied().filter(runs).filter(is_fit).count();
    if fit <= voters.len() / 2 {
        reasons.push(format!(
            "the metadata have {fit} of {} voters, which is not a majority",
            voters.len()
        ));
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers with the given problems. `None` stands for a server that sends no status.
    fn servers(problems: &[Option<&[ProblemKind]>]) -> Vec<ProcessStatus<ServerStatus>> {
        let status = |kinds: &[ProblemKind]| {
            let problem = |kind: &ProblemKind| Problem {
                kind: *kind,
                text: kind.word().to_owned(),
                remedy: "wait".to_owned(),
            };
            ServerStatus {
                problems: kinds.iter().map(problem).collect(),
                ..ServerStatus::default()
            }
        };
        let no_status = || NoStatus::new("unavailable", "connection refused");
        let servers = (0..).zip(problems);
        servers
            .map(|(id, kinds)| ProcessStatus {
                id,
                address: String::new(),
                status: kinds.map(status).ok_or_else(no_status),
            })
            .collect()
    }

    fn copies(replicas: u32) -> Topology {
        Topology {
            replicas,
            ..Topology::default()
        }
    }

    fn health(replicas: u32, problems: &[Option<&[ProblemKind]>]) -> (Level, Vec<&'static str>) {
        let health = ClusterHealth::of(&copies(replicas), &servers(problems), &[], true);
        (
            health.health,
            health.problems.iter().map(|problem| problem.kind).collect(),
        )
    }

    #[test]
    fn a_cluster_is_down_when_memory_or_a_majority_is_missing() {
        use ProblemKind::{PeerGone, PeerIncomplete, Rebuilding, Snapshots};
        let fine = Some(&[][..]);
        assert_eq!(health(3, &[fine; 3]), (Level::Ok, vec![]));
        assert_eq!(
            health(3, &[Some(&[Snapshots]), fine, fine]),
            (Level::Degraded, vec!["snapshots"])
        );
        let waits = Some(&[PeerGone][..]);
        assert_eq!(
            health(3, &[None, waits, waits]),
            (Level::Degraded, vec!["unreachable"])
        );
        assert_eq!(
            health(1, &[None, waits, waits]),
            (Level::Down, vec!["unreachable"])
        );
        let rebuilds = Some(&[Rebuilding][..]);
        let waits = Some(&[PeerIncomplete][..]);
        assert_eq!(
            health(3, &[rebuilds, waits, waits]),
            (Level::Degraded, vec!["rebuilding"])
        );
        assert_eq!(health(3, &[None, rebuilds, waits]).0, Level::Down);
    }

    #[test]
    fn a_server_may_stop_if_all_majorities_remain() {
        let fine = Some(&[][..]);
        let reasons = |replicas, problems: &[_], id| {
            unavailable(&copies(replicas), &servers(problems), &[id]).len()
        };
        assert_eq!(reasons(3, &[fine; 3], 1), 0);
        assert_eq!(reasons(3, &[fine; 5], 4), 0);
        assert_eq!(reasons(1, &[fine; 3], 1), 1, "its memory");
        assert_eq!(reasons(1, &[fine], 0), 2, "its memory, and the metadata");
        let rebuilds = Some(&[ProblemKind::Rebuilding][..]);
        assert_eq!(
            reasons(3, &[fine, fine, rebuilds], 0),
            3,
            "the memory of all servers"
        );
        assert_eq!(
            reasons(3, &[fine, fine, rebuilds], 2),
            0,
            "the server that is not needed"
        );
        // Of five servers, the blocks of servers 2, 3 and 4 are on server 4, and those of server 0
        // are not.
        assert_eq!(reasons(3, &[fine, fine, fine, fine, None], 2), 1);
    }

    #[test]
    fn only_voters_count_for_the_metadata() {
        let topology = Topology {
            voters: Some(vec![0, 3, 6, 9, 11]),
            ..copies(3)
        };
        let reasons =
            |stopped: &[u32]| unavailable(&topology, &servers(&[Some(&[][..]); 12]), stopped);
        assert_eq!(
            reasons(&[0, 3, 6]),
            ["the metadata have 2 of 5 voters, which is not a majority"]
        );
        assert_eq!(reasons(&[1, 4, 7, 10]), [""; 0]);
    }

    #[test]
    fn the_snapshot_of_a_substitute_counts() {
        let process = |id, age_ms, is_overdue| {
            let status = SnapshotterStatus {
                id,
                master: id == 0,
                age_ms,
                is_overdue,
                ..SnapshotterStatus::default()
            };
            ProcessStatus {
                id,
                address: String::new(),
                status: Ok(status),
            }
        };
        let found = |snapshotters: &[_]| {
            let health = ClusterHealth::of(&copies(1), &servers(&[Some(&[])]), snapshotters, true);
            (
                health.snapshot_age_ms,
                health
                    .problems
                    .iter()
                    .map(|problem| problem.kind)
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            found(&[process(0, Some(9), true), process(1, Some(2), false)]),
            (Some(2), vec![])
        );
        assert_eq!(
            found(&[process(0, Some(9), true), process(1, None, true)]),
            (Some(9), vec![OVERDUE_SNAPSHOT])
        );
        assert_eq!(
            found(&[process(1, None, true)]),
            (None, vec![]),
            "the master may have a newer one"
        );
    }

    #[test]
    fn lost_memory_needs_no_snapshot() {
        let status = SnapshotterStatus {
            master: true,
            is_overdue: true,
            last_error: "closed".into(),
            ..Default::default()
        };
        let snapshotters = [ProcessStatus {
            id: 0,
            address: String::new(),
            status: Ok(status),
        }];
        let kinds = |problems: &[ProblemKind]| {
            let health =
                ClusterHealth::of(&copies(1), &servers(&[Some(problems)]), &snapshotters, true);
            health
                .problems
                .iter()
                .map(|problem| problem.kind)
                .collect::<Vec<_>>()
        };
        assert_eq!(kinds(&[]), [SNAPSHOTS, OVERDUE_SNAPSHOT]);
        assert_eq!(kinds(&[ProblemKind::MemoryLost]), ["memory_lost"]);
    }

    #[test]
    fn kinds_have_the_same_words_in_json() {
        for kind in ProblemKind::ALL {
            assert_eq!(serde_json::to_value(kind).expect("a word"), kind.word());
        }
    }
}
