//! The cached blocks of one server, and the programs that map them.
//!
//! The file is as large as the server's memory, and has holes where the pager holds no block. The pager never maps it,
//! so it cannot wait for one of its own pages.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

use mcomp_coherence::Pages;
use mcomp_wire::BLOCK_SIZE;
use mcomp_wire::mapping::Fetch;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use crate::program::Program;
use crate::userfault::Fault;

pub(crate) struct CacheFile {
    pub(crate) file: Arc<File>,
    /// The mappings, by the number that the home knows.
    pub(crate) users: BTreeMap<u32, CacheUser>,
}

/// A mapping of the file.
pub(crate) struct CacheUser {
    pub(crate) program: Program,
    /// Whether the home has allowed the mapping on the present connection.
    pub(crate) is_allowed: bool,
    /// Faults that wait for their block.
    pub(crate) faults: Vec<(u64, Fault)>,
}

impl CacheFile {
    pub(crate) fn new(k_bytes: u64) -> io::Result<CacheFile> {
        let file = File::from(memfd_create("mcomp-cache", MemfdFlags::CLOEXEC)?);
        file.set_len(k_bytes)?;
        Ok(CacheFile { file: Arc::new(file), users: BTreeMap::new() })
    }

    /// Pinned blocks of all programs, each with the end of its pin.
    pub(crate) fn pinned(&self) -> Vec<(Range<u64>, Instant)> {
        self.users.values().flat_map(|user| user.program.pins.list()).collect()
    }

    /// Allocates the pages for a long fetch. That is most of the work for a grant, and can be done while it is on its way.
    pub(crate) fn reserve(&self, fetch: &Fetch) {
        if is_reserved(fetch) {
            let (offset, len) = (fetch.blocks.start * BLOCK_SIZE, (fetch.blocks.end - fetch.blocks.start) * BLOCK_SIZE);
            // Without memory, the write of the grant fails too.
            let _ = fallocate(&self.file, FallocateFlags::empty(), offset, len);
        }
    }

    /// Frees the reserved pages of a fetch from block `first` on, because they were not granted.
    pub(crate) fn unreserve(&mut self, fetch: &Fetch, first: u64) -> io::Result<()> {
        if is_reserved(fetch) && first < fetch.blocks.end { self.discard(&(first..fetch.blocks.end)) } else { Ok(()) }
    }

    /// Fills holes. Programs see the pages only after a fault.
    pub(crate) fn write(&self, first_block: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, first_block * BLOCK_SIZE)
    }
}

fn is_reserved(fetch: &Fetch) -> bool {
    !fetch.has_copy && fetch.blocks.end - fetch.blocks.start > 1
}

impl Pages for CacheFile {
    type Error = io::Error;

    fn protect(&mut self, blocks: &Range<u64>) {
        self.users.values().for_each(|user| user.program.protect(blocks));
    }

    fn read(&mut self, blocks: &Range<u64>, out: &mut Vec<u8>) -> io::Result<()> {
        let at = out.len();
        out.resize(at + ((blocks.end - blocks.start) * BLOCK_SIZE) as usize, 0);
        self.file.read_exact_at(&mut out[at..], blocks.start * BLOCK_SIZE)
    }

    fn discard(&mut self, blocks: &Range<u64>) -> io::Result<()> {
        let (offset, len) = (blocks.start * BLOCK_SIZE, (blocks.end - blocks.start) * BLOCK_SIZE);
        Ok(fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len)?)
    }
}
