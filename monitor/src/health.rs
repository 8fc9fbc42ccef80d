//! Derives the cluster's health from the problems that its processes report. The same availability
//! rule also tells us whether a set of servers can be stopped safely.

use std::time::Duration;

use mcomp_client::Cause;
use mcomp_client::admin::ServerStatus;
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
use crate::phrases::count;
use crate::predecessor::Predecessor;
use crate::process::{NoStatus, ProcessStatus, UNREACHABLE};
use crate::recovery::{blockers, recent_rollback};
use crate::settings;
use crate::topology::Topology;

/// Problem kind: a snapshot process is unreachable, its last snapshot failed, or several processes
/// claim to be the master.
const SNAPSHOTS: &str = "snapshots";
/// Problem kind: snapshots can't be copied to the backup.
const BACKUP: &str = "backup";
/// Problem kind: something is blocking the automatic restore of lost memory.
const RESTORE_WAITS: &str = "restore_waits";
/// Problem kind: the newest snapshot contains poisoned blocks, whose true contents were unknown
/// when it was taken.
const POISONED_SNAPSHOT: &str = "poisoned_snapshot";
/// Problem kind: a snapshot file can't be read, which prevents pruning.
const UNREADABLE_SNAPSHOT: &str = "unreadable_snapshot";
/// Problem kind: a scheduled snapshot is overdue.
const OVERDUE_SNAPSHOT: &str = "overdue_snapshot";
/// Problem kind: a setting that should be the same on all machines has a different value in one
/// process.
const SETTINGS_DIFFER: &str = "settings_differ";

mcomp_wire::numbered! {
    /// The overall health of a cluster, ordered from best to worst.
    #[derive(Serialize)]
    #[serde(rename_all = "UPPERCASE")]
    Level {
        /// There are no problems.
        Ok = 0 "OK",
        /// The cluster is available, but something needs attention.
        Degraded = 1 "DEGRADED",
        /// Part of the memory, or the metadata service, is unavailable.
        Down = 2 "DOWN",
    }
}

/// A cluster's health level, together with the problems that explain it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterHealth {
    /// The overall level: OK, DEGRADED or DOWN.
    pub health: Level,
    /// The problems of all processes, except for duplicates and mere consequences of other
    /// problems.
    pub problems: Vec<ClusterProblem>,
    /// The Raft voters, the zones, and any membership changes in progress.
    #[serde(flatten)]
    pub members: MemberSummary,
    /// A summary of the pagers, the processes that cache mapped memory. It is included even if
    /// nothing is wrong.
    pub pagers: PagerSummary,
    /// Age of the newest snapshot in milliseconds, considering only the snapshot processes that
    /// replied.
    pub snapshot_age_ms: Option<u64>,
    /// The state of the snapshot backup, which is included even if nothing is wrong. `None` if no
    /// snapshot process reports a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSummary>,
    /// Set if an earlier cluster with the same name has saved memory, and this cluster has neither
    /// saved any nor restored that. It doesn't count as a problem, because a fresh start can be
    /// intended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
    /// The automatic restore from a snapshot, if there was one in the last 24 hours. It doesn't
    /// count as a problem, because the cluster is working again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// A warning that the cluster has only two zones (failure domains), so that one of them holds a
    /// majority of the replicas or voters. It doesn't count as a problem, because no placement of
    /// the servers in two zones could avoid it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone_warning: Option<String>,
}

/// A problem in the cluster, with the process that it concerns and a suggested remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ClusterProblem {
    /// ID of the server or snapshot process that the problem concerns. If several report the same
    /// problem, this is the first of them.
    pub server: u32,
    /// A machine-readable name for the problem. It is either the name of a [`ProblemKind`]
    /// that a server reported, or a kind that the monitor detects itself, such as `unreachable`.
    pub kind: &'static str,
    /// A description of the problem for the operator.
    pub text: String,
    /// What the operator should do next: a command to run, or an event to wait for.
    pub remedy: String,
    /// The value from which `remedy` is made, and the text that precedes it there.
    #[serde(skip)]
    source: Remedy,
    #[serde(skip)]
    preface: &'static str,
    /// Set if the problem is that a process didn't return its status. We choose the remedy for that
    /// later, because it depends on how the cluster is installed.
    #[serde(skip)]
    missing_status: Option<MissingStatus>,
}

