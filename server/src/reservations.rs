//! Makes the memory of an on-demand segment follow its allocations.
//!
//! The metadata log only hands out addresses. An allocation isn't ready until its memory is
//! reserved too, and clients already wait for readiness with AWAIT. So that request reserves, and
//! can fail with FULL, upon which the creator frees the allocation again. Whoever uses the
//! allocation next asks again, so a killed server or creator can't leave it half reserved and
//! seemingly ready. To save small allocations that round trip, the applier reserves those itself.
//!
//! One thread does the long work, in the order of the requests. It keeps going while a creator
//! waits for its other servers, and of two arrays that don't fit together, the first one wins. The
//! same thread releases the areas that no allocation overlaps any more.
//!
//! Nothing here is persistent. A restarted server learns the allocations from its log, and then
//! looks at all reserved areas. All ranges in this module are blocks of the segment.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use mcomp_meta::MemoryEffect;
use mcomp_pager::{Need, Pager};
use mcomp_shm::{
    AREA_BYTES, Margin, NoMemory, Released, Segment, object_copies, tightest_capacity,
};
use mcomp_wire::control::GetActivity;
use mcomp_wire::control::memory::MemoryReport;
use mcomp_wire::{BLOCK_SIZE, Status};
use parking_lot::{Condvar, Mutex};
use rangemap::RangeSet;

use crate::memory::{RequestError, machine_report};

const AREA_BLOCKS: u64 = AREA_BYTES / BLOCK_SIZE;

/// Even the finest heat map has a block for each of its slices.
const MIN_SPAN_BYTES: u64 = GetActivity::MAX_SLICES as u64 * BLOCK_SIZE;

/// How long a request waits for a reservation before it reports progress. An AWAIT might have spent
/// most of the client's timeout on the log already.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(400);

/// How long freed memory stays reserved. A program that keeps replacing a small value would
/// otherwise return and take the same area each time.
const RELEASE_DELAY: Duration = Duration::from_millis(20);

/// When we try again to release areas that a snapshot or a mapping has kept.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long we watch the free memory before we refuse a reservation.
const SETTLE_TIME: Duration = Duration::from_millis(50);

/// The length of the queue. Further requests have to ask again.
const MAX_JOBS: usize = 256;

/// Reserves and releases the memory of one on-demand segment.
#[derive(Debug)]
pub(crate) struct Reservations {
    segment: Arc<Segment>,
    pager: Arc<Pager>,
    /// Held while we release one area, so that it can't get a new owner meanwhile. It comes before
    /// the segment's locks, and after the pager's.
    state: Mutex<State>,
    has_work: Condvar,
    job_ended: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The blocks that allocations overlap, including freed ones that are still referenced.
    allocated: RangeSet<u64>,
    /// False while `allocated` is older than the memory, as during the replay after a restart.
    is_current: bool,
    /// The blocks that the latest restore has asked for. They matter only while it runs.
    for_restore: RangeSet<u64>,
    /// The blocks whose areas might have memory without an owner.
    to_review: RangeSet<u64>,
    /// The blocks that the thread has taken from `to_review`, and is still working on.
    in_review: RangeSet<u64>,
    review_at: Option<Instant>,
    /// The first job is the one in progress.
    jobs: VecDeque<Arc<Job>>,
    is_stopping: bool,
}

#[derive(Debug)]
struct Job {
    ranges: Vec<Range<u64>>,
    owner: Owner,
    result: OnceLock<Result<(), NoMemory>>,
}

/// Whom a reservation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The allocations at these addresses. We skip whatever has been freed again.
    Allocations,
    /// The restore in progress, whose allocations aren't in the log yet.
    Restore,
}

impl Reservations {
    pub(crate) fn new(segment: &Arc<Segment>, pager: &Arc<Pager>) -> Arc<Reservations> {
        Arc::new(Reservations {
            segment: Arc::clone(segment),
            pager: Arc::clone(pager),
            state: Mutex::default(),
            has_work: Condvar::new(),
            job_ended: Condvar::new(),
        })
    }

