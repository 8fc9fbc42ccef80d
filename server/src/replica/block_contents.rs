//! The value that the replicas of a block agree on, the operations that change it, and its
//! encodings in the segment and on the wire.
//!
//! Paxos replicates a *register*, which consists of the block's contents and the results of its
//! most recent operations. Those results let any replica deduplicate a retry.

use std::sync::Arc;

use mcomp_quorum::{Ballot, Change, Object, OpId, Origin, Parts, Proposal, Register};
use mcomp_shm::REGISTER_BYTES;
use mcomp_wire::replica::{
    BLOCK_LEN, BlockChange, BlockFence, BlockStep, BlockValue, MAX_FENCES, MAX_RESULTS, OpResult,
    Runs,
};
use mcomp_wire::{Accumulation, AtomicOp, Pattern, Source, StridedRange};

use super::block_buffer::{BlockBuffer, FreeList};

/// A replicated block's data, together with the ownership and fencing state that is replicated with
/// it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct BlockContents {
    pub(super) bytes: BlockBuffer,
    /// The Raft log entry for which the block was last handed to a new owner. Like the token
    /// numbers in `fences`, it is tagged with the log's ID by [`log_number`].
    pub(super) generation: u64,
    /// Whether the block was part of an allocation when it was last written. If so, its bytes are
    /// just leftovers once the allocation is freed, and don't prevent removing the server.
    pub(super) was_allocated: bool,
    /// See [`BlockValue::is_handle_only`].
    pub(super) is_handle_only: bool,
    /// The highest fencing token that this block has seen for each of a few locks or leases, namely
    /// those with the highest tokens. We reject an operation with a lower token for the same lock
    /// or lease, even if an out-of-date server has admitted it.
    pub(super) fences: [BlockFence; MAX_FENCES],
}

impl std::fmt::Debug for BlockContents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockContents")
            .field("generation", &self.generation)
            .finish_non_exhaustive()
    }
}

/// How [`BlockContents`] differ from an earlier version. All fields but `runs` are the new values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BlockDiff {
    /// Valid [`Runs`] with the bytes that differ, or `None` if the new bytes are all zeros.
    runs: Option<Arc<[u8]>>,
    generation: u64,
    was_allocated: bool,
    is_handle_only: bool,
    fences: [BlockFence; MAX_FENCES],
}

impl BlockDiff {
    fn runs(&self) -> Option<Runs<'_>> {
        let bytes = self.runs.as_deref()?;
        Some(Runs::parse(bytes).expect("we have encoded or checked these runs"))
    }
}

/// An operation on a block, along with what we need to check that it is still allowed.
/// `fence.number` is 0 if the request has no fencing token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FencedOp {
    pub(super) op: Op,
    pub(super) fence: BlockFence,
    /// The last log entry that the coordinating server had applied when it admitted the request,
    /// tagged by [`log_number`]. `None` for operations that are exempt from ownership checks,
    /// namely the servers' own and those of a restore.
    pub(super) known: Option<u64>,
    /// The highest token number that the coordinating server knew when it admitted the request,
    /// tagged like `known`. No token up to this one had superseded `fence`.
    pub(super) newest_token: u64,
    /// Whether any part of the block is allocated. The coordinator fills this in.
    pub(super) is_allocated: bool,
    pub(super) source: WriteSource,
}

/// How a write reaches its block, which decides whether snapshots omit the block once it is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum WriteSource {
    /// By plain address.
    Address,
    /// Through a handle, with the generation of its allocation.
    Handle,
    /// From a restore whose allocation table covers the whole block. `log_start` is entry 0 of the
    /// log that receives the table, tagged by [`log_number`].
    RestoredAllocation { log_start: u64 },
}

/// Returns whether the server that admitted a request already knew about the block's current owner.
/// `known` is the last log entry that the server had applied (see [`FencedOp`]), and `generation`
/// is the entry that assigned the owner.
///
/// A `generation` from a different log counts as older, because a new log starts only when the
/// previous one is lost. A server without a log (`known` is 0) knows of no owner.
pub(super) fn is_known(known: Option<u64>, generation: u64) -> bool {
    let Some(known) = known else {
        return true;
    };
    let has_newer_owner = generation != known && has_reached(generation, known);
    generation == 0 || (known > 0 && !has_newer_owner)
}

/// A modification within a single block. `within` is always a byte offset in the block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Op {
    /// Overwrites the whole block.
    Whole(BlockBuffer),
    Patch {
        within: usize,
        bytes: Box<[u8]>,
    },
    Vectored(Box<VectoredOp>),
    Fill {
        within: usize,
        len: usize,
        byte: u8,
    },
    Atomic {
        within: usize,
        op: AtomicOp,
        operand: u64,
        expected: u64,
    },
    Cas16 {
        within: usize,
        expected: u128,
        new: u128,
    },
    /// Changes no bytes, but records the request's fencing token so that earlier holders can no
    /// longer write. Under the retry ID of an abandoned operation, it takes that operation's place.
    Touch,
    /// Changes no bytes, but forbids all operations with lower numbers that haven't been executed.
    ExpireOlder,
    /// Prepares bytes for the owner that log entry `generation` assigned, and zeroes them unless
    /// the owner `keeps_contents`. Idempotent: does nothing if the block was already prepared for
    /// this entry or a later one.
    Zero {
        within: usize,
        len: usize,
        generation: u64,
        keeps_contents: bool,
    },
}

