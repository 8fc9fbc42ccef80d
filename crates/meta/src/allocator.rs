//! A deterministic allocator for the cluster's address space. It only tracks which addresses are
//! free; owners, leases and requested sizes are the caller's business.
//!
//! The allocator hands out contiguous ranges, called *runs*. Sizes up to half a 4 KiB page are
//! rounded up to a size class and served from *slabs*, pages that are divided into equal slots
//! (`class.rs`, `slabs.rs`). Larger sizes get whole pages (`pages/`), and can span servers. The
//! policy [`FitPolicy::Pack`] places them as follows:
//! - If the number of pages is a power of two, we allocate as a binary buddy system does (Knowlton
//!   1965). We take the smallest free block that fits, so that larger blocks stay intact.
//! - Otherwise we use first fit, ignoring buddy boundaries. With buddies alone, runs of 73 pages
//!   could fill only 57 % of the space.
//!
//! # Guarantees
//!
//! - **No overlap.** Runs never share a byte.
//! - **Bounded waste.** A run of up to 288 bytes wastes at most 15 bytes. The waste is at most 21 %
//!   up to 1,024 bytes, at most 34 % up to 2,048 bytes, and less than a page above that. From 9
//!   bytes on, it is always less than half.
//! - **Free memory is found.** `allocate` succeeds whenever enough contiguous pages are free, even
//!   across servers, unless [`FitPolicy::On`] confines it to one server. A small run needs either a
//!   free page, or a free slot in an open slab of its class.
//! - **History independence.** Every result depends only on the live runs and on which slabs are
//!   closed ([`Allocator::close_slab`]). Buddies are derived from the set of free pages, empty
//!   slabs are freed immediately, and ties go to the lowest address. So the allocator need not be
//!   serialized: a new one behaves identically after reserving the same runs, in any order, and
//!   closing the same slabs.
//! - **Logarithmic time.** Operations take time logarithmic in the size of the address space.
//!   Memory use is proportional to the peak number of live runs.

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

/// Tracks which parts of the address space are free.
///
/// Invariants:
/// - `taken_bytes` is the total capacity of the live runs, and `servers` breaks it down by server.
/// - The pages that belong to no run and no slab form `free_runs` contiguous ranges.
/// - A page is a slab if and only if it contains a live small run.
#[derive(Clone)]
pub struct Allocator {
    pages: PageTree,
    slabs: Slabs,
    servers: Servers,
    space_bytes: u64,
    taken_bytes: u64,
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
    /// Creates an empty allocator for `n` servers with `k_bytes` each.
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
            free_runs: 1,
        }
    }

    /// Returns the number of bytes that a request for `size` bytes is rounded up to.
    pub fn capacity_for(size: u64) -> u64 {
        class::capacity_for(size)
    }

    /// Returns the number of bytes on `server` that are not allocated.
    pub(crate) fn free_bytes_on(&self, server: u32) -> u64 {
        self.space_bytes / self.servers.count() as u64 - self.servers.taken_bytes(server as usize)
    }

    /// Allocates at least `size` contiguous bytes.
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
    /// If the run is not currently allocated.
    pub fn free(&mut self, run: Run) {
        let was_allocated = match run.kind(self.space_bytes) {
            Ok(RunKind::Pages { from, to }) => self.free_run(from..to),
            Ok(RunKind::Slot { page, class, slot }) => self.free_slot(page, class, slot),
            Err(_) => false,
        };
        assert!(was_allocated, "{run} are not allocated in {self:?}");
    }

    /// Resizes a run in place. Returns `None`, and changes nothing, if that is impossible.
    ///
    /// The new capacity is the same as for a fresh allocation of `size` bytes. A run in a slab
    /// cannot change its size class, and a run of whole pages cannot shrink below one page.
    ///
    /// # Panics
    /// If the run is not currently allocated.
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

    /// Allocates exactly `run`. This is how an allocator is rebuilt from a list of allocations.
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

    /// Closes the slab that contains `addr`: nothing more is allocated in that page until all its
    /// slots are free. Does nothing if the page is not a slab.
    pub fn close_slab(&mut self, addr: u64) {
        self.slabs.close(addr / PAGE_BYTES);
    }

    /// Whether `addr` is in a slab that was closed with [`Allocator::close_slab`].
    pub fn is_slab_closed(&self, addr: u64) -> bool {
        self.slabs.is_closed(addr / PAGE_BYTES)
    }

    /// Returns the addresses of the slabs closed with [`Allocator::close_slab`], in ascending
    /// order.
    pub fn closed_slabs(&self) -> Vec<u64> {
        self.slabs
            .closed()
            .into_iter()
            .map(|page| page * PAGE_BYTES)
            .collect()
    }

    /// Whether the page that contains `addr` is entirely free.
    pub fn is_page_free(&self, addr: u64) -> bool {
        let page = addr / PAGE_BYTES;
        self.pages.end_of_free(page) > page
    }

    /// Whether exactly this run is currently allocated.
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

/// Allocation of whole pages.
impl Allocator {
    fn allocate_pages(&mut self, count: u64, policy: FitPolicy) -> Option<Run> {
        let from = self.find_pages(count, policy)?;
        self.take_pages(from..from + count);
        Some(Run::of_pages(from, from + count))
    }

    /// Finds `count` contiguous free pages according to `policy`, and returns the first page
    /// number.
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

    /// Returns the range of pages that `policy` searches first. [`FitPolicy::On`] searches nowhere
    /// else.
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
        self.count_taken(free_neighbours);
        self.hand_out(pages, PAGE_BYTES);
    }

    /// Frees a run of pages. Returns false if no such run was allocated.
    fn free_run(&mut self, run: Range<u64>) -> bool {
        let Some(free_neighbours) = self.pages.free_run(run.clone()) else {
            return false;
        };
        self.count_freed(free_neighbours);
        self.take_back(run, PAGE_BYTES);
        true
    }

    fn resize_pages(&mut self, from: u64, to: u64, new_to: u64) -> Option<Run> {
        if new_to < to {
            let free_neighbours = self.pages.free(new_to..to);
            self.count_freed(free_neighbours);
            self.take_back(new_to..to, PAGE_BYTES);
        } else if self.pages.end_of_free(to) < new_to {
            return None;
        } else {
            let free_neighbours = self.pages.extend(to..new_to);
            self.count_taken(free_neighbours);
            self.hand_out(to..new_to, PAGE_BYTES);
        }
        Some(Run::of_pages(from, new_to))
    }
}

/// Bookkeeping for the statistics.
impl Allocator {
    /// Updates `free_runs` after allocating contiguous pages. `free_neighbours` says how many of
    /// the two adjacent pages are free, and so whether a free range vanished, shrank or was split.
    fn count_taken(&mut self, free_neighbours: u64) {
        self.free_runs = self.free_runs + free_neighbours - 1;
    }

    /// Updates `free_runs` after freeing contiguous pages. `free_neighbours` says how many of the
    /// two adjacent pages are free, and so how many free ranges were merged.
    fn count_freed(&mut self, free_neighbours: u64) {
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