    /// Reserves our part of these ranges of cluster addresses.
    ///
    /// # Errors
    /// FULL if the memory doesn't suffice. BUSY if the work goes on, and the caller must ask again.
    pub(crate) fn reserve(
        &self,
        addresses: &[Range<u64>],
        owner: Owner,
    ) -> Result<(), RequestError> {
        let mut ranges = Vec::from_iter(
            addresses
                .iter()
                .map(|bytes| self.segment.blocks_overlapping(bytes.clone())),
        );
        ranges.retain(|blocks| !blocks.is_empty());
        let mut state = self.state.lock();
        match owner {
            Owner::Allocations => ranges.retain(|blocks| state.is_allocated(blocks)),
            Owner::Restore => state.for_restore.extend(ranges.iter().cloned()),
        }
        if ranges
            .iter()
            .all(|blocks| self.segment.is_reserved(blocks.clone()))
        {
            return Ok(());
        }
        let job = state.find_or_add_job(ranges, owner);
        self.has_work.notify_one();
        self.job_ended.wait_while_for(
            &mut state,
            |_| job.result.get().is_none(),
            PROGRESS_INTERVAL,
        );
        drop(state);
        match job.result.get() {
            Some(result) => Ok((*result)?),
            None => Err(RequestError::new(
                Status::Busy,
                "this server is still reserving the memory: try again",
            )),
        }
    }

    pub(crate) fn forget_earlier_restore(&self) {
        self.state.lock().for_restore.clear();
    }

    /// Waits for the area that we are releasing right now, if there is one.
    pub(crate) fn await_release(&self) {
        drop(self.state.lock());
    }

    /// Stops releasing memory until the next [`Reservations::apply`].
    pub(crate) fn suspend(&self) {
        self.state.lock().is_current = false;
    }

    /// Follows a batch of log entries, after the last requests of the freed allocations have
    /// finished, and before new ones are zeroed. `all` lists every allocated address range if the
    /// `effects` alone aren't enough. `is_current` says that no later entry has reached the memory.
    pub(crate) fn apply(
        &self,
        all: Option<&[Range<u64>]>,
        effects: &[(u64, MemoryEffect)],
        is_current: bool,
    ) {
        let mut state = self.state.lock();
        state.is_current = is_current;
        if let Some(all) = all {
            let ranges = all
                .iter()
                .map(|bytes| self.segment.blocks_overlapping(bytes.clone()));
            state.allocated = ranges.filter(|blocks| !blocks.is_empty()).collect();
            return self.review(&mut state, 0..self.segment.blocks(), RELEASE_DELAY);
        }
        for (_, effect) in effects {
            if let MemoryEffect::Zero { addr, len } = *effect {
                let blocks = self.segment.blocks_overlapping(addr..addr + len);
                if !blocks.is_empty() {
                    state.allocated.insert(blocks);
                }
            } else if let MemoryEffect::Free { addr, len } = *effect {
                let blocks = self.segment.blocks_within(addr..addr + len);
                if !blocks.is_empty() {
                    state.allocated.remove(blocks.clone());
                    self.review(&mut state, blocks, RELEASE_DELAY);
                }
            }
        }
    }

    pub(crate) fn report(&self) -> MemoryReport {
        // In this order, an area that we release meanwhile can't be missing from both figures.
        let unowned_bytes = self.unowned_bytes();
        // We delete these copies as soon as a reservation needs their memory.
        let cached_bytes: u64 = object_copies::unused().map(|copy| copy.bytes).sum();
        let mut report = machine_report();
        report.room_bytes += unowned_bytes + cached_bytes;
        report.reserved_bytes = self.segment.reserved_bytes(0..u64::MAX);
        let last = self.segment.table_ranges(0..u64::MAX).last();
        let end = last.map_or(0, |blocks| blocks.end * BLOCK_SIZE);
        // We round up, so that a map rarely changes its scale.
        let span = end.next_power_of_two().max(MIN_SPAN_BYTES);
        report.span_bytes = span.min(self.segment.k_bytes());
        report
    }