/// The pieces of a vectored write or an accumulation that fall into one block, in request order.
/// They can overlap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct VectoredOp {
    /// How the data is combined with the old bytes, or `None` if it overwrites them.
    accumulation: Option<Accumulation>,
    pattern: Arc<Pattern>,
    /// The `addr` (an offset in the block), `len` and `skip` of each piece's [`StridedRange`].
    pieces: Vec<[u64; 3]>,
    /// The data of all pieces, concatenated.
    data: Vec<u8>,
}

impl VectoredOp {
    pub(super) fn new(accumulation: Option<Accumulation>, pattern: Arc<Pattern>) -> VectoredOp {
        VectoredOp {
            accumulation,
            pattern,
            pieces: Vec::new(),
            data: Vec::new(),
        }
    }

    /// Adds a piece, which must lie within the block and have this operation's pattern.
    pub(super) fn push(&mut self, piece: StridedRange<'_>, data: Source<'_>) {
        self.pieces
            .push([piece.addr % BLOCK_LEN as u64, piece.len, piece.skip]);
        data.append_to(&mut self.data);
    }

    /// Returns the equivalent block operation. A write of the whole block becomes [`Op::Whole`],
    /// which doesn't need the block's old contents.
    pub(super) fn finish(self) -> Op {
        match (self.accumulation, &self.pieces[..], self.data.as_array()) {
            (None, [_], Some(whole)) => Op::Whole(BlockBuffer::copied(whole)),
            _ => Op::Vectored(Box::new(self)),
        }
    }

    fn ranges(&self) -> impl Iterator<Item = StridedRange<'_>> {
        self.pieces.iter().map(|&[addr, len, skip]| StridedRange {
            addr,
            len,
            skip,
            pattern: &self.pattern,
        })
    }

    fn apply(&self, block: &mut [u8]) {
        let mut data = &self.data[..];
        let mut results = Vec::new();
        for range in self.ranges() {
            let mut bytes = data
                .split_off(..range.len as usize)
                .expect("data of a piece");
            if let Some(accumulation) = self.accumulation {
                results.resize(bytes.len(), 0);
                range.gather(block, &mut results);
                accumulation.apply(&mut results, bytes);
                bytes = &results;
            }
            range.scatter(bytes, block);
        }
    }
}

/// The result of applying an operation to a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BlockOpReply {
    pub(super) previous: u128,
    pub(super) applied: bool,
    /// Whether the operation was rejected because a newer fencing token has been used on this
    /// block.
    pub(super) is_fenced: bool,
}

impl BlockOpReply {
    fn of(previous: u128, applied: bool) -> BlockOpReply {
        BlockOpReply {
            previous,
            applied,
            is_fenced: false,
        }
    }
}

/// Every new Raft log numbers its entries and fencing tokens from 1 again. To keep them apart,
/// blocks store these numbers with a tag in the upper 16 bits, namely the low 16 bits of the log's
/// ID.
const LOG_SHIFT: u32 = 48;

/// Tags a log index or fencing token number with the ID of its log, which is the form that blocks
/// store.
pub(super) fn log_number(number: u64, log_id: u64) -> u64 {
    number | (log_id << LOG_SHIFT)
}

/// Returns the lowest tagged number of the log that `number` belongs to.
fn log_start(number: u64) -> u64 {
    (number >> LOG_SHIFT) << LOG_SHIFT
}

/// Returns whether two tagged numbers belong to the same log and `number` is at least `other`.
pub(super) fn has_reached(number: u64, other: u64) -> bool {
    (number >> LOG_SHIFT) == (other >> LOG_SHIFT) && number >= other
}

impl BlockContents {
    fn note_source(&mut self, source: WriteSource) {
        match source {
            WriteSource::Address => self.is_handle_only = false,
            WriteSource::Handle => {}
            WriteSource::RestoredAllocation { log_start } => {
                self.is_handle_only = true;
                // Record which log knows the block's owner, since only that log can free it.
                if !has_reached(self.generation, log_start) {
                    self.generation = log_start;
                }
            }
        }
    }

    /// Records a fencing token. Returns false if the block has already seen a newer token for the
    /// same lock or lease.
    fn accept_fence(&mut self, new: BlockFence) -> bool {
        if new.number == 0 {
            return true;
        }
        match self
            .fences
            .iter_mut()
            .find(|fence| fence.number != 0 && fence.id == new.id)
        {
            Some(fence) if fence.number != new.number && has_reached(fence.number, new.number) => {
                return false;
            }
            Some(fence) => fence.number = new.number,
            None => {
                // Unused entries and those of an earlier log rank below all others.
                let rank = |fence: &BlockFence| {
                    (
                        has_reached(fence.number, log_start(new.number)),
                        fence.number,
                    )
                };
                let lowest = self.fences.iter_mut().min_by_key(|fence| rank(fence));
                let lowest = lowest.expect("a block has entries for tokens");
                if rank(lowest) < rank(&new) {
                    *lowest = new;
                }
            }
        }
        true
    }

    /// Returns whether the block might have forgotten a token that supersedes the operation's, and
    /// that the operation's server didn't know about.
    ///
    /// A forgotten token is lower than all those that we keep. So there is no such token if the
    /// server knew one that is at least as high as one of ours.
    fn may_have_forgotten_successor(&self, op: &FencedOp) -> bool {
        let is_unknown = |fence: &BlockFence| {
            fence.id != op.fence.id && has_reached(fence.number, op.newest_token + 1)
        };
        op.fence.number != 0 && self.fences.iter().all(is_unknown)
    }
}

