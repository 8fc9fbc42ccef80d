//! The Paxos messages that servers exchange about replicated blocks.
//!
//! Each block is a separate CASPaxos register. The server that receives a client's request acts as
//! the *coordinator* (proposer), and sends requests to the block's other replicas. The `quorum`
//! crate implements the algorithm.
//!
//! Requests and replies both travel in REPLICAS frames, which can be lost or duplicated. The body
//! of such a frame is an [`Envelope`] followed by any number of [`BlockMessages`], usually about
//! many different blocks. A frame without messages is a heartbeat.
//!
//! A block's value includes the results of its last few operations, so that a retried operation
//! isn't executed twice. To find older results, each server keeps a *history* with one
//! [`BlockStep`] for every value that it has seen proposed.

mod runs;

pub use runs::Runs;

use crate::{BLOCK_SIZE, Malformed};

/// The size of a block in bytes, as a `usize`.
pub const BLOCK_LEN: usize = BLOCK_SIZE as usize;

/// How many results of recent operations a block's value keeps, in order to recognize retries.
pub const MAX_RESULTS: usize = 12;

/// The attempt number of a [`ReplicaMessage::Probe`] that measures the delay of a link, instead of
/// belonging to a block's round.
pub const LINK_PROBE_ATTEMPT: u64 = 0;

/// A set of a block's 256 parts of 16 bytes each. Bit `i % 64` of word `i / 64` stands for part
/// `i`.
pub type PartBitmap = [u64; 4];

/// The header of a REPLICAS frame, which identifies the sending server and its current epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// The ID of the sending server.
    pub from: u32,
    /// The sender's membership epoch (the version of the replica set). The receiver drops frames
    /// from any other epoch.
    pub epoch: u64,
    /// The restore epoch of the sender's memory, which rises each time a snapshot is restored.
    pub restore_epoch: u64,
    /// The epoch of the snapshot for which the sender is currently paused, or otherwise of its last
    /// snapshot.
    pub cut_epoch: u64,
    /// Whether the sender is paused for a snapshot, and therefore starts no new operations.
    pub is_paused: bool,
    /// Whether the sender runs on the receiver's machine and can read the receiver's segment
    /// directly. If so, the receiver can send it [`ReplicaMessage::AcceptFromSegment`] instead of
    /// block contents.
    pub can_read_segment: bool,
    /// Whether the receiver's frames have recently been reaching the sender.
    pub hears_receiver: bool,
}

impl Envelope {
    /// The encoded length of an envelope in bytes.
    pub const LEN: usize = 32;

    /// Appends the encoded envelope to `out`.
    pub fn emit(&self, out: &mut Vec<u8>) {
        let flags = u64::from(self.is_paused)
            | (u64::from(self.can_read_segment) << 1)
            | (u64::from(self.hears_receiver) << 2);
        put(out, u64::from(self.from) | (flags << 32));
        put(out, self.epoch);
        put(out, self.restore_epoch);
        put(out, self.cut_epoch);
    }

    /// Parses the envelope of a REPLICAS frame, and returns it with an iterator over the frame's
    /// messages.
    pub fn parse(body: &[u8]) -> Result<(Envelope, BlockMessages<'_>), Malformed> {
        let mut rest = BodyReader(body);
        let head = rest.u64()?;
        let from = head as u32;
        let flags = head >> 32;
        if flags > 7 {
            return Err(Malformed::Reserved);
        }
        let is_paused = flags & 1 != 0;
        let can_read_segment = flags & 2 != 0;
        let hears_receiver = flags & 4 != 0;
        let epoch = rest.u64()?;
        let restore_epoch = rest.u64()?;
        let cut_epoch = rest.u64()?;
        Ok((
            Envelope {
                from,
                epoch,
                restore_epoch,
                cut_epoch,
                is_paused,
                can_read_segment,
                hears_receiver,
            },
            BlockMessages(rest),
        ))
    }
}

/// A request or reply between two replicas of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMessage<'a> {
    /// The block's index in the cluster-wide address space.
    pub block: u64,
    /// A number chosen by the sender of a request. The reply echoes it, so that the two can be
    /// matched.
    pub attempt: u64,
    /// The request or reply itself.
    pub payload: ReplicaMessage<'a>,
}

