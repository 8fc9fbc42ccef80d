//! The keeper's own mappings of the allocations that its programs use.
//!
//! A mapping holds a reference to its allocation, so the cluster doesn't reuse the memory while
//! programs can still access it, even after the allocation has been freed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec, EPHEMERAL};
use mcomp_client::{Cluster, Error, MapError, Mapping, Traffic};
use parking_lot::{Condvar, Mutex};

use crate::message::KeeperError;
use crate::report::Report;

/// How long [`MemoryRegistry::sync`] waits for other threads to finish dropping their mappings.
/// Each of those drops also has its own timeout.
const DROP_TIMEOUT: Duration = Duration::from_secs(10);

/// The keeper's cluster client, and a registry of all allocations that it has mapped.
#[derive(Debug)]
pub(crate) struct MemoryRegistry {
    pub(crate) cluster: Cluster,
    /// Lock order: acquire this after `all`.
    pub(crate) report: Mutex<Report>,
    is_verbose: bool,
    /// All mapped allocations. An entry is removed only after its [`Memory`] has been completely
    /// dropped, so `sync` can wait for drops that are in progress.
    all: Mutex<Vec<Weak<Memory>>>,
    dropped: Condvar,
}

/// An allocation, together with the keeper's mapping of it.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) handle: Cluster,
    pub(crate) mapping: Mapping,
    /// Declared last, so that we stay registered in [`MemoryRegistry::all`] until `mapping` has
    /// been dropped.
    entry: Entry,
}

/// Removes a [`Memory`] from the registry [`MemoryRegistry::all`] when dropped.
#[derive(Debug)]
struct Entry {
    registry: Arc<MemoryRegistry>,
    memory: Weak<Memory>,
}

/// Describes a temporary allocation, which the cluster frees when our session ends unless we
/// publish it under a name first.
pub(crate) fn ephemeral(size: u64, purpose: &str) -> AllocationSpec {
    let labels =
        [EPHEMERAL, ("mcomp-run", purpose)].map(|(key, value)| (key.to_owned(), value.to_owned()));
    AllocationSpec {
        size,
        labels: labels.into(),
        ..AllocationSpec::default()
    }
}

impl MemoryRegistry {
    pub(crate) fn new(cluster: Cluster, is_verbose: bool) -> Arc<MemoryRegistry> {
        Arc::new(MemoryRegistry {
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
            registry: Arc::clone(self),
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

    /// Waits until the pager has shrunk its caches to fit the free memory. `untouched_bytes` is
    /// memory that a program has allocated but not touched yet, which the pager should count as
    /// used.
    pub(crate) fn make_room(&self, untouched_bytes: u64) {
        let living: Vec<_> = self.all.lock().iter().filter_map(Weak::upgrade).collect();
        for memory in living {
            // All our mappings use the same pager, so one request covers all caches.
            if let Ok(true) = memory.mapping.make_room(untouched_bytes) {
                return;
            }
        }
    }

    /// Waits until everything that the programs have stored so far has reached the servers. Returns
    /// the usage report as of that moment.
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
    /// Checks that the allocation's memory hasn't been reassigned to another owner. If the servers
    /// are unavailable, this waits until they are back.
    pub(crate) fn confirm(&self) -> Result<(), MapError> {
        loop {
            match self.mapping.confirm() {
                Err(MapError::Unconfirmed) => {}
                confirmed => return confirmed,
            }
        }
    }

    /// Returns the bytes that the pager has transferred for this mapping. The counts are zero
    /// without `-v`, or if the mapping is no longer valid.
    fn traffic(&self) -> Traffic {
        if !self.entry.registry.is_verbose {
            return Traffic::default();
        }
        self.mapping.traffic().unwrap_or_default()
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.entry.registry.is_verbose {
            // Write back the dirty pages now. Dropping the mapping would do that too, but only
            // after we have read the traffic counters.
            let _ = self.mapping.sync();
        }
        let traffic = self.traffic();
        self.entry.registry.report.lock().add(traffic);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.registry
            .all
            .lock()
            .retain(|memory| !memory.ptr_eq(&self.memory));
        self.registry.dropped.notify_all();
    }
}
