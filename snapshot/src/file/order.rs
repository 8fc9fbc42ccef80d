//! The order of snapshots that several machines have made, whose clocks may have been wrong.

use std::cmp::Reverse;
use std::collections::HashMap;

use uuid::Uuid;

use super::Meta;

/// A date that is this far ahead comes from a wrong clock.
const FUTURE_US: i64 = 24 * 3600 * 1_000_000;

/// Position of a cut among others. A later cut is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CutOrder {
    /// Whether the time is plausible, and the time.
    time: (bool, i64),
    cut_epoch: u64,
}

/// Orders cuts. Those that share a segment are ordered by their epochs, and others by their times.
pub(crate) fn order_cuts<'a>(metas: impl Iterator<Item = &'a Meta>) -> HashMap<Uuid, CutOrder> {
    let mut metas: Vec<&Meta> = metas.collect();
    metas.sort_by_key(|meta| Reverse(meta.cut_epoch));
    let latest_us = jiff::Timestamp::now().as_microsecond() + FUTURE_US;
    // No cut is younger than a later one of the same segment.
    let mut earliest = HashMap::new();
    let order = |meta: &Meta| {
        let segments = || meta.servers.iter().map(|server| server.segment).filter(|segment| !segment.is_nil());
        let own = (meta.created_us <= latest_us, meta.created_us);
        let time = segments().filter_map(|segment| earliest.get(&segment).copied()).fold(own, Ord::min);
        earliest.extend(segments().map(|segment| (segment, time)));
        (meta.cut, CutOrder { time, cut_epoch: meta.cut_epoch })
    };
    metas.into_iter().map(order).collect()
}