/// The requests that a block's coordinator (its Paxos proposer) sends to the other replicas, and
/// their replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaMessage<'a> {
    /// Asks a replica for the ballot of its accepted value, to check whether a read needs a full
    /// Paxos round. The reply is [`ReplicaMessage::Ballot`].
    GetBallot,
    /// Paxos phase 1: asks a replica to promise the first ballot. The second one is that of the
    /// newest value that the sender has. The reply is [`ReplicaMessage::Promise`],
    /// [`ReplicaMessage::Promised`] or [`ReplicaMessage::Nack`].
    Prepare(u64, u64),
    /// Paxos phase 2: asks a replica to accept this value under this ballot. The reply is
    /// [`ReplicaMessage::Accepted`] or [`ReplicaMessage::Nack`].
    Accept(u64, BlockValue<'a>),
    /// Like [`ReplicaMessage::Accept`], but the receiver can delay its reply briefly to batch it
    /// with others. The coordinator sends this to the replicas that it doesn't need for a majority.
    AcceptLazy(u64, BlockValue<'a>),
    /// Like [`ReplicaMessage::Accept`], for a receiver on the same machine, which copies the value
    /// directly from the sender's segment. The segment might hold a later value by then, so the
    /// message still includes what the receiver has to record in its history.
    AcceptFromSegment(u64, BlockStep<'a>),
    /// Like [`ReplicaMessage::AcceptFromSegment`], but the receiver can delay its reply briefly to
    /// batch it with others.
    AcceptFromSegmentLazy(u64, BlockStep<'a>),
    /// Like [`ReplicaMessage::Accept`], but carries only the value's difference from its parent. A
    /// replica that doesn't have the parent replies [`ReplicaMessage::MissingParent`].
    AcceptChange(u64, BlockChange<'a>),
    /// Like [`ReplicaMessage::AcceptChange`], but the receiver can delay an `Accepted` briefly to
    /// batch it with others.
    AcceptChangeLazy(u64, BlockChange<'a>),
    /// Asks for the whole value, because the replica doesn't have the one that a change builds on.
    MissingParent,
    /// Asks a replica for its complete Paxos state of the block, in order to rebuild a replica that
    /// has lost its memory. The reply is [`ReplicaMessage::State`].
    GetState,
    /// The reply to `GetBallot`: the ballot of the replica's accepted value.
    Ballot(u64),
    /// The positive reply to `Prepare` from a replica with a newer value than the sender's: the
    /// ballot of that value, and the value.
    Promise(u64, BlockValue<'a>),
    /// The positive reply to `Prepare` from a replica that has no newer value.
    Promised,
    /// The positive reply to any form of `Accept`.
    Accepted,
    /// The reply to `GetState`: the promised ballot, the accepted ballot, and the accepted value.
    State(u64, u64, BlockValue<'a>),
    /// Rejects a `Prepare` or `Accept`, because the replica has already promised this higher
    /// ballot.
    Nack(u64),
    /// Asks a replica for a hash of the accepted ballots of [`DIGEST_BLOCKS`] blocks, starting at
    /// this one. For a snapshot, a server compares these hashes to find the blocks on which the
    /// replicas disagree.
    GetDigest,
    /// The reply to `GetDigest`. A replica doesn't reply at all if it has yet to rebuild one of the
    /// blocks.
    DigestValue(u64),
    /// Asks a replica whether an operation has already been executed, when the sender's own history
    /// of the block has a gap. The replica searches its history backwards from the value with this
    /// ballot, and replies with [`ReplicaMessage::Shortcut`].
    GetShortcut(u64, RetryId),
    /// The reply to `GetShortcut`. It echoes the request's ballot and operation ID, and adds what
    /// the search of the history found.
    Shortcut(u64, RetryId, BlockShortcut<'a>),
    /// Asks for a [`ReplicaMessage::ProbeReply`]. Messages are handled in order, so that reply
    /// shows that earlier requests without a reply were lost, and are not merely queued.
    Probe(u64),
    /// The reply to `Probe`, which echoes its number.
    ProbeReply(u64),
}

impl ReplicaMessage<'_> {
    /// Returns the highest ballot in the message that a replica could end up storing. The receiver
    /// ignores a message in which this ballot is implausibly high.
    pub fn highest_ballot(&self) -> Option<u64> {
        match self {
            ReplicaMessage::Prepare(ballot, _)
            | ReplicaMessage::AcceptChange(ballot, _)
            | ReplicaMessage::AcceptChangeLazy(ballot, _)
            | ReplicaMessage::Accept(ballot, _)
            | ReplicaMessage::AcceptLazy(ballot, _)
            | ReplicaMessage::AcceptFromSegment(ballot, _)
            | ReplicaMessage::AcceptFromSegmentLazy(ballot, _)
            | ReplicaMessage::Ballot(ballot)
            | ReplicaMessage::Promise(ballot, _)
            | ReplicaMessage::Nack(ballot) => Some(*ballot),
            ReplicaMessage::State(promised, accepted, _) => Some(*promised.max(accepted)),
            ReplicaMessage::GetBallot
            | ReplicaMessage::GetState
            | ReplicaMessage::Promised
            | ReplicaMessage::Accepted
            | ReplicaMessage::MissingParent
            | ReplicaMessage::GetDigest
            | ReplicaMessage::DigestValue(_)
            | ReplicaMessage::Probe(_)
            | ReplicaMessage::ProbeReply(_)
            // These ballots are only search keys, and no replica ever stores them.
            | ReplicaMessage::GetShortcut(..)
            | ReplicaMessage::Shortcut(..) => None,
        }
    }

    /// Whether this message can change the state of the receiving replica. A server that is paused
    /// for a snapshot defers such messages if their sender hasn't paused yet.
    pub fn changes_replica(&self) -> bool {
        matches!(
            self,
            ReplicaMessage::Prepare(..)
                | ReplicaMessage::AcceptChange(..)
                | ReplicaMessage::AcceptChangeLazy(..)
                | ReplicaMessage::Accept(..)
                | ReplicaMessage::AcceptLazy(..)
                | ReplicaMessage::AcceptFromSegment(..)
                | ReplicaMessage::AcceptFromSegmentLazy(..)
        )
    }
}

/// The number of consecutive blocks that one [`ReplicaMessage::GetDigest`] covers.
pub const DIGEST_BLOCKS: u64 = 256;

/// The bits of the byte in a message's head that says how the block has been used.
const WAS_ALLOCATED: u8 = 1;
const HANDLE_ONLY: u8 = 2;

fn usage_bits(was_allocated: bool, is_handle_only: bool) -> u8 {
    (u8::from(was_allocated) * WAS_ALLOCATED) | (u8::from(is_handle_only) * HANDLE_ONLY)
}

/// The value of a block that the replicas agree on through Paxos: its contents, plus the state
/// needed to deduplicate retries and to reject stale writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockValue<'a> {
    /// The highest operation number ([`RetryId::number`]) that has been executed on this block. It
    /// acts as a Lamport clock.
    pub clock: u64,
    /// Operations numbered up to this value can't be deduplicated from `results` alone, because
    /// their results may have been evicted. Zeroing the block for a new allocation also raises it.
    pub expired_up_to: u64,
    /// Identifies the metadata log entry that last gave the block, or part of it, to a new owner (a
    /// new allocation or lease holder). It ensures that the block is zeroed only once for that
    /// owner, and that requests from earlier owners are rejected.
    pub generation: u64,
    /// Whether the block was part of an allocation when it was last written. Only data written
    /// outside of allocations can stop a server from being removed.
    pub was_allocated: bool,
    /// Whether the whole block was given to an allocation, and nobody has written to it by plain
    /// address since. Snapshots omit such a block once it is free.
    pub is_handle_only: bool,
    /// The highest fencing token seen for each of the last few locks or leases that were used on
    /// this block. An operation with a lower token for the same lock or lease is rejected.
    pub fences: [BlockFence; MAX_FENCES],
    /// The ballot of the value that this one was derived from, or 0 if there is none.
    pub parent: u64,
    /// The block's parts that were handed to a new allocation or lease holder since the parent
    /// value. Delayed operations from before the handover must not be executed on these parts.
    pub expired_parts: PartBitmap,
    /// How many entries at the end of `results` are new since the parent value.
    pub added: u8,
    /// The results of the block's most recent operations, oldest first. There are at most
    /// [`MAX_RESULTS`], each encoded with [`OpResult::emit`].
    pub results: &'a [u8],
    /// The block's contents, or `None` if they are all zeros.
    pub page: Option<&'a [u8; BLOCK_LEN]>,
}

/// One entry in a server's history of a block. It records which operations a proposed
/// [`BlockValue`] added to its parent value, so that their results can still be found after the
/// block itself has evicted them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockStep<'a> {
    /// The ballot of the value that this one was derived from, or 0 if there is none.
    pub parent: u64,
    /// The block's parts that were handed to a new allocation or lease holder since the parent
    /// value. Delayed operations from before the handover must not be executed on these parts.
    pub expired_parts: PartBitmap,
    /// An upper bound on the numbers of the operations that were executed before this history
    /// entry. A search for a higher-numbered operation needn't go further back in the history.
    pub floor: u64,
    /// The results of the operations that are new since the parent value, encoded like
    /// [`BlockValue::results`].
    pub results: &'a [u8],
}

/// How a proposed [`BlockValue`] differs from its parent. The value's clock and its older results
/// follow from the parent's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockChange<'a> {
    /// The parent's ballot and the new results.
    pub step: BlockStep<'a>,
    /// The new [`BlockValue::expired_up_to`].
    pub expired_up_to: u64,
    /// The new [`BlockValue::generation`].
    pub generation: u64,
    /// The new [`BlockValue::was_allocated`].
    pub was_allocated: bool,
    /// The new [`BlockValue::is_handle_only`].
    pub is_handle_only: bool,
    /// The new [`BlockValue::fences`].
    pub fences: [BlockFence; MAX_FENCES],
    /// The bytes that differ from the parent's, or `None` if the new contents are all zeros.
    pub runs: Option<Runs<'a>>,
}

/// Bits in the head of a change. Most changes need neither fencing tokens nor a list of expired
/// parts, which together would be almost half of the message.
const HAS_FENCES: u8 = 1;
const SOME_PARTS_EXPIRED: u8 = 2;
const ALL_PARTS_EXPIRED: u8 = 4;

impl BlockChange<'_> {
    /// Returns the bits that say which optional fields the change has.
    fn flags(&self) -> u8 {
        let parts = match self.step.expired_parts {
            [0, 0, 0, 0] => 0,
            [u64::MAX, u64::MAX, u64::MAX, u64::MAX] => ALL_PARTS_EXPIRED,
            _ => SOME_PARTS_EXPIRED,
        };
        if self.fences == [BlockFence::default(); MAX_FENCES] {
            parts
        } else {
            parts | HAS_FENCES
        }
    }

    fn run_bytes(&self) -> &[u8] {
        self.runs.map_or(&[], Runs::bytes)
    }

    /// Returns the encoded length in bytes, without the message's head and ballot.
    fn size(&self) -> usize {
        let flags = self.flags();
        let fences = usize::from(flags & HAS_FENCES != 0) * 16 * MAX_FENCES;
        let parts = usize::from(flags & SOME_PARTS_EXPIRED != 0) * size_of::<PartBitmap>();
        4 * 8 + fences + parts + self.step.results.len() + self.run_bytes().len()
    }

    /// Appends a message with this change to `out`. `head` holds its block and attempt.
    fn emit(&self, mut head: BlockMessageHead, code: u8, ballot: u64, out: &mut Vec<u8>) {
        let flags = self.flags();
        let [len_low, len_high] = (self.run_bytes().len() as u16).to_le_bytes();
        head.put(u64::from_le_bytes([
            code,
            (self.step.results.len() / OpResult::LEN) as u8,
            self.runs.is_some().into(),
            0,
            usage_bits(self.was_allocated, self.is_handle_only),
            flags,
            len_low,
            len_high,
        ]));
        head.put(ballot);
        head.put(self.step.parent);
        head.put(self.step.floor);
        head.put(self.expired_up_to);
        head.put(self.generation);
        if flags & HAS_FENCES != 0 {
            for BlockFence { id, number } in self.fences {
                head.put(id);
                head.put(number);
            }
        }
        if flags & SOME_PARTS_EXPIRED != 0 {
            for word in self.step.expired_parts {
                head.put(word);
            }
        }
        out.extend_from_slice(head.bytes());
        out.extend_from_slice(self.step.results);
        out.extend_from_slice(self.run_bytes());
    }
}

/// What a replica found when it searched backwards through its history of a block for one
/// operation. It lets the requester skip over a gap in its own history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockShortcut<'a> {
    /// The ballot of the value at which the search has to continue, or 0 if no earlier value can
    /// contain the operation.
    pub parent: u64,
    /// The union of [`BlockStep::expired_parts`] over the history entries that the replica
    /// searched: the block's parts that those entries handed to a new allocation or lease holder.
    /// A delayed operation must not be executed on these parts.
    pub expired_parts: PartBitmap,
    /// The operation's result, encoded like [`BlockValue::results`]. This is empty if the search
    /// didn't find the operation.
    pub results: &'a [u8],
}

/// How many fencing tokens a replicated block remembers.
pub const MAX_FENCES: usize = 2;

/// The compact form in which a replicated block stores a fencing token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BlockFence {
    /// The last eight bytes of the lease's or lock's ID.
    pub id: u64,
    /// The token's number, or 0 if this slot is unused.
    pub number: u64,
}

/// The stored result of an operation on a replicated block, which is returned again if the client
/// retries the operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpResult {
    /// The random ID of the client that sent the operation.
    pub session: u64,
    /// The number that the client gave the operation; see [`RetryId::number`].
    pub number: u64,
    /// For an atomic operation, the value that the word had before.
    pub previous: u128,
    /// Whether the operation changed the block.
    pub applied: bool,
    /// Whether the operation was rejected because its fencing token was stale.
    pub is_fenced: bool,
}

