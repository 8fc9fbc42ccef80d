//! Messages with which the target of a move copies the memory of a server without replicas, and the
//! status of a move.
//!
//! The target sends [`CopyRequest`]s over one connection. The source scans its blocks in *passes*,
//! and replies with those that have changed since it last sent them over this connection.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{BLOCK_SIZE, Malformed, limits};

/// Maximum number of blocks in a [`CopyPart`], and of its runs with holders.
pub const MAX_PART_BLOCKS: usize = limits::MAX_PAYLOAD / BLOCK_SIZE as usize;

/// The body of MOVE_COPY.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Begins a copy. The reply is the number of written blocks, a `u64`.
    Begin {
        /// Number of the attempt.
        attempt: u64,
        /// Random number of the sender. The process at the address of the target must confirm it.
        token: Uuid,
    },
    /// Continues the pass, or begins the next one. The reply is a [`CopyPart`].
    Next,
    /// Closes the memory, and begins the last pass. The reply is empty.
    Close,
    /// Ends the copy after the last pass. The reply has the inherited words of the segment, a list
    /// of `u64`.
    Finish,
}

/// The changes in some consecutive blocks. The bytes of the blocks follow it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPart {
    /// The blocks that the source has looked at. A pass ends with the last block of the segment.
    pub scanned: Range<u64>,
    /// Those that have changed.
    pub blocks: Vec<CopiedBlock>,
    /// Those that pagers hold. Only the last pass has them.
    pub held: Vec<HeldRange>,
}

/// A block in a [`CopyPart`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedBlock {
    /// Its number in the segment.
    pub block: u64,
    /// Snapshot epoch of its last change.
    pub change_epoch: u64,
    /// Whether it is torn or lost.
    pub is_torn: bool,
    /// Whether it was lost with a pager.
    pub is_lost: bool,
    /// Whether it belongs to an allocation.
    pub is_allocated: bool,
    /// Whether it has only the bytes of a freed allocation.
    pub is_freed: bool,
    /// Whether its bytes follow. Otherwise they are zeros.
    pub has_bytes: bool,
}

/// Consecutive blocks with the same holders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRange {
    /// The blocks.
    pub blocks: Range<u64>,
    /// One bit for each pager that holds them.
    pub pagers: u128,
    /// Whether the only holder may store to them.
    pub is_exclusive: bool,
}

impl CopyPart {
    /// Parses the reply to [`CopyRequest::Next`], which must continue at `remaining.start`. Returns
    /// it with the bytes.
    pub fn parse(body: &[u8], remaining: Range<u64>) -> Result<(CopyPart, &[u8]), Malformed> {
        let (part, bytes) =
            postcard::take_from_bytes::<CopyPart>(body).map_err(|_| Malformed::Short)?;
        let count = part.blocks.len().max(part.held.len());
        if count > MAX_PART_BLOCKS {
            return Err(Malformed::TooMany {
                count,
                max: MAX_PART_BLOCKS,
            });
        }
        if part.scanned.start != remaining.start
            || !is_inside(&part.scanned, &remaining)
            || !part.is_valid()
        {
            return Err(Malformed::Reserved);
        }
        let len = part.blocks.iter().filter(|block| block.has_bytes).count() * BLOCK_SIZE as usize;
        match bytes.len().checked_sub(len) {
            Some(0) => Ok((part, bytes)),
            Some(trailing) => Err(Malformed::Trailing(trailing)),
            None => Err(Malformed::Short),
        }
    }

    fn is_valid(&self) -> bool {
        let is_block = |block: &CopiedBlock| {
            let has_epoch = (1..=u64::MAX >> 1).contains(&block.change_epoch);
            self.scanned.contains(&block.block) && has_epoch && (block.is_torn || !block.is_lost)
        };
        let is_range = |range: &HeldRange| {
            let has_valid_holders = !range.is_exclusive || range.pagers.is_power_of_two();
            is_inside(&range.blocks, &self.scanned) && has_valid_holders
        };
        let are_disjoint = self
            .held
            .is_sorted_by(|range, next| range.blocks.end <= next.blocks.start);
        self.blocks.iter().all(is_block) && self.held.iter().all(is_range) && are_disjoint
    }
}