    pub(crate) fn stop(&self) {
        self.state.lock().is_stopping = true;
        self.has_work.notify_one();
    }

    /// The thread's main loop, which runs until [`Reservations::stop`].
    pub(crate) fn run(&self) {
        loop {
            let mut state = self.state.lock();
            if state.is_stopping {
                return;
            }
            if state.review_at.is_some_and(|at| at <= Instant::now()) {
                drop(state);
                self.release_unowned();
                state = self.state.lock();
            }
            if let Some(job) = state.jobs.front().cloned() {
                drop(state);
                match self.execute(&job) {
                    Some(result) => self.finish(&job, result),
                    None => self.state.lock().jobs.rotate_left(1),
                }
            } else if let Some(at) = state.review_at {
                self.has_work.wait_until(&mut state, at);
            } else if !state.is_stopping {
                self.has_work.wait(&mut state);
            }
        }
    }

    /// Returns `None` if memory is on its way back, from us or from another server on this machine,
    /// so that the job should be tried again.
    fn execute(&self, job: &Job) -> Option<Result<(), NoMemory>> {
        let blocks: u64 = job.ranges.iter().map(|range| range.end - range.start).sum();
        let margin = match job.owner {
            Owner::Allocations => Margin::for_size(blocks * BLOCK_SIZE),
            // A job that had filled its machines must be able to resume on them.
            Owner::Restore => Margin::Minimal,
        };
        let room = || tightest_capacity(margin).map_or(0, |limit| limit.room_for_data(margin));
        let reserve = || {
            self.segment
                .reserve(&job.ranges, margin, || self.is_cancelled(job))
        };
        let Err(error) = reserve() else {
            return Some(Ok(()));
        };
        let room_before = room();
        let kept_by_cut = self.bytes_kept_by_cut();
        self.release_unowned();
        object_copies::reclaim();
        std::thread::sleep(SETTLE_TIME);
        let room = room();
        let has_grown = room >= room_before + AREA_BYTES;
        let fits_after_cut = kept_by_cut > 0 && room + kept_by_cut >= error.needed_bytes;
        if has_grown || fits_after_cut {
            return None;
        }
        Some(reserve())
    }

    fn is_cancelled(&self, job: &Job) -> bool {
        let state = self.state.lock();
        let has_owner = match job.owner {
            Owner::Allocations => job.ranges.iter().all(|blocks| state.is_allocated(blocks)),
            Owner::Restore => self.segment.is_restoring(),
        };
        state.is_stopping || !has_owner
    }

    fn finish(&self, job: &Job, result: Result<(), NoMemory>) {
        let mut state = self.state.lock();
        state.jobs.pop_front();
        // A cancelled job has no result. If anybody still wants a part of it, they ask again.
        if result.is_err()
            || job
                .ranges
                .iter()
                .all(|blocks| self.segment.is_reserved(blocks.clone()))
        {
            job.result.get_or_init(|| result);
        }
        // The owner might be gone by now, or never arrive.
        for blocks in &job.ranges {
            self.review(&mut state, blocks.clone(), RELEASE_DELAY);
        }
        self.job_ended.notify_all();
    }

    /// Has the thread look for unowned areas around `blocks`, after at most `delay`.
    fn review(&self, state: &mut State, blocks: Range<u64>, delay: Duration) {
        let start = blocks.start - blocks.start % AREA_BLOCKS;
        state
            .to_review
            .insert(start..blocks.end.next_multiple_of(AREA_BLOCKS));
        let due = Instant::now() + delay;
        if state.review_at.is_none_or(|at| due < at) {
            state.review_at = Some(due);
            self.has_work.notify_one();
        }
    }

    /// Returns the reserved areas under review that no allocation overlaps.
    fn unowned(&self, state: &State) -> Vec<Range<u64>> {
        let mut unowned = Vec::new();
        let under_review = &state.to_review | &state.in_review;
        for gap in under_review
            .iter()
            .flat_map(|blocks| state.allocated.gaps(blocks))
        {
            let whole_areas =
                gap.start.next_multiple_of(AREA_BLOCKS)..gap.end - gap.end % AREA_BLOCKS;
            unowned.extend(self.segment.reserved_ranges(whole_areas));
        }
        unowned
    }

