//! Messages from other servers, and the connections to them.

use mcomp_meta::mutant;

use super::Node;
use crate::message::{DecodeError, PeerMessage, RaftMessage, kind};
use crate::voters::RaftPeer;

/// Longest time since an entry that is believed. With deadlines, there is an entry twice as often
/// while there is a leader.
const MAX_ELAPSED_MS: u64 = 2 * super::MAX_LAG_MS;

impl Node {
    /// Processes a message from another server.
    ///
    /// # Errors
    /// No correct server sends the message. It had no effect.
    pub fn receive(&mut self, from: RaftPeer, message: PeerMessage) -> Result<(), DecodeError> {
        self.note_call(from, &message);
        self.note_request(from, &message);
        match message {
            PeerMessage::Raft(message) if self.hears(from, &message) => {
                self.step(from, *message)?
            }
            PeerMessage::Forward(request) => self.propose(Some(request)),
            PeerMessage::Log(state) => {
                self.peer_logs.insert(from.server, (from, state));
                self.bootstrap_new_cluster();
                // Its responses were lost until it had this connection.
                self.send_heartbeat(from);
            }
            PeerMessage::Raft(_)
            | PeerMessage::Applied(_)
            | PeerMessage::Alive(_)
            | PeerMessage::Unwell { .. }
            | PeerMessage::Hurry => {}
            PeerMessage::Elapsed { index, ms } => {
                self.clock.heard_elapsed(index, ms.min(MAX_ELAPSED_MS))
            }
        }
        Ok(())
    }

    /// Reports a new connection to `address`, whose reply has named the disk of `peer`. That server
    /// is told whether this one has a log, and what time it is.
    pub fn connected(&mut self, address: &str, peer: RaftPeer) {
        let (index, ms) = self.clock.elapsed();
        self.outbox.push((peer, PeerMessage::Elapsed { index, ms }));
        self.outbox.push((peer, PeerMessage::Log(self.log_state())));
        self.reached
            .insert((peer.server, address.to_owned()), peer.disk);
        self.needs_review = true;
        self.unreachable(peer);
        self.send_heartbeat(peer);
    }

    /// Reports the end of that connection.
    pub fn disconnected(&mut self, address: &str, peer: RaftPeer) {
        self.reached.remove(&(peer.server, address.to_owned()));
        self.unreachable(peer);
    }

    /// Reports that messages to another server may be lost, including a snapshot.
    pub fn unreachable(&mut self, peer: RaftPeer) {
        self.raw.report_unreachable(peer.raft_id());
        self.raw
            .report_snapshot(peer.raft_id(), raft::SnapshotStatus::Failure);
    }

    /// The disk at an address of a server, if there is a connection to it, or if it is this one.
    pub(super) fn disk_at(&self, server: u32, address: &str) -> Option<u64> {
        let is_own = server == self.config.id && address == self.location().address;
        if is_own {
            Some(self.disk.id)
        } else {
            self.reached.get(&(server, address.to_owned())).copied()
        }
    }

    /// Whether a message is for this disk, and from its log. A disk without a log hears only disks
    /// that it reaches. So it cannot get the log of a founder's earlier disk after it has told the
    /// present one that the cluster is new.
    fn hears(&self, from: RaftPeer, message: &RaftMessage) -> bool {
        if message.to != self.peer().raft_id() {
            return false;
        }
        if self.has_log() {
            return message.log_number == self.log_number() || !message.is_request();
        }
        let is_reached = self
            .reached
            .iter()
            .any(|((server, _), disk)| (*server, *disk) == (from.server, from.disk));
        mutant!(OldBootstrapperHeard, is_reached = true);
        mutant!(
            EmptyDiskDoesNotVote,
            is_reached = is_reached && message.is_from_leader()
        );
        is_reached && message.log_number >= self.disk.min_log_number
    }

    fn step(&mut self, from: RaftPeer, message: RaftMessage) -> Result<(), DecodeError> {
        self.check(&message)?;
        let is_heartbeat = message.kind == kind::HEARTBEAT;
        let last = self.raw.raft.raft_log.last_index();
        if is_heartbeat && message.commit > last {
            // A copy with a later term than the leader's has all entries that this disk has
            // confirmed to that leader.
            if self.is_confirmed || !self.has_log() || message.term < self.raw.raft.term {
                return Err(DecodeError::new(format!(
                    "it commits entry {}, and the last one is {last}",
                    message.commit
                )));
            }
            // This disk has confirmed more entries before the start. So it is an old copy, which
            // may lack votes too.
            self.leave_log(self.log_number());
            return Ok(());
        }
        let is_from_leader = message.is_from_leader();
        let stored_change = message.stored_change;
        // The engine has ignored the message if it returns an error.
        let _ = self.raw.step(message.into_raft());
        if is_from_leader && self.raw.raft.leader_id == from.raft_id() {
            self.clock.heard_leader();
            self.leader_heard_at = self.ticks;
            self.ready_change = stored_change;
            self.is_confirmed |= is_heartbeat;
        } else if let Some(report) = self.reports.get_mut(&from) {
            self.needs_review |= stored_change > report.stored_change;
            report.heard_at = self.ticks;
            report.stored_change = stored_change.max(report.stored_change);
        }
        self.draw_election_timeout();
        Ok(())
    }
}
