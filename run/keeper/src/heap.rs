//! The cluster heap behind `mcomp run --heap`: a single allocation, whose pages the keeper hands
//! out to the programs' processes.
//!
//! Each process maps the entire heap, and subdivides the pages that it was given. When it returns
//! pages, we discard them from the pager's cache without writing them back. Before they are reused,
//! the server zeroes them. As a result, a page's contents never cross the network before a program
//! has stored to it.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, Error, Session, Status};
use parking_lot::{Condvar, Mutex};
use rangemap::{RangeMap, RangeSet};
use rustix::io::Errno;

use crate::memory::{Memory, MemoryRegistry, ephemeral};
use crate::message::KeeperError;

/// When the heap is full, how long a request waits for pages to be freed by a process that has just
/// exited.
const RETURN_TIME: Duration = Duration::from_millis(300);
/// Delay before we retry zeroing pages or allocating a heap.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Everything needed to create a heap.
#[derive(Debug)]
pub(crate) struct HeapConfig {
    pub(crate) registry: Arc<MemoryRegistry>,
    /// The client that zeroes pages. Its timeout is very long, so that it waits for a paused
    /// server. If we abandoned a fill request, the server could still execute it later and
    /// overwrite a program's newer stores.
    pub(crate) fill_client: Cluster,
    pub(crate) size: u64,
    /// The TTL of the heap's session: the servers free the heap if they don't hear from the keeper
    /// for this long.
    pub(crate) ttl: Duration,
}

/// A heap allocation in the cluster, and the record of which process owns which of its pages.
#[derive(Debug)]
pub(crate) struct Heap {
    /// The session that owns the allocation; closing it frees the allocation. This field is dropped
    /// before `memory`, so the space is available again as soon as the mapping is gone.
    _session: Session,
    pub(crate) memory: Arc<Memory>,
    registry: Arc<MemoryRegistry>,
    /// A handle to the heap's allocation, opened through [`HeapConfig::fill_client`].
    fill_client: Cluster,
    /// Lock order: acquire this before [`MemoryRegistry::report`].
    pages: Mutex<Pages>,
    returned: Condvar,
}

#[derive(Debug, Default)]
struct Pages {
    /// Maps each byte range that is in use to the ID of the owning process's record in the keeper.
    owners: RangeMap<u64, u64>,
    /// Free ranges that were used before, and must be zeroed before we hand them out again.
    stale: RangeSet<u64>,
    allocated_bytes: u64,
}

impl Heap {
    pub(crate) fn new(config: &HeapConfig) -> Result<Heap, Error> {
        let session = config.registry.cluster.session_with_ttl(config.ttl)?;
        let allocation = session.allocate(ephemeral(config.size, "heap"))?;
        let memory = config.registry.map(&allocation)?;
        let fill_client = config.fill_client.open_allocation(&allocation)?;
        let registry = Arc::clone(&config.registry);
        Ok(Heap {
            _session: session,
            memory,
            registry,
            fill_client,
            pages: Mutex::default(),
            returned: Condvar::new(),
        })
    }

    /// Creates a new heap for a forked child. It contains a copy of each of `parent`'s pages, at
    /// the same offset and owned by `child`.
    pub(crate) fn copy(&self, config: &HeapConfig, parent: u64, child: u64) -> Result<Heap, Error> {
        // If the cluster is full, we retry briefly, because an earlier child's copy might be about
        // to be freed.
        let deadline = Instant::now() + 2 * RETURN_TIME;
        let copy = loop {
            match Heap::new(config) {
                Err(error) if error.is_metadata(Status::Full) && Instant::now() < deadline => {
                    std::thread::sleep(RETRY_DELAY)
                }
                copy => break copy?,
            }
        };
        for bytes in self.pages_of(parent) {
            self.memory.handle.copy_into(
                bytes.start,
                &copy.memory.handle,
                bytes.start,
                bytes.end - bytes.start,
            )?;
            copy.pages.lock().assign(bytes, child);
        }
        Ok(copy)
    }