/// Returns the 16-byte parts of a block that a byte range touches. Allocations are aligned to 16
/// bytes, so two of them never share a part.
fn parts_of(within: usize, len: usize) -> Parts {
    const PART_LEN: usize = BLOCK_LEN / Parts::COUNT;
    Parts::of_range(within / PART_LEN..(within + len).div_ceil(PART_LEN))
}

impl Object for BlockContents {
    type Op = FencedOp;
    type Output = BlockOpReply;
    type ResultWindow = PackedResults;
    type Diff = BlockDiff;

    /// Returns whether the operation makes the old contents irrelevant. A write with a fencing
    /// token doesn't, because it might be rejected.
    fn replaces(FencedOp { op, fence, .. }: &FencedOp) -> bool {
        let is_whole = matches!(
            op,
            Op::Whole(_)
                | Op::Zero {
                    len: BLOCK_LEN,
                    keeps_contents: false,
                    ..
                }
        );
        is_whole && fence.number == 0
    }

    /// A block is prepared only once for each owner.
    fn ignores(&self, FencedOp { op, .. }: &FencedOp) -> bool {
        matches!(op, Op::Zero { generation, .. } if has_reached(self.generation, *generation))
    }

    fn diff(&self, parent: &BlockContents) -> Option<BlockDiff> {
        let runs = if self.bytes.is_zeros() {
            None
        } else if parent.bytes.is_left_out() {
            return None;
        } else {
            Some(Runs::encode(&parent.bytes, &self.bytes)?.into())
        };
        Some(BlockDiff {
            runs,
            generation: self.generation,
            was_allocated: self.was_allocated,
            is_handle_only: self.is_handle_only,
            fences: self.fences,
        })
    }

    fn patch(&mut self, diff: &BlockDiff) {
        match diff.runs() {
            Some(runs) => runs.apply(&mut self.bytes),
            None => self.bytes = BlockBuffer::zeros(),
        }
        self.generation = diff.generation;
        self.was_allocated = diff.was_allocated;
        self.is_handle_only = diff.is_handle_only;
        self.fences = diff.fences;
    }

    fn diff_replaces(diff: &BlockDiff) -> bool {
        diff.runs.is_none()
    }

    /// Rejects operations from a server that doesn't know the block's current owner yet, since it
    /// might have admitted a write from the previous owner. The same goes for a lock's previous
    /// holder if the block can no longer check the token itself.
    fn admits(&self, op: &FencedOp) -> bool {
        is_known(op.known, self.generation) && !self.may_have_forgotten_successor(op)
    }

    /// Handing memory to a new owner expires all older operations on that memory. Otherwise, a
    /// write from the previous owner could still arrive from a server that was frozen.
    fn expires_older(FencedOp { op, .. }: &FencedOp, reply: &BlockOpReply) -> bool {
        matches!(op, Op::Zero { .. } | Op::ExpireOlder) && reply.applied
    }

    /// Returns the parts of the block that an operation touches. Small allocations can share a
    /// block, and reassigning one of them must not expire operations on the others.
    fn parts(FencedOp { op, .. }: &FencedOp) -> Parts {
        match op {
            Op::Whole(_) | Op::Touch | Op::ExpireOlder => Parts::ALL,
            Op::Patch { within, bytes } => parts_of(*within, bytes.len()),
            Op::Vectored(op) => op.ranges().fold(Parts::NONE, |all, range| {
                all | parts_of(range.addr as usize, range.span() as usize)
            }),
            Op::Fill { within, len, .. } | Op::Zero { within, len, .. } => parts_of(*within, *len),
            Op::Atomic { within, .. } => parts_of(*within, 8),
            Op::Cas16 { within, .. } => parts_of(*within, 16),
        }
    }

    fn apply(&mut self, fenced: &FencedOp) -> BlockOpReply {
        let FencedOp {
            op,
            fence,
            is_allocated,
            ..
        } = fenced;
        if !self.accept_fence(*fence) {
            return BlockOpReply {
                previous: 0,
                applied: false,
                is_fenced: true,
            };
        }
        if !matches!(op, Op::Touch | Op::ExpireOlder | Op::Zero { .. }) {
            self.was_allocated = *is_allocated;
            self.note_source(fenced.source);
        }
        if self.ignores(fenced) {
            return BlockOpReply::of(0, false);
        }
        let bytes = &mut self.bytes;
        match op {
            Op::Whole(new) => *bytes = new.clone(),
            Op::Patch { within, bytes: new } => bytes[*within..][..new.len()].copy_from_slice(new),
            Op::Vectored(op) => op.apply(&mut bytes[..]),
            Op::Touch | Op::ExpireOlder => {}
            Op::Fill { within, len, byte } => bytes[*within..][..*len].fill(*byte),
            Op::Zero {
                within,
                len,
                generation,
                keeps_contents,
            } => {
                // Nobody has freed the bytes that belonged to an allocation of a lost log.
                if log_start(self.generation) != log_start(*generation) {
                    self.is_handle_only = false;
                }
                self.generation = *generation;
                match (keeps_contents, *len) {
                    (true, _) => {}
                    (false, BLOCK_LEN) => {
                        *bytes = BlockBuffer::zeros();
                        self.is_handle_only = true;
                    }
                    (false, _) => bytes[*within..][..*len].fill(0),
                }
            }
            Op::Atomic {
                within,
                op,
                operand,
                expected,
            } => {
                let word: &mut [u8; 8] = (&mut bytes[*within..][..8])
                    .try_into()
                    .expect("eight bytes");
                let previous = u64::from_le_bytes(*word);
                let new = op.apply(previous, *operand, *expected);
                *word = new.unwrap_or(previous).to_le_bytes();
                return BlockOpReply::of(previous.into(), new.is_some());
            }
            Op::Cas16 {
                within,
                expected,
                new,
            } => {
                let word: &mut [u8; 16] = (&mut bytes[*within..][..16])
                    .try_into()
                    .expect("sixteen bytes");
                let previous = u128::from_le_bytes(*word);
                let applied = previous == *expected;
                if applied {
                    *word = new.to_le_bytes();
                }
                return BlockOpReply::of(previous, applied);
            }
        }
        BlockOpReply::of(0, true)
    }
}

