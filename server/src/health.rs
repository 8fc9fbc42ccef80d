//! Health of this server: the only list of its problems.
//!
//! `/readyz`, `/metrics`, the status reply and the ready line follow from this list, and so do the commands `status`,
//! `health` and `doctor`. Each server tells the others whether it is whole, so its list also has their problems.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use mcomp_consensus::PeerState;
use mcomp_net::tls::CertificateProblem;
use mcomp_pager::NotRevoked;
use mcomp_shm::MemoryState;
use mcomp_wire::control::ServerStatus;
use mcomp_wire::meta::Query;
use mcomp_wire::{Problem, ProblemKind, is_ready};

use crate::context::ServerContext;
use crate::metadata::LogStatus;
use crate::pager_health::PagerHealth;

/// Interval at which the monitor looks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time before its expiry at which a certificate is reported.
const EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 24 * 3600);

impl ServerContext {
    /// Problems of this server, the most severe first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems_with(&self.pager_health())
    }

    fn problems_with(&self, pager_health: &PagerHealth) -> Vec<Problem> {
        let mut problems = self.own_problems();
        problems.extend(self.problems_of_peers());
        problems.extend(self.certificate_problem());
        problems.extend(pager_health.problems());
        problems.extend(self.snapshot_problem());
        problems.extend(self.silent_program());
        problems.extend(self.rejected_reload());
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    /// Reasons why this server does not have all of its memory and metadata.
    fn own_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |kind, text: &str, cure: &str| problems.push(problem(kind, text, cure));
        if self.is_stopping() {
            add(ProblemKind::Stopping, "this server is stopping", "start it again");
        }
        if self.segment.is_restoring() {
            add(
                ProblemKind::Restoring,
                "a restore is running, or was interrupted: the memory is incomplete",
                "wait for its end, or run `mcomp restore` again",
            );
        }
        if self.replicas.is_none() {
            match self.memory_state() {
                MemoryState::Accepted => {}
                MemoryState::New => add(
                    ProblemKind::Joining,
                    "the memory is empty, and the other servers must confirm that nothing was lost",
                    "wait, and start the other servers",
                ),
                MemoryState::Lost => {
                    let cure = format!(
                        "run `mcomp restore`, or accept the empty memory with `mcomp member accept-loss {}`",
                        self.id
                    );
                    let text = format!("the memory was lost, as after a restart of the machine of server {}", self.id);
                    add(ProblemKind::MemoryLost, &text, &cure);
                }
            }
        }
        if let Some(replicas) = &self.replicas {
            if self.has_lost_replicas() {
                add(ProblemKind::MemoryLost, Problem::LOST_REPLICAS, Problem::RECOVERY_STEPS);
            } else if !replicas.is_member() {
                let cure = "wait, and start the other servers: a majority must accept it";
                add(ProblemKind::Joining, "this server has not joined the replicas yet", cure);
            } else if let Some(percent) = replicas.rebuilding_percent() {
                let text = format!("{percent}% of this server's blocks are rebuilt from the other replicas");
                add(ProblemKind::Rebuilding, &text, "wait for the rest");
            }
        }
        let driver = &self.metadata.status;
        let log = driver.log();
        if log == LogStatus::Lost {
            let text = "all servers have lost their metadata, and the cluster is not new";
            let cure = "put the files of metadata.dir back; or begin without allocations: `mcomp member accept-loss ID` for \
                        each server; or delete the memory with `mcomp purge`";
            add(ProblemKind::LogFailed, text, cure);
        } else if log == LogStatus::Stuck {
            let cure = "see the log of this server, and make room on its disk";
            add(ProblemKind::LogFailed, "the metadata log of this server cannot be written", cure);
        } else if !driver.has_leader() {
            let cure = "start the other servers, because a majority must run, and check the network between them";
            add(ProblemKind::NoLeader, "the metadata have no leader that this server can reach", cure);
        }
        if !matches!(log, LogStatus::Joined | LogStatus::Stuck)
            || driver.has_leader() && !self.has_caught_up.load(Ordering::Relaxed)
        {
            let text = "this server does not have all entries of the metadata log yet";
            add(
                ProblemKind::LogBehind,
                text,
                "wait, and start the other servers; if most have lost their logs, see docs/internals/metadata.md",
            );
        }
        problems
    }

    /// Servers that are gone or not whole. While there is one, no other server may be stopped.
    fn problems_of_peers(&self) -> Vec<Problem> {
        let states = (0..).zip(self.metadata.peers.all()).filter(|(server, _)| *server != self.id);
        let (gone, alive): (Vec<_>, Vec<_>) = states.partition(|(_, state)| state.is_none());
        let is_incomplete = |(_, state): &(u32, Option<PeerState>)| state.is_some_and(|state| !state.is_whole);
        let incomplete: Vec<_> = alive.into_iter().filter(is_incomplete).collect();
        let mut problems = Vec::new();
        if let Some((first, _)) = gone.first() {
            let text = format!("no messages arrive from server {first}{}", and_others(gone.len()));
            let cure = "start it, or check the network between the two";
            problems.push(problem(ProblemKind::PeerGone, text, cure));
        }
        if let Some((first, _)) = incomplete.first() {
            let text = format!("memory or metadata are incomplete at server {first}{}", and_others(incomplete.len()));
            problems.push(problem(ProblemKind::PeerIncomplete, text, "wait, or run `mcomp health` for the reason"));
        }
        problems
    }

    fn certificate_problem(&self) -> Option<Problem> {
        let (tls, address) = self.certificate.as_ref()?;
        let expiry_at = |time| match tls.doubt(Some(address), time) {
            Some(CertificateProblem::Time(why)) => Some(format!("the certificate of this server {why}")),
            _ => None,
        };
        let cure = "issue a new one with `mcomp cert`, and send SIGHUP to this server";
        let now = SystemTime::now();
        expiry_at(now).map(|text| problem(ProblemKind::Certificate, text, cure)).or_else(|| {
            let text = "the certificate of this server expires within 14 days";
            expiry_at(now + EXPIRY_NOTICE).map(|_| problem(ProblemKind::CertificateExpires, text, cure))
        })
    }

    fn rejected_reload(&self) -> Option<Problem> {
        let text = || format!("server {} has rejected a reload, and its next start would use those files", self.id);
        let cure = "see its log for the reason; put the files from before back, or correct them and reload again";
        self.has_rejected_reload.load(Ordering::Relaxed).then(|| problem(ProblemKind::ReloadRejected, text(), cure))
    }

    fn silent_program(&self) -> Option<Problem> {
        let text = match self.pager.as_ref()?.silent_program()? {
            NotRevoked::Plain(pid) => {
                format!("allocations wait for process {pid}, which maps memory without userfaultfd")
            }
            NotRevoked::Unknown => {
                format!("a program that maps memory has not answered since the start of server {}", self.id)
            }
        };
        let cure = format!("continue or end it; `fuser {}` lists the processes", self.segment.path().display());
        Some(problem(ProblemKind::SilentProgram, text, cure))
    }

    fn snapshot_problem(&self) -> Option<Problem> {
        let last = self.counters.last_snapshot();
        let age = last.published.unwrap_or(self.started).elapsed();
        let text = match self.max_snapshot_age {
            _ if last.has_failed => format!("the last snapshot failed: {}", last.error),
            Some(max) if age > max => format!("there was no snapshot for {} minutes", age.as_secs() / 60),
            _ => return None,
        };
        Some(problem(
            ProblemKind::Snapshots,
            text,
            "run `mcomp snapshot create`, and see the log of the snapshot master",
        ))
    }

    /// State as `status` shows it in a word.
    fn state(&self, problems: &[Problem]) -> String {
        let word = problems.iter().find_map(|problem| match problem.kind {
            ProblemKind::Restoring => Some(ServerStatus::RESTORING.to_owned()),
            ProblemKind::MemoryLost => Some(ServerStatus::MEMORY_LOST.to_owned()),
            ProblemKind::LogFailed => Some(ServerStatus::WITHOUT_LOG.to_owned()),
            ProblemKind::Joining => Some(ServerStatus::JOINING.to_owned()),
            ProblemKind::Rebuilding => {
                let percent = self.replicas.as_ref().and_then(|replicas| replicas.rebuilding_percent());
                percent.map(ServerStatus::rebuilding)
            }
            _ => None,
        });
        word.unwrap_or_else(|| ServerStatus::SERVING.to_owned())
    }

    pub(crate) fn status(&self) -> ServerStatus {
        ServerStatus { bytes_used: self.segment.bytes_used(), ..self.quick_status() }
    }

    /// The status without `bytes_used`, which takes a pass over all blocks.
    pub(crate) fn quick_status(&self) -> ServerStatus {
        let mut counters = self.counters.report();
        let pager_health = self.pager_health();
        counters.torn_blocks = pager_health.torn_blocks;
        counters.repaired_blocks = self.segment.repaired_blocks();
        let problems = self.problems_with(&pager_health);
        ServerStatus {
            id: self.id,
            state: self.state(&problems),
            pid: std::process::id(),
            incarnation: self.segment.incarnation(),
            restore_epoch: self.segment.restore_epoch(),
            cut_epoch: self.segment.epoch(),
            uptime_ms: self.started.elapsed().as_millis() as u64,
            k: self.space.k(),
            bytes_used: 0,
            connections: self.connections.count() as u64,
            max_connections: self.connections.max() as u64,
            counters,
            problems,
            pagers: pager_health.pagers,
        }
    }

    /// Main function of the monitor's thread. It keeps the state that the other servers get up to date, and logs when
    /// one of them is gone or back. Returns when the server stops.
    pub(crate) fn monitor_health(&self) {
        // Servers that have sent a message since the start of this one, and whether each is gone now.
        let mut gone = BTreeMap::new();
        while !self.is_stopping() {
            self.check_metadata_log();
            let is_whole = !self.own_problems().iter().any(|problem| problem.kind.is_own());
            let has_memory = self.replicas.as_ref().is_none_or(|replicas| replicas.has_memory());
            self.metadata.peers.heard_from(self.id, Some(PeerState { is_whole, has_memory }));
            for (server, state) in (0u32..).zip(self.metadata.peers.all()) {
                let is_gone = state.is_none();
                match gone.get(&server) {
                    None if is_gone => continue,
                    Some(false) if is_gone => tracing::warn!(server, "another server is gone: it sends no messages"),
                    Some(true) if !is_gone => tracing::warn!(server, "another server is back"),
                    _ => {}
                }
                gone.insert(server, is_gone);
            }
            self.pause(POLL_INTERVAL);
        }
    }

    /// Reads from the leader once after each time without one. The reply shows that this server has all entries that
    /// were committed before.
    fn check_metadata_log(&self) {
        let has_caught_up = &self.has_caught_up;
        if !self.metadata.status.has_leader() {
            has_caught_up.store(false, Ordering::Relaxed);
        } else if !has_caught_up.load(Ordering::Relaxed) && self.metadata.query(Query::Members).is_ok() {
            has_caught_up.store(true, Ordering::Relaxed);
        }
    }
}

/// Continues a sentence about the first of `count` servers.
fn and_others(count: usize) -> String {
    if count > 1 { format!(" and {} more", count - 1) } else { String::new() }
}

fn problem(kind: ProblemKind, text: impl Into<String>, cure: impl Into<String>) -> Problem {
    Problem { kind, text: text.into(), cure: cure.into() }
}

/// Waits for a server to become ready. Drop it before the next server with the same segment starts.
#[derive(Debug)]
pub struct ReadyWait(pub(crate) Arc<ServerContext>);

impl ReadyWait {
    /// Waits until the server is ready or stops, at most until `deadline`. Returns the problems that it has then.
    pub fn until(&self, deadline: Option<Instant>) -> Vec<Problem> {
        loop {
            let problems = self.0.problems();
            if is_ready(&problems)
                || self.0.is_stopping()
                || deadline.is_some_and(|deadline| Instant::now() >= deadline)
            {
                return problems;
            }
            self.0.pause(POLL_INTERVAL);
        }
    }
}
