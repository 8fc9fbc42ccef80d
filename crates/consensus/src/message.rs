//! The messages that servers exchange to replicate the metadata.
//!
//! We use our own encoding rather than the Raft engine's protobuf, so that the engine's decoder
//! never sees bytes from a socket or a disk. Decoding checks that a message is well-formed and
//! comes from the sender that it names. [`crate::Node::receive`] then checks its terms and indices
//! against the local log.

use mcomp_wire::control;
use mcomp_wire::meta::CommandRequest;
use raft::eraftpb;
use serde::{Deserialize, Serialize};

use crate::persist::{LogEntry, RaftSnapshot};
use crate::voters::{RaftPeer, VoterChange};

/// A message from one server to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A Raft protocol message.
    Raft(Box<RaftMessage>),
    /// A client's command, forwarded to the leader.
    Forward(CommandRequest),
    /// Tells the receiver whether the sender has a Raft log. Sent on every new connection, and
    /// periodically while the sender has no log.
    Log(LogState),
    /// The sender has applied the effects of all entries up to this index to its shared memory.
    /// Handled by the server, and ignored by the Raft node.
    Applied(u64),
    /// The sender's health, sent on every connection periodically and whenever it changes. Handled
    /// by the server, and ignored by the Raft node.
    Alive(PeerState),
    /// Tells the receiver how long ago the sender applied its last timestamped entry. A restarted
    /// server needs this to estimate how far the cluster's clock has advanced since that entry.
    Elapsed {
        /// Index of the entry.
        index: u64,
        /// Milliseconds since the sender applied the entry.
        ms: u64,
    },
    /// The leader's list of unhealthy servers, sent along with its [`PeerMessage::Alive`]. Handled
    /// by the server, and ignored by the Raft node.
    Unwell {
        /// Total number of servers. Those missing from `unwell` are healthy.
        servers: u32,
        /// The ID and state of each unhealthy server. The state is `None` if the server is
        /// unreachable.
        unwell: Vec<(u32, Option<PeerState>)>,
    },
    /// Asks the leader to send all pending entries now. In large clusters the leader otherwise
    /// delays the entries for learners, to send them in batches.
    Hurry,
}

/// The health that a server reports to its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerState {
    /// Whether the server is fully healthy, with complete memory and metadata.
    pub is_whole: bool,
    /// Whether the server has all its blocks. False while it rebuilds them from other replicas.
    pub has_memory: bool,
}

/// Whether a server has a Raft log, or ever had one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogState {
    /// The server has no log, and its shared memory is new as well.
    New,
    /// The server has a log.
    Present,
    /// The server has no log now, but had one before. So the cluster is not new, and must not be
    /// bootstrapped from scratch.
    Lost,
}

/// The wire form of a Raft protocol message. Undocumented fields mirror the engine's message type.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMessage {
    pub(crate) kind: u8,
    pub(crate) to: u64,
    pub(crate) from: u64,
    pub(crate) term: u64,
    pub(crate) log_term: u64,
    pub(crate) index: u64,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) commit: u64,
    pub(crate) commit_term: u64,
    pub(crate) snapshot: Option<RaftSnapshot>,
    pub(crate) reject: bool,
    pub(crate) reject_hint: u64,
    pub(crate) context: Vec<u8>,
    /// Identifies the sender's log. The number increases with each `mcomp member recover`, which
    /// starts a new log.
    pub(crate) log_number: u64,
    /// The index of a change to the set of voters ([`crate::Voters::changed_at`]). A follower sends
    /// the latest change that it has persisted. The leader sends the current change once all
    /// servers have persisted it and the set is final, and 0 until then.
    pub(crate) stored_change: u64,
}

/// A peer's message is malformed, names the wrong sender, or could not come from a correct server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message about the metadata: {0}")]
pub struct DecodeError(String);

impl DecodeError {
    pub(crate) fn new(reason: String) -> DecodeError {
        DecodeError(reason)
    }
}

impl PeerMessage {
    /// Encodes the message.
    pub fn encode(&self) -> Vec<u8> {
        control::encode(self)
    }

