//! Determines this server's health, as a list of problems.
//!
//! That list is the single source for `/readyz`, `/metrics`, the status reply and the message that
//! announces readiness at startup, and thus also for the `status`, `health` and `doctor` commands.
//! Servers tell each other about their health, so the list also reports other servers that are
//! unreachable or incomplete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mcomp_config::format_size;
use mcomp_consensus::PeerState;
use mcomp_pager::NotRevoked;
use mcomp_shm::{MemoryState, MoveStage, ReplicaState, ShmError};
use mcomp_wire::control::{ServerState, ServerStatus};
use mcomp_wire::meta::Query;
use mcomp_wire::{Problem, ProblemKind, Remedy, is_ready};

use crate::context::ServerContext;
use crate::metadata::LogStatus;
use crate::monitoring::pager_health::PagerHealth;
use crate::peers::backoff::interval_factor;
use crate::reservations::Reservations;

/// The remedy if we can't connect to a server because our secrets differ.
const SHARE_SECRET: &str = "give all servers the same secret, and reload them; see \"Other \
                            secret\" in docs/operate/runbook.md";

/// How often a server that isn't ready re-checks its health. This also limits how often a server
/// announces health changes to the others.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a healthy server checks for changes that trigger no event, such as another server
/// becoming unresponsive.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// We warn that the cluster is nearly full once this percentage of its memory is allocated.
const NEARLY_FULL_PERCENT: u128 = 90;

