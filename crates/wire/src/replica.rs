//! Messages between replicas about blocks. One frame has messages about many blocks.
//!
//! A body is an [`Envelope`] followed by [`BlockMessages`]. Crate `quorum` defines their meaning.

use crate::{BLOCK_SIZE, Malformed};

/// Size of a block in bytes.
pub const BLOCK_LEN: usize = BLOCK_SIZE as usize;

/// Maximum number of stored results of a block.
pub const MAX_RESULTS: usize = 12;

/// Sender of a frame, and its epochs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope {
    /// Id of the sender.
    pub from: u32,
    /// Membership epoch of the sender.
    pub epoch: u64,
    /// Restore epoch of its memory.
    pub restore_epoch: u64,
    /// Snapshot epoch of the sender.
    pub cut_epoch: u64,
    /// Whether the sender is quiesced by a cut: it then starts no operations.
    pub is_held: bool,
    /// Whether the sender can read the receiver's segment.
    pub reads_yours: bool,
}

impl Envelope {
    /// Length on the wire in bytes.
    pub const LEN: usize = 32;

    /// Appends the encoded value.
    pub fn emit(&self, out: &mut Vec<u8>) {
        let flags = u64::from(self.is_held) | (u64::from(self.reads_yours) << 1);
        put(out, u64::from(self.from) | (flags << 32));
        put(out, self.epoch);
        put(out, self.restore_epoch);
        put(out, self.cut_epoch);
    }

    /// Splits a body into the envelope and the messages.
    pub fn parse(body: &[u8]) -> Result<(Envelope, BlockMessages<'_>), Malformed> {
        let mut rest = BodyReader(body);
        let head = rest.u64()?;
        let from = head as u32;
        let flags = head >> 32;
        if flags > 3 {
            return Err(Malformed::Reserved);
        }
        let is_held = flags & 1 != 0;
        let reads_yours = flags & 2 != 0;
        let epoch = rest.u64()?;
        let restore_epoch = rest.u64()?;
        let cut_epoch = rest.u64()?;
        Ok((
            Envelope {
                from,
                epoch,
                restore_epoch,
                cut_epoch,
                is_held,
                reads_yours,
            },
            BlockMessages(rest),
        ))
    }
}

/// Message about one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMessage<'a> {
    /// Number of the block in the address space.
    pub block: u64,
    /// Number that the sender of a request chooses. The reply has the same.
    pub attempt: u64,
    /// The request or reply.
    pub word: ReplicaMessage<'a>,
}