    /// Decodes and validates a message that arrived from `from` at server `to`.
    pub fn decode(bytes: &[u8], from: RaftPeer, to: u32) -> Result<PeerMessage, DecodeError> {
        let message: PeerMessage =
            control::decode(bytes).map_err(|error| DecodeError(error.to_string()))?;
        if let PeerMessage::Raft(raft) = &message {
            raft.check(from, to)?;
        }
        Ok(message)
    }

    /// Whether the message contains a Raft snapshot, which may be large.
    pub fn has_snapshot(&self) -> bool {
        matches!(self, PeerMessage::Raft(message) if message.snapshot.is_some())
    }
}

/// Wire codes of the Raft message types.
pub(crate) mod kind {
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const APPEND_RESPONSE: u8 = 2;
    pub(crate) const VOTE: u8 = 3;
    pub(crate) const VOTE_RESPONSE: u8 = 4;
    pub(crate) const SNAPSHOT: u8 = 5;
    pub(crate) const HEARTBEAT: u8 = 6;
    /// ReadIndex requests and responses use `entries` to carry the read's context rather than log
    /// entries.
    pub(crate) const READ_INDEX: u8 = 8;
    pub(crate) const READ_INDEX_RESPONSE: u8 = 9;
    pub(crate) const PRE_VOTE: u8 = 10;
    pub(crate) const PRE_VOTE_RESPONSE: u8 = 11;
    pub(crate) const TIMEOUT_NOW: u8 = 12;
}

/// Maps wire codes to the engine's message types. Types missing here never leave a server.
const KINDS: [(u8, eraftpb::MessageType); 12] = [
    (kind::APPEND, eraftpb::MessageType::MsgAppend),
    (
        kind::APPEND_RESPONSE,
        eraftpb::MessageType::MsgAppendResponse,
    ),
    (kind::VOTE, eraftpb::MessageType::MsgRequestVote),
    (
        kind::VOTE_RESPONSE,
        eraftpb::MessageType::MsgRequestVoteResponse,
    ),
    (kind::SNAPSHOT, eraftpb::MessageType::MsgSnapshot),
    (kind::HEARTBEAT, eraftpb::MessageType::MsgHeartbeat),
    (7, eraftpb::MessageType::MsgHeartbeatResponse),
    (kind::READ_INDEX, eraftpb::MessageType::MsgReadIndex),
    (
        kind::READ_INDEX_RESPONSE,
        eraftpb::MessageType::MsgReadIndexResp,
    ),
    (kind::PRE_VOTE, eraftpb::MessageType::MsgRequestPreVote),
    (
        kind::PRE_VOTE_RESPONSE,
        eraftpb::MessageType::MsgRequestPreVoteResponse,
    ),
    (kind::TIMEOUT_NOW, eraftpb::MessageType::MsgTimeoutNow),
];

impl RaftMessage {
    pub(crate) fn is_from_leader(&self) -> bool {
        matches!(self.kind, kind::APPEND | kind::SNAPSHOT | kind::HEARTBEAT)
    }

    pub(crate) fn is_read(&self) -> bool {
        self.kind == kind::READ_INDEX
    }

    /// Whether this message comes from a leader or a candidate, rather than responding to one.
    pub(crate) fn is_request(&self) -> bool {
        self.is_from_leader()
            || matches!(self.kind, kind::VOTE | kind::PRE_VOTE | kind::TIMEOUT_NOW)
    }

    /// Converts one of the engine's messages to wire form. Returns `None` for message types that
    /// never leave a server.
    pub(crate) fn of(mut message: eraftpb::Message) -> Option<RaftMessage> {
        let (kind, _) = KINDS
            .into_iter()
            .find(|(_, kind)| *kind == message.msg_type)?;
        let snapshot = message
            .has_snapshot()
            .then(|| snapshot_of(message.get_snapshot()));
        Some(RaftMessage {
            kind,
            to: message.to,
            from: message.from,
            term: message.term,
            log_term: message.log_term,
            index: message.index,
            entries: message.take_entries().into_iter().map(entry_of).collect(),
            commit: message.commit,
            commit_term: message.commit_term,
            snapshot,
            reject: message.reject,
            reject_hint: message.reject_hint,
            context: message.context.to_vec(),
            ..RaftMessage::default()
        })
    }

