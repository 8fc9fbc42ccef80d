//! Messages from other servers, and the rules for a server without a log.
//!
//! A server without a log must not vote, because it may have voted in the same term before its disk was lost. It joins
//! in one of two cases:
//! - All servers report that they never had a log, so the cluster is new. A majority is not enough, because one of them
//!   may only be behind. If one of them has lost its log, all wait until an operator accepts that.
//! - A leader has confirmed its commit index, and has sent the server everything up to that index.
//!
//! The server has also lost its term. So it ignores all leaders until that confirmation, which is a ReadIndex among the
//! other servers. Otherwise a replaced leader could commit entries with its help. Viewstamped Replication recovers in
//! the same way (Liskov and Cowling, 2012, section 4.3).
//!
//! Two voters are an exception, because each is in every majority. The one with the log has all committed entries and the
//! latest term. So it gets the vote of the other one, and confirms its own leadership.

use mcomp_meta::CorruptState;
use mcomp_meta::mutant::{self, Mutant};
use raft::eraftpb::{self, EntryType, MessageType};
use raft::{GetEntriesContext, StateRole};

use super::{MAX_LAG_MS, Node, ONE_OF_TWO, engine};
use crate::message::{DecodeError, LogState, PeerMessage, RaftMessage, kind};
use crate::voters::RaftPeer;

/// Longest time since an entry that is believed. With deadlines, there is an entry every [`MAX_LAG_MS`] while there is a
/// leader.
const MAX_ELAPSED_MS: u64 = 2 * MAX_LAG_MS;

/// Id of the read by which a server without a log confirms a leader.
const JOIN_READ: u64 = u64::MAX;

