//! The schedule by which a cache sends changed blocks without a request. It limits what the death
//! of a machine loses.
//!
//! Suppose that a program stores to an area at time 0, and then no more. The visit at 1 s sends the
//! changed blocks, which keep the right to store. The visit at 2 s finds them unchanged, and makes
//! them copies. From then on they cannot be lost. If the program stores all the time instead, the
//! visits are at 1, 2, 4, 8, 16, 32 and 62 s.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use mcomp_coherence::{Cache, Pages};
use mcomp_wire::mapping::Mode;

use crate::areas::{areas_of, blocks_of};

/// Bounds of the time between two visits of an area.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Pause after a write-back, in multiples of its own time. So it gets a quarter of the link.
const PAUSE_FACTOR: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    /// The areas that may have writable blocks.
    areas: HashMap<u64, Area>,
    /// The next visit of each, except of that in progress.
    visits: BTreeSet<(Instant, u64)>,
    /// The area whose visit found no room in the last exchange, and the rest of its blocks.
    in_progress: Option<(u64, Range<u64>)>,
    paused_until: Option<Instant>,
}

#[derive(Debug, Default)]
struct Area {
    /// Time from the last visit to the next one. Zero before the first.
    interval: Duration,
    /// Time of the first store since the last visit.
    changed_at: Option<Instant>,
}

impl WriteBack {
    /// Notes that programs may store to these blocks from now on.
    pub(crate) fn note_stores(&mut self, blocks: &Range<u64>, now: Instant) {
        for area_id in areas_of(blocks) {
            let area = self.areas.entry(area_id).or_insert_with(|| {
                self.visits.insert((now + INTERVAL_MIN, area_id));
                Area::default()
            });
            area.changed_at.get_or_insert(now);
        }
    }

    /// Time of the next visit.
    pub(crate) fn due(&self) -> Option<Instant> {
        let next = match self.in_progress {
            Some(_) => Instant::now(),
            None => self.visits.first()?.0,
        };
        Some(self.paused_until.map_or(next, |end| end.max(next)))
    }

    /// Visits the areas that are due, the oldest first, as far as the exchange has room. Returns
    /// whether it has added messages.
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

    /// Leaves the link to faults, after a write-back that took `time`.
    pub(crate) fn pause(&mut self, now: Instant, time: Duration) {
        self.paused_until = Some(now + time * PAUSE_FACTOR);
    }

    /// Time of the oldest store that no exchange has.
    pub(crate) fn oldest_store(&mut self, cache: &Cache) -> Option<Instant> {
        for (area_id, area) in &mut self.areas {
            // A recall or a sync may have taken the stores.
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

        fn protect(&mut self, _: &Range<u64>) {}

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
