//! The cached blocks of one server, and the mappings of them.
//!
//! The file is as large as the server's memory, and has holes where the pager holds no block. The
//! pager never maps it, so it cannot wait for one of its own pages.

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
    /// The distinct claims, by the number that the home knows.
    pub(crate) specs: BTreeMap<u32, CachedMapping>,
}

/// All mappings that have one claim.
pub(crate) struct CachedMapping {
    /// As the home knows it.
    pub(crate) info: MappingInfo,
    pub(crate) mappings: Vec<Arc<PageTable>>,
    /// Whether the home has allowed the claim on the present connection.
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

    /// Allocates the pages for a long fetch. That is most of the work for a grant, and can be done
    /// while it is on its way.
    pub(crate) fn reserve(&self, fetch: &Fetch) {
        if is_reserved(fetch) {
            // Without memory, the write of the grant fails too.
            let _ = self.allocate(FallocateFlags::empty(), &fetch.blocks);
        }
    }

    /// Frees the reserved pages of a fetch that has ended, except those of the blocks that were
    /// `granted`.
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

    /// Fills holes with `bytes`, or with zeros if there are none. Programs see the pages only after
    /// a fault.
    pub(crate) fn fill(&self, blocks: &Range<u64>, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            // The kernel clears each new page when it is first shown.
            return self.allocate(FallocateFlags::empty(), blocks);
        }
        self.count(blocks, |traffic| &mut traffic.fetched_bytes);
        self.file.write_all_at(bytes, blocks.start * BLOCK_SIZE)
    }

    /// Adds the bytes of blocks to a counter of each mapping that has them.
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

    fn protect(&mut self, blocks: &Range<u64>) {
        for mapping in self.mappings_of(blocks) {
            mapping.protect(blocks);
        }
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
