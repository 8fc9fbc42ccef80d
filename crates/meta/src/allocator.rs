//! Allocator of the address space: finds and tracks free memory.
//!
//! A *run* is a contiguous range that is handed out. Small sizes use size classes: a *slab* is a
//! page of 4 KiB that is cut into runs of one capacity (`class.rs`, `slabs.rs`). Sizes above half a
//! page get whole pages (`pages/`), on one or more servers:
//! - A power of two of pages is a block of a binary buddy system (Knowlton 1965): the lowest of the
//!   smallest free blocks that fit. So larger blocks stay whole.
//! - Any other number of pages is cut from the lowest free run that is long enough, regardless of
//!   buddies. With buddies only, runs of 73 pages would fill 57 % of the space.
//!
//! # Promises
//!
//! - **No overlap.** Runs never share a byte.
//! - **Bounded waste.** Up to 288 bytes, a run has at most 15 unused bytes; up to 1,024 bytes at
//!   most 21 %, up to 2,048 bytes at most 34 %, and above that less than a page. From 9 bytes on it
//!   is always less than half.
//! - **Free memory is found.** `allocate` succeeds if there are enough contiguous free pages, even
//!   across servers. A small run needs an open slab of its class with room, or one free page.
//! - **No history.** Each result depends only on the live runs and the closed slabs. The buddies
//!   are derived from the set of free pages, and the slabs from the capacities of the live runs; an
//!   empty slab is freed at once. Among equal places the lowest address wins. So a new allocator in
//!   which the same runs are reserved, in any order, and the same slabs are closed, returns the
//!   same results.
//! - **Logarithmic time.** An operation costs the logarithm of the address space. The memory use
//!   follows the live runs.
//!
//! Leaves out: owners, leases, requested sizes, and the contents of the memory.

mod arena;
mod class;
mod pages;
mod run;
mod servers;
mod slabs;
mod slots;
mod stats;
#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;

use self::class::{Class, PAGE_BYTES};
use self::pages::PageTree;
use self::run::RunKind;
pub use self::run::{AllocError, FitPolicy, ReserveError, Run};
use self::servers::Servers;
use self::slabs::Slabs;
pub use self::stats::{ServerStats, Stats};

/// Maximum size of the address space, in bytes.
pub const MAX_SPACE_BYTES: u64 = 1 << 60;

/// The free and allocated memory of the address space.
///
/// Invariants:
/// - `taken_bytes` is the sum of the capacities of the live runs, and `servers` has the same sum
///   for each server.
/// - `free_pages` pages are in no live run and no slab. They form `free_runs` contiguous ranges.
/// - A page is a slab exactly while a small run is in it.
#[derive(Clone)]
pub struct Allocator {
    pages: PageTree,
    slabs: Slabs,
    servers: Servers,
    space_bytes: u64,
    taken_bytes: u64,
    free_pages: u64,
    free_runs: u64,
}

impl fmt::Debug for Allocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Allocator {
            space_bytes,
            taken_bytes,
            free_runs,
            ..
        } = self;
        write!(
            f,
            "Allocator {{ {taken_bytes} of {space_bytes} bytes allocated, {free_runs} free runs }}"
        )
    }
}

impl Allocator {
    /// An allocator for `n` servers with `k_bytes` each, without live runs.
    ///
    /// # Panics
    /// If `k_bytes` is not a positive multiple of 4,096, `n` is 0, or the space exceeds
    /// [`MAX_SPACE_BYTES`].
    pub fn new(k_bytes: u64, n: u32) -> Allocator {
        assert!(
            k_bytes > 0 && k_bytes.is_multiple_of(PAGE_BYTES),
            "{k_bytes} bytes for each server are not a positive multiple of 4096"
        );
        let space_bytes = k_bytes.saturating_mul(u64::from(n));
        assert!(
            n > 0 && space_bytes <= MAX_SPACE_BYTES,
            "{n} servers with {k_bytes} bytes each are not a valid address space"
        );
        Allocator {
            pages: PageTree::new(space_bytes / PAGE_BYTES),
            slabs: Slabs::new(),
            servers: Servers::new(k_bytes / PAGE_BYTES, n),
            space_bytes,
            taken_bytes: 0,
            free_pages: space_bytes / PAGE_BYTES,
            free_runs: 1,
        }
    }

