//! Bootstrapping a new Raft log, at the cluster's first start or in a recovery.
//!
//! One server writes the log's first snapshot, which lists the members by disk ID, and starts an
//! election. The others vote although their logs are empty, and then receive the snapshot from the
//! new leader.
//!
//! - At the first start, server 0 bootstraps once *all* servers in mcomp.cfg have reported that
//!   they never had a log. A majority would not be enough: server 0 might have lost its disk after
//!   bootstrapping once, and a remaining server might hold that log.
//! - In a recovery (`mcomp member recover`), all servers abandon their logs. The server with the
//!   most up-to-date log then replays all its entries, committed or not, and bootstraps the next
//!   log from the result.

use mcomp_meta::{CorruptState, MetadataState, RECOVERY_GAP, mutant};
use mcomp_wire::members::{ListPosition, ServerLocation};
use mcomp_wire::recover::{LogEnd, LogReport, MemoryReport};
use mcomp_wire::{Malformed, control};
use raft::eraftpb::EntryType;

use super::voter_changes::first_voters;
use super::{Node, QUIET_TICKS, decode_snapshot, draw_disk_id, engine};
use crate::log::RaftLog;
use crate::message::{DecodeError, LogState, RaftMessage, kind};
use crate::persist::{Disk, HardState, RaftSnapshot};
use crate::voters::{RaftPeer, VoterChange, VoterRole, Voters};

