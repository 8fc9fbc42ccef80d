//! The size of a pager's caches, and the choice of the blocks that leave.
//!
//! The caches may take half of the memory that is free, counting themselves as free. The largest
//! one evicts. It chooses a random area, because a pager sees no hits and cannot know recent use.
//! Repeated passes over 1.125 times the cache then move a fifth of the bytes. Evicting the oldest
//! area would move all of them.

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

/// Interval in which the free memory is read.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Smallest size. Reading ahead needs a few areas.
const BLOCKS_MIN: u64 = 4 * AREA_BLOCKS;
/// Size if the system does not tell its free memory.
const BLOCKS_UNKNOWN: u64 = 1024 * AREA_BLOCKS;

/// Grants that a scan may continue, and the factor by which its next one may be longer.
const RECENT_GRANTS: usize = 32;
const GROWTH: u64 = 4;

/// Sizes of all caches of a pager.
#[derive(Debug)]
pub(crate) struct CacheSizes {
    limit_bytes: Option<u64>,
    /// A leaf lock.
    state: Mutex<SizesState>,
}

#[derive(Debug, Default)]
struct SizesState {
    /// Blocks of each cache, and the waker of its thread, by the token of its uplink.
    caches: HashMap<u64, (u64, Arc<Waker>)>,
    max_blocks: u64,
    read_at: Option<Instant>,
}

/// Blocks that all caches together have above their size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Excess {
    blocks: u64,
    is_largest: bool,
}

impl Excess {
    /// Blocks that this cache has to evict.
    pub(crate) fn own_blocks(self) -> u64 {
        if self.is_largest { self.blocks } else { 0 }
    }

    /// Whether the eviction is behind. Reading ahead pauses then.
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

    /// Notes the blocks of a cache. If another one has to evict, this wakes it.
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
        }
    }

    pub(crate) fn remove(&self, token: u64) {
        self.state.lock().caches.remove(&token);
    }

    /// Size of all caches together.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.lock().max_blocks * BLOCK_SIZE
    }

    /// Takes the lock, after it has read the free memory if that is due.
    fn lock(&self) -> MutexGuard<'_, SizesState> {
        let mut state = self.state.lock();
        if state.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL) {
            state.read_at = Some(Instant::now());
            let free_bytes = MutexGuard::unlocked(&mut state, mcomp_shm::free_memory);
            let half = free_bytes.map(|bytes| (bytes / BLOCK_SIZE + state.blocks()) / 2);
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
}

/// The areas in which one cache may have blocks.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    areas: Vec<u64>,
    /// The same numbers.
    listed: HashSet<u64>,
    /// The last grants, the newest first.
    recent: VecDeque<Range<u64>>,
    /// Whether blocks have had to leave.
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

    /// The part of `ahead` that a fault at `block` may fetch.
    ///
    /// In a full cache, random accesses have as many cached neighbours as a scan. But a scan misses
    /// at the border of an evicted area, or at the end of its last grant. So any other fault
    /// fetches only its own block.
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

    /// Returns about `count` blocks to the home, as far as the exchange has room.
    pub(crate) fn evict<P: Pages>(
        &mut self,
        count: u64,
        may_go: impl Fn(&Range<u64>) -> bool,
        cache: &mut Cache,
        pages: &mut P,
    ) -> Result<(), P::Error> {
        self.is_full |= count > 0;
        let goal = cache.held_blocks().saturating_sub(count);
        // The number of attempts is limited, because all areas may be pinned.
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
