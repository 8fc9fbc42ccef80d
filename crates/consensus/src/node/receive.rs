//! Handles messages from peers, and notifications about the connections to them.

use mcomp_meta::mutant;

use super::Node;
use crate::message::{DecodeError, PeerMessage, RaftMessage, kind};
use crate::voters::RaftPeer;

/// The upper limit for a peer's claim of how long ago it applied its last entry. While deadlines
/// are pending, the leader logs an entry every `MAX_LAG_MS`, so twice that is a safe margin.
const MAX_ELAPSED_MS: u64 = 2 * super::MAX_LAG_MS;

impl Node {
    /// Handles a message from a peer.
    ///
    /// # Errors
    /// Fails if no correct server would send this message. The Raft state is then unchanged.
    pub fn receive(&mut self, from: RaftPeer, message: PeerMessage) -> Result<(), DecodeError> {
        self.note_call(from, &message);
        self.note_request(from, &message);
        match message {
            PeerMessage::Raft(message) if self.accepts_from(from, &message) => {
                self.step(from, *message)?
            }
            PeerMessage::Forward(request) => self.propose(Some(request)),
            PeerMessage::Log(state) => {
                self.peer_logs.insert(from.server, (from, state));
                self.bootstrap_new_cluster();
                // The peer sends this on a new connection. Any responses that it sent before were
                // dropped, so prompt it for another.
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

    /// Reports a new connection to `address`, where the process identified itself as `peer`. We
    /// tell that peer whether we have a log, and how long ago we applied our last timestamped
    /// entry.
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

    /// Reports that the connection to `peer` at `address` has closed.
    pub fn disconnected(&mut self, address: &str, peer: RaftPeer) {
        self.reached.remove(&(peer.server, address.to_owned()));
        self.unreachable(peer);
    }

    /// Reports that messages to `peer` might have been lost, including any snapshot in transit.
    pub fn unreachable(&mut self, peer: RaftPeer) {
        self.raw.report_unreachable(peer.raft_id());
        self.raw
            .report_snapshot(peer.raft_id(), raft::SnapshotStatus::Failure);
    }

    /// Returns the disk ID of the process that runs `server` at `address`, if it is connected to us
    /// or is this process.
    pub(super) fn disk_at(&self, server: u32, address: &str) -> Option<u64> {
        let is_own = server == self.config.id && address == self.location().address;
        if is_own {
            Some(self.disk.id)
        } else {
            self.reached.get(&(server, address.to_owned())).copied()
        }
    }

    /// Whether to process a Raft message. It must be addressed to our current disk ID, and a
    /// request must belong to our log.
    ///
    /// While we have no log, we accept messages only from disk IDs that we are connected to.
    /// Suppose that server 0 bootstraps, loses its disk, and bootstraps again after we tell it that
    /// we are new. A delayed message from its old disk must not give us the first log.
    fn accepts_from(&self, from: RaftPeer, message: &RaftMessage) -> bool {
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
            // The commit index in a heartbeat never exceeds what we have acknowledged. So either
            // the message is bogus, or our log file is an old copy. We can rule out the copy if the
            // file was already confirmed, or if its term is later than the leader's: it then
            // contains all that we acknowledged to that leader.
            if self.is_confirmed || !self.has_log() || message.term < self.raw.raft.term {
                return Err(DecodeError::new(format!(
                    "it commits entry {}, and the last one is {last}",
                    message.commit
                )));
            }
            // Before this process started, our disk ID acknowledged entries that we don't have. So
            // the log file was restored from an old copy, and might have forgotten votes too. We
            // must rejoin as a new member.
            self.leave_log(self.log_number());
            return Ok(());
        }
        let is_from_leader = message.is_from_leader();
        let stored_change = message.stored_change;
        // An error only means that the engine ignored the message.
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
