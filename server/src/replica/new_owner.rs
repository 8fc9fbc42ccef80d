//! Prepares replicated memory for a new owner, usually by zeroing it. This is idempotent, so any
//! replica can do it.

use std::ops::Range;
use std::time::Duration;

use mcomp_meta::MemoryEffect;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::replica::{BLOCK_LEN, BlockFence};

use super::block_contents::{Op, has_reached};
use super::execute::{BlockPart, MAX_BLOCKS};
use super::operations::BlockOpResult;
use super::{BlockOp, Replicas, Requester};

/// Maximum number of bytes that we prepare in one step.
const STEP_BYTES: u64 = 1 << 20;
const _: () =
    assert!(STEP_BYTES.is_multiple_of(BLOCK_SIZE) && STEP_BYTES as usize / BLOCK_LEN <= MAX_BLOCKS);
/// Timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// An address range that the log entry at `index` assigned to a new owner, and that must be
/// prepared before the owner can use it.
#[derive(Debug)]
pub(crate) struct NewOwner {
    pub(crate) addr: u64,
    pub(crate) len: u64,
    pub(crate) index: u64,
    /// Whether the new owner keeps the existing contents. Otherwise we zero the range.
    pub(crate) keeps_contents: bool,
}

impl NewOwner {
    /// If `effect` assigns memory to a new owner, returns the part of that memory that lies inside
    /// `within`.
    pub(crate) fn of(
        (index, effect): (u64, MemoryEffect),
        within: &Range<u64>,
    ) -> Option<NewOwner> {
        let (addr, len, keeps_contents) = match effect {
            MemoryEffect::Zero { addr, len } => (addr, len, false),
            MemoryEffect::Seal { addr, len } => (addr, len, true),
            _ => return None,
        };
        let from = addr.max(within.start);
        let to = (addr + len).min(within.end);
        (from < to).then(|| NewOwner {
            addr: from,
            len: to - from,
            index,
            keeps_contents,
        })
    }
}

impl Replicas {
    /// Prepares the tail end of `range` for its new owner, unless that was already done. Returns
    /// the number of bytes left at the start of the range. Returns `None` if the step must be
    /// retried, because no majority replied in time or this server has no replica of the range.
    ///
    /// A home server can replay an old entry after a restart, or after losing its log, and by then
    /// the owner might have written data that we must not zero. To detect this, each block stores
    /// the entry for which it was last prepared (`BlockContents::generation`). We prepare a home's
    /// ranges in log order, and each range from back to front. So if the first block has this entry
    /// or a later one, the whole range is done.
    pub(crate) fn prepare_step(&self, range: &NewOwner) -> Option<u64> {
        let NewOwner {
            addr,
            len,
            index,
            keeps_contents,
        } = *range;
        let end = addr + len;
        let first_end = (addr / BLOCK_SIZE + 1) * BLOCK_SIZE;
        let mut from = addr;
        // A range within a single block needs no separate check, because `Op::Zero` is idempotent.
        if end > first_end {
            if self.was_prepared(range)? {
                return Some(0);
            }
            from = first_end.max((end - 1) / STEP_BYTES * STEP_BYTES);
        }
        let requester = Requester {
            retry_id: self.new_retry_id(),
            is_repeated: false,
            fence: BlockFence::default(),
            known: None,
            newest_token: 0,
            is_owned: false,
        };
        let generation = self.log_number(index);
        let prepare = |part: &BlockPart| {
            (
                part.block,
                requester.write(Op::Zero {
                    within: part.within,
                    len: part.len,
                    generation,
                    keeps_contents,
                }),
            )
        };
        let parts = self.parts(from, end - from).ok()?;
        let results = self.run(parts.iter().map(prepare), STEP_TIMEOUT);
        results
            .iter()
            .all(|result| matches!(result, BlockOpResult::Written(_)))
            .then_some(from - addr)
    }

    /// Prepares `ranges`, which must belong to one home server and be in log order. The ranges that
    /// are already prepared form a prefix, which we skip by binary search. Returns false if the
    /// caller must retry.
    pub(crate) fn prepare_in_order(&self, ranges: &[NewOwner]) -> bool {
        let mut done = 0;
        let mut open = ranges.len();
        while done < open {
            let middle = (done + open) / 2;
            match self.was_prepared(&ranges[middle]) {
                Some(true) => done = middle + 1,
                Some(false) => open = middle,
                None => return false,
            }
        }
        for range in &ranges[done..] {
            let mut len = range.len;
            while len > 0 {
                match self.prepare_step(&NewOwner { len, ..*range }) {
                    Some(left) => len = left,
                    None => return false,
                }
            }
        }
        true
    }

    /// Returns whether a range has already been prepared for its owner, or `None` if no majority
    /// replied in time.
    fn was_prepared(&self, range: &NewOwner) -> Option<bool> {
        let first = *self.parts(range.addr, 1).ok()?.first()?;
        match self
            .run([(first.block, BlockOp::Read)], STEP_TIMEOUT)
            .as_slice()
        {
            [BlockOpResult::Read(contents)] => Some(has_reached(
                contents.generation,
                self.log_number(range.index),
            )),
            _ => None,
        }
    }
}
