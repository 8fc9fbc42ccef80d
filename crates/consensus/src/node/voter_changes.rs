//! Changes of the Raft members, so that they follow the records in the metadata.
//!
//! Example: server 2 of three restarts with the new disk D. The leader connects to it, and records
//! D in the metadata. It then removes the old disk, adds D as a learner, and promotes it. With "add
//! first", the loss of D would leave two dead voters of four. A living voter is replaced in the
//! other order, because the two that remain could not afford a loss.
//!
//! The leader makes one change at a time, after it has committed an entry of its term.
//! [`next_change`] has the rules.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_meta::mutant;
use mcomp_wire::members::{MemberState, voters_for};
use mcomp_wire::meta::{Command, CommandRequest, MembersReport};

use super::{Node, QUIET_TICKS};
use crate::voters::{RaftPeer, VoterChange, VoterRole};

/// A member is unfit after so many ticks without a message.
const UNRESPONSIVE_TICKS: u64 = 300;
/// Ticks after which the leader proposes again to record a disk.
const ADMIT_TICKS: u64 = 3;

/// The last messages of a member to the leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberReport {
    /// Tick of the last one.
    pub(super) heard_at: u64,
    /// The latest change of the voters that the member has stored.
    pub(super) stored_change: u64,
}

/// A member as the leader sees it.
#[derive(Clone, Copy, Debug)]
struct MemberView<'a> {
    peer: RaftPeer,
    is_voter: bool,
    is_leader: bool,
    /// `None` if no record has its disk.
    member_state: Option<MemberState>,
    /// Whether it is a server that is not about to leave.
    stays: bool,
    zone: &'a str,
    /// Ticks since its last message.
    idle_ticks: u64,
    /// Last entry that it has confirmed in this term.
    matched: u64,
    stored_change: u64,
}

impl MemberView<'_> {
    /// Whether it can take a vote or the leadership now.
    fn is_available(&self) -> bool {
        self.stays && self.idle_ticks < QUIET_TICKS && self.matched > 0
    }

    /// Whether its disk must be removed first. A leaving process that does not respond is as good
    /// as lost.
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
    /// Whether every server has stored a set of voters that is complete, and has no lost or leaving
    /// disk.
    pub fn is_ready(&self) -> bool {
        self.has_log() && self.leader().is_some() && self.ready_change == self.voters().changed_at
    }

    /// Whether this process was replaced, and may end. `list` and `is_ready` are those of another
    /// server.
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

    /// As the leader, decides whether the cluster is ready, and proposes the next change.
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
        // A server with an older set of voters may need the vote of a leaving process until then.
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

    /// Keeps one report for each member. A new leader knows what all have stored if the cluster was
    /// ready.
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

    /// Commands that record the disks which were found in place of the recorded ones.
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

    /// A recorded disk that is not a member.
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

    /// Whether the voters are complete and stay, and all servers have stored them.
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

    /// Tells the members at once when the cluster becomes ready, or is no longer.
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

/// The first rule that applies:
/// 1. A lost disk is removed. A silent leaving voter may return, so it stays until a learner can
///    take its vote.
/// 2. An unknown disk is added as a learner.
/// 3. With too many voters, the least fit one becomes a learner.
/// 4. With too few fit voters, a learner from the zone with the fewest ones is promoted.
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
    let fit = healthy()
        .filter(|member| in_zone(member) < in_zone(best) + 2)
        .count();
    (fit < wanted).then(|| best.becomes(VoterRole::Voter))
}

/// The voters with which a log begins: the founder, and then servers from the zones with the fewest
/// voters.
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
