//! Prepares replicated memory for a new owner, usually by zeroing it. This is idempotent, so any
//! replica can do it.
//!
//! A home server can replay an old entry after a restart, or after losing its log, and by then the
//! owner might have written data that we must not zero. To detect this, each block stores the entry
//! for which it was last prepared (`BlockContents::generation`), and ignores earlier entries. So
//! ranges that share a block must be prepared in log order. All others are independent, which lets
//! a small range overtake a large one.

use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_meta::MemoryEffect;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::replica::BlockFence;

use super::block_contents::{Op, has_reached};
use super::execute::{BlockPart, MAX_BLOCKS};
use super::operations::BlockOpResult;
use super::{BlockOp, Replicas, Requester};

/// Maximum number of bytes that we prepare in one step.
const STEP_BYTES: u64 = 1024 * BLOCK_SIZE;
/// Timeout for one step on a healthy network.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);
/// Limits that timeout on a slow link, because a step blocks the thread that applies the metadata
/// log. Just after an outage, the measured backlog can be as long as the whole outage.
const MAX_STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// An address range that the log entry at `index` assigned to a new owner, and that must be
/// prepared before the owner can use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

    /// Returns whether the entries up to `index` can't count as applied to `addresses` before this
    /// range is prepared.
    pub(crate) fn holds_up(&self, index: u64, addresses: &[Range<u64>]) -> bool {
        let overlaps =
            |other: &Range<u64>| other.start < self.addr + self.len && self.addr < other.end;
        self.index <= index && addresses.iter().any(overlaps)
    }

    /// Returns whether the two ranges have bytes in the same block.
    pub(crate) fn shares_block(&self, other: &NewOwner) -> bool {
        let own = self.blocks();
        let other = other.blocks();
        own.start < other.end && other.start < own.end
    }

    fn blocks(&self) -> Range<u64> {
        self.addr / BLOCK_SIZE..(self.addr + self.len).div_ceil(BLOCK_SIZE)
    }
}

/// How far a call of [`Replicas::prepare_ranges`] has got.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preparation {
    Finished,
    /// The call made progress, but ran out of time. The next call continues where it stopped.
    Paused,
}

impl Replicas {
    /// Prepares the tail end of `range` for its new owner, unless that was already done. Returns
    /// the number of bytes left at the start of the range. Returns `None` if the step must be
    /// retried, because no majority replied in time or this server has no replica of the range.
    ///
    /// The caller must have prepared all earlier ranges that share a block with this one. We go
    /// from back to front, so if the first block has this entry or a later one, the whole range is
    /// done.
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
            if self.unprepared(&[*range])?.is_empty() {
                return Some(0);
            }
            from = first_end.max((end - 1) / STEP_BYTES * STEP_BYTES);
        }
        let requester = Requester {
            client: None,
            retry_id: self.new_retry_id(),
            is_repeated: false,
            fence: BlockFence::default(),
            known: None,
            newest_token: 0,
            is_owned: false,
            writes_by_handle: false,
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
        let results = self.run(parts.iter().rev().map(prepare), self.step_timeout());
        // On a slow network, the blocks that were in time still count, so that we make progress.
        let mut left = None;
        for (part, result) in parts.iter().rev().zip(results) {
            if !matches!(result, BlockOpResult::Written(_)) {
                break;
            }
            left = Some(part.block * BLOCK_SIZE + part.within as u64 - addr);
        }
        left
    }

    /// Allows for a few round trips behind the clients' writes, which could otherwise keep a slow
    /// link so full that no step ever succeeds.
    fn step_timeout(&self) -> Duration {
        let backlog = self.throttle.backlog(Instant::now).unwrap_or_default();
        MAX_STEP_TIMEOUT.min(STEP_TIMEOUT + 4 * backlog)
    }

    /// Prepares those of `ranges` that `is_wanted` selects, and the earlier ones that have to
    /// precede them. `ranges` must belong to one home server and be in log order. Returns `None` if
    /// the caller must retry.
    pub(crate) fn prepare_ranges(
        &self,
        ranges: &[NewOwner],
        is_wanted: impl Fn(&NewOwner) -> bool,
        pause_at: Option<Instant>,
    ) -> Option<Preparation> {
        let Some(first) = ranges.first() else {
            return Some(Preparation::Finished);
        };
        let home = first.addr / BLOCK_SIZE / self.part;
        let known = self.ready_up_to.lock().get(&home).copied().unwrap_or(0);
        let skipped =
            ranges.partition_point(|range| has_reached(known, self.log_number(range.index)));
        let ranges = &ranges[skipped..];
        if !ranges.iter().all(&is_wanted) {
            return self.prepare_wanted(ranges, is_wanted, pause_at);
        }
        // Each snapshot wants all of a dead server's allocations, so remember how far we have got.
        for some in ranges.chunks(MAX_BLOCKS) {
            // The entry of the last range can have more ranges in the next chunk.
            let complete = self.log_number(some[some.len() - 1].index.saturating_sub(1));
            if self.prepare_wanted(some, |_| true, pause_at)? == Preparation::Paused {
                return Some(Preparation::Paused);
            }
            self.ready_up_to.lock().insert(home, complete);
        }
        Some(Preparation::Finished)
    }

    /// Implements [`Replicas::prepare_ranges`] by reading the first block of each wanted range.
    fn prepare_wanted(
        &self,
        ranges: &[NewOwner],
        is_wanted: impl Fn(&NewOwner) -> bool,
        pause_at: Option<Instant>,
    ) -> Option<Preparation> {
        let wanted: Vec<NewOwner> = ranges.iter().copied().filter(&is_wanted).collect();
        let mut open_wanted = self.unprepared(&wanted)?;
        // Walk back through the log, since each range that we add can depend on earlier ones.
        let mut needed: Vec<&NewOwner> = Vec::new();
        for range in ranges.iter().rev() {
            let is_needed = if is_wanted(range) {
                open_wanted.pop_if(|open| open == range).is_some()
            } else {
                needed.iter().any(|later| later.shares_block(range))
                    && !self.unprepared(&[*range])?.is_empty()
            };
            if is_needed {
                needed.push(range);
            }
        }
        for range in needed.into_iter().rev() {
            let key = (self.log_number(range.index), range.addr, range.len);
            let mut rest = *range;
            if let Some(left) = self.partly_prepared.lock().get(&key) {
                rest.len = *left;
            }
            loop {
                rest.len = self.prepare_step(&rest)?;
                if rest.len == 0 {
                    break;
                }
                self.partly_prepared.lock().insert(key, rest.len);
                if pause_at.is_some_and(|at| Instant::now() >= at) {
                    return Some(Preparation::Paused);
                }
            }
            self.partly_prepared.lock().remove(&key);
        }
        Some(Preparation::Finished)
    }

    /// Returns those of `ranges` that have not been prepared for their owners yet, or `None` if no
    /// majority replied in time.
    fn unprepared(&self, ranges: &[NewOwner]) -> Option<Vec<NewOwner>> {
        let mut open = Vec::new();
        for some in ranges.chunks(MAX_BLOCKS) {
            let mut reads = Vec::new();
            for range in some {
                let first = *self.parts(range.addr, 1).ok()?.first()?;
                reads.push((first.block, BlockOp::Read));
            }
            for (range, result) in some.iter().zip(self.run(reads, self.step_timeout())) {
                let BlockOpResult::Read(contents) = result else {
                    return None;
                };
                if !has_reached(contents.generation, self.log_number(range.index)) {
                    open.push(*range);
                }
            }
        }
        Some(open)
    }
}
