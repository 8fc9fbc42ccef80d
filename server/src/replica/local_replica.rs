//! This server's replica of one block, in its segment.

use mcomp_quorum::{Ballot, Gap, OpId, Proposal, Recalled, Register, Replica, Search};
use mcomp_shm::{Accepted, REGISTER_BYTES, ReplicaState, Segment, SegmentReader};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::replica::{BLOCK_LEN, BlockValue};

use super::block_buffer::BlockBuffer;
use super::block_contents::{self, BlockContents, BlockOpReply};
use super::history::History;
use crate::memory::word_of;
use crate::session::waiters::Waiters;

/// A replica. The caller holds the lock of the block's shard.
pub(super) struct LocalReplica<'a> {
    pub(super) segment: &'a Segment,
    /// Number of the block in the segment.
    pub(super) block: u64,
    /// Whether this server has joined the replicas. Otherwise it has no vote.
    pub(super) is_member: bool,
    /// History of the shard, with the number of the block in the address space.
    history: Option<(&'a mut History, u64)>,
    /// Connections that a stored value may wake, with the number of the block in the address space.
    waiters: Option<(&'a Waiters, u64)>,
    /// Places at which searches in the history have ended without an outcome.
    pub(super) gaps: Vec<Gap>,
}

impl<'a> LocalReplica<'a> {
    /// A replica without a history. `block` is its number in the segment.
    pub(super) fn new(segment: &'a Segment, block: u64, is_member: bool) -> LocalReplica<'a> {
        LocalReplica {
            segment,
            block,
            is_member,
            history: None,
            waiters: None,
            gaps: Vec::new(),
        }
    }

    /// The same replica with the history of its shard. `block` is its number in the address space.
    pub(super) fn with_history(self, history: &'a mut History, block: u64) -> LocalReplica<'a> {
        LocalReplica {
            history: Some((history, block)),
            ..self
        }
    }

    /// The same replica, whose stored values wake connections. `block` is its number in the address
    /// space.
    pub(super) fn with_waiters(self, waiters: &'a Waiters, block: u64) -> LocalReplica<'a> {
        LocalReplica {
            waiters: Some((waiters, block)),
            ..self
        }
    }

    /// Stores a value from a frame: see [`Replica::accept`].
    pub(super) fn store(&mut self, ballot: Ballot, promised: Ballot, value: &BlockValue<'_>) {
        let register = block_contents::to_segment(promised, ballot, value);
        self.segment
            .set_register(self.block, value.page.unwrap_or(&[0; BLOCK_LEN]), &register);
        self.wake_waiters();
    }

    /// Copies a value from another segment. Returns false if that one has another value by now.
    pub(super) fn copy_from(
        &mut self,
        segment: &SegmentReader,
        wanted: Accepted,
        promised: Ballot,
    ) -> bool {
        let is_taken = self
            .segment
            .take_register(self.block, segment, wanted, promised.to_bits());
        self.wake_waiters();
        is_taken
    }

    /// The value may not be final yet. The read of a woken connection includes this replica, and so
    /// completes the round.
    fn wake_waiters(&self) {
        let Some((waiters, block)) = self.waiters.filter(|(waiters, _)| waiters.has_any()) else {
            return;
        };
        let peek = |addr| word_of(self.segment, self.block * BLOCK_SIZE + addr % BLOCK_SIZE);
        waiters.wake(block * BLOCK_SIZE..(block + 1) * BLOCK_SIZE, peek);
    }
}

impl Replica for LocalReplica<'_> {
    type Value = Register<BlockContents>;

    fn votes(&self) -> bool {
        self.is_member
            && match self.segment.life() {
                ReplicaState::Complete => true,
                ReplicaState::Rebuilding => self.segment.is_filled(self.block),
                ReplicaState::Unknown => false,
            }
    }

    fn promised(&self) -> Ballot {
        Ballot::from_bits(self.segment.ballots(self.block).0)
    }

    fn accepted(&self) -> Ballot {
        Ballot::from_bits(self.segment.ballots(self.block).1)
    }

    fn value(&self) -> Register<BlockContents> {
        let mut register = [0; REGISTER_BYTES];
        let contents =
            BlockBuffer::new(|bytes| self.segment.register(self.block, bytes, &mut register));
        block_contents::from_segment(contents, &register)
    }

    fn value_without_contents(&self) -> Register<BlockContents> {
        let mut register = [0; REGISTER_BYTES];
        self.segment.register_alone(self.block, &mut register);
        block_contents::from_segment(BlockBuffer::left_out(), &register)
    }

    fn promise(&mut self, ballot: Ballot) {
        self.segment.promise(self.block, ballot.to_bits());
    }

    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: Register<BlockContents>) {
        // The place may still have a block of a server that was removed.
        let ballots = [accepted, promised, self.promised(), self.accepted()];
        if ballots.iter().any(|ballot| *ballot > Ballot::ZERO) {
            self.accept(accepted, promised, &value);
        }
        self.segment.mark_rebuilt(self.block);
    }

    fn accept(&mut self, ballot: Ballot, promised: Ballot, value: &Register<BlockContents>) {
        block_contents::with_value(value, |value| self.store(ballot, promised, &value));
    }

    fn witness(&mut self, proposal: Proposal<impl ExactSizeIterator<Item = (OpId, BlockOpReply)>>) {
        if let Some((history, block)) = &mut self.history {
            history.record(*block, proposal);
        }
    }

    fn search(&mut self, mut search: Search<BlockOpReply>) -> Recalled<BlockOpReply> {
        let Some((history, block)) = &self.history else {
            return Recalled::Unknown;
        };
        let recalled = history.search(*block, &mut search);
        if recalled == Recalled::Unknown {
            self.gaps.push(search.gap());
        }
        recalled
    }
}
