//! Estimated size of the state in memory, and its limit. Each server stores the state, its Raft
//! snapshot and the entries since then, so the process needs several times as much.

use mcomp_wire::meta::{CommandReply, CommandResult, SessionOrigin};
use mcomp_wire::{Status, limits};

use crate::{CommandError, MetadataState};

/// Bytes of one item with its places in the indexes, without texts.
const ALLOCATION: usize = 300;
const EXTENT: usize = 60;
const LEASE: usize = 100;
const SESSION: usize = 500;
const LOCK: usize = 300;
/// A deadline, or the place of a command at a lock or a barrier. Includes the name, of up to 512
/// bytes.
const DEADLINE: usize = 600;
const REPLY: usize = 160;
/// A label, besides its key and its value.
const LABEL: usize = 64;
/// A number that a session has skipped.
pub(crate) const NUMBER: usize = 24;
/// A reference to an allocation.
pub(crate) const REFERENCE: usize = 100;
/// Share of an origin in a state that is almost full.
const MIN_SHARE: usize = 64 << 10;

impl MetadataState {
    /// Estimated bytes of the sessions of an origin, with their locks and stored replies.
    pub(crate) fn bytes_of(&self, origin: Option<SessionOrigin>) -> usize {
        let usage = self.origins.get(&origin).copied().unwrap_or_default();
        (SESSION + DEADLINE) * usage.sessions
            + (LOCK + DEADLINE) * usage.lock_links
            + usage.reply_bytes
    }

    /// Bytes that one origin may have: half as many as are free.
    pub(crate) fn share(&self) -> usize {
        (limits::MAX_METADATA_BYTES.saturating_sub(self.bytes()) / 2).max(MIN_SHARE)
    }

    /// Rejects a command that adds something to a full state, or to an origin that has its share.
    pub(crate) fn check_memory(&self, origin: Option<SessionOrigin>) -> Result<(), CommandError> {
        self.check_memory_below(limits::MAX_METADATA_BYTES)?;
        let bytes = self.bytes_of(origin);
        if bytes < self.share() {
            return Ok(());
        }
        let origin = origin.map_or_else(|| "this client".to_owned(), |origin| origin.to_string());
        let message = format!(
            "{origin} has {bytes} bytes of the metadata, which is its share: release locks, or \
             close sessions"
        );
        Err(CommandError::new(Status::Busy, message))
    }

    /// Estimated bytes of the state.
    pub fn bytes(&self) -> usize {
        ALLOCATION * self.allocations.len()
            + EXTENT * self.extents.len()
            + LEASE * self.leases.len()
            + SESSION * self.sessions.len()
            + LOCK * (self.locks.len() + self.barriers.len())
            + DEADLINE * (self.expiries.len() + self.lock_links)
            + self.text_bytes
            + self.reply_bytes
    }

    /// Like `check_memory` for allocations, which leave an eighth to sessions and locks.
    pub(crate) fn check_memory_for_allocation(
        &self,
        origin: Option<SessionOrigin>,
    ) -> Result<(), CommandError> {
        self.check_memory_below(limits::MAX_METADATA_BYTES / 8 * 7)?;
        self.check_memory(origin)
    }

    fn check_memory_below(&self, max: usize) -> Result<(), CommandError> {
        let bytes = self.bytes();
        if bytes < max {
            return Ok(());
        }
        let message = format!(
            "the metadata has {bytes} bytes of at most {max}: free allocations, or use fewer \
             labels"
        );
        Err(CommandError::new(Status::Full, message))
    }
}

/// Bytes of the name and the labels of an allocation.
pub(crate) fn of_texts(name: Option<&String>, labels: &[(String, String)]) -> usize {
    name.map_or(0, |name| 2 * name.len())
        + labels
            .iter()
            .map(|(key, value)| key.len() + value.len() + LABEL)
            .sum::<usize>()
}

pub(crate) fn of_reply(reply: &Result<CommandReply, CommandError>) -> usize {
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => return REPLY + error.message.len(),
    };
    let result_bytes = match &reply.result {
        CommandResult::Allocation(allocation) => {
            size_of_val(&**allocation)
                + size_of_val(allocation.extents.as_slice())
                + of_texts(allocation.name.as_ref(), &allocation.labels)
        }
        _ => 0,
    };
    REPLY + result_bytes + size_of_val(reply.ended_on.as_slice())
}
