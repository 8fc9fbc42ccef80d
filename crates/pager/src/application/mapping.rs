//! Creates, synchronizes and unmaps a mapping of cluster memory in this program.

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

use mcomp_coherence::common;
use mcomp_net::Cancellation;
use mcomp_shm::BLOCK_BYTES;
use mcomp_wire::mapping::UserfaultLevel;

use crate::application::agent::{self, AgentTask};
use crate::application::backing::Source;
use crate::application::pages::PartPages;
use crate::application::part::{MapOptions, Part};
use crate::application::reservation::Reservation;
use crate::error::MapError;
use crate::message::ProgramMessage;
use crate::userfault::check_page_size;

/// How long we wait for the pagers to register a new mapping.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long we wait for the agent thread to release a mapping's addresses. That is normally quick,
/// but never happens if the pager is frozen.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// A range of cluster memory, mapped at consecutive addresses in this process.
///
/// Other processes can change the bytes at any time, so we never hand out slices or other
/// non-atomic references to them. Use raw pointers, atomics or copies instead. Accessing the memory
/// after it was revoked raises SIGBUS. A forked child doesn't inherit the memory, and gets SIGSEGV
/// if it accesses it.
///
/// Dropping the mapping waits until all stores have reached the servers. It stops waiting after
/// four fifths of a lease period without progress, and leaves it to the pager to deliver the rest.
/// Exiting the process does the same for all mappings.
#[derive(Debug)]
pub struct MappedMemory {
    pub(crate) parts: Vec<Arc<Part>>,
    pages: Arc<Reservation>,
    /// Address of the first page. This duplicates `pages.start` to save a pointer dereference on
    /// every access.
    start: *mut u8,
    /// Offset of the first requested byte within the first page.
    skip: usize,
    len: usize,
    userfault_level: UserfaultLevel,
    pub(crate) options: MapOptions,
}

// SAFETY: the memory belongs to the process rather than to a thread, and we access it only with
// atomics and with copies that tolerate races.
unsafe impl Send for MappedMemory {}
// SAFETY: the argument for `Send` above also covers concurrent access from several threads.
unsafe impl Sync for MappedMemory {}

impl MappedMemory {
    /// Maps the byte ranges of `sources` back to back. Wherever two sources meet, the first must
    /// end and the second must start on a block boundary.
    ///
    /// # Errors
    /// Returns a [`MapError`] if any source can't be mapped, in which case nothing is mapped.
    ///
    /// # Panics
    /// If the total length is zero.
    pub fn new(sources: &[Source], options: MapOptions) -> Result<MappedMemory, MapError> {
        let start = options.start;
        MappedMemory::place(sources, options, |len| {
            match (Reservation::new(start, len), start) {
                (Err(error), Some(start)) => Err(MapError::Place(format!(
                    "cannot map {len} bytes at {start:#x} ({error}): choose a multiple of \
                     {BLOCK_BYTES} from which that many are free"
                ))),
                (reserved, _) => reserved
                    .map(Arc::new)
                    .map_err(MapError::io("reserve addresses")),
            }
        })
    }

    /// Like [`MappedMemory::new`], but maps over an address range that the caller has reserved.
    /// Dropping the mapping leaves that range reserved and inaccessible.
    ///
    /// # Safety
    /// The caller must have reserved one page for each block of the sources, beginning at `start`,
    /// and must not use those pages for anything else until the mapping is dropped.
    ///
    /// # Errors
    /// The same as for [`MappedMemory::new`].
    pub unsafe fn over(
        start: NonNull<u8>,
        sources: &[Source],
        options: MapOptions,
    ) -> Result<MappedMemory, MapError> {
        MappedMemory::place(sources, options, |len| {
            // SAFETY: our caller guarantees that it has reserved these pages for the mapping.
            Ok(Arc::new(unsafe { Reservation::lent(start, len) }))
        })
    }

    /// Recreates the mapping in a forked child, at the same address, so that pointers from before
    /// the fork are valid again.
    ///
    /// # Errors
    /// The same as for [`MappedMemory::new`].
    ///
    /// # Panics
    /// If called in the process that created the mapping, or if the sources need a different number
    /// of pages.
    pub fn renew_after_fork(
        &self,
        sources: &[Source],
        options: MapOptions,
    ) -> Result<MappedMemory, MapError> {
        assert!(!self.pages.is_own(), "a child of a fork");
        let pages = Arc::new(
            self.pages
                .renew()
                .map_err(MapError::io("reserve addresses"))?,
        );
        MappedMemory::place(sources, options, |_| Ok(Arc::clone(&pages)))
            .inspect_err(|_| await_release(&pages))
    }

