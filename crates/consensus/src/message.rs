//! Messages between servers about the metadata.
//!
//! They have an encoding of their own, so Raft's decoder never sees bytes from a socket or a disk.
//! A decoded message has a valid form and a matching sender. [`crate::Node::receive`] checks its
//! numbers.

use mcomp_wire::control;
use mcomp_wire::meta::CommandRequest;
use raft::eraftpb;
use serde::{Deserialize, Serialize};

use crate::persist::{LogEntry, RaftSnapshot};
use crate::voters::{RaftPeer, VoterChange};

/// A message from one server to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// A message of the Raft engine.
    Raft(Box<RaftMessage>),
    /// A command that is forwarded to the leader.
    Forward(CommandRequest),
    /// The sender's log. Sent when a connection begins.
    Log(LogState),
    /// The sender has applied the entries up to this index to its memory. The node ignores this
    /// message.
    Applied(u64),
    /// State of the sender, sent over each link at a fixed interval and after a change. The node
    /// ignores this message.
    Alive(PeerState),
    /// The sender applied the last entry with a time so long ago. A restarted server does not know
    /// that itself.
    Elapsed {
        /// Index of the entry.
        index: u64,
        /// Time since then in milliseconds.
        ms: u64,
    },
    /// The list of the leader, sent with its [`PeerMessage::Alive`]. The node ignores this message.
    Unwell {
        /// Number of servers. Those that are not in the list are whole.
        servers: u32,
        /// Ids of the servers that are not whole, each with its state, or with `None` if it is
        /// gone.
        unwell: Vec<(u32, Option<PeerState>)>,
    },
    /// The sender is a lazy learner, and waits for an entry.
    Hurry,
}

/// State of a server as it tells it to the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerState {
    /// The server has all of its memory and metadata.
    pub is_whole: bool,
    /// The server has all of its blocks. False while they are rebuilt.
    pub has_memory: bool,
}

/// State of a server's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogState {
    /// It has no log, and its memory is new too.
    New,
    /// It has a log.
    Present,
    /// It has no log, but its memory has followed one. So the cluster is not new.
    Lost,
}

/// A message of the Raft engine.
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
    /// Number of the sender's log.
    pub(crate) log_number: u64,
    /// A [`crate::Voters::changed_at`]. A leader sends the one that all servers have stored if the
    /// cluster is ready, and otherwise 0. Other members send the one that they have stored.
    pub(crate) stored_change: u64,
}

/// The reason why a message is invalid, or not from this peer.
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

    /// Decodes a message that `from` has sent to server `to`.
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

/// Numbers of the kinds on the wire.
pub(crate) mod kind {
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const APPEND_RESPONSE: u8 = 2;
    pub(crate) const VOTE: u8 = 3;
    pub(crate) const VOTE_RESPONSE: u8 = 4;
    pub(crate) const SNAPSHOT: u8 = 5;
    pub(crate) const HEARTBEAT: u8 = 6;
    /// The entries of the next two kinds are not log entries.
    pub(crate) const READ_INDEX: u8 = 8;
    pub(crate) const READ_INDEX_RESPONSE: u8 = 9;
    pub(crate) const PRE_VOTE: u8 = 10;
    pub(crate) const PRE_VOTE_RESPONSE: u8 = 11;
    pub(crate) const TIMEOUT_NOW: u8 = 12;
}

/// The kinds of messages between servers, and their numbers on the wire.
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

    /// Whether a leader or a candidate sends this message. All others respond to such a one.
    pub(crate) fn is_request(&self) -> bool {
        self.is_from_leader()
            || matches!(self.kind, kind::VOTE | kind::PRE_VOTE | kind::TIMEOUT_NOW)
    }

    /// Converts a message of the engine; `None` for kinds that stay inside a server.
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
        // A former leader forwards a ReadIndex request with the id of its original sender.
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

    /// Converts the message to the type of the engine.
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

/// The engine only passes the data on, so they contain the whole snapshot.
pub(crate) fn into_snapshot(snapshot: &RaftSnapshot) -> eraftpb::Snapshot {
    let mut raft = eraftpb::Snapshot::default();
    let metadata = raft.mut_metadata();
    metadata.index = snapshot.index;
    metadata.term = snapshot.term;
    *metadata.mut_conf_state() = snapshot.voters.to_conf();
    raft.data = control::encode(snapshot).into();
    raft
}
