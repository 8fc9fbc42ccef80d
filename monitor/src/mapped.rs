//! Mapped memory by machine.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mcomp_client::MappingReport;
use serde::Serialize;

/// Maximum number of ranges for one server.
const MAX_RANGES: usize = 64;

/// A range that programs of one machine have mapped.
#[derive(Clone, Debug, Serialize)]
pub struct MappedRange {
    /// First address.
    pub addr: u64,
    /// Address after the last byte.
    pub end: u64,
    /// Name of the machine.
    pub machine: String,
    /// Faults that the server has served for these programs.
    faults: u64,
}

impl MappedRange {
    /// Joins equal mappings of each machine. Keeps the largest ranges.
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
