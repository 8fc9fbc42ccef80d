//! State of which each process has its own, also after a fork.
//!
//! `fork` copies the whole memory of a process: its connections, the numbers that must be unique,
//! and locks that are held by threads which the new process does not have. The kernel can zero a
//! page in the new process. So one load tells whether this is still the process that created a
//! value.

use std::fmt;
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

/// Number of a process that is no child of a fork.
pub(crate) const NOT_FORKED: u32 = 1;

/// Word with the number of this process, in a page that the kernel zeroes in a forked process.
static NUMBER: AtomicPtr<AtomicU32> = AtomicPtr::new((&raw const UNUSED).cast_mut());
/// Stands in for the page until the first use. Always zero.
static UNUSED: AtomicU32 = AtomicU32::new(0);
/// Stands in for the page if the kernel cannot zero one. Always zero.
static NO_PAGE: AtomicU32 = AtomicU32::new(0);
/// Greatest number so far. A forked process goes on counting, so it differs from all its ancestors.
static LAST: AtomicU32 = AtomicU32::new(NOT_FORKED);

/// Number of this process, which differs from that of each process from which it was forked.
///
/// Costs two loads. Kernels without `MADV_WIPEONFORK` (before Linux 4.14, and gVisor) need a system
/// call.
#[inline]
pub fn process_number() -> u32 {
    // SAFETY: a word that is never freed.
    let number = unsafe { &*NUMBER.load(Ordering::Acquire) };
    // Relaxed: the number orders nothing.
    match number.load(Ordering::Relaxed) {
        0 => new_number(),
        number => number,
    }
}

/// Whether this process is the child of a fork, and has not called exec since. `true` if the kernel
/// cannot tell.
#[inline]
pub(crate) fn is_forked() -> bool {
    process_number() != NOT_FORKED
}

#[cold]
fn new_number() -> u32 {
    let unused = (&raw const UNUSED).cast_mut();
    if NUMBER.load(Ordering::Acquire) == unused {
        let page = map_page().unwrap_or((&raw const NO_PAGE).cast_mut());
        // On failure another thread has mapped a page. The one of this thread stays unused.
        let _ = NUMBER.compare_exchange(unused, page, Ordering::AcqRel, Ordering::Relaxed);
    }
    let page = NUMBER.load(Ordering::Acquire);
    if ptr::eq(page, &raw const NO_PAGE) {
        return NOT_FORKED + std::process::id();
    }
    // SAFETY: a page that is never freed.
    let number = unsafe { &*page };
    let new = LAST.fetch_add(1, Ordering::Relaxed) + 1;
    match number.compare_exchange(0, new, Ordering::Relaxed, Ordering::Relaxed) {
        Ok(_) => new,
        Err(found) => found,
    }
}

fn map_page() -> Option<*mut AtomicU32> {
    const PAGE: usize = 4096;
    // SAFETY: a new mapping at an address that the kernel chooses overlaps nothing.
    let page = unsafe {
        mmap_anonymous(
            ptr::null_mut(),
            PAGE,
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::PRIVATE,
        )
    };
    let page = page.ok()?;
    // SAFETY: the mapping above, which nothing uses yet.
    unsafe { madvise(page, PAGE, Advice::LinuxWipeOnFork) }.ok()?;
    let number = page.cast::<AtomicU32>();
    // The fork may have come before the first use of the library, and even before the library was
    // loaded.
    let stat = std::fs::read("/proc/self/stat").unwrap_or_default();
    if has_fork_flag(&stat) == Some(false) {
        // SAFETY: as above.
        unsafe { number.write(AtomicU32::new(NOT_FORKED)) };
    }
    Some(number)
}

/// Whether a line of proc_pid_stat(5) shows a fork without a later exec.
fn has_fork_flag(stat: &[u8]) -> Option<bool> {
    const PF_FORKNOEXEC: u32 = 0x40;
    // The name is field 2, and may hold any bytes. The flags are field 9.
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    let flags = str::from_utf8(after_name).ok()?.split_whitespace().nth(6)?;
    Some(flags.parse::<u32>().ok()? & PF_FORKNOEXEC != 0)
}

/// A value of which each process has its own.
///
/// Values of other processes are neither dropped nor changed. After a fork, another process still
/// uses what they stand for.
pub struct PerProcess<T> {
    first: Entry<T>,
}

/// Value of one process, and that of the process which was forked from it.
///
/// `next` is null, or comes from `Box::into_raw` and is freed only by `PerProcess::drop`.
struct Entry<T> {
    process: u32,
    value: ManuallyDrop<T>,
    next: AtomicPtr<Entry<T>>,
}