    /// The capacity of a run for `size` bytes.
    pub fn capacity_for(size: u64) -> u64 {
        class::capacity_for(size)
    }

    /// Allocates a run for `size` bytes.
    pub fn allocate(&mut self, size: u64, policy: FitPolicy) -> Result<Run, AllocError> {
        if size == 0 {
            return Err(AllocError::Zero);
        }
        if size > self.space_bytes {
            return Err(AllocError::TooLarge {
                size,
                space: self.space_bytes,
            });
        }
        let run = match Class::of_size(size) {
            Some(class) => self.allocate_slot(class, policy),
            None => self.allocate_pages(size.div_ceil(PAGE_BYTES), policy),
        };
        let free = self.space_bytes - self.taken_bytes;
        let largest = self.largest_free_run();
        run.ok_or(AllocError::Full {
            size,
            free,
            largest,
        })
    }

    /// Frees a run that was allocated or reserved.
    ///
    /// # Panics
    /// If the run is not live, which is a bug of the caller.
    pub fn free(&mut self, run: Run) {
        let was_allocated = match run.kind(self.space_bytes) {
            Ok(RunKind::Pages { from, to }) => self.free_run(from..to),
            Ok(RunKind::Slot { page, class, slot }) => self.free_slot(page, class, slot),
            Err(_) => false,
        };
        assert!(was_allocated, "{run} are not allocated in {self:?}");
    }

    /// Changes the size of a live run at its present address. Returns `None` without a change if
    /// that is impossible.
    ///
    /// The new capacity is the same as for a new run of `size` bytes. A small run can only stay
    /// within its class.
    ///
    /// # Panics
    /// If the run is not live.
    pub fn resize(&mut self, run: Run, size: u64) -> Option<Run> {
        assert!(self.holds(run), "{run} are not allocated in {self:?}");
        if size == 0 || size > self.space_bytes {
            return None;
        }
        let capacity = class::capacity_for(size);
        if capacity == run.capacity {
            return Some(run);
        }
        let is_pages = |capacity: u64| capacity >= PAGE_BYTES;
        if !is_pages(run.capacity) || !is_pages(capacity) {
            return None;
        }
        let from = run.addr / PAGE_BYTES;
        self.resize_pages(
            from,
            from + run.capacity / PAGE_BYTES,
            from + capacity / PAGE_BYTES,
        )
    }

    /// Allocates exactly this run, to rebuild an allocator from its live runs.
    pub fn reserve(&mut self, run: Run) -> Result<(), ReserveError> {
        match run.kind(self.space_bytes)? {
            RunKind::Pages { from, to } if self.pages.end_of_free(from) >= to => {
                self.take_pages(from..to)
            }
            RunKind::Slot { page, class, slot } if self.is_vacant(page, class, slot) => {
                self.take_slot(page, class, Some(slot));
            }
            _ => return Err(ReserveError::Taken(run)),
        }
        Ok(())
    }

    /// Places no more runs into the slab at this address, until all its runs are freed. Does
    /// nothing for other pages.
    pub fn close_slab(&mut self, addr: u64) {
        self.slabs.close(addr / PAGE_BYTES);
    }

    /// Whether this address is in a closed slab.
    pub fn is_slab_closed(&self, addr: u64) -> bool {
        self.slabs.is_closed(addr / PAGE_BYTES)
    }

    /// Addresses of the closed slabs, in their order.
    pub fn closed_slabs(&self) -> Vec<u64> {
        self.slabs
            .closed()
            .into_iter()
            .map(|page| page * PAGE_BYTES)
            .collect()
    }

    /// Whether no live run has a byte of the page of this address.
    pub fn is_page_free(&self, addr: u64) -> bool {
        let page = addr / PAGE_BYTES;
        self.pages.end_of_free(page) > page
    }

