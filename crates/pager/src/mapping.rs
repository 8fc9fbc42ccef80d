//! A mapping of the cluster's memory in this program.

use std::io;
use std::sync::atomic::{Ordering, fence};

use mcomp_net::Cancellation;
use mcomp_shm::BLOCK_BYTES;
use mcomp_wire::mapping::Grade;

use crate::backing::Source;
use crate::error::MapError;
use crate::part::Part;
use crate::reservation::Reservation;

/// Pages of servers or of caches, at consecutive addresses of this program.
///
/// Others change the bytes at any time. So there are no references to them, but raw pointers, atomics and copies. After the
/// memory was revoked, an access is a SIGBUS. The child of a fork does not have the memory: an access is a SIGSEGV.
#[derive(Debug)]
pub struct MappedMemory {
    /// Threads of the parts may replace pages, so they are dropped before the pages.
    pub(crate) parts: Vec<Part>,
    pages: Reservation,
    /// First mapped byte, counted from the first page.
    skip: usize,
    len: usize,
    grade: Grade,
    pub(crate) cancellation: Cancellation,
}

// SAFETY: the memory belongs to the process, not to a thread. It is only accessed by atomics and by copies that may race.
unsafe impl Send for MappedMemory {}
// SAFETY: as for Send.
unsafe impl Sync for MappedMemory {}

impl MappedMemory {
    /// Maps the bytes of `sources` one after the other. Between two sources, one must end and the other begin at the border of
    /// a block.
    ///
    /// # Errors
    /// [`MapError`]; nothing is mapped then.
    ///
    /// # Panics
    /// If there are no bytes.
    pub fn new(sources: &[Source]) -> Result<MappedMemory, MapError> {
        MappedMemory::place(sources, Reservation::new)
    }

    /// Maps the memory again in the child of a fork, at the same address. So pointers from before the fork are valid.
    ///
    /// # Errors
    /// As for [`MappedMemory::new`].
    ///
    /// # Panics
    /// In the process that has made the mapping, and if the sources need other pages.
    pub fn renew_after_fork(&self, sources: &[Source]) -> Result<MappedMemory, MapError> {
        assert!(!self.pages.is_own(), "a child of a fork");
        MappedMemory::place(sources, |_| self.pages.renew())
    }

    /// Maps into the pages that `reserve` returns for a number of bytes.
    fn place(
        sources: &[Source],
        reserve: impl FnOnce(usize) -> io::Result<Reservation>,
    ) -> Result<MappedMemory, MapError> {
        let block = BLOCK_BYTES as u64;
        let len = sources.iter().map(|Source { claim, .. }| claim.bytes.end - claim.bytes.start).sum::<u64>() as usize;
        assert!(len > 0, "a mapping of no bytes");
        let skip = (sources[0].claim.bytes.start % block) as usize;
        let pages_len = (skip + len).next_multiple_of(BLOCK_BYTES);
        let pages = reserve(pages_len).map_err(MapError::io("reserve addresses"))?;
        assert_eq!(pages.len, pages_len, "bytes of the reserved pages");
        let mut at = pages.start.as_ptr().expose_provenance();
        let cancellation = Cancellation::default();
        // From here on, a drop unmaps everything.
        let mut mapping = MappedMemory { parts: Vec::new(), pages, skip, len, grade: Grade::Full, cancellation };
        for source @ Source { claim, .. } in sources {
            // SAFETY: the space was reserved above, and each part has pages of its own.
            let (part, grade) = unsafe { Part::attach(source, at)? };
            mapping.parts.push(part);
            if grade != Grade::Full {
                mapping.grade = grade;
            }
            at += (claim.bytes.end.next_multiple_of(block) - claim.bytes.start / block * block) as usize;
        }
        Ok(mapping)
    }

    /// Lets the program cancel the waits of [`MappedMemory::sync`] and [`MappedMemory::pin`].
    #[must_use]
    pub fn with_cancellation(mut self, cancellation: Cancellation) -> MappedMemory {
        self.cancellation = cancellation;
        self
    }

    /// Notes the address of the first byte in the cluster, for [`mapped_address`](crate::mapped_address).
    #[must_use]
    pub fn with_address(self, addr: u64) -> MappedMemory {
        self.pages.set_address(addr - self.skip as u64);
        self
    }

    /// First byte. The memory is valid for [`MappedMemory::len`] bytes while the mapping exists, and others change it at any time.
    #[inline]
    pub fn as_ptr(&self) -> *mut u8 {
        // SAFETY: the first byte is inside the first page.
        unsafe { self.pages.start.as_ptr().add(self.skip) }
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

    /// Grade of access that the system allows.
    pub fn grade(&self) -> Grade {
        self.grade
    }

    /// Waits until all earlier stores of this thread are in the memory of the servers. On their own machine, that takes no
    /// time.
    ///
    /// # Errors
    /// [`MapError::Ended`] if some of the memory is gone.
    pub fn sync(&self) -> Result<(), MapError> {
        fence(Ordering::SeqCst);
        self.check()?;
        let numbers: Vec<u64> = self.parts.iter().map(Part::begin_sync).collect();
        self.parts.iter().zip(numbers).try_for_each(|(part, number)| part.await_sync(number, &self.cancellation))
    }

    /// Checks that the memory is still mapped, without any message.
    ///
    /// # Errors
    /// [`MapError::Ended`] if some of the memory is gone.
    pub fn check(&self) -> Result<(), MapError> {
        if !self.pages.is_own() {
            return Err(MapError::Ended("it belongs to the process that was forked".to_owned()));
        }
        self.parts.iter().try_for_each(Part::check)
    }
}

impl Drop for MappedMemory {
    fn drop(&mut self) {
        if !self.pages.is_own() {
            self.parts.drain(..).for_each(Part::forget);
            return;
        }
        // The pager may end together with this program, as in a container. A mapping that has ended has said so.
        self.cancellation = Cancellation::default();
        let _ = self.sync();
    }
}