/// Byte offsets in the register that the segment stores for each block, as documented in
/// `docs/internals/segment.md`. The first 16 bytes hold the promised and the accepted ballot.
pub(super) const CLOCK: usize = 16;
pub(super) const EXPIRED_UP_TO: usize = 24;
pub(super) const GENERATION: usize = 32;
const PARENT: usize = 40;
const FENCES: usize = 48;
const RESULTS: usize = FENCES + 16 * MAX_FENCES;
const COUNT: usize = RESULTS + MAX_RESULTS * OpResult::LEN;
const ADDED: usize = COUNT + 1;
const WAS_ALLOCATED: usize = ADDED + 1;
pub(super) const HANDLE_ONLY: usize = WAS_ALLOCATED + 1;
const EXPIRED_PARTS: usize = (HANDLE_ONLY + 1).next_multiple_of(8);
const _: () = assert!(EXPIRED_PARTS + Parts::COUNT / 8 <= REGISTER_BYTES);
const _: () = assert!(MAX_RESULTS == mcomp_quorum::RESULTS);

/// Encodes the ballots and everything in `value` except the block's data, as the segment stores
/// them.
pub(super) fn to_segment(
    promised: Ballot,
    accepted: Ballot,
    value: &BlockValue<'_>,
) -> [u8; REGISTER_BYTES] {
    let mut bytes = [0; REGISTER_BYTES];
    let mut put = |at: usize, number: u64| bytes[at..at + 8].copy_from_slice(&number.to_le_bytes());
    put(0, promised.to_bits());
    put(8, accepted.to_bits());
    put(CLOCK, value.clock);
    put(EXPIRED_UP_TO, value.expired_up_to);
    put(GENERATION, value.generation);
    for (index, fence) in value.fences.iter().enumerate() {
        put(FENCES + 16 * index, fence.id);
        put(FENCES + 16 * index + 8, fence.number);
    }
    put(PARENT, value.parent);
    for (index, word) in value.expired_parts.into_iter().enumerate() {
        put(EXPIRED_PARTS + 8 * index, word);
    }
    bytes[COUNT] = (value.results.len() / OpResult::LEN) as u8;
    bytes[ADDED] = value.added;
    bytes[WAS_ALLOCATED] = value.was_allocated.into();
    bytes[HANDLE_ONLY] = value.is_handle_only.into();
    bytes[RESULTS..][..value.results.len()].copy_from_slice(value.results);
    bytes
}

/// Decodes the output of [`to_segment`], which doesn't include the block's data. Out-of-range
/// result counts are clamped.
fn parse_register(register: &[u8; REGISTER_BYTES]) -> BlockValue<'_> {
    let number =
        |at: usize| u64::from_le_bytes(register[at..at + 8].try_into().expect("eight bytes"));
    let count = usize::from(register[COUNT]).min(MAX_RESULTS);
    let fence = |index: usize| BlockFence {
        id: number(FENCES + 16 * index),
        number: number(FENCES + 16 * index + 8),
    };
    BlockValue {
        clock: number(CLOCK),
        expired_up_to: number(EXPIRED_UP_TO),
        generation: number(GENERATION),
        was_allocated: was_allocated(register),
        is_handle_only: register[HANDLE_ONLY] == 1,
        fences: std::array::from_fn(fence),
        parent: number(PARENT),
        expired_parts: std::array::from_fn(|index| number(EXPIRED_PARTS + 8 * index)),
        added: register[ADDED].min(count as u8),
        results: &register[RESULTS..RESULTS + count * OpResult::LEN],
        page: None,
    }
}

/// Reads [`BlockContents::was_allocated`] from an encoded register.
pub(super) fn was_allocated(register: &[u8; REGISTER_BYTES]) -> bool {
    register[WAS_ALLOCATED] == 1
}

/// Builds a Paxos register from a block's data and its encoded register in the segment.
pub(super) fn from_segment(
    bytes: BlockBuffer,
    register: &[u8; REGISTER_BYTES],
) -> Register<BlockContents> {
    with_contents(bytes, &parse_register(register))
}

/// Calls `visit` with the wire representation of `register`.
pub(super) fn with_value<T>(
    register: &Register<BlockContents>,
    visit: impl FnOnce(BlockValue<'_>) -> T,
) -> T {
    let BlockContents {
        generation,
        was_allocated,
        is_handle_only,
        fences,
        ..
    } = *register.object();
    let bytes = &register.object().bytes;
    visit(BlockValue {
        clock: register.clock(),
        expired_up_to: register.expired_up_to(),
        generation,
        was_allocated,
        is_handle_only,
        fences,
        parent: register.origin().parent.to_bits(),
        expired_parts: register.origin().expired_parts.0,
        added: register.origin().added,
        results: register.results().bytes(),
        page: (!bytes.is_zeros()).then_some(bytes),
    })
}

/// Builds a Paxos register from its wire representation.
pub(super) fn from_value(value: &BlockValue<'_>) -> Register<BlockContents> {
    let bytes = value
        .page
        .map_or_else(BlockBuffer::zeros, BlockBuffer::copied);
    with_contents(bytes, value)
}

/// Returns the wire representation of `change`.
pub(super) fn to_change(change: &Change<BlockContents>) -> BlockChange<'_> {
    BlockChange {
        step: BlockStep {
            parent: change.origin.parent.to_bits(),
            expired_parts: change.origin.expired_parts.0,
            floor: change.floor,
            results: change.results.bytes(),
        },
        expired_up_to: change.expired_up_to,
        generation: change.diff.generation,
        was_allocated: change.diff.was_allocated,
        is_handle_only: change.diff.is_handle_only,
        fences: change.diff.fences,
        runs: change.diff.runs(),
    }
}