/// Request or reply about a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaMessage<'a> {
    /// Requests the ballot of the accepted value.
    GetBallot,
    /// Paxos prepare with this ballot.
    Prepare(u64),
    /// Paxos accept with this ballot.
    Accept(u64, BlockValue<'a>),
    /// Like [`ReplicaMessage::Accept`], but the reply may wait for further ones, because a majority
    /// was asked already.
    AcceptLazy(u64, BlockValue<'a>),
    /// Like [`ReplicaMessage::Accept`], for a receiver that can read the sender's segment: it takes
    /// the value from there. The message has the step, because the segment may have a later value
    /// by then.
    AcceptFromSegment(u64, BlockStep<'a>),
    /// Like [`ReplicaMessage::AcceptFromSegment`], with a reply that may wait.
    AcceptFromSegmentLazy(u64, BlockStep<'a>),
    /// Requests the complete state of the block.
    GetState,
    /// Reply: the ballot of the accepted value.
    Ballot(u64),
    /// Reply to a prepare: the ballot of the accepted value, and the value.
    Promise(u64, BlockValue<'a>),
    /// Reply to an accept.
    Accepted,
    /// Reply: the promised ballot, the accepted ballot, and the value.
    State(u64, u64, BlockValue<'a>),
    /// Reply: a higher ballot, which this replica has promised.
    Nack(u64),
    /// Requests a digest of the accepted ballots of [`DIGEST_BLOCKS`] blocks from this one on.
    GetDigest,
    /// Reply: the digest. Blocks that may not vote are left out.
    DigestValue(u64),
    /// Requests a search for an operation in the history, from the value with this ballot back.
    GetShortcut(u64, RetryId),
    /// Reply: the same ballot and operation, and what the search has found.
    Shortcut(u64, RetryId, BlockShortcut<'a>),
}

impl ReplicaMessage<'_> {
    /// The highest ballot in the message.
    pub fn highest_ballot(&self) -> Option<u64> {
        match self {
            ReplicaMessage::Prepare(ballot)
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
            | ReplicaMessage::Accepted
            | ReplicaMessage::GetDigest
            | ReplicaMessage::DigestValue(_)
            // No replica stores these ballots.
            | ReplicaMessage::GetShortcut(..)
            | ReplicaMessage::Shortcut(..) => None,
        }
    }

    /// Whether the message may change the replica that receives it. During a cut, such messages are
    /// deferred.
    pub fn changes_replica(&self) -> bool {
        matches!(
            self,
            ReplicaMessage::Prepare(_)
                | ReplicaMessage::Accept(..)
                | ReplicaMessage::AcceptLazy(..)
                | ReplicaMessage::AcceptFromSegment(..)
                | ReplicaMessage::AcceptFromSegmentLazy(..)
        )
    }
}

/// Number of blocks in a digest.
pub const DIGEST_BLOCKS: u64 = 256;

/// Value of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockValue<'a> {
    /// Highest number of an executed operation.
    pub clock: u64,
    /// Highest number of an operation whose result was dropped.
    pub expired_up_to: u64,
    /// Log entry of the metadata that has last zeroed the block.
    pub generation: u64,
    /// Whether the last write was to allocated memory.
    pub was_allocated: bool,
    /// The newest fencing tokens of writes to the block, newest first.
    pub fences: [BlockFence; MAX_FENCES],
    /// Ballot of the value from which this one was made; 0 for none.
    pub parent: u64,
    /// Parts of the block that have got a new owner since the value of `parent`: a bit for each 64
    /// bytes.
    pub expired_parts: u64,
    /// Number of results that the value of `parent` does not have. They are the last ones.
    pub added: u8,
    /// Results of the last operations, encoded with [`OpResult::emit`], at most [`MAX_RESULTS`].
    pub results: &'a [u8],
    /// The contents; `None` for zeros.
    pub page: Option<&'a [u8; BLOCK_LEN]>,
}

/// The part of a [`BlockValue`] that the history of a replica records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockStep<'a> {
    /// Ballot of the value from which this one was made; 0 for none.
    pub parent: u64,
    /// Parts of the block that have got a new owner since the value of `parent`: a bit for each 64
    /// bytes.
    pub expired_parts: u64,
    /// Highest number of an executed operation that is not in `results`.
    pub floor: u64,
    /// The results that the value of `parent` does not have, as in [`BlockValue::results`].
    pub results: &'a [u8],
}

/// Summary of consecutive steps of a history, for one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockShortcut<'a> {
    /// Ballot of the value before the steps; 0 if no earlier value can have the operation.
    pub parent: u64,
    /// Parts of the block that have got a new owner in the steps: a bit for each 64 bytes.
    pub expired_parts: u64,
    /// The result of the operation if a step has it, as in [`BlockValue::results`].
    pub results: &'a [u8],
}

/// Number of stored fencing tokens of a block.
pub const MAX_FENCES: usize = 2;

/// Fencing token as a block stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct BlockFence {
    /// Last eight bytes of the id of the lease or lock.
    pub id: u64,
    /// Number of the token; 0 for none.
    pub number: u64,
}

/// Result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpResult {
    /// Random id of the client.
    pub session: u64,
    /// Number of the operation, counted by the client.
    pub number: u64,
    /// Previous value, for an atomic operation.
    pub previous: u128,
    /// Whether the operation has changed the block.
    pub applied: bool,
    /// Whether the operation was rejected because of a stale fencing token.
    pub is_fenced: bool,
}

impl OpResult {
    /// Length on the wire and in a segment, in bytes.
    pub const LEN: usize = 33;

    /// Encodes the value.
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

    /// Decodes a result.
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

impl BlockMessage<'_> {
    /// Minimum length in bytes.
    pub const MIN: usize = 3 * 8;
    /// Maximum length in bytes.
    pub const MAX: usize = 14 * 8 + MAX_RESULTS * OpResult::LEN + BLOCK_LEN;

