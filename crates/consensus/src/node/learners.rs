//! The messages of the leader to its learners: one heartbeat a second, and in a large cluster the
//! entries of a tick together.
//!
//! Example: 100 servers commit 50 allocations in a tick. The voters store each entry at once, and
//! so does the home of its new memory. The other learners are *lazy*: they get all 50 in one
//! message, and need one disk write for them.
//!
//! A lazy learner is *due*, and gets all entries at once, in these cases:
//! - An entry gives memory of that server to a new owner, or ends an owner's right to memory of
//!   which it has a replica.
//! - An entry is the first in its tick that changes the members, or has the reply to a command that
//!   the learner has forwarded.
//! - The learner has forwarded a command, asked for a read index, or asked for the entries
//!   ([`Node::hurry`]).
//!
//! No promise of Raft depends on this, because to the engine a lazy learner is only slow: its
//! window of messages is closed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use mcomp_meta::{CommandKey, MemoryEffect, mutant};
use mcomp_wire::ReplicaPlacement;
use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, StateRole};

use super::{HEARTBEAT_TICKS, MAX_IN_FLIGHT, MAX_SMALL_CLUSTER, Node};
use crate::message::PeerMessage;
use crate::voters::RaftPeer;

/// A learner gets a heartbeat after so many ticks, unless the leader waits for it to store a
/// change.
const LEARNER_HEARTBEAT_TICKS: u64 = 10;
/// Ticks after which the leader forgets a forwarded command that neither has a reply nor waits for
/// a lock or a barrier.
const FORWARD_TICKS: u64 = 50;

/// The lazy learners of a leader. It is empty on other servers, and in a small cluster.
#[derive(Debug, Default)]
pub(super) struct LazyLearners {
    /// The commit index that each one was sent last.
    sent_commit: BTreeMap<RaftPeer, u64>,
    /// Server ids of those that are due.
    due: BTreeSet<u32>,
    /// Whether a change of the members has made all of them due in this tick.
    has_member_change: bool,
    /// Servers that wait for the reply to a command, and the tick of its last copy.
    forwarded: HashMap<CommandKey, (BTreeSet<u32>, u64)>,
}

impl Node {
    /// Asks the leader for all committed entries, if this server is a lazy learner. Call this
    /// before a wait for an entry.
    pub fn hurry(&mut self) {
        let is_lazy = self.has_lazy_learners() && !self.voters().voters.contains(&self.peer());
        if is_lazy && let Some(leader) = self.leader() {
            self.outbox.push((leader, PeerMessage::Hurry));
        }
    }

    fn has_lazy_learners(&self) -> bool {
        self.state.members().shape.servers() > MAX_SMALL_CLUSTER
    }

    /// Sends the collected entries, and the heartbeats of this tick.
    pub(super) fn tick_learners(&mut self) {
        self.choose_lazy_learners();
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        for peer in self.voters().learners.clone() {
            let has_stored = self
                .reports
                .get(&peer)
                .is_some_and(|report| report.stored_change == self.voters().changed_at);
            let interval = if has_stored {
                LEARNER_HEARTBEAT_TICKS
            } else {
                HEARTBEAT_TICKS as u64
            };
            // The server id spreads the heartbeats over the interval.
            if (self.ticks + u64::from(peer.server)).is_multiple_of(interval) {
                self.send_heartbeat(peer);
            }
        }
        self.lazy
            .forwarded
            .retain(|key, (_, at)| self.ticks - *at < FORWARD_TICKS || self.state.is_waiting(*key));
        self.lazy.has_member_change = false;
        self.hurry_all();
    }

