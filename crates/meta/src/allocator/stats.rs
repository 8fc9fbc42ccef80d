//! Usage and fragmentation statistics for the allocator.

use super::Allocator;
use super::class::PAGE_BYTES;

/// Usage and fragmentation of the address space.
///
/// Allocations count with their rounded-up capacity, because the allocator does not know the
/// requested sizes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stats {
    /// The size of the address space in bytes.
    pub space_bytes: u64,
    /// Allocated bytes.
    pub taken_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// The size of the largest range of free pages, in bytes.
    pub largest_free_run: u64,
    /// The number of separate ranges of free pages.
    pub free_runs: u64,
    /// Statistics for each server, indexed by server ID.
    pub servers: Vec<ServerStats>,
}

/// Usage and fragmentation of one server's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerStats {
    /// Allocated bytes, including this server's share of allocations that span several servers.
    pub taken_bytes: u64,
    /// Free bytes.
    pub free_bytes: u64,
    /// The size of the largest range of free pages on this server, in bytes.
    pub largest_free_run: u64,
}

impl Allocator {
    /// Computes the statistics. For each server, this takes time logarithmic in the size of the
    /// address space.
    pub fn stats(&self) -> Stats {
        let servers: Vec<ServerStats> = (0..self.servers.count())
            .map(|server| self.server_stats(server))
            .collect();
        let free_bytes = self.space_bytes - self.taken_bytes;
        Stats {
            space_bytes: self.space_bytes,
            taken_bytes: self.taken_bytes,
            free_bytes,
            largest_free_run: self.largest_free_run(),
            free_runs: self.free_runs,
            servers,
        }
    }

    /// Returns the total number of allocated bytes, in constant time.
    pub fn taken_bytes(&self) -> u64 {
        self.taken_bytes
    }

    /// Returns the size of the largest range of free pages, in bytes.
    pub fn largest_free_run(&self) -> u64 {
        self.pages.longest() * PAGE_BYTES
    }

    /// Returns the size of the largest range of free pages within one server, in bytes.
    pub fn largest_free_run_on(&self, server: u32) -> u64 {
        self.pages
            .longest_in(&self.servers.pages_of(server as usize))
            * PAGE_BYTES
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