/// Builds a change from its wire representation.
pub(super) fn from_change(change: &BlockChange<'_>) -> Change<BlockContents> {
    Change {
        origin: origin_of_step(&change.step),
        diff: BlockDiff {
            runs: change.runs.map(|runs| runs.bytes().into()),
            generation: change.generation,
            was_allocated: change.was_allocated,
            is_handle_only: change.is_handle_only,
            fences: change.fences,
        },
        results: PackedResults::copied(change.step.results),
        expired_up_to: change.expired_up_to,
        floor: change.step.floor,
    }
}

fn with_contents(bytes: BlockBuffer, value: &BlockValue<'_>) -> Register<BlockContents> {
    let BlockValue {
        generation,
        was_allocated,
        is_handle_only,
        fences,
        ..
    } = *value;
    let contents = BlockContents {
        bytes,
        generation,
        was_allocated,
        is_handle_only,
        fences,
    };
    let register = Register::from_parts(
        contents,
        value.clock,
        value.expired_up_to,
        PackedResults::copied(value.results),
    );
    register.with_origin(origin_of(value))
}

fn origin_of(value: &BlockValue<'_>) -> Origin {
    Origin {
        parent: Ballot::from_bits(value.parent),
        added: value.added,
        expired_parts: Parts(value.expired_parts),
    }
}

/// Extracts what the operation history needs to record about a value that was proposed with
/// `ballot`.
pub(super) fn proposal_of<'a>(
    ballot: Ballot,
    value: &BlockValue<'a>,
) -> Proposal<impl ExactSizeIterator<Item = (OpId, BlockOpReply)> + use<'a>> {
    let results = unpacked_results(value.results);
    Proposal {
        ballot,
        origin: origin_of(value),
        expired_up_to: value.expired_up_to,
        results,
    }
}

/// Returns the wire representation of the history record (the *step*) for a value that was proposed
/// with `ballot`. It includes only the results that this value added.
pub(super) fn to_step<'a>(ballot: Ballot, value: &BlockValue<'a>) -> BlockStep<'a> {
    let new = proposal_of(ballot, value).with_new_results();
    let older_len = value.results.len() - new.results.len() * OpResult::LEN;
    BlockStep {
        parent: value.parent,
        expired_parts: value.expired_parts,
        floor: new.expired_up_to,
        results: &value.results[older_len..],
    }
}

/// Converts the output of [`to_step`] back to a proposal.
pub(super) fn from_step<'a>(
    ballot: Ballot,
    step: &BlockStep<'a>,
) -> Proposal<impl ExactSizeIterator<Item = (OpId, BlockOpReply)> + use<'a>> {
    Proposal {
        ballot,
        origin: origin_of_step(step),
        expired_up_to: step.floor,
        results: unpacked_results(step.results),
    }
}

fn origin_of_step(step: &BlockStep<'_>) -> Origin {
    Origin {
        parent: Ballot::from_bits(step.parent),
        added: (step.results.len() / OpResult::LEN) as u8,
        expired_parts: Parts(step.expired_parts),
    }
}

/// Recycled result buffers, at most half a MiB in total.
static FREE: FreeList<Arc<ResultBytes>> = FreeList::new(1024);

/// The results of a block's most recent operations, oldest first, or `None` if there are none.
///
/// We keep them in the encoding that the segment and the wire use, so a write only has to compare
/// IDs and never converts them. Clones share the bytes until one of them is modified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct PackedResults(Option<Arc<ResultBytes>>);

/// Invariant: `len` is a positive multiple of [`OpResult::LEN`], and the rest of `all` is zero.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ResultBytes {
    len: usize,
    all: [u8; MAX_RESULTS * OpResult::LEN],
}

impl PackedResults {
    /// Copies encoded results, which must come from [`PackedResults::bytes`] or from a validated
    /// frame.
    pub(super) fn copied(bytes: &[u8]) -> PackedResults {
        let mut copied = PackedResults::default();
        if !bytes.is_empty() {
            let ResultBytes { len, all } = copied.make_own();
            all[..bytes.len()].copy_from_slice(bytes);
            *len = bytes.len();
        }
        copied
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bytes| &bytes.all[..bytes.len])
    }

    /// Returns the results for modification, copying them first if they are shared.
    fn make_own(&mut self) -> &mut ResultBytes {
        if self
            .0
            .as_mut()
            .is_none_or(|bytes| Arc::get_mut(bytes).is_none())
        {
            let mut own = FREE.take().unwrap_or_else(|| {
                Arc::new(ResultBytes {
                    len: 0,
                    all: [0; _],
                })
            });
            let ResultBytes { len, all } =
                Arc::get_mut(&mut own).expect("free memory is not shared");
            let kept = self.bytes();
            all[..kept.len()].copy_from_slice(kept);
            all[kept.len()..].fill(0);
            *len = kept.len();
            *self = PackedResults(Some(own));
        }
        self.0
            .as_mut()
            .and_then(Arc::get_mut)
            .expect("not shared any more")
    }
}

