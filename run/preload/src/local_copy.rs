//! Gives a forked child a copy of the cluster heap in local memory.
//!
//! Most children call exec after touching a few pages, and the heap may be larger than the machine,
//! so we copy on demand. The child maps anonymous memory at the heap's addresses, and sends a
//! userfaultfd for it to its parent. The parent stays inside fork(2), much as with vfork(2), and
//! serves the child's page faults from its own heap, which can't change meanwhile. That ends in one
//! of three ways:
//!
//! - The child calls exec or exits.
//! - The copy is complete. If the used part of the heap fits into half of the free memory, the
//!   parent copies all of it between page faults. The child then has ordinary private memory.
//! - The heap doesn't fit, and the child has either stopped asking for pages or asked for too many.
//!   The parent gives up, and the child loses its copy. The same happens if the parent is killed,
//!   or if the child is stopped before it has sent the userfaultfd.
//!
//! Missing pages would read as zeros once the userfaultfd is closed, and children often close all
//! their descriptors. So a thread in the child keeps it open in a descriptor table of its own,
//! until the copy is either complete or inaccessible.

use std::ffi::c_int;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use mcomp_keeper::{Channel, KeeperError};
use mcomp_pager::MissingPages;
use mcomp_process::thread;
use rangemap::RangeSet;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::mm::{Advice, MapFlags, madvise};

use crate::pages::{self, READ_WRITE, pointer};
use crate::threads;

/// How many bytes the parent copies to the child at a time: `FAULT_BYTES` to serve a page fault,
/// and `STEP_BYTES` in the background before it checks for page faults again.
const FAULT_BYTES: usize = 16 << 10;
const STEP_BYTES: usize = 256 << 10;
/// How long the parent waits for the forked child to start. If the heap is too large to copy in
/// full, this is also how long the parent waits for the child's next page fault before giving up.
const TIMEOUT: Timespec = Timespec {
    tv_sec: 5,
    tv_nsec: 0,
};

/// Whether this process, or one that it was forked from, has started copying the cluster heap into
/// local memory. Relaxed ordering suffices, because the flag is set while the child has only one
/// thread.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);
/// Unset while the heap is being copied. Then true if the copy is complete, and false if it was
/// abandoned. Our own children inherit this value along with the memory.
static IS_COMPLETE: OnceLock<bool> = OnceLock::new();

/// In the child, a copy of the heap that the parent is still filling.
pub(crate) struct PendingCopy {
    to_parent: Channel,
    missing: MissingPages,
    pages: Range<usize>,
}

/// Waits until the parent has stopped filling this process's local copy of the heap. Returns
/// whether the process has a complete copy.
pub(crate) fn await_complete() -> bool {
    HAS_BEGUN.load(Relaxed) && *IS_COMPLETE.wait()
}

/// Runs in the parent after a fork, and copies the heap's pages into the child at the other end of
/// `to_child`. `used` is the part of `heap` that the program has allocated.
pub(crate) fn fill(
    to_child: &Channel,
    heap: &Range<usize>,
    used: &RangeSet<usize>,
) -> io::Result<()> {
    // Wait for the child's first message with a timeout, because a debugger can stop the child
    // before it has run at all.
    let mut greeting = [PollFd::new(to_child, PollFlags::IN)];
    if retry_on_intr(|| poll(&mut greeting, Some(&TIMEOUT)))? == 0 {
        return Err(Errno::TIMEDOUT.into());
    }
    let ((), file) = to_child.receive()?;
    let missing = MissingPages::from(file.ok_or(Errno::MFILE)?);
    let mut room = mcomp_shm::free_memory().unwrap_or(0) as usize / 2;
    let fits = used.iter().map(Range::len).sum::<usize>() <= room;
    let timeout = if fits { Timespec::default() } else { TIMEOUT };
    let mut steps = used.iter().flat_map(|pages| {
        let starts = pages.clone().step_by(STEP_BYTES);
        starts.map(|start| start..pages.end.min(start + STEP_BYTES))
    });
    loop {
        let files = [to_child.as_fd(), missing.as_fd()];
        let mut events = files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
        retry_on_intr(|| poll(&mut events, Some(&timeout)))?;
        let [has_left, has_faults] = events.map(|event| !event.revents().is_empty());
        if has_left {
            return Ok(());
        }
        if has_faults {
            for address in missing.wanted()? {
                if !fits {
                    room = room.checked_sub(FAULT_BYTES).ok_or(Errno::NOMEM)?;
                }
                let start = address - (address - heap.start) % FAULT_BYTES;
                missing.fill(&(start..heap.end.min(start + FAULT_BYTES)))?;
            }
        } else if !fits {
            return Err(Errno::TIMEDOUT.into());
        } else if let Some(pages) = steps.next() {
            missing.fill(&pages)?;
        } else {
            drop(missing);
            return to_child.send(&(), None);
        }
    }
}

