//! The addresses of shared objects, in a table that any thread can search without a lock.
//!
//! Each call for a mutex of the program searches it, and sem_post(3) may run in a signal handler.
//! There are two copies. The writer fills the one that is not in use, and then raises the version.
//! A reader repeats its search if the version has changed.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize, fence};
use std::time::Duration;

/// Most mappings of objects in a process.
pub(crate) const VIEWS_MAX: usize = 4096;

/// 0 until the first mapping.
static VERSION: AtomicUsize = AtomicUsize::new(0);
/// Threads in [`while_mapped`]. Its fence and that of [`await_visitors`] let one of the two see the
/// other.
static VISITORS: AtomicUsize = AtomicUsize::new(0);
static TABLES: [Table; 2] = [const {
    Table {
        len: AtomicUsize::new(0),
        rows: [const { [const { AtomicU64::new(0) }; 5] }; VIEWS_MAX],
    }
}; 2];

thread_local! {
    /// The part of [`VISITORS`] that is this thread. A signal handler that unmaps must not wait for
    /// it.
    static OWN_VISITS: Cell<usize> = const { Cell::new(0) };
}

/// The fields of each [`View`], in the order of addresses.
struct Table {
    len: AtomicUsize,
    rows: [[AtomicU64; 5]; VIEWS_MAX],
}

/// One mapping of an object.
#[derive(Clone, Debug)]
pub(crate) struct View {
    pub(crate) pages: Range<usize>,
    pub(crate) object: u64,
    /// Offset of the first page in the object.
    pub(crate) offset: u64,
    /// Number of this process as the owner of locks in the object. Its servers know whether a
    /// mapping with this tag exists.
    pub(crate) tag: u64,
}

/// The view that contains the byte at `pointer`.
#[inline]
pub(crate) fn at<T>(pointer: *const T) -> Option<View> {
    overlapping(&(pointer.addr()..pointer.addr().saturating_add(1)))
}

/// The first view that contains one of these addresses.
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

/// Replaces all views, which come in the order of addresses. The caller has the lock of the state.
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

/// Does short work, during which a view that it finds stays mapped.
pub(crate) fn while_mapped<R>(work: impl FnOnce() -> R) -> R {
    OWN_VISITS.set(OWN_VISITS.get() + 1);
    VISITORS.fetch_add(1, SeqCst);
    fence(SeqCst);
    let result = work();
    VISITORS.fetch_sub(1, SeqCst);
    OWN_VISITS.set(OWN_VISITS.get() - 1);
    result
}

/// Waits until [`while_mapped`] no longer uses a view from before the last [`publish`]. An outage
/// delays that.
pub(crate) fn await_visitors() {
    fence(SeqCst);
    while VISITORS.load(Acquire) > OWN_VISITS.get() {
        std::thread::sleep(Duration::from_micros(10));
    }
}

/// The child of a fork has no other threads.
pub(crate) fn forget_visitors() {
    VISITORS.store(OWN_VISITS.get(), Relaxed);
}