impl Drop for PackedResults {
    fn drop(&mut self) {
        if let Some(bytes) = self.0.take() {
            FREE.put_unshared(bytes);
        }
    }
}

/// Encodes an operation's result for the segment or the wire.
pub(super) fn packed(id: OpId, reply: BlockOpReply) -> [u8; OpResult::LEN] {
    let BlockOpReply {
        previous,
        applied,
        is_fenced,
    } = reply;
    OpResult {
        session: id.session,
        number: id.number,
        previous,
        applied,
        is_fenced,
    }
    .emit()
}

/// Decodes a sequence of results that were encoded by [`packed`].
pub(super) fn unpacked_results(
    bytes: &[u8],
) -> impl ExactSizeIterator<Item = (OpId, BlockOpReply)> {
    bytes.as_chunks().0.iter().map(unpacked)
}

#[inline]
fn unpacked(bytes: &[u8; OpResult::LEN]) -> (OpId, BlockOpReply) {
    let OpResult {
        session,
        number,
        previous,
        applied,
        is_fenced,
    } = OpResult::parse(bytes);
    (
        OpId { session, number },
        BlockOpReply {
            previous,
            applied,
            is_fenced,
        },
    )
}

impl mcomp_quorum::Results<BlockOpReply> for PackedResults {
    fn iter(&self) -> impl ExactSizeIterator<Item = (OpId, BlockOpReply)> {
        unpacked_results(self.bytes())
    }

    fn find(&self, id: OpId) -> Option<BlockOpReply> {
        let session = id.session.to_le_bytes();
        let number = id.number.to_le_bytes();
        let (kept, _) = self.bytes().as_chunks::<{ OpResult::LEN }>();
        // Compare the number first, because it is more likely to differ than the session.
        let found = kept
            .iter()
            .find(|bytes| bytes[8..16] == number && bytes[..8] == session)?;
        Some(unpacked(found).1)
    }

    fn keep(&mut self, id: OpId, reply: BlockOpReply) -> Option<OpId> {
        let ResultBytes { len, all } = self.make_own();
        let mut dropped = None;
        if *len == all.len() {
            let (first, _) = all.split_first_chunk().expect("there is one");
            dropped = Some(unpacked(first).0);
            all.copy_within(OpResult::LEN.., 0);
            *len -= OpResult::LEN;
        }
        all[*len..][..OpResult::LEN].copy_from_slice(&packed(id, reply));
        *len += OpResult::LEN;
        dropped
    }
}

#[cfg(test)]
mod tests {
    use mcomp_quorum::{
        Applied, Coordinator, CoordinatorAction, InMemoryReplica, Incarnation, OpId, RecentResults,
        ReplicaGroup, ReplicaRequest, Results as _, handle,
    };

    use super::*;

    fn blank() -> Register<BlockContents> {
        Register::new(BlockContents {
            bytes: BlockBuffer::copied(&[0; BLOCK_LEN]),
            generation: 0,
            was_allocated: false,
            is_handle_only: false,
            fences: [BlockFence::default(); 2],
        })
    }

    /// An operation with fencing token `number`, or none for 0. Odd and even tokens belong to
    /// different locks.
    fn with_fence(op: Op, number: u64) -> FencedOp {
        FencedOp {
            op,
            fence: BlockFence {
                id: number & 1,
                number,
            },
            known: None,
            newest_token: number,
            is_allocated: false,
            source: WriteSource::Address,
        }
    }

    /// A server that has not applied the new token of a lock accepts the earlier holder.
    #[test]
    fn an_operation_with_an_older_fence_is_rejected() {
        let mut register = blank();
        let id = |number| OpId { session: 1, number };
        let write = |byte, fence| {
            with_fence(
                Op::Fill {
                    within: 0,
                    len: 1,
                    byte,
                },
                fence,
            )
        };
        let is_rejected = |result| {
            matches!(
                result,
                Applied::Done(BlockOpReply {
                    is_fenced: true,
                    applied: false,
                    ..
                })
            )
        };
        assert!(!is_rejected(register.apply(id(1), &write(1, 5))));
        assert!(
            !is_rejected(register.apply(id(2), &with_fence(Op::Touch, 7))),
            "a read also stores its token"
        );
        assert!(is_rejected(register.apply(id(3), &write(3, 3))));
        assert!(
            !is_rejected(register.apply(id(4), &write(4, 0))),
            "without a token"
        );
        assert!(
            is_rejected(register.apply(id(3), &write(3, 3))),
            "a retry gets the same result"
        );
        assert!(
            !is_rejected(register.apply(id(5), &write(5, 2))),
            "the token of another lock"
        );
        assert_eq!(
            (
                register.object().bytes[0],
                register.object().fences.map(|fence| fence.number)
            ),
            (5, [7, 2])
        );
    }

    /// Lock 1 has passed from token 3 to token 5, and then two other locks use the block.
    #[test]
    fn a_block_that_has_forgotten_a_token_only_trusts_servers_that_know_it() {
        let touch = |id, number, newest_token| FencedOp {
            fence: BlockFence { id, number },
            newest_token,
            ..with_fence(Op::Touch, 0)
        };
        for order in [[(1, 5), (2, 8), (3, 9)], [(2, 8), (3, 9), (1, 5)]] {
            let mut block = blank().object().clone();
            for (id, number) in order {
                assert!(block.admits(&touch(id, number, 9)));
                assert!(block.apply(&touch(id, number, 9)).applied);
            }
            assert!(!block.admits(&touch(1, 3, 4)), "the earlier holder");
            assert!(block.admits(&touch(1, 5, 8)), "the current holder");
            assert!(block.admits(&touch(2, 8, 8)) && block.admits(&touch(0, 0, 0)));
        }
    }

