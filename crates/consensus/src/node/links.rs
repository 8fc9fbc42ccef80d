//! The servers with which this one exchanges messages. Only the leader has a link to each of them.
//!
//! A server *calls* those that it needs:
//! - The leader calls all servers, and a voter calls the voters.
//! - Without a log, server 0 calls all, because it may have to found. The others call server 0, or
//!   all in a small cluster.
//! - A learner calls no server while it has a leader.
//!
//! A server also links to each one that calls it. So it can vote for a candidate whose voters are
//! newer than its own. A link outlives its reason for a while, so a change of roles loses no
//! message.

use std::collections::BTreeSet;

use raft::StateRole;

use super::{MAX_SMALL_CLUSTER, Node};
use crate::message::{LogState, PeerMessage};
use crate::voters::RaftPeer;

/// Ticks for which a link outlives its reason. A candidate repeats its request in less.
const LINGER_TICKS: u64 = 30;
/// A server without a log repeats its call after so many ticks.
const CALL_TICKS: u64 = 10;
/// After so many ticks without a leader, a learner connects to the voters, to see whether they have
/// lost their disks.
const LEADERLESS_TICKS: u64 = 50;
/// Further ticks for each server id. The leader may only be overloaded, so the learners must not
/// all connect at once.
const STAGGER_TICKS: u64 = 5;

/// The links that a node wants. Each set has server ids, and means all other processes with such an
/// id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// Servers to which there must be a connection. Messages to others are lost.
    pub servers: BTreeSet<u32>,
    /// Those of them that keep a connection to this one while they run.
    pub watched: BTreeSet<u32>,
    /// The voters, if this server is one.
    pub voters: BTreeSet<u32>,
    /// The leader, as far as this server knows.
    pub leader: Option<u32>,
    /// Whether this process is the leader.
    pub leads: bool,
}

impl Node {
    /// The links that this server needs. They change with ticks, messages and batches.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Renews the links that have a reason, and drops those that have had none for a while.
    pub(super) fn review_links(&mut self) {
        let leader = self.leader().map(|peer| peer.server);
        let leads = self.raw.raft.state == StateRole::Leader;
        let voters = if self.voters().voters.contains(&self.peer()) {
            self.voter_ids()
        } else {
            BTreeSet::new()
        };
        let mut watched = if leads {
            self.all_ids()
        } else if self.has_log() {
            voters.clone()
        } else {
            self.asked_for_logs()
        };
        watched.extend(leader);
        for server in watched.iter().copied().chain(self.visited()) {
            self.linked_until.insert(server, self.ticks + LINGER_TICKS);
        }
        self.linked_until.retain(|_, until| *until > self.ticks);
        self.links = Links {
            servers: self.linked_until.keys().copied().collect(),
            watched,
            voters,
            leader,
            leads,
        };
    }

    /// Links to the sender of a message that expects a response.
    pub(super) fn note_call(&mut self, from: RaftPeer, message: &PeerMessage) {
        let is_call = match message {
            PeerMessage::Raft(message) => message.is_request(),
            PeerMessage::Log(state) => *state != LogState::Present,
            _ => false,
        };
        if is_call {
            self.linked_until
                .insert(from.server, self.ticks + LINGER_TICKS);
            self.links.servers.insert(from.server);
        }
    }

    /// Keeps the links of the servers that this one has asked for their logs.
    pub(super) fn repeat_calls(&mut self) {
        if self.has_log() || !self.ticks.is_multiple_of(CALL_TICKS) {
            return;
        }
        let asked = self.asked_for_logs();
        let state = self.log_state();
        let reached = self.reached.iter().map(|((server, _), disk)| RaftPeer {
            server: *server,
            disk: *disk,
        });
        let called = reached.filter(|peer| asked.contains(&peer.server));
        self.outbox
            .extend(called.map(|peer| (peer, PeerMessage::Log(state))));
    }

    /// The servers that this one calls while it has no log.
    pub fn asked_for_logs(&self) -> BTreeSet<u32> {
        let listed = self.config.space.n();
        if self.config.id == 0 || listed <= MAX_SMALL_CLUSTER {
            (0..listed).collect()
        } else {
            BTreeSet::from([0])
        }
    }

    /// Servers to which a server with a log and without a leader connects. They need not link back.
    fn visited(&self) -> BTreeSet<u32> {
        if !self.has_log() || self.leader().is_some() {
            return BTreeSet::new();
        }
        let record = self.state.members().process(self.config.id, self.disk.id);
        if record.is_some_and(|(_, record)| record.location.address != self.location().address) {
            // The leader looks for this server at its old address, until a connection names the new
            // one.
            return self.all_ids();
        }
        let timeout = LEADERLESS_TICKS + STAGGER_TICKS * u64::from(self.config.id);
        if self.ticks - self.leader_heard_at >= timeout {
            self.voter_ids()
        } else {
            BTreeSet::new()
        }
    }

    fn voter_ids(&self) -> BTreeSet<u32> {
        self.voters()
            .voters
            .iter()
            .map(|peer| peer.server)
            .collect()
    }

    fn all_ids(&self) -> BTreeSet<u32> {
        self.state
            .members()
            .processes()
            .map(|(server, ..)| server)
            .collect()
    }
}