/// Why this server cannot bootstrap a new log in a recovery.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// This server has not left its log, or the reports do not include its current disk ID.
    #[error("this server takes part in another recovery, or in none")]
    NotParticipating,
    /// Another server's log is more up to date, so that server must bootstrap.
    #[error("another server has a better log")]
    BetterLog,
    /// Neither the old log, the reports nor mcomp.cfg have the address of this server ID.
    #[error("the mcomp.cfg of this server must list server {0}")]
    UnlistedServer(u32),
    /// The snapshot of the old log is corrupt.
    #[error(transparent)]
    CorruptSnapshot(#[from] CorruptState),
    /// An entry of the old log cannot be decoded.
    #[error(transparent)]
    CorruptEntry(#[from] Malformed),
    /// The first snapshot of the new log fails the checks for incoming snapshots.
    #[error(transparent)]
    InvalidSnapshot(#[from] DecodeError),
    /// The Raft engine rejected the first snapshot of the new log.
    #[error(transparent)]
    Engine(#[from] raft::Error),
}

impl Node {
    /// Returns whether this server has a Raft log, has lost one, or never had one.
    pub fn log_state(&self) -> LogState {
        if self.raw.raft.raft_log.last_index() > 0 {
            LogState::Present
        } else if self.is_lost || self.disk.min_log_number > 0 {
            LogState::Lost
        } else {
            LogState::New
        }
    }

    /// Returns the log state of each server in mcomp.cfg, including this one, in order of ID. An
    /// item is `None` if that server has not reported yet.
    pub fn listed_logs(&self) -> impl Iterator<Item = Option<LogState>> + Clone {
        let of_peer = |server| self.peer_logs.get(&server).map(|(_, state)| *state);
        (0..self.config.space.n()).map(move |id| {
            if id == self.config.id {
                Some(self.log_state())
            } else {
                of_peer(id)
            }
        })
    }

    /// Whether the cluster once had a Raft log, but no server has it any more.
    pub fn is_log_lost_everywhere(&self) -> bool {
        !self.has_log()
            && self.leader().is_none()
            && self
                .listed_logs()
                .all(|log| log.is_some_and(|log| log != LogState::Present))
            && self.listed_logs().any(|log| log == Some(LogState::Lost))
    }

    /// Whether no leader can be elected until an operator runs `mcomp member recover`.
    pub fn needs_recovery(&self) -> bool {
        if self.is_log_lost_everywhere() {
            return true;
        }
        let is_leaderless =
            self.leader().is_none() && self.ticks - self.leader_heard_at >= QUIET_TICKS;
        if !is_leaderless {
            return false;
        }
        let awaits_newer_log = self.disk.min_log_number > self.log_number();
        let has_lost_majority =
            self.has_log() && 2 * self.lost_voters().count() >= self.voters().voters.len();
        awaits_newer_log || has_lost_majority
    }

    /// Returns the voters whose logs are gone: the metadata no longer lists their disk ID, or the
    /// process at their address reports a different one.
    fn lost_voters(&self) -> impl Iterator<Item = RaftPeer> {
        self.voters().voters.iter().copied().filter(|voter| {
            let Some((_, record)) = self.state.members().process(voter.server, voter.disk) else {
                return true;
            };
            self.disk_at(voter.server, &record.location.address)
                .is_some_and(|disk| disk != voter.disk)
        })
    }

    /// Abandons the current log for good. This server takes a new disk ID, so it is a new Raft
    /// member, and from now on it joins only logs numbered `min_log_number` or higher.
    ///
    /// We keep the old entries until a new log replaces them, because a recovery might need them.
    /// Changes that have not been persisted are lost, as in a crash.
    pub fn leave_log(&mut self, min_log_number: u64) {
        let keeps_entries = self.has_log();
        mutant!(RecoverDeletesLogsFirst, keeps_entries = false);
        if keeps_entries {
            self.left = Some(self.raw.store().clone());
        }
        let id = draw_disk_id(&mut self.random);
        let has_left = self.has_log() || self.disk.has_left;
        self.disk = Disk {
            id,
            min_log_number: min_log_number.max(self.disk.min_log_number),
            has_left,
        };
        let hard_state = HardState {
            term: self.raw.raft.term,
            ..HardState::default()
        };
        self.to_persist.disk = Some(self.disk);
        self.unsaved_hard_state = Some(hard_state);
        self.raw =
            engine(self.peer(), RaftLog::empty(hard_state), 0).expect("an empty log is valid");
        self.stored_change = 0;
        self.ready_change = 0;
        self.leader_heard_at = self.ticks;
        self.outbox.clear();
        self.reads.clear();
        self.clock.stop_leading();
    }

    /// Reports that a peer follows the log with this number. If that is newer than ours, a recovery
    /// happened without us, and we abandon our log.
    pub fn hear_of_log(&mut self, log_number: u64) {
        if self.has_log() && log_number > self.log_number() {
            self.leave_log(log_number);
        }
    }

    /// Describes this server's log for `mcomp member recover`. `memory` describes its shared
    /// memory, and is passed through.
    pub fn log_report(&self, memory: MemoryReport) -> LogReport {
        let log = self.left.as_ref().unwrap_or(self.raw.store());
        let index = log.last();
        let term = log.term_of(log.last()).unwrap_or(0);
        LogReport {
            server: self.config.id,
            location: self.location().clone(),
            disk: self.disk.id,
            former_disk: self.disk.id,
            has_leader: self.leader().is_some(),
            end: LogEnd {
                log_number: if index > 0 { self.log_number() } else { 0 },
                term,
                index,
            },
            term: self.raw.raft.term,
            min_log_number: self.disk.min_log_number,
            versions: None,
            memory,
        }
    }

    /// Bootstraps the next log from the one that this server has abandoned. `reports` must come
    /// from all participating servers, after they have abandoned their logs too. `unix_ms` is the
    /// current Unix time.
    ///
    /// # Errors
    /// Fails without changing anything if this server cannot bootstrap.
    pub fn recover(&mut self, unix_ms: u64, reports: &[LogReport]) -> Result<(), RecoverError> {
        let own = self.log_report(MemoryReport::default());
        let has_left =
            self.log_state() == LogState::Lost && own.min_log_number > own.end.log_number;
        let is_reported = reports
            .iter()
            .any(|report| report.server == own.server && report.disk == own.disk);
        if !has_left || !is_reported {
            return Err(RecoverError::NotParticipating);
        }
        let has_best_log = reports.iter().all(|report| report.end <= own.end);
        mutant!(RecoverFromAnyLog, has_best_log = true);
        if !has_best_log {
            return Err(RecoverError::BetterLog);
        }
        let highest = |number: fn(&LogReport) -> u64| reports.iter().map(number).max().unwrap_or(0);
        let state = self.state_of_left_log()?.recovered(unix_ms, reports);
        let index =
            highest(|report| report.end.index.max(report.memory.applied)).max(state.index());
        let position = ListPosition {
            log_number: own.min_log_number,
            index: index.saturating_add(RECOVERY_GAP),
        };
        let term = highest(|report| report.term.max(report.end.term))
            .max(own.term)
            .saturating_add(1);
        self.bootstrap(state, position, term, unix_ms, reports)
    }

    /// Replays all entries of the abandoned log, committed or not, and returns the resulting state.
    /// Returns an empty state if there is no such log.
    fn state_of_left_log(&self) -> Result<MetadataState, RecoverError> {
        if let Some(log) = &self.left
            && let Some(snapshot) = log.last_snapshot()
        {
            let mut state = decode_snapshot(snapshot, self.config.space)?;
            for entry in log.entries_after(snapshot.index) {
                if entry.entry_type == EntryType::EntryNormal && !entry.data.is_empty() {
                    state.apply(entry.index, control::decode(&entry.data)?);
                }
            }
            return Ok(state);
        }
        Ok(MetadataState::new(self.config.space))
    }

    /// Bootstraps the cluster's first log, if this is server 0 and all servers have reported that
    /// they are new.
    pub(super) fn bootstrap_new_cluster(&mut self) {
        mutant!(OneOfTwoGoesOn, {
            if self.needs_recovery() && self.voters().voters.len() == 2 {
                let lost = self.lost_voters().next();
                if let Some(peer) = lost {
                    let role = VoterRole::Removed;
                    self.change_voters(VoterChange { peer, role });
                }
            }
        });
        if self.config.id != 0 || self.log_state() != LogState::New {
            return;
        }
        let report = |(server, location): (u32, &ServerLocation)| {
            let disk = self.disk_at(server, &location.address)?;
            let is_new = server == 0
                || self.peer_logs.get(&server) == Some(&(RaftPeer { server, disk }, LogState::New));
            is_new.then(|| LogReport {
                server,
                location: location.clone(),
                disk,
                ..LogReport::default()
            })
        };
        let reports: Vec<LogReport> = (0..).zip(&self.config.listed).filter_map(report).collect();
        let listed = self.config.listed.len();
        let is_new_cluster = reports.len() == listed;
        mutant!(MajorityIsNew, is_new_cluster = 2 * reports.len() > listed);
        if is_new_cluster {
            let state = MetadataState::new(self.config.space);
            let position = ListPosition {
                log_number: 1,
                index: 1,
            };
            let term = self.raw.raft.term + 1;
            self.bootstrap(state, position, term, self.config.unix_ms, &reports)
                .expect("mcomp.cfg has valid addresses");
        }
    }

    /// Builds the first snapshot of a new log, and feeds it to the engine as if a leader had sent
    /// it. We start an election as soon as the snapshot is persisted.
    fn bootstrap(
        &mut self,
        mut state: MetadataState,
        position: ListPosition,
        term: u64,
        unix_ms: u64,
        reports: &[LogReport],
    ) -> Result<(), RecoverError> {
        let stamp = self.stamp(unix_ms);
        state
            .bootstrap(position, stamp, &self.config.listed, reports)
            .map_err(RecoverError::UnlistedServer)?;
        let voters = first_voters(state.members(), self.peer());
        let all = reports.iter().map(|report| RaftPeer {
            server: report.server,
            disk: report.disk,
        });
        let learners = all.filter(|peer| !voters.contains(peer)).collect();
        let voters = Voters {
            voters,
            learners,
            changed_at: position.index,
        };
        let snapshot = Some(RaftSnapshot {
            index: position.index,
            term,
            voters,
            data: state.encode(),
        });
        let message = RaftMessage {
            kind: kind::SNAPSHOT,
            term,
            snapshot,
            ..RaftMessage::default()
        };
        self.check_snapshot(&message)?;
        self.must_campaign = true;
        self.raw.step(message.into_raft())?;
        Ok(())
    }
}
