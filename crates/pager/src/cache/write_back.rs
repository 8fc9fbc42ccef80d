//! Schedules the background write-back of dirty blocks, which limits how much data is lost if this
//! machine dies.
//!
//! We periodically *visit* each 1 MiB area that has writable blocks. Suppose that a program stores
//! to an area once, at time 0. The visit at 1 s writes back the dirty blocks but keeps write access
//! to them. The visit at 2 s finds them still clean and downgrades them to read-only, so that the
//! server won't have to poison them if this machine fails. If the program keeps storing instead, we
//! back off exponentially, and visit at 1, 2, 4, 8, 16, 32 and 62 s.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_coherence::{Cache, Pages};
use mcomp_wire::mapping::Mode;

use crate::areas::{areas_of, blocks_of};

/// Bounds of the interval between two write-backs of the same 1 MiB area.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// After a write-back, we pause for this multiple of the time that it took. Background write-back
/// thus uses at most a quarter of the connection's time.
const PAUSE_FACTOR: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    /// The 1 MiB areas that might contain writable blocks, by index.
    areas: HashMap<u64, Area>,
    /// When each area is next due for write-back, as (time, area index). The area in `in_progress`
    /// has no entry.
    visits: BTreeSet<(Instant, u64)>,
    /// An area whose write-back didn't fit into the last request, and its remaining blocks.
    in_progress: Option<(u64, Range<u64>)>,
    paused_until: Option<Instant>,
}

#[derive(Debug, Default)]
struct Area {
    /// The current interval between write-backs of this area. It is zero until the first
    /// write-back.
    interval: Duration,
    /// When the area first became dirty after its last write-back.
    changed_at: Option<Instant>,
}

impl WriteBack {
    /// Records that programs were given write access to these blocks, and schedules their areas for
    /// write-back if they aren't scheduled yet.
    pub(crate) fn note_stores(&mut self, blocks: &Range<u64>, now: Instant) {
        for area_id in areas_of(blocks) {
            let area = self.areas.entry(area_id).or_insert_with(|| {
                self.visits.insert((now + INTERVAL_MIN, area_id));
                Area::default()
            });
            area.changed_at.get_or_insert(now);
        }
    }

    /// Returns when the next write-back is due, or `None` if none is scheduled.
    pub(crate) fn due(&self) -> Option<Instant> {
        let next = match self.in_progress {
            Some(_) => Instant::now(),
            None => self.visits.first()?.0,
        };
        Some(self.paused_until.map_or(next, |end| end.max(next)))
    }

    /// Writes back the areas that are due, most overdue first, until the outgoing batch is full.
    /// Pinned areas are postponed. Returns whether anything was added to the batch.
    pub(crate) fn visit<P: Pages>(
        &mut self,
        now: Instant,
        is_pinned: impl Fn(&Range<u64>) -> bool,
        cache: &mut Cache,
        pages: &mut P,
    ) -> Result<bool, P::Error> {
        let room = cache.room();
        while self.paused_until.is_none_or(|end| now >= end)
            && cache.room() > 0
            && let Some((area_id, mut rest)) = self
                .in_progress
                .take()
                .or_else(|| self.begin_visit(now, cache))
        {
            if is_pinned(&rest) {
                self.areas
                    .entry(area_id)
                    .or_default()
                    .changed_at
                    .get_or_insert(now);
            } else {
                cache.write_back(&mut rest, pages)?;
                if !rest.is_empty() {
                    self.in_progress = Some((area_id, rest));
                    break;
                }
            }
            if let Some(area) = self.areas.get(&area_id)
                && cache.holds_any(&blocks_of(area_id), Mode::Write)
            {
                self.visits.insert((now + area.interval, area_id));
            } else {
                self.areas.remove(&area_id);
            }
        }
        Ok(cache.room() < room)
    }

    /// Pauses background write-back after one that took `time`, to leave the connection free for
    /// page faults.
    pub(crate) fn pause(&mut self, now: Instant, time: Duration) {
        self.paused_until = Some(now + time * PAUSE_FACTOR);
    }

    /// Returns the time of the oldest store that we haven't yet queued for sending to the server.
    pub(crate) fn oldest_store(&mut self, cache: &Cache) -> Option<Instant> {
        for (area_id, area) in &mut self.areas {
            // A recall or an explicit sync may have written the area back in the meantime.
            if area.changed_at.is_some() && !cache.is_any_dirty(&blocks_of(*area_id)) {
                area.changed_at = None;
            }
        }
        self.areas.values().filter_map(|area| area.changed_at).min()
    }

    fn begin_visit(&mut self, now: Instant, cache: &Cache) -> Option<(u64, Range<u64>)> {
        let (due, _) = self.visits.first()?;
        if *due > now {
            return None;
        }
        let (_, area_id) = self.visits.pop_first()?;
        let area = self.areas.entry(area_id).or_default();
        let factor = if cache.is_any_dirty(&blocks_of(area_id)) {
            2
        } else {
            1
        };
        *area = Area {
            interval: (area.interval * factor).clamp(INTERVAL_MIN, INTERVAL_MAX),
            changed_at: None,
        };
        Some((area_id, blocks_of(area_id)))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use mcomp_wire::mapping::{ToHome, Transfer};

    use super::*;

    struct NoPages;

    impl Pages for NoPages {
        type Error = Infallible;

        fn protect(&mut self, _: &Range<u64>) -> Result<(), Self::Error> {
            Ok(())
        }

        fn read(&mut self, _: &Range<u64>, _: &mut Vec<u8>) -> Result<(), Infallible> {
            Ok(())
        }

        fn discard(&mut self, _: &Range<u64>) -> Result<(), Infallible> {
            Ok(())
        }
    }

    /// Each second with a visit, and the right that the visit keeps. A program stores to a block
    /// until `last_store`.
    fn visits(last_store: u64) -> Vec<(u64, Mode)> {
        let start = Instant::now();
        let mut cache = Cache::default();
        let mut write_back = WriteBack::default();
        let mut seen = vec![];
        cache.fetch(7, &(7..8), Mode::Write, 0);
        cache
            .granted(&Transfer {
                blocks: 7..8,
                mode: Mode::Write,
                has_bytes: true,
            })
            .unwrap();
        for second in 0..100 {
            let now = start + Duration::from_secs(second);
            cache.confirm();
            let Ok(_) = write_back.visit(now, |_| false, &mut cache, &mut NoPages);
            if let [ToHome::Return(give)] = cache.exchange().0 {
                seen.push((second, give.mode));
            }
            if second <= last_store {
                write_back.note_stores(&cache.allow_stores(7, &(7..8)), now);
            }
        }
        assert_eq!(write_back.oldest_store(&cache).is_some(), last_store >= 99);
        seen
    }

    #[test]
    fn a_block_is_a_copy_two_visits_after_its_last_store() {
        assert_eq!(visits(0), [(1, Mode::Write), (2, Mode::Read)]);
    }

    #[test]
    fn a_busy_area_doubles_its_interval() {
        assert_eq!(
            visits(99),
            [1, 2, 4, 8, 16, 32, 62, 92].map(|second| (second, Mode::Write))
        );
    }
}