impl OpResult {
    /// The encoded length of a result in bytes, both on the wire and in a segment.
    pub const LEN: usize = 33;

    /// Encodes the result.
    pub fn emit(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..RetryId::LEN].copy_from_slice(
            &RetryId {
                session: self.session,
                number: self.number,
            }
            .emit(),
        );
        bytes[16..32].copy_from_slice(&self.previous.to_le_bytes());
        bytes[32] = u8::from(self.applied) | (u8::from(self.is_fenced) << 1);
        bytes
    }

    /// Decodes a result that was encoded with [`OpResult::emit`].
    #[inline]
    pub fn parse(bytes: &[u8; Self::LEN]) -> OpResult {
        let word =
            |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"));
        let previous = u128::from_le_bytes(bytes[16..32].try_into().expect("sixteen bytes"));
        OpResult {
            session: word(0),
            number: word(8),
            previous,
            applied: bytes[32] & 1 != 0,
            is_fenced: bytes[32] & 2 != 0,
        }
    }
}

const GET_BALLOT: u8 = 1;
const PREPARE: u8 = 2;
const ACCEPT: u8 = 3;
const GET_STATE: u8 = 4;
const BALLOT: u8 = 5;
const PROMISE: u8 = 6;
const ACCEPTED: u8 = 7;
const STATE: u8 = 8;
const NACK: u8 = 9;
const GET_DIGEST: u8 = 10;
const DIGEST_VALUE: u8 = 11;
const ACCEPT_LAZY: u8 = 12;
const ACCEPT_FROM_SEGMENT: u8 = 13;
const ACCEPT_FROM_SEGMENT_LAZY: u8 = 14;
const GET_SHORTCUT: u8 = 15;
const SHORTCUT: u8 = 16;
const PROMISED: u8 = 17;
const ACCEPT_CHANGE: u8 = 18;
const ACCEPT_CHANGE_LAZY: u8 = 19;
const MISSING_PARENT: u8 = 20;
const PROBE: u8 = 21;
const PROBE_REPLY: u8 = 22;

