//! Statistics of the allocator: use and fragmentation.

use super::Allocator;
use super::class::PAGE_BYTES;

/// Use and fragmentation of the address space.
///
/// The difference between capacities and requested sizes is left out, because the allocator does
/// not store the sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Bytes of the address space.
    pub space_bytes: u64,
    /// Allocated bytes.
    pub taken_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// Free bytes in slabs, which only hold runs of their own class.
    pub slab_spare_bytes: u64,
    /// Bytes of the longest run of free pages.
    pub largest_free_run: u64,
    /// Number of runs of free pages; 1 if they are contiguous.
    pub free_runs: u64,
    /// The same for each server.
    pub servers: Vec<ServerStats>,
}

/// Use and fragmentation of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerStats {
    /// Allocated bytes, including its part of runs that span servers.
    pub taken_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// Bytes of the longest run of free pages on this server.
    pub largest_free_run: u64,
}

impl Allocator {
    /// Computes the statistics. This costs the logarithm of the address space for each server.
    pub fn stats(&self) -> Stats {
        let servers: Vec<ServerStats> = (0..self.servers.count())
            .map(|server| self.server_stats(server))
            .collect();
        let free_bytes = self.space_bytes - self.taken_bytes;
        Stats {
            space_bytes: self.space_bytes,
            taken_bytes: self.taken_bytes,
            free_bytes,
            slab_spare_bytes: free_bytes - self.free_pages * PAGE_BYTES,
            largest_free_run: self.largest_free_run(),
            free_runs: self.free_runs,
            servers,
        }
    }

    /// Bytes of all runs that are taken, in constant time.
    pub fn taken_bytes(&self) -> u64 {
        self.taken_bytes
    }

    /// Bytes of the longest run of free pages.
    pub fn largest_free_run(&self) -> u64 {
        self.pages.longest() * PAGE_BYTES
    }

    fn server_stats(&self, server: usize) -> ServerStats {
        let pages = self.servers.pages_of(server);
        let taken_bytes = self.servers.taken_bytes(server);
        ServerStats {
            taken_bytes,
            free_bytes: (pages.end - pages.start) * PAGE_BYTES - taken_bytes,
            largest_free_run: self.pages.longest_in(&pages) * PAGE_BYTES,
        }
    }
}
