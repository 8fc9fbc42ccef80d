//! The numbers for `mcomp run -v`.

use std::collections::{BTreeMap, BTreeSet};

use mcomp_client::Traffic;
use serde::{Deserialize, Serialize};

/// Names of each kind that a report lists.
const NAMES_MAX: usize = 1000;

/// The use of memory by all processes of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The first thousand objects in the cluster, with their sizes in bytes.
    pub shared: BTreeMap<String, u64>,
    /// The first thousand objects that have stayed on this machine.
    pub local: BTreeSet<String>,
    /// Most bytes of a heap that were taken at one time.
    pub heap_peak_bytes: u64,
    /// Bytes of pages that the pager has received from servers.
    pub fetched_bytes: u64,
    /// Bytes of pages that it has sent to them.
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
