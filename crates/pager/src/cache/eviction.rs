//! Limits the total size of a pager's caches (one per server), and chooses which blocks to evict.
//!
//! Together, the caches can use half of the available memory, where their own pages count as
//! available. When they exceed that, the largest cache evicts randomly chosen 1 MiB areas. LRU
//! isn't possible, because cache hits cause no page faults and are invisible to us. Random eviction
//! also suits repeated scans: if the data is 1.125 times the cache size, each pass refetches about
//! a fifth of it, whereas FIFO would refetch everything.
//!
//! The kernel can't reclaim our caches as it does the page cache, and none of its low-memory
//! notifications (cgroup v1 thresholds, `memory.events`, pressure stall triggers) blocks the
//! process that is allocating. So we poll the amount of free memory, more often as it runs out. A
//! program can still allocate faster than we can write back and evict, which is why programs under
//! `mcomp run` also wait for us in `malloc` (see
//! [`MappedMemory::make_room`](crate::MappedMemory::make_room)).

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_coherence::{Cache, Pages, common};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::Mode;
use parking_lot::{Mutex, MutexGuard};

use crate::areas::{AREA_BLOCKS, areas_of, blocks_of};
use crate::event::Waker;

/// The bounds of the interval at which we poll the amount of free memory. The interval is the time
/// that a program would need to use up all free memory, if it consumed `BYTES_PER_MS`.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(20);
const READ_INTERVAL_MAX: Duration = Duration::from_secs(1);
const BYTES_PER_MS: u64 = 4 << 20;
/// When a program reports memory that it has allocated but not touched yet, we count that memory as
/// used for this long. The kernel counts it only once it is touched.
const EXPECTATION_TIME: Duration = Duration::from_secs(1);
/// The minimum cache capacity, in blocks. Read-ahead needs room for a few areas.
const BLOCKS_MIN: u64 = 4 * AREA_BLOCKS;
/// The cache capacity in blocks, if no limit is configured and we can't determine the amount of
/// free memory.
const BLOCKS_UNKNOWN: u64 = 1024 * AREA_BLOCKS;

/// To recognize scans in a full cache, we remember the last `RECENT_GRANTS` block ranges that we
/// received. A fault next to such a range can read ahead up to `GROWTH` times its length.
const RECENT_GRANTS: usize = 32;
const GROWTH: u64 = 4;

/// Tracks the sizes of all of a pager's caches against their shared capacity.
#[derive(Debug)]
pub(crate) struct CacheSizes {
    limit_bytes: Option<u64>,
    /// A leaf lock.
    state: Mutex<SizesState>,
}

#[derive(Debug, Default)]
struct SizesState {
    /// Each cache's size in blocks and a waker for its thread, keyed by the token that identifies
    /// the cache.
    caches: HashMap<u64, (u64, Arc<Waker>)>,
    max_blocks: u64,
    /// When to recompute `max_blocks`. `None` means immediately.
    read_due: Option<Instant>,
    /// Memory that programs have allocated and are about to touch, as (bytes, expiry time). We
    /// count each entry as used memory until it expires.
    expected: Vec<(u64, Instant)>,
}

/// The number of blocks by which all caches together exceed their capacity, and whether the cache
/// that asked is the largest.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Excess {
    blocks: u64,
    is_largest: bool,
    /// When this cache must call `report` again even if it is idle, because free memory may have
    /// dropped by then. `None` if the caches are already at or below their minimum size.
    pub(crate) recheck_at: Option<Instant>,
}

impl Excess {
    /// Returns how many blocks this cache must evict. The largest cache is responsible for the
    /// whole excess.
    pub(crate) fn own_blocks(self) -> u64 {
        if self.is_largest { self.blocks } else { 0 }
    }

    /// Whether eviction has fallen so far behind that read-ahead should pause.
    pub(crate) fn is_large(self) -> bool {
        self.blocks > 2 * AREA_BLOCKS
    }
}

impl CacheSizes {
    pub(crate) fn new(limit_bytes: Option<u64>) -> CacheSizes {
        CacheSizes {
            limit_bytes,
            state: Mutex::new(SizesState {
                max_blocks: BLOCKS_MIN,
                ..SizesState::default()
            }),
        }
    }

    /// Records a cache's current size and returns the total excess over capacity. If a larger cache
    /// has to evict, this wakes that cache's thread.
    pub(crate) fn report(&self, token: u64, blocks: u64, waker: &Arc<Waker>) -> Excess {
        let mut state = self.lock();
        let (reported, _) = state
            .caches
            .entry(token)
            .or_insert_with(|| (0, Arc::clone(waker)));
        *reported = blocks;
        let excess = state.blocks().saturating_sub(state.max_blocks);
        let larger = state
            .caches
            .values()
            .filter(|(other, _)| excess > 0 && *other > blocks);
        let largest = larger.max_by_key(|(blocks, _)| *blocks);
        if let Some((_, waker)) = largest {
            waker.wake();
        }
        Excess {
            blocks: excess,
            is_largest: largest.is_none(),
            recheck_at: state.read_due.filter(|_| state.blocks() > BLOCKS_MIN),
        }
    }

    /// Records that a program has allocated `untouched_bytes` that it is about to touch, so that we
    /// count them as used. Also forces the next call of `report` to recompute the cache capacity.
    pub(crate) fn expect_growth(&self, untouched_bytes: u64) {
        let mut state = self.state.lock();
        let end = Instant::now() + EXPECTATION_TIME;
        state.expected.push((untouched_bytes, end));
        state.read_due = None;
    }

