//! The statistics that `mcomp run -v` prints when the program exits.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_client::Traffic;
use serde::{Deserialize, Serialize};

/// Maximum number of shared object names in a report, and likewise of local object names.
const NAMES_MAX: usize = 1000;

/// A summary of the memory used by all processes under one `mcomp run`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The names and sizes in bytes of the objects that were shared through the cluster, limited to
    /// the first 1000.
    pub shared: BTreeMap<String, u64>,
    /// The names of the objects that stayed local because no `--share` pattern matched, limited to
    /// the first 1000.
    pub local: BTreeSet<String>,
    /// The peak number of bytes in use in the cluster heap. If forked children got their own copies
    /// of the heap, this is the highest peak of any one heap.
    pub heap_peak_bytes: u64,
    /// Bytes of page contents that the pager fetched from the servers.
    pub fetched_bytes: u64,
    /// Bytes of page contents that the pager wrote back to the servers.
    pub sent_bytes: u64,
}

impl Report {
    pub(crate) fn add(&mut self, traffic: Traffic) {
        self.fetched_bytes += traffic.fetched_bytes;
        self.sent_bytes += traffic.sent_bytes;
    }

    pub(crate) fn note_shared(&mut self, name: &str, size: u64) {
        if self.shared.len() < NAMES_MAX || self.shared.contains_key(name) {
            self.shared.insert(name.to_owned(), size);
        }
    }

    pub(crate) fn note_local(&mut self, name: String) {
        if self.local.len() < NAMES_MAX {
            self.local.insert(name);
        }
    }
}