    #[test]
    fn a_whole_block_is_written_like_a_patch() {
        let mut whole = blank();
        let mut patched = blank();
        let id = |number| OpId { session: 1, number };
        for (number, fence) in [(1, 5), (2, 7), (3, 3)] {
            let new = [number as u8; BLOCK_LEN];
            let result = whole.apply(
                id(number),
                &with_fence(Op::Whole(BlockBuffer::copied(&new)), fence),
            );
            assert_eq!(
                result,
                patched.apply(
                    id(number),
                    &with_fence(
                        Op::Patch {
                            within: 0,
                            bytes: new.into()
                        },
                        fence
                    )
                )
            );
            assert_eq!(whole, patched);
        }
        assert_eq!(
            whole.object().bytes[BLOCK_LEN - 1],
            2,
            "the last write has an older token"
        );
        // The contents are shared with the request until the next change.
        let contents = BlockBuffer::copied(&[9; BLOCK_LEN]);
        whole.apply(id(4), &with_fence(Op::Whole(contents.clone()), 0));
        whole.apply(
            id(5),
            &with_fence(
                Op::Fill {
                    within: 0,
                    len: 1,
                    byte: 1,
                },
                0,
            ),
        );
        assert_eq!(
            (
                contents[0],
                whole.object().bytes[0],
                whole.object().bytes[1]
            ),
            (9, 1, 9)
        );
    }

    #[test]
    fn segments_and_frames_preserve_registers() {
        let mut register = blank().with_origin(Origin {
            parent: Ballot::from_bits(9),
            added: 0,
            expired_parts: Parts([5, 6, 7, 8]),
        });
        for number in 1..=20 {
            let op = with_fence(
                Op::Atomic {
                    within: 8,
                    op: AtomicOp::Add,
                    operand: number,
                    expected: 0,
                },
                number,
            );
            register.apply(OpId { session: 7, number }, &op);
            let ballot = Ballot::ZERO.next(Incarnation(3)).unwrap();
            let promised = ballot.next(Incarnation(3)).unwrap();
            let kept = with_value(&register, |value| to_segment(promised, ballot, &value));
            assert_eq!(
                from_segment(register.object().bytes.clone(), &kept),
                register
            );
            assert_eq!(with_value(&register, |value| from_value(&value)), register);
        }
        assert_eq!(
            with_value(&blank(), |value| (value.page.is_none(), from_value(&value))),
            (true, blank())
        );
    }

    #[test]
    fn a_replica_reconstructs_each_value_from_its_change() {
        let group = ReplicaGroup {
            me: 0,
            replicas: 3,
            incarnation: Incarnation(1),
        };
        let mut coordinator = Coordinator::new(group, 0);
        let mut local = InMemoryReplica::new(blank());
        let mut other = InMemoryReplica::new(blank());
        let mut changes = 0;
        for number in 1..=40 {
            let zero = |len| Op::Zero {
                within: 0,
                len,
                generation: number,
                keeps_contents: false,
            };
            let op = match number % 5 {
                0 => Op::Whole(BlockBuffer::copied(&[number as u8; BLOCK_LEN])),
                1 => zero(32),
                2 => Op::Touch,
                3 => zero(BLOCK_LEN),
                _ => Op::Fill {
                    within: 100,
                    len: 9,
                    byte: 1,
                },
            };
            let op = FencedOp {
                is_allocated: number % 2 == 0,
                ..with_fence(op, number / 20 * number)
            };
            coordinator.write(&mut local, number, OpId { session: 1, number }, op);
            loop {
                let action = coordinator.take_actions().next();
                let Some(CoordinatorAction::Send {
                    attempt, mut ask, ..
                }) = action
                else {
                    break;
                };
                if let ReplicaRequest::AcceptChange(_, change) = &mut ask {
                    *change = from_change(&to_change(&change.clone()));
                    changes += 1;
                }
                let reply = handle(&mut other, ask).unwrap();
                coordinator.on_reply(&mut local, 1, attempt, reply);
            }
            assert_eq!(other, local, "after operation {number}");
        }
        assert_eq!(changes, 32, "all but the writes of the whole block");
    }

    #[test]
    fn numbers_of_different_logs_are_not_compared() {
        let [old, new] = [7, 8].map(|log_id| log_number(5, log_id));
        assert!(
            has_reached(old, old)
                && has_reached(log_number(6, 7), old)
                && !has_reached(log_number(4, 7), old)
        );
        assert!(!has_reached(old, new) && !has_reached(new, old));
        let mut register = blank();
        for (count, log_id) in [7, 8, 7].into_iter().enumerate() {
            let id = OpId {
                session: 1,
                number: count as u64 + 1,
            };
            let fence = BlockFence {
                id: 3,
                number: log_number(9 - count as u64, log_id),
            };
            let result = register.apply(
                id,
                &FencedOp {
                    op: Op::Touch,
                    fence,
                    known: None,
                    newest_token: 0,
                    is_allocated: false,
                    source: WriteSource::Address,
                },
            );
            assert!(matches!(
                result,
                Applied::Done(BlockOpReply {
                    is_fenced: false,
                    ..
                })
            ));
        }
    }