    pub(crate) fn remove(&self, token: u64) {
        self.state.lock().caches.remove(&token);
    }

    /// Returns the combined capacity of all caches.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.lock().max_blocks * BLOCK_SIZE
    }

    /// Locks the state, and recomputes the capacity from the free memory if that is due. The lock
    /// is released while we query the system.
    fn lock(&self) -> MutexGuard<'_, SizesState> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.read_due.is_none_or(|due| now >= due) {
            state.read_due = Some(now + READ_INTERVAL_MIN);
            let free_bytes = MutexGuard::unlocked(&mut state, mcomp_shm::free_memory);
            let lasts = Duration::from_millis(free_bytes.unwrap_or(u64::MAX) / BYTES_PER_MS);
            // While the lock was released, another thread may have called `expect_growth`, which
            // sets `read_due` to `None` to force a new reading. Don't overwrite that.
            if let Some(due) = &mut state.read_due {
                *due = now + lasts.clamp(READ_INTERVAL_MIN, READ_INTERVAL_MAX);
            }
            state.expected.retain(|(_, end)| now < *end);
            let half = free_bytes.map(|bytes| state.available_blocks(bytes) / 2);
            let limit = self.limit_bytes.map(|bytes| bytes / BLOCK_SIZE);
            state.max_blocks = half
                .into_iter()
                .chain(limit)
                .min()
                .unwrap_or(BLOCKS_UNKNOWN)
                .max(BLOCKS_MIN);
        }
        state
    }
}

impl SizesState {
    fn blocks(&self) -> u64 {
        self.caches.values().map(|(blocks, _)| blocks).sum()
    }

    /// Returns how many blocks of memory would be free if the caches were empty and programs had
    /// touched all the memory that they have announced.
    fn available_blocks(&self, free_bytes: u64) -> u64 {
        let mut blocks = free_bytes / BLOCK_SIZE + self.blocks();
        for (bytes, _) in &self.expected {
            blocks = blocks.saturating_sub(bytes / BLOCK_SIZE);
        }
        blocks
    }
}

/// Chooses the blocks to evict from one cache, and restricts read-ahead once that cache is full.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    /// The 1 MiB areas that might contain cached blocks. A vector lets us pick one at random.
    areas: Vec<u64>,
    /// The same area indices as in `areas`, for fast membership tests.
    listed: HashSet<u64>,
    /// The block ranges that we most recently received from the server, newest first.
    recent: VecDeque<Range<u64>>,
    /// Whether we have ever had to evict blocks.
    is_full: bool,
}

impl Eviction {
    pub(crate) fn note_grant(&mut self, blocks: &Range<u64>) {
        for area in areas_of(blocks) {
            if self.listed.insert(area) {
                self.areas.push(area);
            }
        }
        self.recent.push_front(blocks.clone());
        self.recent.truncate(RECENT_GRANTS);
    }

    /// Restricts the proposed read-ahead range `ahead` for a page fault at `block`.
    ///
    /// Read-ahead detects scans by looking for cached neighbours, but in a full cache random
    /// accesses have just as many of those. We can still tell them apart, because a scan faults
    /// either at the boundary of an evicted area or next to the range that it fetched last. Any
    /// other fault fetches only its own block.
    pub(crate) fn limit(&self, block: u64, ahead: Range<u64>) -> Range<u64> {
        if !self.is_full || [0, AREA_BLOCKS - 1].contains(&(block % AREA_BLOCKS)) {
            return ahead;
        }
        let continued = self
            .recent
            .iter()
            .filter(|grant| (grant.start.saturating_sub(2)..grant.end + 2).contains(&block));
        let reach = continued
            .map(|grant| GROWTH * (grant.end - grant.start))
            .max()
            .unwrap_or(1);
        common(&ahead, &((block + 1).saturating_sub(reach)..block + reach))
    }

    /// Evicts about `count` blocks by returning randomly chosen areas to the server. Skips areas
    /// that `may_go` rejects, and stops early when the outgoing batch is full.
    pub(crate) fn evict<P: Pages>(
        &mut self,
        count: u64,
        may_go: impl Fn(&Range<u64>) -> bool,
        cache: &mut Cache,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        self.is_full |= count > 0;
        let goal = cache.held_blocks().saturating_sub(count);
        // Limit the number of attempts, because all areas could be pinned.
        for _ in 0..AREA_BLOCKS {
            if cache.held_blocks() <= goal || cache.room() == 0 || self.areas.is_empty() {
                break;
            }
            let at = fastrand::usize(..self.areas.len());
            let blocks = blocks_of(self.areas[at]);
            if may_go(&blocks) {
                cache.return_blocks(&mut blocks.clone(), Mode::None, pages)?;
            }
            if !cache.holds_any(&blocks, Mode::Read) {
                let area = self.areas.swap_remove(at);
                self.listed.remove(&area);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_reads_ahead_only_for_scans() {
        let mut eviction = Eviction::default();
        assert_eq!(eviction.limit(300, 300..556), 300..556);
        eviction.is_full = true;
        assert_eq!(eviction.limit(300, 300..556), 300..301);
        assert_eq!(
            [eviction.limit(512, 512..768), eviction.limit(511, 256..512)],
            [512..768, 256..512]
        );
        eviction.note_grant(&(300..304));
        assert_eq!(
            [eviction.limit(304, 304..560), eviction.limit(299, 44..300)],
            [304..320, 284..300]
        );
    }
}