impl ServerContext {
    /// Returns this server's problems, the most severe first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems_with(&self.pager_health())
    }

    fn problems_with(&self, pager_health: &PagerHealth) -> Vec<Problem> {
        let mut problems = self.own_problems();
        problems.extend(self.problems_of_peers());
        problems.extend(pager_health.problems());
        problems.extend(self.snapshot_problem());
        problems.extend(self.unresponsive_program());
        problems.extend(self.rejected_reload());
        problems.extend(self.segment_file_problem());
        problems.extend(self.shortage());
        problems.extend(self.final_pause.problem());
        problems.sort_by_key(|problem| problem.kind);
        problems
    }

    /// Returns the problems that prevent this server itself from serving its memory or taking part
    /// in the metadata log.
    fn own_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let mut add = |kind, text: &str, remedy| problems.push(Problem::new(kind, text, remedy));
        if self.is_stopping() {
            add(
                ProblemKind::Stopping,
                "this server is stopping",
                Remedy::plain("wait until it has exited, and start it again"),
            );
        }
        if self.is_removed {
            let remedy = Remedy::plain("wait: it exits by itself when the other servers are ready");
            add(ProblemKind::Stopping, "this server was removed", remedy);
            return problems;
        }
        if self.restores.is_interrupted() {
            add(
                ProblemKind::Restoring,
                "a restore was interrupted: the memory is incomplete",
                Remedy::RepeatRestore,
            );
        } else if self.segment.is_restoring() {
            add(
                ProblemKind::Restoring,
                "a restore is running",
                Remedy::plain("wait until it has finished"),
            );
        }
        if let Some((text, remedy)) = self.closed_by_move() {
            add(ProblemKind::Joining, text, Remedy::plain(remedy));
        } else if let Some(address) = self.moves.move_status().replaced_by {
            let remedy = Remedy::plain("stop this process, and correct the address in mcomp.cfg");
            add(
                ProblemKind::Joining,
                &format!("server {} has moved to {address}", self.id),
                remedy,
            );
        } else if self.replicas.is_none() {
            match self.memory_state() {
                MemoryState::Accepted => {}
                MemoryState::New => add(
                    ProblemKind::Joining,
                    "the memory is empty, and the other servers must confirm that nothing was lost",
                    Remedy::plain("wait, and start the other servers"),
                ),
                MemoryState::Lost => {
                    let text = format!(
                        "the memory was lost, as after a restart of the machine of server {}",
                        self.id
                    );
                    add(
                        ProblemKind::MemoryLost,
                        &text,
                        Remedy::RestoreOrAcceptLoss(self.id),
                    );
                }
            }
        }
        if let Some(replicas) = &self.replicas {
            if self.has_lost_replicas() {
                let text =
                    "most replicas of some memory are lost, as after a restart of their machines";
                add(ProblemKind::MemoryLost, text, Remedy::Restore);
            } else if !replicas.is_member() {
                let remedy =
                    Remedy::plain("wait, and start the other servers: a majority must accept it");
                add(
                    ProblemKind::Joining,
                    "this server has not joined the replicas yet",
                    remedy,
                );
            } else if let Some(percent) = replicas.rebuilding_percent() {
                let text = format!(
                    "{percent}% of this server's blocks are rebuilt from the other replicas"
                );
                add(
                    ProblemKind::Rebuilding,
                    &text,
                    Remedy::plain("wait for the rest"),
                );
            }
        }
        let driver = &self.metadata.status;
        let log = driver.log();
        if log == LogStatus::Lost {
            let text = "too many servers have lost their metadata, so they cannot elect a leader";
            add(ProblemKind::LogFailed, text, Remedy::RecoverMetadata);
        } else if log == LogStatus::Stuck {
            let remedy = Remedy::plain("see the log of this server, and make room on its disk");
            add(
                ProblemKind::LogFailed,
                "the metadata log of this server cannot be written",
                remedy,
            );
        } else if !driver.has_leader() {
            let mut text = "the metadata has no leader that this server can reach".to_owned();
            let mut remedy = Remedy::plain(
                "start the other servers, because a majority must run, and check the network \
                 between them; if their machines are lost, see \"Lost metadata\" in \
                 docs/operate/runbook.md",
            );
            if let Some(denied) = self.metadata.peers.denied().first() {
                text += &format!(", and server {denied} has another secret");
                remedy = Remedy::plain(SHARE_SECRET);
            }
            add(ProblemKind::NoLeader, &text, remedy);
        }
        let lacks_log = matches!(log, LogStatus::New | LogStatus::Waiting);
        let is_behind_leader = driver.has_leader()
            && (!self.has_caught_up.load(Ordering::Relaxed) || self.is_memory_unrecorded());
        if lacks_log || is_behind_leader {
            let text = "this server does not have all entries of the metadata log yet";
            add(
                ProblemKind::LogBehind,
                text,
                Remedy::plain("wait, and start the other servers"),
            );
        }
        problems
    }

    /// Whether we are already serving the memory of a new cluster, although the metadata log hasn't
    /// recorded our segment yet. If we restarted now, the memory would stay closed until a majority
    /// of the servers is up.
    fn is_memory_unrecorded(&self) -> bool {
        self.replicas.is_none()
            && self.segment.replica_state() == ReplicaState::Unknown
            && !self.segment.is_closed()
    }

    /// Returns a description and a remedy if this process can't serve because its server is being
    /// moved, or has moved.
    fn closed_by_move(&self) -> Option<(&'static str, &'static str)> {
        let wait = "wait until the move ends";
        match self.segment.move_gate().stage {
            MoveStage::Closed | MoveStage::Complete => Some((
                "the memory is closed until the metadata log has decided its move",
                "wait, and start the other servers, because a majority must run",
            )),
            MoveStage::Gone => Some((
                "the memory has moved to another process",
                "wait until this process exits",
            )),
            MoveStage::Incoming => Some((
                "this process has an incomplete copy of the memory of its server",
                wait,
            )),
            MoveStage::Empty if self.moves.log().is_target => {
                Some(("this process is the target of a move", wait))
            }
            MoveStage::Empty | MoveStage::Open => None,
        }
    }

    /// Reports other servers that are unreachable, or whose memory or metadata is incomplete. As
    /// long as there is such a problem, it isn't safe to stop another server.
    fn problems_of_peers(&self) -> Vec<Problem> {
        let states = self.metadata.peers.known_others();
        let has_all = states.len() + 1 == self.servers() as usize;
        let (gone, alive): (Vec<_>, Vec<_>) =
            states.into_iter().partition(|(_, state)| state.is_none());
        let is_incomplete =
            |(_, state): &(u32, Option<PeerState>)| state.is_some_and(|state| !state.is_whole);
        let incomplete: Vec<_> = alive.into_iter().filter(is_incomplete).collect();
        let mut problems = Vec::new();
        if let Some((first, _)) = gone.first() {
            let mut text = format!(
                "no messages arrive from server {first}{}",
                and_others(gone.len())
            );
            let mut remedy = Remedy::plain("check that server, and the network between the two");
            if self.metadata.peers.denied().contains(first) {
                text += &format!(", and server {first} has another secret");
                remedy = Remedy::plain(SHARE_SECRET);
            }
            problems.push(Problem::new(ProblemKind::PeerGone, text, remedy));
        }
        if let Some((first, _)) = incomplete.first() {
            let text = format!(
                "memory or metadata are incomplete at server {first}{}",
                and_others(incomplete.len())
            );
            let remedy = Remedy::plain(
                "wait until that server is ready; its own problems and its log have the reason",
            );
            problems.push(Problem::new(ProblemKind::PeerIncomplete, text, remedy));
        }
        let summary = self.metadata.status.summary();
        if problems.is_empty() && summary.leader.is_some() && !(has_all && summary.is_ready) {
            let text = if has_all {
                "the members of the metadata are changing, and some servers have not stored the \
                 final ones"
            } else {
                "the leader has not reported the health of the other servers yet"
            };
            let remedy = Remedy::plain("wait, and stop no server");
            problems.push(Problem::new(ProblemKind::PeerIncomplete, text, remedy));
        }
        problems
    }

    fn rejected_reload(&self) -> Option<Problem> {
        if !self.has_rejected_reload.load(Ordering::Relaxed) {
            return None;
        }
        let text = format!(
            "server {} has rejected a reload, and its next start would use those files",
            self.id
        );
        let remedy = Remedy::plain(
            "see its log for the reason; put the files from before back, or correct them and \
             reload again",
        );
        Some(Problem::new(ProblemKind::ReloadRejected, text, remedy))
    }

    fn unresponsive_program(&self) -> Option<Problem> {
        let text = match self.pager.as_ref()?.unresponsive_program()? {
            NotRevoked::Plain(pid) => {
                format!("allocations wait for process {pid}, which maps memory without userfaultfd")
            }
            NotRevoked::Unknown => {
                format!(
                    "a program that maps memory has not answered since the start of server {}",
                    self.id
                )
            }
        };
        Some(Problem::new(
            ProblemKind::UnresponsiveProgram,
            text,
            Remedy::ListMappings,
        ))
    }

    /// Reports a problem if the most recent snapshot failed. A server only knows about the attempts
    /// since it started, so checking the age of the snapshots is left to the snapshot processes.
    fn snapshot_problem(&self) -> Option<Problem> {
        let last = self.counters.last_snapshot();
        let text = format!("the last snapshot failed: {}", last.error);
        last.has_failed
            .then(|| Problem::new(ProblemKind::Snapshots, text, Remedy::CreateSnapshot))
    }

    /// Reports a problem if the segment's file in `/dev/shm` has been deleted or replaced, in which
    /// case a new server process wouldn't find the memory.
    pub(crate) fn segment_file_problem(&self) -> Option<Problem> {
        if !self.segment.has_lost_name() {
            return None;
        }
        let path = self.segment.path().display();
        let text = format!("the segment {path} was removed or replaced: a kill loses the memory");
        if self.segment.is_on_demand() {
            return Some(Problem::new(
                ProblemKind::SegmentStranded,
                format!("{text}, and so does a restart"),
                Remedy::plain("keep this server running until the job has saved or ended"),
            ));
        }
        let stranded = |reason: &str, remedy| {
            let effect = if self.saved.has_room_for(&self.segment) {
                "a stop saves it on disk, but the next start may fail"
            } else {
                "so does a stop, because the disk of metadata.dir has no room for it"
            };
            Problem::new(
                ProblemKind::SegmentStranded,
                format!("{text}; {effect}; {reason}"),
                Remedy::plain(remedy),
            )
        };
        Some(match self.segment.check_regain_name(&self.cluster) {
            Ok(()) => {
                let remedy = Remedy::NameSegment(self.launch.supervision(), std::process::id());
                Problem::new(ProblemKind::SegmentUnlinked, text, remedy)
            }
            Err(ShmError::Mapped { .. }) => {
                let text = format!(
                    "{text}; a restart would end the mappings on the machine of this server"
                );
                Problem::new(ProblemKind::SegmentStranded, text, Remedy::ListMappings)
            }
            Err(ShmError::Full {
                needed_bytes, what, ..
            }) => {
                let reason = format!(
                    "a new segment needs {} in {what}",
                    format_size(needed_bytes)
                );
                stranded(&reason, "keep this server running, and make room")
            }
            Err(_) => {
                let reason = "another user or server has taken the name";
                stranded(
                    reason,
                    "keep this server running, and rename the other file",
                )
            }
        })
    }

    fn shortage(&self) -> Option<Problem> {
        let taken = self.metadata.status.summary().counts.taken_bytes;
        let size = self.space.size();
        let percent = u128::from(taken) * 100 / u128::from(size);
        let text = format!(
            "the cluster is nearly full: allocations take {percent}% of {}",
            format_size(size)
        );
        (percent >= NEARLY_FULL_PERCENT)
            .then(|| Problem::new(ProblemKind::NearlyFull, text, Remedy::FreeMemory))
    }

    /// Derives the server's state from the most severe problem that affects it.
    fn state(&self, problems: &[Problem]) -> ServerState {
        let state = problems.iter().find_map(|problem| match problem.kind {
            ProblemKind::Restoring => Some(ServerState::Restoring),
            ProblemKind::MemoryLost => Some(ServerState::MemoryLost),
            ProblemKind::LogFailed => Some(ServerState::ServingWithoutLog),
            ProblemKind::Joining if self.segment.move_gate().stage == MoveStage::Gone => {
                Some(ServerState::Moved)
            }
            ProblemKind::Joining if self.closed_by_move().is_some() => Some(ServerState::Moving),
            ProblemKind::Joining => Some(ServerState::Joining),
            ProblemKind::Rebuilding => {
                let percent = self.replicas.as_ref()?.rebuilding_percent()?;
                Some(ServerState::Rebuilding { percent })
            }
            _ => None,
        });
        state.unwrap_or_else(|| self.final_pause.server_state())
    }

    pub(crate) fn status(&self) -> ServerStatus {
        ServerStatus {
            bytes_used: self.segment.bytes_used(),
            ..self.quick_status()
        }
    }

    /// Returns the status with `bytes_used` left at 0, because computing that requires a scan of
    /// all blocks.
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
            launch: self.launch.clone(),
            cluster_size: self.placement().shape(),
            moving: self.move_progress(),
            versions: self.versions,
            allows_plaintext: self.tls.as_ref().is_some_and(|tls| !tls.encrypts()),
            settings: self.settings.clone(),
            memory: self.reservations.as_deref().map(Reservations::report),
        }
    }

    /// The health thread's main loop, which runs until the server stops. It keeps the other servers
    /// informed about our health. It also logs when one of them disappears or comes back, and when
    /// our segment's file is deleted.
    pub(crate) fn monitor_health(&self) {
        // The servers that we have heard from since we started, and whether each is currently
        // unreachable.
        let mut gone = BTreeMap::new();
        let mut is_loss_logged = false;
        let mut reported = Vec::new();
        let peers = &self.metadata.peers;
        while !self.is_stopping() {
            if !is_loss_logged && let Some(problem) = self.segment_file_problem() {
                tracing::error!("{problem}");
                is_loss_logged = true;
            }
            self.final_pause.end_if_abandoned();
            self.check_metadata_log();
            let is_whole = !self
                .own_problems()
                .iter()
                .any(|problem| problem.kind.affects_own_data());
            let has_memory = self
                .replicas
                .as_ref()
                .is_none_or(|replicas| replicas.has_memory());
            peers.set_own(PeerState {
                is_whole,
                has_memory,
            });
            let report = peers.report();
            if report != reported {
                reported = report;
                self.metadata.report_health();
            }
            for (server, state) in peers.known_others() {
                let is_gone = state.is_none();
                match gone.get(&server) {
                    None if is_gone && !peers.was_heard(server) => continue,
                    None | Some(false) if is_gone => {
                        tracing::warn!(server, "another server is gone: it sends no messages")
                    }
                    Some(true) if !is_gone => tracing::warn!(server, "another server is back"),
                    _ => {}
                }
                gone.insert(server, is_gone);
            }
            self.pause(self.poll_interval());
            if is_whole && !self.is_stopping() {
                peers.wait_for_change(IDLE_INTERVAL);
            }
        }
    }

    fn poll_interval(&self) -> Duration {
        POLL_INTERVAL * interval_factor(self.servers())
    }

    /// Updates `has_caught_up`. Whenever we have gained a Raft leader, we perform one linearizable
    /// query. Its success proves that we have applied all entries that were committed before it.
    fn check_metadata_log(&self) {
        let has_caught_up = &self.has_caught_up;
        if !self.metadata.status.has_leader() {
            has_caught_up.store(false, Ordering::Relaxed);
        } else if !has_caught_up.load(Ordering::Relaxed)
            && self.metadata.query(Query::Members).is_ok()
        {
            has_caught_up.store(true, Ordering::Relaxed);
        }
    }
}

/// Returns the suffix " and N more" for a message that names only the first of `count` servers.
fn and_others(count: usize) -> String {
    if count > 1 {
        format!(" and {} more", count - 1)
    } else {
        String::new()
    }
}

/// A handle for waiting until a server is ready. It keeps the server's segment open, so drop it
/// before starting another server on the same segment.
#[derive(Debug)]
pub struct ReadyWait(pub(crate) Arc<ServerContext>);

impl ReadyWait {
    /// Waits until the server is ready, the server stops, or `deadline` passes. Returns the
    /// server's problems at that point.
    pub fn until(&self, deadline: Option<Instant>) -> Vec<Problem> {
        loop {
            let problems = self.0.problems();
            if is_ready(&problems)
                || self.0.is_stopping()
                || deadline.is_some_and(|deadline| Instant::now() >= deadline)
            {
                return problems;
            }
            self.0.pause(self.0.poll_interval());
        }
    }
}
