//! Reserves the address range of a mapping, and keeps it reserved across a fork.
//!
//! A forked child doesn't inherit the mapped pages, which leaves holes in its address space. Its
//! heap or a thread stack would soon be placed there, and stale pointers into the mapping would
//! then corrupt that memory. To prevent this, a pthread_atfork(3) handler fills each hole with
//! inaccessible pages. The handler finds the holes in a lock-free list, because a lock could be
//! held by a thread that doesn't exist in the child.
//!
//! We use the same list to tell whether a pointer lies within mapped cluster memory.

use std::io;
use std::num::NonZeroUsize;
use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize};

use mcomp_process::process_identity;
use rustix::mm::{self, MapFlags, ProtFlags};

/// Head of the lock-free list of reserved address ranges. Entries are reused but never freed.
static ENTRIES: AtomicPtr<ReservedRange> = AtomicPtr::new(ptr::null_mut());
/// The lowest and highest address that we have ever reserved. Most pointers lie outside these
/// bounds, which saves us from searching the list.
static LOWEST: AtomicUsize = AtomicUsize::new(usize::MAX);
static HIGHEST: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Default)]
struct ReservedRange {
    /// Length of the range in bytes, or 0 if the entry is unused. A thread claims an entry by
    /// setting this field.
    len: AtomicUsize,
    /// Start address of the range. It is set after `len` and cleared before it, so a nonzero value
    /// implies a valid length.
    start: AtomicUsize,
    /// The cluster address that corresponds to the first page.
    addr: AtomicU64,
    /// Whether the mapped allocation consists of several extents, so that its cluster addresses
    /// aren't contiguous.
    is_split: AtomicBool,
    /// Whether the range is mapped read-only.
    is_read_only: AtomicBool,
    /// Whether the range is filled with placeholder pages after a fork, and is available for
    /// recreating the mapping in this process.
    is_inherited: AtomicBool,
    next: AtomicPtr<ReservedRange>,
}

/// An address range that is reserved with inaccessible pages, so that the owner can map memory over
/// it. What happens to the range on drop depends on its [`Origin`].
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) start: NonNull<u8>,
    pub(crate) len: usize,
    entry: &'static ReservedRange,
    /// Identifies the process that made the reservation, so that we can detect a fork.
    process: u32,
    origin: Origin,
    /// How many of the bytes have outlived their cluster as private memory.
    private_bytes: AtomicUsize,
}

/// Where a reservation's addresses came from. This determines what happens to them when it is
/// dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// We took the addresses from free address space, and unmap them on drop.
    Free,
    /// The addresses were inherited through a fork. They stay reserved on drop, because the mapping
    /// object from before the fork still points to them.
    Renewed,
    /// The caller reserved the addresses and still owns them, so we don't unmap them on drop.
    Lent,
}

// SAFETY: the pages belong to the process rather than to a thread, and this type never dereferences
// its pointer.
unsafe impl Send for Reservation {}
// SAFETY: sharing is safe for the same reason as sending: this type never dereferences its pointer.
unsafe impl Sync for Reservation {}

impl Reservation {
    /// Reserves `len` bytes at `start`, or at any free address if `start` is `None`.
    pub(crate) fn new(start: Option<NonZeroUsize>, len: usize) -> io::Result<Reservation> {
        reserve(start.map_or(0, NonZeroUsize::get), len)
            .map(|start| Reservation::listed(start, len, Origin::Free))
    }

    /// Wraps an address range that the caller has already reserved.
    ///
    /// # Safety
    /// The caller must have reserved the pages, and must not use them for anything else while the
    /// result exists.
    pub(crate) unsafe fn lent(start: NonNull<u8>, len: usize) -> Reservation {
        Reservation::listed(start, len, Origin::Lent)
    }

    /// Reserves the same addresses again in a forked child, by taking over the fork handler's
    /// placeholder pages if there are any.
    pub(crate) fn renew(&self) -> io::Result<Reservation> {
        let Reservation { start, len, .. } = *self;
        let is_same = |entry: &ReservedRange| {
            (entry.start.load(SeqCst), entry.len.load(SeqCst)) == (start.addr().get(), len)
        };
        match entries().find(|entry| is_same(entry) && entry.is_inherited.swap(false, SeqCst)) {
            Some(entry) => Ok(Reservation {
                start,
                len,
                entry,
                process: process_identity(),
                origin: Origin::Renewed,
                private_bytes: AtomicUsize::new(0),
            }),
            None => reserve(start.addr().get(), len)
                .map(|start| Reservation::listed(start, len, Origin::Renewed)),
        }
    }

    /// Whether the reservation was made by this process, rather than inherited through a fork.
    pub(crate) fn is_own(&self) -> bool {
        self.process == process_identity()
    }

    /// Whether the addresses were inherited through a fork, and reserved again by
    /// [`Reservation::renew`].
    pub(crate) fn is_renewed(&self) -> bool {
        self.origin == Origin::Renewed
    }

    /// Records the cluster address of the first page, and whether the allocation consists of
    /// several extents.
    pub(crate) fn set_address(&self, addr: u64, is_split: bool) {
        self.entry.addr.store(addr, SeqCst);
        self.entry.is_split.store(is_split, SeqCst);
    }

    /// Records whether the range is mapped read-only. This doesn't change the actual page
    /// protection.
    pub(crate) fn set_read_only(&self, is_read_only: bool) {
        self.entry.is_read_only.store(is_read_only, SeqCst);
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.entry.is_read_only.load(SeqCst)
    }

    /// Records that `bytes` more of the range have become private memory.
    pub(crate) fn add_private(&self, bytes: usize) {
        self.private_bytes.fetch_add(bytes, SeqCst);
    }

