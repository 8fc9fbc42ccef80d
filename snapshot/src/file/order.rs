//! The order of snapshots that several machines have made, whose clocks may have been wrong.

use std::collections::HashMap;

use uuid::Uuid;

use super::Meta;

/// A date that is this far ahead comes from a wrong clock.
const FUTURE_US: i64 = 24 * 3600 * 1_000_000;

/// Position of a cut among others. A later cut is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CutOrder {
    /// Median time of the cuts of the same memory: whether it is plausible, and its value.
    memory: (bool, i64),
    cut_epoch: u64,
}

/// Returns a test for dates that do not come from a clock that was far ahead.
pub(super) fn is_plausible() -> impl Fn(&Meta) -> bool {
    let latest_us = jiff::Timestamp::now().as_microsecond() + FUTURE_US;
    move |meta| meta.created_us <= latest_us
}

/// Orders cuts. Those that share segments are of one memory, and are ordered by their epochs. Memories are ordered by time.
pub(crate) fn order_cuts<'a>(metas: impl Iterator<Item = &'a Meta>) -> HashMap<Uuid, CutOrder> {
    let mut metas: Vec<&Meta> = metas.collect();
    metas.sort_by_key(|meta| meta.cut_epoch);
    let (mut memories, mut memory_of) = (Vec::<Vec<&Meta>>::new(), HashMap::new());
    for meta in metas {
        let segments = || meta.servers.iter().map(|server| server.segment).filter(|segment| !segment.is_nil());
        let memory = segments().find_map(|segment| memory_of.get(&segment).copied()).unwrap_or(memories.len());
        memory_of.extend(segments().map(|segment| (segment, memory)));
        memories.resize_with(memories.len().max(memory + 1), Vec::new);
        memories[memory].push(meta);
    }
    let (is_plausible, mut cuts) = (is_plausible(), HashMap::new());
    for metas in memories {
        let has_plausible = metas.iter().any(|meta| is_plausible(meta));
        let dated = metas.iter().filter(|meta| is_plausible(meta) == has_plausible);
        let mut times: Vec<i64> = dated.map(|meta| meta.created_us).collect();
        times.sort_unstable();
        let memory = (has_plausible, times[times.len() / 2]);
        cuts.extend(metas.iter().map(|meta| (meta.cut, CutOrder { memory, cut_epoch: meta.cut_epoch })));
    }
    cuts
}