impl BlockMessage<'_> {
    /// The minimum encoded length of a message in bytes.
    pub const MIN: usize = 3 * 8;
    /// The maximum encoded length of a message in bytes.
    pub const MAX: usize = 17 * 8 + MAX_RESULTS * OpResult::LEN + BLOCK_LEN;

    /// Returns the encoded length of this message in bytes.
    pub fn size(&self) -> usize {
        let value_len = |value: &BlockValue<'_>| {
            12 * 8 + value.results.len() + value.page.map_or(0, |page| page.len())
        };
        Self::MIN
            + match &self.payload {
                ReplicaMessage::GetBallot
                | ReplicaMessage::GetState
                | ReplicaMessage::Promised
                | ReplicaMessage::Accepted
                | ReplicaMessage::MissingParent
                | ReplicaMessage::GetDigest => 0,
                ReplicaMessage::Prepare(..) => 16,
                ReplicaMessage::AcceptChange(_, change)
                | ReplicaMessage::AcceptChangeLazy(_, change) => 8 + change.size(),
                ReplicaMessage::Ballot(_)
                | ReplicaMessage::Nack(_)
                | ReplicaMessage::DigestValue(_)
                | ReplicaMessage::Probe(_)
                | ReplicaMessage::ProbeReply(_) => 8,
                ReplicaMessage::Accept(_, value)
                | ReplicaMessage::AcceptLazy(_, value)
                | ReplicaMessage::Promise(_, value) => 8 + value_len(value),
                ReplicaMessage::AcceptFromSegment(_, step)
                | ReplicaMessage::AcceptFromSegmentLazy(_, step) => 7 * 8 + step.results.len(),
                ReplicaMessage::State(_, _, value) => 16 + value_len(value),
                ReplicaMessage::GetShortcut(..) => 3 * 8,
                ReplicaMessage::Shortcut(_, _, shortcut) => 8 * 8 + shortcut.results.len(),
            }
    }

    /// Appends the encoded message to `out`.
    pub fn emit(&self, out: &mut Vec<u8>) {
        let page = self.emit_head(out);
        out.extend_from_slice(page.map_or(&[], |page| page));
    }

    /// Appends the encoded message to `out`, except for the block contents, which come last.
    /// Returns those contents, if any, so that the caller can send them without copying them into
    /// `out`.
    pub fn emit_head(&self, out: &mut Vec<u8>) -> Option<&[u8; BLOCK_LEN]> {
        let mut head = BlockMessageHead::default();
        head.put(self.block);
        head.put(self.attempt);
        let (code, numbers, value): (u8, &[u64], Option<&BlockValue<'_>>) = match &self.payload {
            ReplicaMessage::GetBallot => (GET_BALLOT, &[], None),
            ReplicaMessage::Prepare(ballot, known) => (PREPARE, &[*ballot, *known], None),
            ReplicaMessage::AcceptChange(ballot, change) => {
                change.emit(head, ACCEPT_CHANGE, *ballot, out);
                return None;
            }
            ReplicaMessage::AcceptChangeLazy(ballot, change) => {
                change.emit(head, ACCEPT_CHANGE_LAZY, *ballot, out);
                return None;
            }
            ReplicaMessage::MissingParent => (MISSING_PARENT, &[], None),
            ReplicaMessage::Promised => (PROMISED, &[], None),
            ReplicaMessage::Accept(ballot, value) => (ACCEPT, &[*ballot], Some(value)),
            ReplicaMessage::AcceptLazy(ballot, value) => (ACCEPT_LAZY, &[*ballot], Some(value)),
            ReplicaMessage::AcceptFromSegment(ballot, step) => (
                ACCEPT_FROM_SEGMENT,
                &[*ballot, step.parent, step.floor],
                None,
            ),
            ReplicaMessage::AcceptFromSegmentLazy(ballot, step) => (
                ACCEPT_FROM_SEGMENT_LAZY,
                &[*ballot, step.parent, step.floor],
                None,
            ),
            ReplicaMessage::GetState => (GET_STATE, &[], None),
            ReplicaMessage::Ballot(ballot) => (BALLOT, &[*ballot], None),
            ReplicaMessage::Promise(ballot, value) => (PROMISE, &[*ballot], Some(value)),
            ReplicaMessage::Accepted => (ACCEPTED, &[], None),
            ReplicaMessage::State(promised, accepted, value) => {
                (STATE, &[*promised, *accepted], Some(value))
            }
            ReplicaMessage::Nack(ballot) => (NACK, &[*ballot], None),
            ReplicaMessage::GetDigest => (GET_DIGEST, &[], None),
            ReplicaMessage::DigestValue(digest) => (DIGEST_VALUE, &[*digest], None),
            ReplicaMessage::Probe(number) => (PROBE, &[*number], None),
            ReplicaMessage::ProbeReply(number) => (PROBE_REPLY, &[*number], None),
            ReplicaMessage::GetShortcut(ballot, id) => {
                (GET_SHORTCUT, &[*ballot, id.session, id.number], None)
            }
            ReplicaMessage::Shortcut(ballot, id, shortcut) => (
                SHORTCUT,
                &[*ballot, id.session, id.number, shortcut.parent],
                None,
            ),
        };
        let (expired_parts, results): (&[u64], &[u8]) = match &self.payload {
            ReplicaMessage::AcceptFromSegment(_, step)
            | ReplicaMessage::AcceptFromSegmentLazy(_, step) => (&step.expired_parts, step.results),
            ReplicaMessage::Shortcut(_, _, shortcut) => (&shortcut.expired_parts, shortcut.results),
            _ => value.map_or((&[], &[]), |value| (&value.expired_parts, value.results)),
        };
        let count = (results.len() / OpResult::LEN) as u8;
        let (has_page, added) =
            value.map_or((false, 0), |value| (value.page.is_some(), value.added));
        let usage = value.map_or(0, |value| {
            usage_bits(value.was_allocated, value.is_handle_only)
        });
        head.put(u64::from_le_bytes([
            code,
            count,
            has_page.into(),
            added,
            usage,
            0,
            0,
            0,
        ]));
        for number in numbers {
            head.put(*number);
        }
        if let Some(value) = value {
            head.put(value.clock);
            head.put(value.expired_up_to);
            head.put(value.generation);
            for BlockFence { id, number } in value.fences {
                head.put(id);
                head.put(number);
            }
            head.put(value.parent);
        }
        for word in expired_parts {
            head.put(*word);
        }
        out.extend_from_slice(head.bytes());
        out.extend_from_slice(results);
        value.and_then(|value| value.page)
    }
}

