//! A mapping of the cluster's memory in this program.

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

/// Time in which a pager registers a mapping.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which the agent forgets a mapping that has not started, unless its pager is stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pages of servers or of caches, at consecutive addresses of this program.
///
/// Others change the bytes at any time. So there are no references to them, but raw pointers,
/// atomics and copies. After the memory was revoked, an access is a SIGBUS. The child of a fork
/// does not have the memory: an access is a SIGSEGV.
///
/// The drop waits until the servers have all stores, for at most four fifths of a lease without
/// progress. The pager keeps them after that. The exit of the process does the same for all
/// mappings.
#[derive(Debug)]
pub struct MappedMemory {
    pub(crate) parts: Vec<Arc<Part>>,
    pages: Arc<Reservation>,
    /// The first page, without the load through `pages`.
    start: *mut u8,
    /// First mapped byte, counted from the first page.
    skip: usize,
    len: usize,
    userfault_level: UserfaultLevel,
    pub(crate) options: MapOptions,
}

// SAFETY: the memory belongs to the process, not to a thread. It is only accessed by atomics and by
// copies that may race.
unsafe impl Send for MappedMemory {}
// SAFETY: as for Send.
unsafe impl Sync for MappedMemory {}

impl MappedMemory {
    /// Maps the bytes of `sources` one after the other. Between two sources, one must end and the
    /// other begin at the border of a block.
    ///
    /// # Errors
    /// [`MapError`]; nothing is mapped then.
    ///
    /// # Panics
    /// If there are no bytes.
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

    /// Like [`MappedMemory::new`], over pages of the caller. The drop leaves them inaccessible, and
    /// does not unmap them.
    ///
    /// # Safety
    /// The caller has reserved the pages from `start` on, one for each block of the sources. It
    /// uses them for nothing else before the drop.
    ///
    /// # Errors
    /// As for [`MappedMemory::new`].
    pub unsafe fn over(
        start: NonNull<u8>,
        sources: &[Source],
        options: MapOptions,
    ) -> Result<MappedMemory, MapError> {
        MappedMemory::place(sources, options, |len| {
            // SAFETY: the caller's promise.
            Ok(Arc::new(unsafe { Reservation::lent(start, len) }))
        })
    }

    /// Maps the memory again in the child of a fork, at the same address. So pointers from before
    /// the fork are valid.
    ///
    /// # Errors
    /// As for [`MappedMemory::new`].
    ///
    /// # Panics
    /// In the process that has made the mapping, and if the sources need other pages.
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

    /// Maps into the pages that `reserve` returns for a number of bytes.
    fn place(
        sources: &[Source],
        options: MapOptions,
        reserve: impl FnOnce(usize) -> Result<Arc<Reservation>, MapError>,
    ) -> Result<MappedMemory, MapError> {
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
        // From here on, a drop unmaps everything.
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
                // A mapping that has not started has no stores, so its drop need not wait for the
                // pager.
                for part in &mapping.parts {
                    part.lock().is_released = true;
                }
                Err(error)
            }
        }
    }

    /// Waits until all parts are registered, and returns the lowest userfault level.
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

    /// Notes the address of the first byte in the cluster, for
    /// [`mapped_address`](crate::mapped_address). `is_split` says that the addresses of the further
    /// bytes may not follow it.
    #[must_use]
    pub fn with_address(self, addr: u64, is_split: bool) -> MappedMemory {
        self.pages.set_address(addr - self.skip as u64, is_split);
        self
    }

    /// Sources with which another process of this job can map these bytes of the mapping.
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

    /// First byte. The memory is valid for [`MappedMemory::len`] bytes while the mapping exists,
    /// and others change it at any time.
    #[inline]
    pub fn as_ptr(&self) -> *mut u8 {
        // SAFETY: the first byte is inside the first page.
        unsafe { self.start.add(self.skip) }
    }

    /// Number of bytes.
    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Userfault level of access that the system allows.
    pub fn userfault_level(&self) -> UserfaultLevel {
        self.userfault_level
    }

    /// Whether this process is the child of a fork, and the mapping is that of its parent.
    pub fn is_inherited(&self) -> bool {
        !self.pages.is_own()
    }

    /// Whether each store is a SIGSEGV.
    pub fn is_read_only(&self) -> bool {
        self.pages.is_read_only()
    }

    /// Makes a read-only mapping writable, at the same address.
    ///
    /// # Errors
    /// [`MapError::Ended`] if some of the memory is gone.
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

    /// Bytes of the pager's cache at the start of the mapping, if it cannot hold all of the mapping
    /// that other machines have.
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

    /// Waits until all earlier stores of this thread are in the memory of the servers. On their own
    /// machine, that takes no time. It waits for a server that does not reply, until that returns
    /// or gives the pager up.
    ///
    /// # Errors
    /// [`MapError::Ended`] if some of the memory is gone, and [`MapError::Cancelled`].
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

    /// Checks that the memory is still mapped, without any message.
    ///
    /// # Errors
    /// [`MapError::Ended`] if some of the memory is gone.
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

/// Waits until the agent has let go of the addresses, because the next mapping needs the same ones.
fn await_release(pages: &Arc<Reservation>) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Arc::strong_count(pages) > 1 && Instant::now() < deadline {
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Sends a message to the pager of a part.
pub(crate) fn send(part: &Arc<Part>, message: ProgramMessage) -> Result<(), MapError> {
    agent::submit(AgentTask::Send(Arc::clone(part), message))
        .map_err(MapError::io("start a thread"))
}

impl Drop for MappedMemory {
    fn drop(&mut self) {
        // The child of a fork has neither the pages nor the agent, and another thread may have held
        // the lock of a part.
        if !self.pages.is_own() {
            return;
        }
        self.parts.retain(|part| {
            part.lock().is_dropped = true;
            // After an error the pager must keep the mapping, because its pages are still there.
            part.pages.remove().is_ok() && agent::submit(AgentTask::Unmap(Arc::clone(part))).is_ok()
        });
        for part in &self.parts {
            // The pager may end together with this program, as in a container. Without a
            // cancellation, there is no error.
            let _ = part.wait_while(&Cancellation::default(), |state| !state.is_released);
        }
        if self.options.start.is_some() {
            self.parts.clear();
            await_release(&self.pages);
        }
    }
}
