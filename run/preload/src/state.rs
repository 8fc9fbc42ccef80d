//! This process's cluster mappings, protected by the library's single global lock.
//!
//! We hold the lock during calls to the keeper and the pager, so a server outage blocks every
//! thread that needs it. That is acceptable, because those threads would have to wait for the same
//! memory anyway. Apart from `fork`, calls that don't involve cluster memory never take the lock.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mcomp_keeper::KeeperError;
use rustix::io::Errno;

use crate::failure::warn;
use crate::heap::Heap;
use crate::link::Link;
use crate::shared::Shared;
use crate::threads;

static STATE: Mutex<State> = Mutex::new(State {
    link: None,
    shared: Shared::new(),
    heap: None,
    has_heap_failed: false,
    last_errno: None,
});
/// The PID of the process that owns `STATE` and runs its background threads. This and `USES_HEAP`
/// use relaxed ordering, because the mutex protects all other data.
static PROCESS: AtomicU32 = AtomicU32::new(0);
static USES_HEAP: AtomicBool = AtomicBool::new(false);

pub(crate) struct State {
    /// The connection to the keeper, opened when the first mapping is created.
    pub(crate) link: Option<Link>,
    pub(crate) shared: Shared,
    /// The cluster heap, usually mapped on the first large allocation.
    pub(crate) heap: Option<Heap>,
    /// Whether mapping the heap has failed, in which case we don't try again.
    has_heap_failed: bool,
    /// The errno of the most recent failed heap allocation, so that we don't print the same error
    /// over and over.
    last_errno: Option<i32>,
}

/// Records the current process as the owner of the global state. Called at startup and in the child
/// after fork(2).
pub(crate) fn note_process() {
    PROCESS.store(std::process::id(), Relaxed);
}

/// Whether the global state belongs to the current process. This is `false` in a child that skipped
/// our fork handlers, as after vfork(2), clone(2) or `_Fork`.
pub(crate) fn is_for_this_process() -> bool {
    PROCESS.load(Relaxed) == std::process::id()
}

pub(crate) fn lock() -> Result<MutexGuard<'static, State>, KeeperError> {
    if !is_for_this_process() {
        return Err(KeeperError::new(
            Errno::NOSYS,
            "the child of vfork or clone cannot map cluster memory: use fork, or exec first",
        ));
    }
    Ok(STATE.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Whether large allocations should go to the cluster heap: `--heap` was given, and the library is
/// initialized.
#[inline]
pub(crate) fn uses_heap() -> bool {
    USES_HEAP.load(Relaxed)
}

pub(crate) fn enable_heap() {
    USES_HEAP.store(true, Relaxed);
}

/// Allocates `len` bytes from the cluster heap by calling `allocate`, mapping the heap first if
/// necessary. Returns `None` if the caller should use local memory instead.
pub(crate) fn allocate_from_heap(
    len: usize,
    allocate: impl FnOnce(&mut Heap, &Link) -> Result<Option<usize>, KeeperError>,
) -> Option<Result<usize, KeeperError>> {
    // Our own threads can end up here through the program's allocator. They must use local memory,
    // because the holder of the state lock might be waiting for them.
    if threads::is_library_thread() {
        return None;
    }
    let mut state = lock().ok()?;
    state.map_heap();
    let (heap, link) = state.mapped_heap()?;
    let size = heap.pages.len();
    let full = || {
        let message = format!(
            "the heap of {} KiB has no room for {} KiB more: raise --heap",
            size >> 10,
            len >> 10
        );
        KeeperError::new(Errno::NOMEM, message)
    };
    let result = allocate(heap, link)
        .map_err(|error| error.during("use the heap"))
        .and_then(|start| start.ok_or_else(full));
    // Programs tend to retry failed allocations, so we print the message only if the error differs
    // from the previous one.
    Some(result.map_err(|KeeperError { errno, message }| {
        let is_new = state.last_errno.replace(errno) != Some(errno);
        KeeperError {
            errno: libc::ENOMEM,
            message: if is_new { message } else { None },
        }
    }))
}

impl State {
    pub(crate) fn shared(&mut self) -> Result<(&mut Shared, &Link), KeeperError> {
        Ok((&mut self.shared, open(&mut self.link)?))
    }

    /// Returns the cluster heap and the keeper connection, if the heap is mapped in this process.
    pub(crate) fn mapped_heap(&mut self) -> Option<(&mut Heap, &Link)> {
        self.heap
            .as_mut()
            .filter(|heap| heap.is_mapped())
            .zip(self.link.as_ref())
    }

    /// Maps the cluster heap on the first call. If that fails, we print a warning, and the process
    /// uses local memory from then on.
    pub(crate) fn map_heap(&mut self) {
        if self.heap.is_some() || self.has_heap_failed {
            return;
        }
        match open(&mut self.link).and_then(Heap::map) {
            Ok(heap) => self.heap = Some(heap),
            Err(reason) => {
                self.has_heap_failed = true;
                warn(format_args!(
                    "this process gets no heap, and uses the memory of its machine: {reason}"
                ));
            }
        }
    }
}

fn open(link: &mut Option<Link>) -> Result<&Link, KeeperError> {
    match link {
        Some(link) => Ok(link),
        None => Ok(link.insert(Link::open(None)?)),
    }
}