/// A stack buffer for the fixed-size fields at the start of a message, which lets us append them to
/// the output in one call.
#[derive(Default)]
struct BlockMessageHead {
    words: [[u8; 8]; BlockMessageHead::MAX],
    count: usize,
}

impl BlockMessageHead {
    /// The most 8-byte words that the buffer can need: three that start every message, two ballots,
    /// and the four numbers, fencing tokens and expired parts of a value or a change.
    const MAX: usize = 3 + 2 + 4 + 2 * MAX_FENCES + 4;

    #[inline]
    fn put(&mut self, number: u64) {
        self.words[self.count] = number.to_le_bytes();
        self.count += 1;
    }

    fn bytes(&self) -> &[u8] {
        self.words[..self.count].as_flattened()
    }
}

/// An iterator that parses the messages in a REPLICAS frame. It stops after the first malformed
/// message.
#[derive(Clone, Debug)]
pub struct BlockMessages<'a>(BodyReader<'a>);

impl<'a> Iterator for BlockMessages<'a> {
    type Item = Result<BlockMessage<'a>, Malformed>;

    fn next(&mut self) -> Option<Result<BlockMessage<'a>, Malformed>> {
        if self.0.0.is_empty() {
            return None;
        }
        let item = self.0.item();
        if item.is_err() {
            self.0.0 = &[];
        }
        Some(item)
    }
}

#[derive(Clone, Debug)]
struct BodyReader<'a>(&'a [u8]);

