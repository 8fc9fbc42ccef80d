//! Decides which servers this node keeps a connection (a *link*) to. A full mesh would not scale,
//! so only the leader links to every server.
//!
//! A server *calls* the peers that it needs:
//! - The leader calls all servers, and voters call each other.
//! - Without a log, server 0 calls all servers, because it might have to bootstrap the cluster.
//!   Other servers without a log call server 0, or everyone if the cluster is small.
//! - A learner links only to the leader, as long as there is one.
//!
//! A server also links back to anyone who calls it. That lets it vote for a candidate that has a
//! newer set of voters than its own. Links linger for a while after they were last needed, so that
//! no message is lost when roles change.

use std::collections::BTreeSet;

use raft::StateRole;

use super::{MAX_SMALL_CLUSTER, Node};
use crate::message::{LogState, PeerMessage};
use crate::voters::RaftPeer;

/// How long we keep a connection after it was last needed. This is longer than the election
/// timeout, so a candidate's repeated vote requests keep the connection open.
const LINGER_TICKS: u64 = 30;
/// The interval at which a server without a log announces that fact to its peers again.
const CALL_TICKS: u64 = 10;
/// After this many ticks without a leader, a learner connects to the voters to find out whether
/// they have lost their disks.
const LEADERLESS_TICKS: u64 = 50;
/// Added to `LEADERLESS_TICKS` once per server ID. The leader might just be overloaded, so the
/// learners must not all connect at the same time.
const STAGGER_TICKS: u64 = 5;

/// The connections that a node wants. The sets contain server IDs. While a server moves, several
/// processes share its ID, and the ID then stands for all of them except ourselves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// The servers to stay connected to. Messages to any other server are dropped.
    pub servers: BTreeSet<u32>,
    /// The subset of `servers` that also keep a connection to us for as long as they run.
    pub watched: BTreeSet<u32>,
    /// All voters if this server is a voter, and otherwise empty.
    pub voters: BTreeSet<u32>,
    /// The current leader, if known.
    pub leader: Option<u32>,
    /// Whether this process is the leader.
    pub leads: bool,
}

impl Node {
    /// Returns the connections that this node needs. Any tick, message or batch can change them.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Recomputes which connections we need, and drops those that have not been needed for
    /// `LINGER_TICKS`.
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

    /// Keeps a connection to the sender of `message` if the sender expects a response.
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

    /// While we have no log, periodically tells our peers so. This keeps them connected to us.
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

    /// Returns the servers that we contact, while we have no log, to learn whether they have one.
    pub fn asked_for_logs(&self) -> BTreeSet<u32> {
        let listed = self.config.space.n();
        if self.config.id == 0 || listed <= MAX_SMALL_CLUSTER {
            (0..listed).collect()
        } else {
            BTreeSet::from([0])
        }
    }

    /// Returns the extra servers to connect to when we have a log but no leader. They need not
    /// connect back.
    fn visited(&self) -> BTreeSet<u32> {
        if !self.has_log() || self.leader().is_some() {
            return BTreeSet::new();
        }
        let record = self.state.members().process(self.config.id, self.disk.id);
        if record.is_some_and(|(_, record)| record.location.address != self.location().address) {
            // Our address has changed. The leader keeps dialing the old one until we connect and
            // tell it the new one, and any server could be the leader.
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
