//! Prepares replicated memory for a new owner, once for each owner. Any replica can do this.

use std::ops::Range;
use std::time::Duration;

use mcomp_meta::MemoryEffect;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::replica::{BLOCK_LEN, BlockFence};

use super::block_contents::{Op, has_reached};
use super::execute::{BlockPart, MAX_BLOCKS};
use super::operations::BlockOpResult;
use super::{BlockOp, Replicas, Requester};

/// Bytes that are prepared in one step.
const STEP_BYTES: u64 = 1 << 20;
const _: () =
    assert!(STEP_BYTES.is_multiple_of(BLOCK_SIZE) && STEP_BYTES as usize / BLOCK_LEN <= MAX_BLOCKS);
/// Timeout of one step.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// A range that has a new owner since the entry at `index`, and must be prepared for it.
#[derive(Debug)]
pub(crate) struct NewOwner {
    pub(crate) addr: u64,
    pub(crate) len: u64,
    pub(crate) index: u64,
    /// Whether the range keeps its contents. Otherwise it is zeroed.
    pub(crate) keeps_contents: bool,
}

impl NewOwner {
    /// Returns the part of an effect's range that lies in `within`, if the effect gives memory to a
    /// new owner.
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
    /// Prepares the last part of a range, unless this was done before. Returns the number of bytes
    /// that are left, or `None` if the step must be repeated: no majority replied in time, or this
    /// server has no replica.
    ///
    /// The memory of a home server is prepared in log order, one range after the other. Each block
    /// stores the entry for which this was done last (`BlockContents::generation`), and the first
    /// block of a range comes last. So if the first block has this entry or a later one, the whole
    /// range was prepared, and owners may have written to it since. This happens after a restart of
    /// the home server, and when it receives a lost log again.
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
        // A range in a single block needs no check: the operation itself compares the entries.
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
            is_owned: false,
        };
        let generation = self.log_number(index);
        let prepare = |part: &BlockPart| {
            let len = if keeps_contents { 0 } else { part.len };
            (
                part.block,
                requester.write(Op::Zero {
                    within: part.within,
                    len,
                    generation,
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

    /// Prepares ranges of one home server, in log order. Those that were prepared before are the
    /// first ones. Returns false if this must be repeated.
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

    /// Whether a range was prepared for its entry. Returns `None` if no majority replied in time.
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
