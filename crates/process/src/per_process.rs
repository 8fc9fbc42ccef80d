//! State that is private to each process, even after a fork.
//!
//! `fork` copies all of a process's memory, including its connections, IDs that must be unique, and
//! locks held by threads that don't exist in the child. To detect a fork cheaply, we keep a process
//! identity in a page that the kernel zeroes in the child (`MADV_WIPEONFORK`). Reading that
//! identity tells us whether we are still the process that created a value.

use std::fmt;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

/// The [`process_identity`] of a process that hasn't been forked since its last exec.
pub(crate) const NOT_FORKED: u32 = 1;

/// Points to the current process's identity, which is stored in a page that the kernel zeroes in a
/// forked child.
static IDENTITY: AtomicPtr<AtomicU32> = AtomicPtr::new((&raw const UNINITIALIZED).cast_mut());
/// What [`IDENTITY`] points to until the wipe-on-fork page is mapped. Always zero.
static UNINITIALIZED: AtomicU32 = AtomicU32::new(0);
/// What [`IDENTITY`] points to if the kernel doesn't support wipe-on-fork pages. Always zero.
static NO_PAGE: AtomicU32 = AtomicU32::new(0);
/// The highest process identity assigned so far. A forked child inherits this counter and
/// increments it, so its identity differs from those of all its ancestors.
static LAST: AtomicU32 = AtomicU32::new(NOT_FORKED);

/// Returns a number that distinguishes this process from every ancestor that it was forked from.
/// This is a cheap way to detect a fork.
///
/// It costs two memory loads, or a system call on kernels without `MADV_WIPEONFORK` (gVisor, and
/// Linux before 4.14).
#[inline]
pub fn process_identity() -> u32 {
    // SAFETY: `IDENTITY` always points to a static or to a page that is never unmapped.
    let identity = unsafe { &*IDENTITY.load(Ordering::Acquire) };
    // Relaxed ordering suffices, because the identity guards no other memory.
    match identity.load(Ordering::Relaxed) {
        0 => assign_identity(),
        identity => identity,
    }
}

/// Whether this process was forked and hasn't called exec since. Also `true` if we can't tell.
#[inline]
pub(crate) fn is_forked() -> bool {
    process_identity() != NOT_FORKED
}

/// Assigns a process identity, on first use or after a fork has wiped the previous one.
#[cold]
fn assign_identity() -> u32 {
    let uninitialized = (&raw const UNINITIALIZED).cast_mut();
    if IDENTITY.load(Ordering::Acquire) == uninitialized {
        let page = map_page().unwrap_or((&raw const NO_PAGE).cast_mut());
        // If this fails, another thread installed its page first, and we leak ours.
        let _ = IDENTITY.compare_exchange(uninitialized, page, Ordering::AcqRel, Ordering::Relaxed);
    }
    let page = IDENTITY.load(Ordering::Acquire);
    if ptr::eq(page, &raw const NO_PAGE) {
        return NOT_FORKED + std::process::id();
    }
    // SAFETY: the pointer came from `map_page`, and that page is never unmapped.
    let identity = unsafe { &*page };
    let new = LAST.fetch_add(1, Ordering::Relaxed) + 1;
    match identity.compare_exchange(0, new, Ordering::Relaxed, Ordering::Relaxed) {
        Ok(_) => new,
        Err(found) => found,
    }
}

/// Maps the wipe-on-fork page that holds the process identity. Returns `None` if the kernel can't
/// provide one.
fn map_page() -> Option<*mut AtomicU32> {
    const PAGE: usize = 4096;
    // SAFETY: the kernel chooses the address, so the new mapping replaces nothing.
    let page = unsafe {
        mmap_anonymous(
            ptr::null_mut(),
            PAGE,
            ProtFlags::READ | ProtFlags::WRITE,
            MapFlags::PRIVATE,
        )
    };
    let page = page.ok()?;
    // SAFETY: we just mapped this page, and nothing uses it yet.
    unsafe { madvise(page, PAGE, Advice::LinuxWipeOnFork) }.ok()?;
    let identity = page.cast::<AtomicU32>();
    // The process may have forked before the library was first used, or even before it was loaded,
    // so we ask the kernel.
    let stat = std::fs::read("/proc/self/stat").unwrap_or_default();
    if has_fork_flag(&stat) == Some(false) {
        // SAFETY: the page is mapped and writable, and no other thread can see it yet.
        unsafe { identity.write(AtomicU32::new(NOT_FORKED)) };
    }
    Some(identity)
}

