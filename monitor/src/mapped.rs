//! Summarizes which machines have mapped which ranges of memory.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mcomp_client::admin::MappingReport;
use serde::Serialize;

/// Maximum number of mapped ranges that we show per server.
const MAX_RANGES: usize = 64;

/// A range of cluster memory that one or more programs on a machine have mapped.
#[derive(Clone, Debug, Serialize)]
pub struct MappedRange {
    /// Start address of the range.
    pub addr: u64,
    /// End address of the range (exclusive).
    pub end: u64,
    /// Name of the machine that the programs run on.
    pub machine: String,
    /// Number of page faults that the server has handled for these programs.
    faults: u64,
}

impl MappedRange {
    /// Merges mappings of the same range on the same machine, adding up their page faults. Returns
    /// only the [`MAX_RANGES`] largest ranges.
    pub(crate) fn join(mappings: Vec<MappingReport>) -> Vec<MappedRange> {
        let mut ranges = BTreeMap::new();
        for MappingReport {
            addr,
            len,
            machine,
            faults,
            ..
        } in mappings
        {
            let first = MappedRange {
                addr,
                end: addr.saturating_add(len),
                machine: machine.clone(),
                faults: 0,
            };
            let range = ranges.entry((Reverse(len), addr, machine)).or_insert(first);
            range.faults = range.faults.saturating_add(faults);
        }
        ranges.into_values().take(MAX_RANGES).collect()
    }
}