    /// Closes the windows of the lazy learners, and opens those of members that are no longer lazy.
    pub(super) fn choose_lazy_learners(&mut self) {
        let leads = self.raw.raft.state == StateRole::Leader;
        let wanted = if leads && self.has_lazy_learners() {
            self.voters().learners.clone()
        } else {
            BTreeSet::new()
        };
        let before = std::mem::take(&mut self.lazy.sent_commit);
        for id in before
            .keys()
            .filter(|peer| !wanted.contains(peer))
            .map(|peer| peer.raft_id())
        {
            self.raw.raft.adjust_max_inflight_msgs(id, MAX_IN_FLIGHT);
            if leads && self.raw.raft.prs().get(id).is_some() {
                self.raw.raft.send_append(id);
            }
        }
        if wanted.is_empty() {
            self.lazy = LazyLearners::default();
        }
        for peer in wanted {
            self.raw.raft.adjust_max_inflight_msgs(peer.raft_id(), 0);
            self.lazy
                .sent_commit
                .insert(peer, before.get(&peer).copied().unwrap_or(0));
        }
    }

    /// Sends a heartbeat if this server leads and `peer` is a learner. The heartbeats of the engine
    /// reach only the voters, because it sends them five times a second and for each read index.
    pub(super) fn send_heartbeat(&mut self, peer: RaftPeer) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || !self.voters().learners.contains(&peer) {
            return;
        }
        let Some(progress) = raft.prs().get(peer.raft_id()) else {
            return;
        };
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgHeartbeat);
        message.from = raft.id;
        message.to = peer.raft_id();
        message.term = raft.term;
        message.commit = progress.matched.min(raft.raft_log.committed);
        if progress.matched < raft.raft_log.last_index() {
            // Entries may have been lost. The learner then rejects the next message, even an empty
            // one.
            if let Some(sent_commit) = self.lazy.sent_commit.get_mut(&peer) {
                *sent_commit = 0;
            }
        }
        let addressed = self.addressed(message);
        self.outbox.extend(addressed);
    }

    /// Whether the engine has made this message as a heartbeat for a learner.
    pub(super) fn is_learner_heartbeat(&self, message: &eraftpb::Message) -> bool {
        let is_learner = |peer| self.voters().learners.contains(&peer);
        message.msg_type == MessageType::MsgHeartbeat
            && RaftPeer::of_raft_id(message.to).is_some_and(is_learner)
    }

    /// Whether this is a snapshot for a learner before the leader has committed an entry. A learner
    /// cannot become leader, so it must not have the only copy of a new log after the founder has
    /// lost its disk.
    pub(super) fn is_early_snapshot(&self, message: &eraftpb::Message) -> bool {
        let is_learner = |peer| self.voters().learners.contains(&peer);
        mutant!(LearnerFirst, return false);
        !self.leads()
            && message.msg_type == MessageType::MsgSnapshot
            && RaftPeer::of_raft_id(message.to).is_some_and(is_learner)
    }

    /// Lets the engine send the snapshots again that were dropped as too early.
    pub(super) fn resend_early_snapshots(&mut self) {
        for peer in self.voters().learners.clone() {
            if let Some(progress) = self.raw.raft.prs().get(peer.raft_id())
                && progress.state == ProgressState::Snapshot
            {
                self.unreachable(peer);
                self.send_heartbeat(peer);
            }
        }
    }

    /// Makes the sender of a message due, if it is lazy and waits for entries.
    pub(super) fn note_request(&mut self, from: RaftPeer, message: &PeerMessage) {
        if !self.lazy.sent_commit.contains_key(&from) {
            return;
        }
        match message {
            PeerMessage::Forward(request) => {
                let (servers, at) = self
                    .lazy
                    .forwarded
                    .entry(CommandKey::of(request))
                    .or_default();
                servers.insert(from.server);
                *at = self.ticks;
            }
            PeerMessage::Raft(message) if message.is_read() => {
                // The learner has applied the last entry late, so its estimate of the time would
                // lengthen leases.
                let (index, ms) = self.clock.elapsed();
                self.outbox.push((from, PeerMessage::Elapsed { index, ms }));
            }
            PeerMessage::Hurry => {}
            _ => return,
        }
        self.lazy.due.insert(from.server);
    }

    /// Makes the learners due that must act on an applied entry, which has these effects and
    /// replies to these commands.
    pub(super) fn note_applied(
        &mut self,
        effects: &[MemoryEffect],
        replied: impl Iterator<Item = CommandKey>,
    ) {
        if self.lazy.sent_commit.is_empty() {
            return;
        }
        for key in replied {
            if let Some((servers, _)) = self.lazy.forwarded.remove(&key) {
                self.lazy.due.extend(servers);
            }
        }
        for effect in effects {
            match *effect {
                MemoryEffect::Zero { addr, len } | MemoryEffect::Seal { addr, len } => {
                    self.lazy.due.extend(self.homes(addr, len));
                }
                MemoryEffect::End { addr, len, .. } | MemoryEffect::Guard { addr, len, .. } => {
                    self.hurry_replicas(addr, len);
                }
                MemoryEffect::Unguard { addr } => self.hurry_replicas(addr, 1),
                MemoryEffect::Clear => self.hurry_all(),
                _ => {}
            }
        }
    }

    fn homes(&self, addr: u64, len: u64) -> RangeInclusive<u32> {
        let home = |addr: u64| (addr / self.state.space().k()) as u32;
        home(addr)..=home(addr + len.saturating_sub(1))
    }

    fn hurry_replicas(&mut self, addr: u64, len: u64) {
        let Some(placement) =
            ReplicaPlacement::new(self.state.members().shape, self.config.replicas)
        else {
            return;
        };
        for home in self.homes(addr, len) {
            self.lazy
                .due
                .extend((0..placement.replicas()).map(|replica| placement.server(home, replica)));
        }
    }

    /// Makes all lazy learners due after a change of the members. Further changes wait for the end
    /// of the tick, because each server makes two when a cluster starts.
    pub(super) fn note_member_change(&mut self) {
        if !self.lazy.has_member_change {
            self.lazy.has_member_change = true;
            self.hurry_all();
        }
    }

    /// Makes all lazy learners due.
    pub(super) fn hurry_all(&mut self) {
        self.lazy
            .due
            .extend(self.lazy.sent_commit.keys().map(|peer| peer.server));
    }

    /// Sends all entries to the learners that are due. One whose log is still being probed remains
    /// due.
    pub(super) fn send_due_entries(&mut self) {
        if self.raw.raft.state != StateRole::Leader {
            return;
        }
        for server in std::mem::take(&mut self.lazy.due) {
            let disks = RaftPeer { server, disk: 0 }..=RaftPeer {
                server,
                disk: u64::MAX,
            };
            let peers: Vec<RaftPeer> = self
                .lazy
                .sent_commit
                .range(disks)
                .map(|(peer, _)| *peer)
                .collect();
            for peer in peers {
                if !self.send_entries(peer) {
                    self.lazy.due.insert(server);
                }
            }
        }
    }

    /// Opens the window of a lazy learner for the entries and the commit index that it lacks.
    /// Returns false while the engine probes that learner, or sends it a snapshot.
    fn send_entries(&mut self, peer: RaftPeer) -> bool {
        let raft = &mut self.raw.raft;
        let id = peer.raft_id();
        if raft
            .prs()
            .get(id)
            .is_some_and(|progress| progress.state != ProgressState::Replicate)
        {
            return false;
        }
        let last = raft.raft_log.last_index();
        let committed = raft.raft_log.committed;
        let sent_commit = self.lazy.sent_commit.entry(peer).or_default();
        raft.adjust_max_inflight_msgs(id, MAX_IN_FLIGHT);
        for _ in 0..MAX_IN_FLIGHT {
            let Some(progress) = raft.prs().get(id) else {
                break;
            };
            let is_up_to_date = progress.next_idx > last && *sent_commit == committed;
            if progress.is_paused() || is_up_to_date {
                break;
            }
            raft.send_append(id);
            *sent_commit = committed;
        }
        raft.adjust_max_inflight_msgs(id, 0);
        true
    }
}