    fn unowned_bytes(&self) -> u64 {
        let unowned = self.unowned(&self.state.lock());
        unowned
            .iter()
            .map(|blocks| (blocks.end - blocks.start) * BLOCK_SIZE)
            .sum()
    }

    /// Returns how much memory might come back when the snapshot in progress ends. Its budget
    /// covers what the machine's other servers and its snapshot processes hold.
    fn bytes_kept_by_cut(&self) -> u64 {
        if self.segment.is_shadow_in_use() && self.segment.can_punch_holes() {
            let budget = self.segment.snapshot_budget_bytes();
            self.unowned_bytes() + self.segment.shadow_bytes().max(budget)
        } else {
            0
        }
    }

    fn release_unowned(&self) {
        let mut state = self.state.lock();
        state.review_at = None;
        if !self.segment.can_punch_holes() {
            // The areas stay under review, so we report them as room for the next allocation.
            return;
        }
        let unowned = self.unowned(&state);
        state.in_review = std::mem::take(&mut state.to_review);
        drop(state);
        for blocks in unowned {
            for kept in self.release_range(blocks) {
                self.review(&mut self.state.lock(), kept, RETRY_DELAY);
            }
        }
        self.state.lock().in_review.clear();
    }

    /// Releases a range of whole areas, and returns the parts that we must try again later.
    fn release_range(&self, blocks: Range<u64>) -> Vec<Range<u64>> {
        if self.segment.is_shadow_in_use() {
            return vec![blocks];
        }
        // A program whose session has expired can still map freed memory. It must not read zeros.
        self.pager.revoke_lazily("it was freed", &blocks, |spec| {
            let state = self.state.lock();
            spec.is_allocation && state.is_current && !state.allocated.overlaps(&spec.blocks())
        });
        let Ok(mapped) = self.pager.maybe_mapped() else {
            return vec![blocks];
        };
        let mut kept = Vec::new();
        for start in blocks.clone().step_by(AREA_BLOCKS as usize) {
            let area = start..blocks.end.min(start + AREA_BLOCKS);
            if mapped
                .iter()
                .any(|other| other.start < area.end && area.start < other.end)
            {
                kept.push(area);
            } else if self.pager.has_pagers()
                && self.pager.pin(vec![(area.clone(), Need::Write)]).is_err()
            {
                // A pager still caches these blocks, and each area would wait for it again.
                kept.push(start..blocks.end);
                break;
            } else if self.release(area.clone()) == Released::NotYet {
                kept.push(area);
            }
        }
        kept
    }

    fn release(&self, area: Range<u64>) -> Released {
        // Blocks can stay writable after their mapping has ended. If we fail to take them back, the
        // segment refuses to release them.
        let _ = self.segment.take_back_range(area.clone());
        let state = self.state.lock();
        // We go on until a restore's first write, because it might need the memory of arrays that
        // were removed to make room for it.
        let is_kept_for_restore = self.segment.is_closed()
            && (!self.segment.is_closed_unchanged() || state.for_restore.overlaps(&area));
        if state.allocated.overlaps(&area) {
            Released::No
        } else if !state.is_current || state.is_stopping || is_kept_for_restore {
            Released::NotYet
        } else {
            self.segment.release_area(area)
        }
    }
}

impl State {
    fn is_allocated(&self, blocks: &Range<u64>) -> bool {
        self.allocated.gaps(blocks).next().is_none()
    }

    fn find_or_add_job(&mut self, ranges: Vec<Range<u64>>, owner: Owner) -> Arc<Job> {
        if let Some(job) = self
            .jobs
            .iter()
            .find(|job| job.ranges == ranges && job.owner == owner)
        {
            return Arc::clone(job);
        }
        let job = Arc::new(Job {
            ranges,
            owner,
            result: OnceLock::new(),
        });
        if self.jobs.len() < MAX_JOBS {
            self.jobs.push_back(Arc::clone(&job));
        }
        job
    }
}