    /// Maps the sources into an address range. `reserve` is called with the required number of
    /// bytes and provides that range.
    fn place(
        sources: &[Source],
        options: MapOptions,
        reserve: impl FnOnce(usize) -> Result<Arc<Reservation>, MapError>,
    ) -> Result<MappedMemory, MapError> {
        check_page_size()?;
        let block = BLOCK_BYTES as u64;
        let len = sources
            .iter()
            .map(|Source { spec, .. }| spec.bytes.end - spec.bytes.start)
            .sum::<u64>() as usize;
        assert!(len > 0, "a mapping of no bytes");
        let skip = (sources[0].spec.bytes.start % block) as usize;
        let pages_len = (skip + len).next_multiple_of(BLOCK_BYTES);
        let pages = reserve(pages_len)?;
        assert_eq!(pages.len, pages_len, "bytes of the reserved pages");
        pages.set_read_only(options.is_read_only);
        let start = pages.start.as_ptr();
        let mut at = 0;
        // Construct the mapping first, so that its destructor unmaps everything if a later step
        // fails.
        let mut mapping = MappedMemory {
            parts: Vec::new(),
            pages,
            start,
            skip,
            len,
            userfault_level: UserfaultLevel::Full,
            options,
        };
        for source in sources {
            let end = at + source.spec.blocks().count() * BLOCK_BYTES;
            let part = Arc::new(Part::new(
                source.clone(),
                PartPages::new(&mapping.pages, at..end),
                &mapping.options,
            ));
            agent::submit(AgentTask::Map(Arc::clone(&part)))
                .map_err(MapError::io("start a thread"))?;
            mapping.parts.push(part);
            at = end;
        }
        match mapping.await_start() {
            Ok(level) => {
                mapping.userfault_level = level;
                Ok(mapping)
            }
            Err(error) => {
                // The program never had access to the memory, so there are no stores to flush. Tell
                // the destructor not to wait for the pager.
                for part in &mapping.parts {
                    part.lock().is_released = true;
                }
                Err(error)
            }
        }
    }