/// Why we couldn't get a process's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MissingStatus {
    /// Our own credentials couldn't be loaded, or the process rejected them.
    Credentials,
    /// The process didn't reply.
    NoReply(ClusterProcess, Cause),
}

impl ClusterHealth {
    /// Computes the cluster's health from the statuses of all its processes.
    ///
    /// `is_scheduled` says whether mcomp.cfg configures scheduled snapshots or a backup. Only then
    /// is an unreachable snapshot process a problem.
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
            predecessor: None,
            zone_warning: zone_warning.map(|warning| format!("{warning}: {}", warning.remedy)),
        }
    }

    /// Rewrites the commands in the remedies so that they can be run as printed on this
    /// installation, for example by adding `--config` or `sudo`.
    pub fn adapt_remedies(&mut self, installation: &Installation) {
        for problem in &mut self.problems {
            let advice = match problem.missing_status {
                Some(MissingStatus::Credentials) => {
                    installation.advice(&Remedy::CheckCredentials, problem.server)
                }
                Some(MissingStatus::NoReply(process, cause)) => {
                    installation.remedy_for_unresponsive(process, cause)
                }
                None => installation.advice(&problem.source, problem.server),
            };
            problem.remedy = format!("{}{advice}", problem.preface);
        }
    }

    /// Returns a line of text that gives the age of the newest snapshot.
    pub fn snapshot_line(&self) -> String {
        match self.snapshot_age_ms {
            Some(age_ms) => format!(
                "the newest snapshot is {} old",
                rounded(Duration::from_millis(age_ms))
            ),
            None => "the age of the newest snapshot is unknown, or there is none".to_owned(),
        }
    }

    /// Whether the backup contains a verified copy of a snapshot, and no snapshot process reports a
    /// backup failure.
    pub fn has_working_backup(&self) -> bool {
        let has_copy = self
            .backup
            .as_ref()
            .is_some_and(|backup| backup.verified_us.is_some());
        has_copy && self.problems.iter().all(|problem| problem.kind != BACKUP)
    }

    /// If memory is lost or being restored, adds a problem for each thing that is blocking the
    /// automatic restore from a snapshot. If nothing blocks it, we advise waiting for it.
    pub(crate) fn add_blockers(
        &mut self,
        config: &Config,
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
    ) {
        if self.has(ProblemKind::MemoryLost) || self.has(ProblemKind::Restoring) {
            let blockers = blockers(config, snapshotters);
            let is_waiting = blockers.iter().any(|(_, blocker)| blocker.is_waiting);
            let is_automatic = config.snapshot().restore_on_loss && blockers.is_empty();
            for lost in self
                .problems
                .iter_mut()
                .filter(|problem| problem.kind == ProblemKind::MemoryLost.word())
            {
                if is_waiting {
                    // The automatic restore is waiting for a reply, so the usual remedies for lost
                    // memory are bad advice. A manual restore would fail for the same reason, and
                    // accepting the loss would cancel the automatic restore.
                    lost.source = Remedy::Plain(format!("see {RESTORE_WAITS}"));
                } else if is_automatic {
                    lost.preface = "wait: once all servers run, the cluster restores the newest \
                                    snapshot by itself. If it does not, ";
                }
                lost.remedy = format!("{}{}", lost.preface, lost.source);
            }
            let problem = |(server, RestoreBlocker { text, remedy, .. })| {
                ClusterProblem::new(server, RESTORE_WAITS, text, remedy)
            };
            self.problems.extend(blockers.into_iter().map(problem));
        }
    }

    /// Adds a problem for each process whose settings differ from the expected ones. Those come
    /// from `operator`, the operator's master copy of mcomp.cfg, or else from what most processes
    /// use.
    pub(crate) fn compare_settings(
        &mut self,
        operator: Option<&Config>,
        servers: &[ProcessStatus<ServerStatus>],
        snapshotters: &[ProcessStatus<SnapshotterStatus>],
    ) {
        for (id, text) in settings::differences(operator, servers, snapshotters) {
            let remedy = Remedy::plain(
                "install the current mcomp.cfg on its machine (\"mcomp bundle\", then \"mcomp \
                 join\" there), and reload the process; a new snapshot.master needs a restart",
            );
            self.problems
                .push(ClusterProblem::new(id, SETTINGS_DIFFER, text, remedy));
            self.health = self.health.max(Level::Degraded);
        }
    }

    /// Whether any server has a problem of this kind.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.problems
            .iter()
            .any(|problem| problem.kind == kind.word())
    }

    /// Formats each problem as one line of text, including its remedy.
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
        ClusterProblem::new(server, kind.word(), text, remedy)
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
            source: remedy,
            preface: "",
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

    /// Whether the problem is that a process didn't return its status.
    pub fn is_unresponsive(&self) -> bool {
        self.missing_status.is_some()
    }
}