    /// Whether the whole range has become private memory.
    pub(crate) fn is_private(&self) -> bool {
        self.private_bytes.load(SeqCst) == self.len
    }

    fn listed(start: NonNull<u8>, len: usize, origin: Origin) -> Reservation {
        let unused =
            entries().find(|entry| entry.len.compare_exchange(0, len, SeqCst, SeqCst).is_ok());
        let entry = unused.unwrap_or_else(|| add_entry(len));
        entry.start.store(start.addr().get(), SeqCst);
        LOWEST.fetch_min(start.addr().get(), SeqCst);
        HIGHEST.fetch_max(start.addr().get() + len, SeqCst);
        Reservation {
            start,
            len,
            entry,
            process: process_identity(),
            origin,
            private_bytes: AtomicUsize::new(0),
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.is_own() && self.is_renewed() {
            let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
            // SAFETY: this process has reserved the pages. Replacing them restores the state after
            // the fork, in which an access through the inherited mapping object raises SIGSEGV.
            let replaced = unsafe {
                mm::mmap_anonymous(
                    self.start.as_ptr().cast(),
                    self.len,
                    ProtFlags::empty(),
                    flags,
                )
            };
            debug_assert!(replaced.is_ok(), "mmap over our own pages");
            self.entry.is_inherited.store(true, SeqCst);
        } else if self.is_own() {
            self.entry.start.store(0, SeqCst);
            self.entry.len.store(0, SeqCst);
            if self.origin == Origin::Lent {
                return;
            }
            // SAFETY: this process has reserved the pages. Every reference into them borrows from
            // the mapping that owned this reservation, so none can remain.
            let unmapped = unsafe { mm::munmap(self.start.as_ptr().cast(), self.len) };
            debug_assert!(unmapped.is_ok(), "munmap of our own pages");
        }
    }
}

/// If `pointer` lies within one of this process's mappings, returns the corresponding cluster
/// address.
///
/// For an allocation that is split into several extents, the result is the allocation's first
/// address plus the byte's offset in the allocation, which need not be where the byte is stored.
#[inline]
pub fn mapped_address(pointer: *const u8) -> Option<u64> {
    let at = pointer.addr();
    if at >= HIGHEST.load(SeqCst) || at < LOWEST.load(SeqCst) {
        return None;
    }
    search(at)
}

#[inline(never)]
fn search(at: usize) -> Option<u64> {
    entries().find_map(|entry| entry.address_of(at))
}

/// Whether `pointer` lies within a read-only mapping of cluster memory in this process.
pub fn is_mapped_read_only(pointer: *const u8) -> bool {
    entries()
        .any(|entry| entry.address_of(pointer.addr()).is_some() && entry.is_read_only.load(SeqCst))
}

/// Whether `pointer` lies within a mapping of an allocation that is split into several extents.
pub fn is_mapped_split(pointer: *const u8) -> bool {
    entries().any(|entry| entry.address_of(pointer.addr()).is_some() && entry.is_split.load(SeqCst))
}

impl ReservedRange {
    fn address_of(&self, at: usize) -> Option<u64> {
        let start = self.start.load(SeqCst);
        let offset = at
            .checked_sub(start)
            .filter(|offset| *offset < self.len.load(SeqCst))?;
        // Another thread could have reused the entry between our loads of `start` and `len`, so
        // check that `start` is unchanged.
        let is_stable = start != 0 && start == self.start.load(SeqCst);
        is_stable.then(|| self.addr.load(SeqCst) + offset as u64)
    }
}

/// Maps inaccessible pages at `start`, or at any free address if `start` is 0.
fn reserve(start: usize, len: usize) -> io::Result<NonNull<u8>> {
    let fixed = if start == 0 {
        MapFlags::empty()
    } else {
        MapFlags::FIXED_NOREPLACE
    };
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | fixed;
    // SAFETY: either the kernel chooses the address, or `MAP_FIXED_NOREPLACE` makes it reject one
    // that is in use. The new pages therefore can't replace existing memory.
    let pages = unsafe {
        mm::mmap_anonymous(
            ptr::without_provenance_mut(start),
            len,
            ProtFlags::empty(),
            flags,
        )?
    };
    Ok(NonNull::new(pages.cast()).expect("mmap returns no null pointer"))
}

fn entries() -> impl Iterator<Item = &'static ReservedRange> {
    // SAFETY: each list pointer is either null or points to an entry, and entries are never freed.
    let follow = |link: &AtomicPtr<ReservedRange>| unsafe { link.load(SeqCst).as_ref() };
    std::iter::successors(follow(&ENTRIES), move |entry| follow(&entry.next))
}

fn add_entry(len: usize) -> &'static ReservedRange {
    let entry: &ReservedRange = Box::leak(Box::new(ReservedRange {
        len: len.into(),
        ..ReservedRange::default()
    }));
    let earlier = ENTRIES.update(SeqCst, SeqCst, |first| {
        entry.next.store(first, SeqCst);
        ptr::from_ref(entry).cast_mut()
    });
    if earlier.is_null() {
        // SAFETY: the handler only makes system calls and accesses atomics, which is allowed in a
        // forked child. If registering it fails for lack of memory, children simply don't reserve
        // the mapped ranges.
        unsafe { libc::pthread_atfork(None, None, Some(fill_holes)) };
    }
    entry
}

extern "C" fn fill_holes() {
    for entry in entries() {
        let start = entry.start.load(SeqCst);
        let len = entry.len.load(SeqCst);
        if start != 0 && reserve(start, len).is_ok() {
            entry.is_inherited.store(true, SeqCst);
        }
    }
}