    /// Waits until the pagers have registered all parts. Returns the most restricted userfault
    /// level that any part got.
    fn await_start(&self) -> Result<UserfaultLevel, MapError> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut lowest = UserfaultLevel::Full;
        for part in &self.parts {
            part.wait_while(&self.options.cancellation, |state| {
                state.started.is_none() && Instant::now() < deadline
            })?;
            let Some(started) = part.lock().started.take() else {
                return Err(MapError::NoPager(io::ErrorKind::TimedOut.into()));
            };
            let level = started?;
            if level != UserfaultLevel::Full {
                lowest = level;
            }
        }
        Ok(lowest)
    }

    /// Records the cluster address of the first byte, for use by
    /// [`mapped_address`](crate::mapped_address). Set `is_split` if the allocation consists of
    /// several extents, so that its cluster addresses aren't contiguous.
    #[must_use]
    pub fn with_address(self, addr: u64, is_split: bool) -> MappedMemory {
        self.pages.set_address(addr - self.skip as u64, is_split);
        self
    }

    /// Returns the sources that another process of the same job can use to map the given byte range
    /// of this mapping.
    pub fn sources(&self, bytes: Range<u64>) -> Vec<Source> {
        let mut sources = Vec::new();
        let mut at = 0;
        for mut source in self.parts.iter().map(|part| part.source.clone()) {
            let Range { start, end } = source.spec.bytes;
            let wanted = common(&bytes, &(at..at + end - start));
            if !wanted.is_empty() {
                source.spec.bytes = start + wanted.start - at..start + wanted.end - at;
                sources.push(source);
            }
            at += end - start;
        }
        sources
    }

    /// Returns a pointer to the first byte. It is valid for [`MappedMemory::len`] bytes as long as
    /// the mapping exists. Other processes can change the bytes at any time.
    #[inline]
    pub fn as_ptr(&self) -> *mut u8 {
        // SAFETY: `skip` is smaller than a page, so the result lies within the first mapped page.
        unsafe { self.start.add(self.skip) }
    }

    /// Returns the length of the mapping in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the mapping has length zero.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns how much of userfaultfd(2) the system allowed this mapping to use.
    pub fn userfault_level(&self) -> UserfaultLevel {
        self.userfault_level
    }

    /// Whether the mapping was created by an ancestor of this process, before a fork. If so, its
    /// memory isn't accessible through this object.
    pub fn is_inherited(&self) -> bool {
        !self.pages.is_own()
    }

    /// Whether all pages have outlived their cluster as private memory, which a forked child
    /// inherits. See [`keep_mappings`](crate::keep_mappings).
    #[doc(hidden)]
    pub fn is_private(&self) -> bool {
        self.pages.is_private()
    }

    /// Whether the mapping is read-only, so that a store raises SIGSEGV.
    pub fn is_read_only(&self) -> bool {
        self.pages.is_read_only()
    }

    /// Makes a read-only mapping writable, without changing its address.
    ///
    /// # Errors
    /// [`MapError::Ended`] if any of the memory has been revoked.
    pub fn allow_stores(&self) -> Result<(), MapError> {
        self.check()?;
        if self.is_read_only() {
            for part in &self.parts {
                part.pages
                    .allow(false)
                    .map_err(MapError::io("allow stores"))?;
            }
            self.pages.set_read_only(false);
        }
        Ok(())
    }

    /// If the remote portion of this mapping doesn't fit into the pager's cache, returns the cache
    /// capacity in bytes, as of when the mapping was created.
    pub fn exceeded_cache(&self) -> Option<u64> {
        if !self.pages.is_own() {
            return None;
        }
        let cached = self.parts.iter().filter(|part| part.is_cached());
        let needed: u64 = cached.clone().map(|part| part.pages.len()).sum();
        cached
            .filter_map(|part| part.lock().cache_bytes)
            .min()
            .filter(|bytes| *bytes < needed)
    }

    /// Waits until all of this thread's earlier stores have reached the servers' memory. For
    /// servers on this machine, that is already the case. If a remote server is unresponsive, we
    /// keep waiting until it comes back or expels our pager.
    ///
    /// # Errors
    /// - [`MapError::Ended`] if any of the memory has been revoked.
    /// - [`MapError::Cancelled`] if the wait was cancelled.
    pub fn sync(&self) -> Result<(), MapError> {
        fence(Ordering::SeqCst);
        self.check()?;
        let mut syncs = Vec::new();
        for part in self.parts.iter().filter(|part| part.is_cached()) {
            let sync_count = part.change(|state| {
                state.syncs_begun += 1;
                state.syncs_begun
            });
            send(
                part,
                ProgramMessage::Sync {
                    base: part.pages.base(),
                },
            )?;
            syncs.push((part, sync_count));
        }
        for (part, sync_count) in syncs {
            part.wait_while(&self.options.cancellation, |state| {
                state.syncs_done < sync_count && state.revoked.is_none()
            })?;
        }
        self.check()
    }

    /// Checks that the memory is still mapped. This only looks at local state, and doesn't contact
    /// the pager.
    ///
    /// # Errors
    /// [`MapError::Ended`] if any of the memory has been revoked, or if the mapping was inherited
    /// through a fork.
    pub fn check(&self) -> Result<(), MapError> {
        if !self.pages.is_own() {
            return Err(MapError::Ended(
                "it belongs to the process that was forked".to_owned(),
            ));
        }
        self.parts.iter().try_for_each(|part| part.check())
    }

    pub(crate) fn check_writable(&self) -> Result<(), MapError> {
        if self.is_read_only() {
            return Err(MapError::Place(
                "the mapping is read-only: map the memory for writing".to_owned(),
            ));
        }
        Ok(())
    }
}

/// Waits until the agent thread has dropped its references to an address reservation, so that the
/// next mapping can use the same addresses.
fn await_release(pages: &Arc<Reservation>) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Arc::strong_count(pages) > 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Asks the agent thread to send a message to a part's pager.
pub(crate) fn send(part: &Arc<Part>, message: ProgramMessage) -> Result<(), MapError> {
    agent::submit(AgentTask::Send(Arc::clone(part), message))
        .map_err(MapError::io("start a thread"))
}

impl Drop for MappedMemory {
    fn drop(&mut self) {
        // Do nothing in a forked child. It has neither the pages nor the agent thread, and a part's
        // lock might have been held by another thread at the time of the fork.
        if !self.pages.is_own() {
            return;
        }
        self.parts.retain(|part| {
            part.lock().is_dropped = true;
            // If we fail to unmap the pages, don't tell the pager. It must keep managing them as
            // long as they exist.
            part.pages.remove().is_ok() && agent::submit(AgentTask::Unmap(Arc::clone(part))).is_ok()
        });
        for part in &self.parts {
            // Wait for the pager to flush our stores, because it might be killed as soon as this
            // program exits, for example in a container. The wait can't fail, since nothing can
            // cancel it.
            let _ = part.wait_while(&Cancellation::default(), |state| !state.is_released);
        }
        // The program chose these addresses or inherited them, so it may map them again right away.
        if self.options.start.is_some() || self.pages.is_renewed() {
            self.parts.clear();
            await_release(&self.pages);
        }
    }
}