/// Collects the problems of the snapshot processes: one is unreachable, its last snapshot failed or
/// contains poisoned blocks, or more than one claims to be the master.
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
                // Other snapshot processes only create snapshots while the master is unreachable.
                // Once the master is back, their last results are out of date, so we ignore them.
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
            Remedy::plain("restart them with the same mcomp.cfg"),
        ));
    }
    problems
}

fn backup_problem((server, text): (u32, String)) -> ClusterProblem {
    ClusterProblem::new(server, BACKUP, text, Remedy::AwaitCopies)
}

fn poisoned_snapshot(server: u32, blocks: u64) -> ClusterProblem {
    let blocks = count(blocks as usize, "poisoned block");
    let text = format!("the newest snapshot has {blocks}, torn or lost at the cut");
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
    let remedy = Remedy::plain(
        "make that file readable for the snapshot process, or move it to another folder",
    );
    Some(ClusterProblem::new(
        status.id,
        UNREADABLE_SNAPSHOT,
        text,
        remedy,
    ))
}

/// Reports a problem if every snapshot process that replied considers a scheduled snapshot overdue.
/// We report nothing if the master didn't reply, because it probably has the newest snapshot.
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

/// Removes duplicate problems, and problems that are only consequences of others:
///
/// - that a server misses a peer, if we already report an unreachable server;
/// - that a peer lacks memory or metadata, if a server already reports this about itself;
/// - that a new snapshot is needed, while memory is lost or being restored and none can be taken.
fn remove_secondary_problems(problems: &mut Vec<ClusterProblem>) {
    let has = |kind: &str| problems.iter().any(|problem| problem.kind == kind);
    let has_unreachable_server = has(UNREACHABLE);
    let has_incomplete_server = ProblemKind::ALL
        .iter()
        .any(|kind| kind.affects_own_data() && has(kind.word()));
    let is_closed = has(ProblemKind::MemoryLost.word()) || has(ProblemKind::Restoring.word());
    let mut seen: Vec<(&str, String)> = Vec::new();
    problems.retain(|problem| {
        let is_consequence = (has_unreachable_server
            && problem.kind == ProblemKind::PeerGone.word())
            || (has_incomplete_server && problem.kind == ProblemKind::PeerIncomplete.word())
            || (is_closed && problem.source == Remedy::CreateSnapshot);
        let is_new = !seen
            .iter()
            .any(|(kind, text)| *kind == problem.kind && *text == problem.text);
        seen.push((problem.kind, problem.text.clone()));
        !is_consequence && is_new
    });
}