/// Reason why a message was not processed.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    /// No correct server sends the message. It had no effect.
    #[error(transparent)]
    Invalid(#[from] DecodeError),
    /// The state of this server is inconsistent.
    #[error(transparent)]
    Corrupt(#[from] CorruptState),
}

impl Node {
    /// Processes a message from another server.
    pub fn receive(&mut self, from: RaftPeer, message: PeerMessage) -> Result<(), ReceiveError> {
        match message {
            PeerMessage::Raft(message) => {
                self.check(&message)?;
                match RaftPeer::of_raft_id(message.to()) {
                    Some(to) if to.address_version > self.address_version && message.is_from_leader() => {
                        self.adopt_address(to.address_version)?
                    }
                    Some(to) if to.address_version == self.address_version => {}
                    _ => return Ok(()),
                }
                self.step(from, message.into_raft());
            }
            PeerMessage::Forward(request) => self.propose(Some(request)),
            PeerMessage::Log(state) => self.on_peer_log(from, state),
            PeerMessage::Joined => drop(self.joined_peers.insert(from.server)),
            PeerMessage::Applied(_) | PeerMessage::Alive(_) => {}
            PeerMessage::Elapsed { index, ms } => self.clock.heard_elapsed(index, ms.min(MAX_ELAPSED_MS)),
        }
        Ok(())
    }

    /// Adopts a newer address version, because the leader uses it for this server. Changes that are not on disk yet are
    /// lost, as in a crash. Votes and promises under the old address version remain valid.
    fn adopt_address(&mut self, address_version: u16) -> Result<(), CorruptState> {
        self.address_version = address_version;
        self.to_persist.address_version = Some(address_version);
        let log = self.raw.store().clone();
        self.raw = engine(self.peer(), log, self.state.index())?;
        self.reads.clear();
        self.clock.stop_leading();
        self.draw_election_timeout();
        Ok(())
    }

    fn step(&mut self, from: RaftPeer, mut message: eraftpb::Message) {
        let is_vote = matches!(message.msg_type, MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if !self.joined && is_vote && *message.context == *ONE_OF_TWO {
            // Without ticks, the engine would wait for its last leader for ever.
            self.raw.raft.leader_id = raft::INVALID_ID;
            // The candidate may have sent entries that its crash took from its own log. They were not committed.
            let log = &self.raw.raft.raft_log;
            (message.log_term, message.index) =
                (message.log_term, message.index).max((log.last_term(), log.last_index()));
            self.catch_up_to = None;
            return drop(self.raw.step(message));
        }
        if !self.joined && self.catch_up_to.is_none() {
            self.confirm_leader(from, &message);
            if mutant::active() != Mutant::ForgottenTerm {
                return;
            }
        }
        let last = self.raw.raft.raft_log.last_index();
        match message.msg_type {
            MessageType::MsgReadIndexResp if self.is_join_read(&message) => return,
            MessageType::MsgReadIndex if self.may_confirm_alone(from, &message) => {
                let RaftMessage { entries, .. } = RaftMessage::of(message).expect("a message between servers");
                let (term, index) = (self.raw.raft.term, last);
                let (to, own, kind) = (from.raft_id(), self.peer().raft_id(), kind::READ_INDEX_RESPONSE);
                let reply = RaftMessage { kind, to, from: own, term, index, entries, ..RaftMessage::default() };
                return self.outbox.push((from, PeerMessage::Raft(Box::new(reply))));
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
                if !self.joined =>
            {
                return;
            }
            MessageType::MsgHeartbeat if message.commit > last => {
                // The leader expects entries that this server has lost.
                self.joined = false;
                self.outbox.push((from, PeerMessage::Log(self.log_state())));
                return;
            }
            MessageType::MsgAppend
                if !self.joined && !self.has_log() && message.index == 0 && mutant::active() != Mutant::LongMemory =>
            {
                // The first entries do not show the initial servers of the log. So the server requests a snapshot.
                self.outbox.push((from, PeerMessage::Log(self.log_state())));
                return;
            }
            _ => {}
        }
        // The engine has ignored the message if it returns an error.
        let _ = self.raw.step(message);
        if self.raw.raft.leader_id == from.raft_id() {
            self.clock.heard_leader();
        }
        self.draw_election_timeout();
    }

    /// Asks a leader for its commit index, or takes the reply.
    fn confirm_leader(&mut self, leader: RaftPeer, message: &eraftpb::Message) {
        // The leader then forgets the entries that this server had, and sends them again.
        let report = (leader, PeerMessage::Log(self.log_state()));
        match message.msg_type {
            _ if message.term < self.raw.raft.term => {}
            MessageType::MsgAppend | MessageType::MsgHeartbeat if !self.has_asked_leader => {
                self.has_asked_leader = true;
                let read = RaftMessage::read_index(self.peer(), leader, self.read_context(JOIN_READ));
                self.outbox.extend([report, (leader, PeerMessage::Raft(Box::new(read)))]);
            }
            MessageType::MsgReadIndexResp if self.is_join_read(message) => {
                self.raw.raft.become_follower(message.term, leader.raft_id());
                self.catch_up_to = Some(message.index);
                self.outbox.push(report);
            }
            _ => {}
        }
    }

    /// Whether this is a join read that this server answers without asking other servers.
    fn may_confirm_alone(&self, from: RaftPeer, request: &eraftpb::Message) -> bool {
        let is_join = request.entries.first().is_some_and(|entry| entry.data.starts_with(&JOIN_READ.to_le_bytes()));
        is_join && request.from == from.raft_id() && self.raw.raft.state == StateRole::Leader && self.is_one_of_two()
    }

    /// Whether this server has a log with two voters, also after its entries that are not applied yet.
    pub(super) fn is_one_of_two(&self) -> bool {
        let (voters, log) = (self.voters(), &self.raw.raft.raft_log);
        let is_command = |entry: &eraftpb::Entry| entry.entry_type == EntryType::EntryNormal;
        let unapplied = || log.entries(self.state.index() + 1, None, GetEntriesContext::empty(false));
        self.has_log()
            && voters.voters.len() == 2
            && voters.outgoing.is_empty()
            && unapplied().is_ok_and(|entries| entries.iter().all(is_command))
    }

    fn is_join_read(&self, reply: &eraftpb::Message) -> bool {
        reply.entries.first().and_then(|entry| self.own_read(&entry.data)) == Some(JOIN_READ)
    }

    fn on_peer_log(&mut self, from: RaftPeer, state: LogState) {
        self.peer_logs.insert(from.server, state);
        self.log_is_lost |= state == LogState::Lost;
        if self.raw.raft.state == StateRole::Leader {
            let has_log = state == LogState::Present;
            if !has_log && mutant::active() != Mutant::LongMemory {
                self.drop_log_prefix();
            }
            if let Some(progress) = self.raw.raft.mut_prs().get_mut(from.raft_id()) {
                progress.become_probe();
                // A server with a log may lack confirmed entries too: after the loss of its disk, an earlier leader may have
                // sent it a shorter log.
                (progress.matched, progress.next_idx) = (0, if has_log { progress.next_idx } else { 1 });
            }
            return;
        }
        self.join_new_cluster();
    }

    /// Gives up the lost log. When all servers have done so, they begin a new one.
    pub fn accept_lost_log(&mut self) {
        self.accepts_lost_log = true;
        let state = self.log_state();
        self.outbox.extend(self.peer_logs.keys().map(|server| (RaftPeer::first(*server), PeerMessage::Log(state))));
        self.join_new_cluster();
    }

    /// Whether no server has a log, though the cluster is not new.
    pub fn is_log_lost_everywhere(&self) -> bool {
        let has_log = self.has_log() || self.peer_logs.values().any(|log| *log == LogState::Present);
        !self.joined && self.log_is_lost && self.all_logs_known() && !has_log
    }

    /// Whether the cluster seems to be new: neither this server nor another one that can be reached has had a log.
    pub fn seems_new(&self) -> bool {
        let is_new = |server: u32| match self.peer_logs.get(&server) {
            None => self.unreachable.contains(&server),
            Some(log) => *log == LogState::New,
        };
        let mut others = (0..self.config.space.n()).filter(|server| *server != self.config.id);
        !self.has_log() && !self.log_is_lost && others.all(is_new)
    }

    fn all_logs_known(&self) -> bool {
        self.peer_logs.len() + 1 == self.config.space.n() as usize
    }

    fn join_new_cluster(&mut self) {
        let mut logs = self.peer_logs.values().copied().chain([self.log_state()]);
        if !self.joined && self.all_logs_known() && logs.all(|log| log == LogState::New) {
            self.join();
            let others = self.peer_logs.keys().map(|server| (RaftPeer::first(*server), PeerMessage::Joined));
            self.outbox.extend(others);
        }
    }

    pub(super) fn join(&mut self) {
        self.joined = true;
        self.catch_up_to = None;
        self.to_persist.joined = true;
    }

    pub(super) fn has_log(&self) -> bool {
        self.raw.raft.raft_log.last_index() > 0
    }

    pub(super) fn log_state(&self) -> LogState {
        match self.has_log() {
            true => LogState::Present,
            false if self.log_is_lost && !self.accepts_lost_log => LogState::Lost,
            false => LogState::New,
        }
    }
}
