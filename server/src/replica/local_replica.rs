//! The Paxos acceptor state of a single block, stored in this server's segment.

use mcomp_quorum::{Ballot, Gap, OpId, OpStatus, Proposal, Register, Replica, Search};
use mcomp_shm::{Accepted, REGISTER_BYTES, ReplicaState, Segment, SegmentReader};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::replica::{BLOCK_LEN, BlockValue};

use super::block_buffer::BlockBuffer;
use super::block_contents::{self, BlockContents, BlockOpReply};
use super::history::History;
use crate::memory::word_of;
use crate::session::waiters::Waiters;

/// This server's replica of one block. The caller must hold the lock of the block's shard.
pub(super) struct LocalReplica<'a> {
    pub(super) segment: &'a Segment,
    /// The block's position in the segment.
    pub(super) block: u64,
    /// Whether this server has joined the replica set. It doesn't vote until then.
    pub(super) is_member: bool,
    /// The shard's operation history, and the cluster-wide block number under which to record and
    /// search.
    history: Option<(&'a mut History, u64)>,
    /// The clients that might be waiting for a word to change, and the block's cluster-wide number.
    waiters: Option<(&'a Waiters, u64)>,
    /// The gaps in our operation history that searches have run into. The caller asks the other
    /// replicas to fill them.
    pub(super) gaps: Vec<Gap>,
}

impl<'a> LocalReplica<'a> {
    /// Creates a replica that neither records history nor wakes waiting clients. `block` is its
    /// position in the segment.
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

    /// Attaches the shard's operation history. `block` is the cluster-wide block number.
    pub(super) fn with_history(self, history: &'a mut History, block: u64) -> LocalReplica<'a> {
        LocalReplica {
            history: Some((history, block)),
            ..self
        }
    }

    /// Makes the replica wake waiting clients whenever it stores a value. `block` is the
    /// cluster-wide block number.
    pub(super) fn with_waiters(self, waiters: &'a Waiters, block: u64) -> LocalReplica<'a> {
        LocalReplica {
            waiters: Some((waiters, block)),
            ..self
        }
    }

    /// Like [`Replica::accept`], but stores a value directly from its wire representation.
    pub(super) fn store(&mut self, ballot: Ballot, promised: Ballot, value: &BlockValue<'_>) {
        let register = block_contents::to_segment(promised, ballot, value);
        if value.page.is_none() && self.has_value(Ballot::ZERO) {
            // A block that was never written is zeros already, as are most blocks of a new array.
            self.segment.set_register_of_zeros(self.block, &register);
        } else {
            let page = value.page.unwrap_or(&[0; BLOCK_LEN]);
            self.segment.set_register(self.block, page, &register);
        }
        self.wake_waiters();
    }

    /// Stores a value by copying it from another server's segment. Returns false if that segment no
    /// longer has the wanted value.
    pub(super) fn copy_from(
        &mut self,
        segment: &SegmentReader,
        wanted: Accepted,
        promised: Ballot,
    ) -> bool {
        let is_taken =
            self.segment
                .copy_register_from(self.block, segment, wanted, promised.to_bits());
        self.wake_waiters();
        is_taken
    }

    /// Wakes the clients that are waiting for a word in this block. The value might not be chosen
    /// by a majority yet, but that is fine: a woken client does a quorum read that includes this
    /// replica, which completes the round.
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
            && match self.segment.replica_state() {
                ReplicaState::Complete => true,
                ReplicaState::Rebuilding => self.segment.is_rebuilt(self.block),
                ReplicaState::Unknown => false,
            }
    }

    fn promised(&self) -> Ballot {
        Ballot::from_bits(self.segment.ballots(self.block).0)
    }

    fn accepted(&self) -> Ballot {
        Ballot::from_bits(self.segment.ballots(self.block).1)
    }

    /// A torn block needs a whole value, since a change would pass off its damaged bytes as valid.
    fn has_value(&self, ballot: Ballot) -> bool {
        self.accepted() == ballot && !self.segment.is_torn(self.block)
    }

    fn value(&self) -> Register<BlockContents> {
        let mut register = [0; REGISTER_BYTES];
        let contents =
            BlockBuffer::new(|bytes| self.segment.register(self.block, bytes, &mut register));
        block_contents::from_segment(contents, &register)
    }

    fn value_without_contents(&self) -> Register<BlockContents> {
        let mut register = [0; REGISTER_BYTES];
        self.segment.read_register_only(self.block, &mut register);
        block_contents::from_segment(BlockBuffer::left_out(), &register)
    }

    fn promise(&mut self, ballot: Ballot) {
        self.segment.promise(self.block, ballot.to_bits());
    }

    fn fill(&mut self, promised: Ballot, accepted: Ballot, value: Register<BlockContents>) {
        // We can skip storing a block that was never written, but only if our own slot is unused
        // too. It might still contain a block from a server that has been removed.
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

    fn search(&mut self, mut search: Search<BlockOpReply>) -> OpStatus<BlockOpReply> {
        let Some((history, block)) = &self.history else {
            return OpStatus::Unknown;
        };
        let recalled = history.search(*block, &mut search);
        if recalled == OpStatus::Unknown {
            self.gaps.push(search.gap());
        }
        recalled
    }
}