/// Parses the contents of `/proc/self/stat` (see proc_pid_stat(5)), and returns whether the process
/// was forked and hasn't called exec since.
fn has_fork_flag(stat: &[u8]) -> Option<bool> {
    const PF_FORKNOEXEC: u32 = 0x40;
    // The flags are field 9. Field 2 is the command name in parentheses, which can contain any
    // bytes, so we count from the last `)`.
    let after_name = stat.rsplit(|byte| *byte == b')').next()?;
    let flags = str::from_utf8(after_name).ok()?.split_whitespace().nth(6)?;
    Some(flags.parse::<u32>().ok()? & PF_FORKNOEXEC != 0)
}

/// A value of which each process has its own instance: a forked child creates a new one on first
/// access.
///
/// The instances inherited from ancestors are never modified or dropped, because those processes
/// still use the resources behind them, such as connections.
pub struct PerProcess<T> {
    first: Entry<T>,
}

/// One process's value, in a linked list that leads from the original process through its forked
/// descendants to the current one.
///
/// `next` is either null or comes from `Box::into_raw`, and only `PerProcess::drop` frees it.
struct Entry<T> {
    process: u32,
    value: ManuallyDrop<T>,
    next: AtomicPtr<Entry<T>>,
}

impl<T> Entry<T> {
    fn new(value: T) -> Entry<T> {
        Entry {
            process: process_identity(),
            value: ManuallyDrop::new(value),
            next: AtomicPtr::default(),
        }
    }
}

impl<T: Send + Sync> PerProcess<T> {
    /// Creates a `PerProcess` that holds `value` for the current process.
    pub fn new(value: T) -> PerProcess<T> {
        PerProcess {
            first: Entry::new(value),
        }
    }

    /// Returns the current process's value. On the first access after a fork, `renew` creates it
    /// from the inherited value.
    ///
    /// `renew` must not wait for a lock inside the inherited value, because the thread that holds
    /// it might not exist in this process. If several threads run `renew` concurrently, only one
    /// result is kept.
    #[inline]
    pub fn get(&self, renew: impl Fn(&T) -> T) -> &T {
        if self.first.process == process_identity() {
            &self.first.value
        } else {
            self.find(renew)
        }
    }

    #[cold]
    fn find(&self, renew: impl Fn(&T) -> T) -> &T {
        let process = process_identity();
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
                    // SAFETY: `new` came from `Box::into_raw` above. We lost the race to publish
                    // it, so no other thread has seen it.
                    let mut unused = unsafe { Box::from_raw(new) };
                    // SAFETY: the value is dropped only here, since dropping the box skips a
                    // `ManuallyDrop` field.
                    unsafe { ManuallyDrop::drop(&mut unused.value) };
                }
            }
            // SAFETY: `next` is not null, and entries are freed only in `drop`, which can't run
            // while `self` is borrowed.
            entry = unsafe { &*next };
        }
        &entry.value
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        let process = process_identity();
        let drop_own = |entry: &mut Entry<T>| {
            if entry.process == process {
                // SAFETY: each entry is visited exactly once and then freed, so its value is
                // dropped only once.
                unsafe { ManuallyDrop::drop(&mut entry.value) };
            }
            *entry.next.get_mut()
        };
        let mut next = drop_own(&mut self.first);
        while !next.is_null() {
            // SAFETY: `next` came from `Box::into_raw` in `find`, and is freed only here.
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

/// A [`PerProcess`] for a `static`, which starts with the default value on first use. Unlike a
/// `LazyLock`, it can't be left half initialized by a fork.
#[derive(Debug, Default)]
pub struct StaticPerProcess<T> {
    /// Null, or from `Box::into_raw` and never freed.
    value: AtomicPtr<PerProcess<T>>,
    owns: PhantomData<T>,
}

impl<T: Default + Send + Sync> StaticPerProcess<T> {
    /// Creates an instance that has no value yet.
    pub const fn new() -> StaticPerProcess<T> {
        StaticPerProcess {
            value: AtomicPtr::new(ptr::null_mut()),
            owns: PhantomData,
        }
    }

    /// Returns the current process's value, like [`PerProcess::get`].
    pub fn get(&self, renew: impl Fn(&T) -> T) -> &T {
        if self.value.load(Ordering::Acquire).is_null() {
            let new = Box::into_raw(Box::new(PerProcess::new(T::default())));
            // If this fails, another thread installed its value first, and we leak ours.
            let _ = self.value.compare_exchange(
                ptr::null_mut(),
                new,
                Ordering::AcqRel,
                Ordering::Acquire,
            );
        }
        // SAFETY: the pointer is no longer null, and its box is never freed.
        unsafe { &*self.value.load(Ordering::Acquire) }.get(renew)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Changes the identity of this process, as a fork does.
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
        assert_eq!(process_identity(), process_identity());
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