    /// Length in bytes.
    pub fn size(&self) -> usize {
        let value_len = |value: &BlockValue<'_>| {
            9 * 8 + value.results.len() + value.page.map_or(0, |page| page.len())
        };
        Self::MIN
            + match &self.word {
                ReplicaMessage::GetBallot
                | ReplicaMessage::GetState
                | ReplicaMessage::Accepted
                | ReplicaMessage::GetDigest => 0,
                ReplicaMessage::Prepare(_)
                | ReplicaMessage::Ballot(_)
                | ReplicaMessage::Nack(_)
                | ReplicaMessage::DigestValue(_) => 8,
                ReplicaMessage::Accept(_, value)
                | ReplicaMessage::AcceptLazy(_, value)
                | ReplicaMessage::Promise(_, value) => 8 + value_len(value),
                ReplicaMessage::AcceptFromSegment(_, step)
                | ReplicaMessage::AcceptFromSegmentLazy(_, step) => 4 * 8 + step.results.len(),
                ReplicaMessage::State(_, _, value) => 16 + value_len(value),
                ReplicaMessage::GetShortcut(..) => 3 * 8,
                ReplicaMessage::Shortcut(_, _, shortcut) => 5 * 8 + shortcut.results.len(),
            }
    }

    /// Appends the encoded value.
    pub fn emit(&self, out: &mut Vec<u8>) {
        let page = self.emit_head(out);
        out.extend_from_slice(page.map_or(&[], |page| page));
    }

    /// Appends the encoded message without the contents of the block, which are its end, and
    /// returns these.
    pub fn emit_head(&self, out: &mut Vec<u8>) -> Option<&[u8; BLOCK_LEN]> {
        let (code, numbers, value): (u8, &[u64], Option<&BlockValue<'_>>) = match &self.word {
            ReplicaMessage::GetBallot => (GET_BALLOT, &[], None),
            ReplicaMessage::Prepare(ballot) => (PREPARE, &[*ballot], None),
            ReplicaMessage::Accept(ballot, value) => (ACCEPT, &[*ballot], Some(value)),
            ReplicaMessage::AcceptLazy(ballot, value) => (ACCEPT_LAZY, &[*ballot], Some(value)),
            ReplicaMessage::AcceptFromSegment(ballot, step) => (
                ACCEPT_FROM_SEGMENT,
                &[*ballot, step.parent, step.expired_parts, step.floor],
                None,
            ),
            ReplicaMessage::AcceptFromSegmentLazy(ballot, step) => (
                ACCEPT_FROM_SEGMENT_LAZY,
                &[*ballot, step.parent, step.expired_parts, step.floor],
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
            ReplicaMessage::GetShortcut(ballot, id) => {
                (GET_SHORTCUT, &[*ballot, id.session, id.number], None)
            }
            ReplicaMessage::Shortcut(ballot, id, shortcut) => (
                SHORTCUT,
                &[
                    *ballot,
                    id.session,
                    id.number,
                    shortcut.parent,
                    shortcut.expired_parts,
                ],
                None,
            ),
        };
        let results = match &self.word {
            ReplicaMessage::AcceptFromSegment(_, step)
            | ReplicaMessage::AcceptFromSegmentLazy(_, step) => step.results,
            ReplicaMessage::Shortcut(_, _, shortcut) => shortcut.results,
            _ => value.map_or(&[][..], |value| value.results),
        };
        let count = (results.len() / OpResult::LEN) as u8;
        let (has_page, added) =
            value.map_or((false, 0), |value| (value.page.is_some(), value.added));
        let was_allocated = value.is_some_and(|value| value.was_allocated);
        let mut head = BlockMessageHead::default();
        head.put(self.block);
        head.put(self.attempt);
        head.put(u64::from_le_bytes([
            code,
            count,
            has_page.into(),
            added,
            was_allocated.into(),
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
            head.put(value.expired_parts);
        }
        out.extend_from_slice(head.bytes());
        out.extend_from_slice(results);
        value.and_then(|value| value.page)
    }
}

/// First numbers of a message, collected so that they are appended at once.
#[derive(Default)]
struct BlockMessageHead {
    words: [[u8; 8]; BlockMessageHead::MAX],
    count: usize,
}

impl BlockMessageHead {
    /// Three numbers of each message, two ballots, and a value without its results.
    const MAX: usize = 3 + 2 + 5 + 2 * MAX_FENCES;

    #[inline]
    fn put(&mut self, number: u64) {
        self.words[self.count] = number.to_le_bytes();
        self.count += 1;
    }

    fn bytes(&self) -> &[u8] {
        self.words[..self.count].as_flattened()
    }
}

/// Messages of a frame.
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

    /// Reads a ballot. Ballots above 2^63 are rejected, because no ballot could follow the highest
    /// one.
    fn ballot(&mut self) -> Result<u64, Malformed> {
        let ballot = self.u64()?;
        if ballot >> 63 == 0 {
            Ok(ballot)
        } else {
            Err(Malformed::Reserved)
        }
    }

    fn step(&mut self, results: usize) -> Result<BlockStep<'a>, Malformed> {
        let parent = self.ballot()?;
        let expired_parts = self.u64()?;
        let floor = self.u64()?;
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
        let expired_parts = self.u64()?;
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
        let was_allocated = head[4];
        let has_value = matches!(code, ACCEPT | ACCEPT_LAZY | PROMISE | STATE);
        let has_results = has_value
            || matches!(
                code,
                ACCEPT_FROM_SEGMENT | ACCEPT_FROM_SEGMENT_LAZY | SHORTCUT
            );
        let has_value_fields = has_page > 0 || added > 0 || was_allocated > 0;
        let is_unexpected = (!has_results && results > 0) || (!has_value && has_value_fields);
        let is_out_of_range = was_allocated > 1 || has_page > 1 || usize::from(added) > results;
        if head[5..] != [0; 3] || is_out_of_range || is_unexpected {
            return Err(Malformed::Reserved);
        }
        if results > MAX_RESULTS {
            return Err(Malformed::TooMany {
                count: results,
                max: MAX_RESULTS,
            });
        }
        let value = |fields: &mut BodyReader<'a>| -> Result<BlockValue<'a>, Malformed> {
            let clock = fields.u64()?;
            let expired_up_to = fields.u64()?;
            let generation = fields.u64()?;
            let mut fences = [BlockFence::default(); MAX_FENCES];
            for fence in &mut fences {
                *fence = BlockFence {
                    id: fields.u64()?,
                    number: fields.u64()?,
                };
            }
            let parent = fields.ballot()?;
            let expired_parts = fields.u64()?;
            let results = fields.take(results * OpResult::LEN)?;
            let page = match has_page {
                1 => Some(fields.take(BLOCK_LEN)?.try_into().expect("a page")),
                _ => None,
            };
            let was_allocated = was_allocated == 1;
            Ok(BlockValue {
                clock,
                expired_up_to,
                generation,
                was_allocated,
                fences,
                parent,
                expired_parts,
                added,
                results,
                page,
            })
        };
        let word = match code {
            GET_BALLOT => ReplicaMessage::GetBallot,
            PREPARE => ReplicaMessage::Prepare(self.ballot()?),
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
            GET_SHORTCUT => ReplicaMessage::GetShortcut(self.ballot()?, self.retry_id()?),
            SHORTCUT => {
                ReplicaMessage::Shortcut(self.ballot()?, self.retry_id()?, self.shortcut(results)?)
            }
            _ => return Err(Malformed::Kind(code)),
        };
        Ok(BlockMessage {
            block,
            attempt,
            word,
        })
    }
}

