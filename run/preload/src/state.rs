//! All mappings of this process, behind the one lock of this library.
//!
//! The lock is held during calls to the keeper and the pager, so an outage delays all threads that
//! need it. Those would wait for the same memory anyway. Calls for other memory do not take it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Mutex, MutexGuard, PoisonError};

use mcomp_keeper::KeeperError;
use rustix::io::Errno;

use crate::failure::say;
use crate::heap::Heap;
use crate::link::Link;
use crate::shared::Shared;
use crate::threads;

static STATE: Mutex<State> = Mutex::new(State {
    link: None,
    shared: Shared::new(),
    heap: None,
    has_failed: false,
    last_errno: None,
});
/// The process that has the threads of the state. The atomics are relaxed, because the lock guards
/// all else.
static PROCESS: AtomicU32 = AtomicU32::new(0);
static USES_HEAP: AtomicBool = AtomicBool::new(false);

pub(crate) struct State {
    /// Opened for the first mapping.
    pub(crate) link: Option<Link>,
    pub(crate) shared: Shared,
    /// Mapped for the first large block.
    pub(crate) heap: Option<Heap>,
    /// Whether the heap could not be mapped.
    has_failed: bool,
    /// Cause of the last failure to take a block.
    last_errno: Option<i32>,
}

/// Makes the state that of this process, at its start and after fork(2).
pub(crate) fn note_process() {
    PROCESS.store(std::process::id(), Relaxed);
}

/// `false` in a child that has skipped the handlers of a fork: that of vfork(2), clone(2) or
/// `_Fork`.
pub(crate) fn is_own() -> bool {
    PROCESS.load(Relaxed) == std::process::id()
}

pub(crate) fn lock() -> Result<MutexGuard<'static, State>, KeeperError> {
    if !is_own() {
        return Err(KeeperError::new(
            Errno::NOSYS,
            "the child of vfork or clone cannot map cluster memory: use fork, or exec first",
        ));
    }
    Ok(STATE.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Whether the run has a heap, and the library has started.
#[inline]
pub(crate) fn uses_heap() -> bool {
    USES_HEAP.load(Relaxed)
}

pub(crate) fn begin_to_use_heap() {
    USES_HEAP.store(true, Relaxed);
}

/// Gets `len` bytes of the heap through `take`. `None` means that the block stays local.
pub(crate) fn take_from_heap(
    len: usize,
    take: impl FnOnce(&mut Heap, &Link) -> Result<Option<usize>, KeeperError>,
) -> Option<Result<usize, KeeperError>> {
    // A thread of the library may call an allocator of the program while another thread waits for
    // it.
    if threads::is_own() {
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
    let taken = take(heap, link)
        .map_err(|error| error.during("use the heap"))
        .and_then(|start| start.ok_or_else(full));
    // Programs repeat a call that has failed, so each sentence comes once in a row.
    Some(taken.map_err(|KeeperError { errno, message }| {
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

    /// The heap, if this process maps it.
    pub(crate) fn mapped_heap(&mut self) -> Option<(&mut Heap, &Link)> {
        self.heap
            .as_mut()
            .filter(|heap| heap.is_mapped())
            .zip(self.link.as_ref())
    }

    /// Maps the heap, unless that was tried before.
    pub(crate) fn map_heap(&mut self) {
        if self.heap.is_some() || self.has_failed {
            return;
        }
        match open(&mut self.link).and_then(Heap::map) {
            Ok(heap) => self.heap = Some(heap),
            Err(reason) => {
                self.has_failed = true;
                say(format_args!(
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