impl<'a> BodyReader<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8], Malformed> {
        let (head, rest) = self.0.split_at_checked(len).ok_or(Malformed::Short)?;
        self.0 = rest;
        Ok(head)
    }

    fn u64(&mut self) -> Result<u64, Malformed> {
        Ok(u64::from_le_bytes(
            self.take(8)?.try_into().expect("eight bytes"),
        ))
    }

    /// Reads a ballot. We reject values of 2^63 and above, because a peer could otherwise send the
    /// maximum ballot, which no proposer could ever exceed.
    fn ballot(&mut self) -> Result<u64, Malformed> {
        let ballot = self.u64()?;
        if ballot >> 63 == 0 {
            Ok(ballot)
        } else {
            Err(Malformed::Reserved)
        }
    }

    fn part_bitmap(&mut self) -> Result<PartBitmap, Malformed> {
        Ok([self.u64()?, self.u64()?, self.u64()?, self.u64()?])
    }

    fn step(&mut self, results: usize) -> Result<BlockStep<'a>, Malformed> {
        let parent = self.ballot()?;
        let floor = self.u64()?;
        let expired_parts = self.part_bitmap()?;
        Ok(BlockStep {
            parent,
            expired_parts,
            floor,
            results: self.take(results * OpResult::LEN)?,
        })
    }

    fn retry_id(&mut self) -> Result<RetryId, Malformed> {
        Ok(RetryId {
            session: self.u64()?,
            number: self.u64()?,
        })
    }

    fn shortcut(&mut self, results: usize) -> Result<BlockShortcut<'a>, Malformed> {
        let parent = self.ballot()?;
        let expired_parts = self.part_bitmap()?;
        Ok(BlockShortcut {
            parent,
            expired_parts,
            results: self.take(results * OpResult::LEN)?,
        })
    }

    fn item(&mut self) -> Result<BlockMessage<'a>, Malformed> {
        let block = self.u64()?;
        let attempt = self.u64()?;
        let head = self.take(8)?;
        let code = head[0];
        let results = usize::from(head[1]);
        let has_page = head[2];
        let added = head[3];
        let usage = head[4];
        let has_value = matches!(code, ACCEPT | ACCEPT_LAZY | PROMISE | STATE);
        let has_change = matches!(code, ACCEPT_CHANGE | ACCEPT_CHANGE_LAZY);
        let has_results = has_value
            || has_change
            || matches!(
                code,
                ACCEPT_FROM_SEGMENT | ACCEPT_FROM_SEGMENT_LAZY | SHORTCUT
            );
        let is_unexpected = (!has_results && results > 0)
            || (!has_value && added > 0)
            || (!has_value && !has_change && (has_page > 0 || usage > 0))
            || (!has_change && head[5..] != [0; 3]);
        let is_out_of_range =
            usage > usage_bits(true, true) || has_page > 1 || usize::from(added) > results;
        if is_out_of_range || is_unexpected {
            return Err(Malformed::Reserved);
        }
        if results > MAX_RESULTS {
            return Err(Malformed::TooMany {
                count: results,
                max: MAX_RESULTS,
            });
        }
        let value = |fields: &mut Self| fields.value(results, added, has_page == 1, usage);
        let payload = match code {
            GET_BALLOT => ReplicaMessage::GetBallot,
            PREPARE => ReplicaMessage::Prepare(self.ballot()?, self.ballot()?),
            ACCEPT_CHANGE => ReplicaMessage::AcceptChange(self.ballot()?, self.change(head)?),
            ACCEPT_CHANGE_LAZY => {
                ReplicaMessage::AcceptChangeLazy(self.ballot()?, self.change(head)?)
            }
            MISSING_PARENT => ReplicaMessage::MissingParent,
            PROMISED => ReplicaMessage::Promised,
            ACCEPT => ReplicaMessage::Accept(self.ballot()?, value(self)?),
            ACCEPT_LAZY => ReplicaMessage::AcceptLazy(self.ballot()?, value(self)?),
            ACCEPT_FROM_SEGMENT => {
                ReplicaMessage::AcceptFromSegment(self.ballot()?, self.step(results)?)
            }
            ACCEPT_FROM_SEGMENT_LAZY => {
                ReplicaMessage::AcceptFromSegmentLazy(self.ballot()?, self.step(results)?)
            }
            GET_STATE => ReplicaMessage::GetState,
            BALLOT => ReplicaMessage::Ballot(self.ballot()?),
            PROMISE => ReplicaMessage::Promise(self.ballot()?, value(self)?),
            ACCEPTED => ReplicaMessage::Accepted,
            STATE => ReplicaMessage::State(self.ballot()?, self.ballot()?, value(self)?),
            NACK => ReplicaMessage::Nack(self.ballot()?),
            GET_DIGEST => ReplicaMessage::GetDigest,
            DIGEST_VALUE => ReplicaMessage::DigestValue(self.u64()?),
            PROBE => ReplicaMessage::Probe(self.u64()?),
            PROBE_REPLY => ReplicaMessage::ProbeReply(self.u64()?),
            GET_SHORTCUT => ReplicaMessage::GetShortcut(self.ballot()?, self.retry_id()?),
            SHORTCUT => {
                ReplicaMessage::Shortcut(self.ballot()?, self.retry_id()?, self.shortcut(results)?)
            }
            _ => return Err(Malformed::Kind(code)),
        };
        Ok(BlockMessage {
            block,
            attempt,
            payload,
        })
    }

    fn fences(&mut self) -> Result<[BlockFence; MAX_FENCES], Malformed> {
        let mut fences = [BlockFence::default(); MAX_FENCES];
        for fence in &mut fences {
            *fence = BlockFence {
                id: self.u64()?,
                number: self.u64()?,
            };
        }
        Ok(fences)
    }

    /// Reads a [`BlockChange`]. `head` is the word of its message that starts with the code.
    fn change(&mut self, head: &[u8]) -> Result<BlockChange<'a>, Malformed> {
        let has_runs = head[2] == 1;
        let flags = head[5];
        let runs_len = usize::from(u16::from_le_bytes([head[6], head[7]]));
        let parent = self.ballot()?;
        let floor = self.u64()?;
        let expired_up_to = self.u64()?;
        let generation = self.u64()?;
        let mut fences = [BlockFence::default(); MAX_FENCES];
        if flags & HAS_FENCES != 0 {
            fences = self.fences()?;
        }
        let expired_parts = match flags & !HAS_FENCES {
            SOME_PARTS_EXPIRED => self.part_bitmap()?,
            ALL_PARTS_EXPIRED => [u64::MAX; 4],
            _ => [0; 4],
        };
        let results = self.take(usize::from(head[1]) * OpResult::LEN)?;
        let runs = Runs::parse(self.take(runs_len)?)?;
        let change = BlockChange {
            step: BlockStep {
                parent,
                expired_parts,
                floor,
                results,
            },
            expired_up_to,
            generation,
            was_allocated: head[4] & WAS_ALLOCATED != 0,
            is_handle_only: head[4] & HANDLE_ONLY != 0,
            fences,
            runs: has_runs.then_some(runs),
        };
        if change.flags() != flags || change.run_bytes().len() != runs_len {
            return Err(Malformed::Reserved);
        }
        Ok(change)
    }

    /// Reads a [`BlockValue`]. The arguments come from the head of its message.
    #[inline]
    fn value(
        &mut self,
        results: usize,
        added: u8,
        has_page: bool,
        usage: u8,
    ) -> Result<BlockValue<'a>, Malformed> {
        let clock = self.u64()?;
        let expired_up_to = self.u64()?;
        let generation = self.u64()?;
        let fences = self.fences()?;
        let parent = self.ballot()?;
        let expired_parts = self.part_bitmap()?;
        let results = self.take(results * OpResult::LEN)?;
        let page = if has_page {
            Some(self.take(BLOCK_LEN)?.try_into().expect("a page"))
        } else {
            None
        };
        Ok(BlockValue {
            clock,
            expired_up_to,
            generation,
            was_allocated: usage & WAS_ALLOCATED != 0,
            is_handle_only: usage & HANDLE_ONLY != 0,
            fences,
            parent,
            expired_parts,
            added,
            results,
            page,
        })
    }
}