    /// Whether exactly this run is live.
    pub fn holds(&self, run: Run) -> bool {
        match run.kind(self.space_bytes) {
            Ok(RunKind::Pages { from, to }) => self.pages.end_of_run(from) == Some(to),
            Ok(RunKind::Slot { page, class, slot }) => {
                self.slabs.holds(page, class, slot) == Some(true)
            }
            Err(_) => false,
        }
    }
}

/// Runs of whole pages.
impl Allocator {
    fn allocate_pages(&mut self, count: u64, policy: FitPolicy) -> Option<Run> {
        let from = self.find_pages(count, policy)?;
        self.take_pages(from..from + count);
        Some(Run::of_pages(from, from + count))
    }

    /// The first of `count` contiguous free pages.
    fn find_pages(&self, count: u64, policy: FitPolicy) -> Option<u64> {
        let on_server = self
            .preferred(policy)
            .and_then(|within| self.pages.first_run_in(count, &within));
        if on_server.is_some() || matches!(policy, FitPolicy::On(_)) {
            return on_server;
        }
        if count.is_power_of_two()
            && let Some(buddy) = self.pages.best_buddy(count)
        {
            return Some(buddy);
        }
        self.pages.first_run(count)
    }

    /// The pages to search first, or exclusively with [`FitPolicy::On`].
    fn preferred(&self, policy: FitPolicy) -> Option<Range<u64>> {
        match policy {
            FitPolicy::Spread if self.servers.count() > 1 => {
                Some(self.servers.pages_of(self.servers.freest()))
            }
            FitPolicy::Spread | FitPolicy::Pack => None,
            FitPolicy::On(server) => {
                let server = server as usize;
                (server < self.servers.count()).then(|| self.servers.pages_of(server))
            }
        }
    }

    fn take_pages(&mut self, pages: Range<u64>) {
        let free_neighbours = self.pages.take(pages.clone());
        self.count_taken(pages.end - pages.start, free_neighbours);
        self.hand_out(pages, PAGE_BYTES);
    }

    /// Frees a run, and returns whether it was live.
    fn free_run(&mut self, run: Range<u64>) -> bool {
        let Some(free_neighbours) = self.pages.free_run(run.clone()) else {
            return false;
        };
        self.count_freed(run.end - run.start, free_neighbours);
        self.take_back(run, PAGE_BYTES);
        true
    }

    fn resize_pages(&mut self, from: u64, to: u64, new_to: u64) -> Option<Run> {
        if new_to < to {
            let free_neighbours = self.pages.free(new_to..to);
            self.count_freed(to - new_to, free_neighbours);
            self.take_back(new_to..to, PAGE_BYTES);
        } else if self.pages.end_of_free(to) < new_to {
            return None;
        } else {
            let free_neighbours = self.pages.extend(to..new_to);
            self.count_taken(new_to - to, free_neighbours);
            self.hand_out(to..new_to, PAGE_BYTES);
        }
        Some(Run::of_pages(from, new_to))
    }
}

/// Counters.
impl Allocator {
    /// Counts contiguous pages that were allocated, next to `free_neighbours` free pages.
    fn count_taken(&mut self, pages: u64, free_neighbours: u64) {
        self.free_pages -= pages;
        self.free_runs = self.free_runs + free_neighbours - 1;
    }

    /// Counts contiguous pages that were freed, next to `free_neighbours` free pages.
    fn count_freed(&mut self, pages: u64, free_neighbours: u64) {
        self.free_pages += pages;
        self.free_runs = self.free_runs + 1 - free_neighbours;
    }

    fn hand_out(&mut self, pages: Range<u64>, page_bytes: u64) {
        self.taken_bytes += (pages.end - pages.start) * page_bytes;
        self.servers.hand_out(pages, page_bytes);
    }

    fn take_back(&mut self, pages: Range<u64>, page_bytes: u64) {
        self.taken_bytes -= (pages.end - pages.start) * page_bytes;
        self.servers.take_back(pages, page_bytes);
    }
}
