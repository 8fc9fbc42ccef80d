//! Allocations that the keeper maps for the programs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec, EPHEMERAL};
use mcomp_client::{Cluster, Error, MapError, Mapping, Traffic};
use parking_lot::{Condvar, Mutex};

use crate::message::KeeperError;
use crate::report::Report;

/// Time for which the end of a run waits for the drops in progress. Each has a limit of its own.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// All memory of a keeper.
#[derive(Debug)]
pub(crate) struct Memories {
    pub(crate) cluster: Cluster,
    /// Taken after `all`.
    pub(crate) report: Mutex<Report>,
    is_verbose: bool,
    /// An entry stays until the drop of its memory is complete.
    all: Mutex<Vec<Weak<Memory>>>,
    dropped: Condvar,
}

/// An allocation with the keeper's mapping.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) handle: Cluster,
    pub(crate) mapping: Mapping,
    /// Dropped after the mapping.
    entry: Entry,
}

/// The place of a memory in [`Memories::all`].
#[derive(Debug)]
struct Entry {
    memories: Arc<Memories>,
    memory: Weak<Memory>,
}

/// An allocation that ends with its session, unless it is published.
pub(crate) fn ephemeral(size: u64, purpose: &str) -> AllocationSpec {
    let labels =
        [EPHEMERAL, ("mcomp-run", purpose)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    AllocationSpec {
        size,
        labels: labels.into(),
        ..AllocationSpec::default()
    }
}

impl Memories {
    pub(crate) fn new(cluster: Cluster, is_verbose: bool) -> Arc<Memories> {
        Arc::new(Memories {
            cluster,
            report: Mutex::default(),
            is_verbose,
            all: Mutex::default(),
            dropped: Condvar::new(),
        })
    }

    pub(crate) fn map(self: &Arc<Self>, allocation: &Allocation) -> Result<Arc<Memory>, Error> {
        let handle = self.cluster.open_allocation(allocation)?;
        let mapping = handle.map_range_read_only(0, allocation.size)?;
        let entry = |memory: &Weak<Memory>| Entry {
            memories: Arc::clone(self),
            memory: memory.clone(),
        };
        let memory = Arc::new_cyclic(|memory| Memory {
            handle,
            mapping,
            entry: entry(memory),
        });
        self.all.lock().push(Arc::downgrade(&memory));
        Ok(memory)
    }

    /// Waits until the servers have all earlier stores of the programs, and returns the report of
    /// that time.
    pub(crate) fn sync(&self) -> Result<Report, KeeperError> {
        let is_dropping =
            |all: &mut Vec<Weak<Memory>>| all.iter().any(|memory| memory.strong_count() == 0);
        let mut all = self.all.lock();
        self.dropped
            .wait_while_for(&mut all, is_dropping, DROP_TIMEOUT);
        let mut report = self.report.lock().clone();
        let living: Vec<_> = all.iter().filter_map(Weak::upgrade).collect();
        drop(all);
        for memory in living {
            memory.mapping.sync()?;
            report.add(memory.traffic());
        }
        Ok(report)
    }
}

impl Memory {
    /// Checks that the memory still belongs to its allocation. It waits through an outage.
    pub(crate) fn confirm(&self) -> Result<(), MapError> {
        loop {
            match self.mapping.confirm() {
                Err(MapError::Unconfirmed) => {}
                confirmed => return confirmed,
            }
        }
    }

    /// Nothing is counted without `-v`, and after the mapping has ended.
    fn traffic(&self) -> Traffic {
        if !self.entry.memories.is_verbose {
            return Traffic::default();
        }
        self.mapping.traffic().unwrap_or_default()
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.entry.memories.is_verbose {
            // The drop of the mapping would send the last stores after the count.
            let _ = self.mapping.sync();
        }
        let traffic = self.traffic();
        self.entry.memories.report.lock().add(traffic);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.memories
            .all
            .lock()
            .retain(|memory| !memory.ptr_eq(&self.memory));
        self.memories.dropped.notify_all();
    }
}