    fn check(&self, from: RaftPeer, to: u32) -> Result<(), DecodeError> {
        let invalid = |reason: String| Err(DecodeError(reason));
        // A former leader forwards ReadIndex requests to the new one without changing `from`.
        let is_forwarded = self.kind == kind::READ_INDEX && self.from != 0;
        let is_for_us = RaftPeer::of_raft_id(self.to).is_some_and(|peer| peer.server == to);
        let has_valid_sender = is_forwarded || self.from == from.raft_id();
        if !is_for_us || !has_valid_sender {
            return invalid(format!(
                "it is from {} to {}, but came from {from:?} to server {to}",
                self.from, self.to
            ));
        }
        if self
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| !snapshot.voters.are_valid())
        {
            return invalid("a snapshot with invalid voters".to_owned());
        }
        if KINDS.iter().all(|(kind, _)| *kind != self.kind) {
            return invalid(format!("unknown kind {}", self.kind));
        }
        let in_order = self
            .entries
            .windows(2)
            .all(|pair| pair[0].index.checked_add(1) == Some(pair[1].index));
        let starts_right = self.entries.first().is_none_or(|first| {
            matches!(self.kind, kind::READ_INDEX | kind::READ_INDEX_RESPONSE)
                || self.index.checked_add(1) == Some(first.index)
        });
        if !starts_right || !in_order {
            return invalid(format!(
                "the {} entries after {} are not consecutive",
                self.entries.len(),
                self.index
            ));
        }
        Ok(())
    }

    /// Converts this message to the engine's type.
    pub(crate) fn into_raft(self) -> eraftpb::Message {
        let kind = KINDS
            .into_iter()
            .find(|(kind, _)| *kind == self.kind)
            .expect("the kind was checked");
        let mut message = eraftpb::Message::default();
        message.set_msg_type(kind.1);
        message.to = self.to;
        message.from = self.from;
        message.term = self.term;
        message.log_term = self.log_term;
        message.index = self.index;
        message.set_entries(
            self.entries
                .into_iter()
                .map(into_entry)
                .collect::<Vec<_>>()
                .into(),
        );
        message.commit = self.commit;
        message.commit_term = self.commit_term;
        if let Some(snapshot) = self.snapshot {
            message.set_snapshot(into_snapshot(&snapshot));
        }
        message.reject = self.reject;
        message.reject_hint = self.reject_hint;
        message.context = self.context.into();
        message
    }
}

pub(crate) fn entry_of(entry: eraftpb::Entry) -> LogEntry {
    let index = entry.index;
    let term = entry.term;
    match entry.entry_type {
        eraftpb::EntryType::EntryNormal => LogEntry {
            index,
            term,
            data: entry.data.to_vec(),
            change: None,
        },
        _ => LogEntry {
            index,
            term,
            data: Vec::new(),
            change: VoterChange::of_raft_bytes(&entry.data),
        },
    }
}

pub(crate) fn into_entry(entry: LogEntry) -> eraftpb::Entry {
    let mut raft = eraftpb::Entry {
        index: entry.index,
        term: entry.term,
        ..eraftpb::Entry::default()
    };
    match entry.change {
        None => raft.data = entry.data.into(),
        Some(change) => {
            raft.set_entry_type(eraftpb::EntryType::EntryConfChange);
            raft.data = change.to_raft_bytes().into();
        }
    }
    raft
}

/// The inverse of [`into_snapshot`].
pub(crate) fn snapshot_of(snapshot: &eraftpb::Snapshot) -> RaftSnapshot {
    control::decode(&snapshot.data).expect("this process has encoded the snapshot")
}

/// Converts a snapshot to the engine's type. The engine treats `data` as opaque, so we encode our
/// whole snapshot there, including the header fields.
pub(crate) fn into_snapshot(snapshot: &RaftSnapshot) -> eraftpb::Snapshot {
    let mut raft = eraftpb::Snapshot::default();
    let metadata = raft.mut_metadata();
    metadata.index = snapshot.index;
    metadata.term = snapshot.term;
    *metadata.mut_conf_state() = snapshot.voters.to_conf();
    raft.data = control::encode(snapshot).into();
    raft
}