impl PendingCopy {
    /// Runs in a newly forked child. Maps empty memory at the heap's addresses (`pages`), and sends
    /// the parent a userfaultfd through which to fill it. `protections` lists the ranges that
    /// aren't read-write in the parent. On failure, nothing is mapped at `pages`.
    pub(crate) fn begin(
        to_parent: Channel,
        pages: Range<usize>,
        protections: &[(Range<usize>, c_int)],
    ) -> Result<PendingCopy, KeeperError> {
        // SAFETY: with `FIXED_NOREPLACE`, no existing mapping is replaced.
        unsafe { pages::reserve(pages.start, pages.len(), MapFlags::FIXED_NOREPLACE) }?;
        let register = || -> Result<MissingPages, KeeperError> {
            let missing = MissingPages::register(&pages)?;
            // Keep this range from being inherited if we fork again. Our child would not inherit
            // the userfaultfd registration, so it would read the pages not yet copied as zeros.
            advise(&pages, Advice::LinuxDontFork)?;
            restore_protections(&pages, protections)?;
            to_parent.send(&(), Some(missing.as_fd()))?;
            Ok(missing)
        };
        // SAFETY: we have just reserved the pages, and the program hasn't run since.
        let missing = register().inspect_err(|_| unsafe { pages::release(&pages) })?;
        HAS_BEGUN.store(true, Relaxed);
        Ok(PendingCopy {
            to_parent,
            missing,
            pages,
        })
    }

    /// Starts a thread that keeps the userfaultfd open until the parent has finished copying. If
    /// the parent gives up or dies first, we call `on_loss` and then make the incomplete copy
    /// inaccessible.
    pub(crate) fn watch(self, on_loss: fn()) {
        let pages = self.pages.clone();
        let files = [self.to_parent.as_fd(), self.missing.as_fd()].map(|file| file.as_raw_fd());
        let has_own_table = Arc::new(OnceLock::new());
        let report = Arc::clone(&has_own_table);
        let main = move || {
            let is_unshared = keep_only(files);
            if is_unshared {
                let _ = report.set(true);
            }
            let is_complete = is_unshared
                && self.to_parent.receive::<()>().is_ok()
                && advise(&self.pages, Advice::LinuxDoFork).is_ok();
            if is_complete {
                let _ = IS_COMPLETE.set(true);
            } else {
                lose(&self.pages, on_loss);
            }
            drop(self);
            // If this thread couldn't get a private descriptor table, the program might have closed
            // our descriptors. So in that case we let it continue only now that copying has ended.
            let _ = report.set(false);
        };
        if thread::spawn(threads::COPY, main).is_err() {
            return lose(&pages, on_loss);
        }
        if *has_own_table.wait() {
            for file in files {
                // SAFETY: the values that own these descriptors have moved to the new thread, which
                // has its own duplicates in a private table. Nothing uses the originals any more.
                unsafe { rustix::io::close(file) };
            }
        }
    }
}

fn restore_protections(
    heap: &Range<usize>,
    protections: &[(Range<usize>, c_int)],
) -> Result<(), Errno> {
    pages::protect(heap, READ_WRITE)?;
    for (pages, protection) in protections {
        if !heap.contains(&pages.start) {
            continue;
        }
        if protection & libc::PROT_READ != 0 {
            pages::protect(pages, *protection)?;
        } else {
            // These pages aren't readable in the parent, so it can't copy them. Make them
            // permanently inaccessible in the child.
            // SAFETY: the pages belong to the program's heap.
            unsafe { pages::map_hole(pages, MapFlags::FIXED) }?;
        }
    }
    Ok(())
}

/// Makes an incomplete copy inaccessible.
fn lose(pages: &Range<usize>, on_loss: fn()) {
    on_loss();
    // SAFETY: the pages belong to the program's heap.
    if unsafe { pages::map_hole(pages, MapFlags::FIXED) }.is_err() {
        // We couldn't make the incomplete copy inaccessible. Abort, because the program would
        // otherwise read zeros in place of its data.
        std::process::abort();
    }
    let _ = IS_COMPLETE.set(false);
}

fn advise(pages: &Range<usize>, advice: Advice) -> Result<(), Errno> {
    // SAFETY: we only pass advice about forks, which doesn't change the contents of any page.
    unsafe { madvise(pointer(pages.start), pages.len(), advice) }
}

/// Gives the calling thread a private descriptor table that contains only these two descriptors.
/// Returns `false` if the system doesn't allow that.
fn keep_only(mut files: [RawFd; 2]) -> bool {
    // SAFETY: the first call unshares the table, and we make no other call unless that succeeds. So
    // we never close any of the program's own descriptors.
    let close = |first: RawFd, last: RawFd| unsafe {
        let flags = libc::CLOSE_RANGE_UNSHARE;
        libc::syscall(libc::SYS_close_range, first, last, flags) == 0
    };
    files.sort_unstable();
    let [low, high] = files;
    if !close(high + 1, RawFd::MAX) {
        return false;
    }
    for gap in [0..low, low + 1..high] {
        if !gap.is_empty() {
            close(gap.start, gap.end - 1);
        }
    }
    true
}
