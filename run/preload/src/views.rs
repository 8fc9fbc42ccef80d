//! A lock-free table of this process's mappings of shared objects, called *views*.
//!
//! Every mutex operation in the program searches this table, and so does sem_post(3), which can run
//! in a signal handler. So readers must never block. We use a seqlock with two copies of the table:
//! the writer fills the inactive copy and then increments the version, and a reader retries if the
//! version changed during its search.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize, fence};
use std::time::Duration;

/// Maximum number of shared object mappings in one process.
pub(crate) const VIEWS_MAX: usize = 4096;

/// Incremented after each update; the current table is `TABLES[VERSION % 2]`. Zero means that no
/// object was ever mapped.
static VERSION: AtomicUsize = AtomicUsize::new(0);
/// The number of threads inside [`while_mapped`]. That function and [`wait_for_readers`] each have
/// a `SeqCst` fence, so either the reader sees that a mapping was removed, or the unmapping thread
/// sees the reader and waits.
static READERS: AtomicUsize = AtomicUsize::new(0);
static TABLES: [Table; 2] = [const {
    Table {
        len: AtomicUsize::new(0),
        rows: [const { [const { AtomicU64::new(0) }; 5] }; VIEWS_MAX],
    }
}; 2];

thread_local! {
    /// This thread's own share of [`READERS`]. If a signal handler unmaps an object, it must not
    /// wait for the code that it interrupted.
    static THREAD_READERS: Cell<usize> = const { Cell::new(0) };
}

/// One copy of the table. Each row holds the fields of a [`View`], and the rows are sorted by
/// address.
struct Table {
    len: AtomicUsize,
    rows: [[AtomicU64; 5]; VIEWS_MAX],
}

/// One of this process's mappings of a shared object.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) pages: Range<usize>,
    pub(crate) object: u64,
    /// The byte offset in the object at which the mapping starts.
    pub(crate) offset: u64,
    /// A random ID that identifies this process as the owner of locks in the object. Other
    /// processes can ask the servers whether a mapping with this tag still exists.
    pub(crate) tag: u64,
}

/// Returns the shared object mapping that contains `pointer`, if any.
#[inline]
pub(crate) fn at<T>(pointer: *const T) -> Option<View> {
    overlapping(&(pointer.addr()..pointer.addr().saturating_add(1)))
}

/// Returns the lowest shared object mapping that overlaps the address range, if any.
#[inline]
pub(crate) fn overlapping(addresses: &Range<usize>) -> Option<View> {
    if VERSION.load(Relaxed) == 0 {
        None
    } else {
        search(addresses)
    }
}

fn search(addresses: &Range<usize>) -> Option<View> {
    loop {
        let version = VERSION.load(Acquire);
        let table = &TABLES[version % 2];
        let rows = &table.rows[..table.len.load(Acquire)];
        let row = rows
            .get(rows.partition_point(|[_, end, ..]| end.load(Acquire) <= addresses.start as u64));
        let found = row
            .filter(|[start, ..]| start.load(Acquire) < addresses.end as u64)
            .map(|row| {
                let [start, end, object, offset, tag] =
                    row.each_ref().map(|field| field.load(Acquire));
                View {
                    pages: start as usize..end as usize,
                    object,
                    offset,
                    tag,
                }
            });
        if VERSION.load(Acquire) == version {
            return found;
        }
    }
}

/// Replaces the table's contents with `views`, which must be sorted by address. The caller must
/// hold the global state lock, so there is only one writer.
pub(crate) fn publish<'a>(views: impl ExactSizeIterator<Item = &'a View>) {
    let version = VERSION.load(Relaxed) + 1;
    let table = &TABLES[version % 2];
    table.len.store(views.len(), Release);
    for (row, view) in table.rows.iter().zip(views) {
        let values = [
            view.pages.start as u64,
            view.pages.end as u64,
            view.object,
            view.offset,
            view.tag,
        ];
        for (field, value) in row.iter().zip(values) {
            field.store(value, Release);
        }
    }
    VERSION.store(version, Release);
}

/// Runs `work`, and guarantees that any mapping that it looks up stays mapped until it returns.
/// Keep the work short, because it holds up `munmap` in other threads.
pub(crate) fn while_mapped<R>(work: impl FnOnce() -> R) -> R {
    THREAD_READERS.set(THREAD_READERS.get() + 1);
    READERS.fetch_add(1, SeqCst);
    fence(SeqCst);
    let result = work();
    READERS.fetch_sub(1, SeqCst);
    THREAD_READERS.set(THREAD_READERS.get() - 1);
    result
}

/// Waits until no other thread is inside [`while_mapped`], so that none can still be using a
/// mapping that [`publish`] has removed. This can take long if such a thread is stuck in a page
/// fault during a server outage.
pub(crate) fn wait_for_readers() {
    fence(SeqCst);
    while READERS.load(Acquire) > THREAD_READERS.get() {
        std::thread::sleep(Duration::from_micros(10));
    }
}

/// Stops counting other threads as being inside [`while_mapped`]. Call this in a forked child,
/// where those threads don't exist.
pub(crate) fn forget_other_readers() {
    READERS.store(THREAD_READERS.get(), Relaxed);
}