fn is_inside(inner: &Range<u64>, outer: &Range<u64>) -> bool {
    !inner.is_empty() && outer.start <= inner.start && inner.end <= outer.end
}

/// Progress of a move without replicas, in the status of its source and of its target.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveProgress {
    /// Number of the attempt.
    pub attempt: u64,
    /// Its phase, as far as this process knows.
    pub phase: MovePhase,
    /// Bytes of all blocks that were copied. A block counts again after each change.
    pub copied_bytes: u64,
    /// Bytes of the blocks that were written when the copy began.
    pub total_bytes: u64,
    /// Reason why the move does not continue; empty if there is none.
    pub blocker: String,
    /// At the source: processes that map the memory in place, and so prevent its close. 0 stands
    /// for an unknown one.
    pub in_place: Vec<u32>,
    /// At a target that has opened: the time for which neither process served the memory, in
    /// microseconds.
    pub pause_us: Option<u64>,
}

impl MoveProgress {
    /// The copied share, from 0 to 1.
    pub fn fraction(&self) -> f64 {
        match self.phase {
            MovePhase::Waiting => 0.0,
            MovePhase::Copying if self.copied_bytes < self.total_bytes => {
                self.copied_bytes as f64 / self.total_bytes as f64
            }
            _ => 1.0,
        }
    }
}

/// Phase of a move.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    /// The move is announced, and the copy has not begun.
    #[default]
    Waiting,
    /// The target copies while the source serves.
    Copying,
    /// The memory is closed until the log decides.
    Closed,
    /// The target is the server.
    Done,
}

impl MovePhase {
    /// The word in JSON and in metrics.
    pub fn word(self) -> &'static str {
        match self {
            MovePhase::Waiting => "waiting",
            MovePhase::Copying => "copying",
            MovePhase::Closed => "closed",
            MovePhase::Done => "done",
        }
    }
}

impl fmt::Display for MovePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::encode;

    fn a_part() -> CopyPart {
        let block = CopiedBlock {
            block: 3,
            change_epoch: 300,
            is_torn: true,
            ..CopiedBlock::default()
        };
        let block = CopiedBlock {
            is_freed: true,
            has_bytes: true,
            ..block
        };
        CopyPart {
            scanned: 2..6,
            blocks: vec![block],
            held: vec![HeldRange {
                blocks: 4..6,
                pagers: 8,
                is_exclusive: true,
            }],
        }
    }

    #[test]
    fn golden_part() {
        let head = [2, 6, 1, 3, 0xac, 2, 1, 0, 0, 1, 1, 1, 4, 6, 8, 1];
        assert_eq!(encode(&a_part()), head);
        let body = [&head[..], &[7; 4096]].concat();
        assert_eq!(CopyPart::parse(&body, 2..6), Ok((a_part(), &[7; 4096][..])));
        assert_eq!(CopyPart::parse(&body[..100], 2..6), Err(Malformed::Short));
        assert_eq!(
            CopyPart::parse(&[&body[..], &[0]].concat(), 2..6),
            Err(Malformed::Trailing(1))
        );
    }

    #[test]
    fn a_part_stays_within_the_remaining_blocks() {
        let mut parts: [CopyPart; 9] = std::array::from_fn(|_| a_part());
        parts[0].scanned.start = 3;
        parts[1].scanned.end = 7;
        parts[2] = CopyPart {
            scanned: 2..2,
            ..CopyPart::default()
        };
        parts[3].blocks[0].block = 6;
        parts[4].blocks[0].change_epoch = 0;
        parts[5].blocks[0].is_torn = false;
        parts[5].blocks[0].is_lost = true;
        parts[6].held[0].blocks.end = u64::MAX;
        parts[7].held[0].pagers = 3;
        parts[8].held.extend(a_part().held);
        for part in parts {
            let body = [encode(&part), vec![0; 4096]].concat();
            assert_eq!(
                CopyPart::parse(&body, 2..6),
                Err(Malformed::Reserved),
                "{part:?}"
            );
        }
    }
}