fn put(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// Identifies an operation on replicated blocks, so that it is executed only once even if the
/// client retries it at a different replica. It precedes the body of a data request that has the
/// [`crate::flags::RETRY_ID`] flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct RetryId {
    /// A random ID that identifies the client.
    pub session: u64,
    /// The operation's number. It must exceed all earlier numbers from this client, and any block
    /// clock that the client has received with [`crate::Status::RetryExpired`].
    pub number: u64,
}

impl RetryId {
    /// The encoded length of a retry ID in bytes.
    pub const LEN: usize = 16;

    /// Encodes the retry ID.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.session.to_le_bytes());
        bytes[8..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Parses the retry ID at the start of `body`, and returns it with the remaining bytes.
    pub fn parse(body: &[u8]) -> Result<(RetryId, &[u8]), Malformed> {
        let mut fields = BodyReader(body);
        Ok((fields.retry_id()?, fields.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of the two bytes at offset 0x105.
    fn change(results: &[u8]) -> BlockChange<'_> {
        BlockChange {
            step: BlockStep {
                parent: 6,
                expired_parts: [0; 4],
                floor: 4,
                results,
            },
            expired_up_to: 3,
            generation: 2,
            was_allocated: true,
            is_handle_only: false,
            fences: [BlockFence::default(); 2],
            runs: Some(Runs::parse(&[5, 1, 2, 0, 0xaa, 0xbb]).unwrap()),
        }
    }

    fn encoded_change() -> Vec<u8> {
        let mut bytes = Vec::new();
        BlockMessage {
            block: 10,
            attempt: 11,
            payload: ReplicaMessage::AcceptChange(9, change(&[1; OpResult::LEN])),
        }
        .emit(&mut bytes);
        bytes
    }

    #[test]
    fn golden_bytes_of_a_change() {
        let expected = [
            [10, 11].map(u64::to_le_bytes).as_flattened(),
            &[18, 1, 1, 0, 1, 0, 6, 0],
            [9, 6, 4, 3, 2].map(u64::to_le_bytes).as_flattened(),
            &[1; OpResult::LEN],
            &[5, 1, 2, 0, 0xaa, 0xbb],
        ]
        .concat();
        assert_eq!(encoded_change(), expected);
    }

    #[test]
    fn invalid_changes_are_rejected() {
        let parse_with = |at: usize, byte: u8| {
            let mut bytes = encoded_change();
            bytes[at] = byte;
            BodyReader(&bytes).item().map(drop)
        };
        assert_eq!(parse_with(0, 0), Ok(()));
        for (at, byte, fault) in [
            (17, 13, "too many results"),
            (18, 0, "zeros with runs"),
            (19, 1, "a count that only values have"),
            (21, 8, "an unknown flag"),
            (21, 6, "both some and all parts"),
            (22, 5, "a run that is cut off"),
            (39, 0x80, "a huge parent"),
            (98, 0x10, "a run beyond the block"),
        ] {
            assert!(parse_with(at, byte).is_err(), "{fault}");
        }
    }

    fn payloads(results: &[u8]) -> Vec<ReplicaMessage<'_>> {
        const PAGE_OF_SEVENS: &[u8; BLOCK_LEN] = &[7; BLOCK_LEN];
        let value = BlockValue {
            clock: 5,
            expired_up_to: 3,
            generation: 2,
            was_allocated: true,
            is_handle_only: false,
            fences: [BlockFence { id: 4, number: 9 }; 2],
            parent: 6,
            expired_parts: [8, 9, 10, 11],
            added: 1,
            results,
            page: Some(PAGE_OF_SEVENS),
        };
        let empty = BlockValue {
            clock: 0,
            expired_up_to: 0,
            generation: 0,
            was_allocated: false,
            is_handle_only: false,
            fences: [BlockFence::default(); 2],
            parent: 0,
            expired_parts: [0; 4],
            added: 0,
            results: &[],
            page: None,
        };
        let id = RetryId {
            session: 1,
            number: 2,
        };
        let zeroing = BlockChange {
            step: BlockStep {
                expired_parts: [u64::MAX; 4],
                ..change(results).step
            },
            runs: None,
            ..change(results)
        };
        let fenced = BlockChange {
            step: BlockStep {
                expired_parts: [8, 9, 10, 11],
                ..change(results).step
            },
            fences: value.fences,
            ..change(results)
        };
        vec![
            ReplicaMessage::AcceptChange(9, change(results)),
            ReplicaMessage::AcceptChange(9, zeroing),
            ReplicaMessage::AcceptChangeLazy(9, fenced),
            ReplicaMessage::MissingParent,
            ReplicaMessage::Promised,
            ReplicaMessage::GetShortcut(9, id),
            ReplicaMessage::Shortcut(
                9,
                id,
                BlockShortcut {
                    parent: 6,
                    expired_parts: [8, 9, 10, 11],
                    results,
                },
            ),
            ReplicaMessage::GetBallot,
            ReplicaMessage::Prepare(9, 8),
            ReplicaMessage::Accept(9, value),
            ReplicaMessage::AcceptLazy(9, value),
            ReplicaMessage::AcceptFromSegment(
                9,
                BlockStep {
                    parent: 6,
                    expired_parts: [8, 9, 10, 11],
                    floor: 3,
                    results,
                },
            ),
            ReplicaMessage::AcceptFromSegmentLazy(
                9,
                BlockStep {
                    parent: 0,
                    expired_parts: [0; 4],
                    floor: 0,
                    results: &[],
                },
            ),
            ReplicaMessage::GetState,
            ReplicaMessage::Ballot(8),
            ReplicaMessage::Promise(8, empty),
            ReplicaMessage::Accepted,
            ReplicaMessage::State(9, 8, value),
            ReplicaMessage::Nack(11),
            ReplicaMessage::GetDigest,
            ReplicaMessage::DigestValue(u64::MAX),
            ReplicaMessage::Probe(3),
            ReplicaMessage::ProbeReply(u64::MAX),
        ]
    }

    #[test]
    fn golden_bytes() {
        let mut body = Vec::new();
        Envelope {
            from: 2,
            epoch: 3,
            restore_epoch: 4,
            cut_epoch: 5,
            is_paused: true,
            can_read_segment: true,
            hears_receiver: false,
        }
        .emit(&mut body);
        BlockMessage {
            block: 6,
            attempt: 7,
            payload: ReplicaMessage::Prepare(0x0809, 10),
        }
        .emit(&mut body);
        let word = |number: u64| number.to_le_bytes();
        let expected = [
            word(2 | (3 << 32)),
            word(3),
            word(4),
            word(5),
            word(6),
            word(7),
            word(PREPARE.into()),
            word(0x0809),
            word(10),
        ]
        .concat();
        assert_eq!(body, expected);
        let value = OpResult {
            session: 1,
            number: 2,
            previous: 3,
            applied: true,
            is_fenced: false,
        };
        let expected = [&word(1)[..], &word(2), &3_u128.to_le_bytes(), &[1]].concat();
        assert_eq!(
            (value.emit().to_vec(), OpResult::parse(&value.emit())),
            (expected, value)
        );
        assert_eq!(
            RetryId {
                session: 1,
                number: 2
            }
            .emit()
            .to_vec(),
            [word(1), word(2)].concat()
        );
    }

    #[test]
    fn messages_round_trip() {
        let value = OpResult {
            session: 1,
            number: 2,
            previous: 3,
            applied: true,
            is_fenced: false,
        }
        .emit();
        let envelope = Envelope {
            from: 2,
            epoch: 3,
            restore_epoch: 4,
            cut_epoch: 5,
            is_paused: false,
            can_read_segment: true,
            hears_receiver: true,
        };
        let sent: Vec<BlockMessage<'_>> = payloads(&value)
            .into_iter()
            .zip(10..)
            .map(|(payload, block)| BlockMessage {
                block,
                attempt: 1,
                payload,
            })
            .collect();
        let mut body = Vec::new();
        envelope.emit(&mut body);
        for item in &sent {
            let at = body.len();
            item.emit(&mut body);
            assert!(body.len() - at == item.size() && item.size() <= BlockMessage::MAX);
        }
        let (received, items) = Envelope::parse(&body).unwrap();
        assert_eq!(
            (received, items.collect::<Result<Vec<_>, _>>().unwrap()),
            (envelope, sent)
        );
        // The damaged last message is missing, and all others are complete.
        let whole: Vec<BlockMessage<'_>> = Envelope::parse(&body[..body.len() - 1])
            .unwrap()
            .1
            .filter_map(Result::ok)
            .collect();
        assert_eq!(whole.len(), payloads(&value).len() - 1);
    }

    #[test]
    fn invalid_messages_are_rejected() {
        let item = |code: u8, results: u8, page: u8| {
            let mut body = vec![0; Envelope::LEN + 16];
            body.extend_from_slice(&[code, results, page, 0, 0, 0, 0, 0]);
            body.resize(body.len() + 2 * BlockMessage::MAX, 0);
            Envelope::parse(&body).unwrap().1.next().unwrap().map(drop)
        };
        assert_eq!(item(ACCEPT, 12, 1), Ok(()));
        assert_eq!(
            item(ACCEPT, 13, 1),
            Err(Malformed::TooMany {
                count: 13,
                max: MAX_RESULTS
            })
        );
        assert_eq!(item(PREPARE, 1, 0), Err(Malformed::Reserved));
        assert_eq!(item(ACCEPT, 0, 2), Err(Malformed::Reserved));
        assert_eq!(item(23, 0, 0), Err(Malformed::Kind(23)));
        assert_eq!(Envelope::parse(&[0; 31]).map(drop), Err(Malformed::Short));
    }
}