fn put(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

/// Identifies an operation on replicated blocks, whichever server receives it. It precedes the body
/// of a request with the flag [`crate::flags::RETRY_ID`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RetryId {
    /// Random id of the client.
    pub session: u64,
    /// Number of the operation, counted by the client.
    pub number: u64,
}

impl RetryId {
    /// Length on the wire in bytes.
    pub const LEN: usize = 16;

    /// Encodes the value.
    pub fn emit(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..8].copy_from_slice(&self.session.to_le_bytes());
        bytes[8..].copy_from_slice(&self.number.to_le_bytes());
        bytes
    }

    /// Splits a body into the retry id and the rest.
    pub fn parse(body: &[u8]) -> Result<(RetryId, &[u8]), Malformed> {
        let mut fields = BodyReader(body);
        Ok((fields.retry_id()?, fields.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(results: &[u8]) -> Vec<ReplicaMessage<'_>> {
        const PAGE_OF_SEVENS: &[u8; BLOCK_LEN] = &[7; BLOCK_LEN];
        let value = BlockValue {
            clock: 5,
            expired_up_to: 3,
            generation: 2,
            was_allocated: true,
            fences: [BlockFence { id: 4, number: 9 }; 2],
            parent: 6,
            expired_parts: 8,
            added: 1,
            results,
            page: Some(PAGE_OF_SEVENS),
        };
        let empty = BlockValue {
            clock: 0,
            expired_up_to: 0,
            generation: 0,
            was_allocated: false,
            fences: [BlockFence::default(); 2],
            parent: 0,
            expired_parts: 0,
            added: 0,
            results: &[],
            page: None,
        };
        let id = RetryId {
            session: 1,
            number: 2,
        };
        vec![
            ReplicaMessage::GetShortcut(9, id),
            ReplicaMessage::Shortcut(
                9,
                id,
                BlockShortcut {
                    parent: 6,
                    expired_parts: 8,
                    results,
                },
            ),
            ReplicaMessage::GetBallot,
            ReplicaMessage::Prepare(9),
            ReplicaMessage::Accept(9, value),
            ReplicaMessage::AcceptLazy(9, value),
            ReplicaMessage::AcceptFromSegment(
                9,
                BlockStep {
                    parent: 6,
                    expired_parts: 8,
                    floor: 3,
                    results,
                },
            ),
            ReplicaMessage::AcceptFromSegmentLazy(
                9,
                BlockStep {
                    parent: 0,
                    expired_parts: 0,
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
            is_held: true,
            reads_yours: true,
        }
        .emit(&mut body);
        BlockMessage {
            block: 6,
            attempt: 7,
            word: ReplicaMessage::Prepare(0x0809),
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
            is_held: false,
            reads_yours: true,
        };
        let sent: Vec<BlockMessage<'_>> = words(&value)
            .into_iter()
            .zip(10..)
            .map(|(word, block)| BlockMessage {
                block,
                attempt: 1,
                word,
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
        assert_eq!(whole.len(), 15);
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
        assert_eq!(item(17, 0, 0), Err(Malformed::Kind(17)));
        assert_eq!(Envelope::parse(&[0; 31]).map(drop), Err(Malformed::Short));
    }
}
