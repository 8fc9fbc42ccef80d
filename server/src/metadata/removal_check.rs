//! This server's part in the check before a removal: it closes the memory of the last server, looks
//! for a written block, and reports the result. `crates/meta/src/removal.rs` has the whole
//! procedure.
//!
//! The memory opens again only when the log has ended the check, and never after a timeout or a
//! restart. Without replicas, the gate of the segment closes it. Replicas stop voting on these
//! blocks when they get the entry (`Replicas::set_members`).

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

/// Blocks that are searched at a time, because log entries wait meanwhile.
const STEP_BLOCKS: u64 = 1 << 16;
/// Time after which a report is sent again, and after which incomplete memory is looked at again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Runs the checks on the thread of the applier.
pub(super) struct RemovalChecker {
    id: u32,
    /// Whether the log had removed this server at its start. Its gate stays closed.
    is_removed: bool,
    segment: Arc<Segment>,
    connections: Arc<Connections>,
    replicas: Option<Arc<Replicas>>,
    pager: Option<Arc<Pager>>,
    events: SyncSender<DriverEvent>,
    search: Option<WrittenBlockSearch>,
}

/// The search for a written block.
struct WrittenBlockSearch {
    /// Membership epoch of the check.
    epoch: u64,
    /// Blocks of the address space that are not searched yet.
    left: Range<u64>,
    /// The first written block, if one was found.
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

    /// Takes the open check as of the entry at `index`, whose frees are applied.
    pub(super) fn follow(&mut self, check: Option<&RemovalCheck>, log_id: u64, index: u64) {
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
            // A restarted server may be at an earlier entry than the one that has closed the gate.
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
            // Programs that map the memory would lose their mappings at a closed gate.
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

    /// Time at which [`RemovalChecker::step`] has work.
    pub(super) fn due(&self) -> Option<Instant> {
        self.search.as_ref().map(|search| search.due)
    }

    /// Searches the next blocks or sends the report, if that is due.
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

    /// Whether the segment has all that was written. New memory is empty for another reason.
    fn has_memory(&self) -> bool {
        let is_whole = self
            .replicas
            .as_ref()
            .is_none_or(|replicas| replicas.is_whole());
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

    /// The first block that a program maps by plain addresses. It may store there at any time.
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
        // The report is repeated until the log has it.
        let _ = self.events.try_send(event);
    }
}
