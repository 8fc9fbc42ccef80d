//! Keeps Raft's membership in line with the server records in the metadata.
//!
//! For example, server 2 of three loses its log and restarts with the new disk ID D. The leader
//! connects to it and records D in the metadata. It then removes the old disk ID from Raft, adds D
//! as a learner, and promotes D to voter. If it added D first and D was lost too, two of four
//! voters would be dead, leaving no majority. A live voter is replaced in the opposite order,
//! because the two voters left after removing it could not tolerate any failure.
//!
//! The leader makes one change at a time, and only after committing an entry in its own term.
//! [`next_change`] chooses the change.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_meta::mutant;
use mcomp_wire::members::{MemberState, voters_for};
use mcomp_wire::meta::{Command, CommandRequest, MembersReport};

use super::{Node, QUIET_TICKS};
use crate::voters::{RaftPeer, VoterChange, VoterRole};

/// A member that has sent nothing for this many ticks counts as unhealthy, and a healthy learner
/// can take over its vote.
const UNRESPONSIVE_TICKS: u64 = 300;
/// The minimum number of ticks between proposals to record new disk IDs in the metadata.
const ADMIT_TICKS: u64 = 3;

/// What the leader has most recently heard from a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberReport {
    /// The tick at which the member's last message arrived.
    pub(super) heard_at: u64,
    /// The index of the latest change of voters that the member has persisted.
    pub(super) stored_change: u64,
}

/// The facts about a Raft member on which the leader bases membership changes.
#[derive(Clone, Copy, Debug)]
struct MemberView<'a> {
    peer: RaftPeer,
    is_voter: bool,
    is_leader: bool,
    /// The member's role in the metadata, or `None` if no server record has its disk ID.
    member_state: Option<MemberState>,
    /// Whether the member is a current server, rather than the target of a move or a process that
    /// was replaced or removed.
    stays: bool,
    zone: &'a str,
    /// Ticks since the member's last message.
    idle_ticks: u64,
    /// The highest log index that the member has acknowledged in this term.
    matched: u64,
    stored_change: u64,
}

impl MemberView<'_> {
    /// Whether the member is responsive enough to become a voter or the leader right now.
    fn is_available(&self) -> bool {
        self.stays && self.idle_ticks < QUIET_TICKS && self.matched > 0
    }

    /// Whether the member is gone for good, and should be removed before any other change. That
    /// applies if the metadata no longer lists its disk ID, or if it was replaced or removed and
    /// has stopped responding.
    fn is_lost(&self) -> bool {
        let timeout = if self.is_voter {
            QUIET_TICKS
        } else {
            UNRESPONSIVE_TICKS
        };
        match self.member_state {
            None => {
                mutant!(AddBeforeRemove, return !self.is_voter);
                true
            }
            Some(MemberState::Leaving) => {
                mutant!(RemoveHealthyFirst, return true);
                self.idle_ticks >= timeout
            }
            Some(_) => false,
        }
    }

    fn becomes(&self, role: VoterRole) -> VoterChange {
        VoterChange {
            peer: self.peer,
            role,
        }
    }
}

impl Node {
    /// Whether the set of voters is complete, contains only current servers, and has been persisted
    /// by every server. Only then can the cluster safely lose another disk.
    pub fn is_ready(&self) -> bool {
        self.has_log() && self.leader().is_some() && self.ready_change == self.voters().changed_at
    }

    /// Whether this process has been replaced and can exit, because Raft no longer needs its vote.
    /// `list` and `is_ready` must come from another server.
    pub fn may_end(&self, list: &MembersReport, is_ready: bool) -> bool {
        mutant!(LeaveAtOwnRemoval, {
            if self.member_state() == Some(MemberState::Leaving) {
                return !self.voters().voters.contains(&self.peer());
            }
        });
        let mut records = list
            .processes()
            .filter(|(server, ..)| *server == self.config.id)
            .map(|(.., record)| record);
        let is_named = records.any(|record| {
            record.disk == Some(self.disk.id) || record.location.address == self.location().address
        });
        self.has_log() && is_ready && !is_named && list.position >= self.state.members().position
    }