/// The replicas of one server's share of the address space.
pub(crate) struct Replicas {
    /// The servers that should each store a replica.
    pub(crate) servers: Vec<u32>,
    /// The subset of `servers` that are reachable and have a complete replica.
    pub(crate) complete: Vec<u32>,
}

impl Replicas {
    /// Works out which servers replicate the address range of server `home`, and which of them
    /// currently have a complete replica.
    pub(crate) fn of(replicas: u32, all: &[ProcessStatus<ServerStatus>], home: u32) -> Replicas {
        let placement = ReplicaPlacement::new(
            ClusterSize {
                n: all.len() as u32,
                step: 0,
            },
            replicas,
        );
        let server = |replica| placement.map_or(home, |placement| placement.server(home, replica));
        let servers: Vec<u32> = (0..replicas).map(server).collect();
        let is_whole = |server: &u32| {
            all[*server as usize]
                .status
                .as_ref()
                .is_ok_and(has_complete_memory)
        };
        let complete = servers.iter().copied().filter(is_whole).collect();
        Replicas { servers, complete }
    }

    /// Whether a majority of the replicas is complete, which is required to access the memory.
    pub(crate) fn has_quorum(&self) -> bool {
        self.complete.len() > self.servers.len() / 2
    }
}

/// Whether a server's memory is complete and in service, so that it counts toward the quorum for
/// its blocks.
pub(crate) fn has_complete_memory(status: &ServerStatus) -> bool {
    use ProblemKind::{Joining, MemoryLost, Rebuilding, Restoring, Stopping};
    has_none_of(
        status,
        &[Stopping, Restoring, MemoryLost, Joining, Rebuilding],
    )
}

/// Whether a server's Raft node is healthy and up to date, so that it can count toward the metadata
/// quorum. This doesn't check that the server is a voter.
pub(crate) fn can_vote(status: &ServerStatus) -> bool {
    use ProblemKind::{LogBehind, LogFailed, NoLeader, Stopping};
    has_none_of(status, &[Stopping, LogFailed, LogBehind, NoLeader])
}

fn has_none_of(status: &ServerStatus, kinds: &[ProblemKind]) -> bool {
    !status
        .problems
        .iter()
        .any(|problem| kinds.contains(&problem.kind))
}

/// Returns a message for each part of the cluster (a server's memory, or the metadata) that lacks a
/// quorum. The servers in `stopped` are treated as down, so an empty result means that they can be
/// stopped safely.
///
/// If we don't know which servers are Raft voters, we assume that all are.
pub fn unavailable(
    topology: &Topology,
    servers: &[ProcessStatus<ServerStatus>],
    stopped: &[u32],
) -> Vec<String> {
    let stays_up = |server: &u32| !stopped.contains(server);
    let n = servers.len() as u32;
    let replicas = topology.replicas;
    let mut reasons = Vec::new();
    for home in 0..n {
        let mut copies = Replicas::of(replicas, servers, home);
        copies.complete.retain(stays_up);
        if !copies.has_quorum() {
            let complete = copies.complete.len();
            reasons.push(match replicas {
                1 => format!("the memory of server {home} has no other copy"),
                _ => format!(
                    "the memory of server {home} has {complete} of {replicas} copies, which is \
                     not a majority"
                ),
            });
        }
    }
    let voters = topology.voters.clone().unwrap_or_else(|| (0..n).collect());
    let is_healthy_voter = |server: &u32| {
        servers
            .get(*server as usize)
            .is_some_and(|one| one.status.as_ref().is_ok_and(can_vote))
    };
    let healthy = voters
        .iter()
        .copied()
        .filter(stays_up)
        .filter(is_healthy_voter)
        .count();
    if healthy <= voters.len() / 2 {
        reasons.push(format!(
            "the metadata have {healthy} of {} voters, which is not a majority",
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
                remedy: Remedy::plain("wait"),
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
