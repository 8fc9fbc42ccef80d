//! The messages that copy an unreplicated server's memory when the server moves to another address,
//! and the progress report for such a move.
//!
//! The new process (the *target*) pulls the memory from the old one (the *source*) by sending
//! [`CopyRequest`]s over a single connection. As in the pre-copy migration of a virtual machine,
//! the source keeps serving while it makes repeated *passes* over its blocks. Each pass sends the
//! blocks that changed since they were last sent on this connection. The source stops serving only
//! for the final pass. The `moves` crate has the rules for the switchover.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{BLOCK_SIZE, Malformed, limits};

/// The maximum number of blocks in one [`CopyPart`], and also of entries in its `held` list.
pub const MAX_PART_BLOCKS: usize = limits::MAX_PAYLOAD / BLOCK_SIZE as usize;

/// The body of MOVE_COPY, which the new process of a moving server (the target) sends to the old
/// one (the source) to pull its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyRequest {
    /// Starts the copy. The reply is a `u64`: the number of blocks that have ever been written.
    Begin {
        /// The ID of this move attempt, which is the index of the log entry that announced it.
        attempt: u64,
        /// A random token that authenticates the sender. The source connects to the announced
        /// address of the move's target, and asks the process there to confirm the token.
        token: Uuid,
    },
    /// Requests the next changed blocks of the current pass over the memory, or starts a new pass
    /// if that one is complete. The reply is a [`CopyPart`].
    Next,
    /// Tells the source to stop serving its memory, and starts the final pass over the blocks. The
    /// reply is empty.
    Close,
    /// Completes the copy after the final pass. The reply is a list of `u64` with the segment state
    /// that the target inherits, such as the segment's ID and epochs.
    Finish,
}

/// The reply to [`CopyRequest::Next`], which lists the blocks that have changed within one range of
/// the segment. Their contents follow it in the frame.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPart {
    /// The range of blocks that the source examined for this reply. A pass is complete when this
    /// range reaches the end of the segment.
    pub scanned: Range<u64>,
    /// The scanned blocks that have changed since the source last sent them.
    pub blocks: Vec<CopiedBlock>,
    /// The scanned blocks that are cached by pagers. These are only reported in the final pass.
    pub held: Vec<HeldRange>,
}

/// The state of one changed block in a [`CopyPart`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedBlock {
    /// The block's index in the segment.
    pub block: u64,
    /// The snapshot epoch in which the block was last changed. Incremental snapshots rely on it.
    pub change_epoch: u64,
    /// Whether the block is unreadable, either because a crash left it half-written or because its
    /// latest contents were lost.
    pub is_torn: bool,
    /// Whether the block's latest contents were lost along with a pager that was caching it. This
    /// implies `is_torn`.
    pub is_lost: bool,
    /// Whether any part of the block belongs to an allocation.
    pub is_allocated: bool,
    /// Whether the block contains only leftover data from a freed allocation.
    pub is_freed: bool,
    /// Whether the block's contents are included in the frame. If not, the block is all zeros.
    pub has_bytes: bool,
}

/// A range of blocks that are all cached by the same set of pagers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldRange {
    /// The indices of the blocks in the segment.
    pub blocks: Range<u64>,
    /// A bitmap of the pagers that cache these blocks.
    pub pagers: u128,
    /// Whether the blocks are held for writing, in which case `pagers` contains exactly one pager.
    pub is_exclusive: bool,
}

impl CopyPart {
    /// Parses and validates the reply to [`CopyRequest::Next`]. `remaining` is the range of blocks
    /// that the current pass has yet to scan, and the reply must continue at its start. Returns the
    /// part and the contents of its blocks.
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

/// The progress of moving an unreplicated server to another address. Both the old process (the
/// source) and the new one (the target) report it in their status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveProgress {
    /// The ID of this move attempt, which is the index of the log entry that announced it.
    pub attempt: u64,
    /// The phase of the move, as far as the reporting process knows.
    pub phase: MovePhase,
    /// The number of bytes copied so far. A block counts again each time it changes and is
    /// recopied, so this can exceed `total_bytes`.
    pub copied_bytes: u64,
    /// The total size in bytes of the blocks that had been written when the copy started.
    pub total_bytes: u64,
    /// Why the move is stalled, or an empty string if it isn't.
    pub blocker: String,
    /// The IDs of the local processes that map the source's segment directly, which keeps the move
    /// from completing. 0 stands for a process whose ID is unknown. Only the source reports this.
    pub in_place: Vec<u32>,
    /// The downtime of the move in microseconds, during which neither process served the memory.
    /// Only the target reports this, once it has started serving.
    pub pause_us: Option<u64>,
}

impl MoveProgress {
    /// Returns the fraction of the memory that has been copied, from 0 to 1.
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

crate::numbered! {
    /// The phases of moving a server from its old process (the source) to a new one (the
    /// target).
    #[derive(Default, Serialize, Deserialize)]
    MovePhase {
        /// The move has been announced, but copying hasn't started yet.
        #[default]
        Waiting = 0 "waiting",
        /// The target is copying the memory while the source continues to serve it.
        Copying = 1 "copying",
        /// The source has stopped serving. The memory stays unavailable until an entry in the
        /// metadata log commits or cancels the move.
        Closed = 2 "closed",
        /// The move is complete, and the target is now the server.
        Done = 3 "done",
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
