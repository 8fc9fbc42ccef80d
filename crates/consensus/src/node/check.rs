//! Validates incoming Raft messages against our own state before the engine sees them.
//!
//! The engine trusts its peers. A message that no correct server would send can make it panic,
//! overflow, or persist garbage. [`crate::PeerMessage::decode`] has already checked each message's
//! format and sender.

use mcomp_meta::Entry;
use mcomp_wire::control;
use raft::StateRole;

use super::{Node, decode_snapshot};
use crate::message::{DecodeError, RaftMessage, kind};
use crate::persist::{LogEntry, RaftSnapshot};
use crate::voters::RaftPeer;

/// How far a peer's term may be ahead of ours. Each election adds one to the term, so it would take
/// months of nonstop elections to fall this far behind.
const MAX_TERM_RISE: u64 = 1 << 24;
/// The limit for log indices, and for timestamps in milliseconds. No real log ever reaches it, and
/// sums of values below it cannot overflow.
const MAX_INDEX: u64 = 1 << 53;
/// The size of a ReadIndex context: the query ID and the requesting process's nonce.
const READ_CONTEXT_BYTES: usize = 16;

impl Node {
    /// Rejects a message that no correct server would send to us in our current state.
    pub(super) fn check(&self, message: &RaftMessage) -> Result<(), DecodeError> {
        let raft = &self.raw.raft;
        let last = self.raw.raft.raft_log.last_index();
        let is_read = message.kind == kind::READ_INDEX;
        let highest = [message.index, message.commit, message.reject_hint]
            .into_iter()
            .max()
            .unwrap_or(0);
        let is_same_term = message.term == raft.term;
        let leads = raft.state == StateRole::Leader;
        let is_candidate = matches!(raft.state, StateRole::Candidate | StateRole::PreCandidate);
        let error = match message.kind {
            // The engine treats messages with term 0 as local ones. Of the messages from peers,
            // exactly the ReadIndex requests have no term.
            _ if is_read != (message.term == 0) => {
                format!("its kind {} has the term {}", message.kind, message.term)
            }
            _ if message.term > raft.term.saturating_add(MAX_TERM_RISE) => {
                format!("its term {} is too far above {}", message.term, raft.term)
            }
            _ if highest > MAX_INDEX => format!("the index {highest} is too high"),
            kind::APPEND | kind::SNAPSHOT | kind::HEARTBEAT if leads && is_same_term => {
                format!(
                    "this server leads in term {}, and another one claims to",
                    raft.term
                )
            }
            kind::APPEND => return check_entries(message),
            kind::SNAPSHOT => return self.check_snapshot(message),
            kind::APPEND_RESPONSE if leads && is_same_term && highest > last => {
                format!("it confirms entry {highest}, and the last one is {last}")
            }
            // We send vote requests only after persisting our log, so this response is bogus. It
            // could make us a leader whose last entries are not on disk.
            kind::VOTE_RESPONSE | kind::PRE_VOTE_RESPONSE
                if is_candidate && self.has_unsaved_entries() =>
            {
                "it responds to a request that was not sent yet".into()
            }
            kind::READ_INDEX | kind::READ_INDEX_RESPONSE => {
                if is_valid_read(message) {
                    return Ok(());
                }
                "a malformed read".into()
            }
            _ => return Ok(()),
        };
        Err(DecodeError::new(error))
    }

    fn has_unsaved_entries(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        !log.unstable_entries().is_empty() || log.unstable_snapshot().is_some()
    }

    /// Checks that the message's snapshot is safe to install. We skip decoding a snapshot that is
    /// older than our commit index, because the engine will ignore it.
    pub(super) fn check_snapshot(&self, message: &RaftMessage) -> Result<(), DecodeError> {
        let Some(snapshot) = &message.snapshot else {
            return Err(DecodeError::new("a snapshot is missing".into()));
        };
        if snapshot.index == 0
            || snapshot.index > MAX_INDEX
            || !(1..=message.term.min(MAX_INDEX)).contains(&snapshot.term)
        {
            let RaftSnapshot { index, term, .. } = snapshot;
            return Err(DecodeError::new(format!(
                "a snapshot of entry {index} of term {term} in term {}",
                message.term
            )));
        }
        if snapshot.index < self.raw.raft.raft_log.committed {
            return Ok(());
        }
        decode_snapshot(snapshot, self.config.space)
            .map(drop)
            .map_err(|error| DecodeError::new(error.to_string()))
    }
}

/// Checks that the entries of an append message have plausible terms, and that the state machine
/// can decode them.
fn check_entries(message: &RaftMessage) -> Result<(), DecodeError> {
    if message.index == 0 || message.log_term == 0 {
        return Err(DecodeError::new(format!(
            "entry {} cannot have term {}",
            message.index, message.log_term
        )));
    }
    let mut before = message.log_term;
    for entry in &message.entries {
        if entry.term < before || entry.term > message.term {
            let LogEntry { index, term, .. } = entry;
            return Err(DecodeError::new(format!(
                "entry {index} of term {term} follows one of term {before}"
            )));
        }
        if !is_applicable(entry) {
            return Err(DecodeError::new(format!(
                "entry {} is malformed",
                entry.index
            )));
        }
        before = entry.term;
    }
    Ok(())
}

/// Whether a ReadIndex request or response carries exactly one read context and a valid sender.
fn is_valid_read(message: &RaftMessage) -> bool {
    let [read] = &*message.entries else {
        return false;
    };
    read.data.len() == READ_CONTEXT_BYTES
        && read.change.is_none()
        && RaftPeer::of_raft_id(message.from).is_some()
}

fn is_applicable(entry: &LogEntry) -> bool {
    match &entry.change {
        Some(change) => entry.data.is_empty() && change.peer.is_valid(),
        // A new leader starts its term with an empty entry.
        None if entry.data.is_empty() => true,
        None => {
            control::decode::<Entry>(&entry.data).is_ok_and(|entry| entry.stamp.now_ms <= MAX_INDEX)
        }
    }
}