    /// Assigns `len` bytes of zeroed pages to a process and returns their offset, or `None` if they
    /// don't fit. See [`Request::Allocate`](crate::Request::Allocate).
    pub(crate) fn allocate(
        &self,
        owner: u64,
        len: u64,
        at: Option<u64>,
        may_wait: bool,
    ) -> Result<Option<u64>, KeeperError> {
        let size = self.memory.mapping.len() as u64;
        let deadline = Instant::now() + RETURN_TIME;
        let mut pages = self.pages.lock();
        let start = loop {
            let fits = |gap: &Range<u64>| {
                gap.end - gap.start >= len && at.is_none_or(|at| at == gap.start)
            };
            if len > 0
                && let Some(gap) = pages.owners.gaps(&(0..size)).find(fits)
            {
                break gap.start;
            }
            let has_others = len <= size && pages.owners.iter().any(|(_, other)| *other != owner);
            if !may_wait || !has_others {
                return Ok(None);
            }
            if self.returned.wait_until(&mut pages, deadline).timed_out() {
                return Ok(None);
            }
        };
        let stale = pages.assign(start..start + len, owner);
        let mut report = self.registry.report.lock();
        report.heap_peak_bytes = report.heap_peak_bytes.max(pages.allocated_bytes);
        drop(report);
        drop(pages);
        for bytes in stale {
            self.zero(owner, bytes)?;
        }
        Ok(Some(start))
    }

    pub(crate) fn free(&self, owner: u64, bytes: Range<u64>) -> Result<(), KeeperError> {
        self.discard(owner, &bytes)?;
        self.mark_free(bytes);
        Ok(())
    }

    /// Frees all pages of a process that has exited.
    pub(crate) fn free_all(&self, owner: u64) {
        for bytes in self.pages_of(owner) {
            // This fails only if the heap's memory is gone anyway.
            let _ = self.free(owner, bytes);
        }
    }

    /// Zeroes pages that the process owns. If the server is unavailable, this waits until it is
    /// back.
    pub(crate) fn zero(&self, owner: u64, bytes: Range<u64>) -> Result<(), KeeperError> {
        self.discard(owner, &bytes)?;
        loop {
            match self
                .fill_client
                .fill(bytes.start, bytes.end - bytes.start, 0)
            {
                Err(Error::Unavailable(_) | Error::Unknown(_) | Error::Busy(_)) => {
                    self.memory.mapping.check()?
                }
                filled => return Ok(filled?),
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Drops the pages from the pager's cache without writing them back. Fails with `EINVAL` unless
    /// `owner` owns all of them.
    fn discard(&self, owner: u64, bytes: &Range<u64>) -> Result<(), KeeperError> {
        if !self.pages.lock().is_owned_by(owner, bytes) {
            return Err(Errno::INVAL.into());
        }
        Ok(self
            .memory
            .mapping
            .discard(bytes.start as usize..bytes.end as usize)?)
    }

    fn mark_free(&self, bytes: Range<u64>) {
        let mut pages = self.pages.lock();
        pages.allocated_bytes -= bytes.end - bytes.start;
        pages.owners.remove(bytes.clone());
        pages.stale.insert(bytes);
        self.returned.notify_all();
    }

    fn pages_of(&self, owner: u64) -> Vec<Range<u64>> {
        self.pages
            .lock()
            .owners
            .iter()
            .filter(|(_, found)| **found == owner)
            .map(|(bytes, _)| bytes.clone())
            .collect()
    }
}

impl Pages {
    /// Whether the range is non-empty and belongs entirely to `owner`.
    fn is_owned_by(&self, owner: u64, bytes: &Range<u64>) -> bool {
        let Some((range, found)) = self.owners.get_key_value(&bytes.start) else {
            return false;
        };
        *found == owner && !bytes.is_empty() && bytes.end <= range.end
    }
    /// Assigns the range to `owner`, and returns the parts that were used before and need zeroing.
    fn assign(&mut self, bytes: Range<u64>, owner: u64) -> Vec<Range<u64>> {
        let inside = |stale: &Range<u64>| stale.start.max(bytes.start)..stale.end.min(bytes.end);
        let stale = self.stale.overlapping(&bytes).map(inside).collect();
        self.allocated_bytes += bytes.end - bytes.start;
        self.stale.remove(bytes.clone());
        self.owners.insert(bytes, owner);
        stale
    }
}
