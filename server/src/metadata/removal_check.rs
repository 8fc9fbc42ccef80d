//! Checks that a server holds no data before it is removed from the cluster. We close the server's
//! memory to requests, scan it for a block that a program has written, and report the result to the
//! log. `crates/meta/src/removal.rs` describes the whole procedure.
//!
//! Only a log entry that ends the check reopens the memory; a timeout or restart never does.
//! Without replicas, we close the memory with a flag in the segment. With replicas, every replica
//! stops voting on the affected blocks as soon as it sees the entry that starts the check
//! (`Replicas::set_members`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use mcomp_pager::Pager;
use mcomp_shm::{MemoryState, Segment};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::members::RemovalCheck;
use mcomp_wire::meta::{Command, CommandRequest};

use super::pending::ReplyTarget;
use super::{DriverEvent, MetadataContext};
use crate::connections::Connections;
use crate::replica::Replicas;

/// Number of blocks that we scan in one go, since log entries have to wait meanwhile.
const STEP_BLOCKS: u64 = 1 << 16;
/// Delay before we resend the result, or check again whether the memory has become complete.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs removal checks in small steps on the applier thread.
pub(super) struct RemovalChecker {
    id: u32,
    /// Whether this server had already been removed when it started. If so, its memory stays
    /// closed.
    is_removed: bool,
    segment: Arc<Segment>,
    connections: Arc<Connections>,
    replicas: Option<Arc<Replicas>>,
    pager: Option<Arc<Pager>>,
    events: SyncSender<DriverEvent>,
    search: Option<WrittenBlockSearch>,
}

/// The progress of a scan for a block that contains data.
struct WrittenBlockSearch {
    /// The membership epoch in which the check was started, which identifies it.
    epoch: u64,
    /// The cluster-wide block numbers that remain to be scanned.
    left: Range<u64>,
    /// The first block found to contain data.
    found: Option<u64>,
    due: Instant,
}

impl RemovalChecker {
    pub(super) fn new(
        id: u32,
        context: &MetadataContext,
        events: SyncSender<DriverEvent>,
    ) -> RemovalChecker {
        let segment = Arc::clone(&context.segment);
        let connections = Arc::clone(&context.connections);
        let replicas = context.replicas.clone();
        let pager = context.pager.clone();
        RemovalChecker {
            id,
            is_removed: context.is_removed,
            segment,
            connections,
            replicas,
            pager,
            events,
            search: None,
        }
    }

    /// Starts, continues or cancels the scan according to `check`, the removal check that is
    /// pending as of log entry `index`. The caller must already have applied all frees up to that
    /// entry.
    pub(super) fn set_pending(&mut self, check: Option<&RemovalCheck>, log_id: u64, index: u64) {
        if self.is_removed {
            return;
        }
        let check = check.filter(|check| match &self.replicas {
            Some(replicas) => replicas
                .placement()
                .replica_of(self.id, check.server)
                .is_some(),
            None => check.server == self.id,
        });
        let Some(check) = check else {
            self.search = None;
            // Reopen the memory, unless we are still replaying the log after a restart and haven't
            // yet reached the entry that closed it.
            if self.segment.is_closed_for_removal()
                && log_id != 0
                && index >= self.segment.ended_index(log_id)
            {
                self.segment.set_closed_for_removal(false);
            }
            return;
        };
        if check.unwritten_on.contains(&self.id) {
            self.search = None;
        } else if self
            .search
            .as_ref()
            .is_none_or(|search| search.epoch != check.epoch)
        {
            let blocks = self.segment.blocks() / u64::from(check.replicas);
            let left = u64::from(check.server) * blocks..u64::from(check.server + 1) * blocks;
            // Look for mappings first. They fail the check anyway, and closing the memory would
            // needlessly revoke them.
            let found = self.first_mapped();
            if self.replicas.is_none() && found.is_none() {
                self.close_gate(log_id, index);
            }
            let found = found.or_else(|| self.first_mapped());
            self.search = Some(WrittenBlockSearch {
                epoch: check.epoch,
                left,
                found,
                due: Instant::now(),
            });
        }
    }

    fn close_gate(&self, log_id: u64, index: u64) {
        self.segment.raise_ended_index(log_id, index);
        self.segment.set_closed_for_removal(true);
        self.connections.wait_for_requests(0);
    }

    /// Returns when [`RemovalChecker::step`] should next run.
    pub(super) fn due(&self) -> Option<Instant> {
        self.search.as_ref().map(|search| search.due)
    }

    /// Scans the next blocks, or reports the result once the scan is done. Does nothing if no step
    /// is due.
    pub(super) fn step(&mut self) {
        let Some(mut search) = self.search.take_if(|search| search.due <= Instant::now()) else {
            return;
        };
        if !self.has_memory() {
            search.due = Instant::now() + RETRY_DELAY;
        } else if search.found.is_none() && !search.left.is_empty() {
            let end = search.left.end.min(search.left.start + STEP_BLOCKS);
            search.found = (search.left.start..end).find(|block| self.is_written(*block));
            search.left.start = end;
        } else {
            self.report(&search);
            search.due = Instant::now() + RETRY_DELAY;
        }
        self.search = Some(search);
    }

    /// Returns whether the segment contains everything that was written to it. Scanning lost or
    /// half-rebuilt memory would wrongly find it empty.
    fn has_memory(&self) -> bool {
        let is_whole = self
            .replicas
            .as_ref()
            .is_none_or(|replicas| replicas.can_vote_on_all_blocks());
        is_whole
            && self.segment.memory_state() == MemoryState::Accepted
            && !self.segment.is_restoring()
    }

    fn is_written(&self, block: u64) -> bool {
        match &self.replicas {
            Some(replicas) => replicas.is_written(block),
            None => self.segment.is_written(block % self.segment.blocks()),
        }
    }

    /// Returns the first block that a program has mapped by plain address rather than through an
    /// allocation. That block counts as written, because the program can store to it at any time.
    fn first_mapped(&self) -> Option<u64> {
        let mapped = self.pager.as_ref()?.mapped_by_address();
        let first = mapped.iter().map(|blocks| blocks.start).min()?;
        Some(u64::from(self.id) * self.segment.blocks() + first)
    }

    fn report(&self, search: &WrittenBlockSearch) {
        let written = search.found.map(|block| block * BLOCK_SIZE);
        let command = Command::RemovalChecked {
            server: self.id,
            epoch: search.epoch,
            written,
        };
        let event = DriverEvent::Command(
            CommandRequest::without_session(command),
            ReplyTarget::Thread(sync_channel(1).0),
        );
        // Best effort: we keep resending the result until it appears in the log.
        let _ = self.events.try_send(event);
    }
}
