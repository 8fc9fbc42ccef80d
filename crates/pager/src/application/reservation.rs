//! Addresses of a mapping, which stay reserved in the child of a fork.
//!
//! The child does not get the mapped pages. Its heap or the stack of a thread would soon take their
//! place, and old pointers would lead there. So a handler of pthread_atfork(3) fills each hole with
//! inaccessible pages. It finds the holes in a list without locks, because the thread that holds a
//! lock does not exist in the child.
//!
//! The same list tells whether a buffer of the program lies in a mapping.

use std::io;
use std::num::NonZeroUsize;
use std::ptr::{self, NonNull};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize};

use mcomp_process::process_number;
use rustix::mm::{self, MapFlags, ProtFlags};

/// First entry of the list. Entries are reused, and never freed.
static ENTRIES: AtomicPtr<ReservedRange> = AtomicPtr::new(ptr::null_mut());
/// Bounds of all ranges so far. They spare most buffers the search in the list.
static LOWEST: AtomicUsize = AtomicUsize::new(usize::MAX);
static HIGHEST: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug, Default)]
struct ReservedRange {
    /// 0 for an unused entry.
    len: AtomicUsize,
    /// Stored after `len`, and cleared before it.
    start: AtomicUsize,
    /// Address of the first page in the cluster.
    addr: AtomicU64,
    /// Whether the pages are those of a split allocation.
    is_split: AtomicBool,
    /// Whether each store to the mapped pages is a SIGSEGV.
    is_read_only: AtomicBool,
    /// Whether the handler has filled the range, and no mapping of this process has taken it yet.
    is_inherited: AtomicBool,
    next: AtomicPtr<ReservedRange>,
}

/// Inaccessible pages, over which the owner maps memory. Dropping it unmaps that memory.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) start: NonNull<u8>,
    pub(crate) len: usize,
    entry: &'static ReservedRange,
    /// The process that has the pages.
    process: u32,
    origin: Origin,
}

/// Source of reserved addresses, which decides what the drop does with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// They were free, and become free again.
    Free,
    /// A mapping from before a fork points to them too, so they stay reserved.
    Renewed,
    /// They belong to the caller.
    Lent,
}

// SAFETY: the pages belong to the process, not to a thread, and the type itself never accesses
// them.
unsafe impl Send for Reservation {}
// SAFETY: as for Send.
unsafe impl Sync for Reservation {}

impl Reservation {
    /// Reserves `len` bytes at `start`, or at any free address.
    pub(crate) fn new(start: Option<NonZeroUsize>, len: usize) -> io::Result<Reservation> {
        reserve(start.map_or(0, NonZeroUsize::get), len)
            .map(|start| Reservation::listed(start, len, Origin::Free))
    }

    /// # Safety
    /// The caller has reserved the pages, and uses them for nothing else while the result exists.
    pub(crate) unsafe fn lent(start: NonNull<u8>, len: usize) -> Reservation {
        Reservation::listed(start, len, Origin::Lent)
    }

    /// Reserves the same addresses in the child of a fork.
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
                process: process_number(),
                origin: Origin::Renewed,
            }),
            None => reserve(start.addr().get(), len)
                .map(|start| Reservation::listed(start, len, Origin::Renewed)),
        }
    }

    /// Whether this process has the pages. Otherwise it is the child of a fork.
    pub(crate) fn is_own(&self) -> bool {
        self.process == process_number()
    }

    /// Notes the address of the first page in the cluster.
    pub(crate) fn set_address(&self, addr: u64, is_split: bool) {
        self.entry.addr.store(addr, SeqCst);
        self.entry.is_split.store(is_split, SeqCst);
    }

    /// Notes the protection of the mapped pages.
    pub(crate) fn set_read_only(&self, is_read_only: bool) {
        self.entry.is_read_only.store(is_read_only, SeqCst);
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.entry.is_read_only.load(SeqCst)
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
            process: process_number(),
            origin,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.is_own() && self.origin == Origin::Renewed {
            let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | MapFlags::FIXED;
            // SAFETY: this process has reserved the pages. An access through the older mapping is a
            // SIGSEGV again.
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
            // SAFETY: this process has reserved the pages, and every reference into them borrows
            // from their owner.
            let unmapped = unsafe { mm::munmap(self.start.as_ptr().cast(), self.len) };
            debug_assert!(unmapped.is_ok(), "munmap of our own pages");
        }
    }
}

/// Address in its cluster of the byte at `pointer`, if that lies in a mapping of this process.
///
/// For a split allocation, it is the first address plus the offset of the byte.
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

/// Whether the byte at `pointer` lies in a read-only mapping of this process.
pub fn is_mapped_read_only(pointer: *const u8) -> bool {
    entries()
        .any(|entry| entry.address_of(pointer.addr()).is_some() && entry.is_read_only.load(SeqCst))
}

/// Whether the byte at `pointer` lies in a mapping of a split allocation.
pub fn is_mapped_split(pointer: *const u8) -> bool {
    entries().any(|entry| entry.address_of(pointer.addr()).is_some() && entry.is_split.load(SeqCst))
}

impl ReservedRange {
    fn address_of(&self, at: usize) -> Option<u64> {
        let start = self.start.load(SeqCst);
        let offset = at
            .checked_sub(start)
            .filter(|offset| *offset < self.len.load(SeqCst))?;
        // Another thread may have reused the entry between the two loads.
        let is_stable = start != 0 && start == self.start.load(SeqCst);
        is_stable.then(|| self.addr.load(SeqCst) + offset as u64)
    }
}

/// Maps inaccessible pages at `start`, or at any free address if that is 0.
fn reserve(start: usize, len: usize) -> io::Result<NonNull<u8>> {
    let fixed = if start == 0 {
        MapFlags::empty()
    } else {
        MapFlags::FIXED_NOREPLACE
    };
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE | fixed;
    // SAFETY: the kernel chooses the address, or refuses one that is in use. So the pages overlap
    // nothing.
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
    // SAFETY: each link is null, or an entry that is never freed.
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
        // SAFETY: the handler makes only system calls and atomic accesses. Without memory for it,
        // holes stay open.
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