    /// On the leader, re-evaluates [`Node::is_ready`] and proposes the next membership change, if
    /// any.
    pub(super) fn review_members(&mut self) {
        self.needs_review = false;
        if !self.leads() || self.raw.raft.state != raft::StateRole::Leader {
            self.reports.clear();
            return;
        }
        self.renew_reports();
        let admissions = self.admissions();
        let members = self.members();
        let servers = self.state.members().shape.servers();
        let change = next_change(&members, self.unknown_disk(), voters_for(servers));
        let is_settled =
            admissions.is_empty() && change.is_none_or(|change| change.role != VoterRole::Voter);
        let is_ready = self.has_stored_voters(&members, servers) && is_settled;
        // We remove a replaced process only once all servers have persisted the new voters. Until
        // then, a server with the older set might need its vote.
        let leaving = members
            .iter()
            .find(|member| is_ready && member.member_state == Some(MemberState::Leaving));
        let change = change.or(leaving.map(|member| member.becomes(VoterRole::Removed)));
        let successors = members
            .iter()
            .filter(|member| member.is_voter && !member.is_leader && member.is_available());
        let successor = successors
            .max_by_key(|member| member.matched)
            .map(|member| member.peer);
        self.announce_ready(is_ready);
        if !admissions.is_empty() {
            self.admit(admissions);
            return;
        }
        let Some(change) = change else {
            return;
        };
        if self.raw.raft.has_pending_conf() {
            return;
        }
        if change.peer == self.peer() {
            mutant!(LeadsOn, return);
            // A leader does not demote or remove itself. It hands over, and its successor makes the
            // change.
            if let Some(successor) = successor {
                self.raw.transfer_leader(successor.raft_id());
            }
        } else {
            // The engine rejects the proposal during a leadership transfer. The next leader will
            // propose the change again.
            let _ = self.raw.propose_conf_change(Vec::new(), change.to_raft());
        }
    }

    /// Updates `reports` to have exactly one entry per member. A new leader starts from
    /// `ready_change`, the change of voters that its predecessor announced as persisted by
    /// everyone.
    fn renew_reports(&mut self) {
        let stored_change = if self.reports.is_empty() {
            self.ready_change
        } else {
            0
        };
        let first = MemberReport {
            heard_at: self.ticks,
            stored_change,
        };
        let report_of = |peer| (peer, self.reports.get(&peer).copied().unwrap_or(first));
        self.reports = self.voters().all().map(report_of).collect();
        self.reports.insert(
            self.peer(),
            MemberReport {
                heard_at: self.ticks,
                stored_change: self.stored_change,
            },
        );
    }

    fn members(&self) -> Vec<MemberView<'_>> {
        let processes = self.state.members().processes();
        let records: BTreeMap<_, _> = processes
            .map(|(server, member_state, record)| ((server, record.disk), (member_state, record)))
            .collect();
        let member = |peer: RaftPeer| {
            let record = records.get(&(peer.server, Some(peer.disk)));
            let report = self.reports[&peer];
            let member_state = record.map(|(member_state, _)| *member_state);
            MemberView {
                peer,
                is_voter: self.voters().voters.contains(&peer),
                is_leader: peer == self.peer(),
                member_state,
                stays: member_state == Some(MemberState::Present),
                zone: record.map_or("", |(_, record)| &record.location.zone),
                idle_ticks: self.ticks - report.heard_at,
                matched: self
                    .raw
                    .raft
                    .prs()
                    .get(peer.raft_id())
                    .map_or(0, |progress| progress.matched),
                stored_change: report.stored_change,
            }
        };
        self.voters().all().map(member).collect()
    }

    /// Returns an `AdmitDisk` command for each connected process whose disk ID is not yet in the
    /// metadata.
    fn admissions(&self) -> Vec<Command> {
        let members = self.state.members();
        let mut admissions = Vec::new();
        for (server, _, record) in members.processes() {
            let address = &record.location.address;
            if let Some(disk) = self.disk_at(server, address)
                && record.disk != Some(disk)
                && members.process(server, disk).is_none()
            {
                admissions.push(Command::AdmitDisk {
                    server,
                    address: address.clone(),
                    disk,
                });
            }
        }
        admissions
    }

    fn admit(&mut self, admissions: Vec<Command>) {
        if self.ticks >= self.admit_at {
            self.admit_at = self.ticks + ADMIT_TICKS;
            for command in admissions {
                self.propose(Some(CommandRequest::without_session(command)));
            }
        }
    }

    /// Returns a process whose disk ID is recorded in the metadata, but which is not a Raft member
    /// yet.
    fn unknown_disk(&self) -> Option<RaftPeer> {
        let processes = self.state.members().processes();
        let mut peers = processes.filter_map(|(server, _, record)| {
            Some(RaftPeer {
                server,
                disk: record.disk?,
            })
        });
        peers.find(|peer| !self.reports.contains_key(peer))
    }

    /// Whether we have the right number of voters, all of them are current servers, and every
    /// server has persisted this set.
    fn has_stored_voters(&self, members: &[MemberView<'_>], servers: u32) -> bool {
        let voters = || members.iter().filter(|member| member.is_voter);
        let is_complete =
            voters().count() == voters_for(servers) && voters().all(|member| member.stays);
        let staying = || members.iter().filter(|member| member.stays);
        let changed_at = self.voters().changed_at;
        let stored = staying()
            .filter(|member| member.stored_change == changed_at)
            .count();
        mutant!(ReadyAtLeader, return is_complete);
        mutant!(ReadyWithLog, {
            return staying().filter(|member| member.matched > 0).count() == servers as usize;
        });
        is_complete && stored == servers as usize
    }

    /// Updates whether the cluster is ready ([`Node::is_ready`]). If that changed, sends heartbeats
    /// so that the members learn of it immediately.
    fn announce_ready(&mut self, is_ready: bool) {
        let ready_change = if is_ready {
            self.voters().changed_at
        } else {
            0
        };
        if self.ready_change != ready_change {
            self.ready_change = ready_change;
            self.raw.ping();
            for peer in self.voters().learners.clone() {
                self.send_heartbeat(peer);
            }
        }
    }
}

