//! Reduces the leader's traffic to learners. They get only one heartbeat per second, and in
//! clusters of more than eight servers they are *lazy*: they get each tick's entries in one batch.
//!
//! For example, suppose that 100 servers commit 50 allocations within one tick. The voters receive
//! each entry immediately, and so does the server that holds the allocated memory. The other
//! learners receive all 50 entries in one message, and persist them with one disk write.
//!
//! A lazy learner becomes *due*, and is sent its pending entries immediately, when:
//! - An entry gives memory on that server to a new owner, or revokes access to memory that the
//!   server replicates.
//! - An entry is the first in this tick to change the cluster's members.
//! - An entry completes a command that the learner forwarded.
//! - The learner forwards a command, requests a read index, or asks for the entries
//!   ([`Node::hurry`]).
//!
//! None of this affects Raft's safety. We hold entries back by setting the learner's flow-control
//! window to zero, so to the engine it just looks like a slow follower.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use mcomp_meta::{CommandKey, MemoryEffect, mutant};
use mcomp_wire::ReplicaPlacement;
use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, StateRole};

use super::{HEARTBEAT_TICKS, MAX_IN_FLIGHT, MAX_SMALL_CLUSTER, Node};
use crate::message::PeerMessage;
use crate::voters::RaftPeer;

/// The interval between heartbeats to a learner. While we are waiting for the learner to persist a
/// change of voters, we use the voters' shorter interval instead.
const LEARNER_HEARTBEAT_TICKS: u64 = 10;
/// After this many ticks, the leader forgets which learners forwarded a still unanswered command,
/// unless the command is waiting for a lock or a barrier.
const FORWARD_TICKS: u64 = 50;

/// The leader's bookkeeping for lazy learners, whose entries it holds back and sends once per tick.
/// Empty on followers and in small clusters.
#[derive(Debug, Default)]
pub(super) struct LazyLearners {
    /// The commit index last sent to each lazy learner. The keys are exactly the lazy learners.
    sent_commit: BTreeMap<RaftPeer, u64>,
    /// IDs of the servers whose pending entries must be sent with the next batch.
    due: BTreeSet<u32>,
    /// Whether a membership change has already flushed the entries to all learners during this
    /// tick.
    has_member_change: bool,
    /// For each unanswered command that learners have forwarded: the IDs of those servers, and the
    /// tick at which the command last arrived.
    forwarded: HashMap<CommandKey, (BTreeSet<u32>, u64)>,
}

impl Node {
    /// Asks the leader to send pending entries now. Call this before waiting for an entry, because
    /// in large clusters the leader delays entries for learners by up to a tick. Does nothing on
    /// voters and in small clusters.
    pub fn hurry(&mut self) {
        let is_lazy = self.has_lazy_learners() && !self.voters().voters.contains(&self.peer());
        if is_lazy && let Some(leader) = self.leader() {
            self.outbox.push((leader, PeerMessage::Hurry));
        }
    }

    fn has_lazy_learners(&self) -> bool {
        self.state.members().shape.servers() > MAX_SMALL_CLUSTER
    }

    /// Sends this tick's heartbeats to learners, and schedules the entries held back from them for
    /// sending.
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
            // Offset by the server ID, to spread the heartbeats evenly over the interval.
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

    /// Updates the set of lazy learners, whose entries we hold back by setting their flow-control
    /// window to zero. Members that are no longer lazy get their normal window back.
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

    /// Sends a heartbeat to `peer` if we are the leader and it is a learner. We filter out the
    /// engine's own heartbeats to learners, because it sends them five times per second and for
    /// every ReadIndex request.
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
            // The entries that we sent might have been lost. Resetting the sent commit index forces
            // another append, even if it is empty, and the learner's rejection then reveals the
            // gap.
            if let Some(sent_commit) = self.lazy.sent_commit.get_mut(&peer) {
                *sent_commit = 0;
            }
        }
        let addressed = self.addressed(message);
        self.outbox.extend(addressed);
    }

    /// Whether `message` is a heartbeat that the engine generated for a learner.
    pub(super) fn is_learner_heartbeat(&self, message: &eraftpb::Message) -> bool {
        let is_learner = |peer| self.voters().learners.contains(&peer);
        message.msg_type == MessageType::MsgHeartbeat
            && RaftPeer::of_raft_id(message.to).is_some_and(is_learner)
    }

    /// Whether `message` would send a snapshot to a learner before we have committed an entry as
    /// leader. We drop such messages: if this log was just bootstrapped and we then lost our disk,
    /// its only copy would be on a learner, which can never be elected.
    pub(super) fn is_early_snapshot(&self, message: &eraftpb::Message) -> bool {
        let is_learner = |peer| self.voters().learners.contains(&peer);
        mutant!(LearnerFirst, return false);
        !self.leads()
            && message.msg_type == MessageType::MsgSnapshot
            && RaftPeer::of_raft_id(message.to).is_some_and(is_learner)
    }

    /// Makes the engine resend the snapshots for learners that we dropped before committing our
    /// first entry as leader.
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

    /// Schedules the entries held back from a learner for sending, if its message shows that it is
    /// waiting for them.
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
                // The learner applied the last entry late, so its estimate of the cluster's clock
                // lags. Correct it, or its answer would overstate how long leases remain valid.
                let (index, ms) = self.clock.elapsed();
                self.outbox.push((from, PeerMessage::Elapsed { index, ms }));
            }
            PeerMessage::Hurry => {}
            _ => return,
        }
        self.lazy.due.insert(from.server);
    }

    /// Schedules an immediate send to the learners that must act on the entry just applied: those
    /// whose memory its `effects` touch, and those that forwarded one of the `replied` commands.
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

    /// Schedules an immediate send to all learners after a membership change. We do so at most once
    /// per tick, because every server causes two such changes while a cluster starts.
    pub(super) fn note_member_change(&mut self) {
        if !self.lazy.has_member_change {
            self.lazy.has_member_change = true;
            self.hurry_all();
        }
    }

    /// Schedules all held-back entries to be sent to the learners with the next batch.
    pub(super) fn hurry_all(&mut self) {
        self.lazy
            .due
            .extend(self.lazy.sent_commit.keys().map(|peer| peer.server));
    }

    /// Sends the held-back entries to the learners scheduled in `lazy.due`. A learner stays
    /// scheduled if the engine is still probing its log or sending it a snapshot.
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

    /// Briefly opens a learner's flow-control window to send the entries and commit index that it
    /// is missing. Returns false, and sends nothing, while the engine is probing the learner's log
    /// or sending it a snapshot.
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
