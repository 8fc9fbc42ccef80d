//! Estimates how much memory the metadata uses, and enforces the overall limit and a quota per
//! client origin (address or local user).
//!
//! A server also holds a Raft snapshot of the state and the log entries since then, so its real
//! memory use is several times the estimate.

use mcomp_wire::meta::{CommandReply, CommandResult, SessionOrigin};
use mcomp_wire::{Status, limits};

use crate::records::{SoftReference, StoredCommand};
use crate::{CommandError, MetadataState};

/// Estimated bytes per item, including its index entries but excluding strings.
const ALLOCATION: usize = 300;
const EXTENT: usize = 60;
const LEASE: usize = 100;
const SESSION: usize = 500;
const LOCK: usize = 300;
/// Estimated bytes per pending deadline, and per command that holds or waits for a lock or barrier.
/// This includes a name of up to 512 bytes.
const DEADLINE: usize = 600;
const REPLY: usize = 160;
/// Estimated bytes per label, excluding its key and value.
const LABEL: usize = 64;
/// Estimated bytes per command number that a session has skipped.
pub(crate) const NUMBER: usize = 24;
/// Estimated bytes per reference to a mapped allocation.
pub(crate) const REFERENCE: usize = 100;
/// The minimum quota per client origin, which applies when the metadata is almost full.
const MIN_SHARE: usize = 64 << 10;

impl MetadataState {
    /// Estimates the bytes used by all sessions from `origin`, including their locks and cached
    /// replies.
    pub(crate) fn bytes_of(&self, origin: Option<SessionOrigin>) -> usize {
        let usage = self.origins.get(&origin).copied().unwrap_or_default();
        (SESSION + DEADLINE) * usage.sessions
            + (LOCK + DEADLINE) * usage.lock_links
            + usage.reply_bytes
    }

    /// Returns the current quota per client origin, which is half of the metadata's remaining
    /// capacity.
    pub(crate) fn share(&self) -> usize {
        (limits::MAX_METADATA_BYTES.saturating_sub(self.bytes()) / 2).max(MIN_SHARE)
    }

    /// Fails if the metadata is full or `origin` has exhausted its quota. Call this before adding
    /// anything to the state.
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

    /// Estimates the state's memory use in bytes.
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

    /// Like `check_memory`, but for allocations. They can fill only seven eighths of the limit, so
    /// that sessions and locks keep working.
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

/// Estimates the bytes used by an allocation's name and labels. The name counts twice, because the
/// name index holds a copy.
pub(crate) fn of_texts(name: Option<&String>, labels: &[(String, String)]) -> usize {
    name.map_or(0, |name| 2 * name.len())
        + labels
            .iter()
            .map(|(key, value)| key.len() + value.len() + LABEL)
            .sum::<usize>()
}

/// Estimates the bytes that a soft reference uses in addition to [`REFERENCE`].
pub(crate) fn of_soft_reference(SoftReference { entry, .. }: &SoftReference) -> usize {
    ALLOCATION + size_of_val(entry.extents.as_slice()) + size_of_val(entry.zeroed.as_slice())
}

pub(crate) fn of_reply(reply: &Result<CommandReply, CommandError>) -> usize {
    let reply = match reply {
        Ok(reply) => reply,
        Err(error) => return REPLY + error.message.len(),
    };
    let result_bytes = match &reply.result {
        CommandResult::Allocation(allocation)
        | CommandResult::RetainedSoftly { allocation, .. } => {
            size_of_val(&**allocation)
                + size_of_val(allocation.extents.as_slice())
                + of_texts(allocation.name.as_ref(), &allocation.labels)
        }
        _ => 0,
    };
    REPLY + result_bytes + size_of_val(reply.ended_on.as_slice())
}

/// Estimates the bytes of a command that a session remembers.
pub(crate) fn of_command(command: &StoredCommand) -> usize {
    command.reply.as_ref().map_or(REPLY, of_reply)
}