impl<T> Entry<T> {
    fn new(value: T) -> Entry<T> {
        Entry {
            process: process_number(),
            value: ManuallyDrop::new(value),
            next: AtomicPtr::default(),
        }
    }
}

impl<T: Send + Sync> PerProcess<T> {
    /// Wraps the value of this process.
    pub fn new(value: T) -> PerProcess<T> {
        PerProcess {
            first: Entry::new(value),
        }
    }

    /// Value of this process. After a fork, `renew` makes it from that of the parent.
    ///
    /// `renew` must not wait for a lock in the parent's value, because its holder may not exist
    /// here. If several threads run it at once, one result is kept.
    #[inline]
    pub fn get(&self, renew: impl Fn(&T) -> T) -> &T {
        if self.first.process == process_number() {
            &self.first.value
        } else {
            self.find(renew)
        }
    }

    #[cold]
    fn find(&self, renew: impl Fn(&T) -> T) -> &T {
        let process = process_number();
        let mut entry = &self.first;
        while entry.process != process {
            let mut next = entry.next.load(Ordering::Acquire);
            if next.is_null() {
                let new = Box::into_raw(Box::new(Entry::new(renew(&entry.value))));
                let set = entry.next.compare_exchange(
                    ptr::null_mut(),
                    new,
                    Ordering::AcqRel,
                    Ordering::Acquire,
                );
                next = new;
                if let Err(found) = set {
                    next = found;
                    // SAFETY: from `Box::into_raw` above, and not shared.
                    let mut unused = unsafe { Box::from_raw(new) };
                    // SAFETY: dropped once, because the box does not drop it.
                    unsafe { ManuallyDrop::drop(&mut unused.value) };
                }
            }
            // SAFETY: not null, and freed only by `drop`, which has the only reference to `self`.
            entry = unsafe { &*next };
        }
        &entry.value
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        let process = process_number();
        let drop_own = |entry: &mut Entry<T>| {
            if entry.process == process {
                // SAFETY: dropped once, because each entry is visited once and then freed.
                unsafe { ManuallyDrop::drop(&mut entry.value) };
            }
            *entry.next.get_mut()
        };
        let mut next = drop_own(&mut self.first);
        while !next.is_null() {
            // SAFETY: from `Box::into_raw` in `find`, and freed only here.
            next = drop_own(&mut *unsafe { Box::from_raw(next) });
        }
    }
}

impl<T> fmt::Debug for PerProcess<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PerProcess")
            .field("process", &self.first.process)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Changes the number of this process, as a fork does.
    fn act_as_forked<T>(value: &mut PerProcess<T>) {
        value.first.process = u32::MAX;
    }

    #[test]
    fn the_fork_flag_is_found_after_any_name() {
        assert_eq!(
            has_fork_flag(b"7 (cat) R 1 7 7 0 -1 4194304 80 0"),
            Some(false)
        );
        assert_eq!(
            has_fork_flag(b"7 (a) 1 \xff) R 1 7 7 0 -1 4194368 80 0"),
            Some(true)
        );
        assert_eq!(has_fork_flag(b""), None);
    }

    #[test]
    fn a_process_keeps_its_value() {
        let value = PerProcess::new(7);
        assert_eq!(*value.get(|_| unreachable!("no fork")), 7);
        assert_eq!(process_number(), process_number());
    }

    #[test]
    fn a_forked_process_renews_the_value_once() {
        let mut value = PerProcess::new(AtomicU32::new(7));
        act_as_forked(&mut value);
        let renew = |parent: &AtomicU32| AtomicU32::new(parent.load(Ordering::Relaxed) + 1);
        std::thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| value.get(renew).fetch_add(10, Ordering::Relaxed));
            }
        });
        assert_eq!(value.get(renew).load(Ordering::Relaxed), 88);
        assert_eq!(
            value.first.value.load(Ordering::Relaxed),
            7,
            "the parent's value is as it was"
        );
    }

    #[test]
    fn only_the_own_value_is_dropped() {
        let parents = Arc::new(());
        let own = Arc::new(());
        let mut value = PerProcess::new(Arc::clone(&parents));
        act_as_forked(&mut value);
        value.get(|_| Arc::clone(&own));
        assert_eq!(
            (Arc::strong_count(&parents), Arc::strong_count(&own)),
            (2, 2)
        );
        drop(value);
        assert_eq!(
            (Arc::strong_count(&parents), Arc::strong_count(&own)),
            (2, 1)
        );
    }
}