    #[test]
    fn memory_is_zeroed_once_for_each_owner() {
        let mut register = blank();
        let id = |number| OpId { session: 1, number };
        let write = with_fence(
            Op::Patch {
                within: 0,
                bytes: vec![9; 10].into(),
            },
            0,
        );
        let zero = |generation| {
            with_fence(
                Op::Zero {
                    within: 0,
                    len: 5,
                    generation,
                    keeps_contents: false,
                },
                0,
            )
        };
        let applied = |result| matches!(result, Applied::Done(BlockOpReply { applied: true, .. }));
        assert!(applied(register.apply(id(1), &write)));
        assert!(applied(register.apply(id(2), &zero(3))));
        assert_eq!(
            register.object().bytes[..10],
            [0, 0, 0, 0, 0, 9, 9, 9, 9, 9]
        );
        assert!(applied(register.apply(id(3), &write)));
        assert!(
            !applied(register.apply(id(4), &zero(3))),
            "a restarted server repeats it"
        );
        assert_eq!(register.object().bytes[0], 9);
        assert!(applied(register.apply(id(5), &zero(4))));
    }

    /// A server that has not applied the entry of a new owner knows neither its lease nor that the
    /// last one has ended.
    #[test]
    fn only_a_server_that_knows_the_owner_changes_memory() {
        let mut register = blank();
        let zero = Op::Zero {
            within: 0,
            len: 5,
            generation: log_number(5, 7),
            keeps_contents: false,
        };
        register.apply(
            OpId {
                session: 1,
                number: 1,
            },
            &with_fence(zero, 0),
        );
        let mut write = |number, known| {
            let op = FencedOp {
                known,
                ..with_fence(
                    Op::Fill {
                        within: 0,
                        len: 1,
                        byte: 1,
                    },
                    0,
                )
            };
            register.apply(OpId { session: 1, number }, &op) != Applied::Rejected
        };
        assert!(!write(2, Some(log_number(4, 7))));
        assert!(!write(3, Some(0)), "without a log");
        assert!(
            write(2, Some(log_number(5, 7))),
            "the refused operation is asked for again"
        );
        assert!(write(2, Some(log_number(4, 7))), "its result is stored");
        assert!(write(4, Some(log_number(1, 8))), "of a later log");
        assert!(write(5, None));
    }

    #[test]
    fn zeroing_expires_older_operations() {
        let mut register = blank();
        let id = |number| OpId { session: 1, number };
        let write = with_fence(
            Op::Patch {
                within: 0,
                bytes: vec![9; 10].into(),
            },
            0,
        );
        assert!(matches!(register.apply(id(3), &write), Applied::Done(_)));
        register.apply(
            id(7),
            &with_fence(
                Op::Zero {
                    within: 0,
                    len: 5,
                    generation: 3,
                    keeps_contents: false,
                },
                0,
            ),
        );
        assert_eq!(register.apply(id(5), &write), Applied::RetryExpired);
        assert!(
            matches!(register.apply(id(3), &write), Applied::Done(_)),
            "its result is still stored"
        );
        assert_eq!(register.object().bytes[..6], [0, 0, 0, 0, 0, 9]);
        // A repeated zeroing has no effect, so it expires nothing.
        register.apply(
            id(9),
            &with_fence(
                Op::Zero {
                    within: 0,
                    len: 5,
                    generation: 3,
                    keeps_contents: false,
                },
                0,
            ),
        );
        assert!(matches!(register.apply(id(8), &write), Applied::Done(_)));
    }

    #[test]
    fn a_range_has_each_part_that_it_touches() {
        let ranges = [
            (0, 16),
            (15, 2),
            (32, 1),
            (BLOCK_LEN - 1, 1),
            (0, BLOCK_LEN),
        ];
        assert_eq!(
            ranges.map(|(within, len)| parts_of(within, len)),
            [0..1, 0..2, 2..3, 255..256, 0..256].map(Parts::of_range)
        );
    }

    #[test]
    fn atomics_return_the_previous_value() {
        let mut register = blank();
        let id = |number| OpId { session: 1, number };
        let cas = |expected, new| {
            with_fence(
                Op::Cas16 {
                    within: 16,
                    expected,
                    new,
                },
                0,
            )
        };
        assert_eq!(
            register.apply(id(1), &cas(0, 5)),
            Applied::Done(BlockOpReply::of(0, true))
        );
        assert_eq!(
            register.apply(id(2), &cas(4, 6)),
            Applied::Done(BlockOpReply::of(5, false))
        );
        let add = with_fence(
            Op::Atomic {
                within: 16,
                op: AtomicOp::Add,
                operand: 2,
                expected: 0,
            },
            0,
        );
        assert_eq!(
            register.apply(id(3), &add),
            Applied::Done(BlockOpReply::of(5, true))
        );
        assert_eq!(
            register.apply(id(3), &add),
            Applied::Done(BlockOpReply::of(5, true))
        );
        assert_eq!(register.object().bytes[16], 7);
    }

    #[test]
    fn packed_results_behave_like_unpacked_ones() {
        let mut packed = PackedResults::default();
        let mut unpacked = RecentResults::<BlockOpReply>::default();
        for number in 0..3 * MAX_RESULTS as u64 {
            let id = OpId {
                session: number % 5,
                number: number * 7,
            };
            let reply = BlockOpReply {
                previous: u128::MAX - u128::from(number),
                applied: number % 2 == 0,
                is_fenced: number % 3 == 0,
            };
            assert_eq!(packed.keep(id, reply), unpacked.keep(id, reply));
            assert_eq!(PackedResults::copied(packed.bytes()), packed);
            for number in 0..=number + 1 {
                let id = OpId {
                    session: number % 5,
                    number: number * 7,
                };
                assert_eq!(packed.find(id), unpacked.find(id));
            }
        }
    }
}