/// Chooses the next membership change, aiming for `wanted` healthy voters spread over the failure
/// zones. The first applicable rule wins:
/// 1. Remove a member that is gone for good. An unresponsive voter that was replaced or removed
///    might still come back, so it stays until a learner is available to take over its vote.
/// 2. Add `unknown`, a process that is not a member yet, as a learner.
/// 3. If there are too many voters, demote the least suitable one to learner.
/// 4. If there are too few suitable voters, promote a learner from the zone with the fewest healthy
///    voters.
fn next_change(
    members: &[MemberView<'_>],
    unknown: Option<RaftPeer>,
    wanted: usize,
) -> Option<VoterChange> {
    let (voters, learners): (Vec<&MemberView<'_>>, Vec<_>) =
        members.iter().partition(|member| member.is_voter);
    let lacks_successor =
        voters.len() == wanted && !learners.iter().any(|member| member.is_available());
    let keeps_vote = |member: &MemberView<'_>| {
        lacks_successor && member.is_voter && member.member_state == Some(MemberState::Leaving)
    };
    if let Some(lost) = members
        .iter()
        .find(|member| member.is_lost() && !keeps_vote(member))
    {
        return Some(lost.becomes(VoterRole::Removed));
    }
    if let Some(peer) = unknown {
        return Some(VoterChange {
            peer,
            role: VoterRole::Learner,
        });
    }
    let healthy = || {
        voters
            .iter()
            .filter(|member| member.stays && member.idle_ticks < UNRESPONSIVE_TICKS)
    };
    let in_zone = |of: &MemberView<'_>| healthy().filter(|member| member.zone == of.zone).count();
    if voters.len() > wanted {
        let unfitness = |member: &&&MemberView<'_>| {
            (
                member.idle_ticks.saturating_sub(QUIET_TICKS),
                !member.stays,
                in_zone(member),
                !member.is_leader,
            )
        };
        return voters
            .iter()
            .max_by_key(unfitness)
            .map(|member| member.becomes(VoterRole::Learner));
    }
    let best = learners
        .into_iter()
        .filter(|member| member.is_available())
        .min_by_key(|member| in_zone(member))?;
    // A healthy voter counts as unsuitable if its zone has at least two voters more than the
    // candidate's zone, because swapping the two would improve the spread.
    let fit = healthy()
        .filter(|member| in_zone(member) < in_zone(best) + 2)
        .count();
    (fit < wanted).then(|| best.becomes(VoterRole::Voter))
}

/// Chooses the voters of a new log. We start with the bootstrapping server, and keep adding a
/// server from the zone with the fewest voters so far.
pub(super) fn first_voters(members: &MembersReport, bootstrapper: RaftPeer) -> BTreeSet<RaftPeer> {
    let present = (0..).zip(&members.servers);
    let zones: BTreeMap<RaftPeer, &str> = present
        .filter_map(|(server, record)| {
            Some((
                RaftPeer {
                    server,
                    disk: record.disk?,
                },
                record.location.zone.as_str(),
            ))
        })
        .collect();
    let mut voters = BTreeSet::from([bootstrapper]);
    for _ in 1..voters_for(members.shape.servers()) {
        let in_zone = |peer: &RaftPeer| {
            voters
                .iter()
                .filter(|voter| zones.get(voter) == zones.get(peer))
                .count()
        };
        let next = zones
            .keys()
            .copied()
            .filter(|peer| !voters.contains(peer))
            .min_by_key(in_zone);
        voters.extend(next);
    }
    voters
}
