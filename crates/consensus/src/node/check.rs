//! Checks of Raft messages against the state of this server, before it changes or stores anything.
//!
//! The engine trusts its peers: it panics, overflows or stores nonsense after messages that no
//! correct server sends. [`crate::PeerMessage::decode`] has checked the form and the sender before.

use mcomp_meta::Entry;
use mcomp_wire::control;
use raft::StateRole;

use super::{Node, decode_snapshot};
use crate::message::{DecodeError, RaftMessage, kind};
use crate::persist::{LogEntry, RaftSnapshot};
use crate::voters::RaftPeer;

/// Maximum difference between the terms of two servers. Each election raises the term by one, so
/// years pass until one server is that far behind.
const MAX_TERM_RISE: u64 = 1 << 24;
/// Maximum index of an entry, and maximum time in one, in milliseconds. A log gets there after
/// millions of years, and sums with these numbers cannot overflow.
const MAX_INDEX: u64 = 1 << 53;
/// Bytes of the context of a ReadIndex request: the number of the read, and a random number of its
/// process.
const READ_CONTEXT_BYTES: usize = 16;

impl Node {
    /// Returns an error for a message that a correct server does not send to this one.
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
            // The engine treats messages without a term as its own.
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
            // The response would make this server a leader whose last entries are not on its disk.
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

    /// Checks that a snapshot can replace the state of this server. Older ones are ignored later.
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

/// Checks that the entries can follow the one before them, and can be applied.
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
        // The first entry of a leader is empty.
        None if entry.data.is_empty() => true,
        None => {
            control::decode::<Entry>(&entry.data).is_ok_and(|entry| entry.stamp.now_ms <= MAX_INDEX)
        }
    }
}
