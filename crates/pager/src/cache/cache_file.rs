//! The memfd in which a pager caches one server's blocks, and the programs' mappings of that file.
//!
//! The file is sparse. It is as large as the server's memory, with holes for the blocks that aren't
//! cached. The pager accesses it only with system calls and never maps it, so it can't deadlock by
//! faulting on a page that it would have to serve itself.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use mcomp_coherence::{Pages, common, overlap};
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::{Fetch, MappingInfo};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use crate::message::Traffic;
use crate::program::PageTable;

pub(crate) struct CacheFile {
    pub(crate) file: File,
    /// The programs' mappings, grouped by their `MappingSpec`. The key is the spec ID that we
    /// announced to the server.
    pub(crate) specs: BTreeMap<u32, CachedMapping>,
}

/// All local mappings that have an identical `MappingSpec`. We announce them to the server as a
/// single mapping.
pub(crate) struct CachedMapping {
    /// The description that we last announced to the server.
    pub(crate) info: MappingInfo,
    pub(crate) mappings: Vec<Arc<PageTable>>,
    /// Whether the server has accepted this mapping on the current connection. Until it has, we
    /// must not fetch blocks for it.
    pub(crate) is_allowed: bool,
}

impl CacheFile {
    pub(crate) fn new(k_bytes: u64) -> io::Result<CacheFile> {
        let file = File::from(memfd_create("mcomp-cache", MemfdFlags::CLOEXEC)?);
        file.set_len(k_bytes)?;
        Ok(CacheFile {
            file,
            specs: BTreeMap::new(),
        })
    }

    /// Preallocates the file's pages for a multi-block fetch. Allocating is most of the work of
    /// storing the fetched blocks, and we can do it while we wait for the server's reply.
    pub(crate) fn reserve(&self, fetch: &Fetch) {
        if is_reserved(fetch) {
            // Ignore errors. If memory is short, storing the fetched blocks will fail too and
            // report it.
            let _ = self.allocate(FallocateFlags::empty(), &fetch.blocks);
        }
    }

    /// Frees the pages that were preallocated for a completed or cancelled fetch, except for the
    /// blocks that the server actually `granted`.
    pub(crate) fn unreserve(
        &mut self,
        fetch: &Fetch,
        granted: Option<&Range<u64>>,
    ) -> io::Result<()> {
        if !is_reserved(fetch) {
            return Ok(());
        }
        let Range { start, end } = fetch.blocks;
        let unused = match granted {
            Some(granted) => [start..granted.start, granted.end..end],
            None => [start..end, end..end],
        };
        for blocks in unused.iter().filter(|blocks| !blocks.is_empty()) {
            self.discard(blocks)?;
        }
        Ok(())
    }

    /// Stores newly fetched blocks in the file. Empty `bytes` means that they are all zeros.
    /// Programs can't see the new pages until we resolve a page fault for them.
    pub(crate) fn fill(&self, blocks: &Range<u64>, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            // Allocating is enough, because the kernel zeroes each new page when it is first
            // mapped.
            return self.allocate(FallocateFlags::empty(), blocks);
        }
        self.count(blocks, |traffic| &mut traffic.fetched_bytes);
        self.file.write_all_at(bytes, blocks.start * BLOCK_SIZE)
    }

    /// Updates the traffic statistics after transferring `blocks`. For each mapping that overlaps
    /// them, the size of the overlap is added to the selected counter.
    pub(crate) fn count(&self, blocks: &Range<u64>, counter: impl Fn(&mut Traffic) -> &mut u64) {
        for mapping in self.mappings_of(blocks) {
            let own = common(blocks, &mapping.blocks);
            *counter(&mut mapping.traffic.lock()) += (own.end - own.start) * BLOCK_SIZE;
        }
    }

    fn mappings_of(&self, blocks: &Range<u64>) -> impl Iterator<Item = &Arc<PageTable>> {
        let specs = self
            .specs
            .values()
            .filter(|spec| overlap(&spec.info.spec.blocks(), blocks));
        specs.flat_map(|spec| &spec.mappings)
    }

    fn allocate(&self, flags: FallocateFlags, blocks: &Range<u64>) -> io::Result<()> {
        Ok(fallocate(
            &self.file,
            flags,
            blocks.start * BLOCK_SIZE,
            (blocks.end - blocks.start) * BLOCK_SIZE,
        )?)
    }
}

fn is_reserved(fetch: &Fetch) -> bool {
    !fetch.has_copy && fetch.needed.is_some() && fetch.blocks.end - fetch.blocks.start > 1
}

impl Pages for CacheFile {
    type Error = io::Error;

    fn protect(&mut self, blocks: &Range<u64>) -> io::Result<()> {
        for mapping in self.mappings_of(blocks) {
            mapping.protect(blocks)?;
        }
        Ok(())
    }

    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> io::Result<()> {
        let at = out.len();
        out.resize(at + ((blocks.end - blocks.start) * BLOCK_SIZE) as usize, 0);
        self.file
            .read_exact_at(&mut out[at..], blocks.start * BLOCK_SIZE)
    }

    fn discard(&mut self, blocks: &Range<u64>) -> io::Result<()> {
        self.allocate(
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            blocks,
        )
    }
}
