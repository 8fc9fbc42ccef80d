//! Tracks the program's threads: tells them apart from this library's own, counts them, and runs
//! code when they exit.

use std::ffi::{CStr, c_void};
use std::ptr;
use std::sync::OnceLock;
use std::time::Duration;

use mcomp_process::thread;
use rustix::fs::{Dir, Mode, OFlags};

use crate::failure::CallGuard;

const LAST: &CStr = c"mcomp-last";
/// The name of the thread in a forked child that waits until the parent has copied the heap into
/// the child (see `local_copy`).
pub(crate) const COPY: &CStr = c"mcomp-copy";
const OWN_NAMES: [&CStr; 5] = [c"mcomp-link", c"mcomp-table", c"mcomp-map", COPY, LAST];
/// How often the [`LAST`] thread checks whether all of the program's threads have exited.
const INTERVAL: Duration = Duration::from_millis(20);

/// A function to run when a thread exits. It runs after the destructors of the program's own
/// pthread_key_create(3) keys.
pub(crate) struct ExitHook {
    key: OnceLock<Option<libc::pthread_key_t>>,
    work: fn(),
}

impl ExitHook {
    pub(crate) const fn new(work: fn()) -> ExitHook {
        ExitHook {
            key: OnceLock::new(),
            work,
        }
    }

    /// Arranges for `self.work` to run when the calling thread exits. It doesn't run if the whole
    /// process exits.
    pub(crate) fn arm(&'static self) {
        self.set(ptr::from_ref(self).cast());
    }

    fn set(&self, value: *const c_void) {
        /// The destructor for our pthread key. On its first call, it sets the key again with the
        /// pointer's lowest bit as a marker. That triggers a second round of destructors, by which
        /// time the program's own destructors have run.
        extern "C" fn run(value: *mut c_void) {
            // SAFETY: apart from the marker bit, `value` is the `&'static ExitHook` that `arm`
            // stored.
            let hook = unsafe { &*value.map_addr(|address| address & !1).cast::<ExitHook>() };
            if value.addr() & 1 == 0 {
                hook.set(value.wrapping_byte_add(1))
            } else {
                (hook.work)()
            }
        }
        let mut key = 0;
        // SAFETY: `pthread_key_create` writes only to `key`. The destructor stays valid, because
        // this library is never unloaded.
        unsafe {
            let create = || (libc::pthread_key_create(&raw mut key, Some(run)) == 0).then_some(key);
            if let Some(key) = self.key.get_or_init(create) {
                libc::pthread_setspecific(*key, value);
            }
        }
    }
}

/// Registers the calling thread as the main thread, so that we notice if it exits before the
/// others. Called at startup and in the child after fork(2).
pub(crate) fn register_main_thread() {
    static MAIN_THREAD_EXIT: ExitHook = ExitHook::new(exit_after_last_thread);
    MAIN_THREAD_EXIT.arm();
}

/// Whether the calling thread is one of this library's background threads.
pub(crate) fn is_library_thread() -> bool {
    rustix::thread::name().is_ok_and(|name| OWN_NAMES.contains(&name.as_c_str()))
}

/// Counts the program's live threads, excluding our own. Returns `None` if /proc can't be read.
pub(crate) fn count() -> Option<usize> {
    Some(list()?.len())
}

/// Whether one of the program's live threads has fewer seccomp filters than the calling thread.
pub(crate) fn any_has_fewer_filters() -> bool {
    let Some(own_count) = filter_count("/proc/thread-self/status") else {
        return false;
    };
    for id in list().unwrap_or_default() {
        let count = filter_count(&format!("/proc/self/task/{id}/status"));
        // An exiting thread can lag behind, because the kernel gives it no new filters.
        if count.is_some_and(|count| count < own_count) && is_running(id) == Some(true) {
            return true;
        }
    }
    false
}

/// Reads the number of seccomp filters from a thread's proc_pid_status(5) file.
fn filter_count(path: &str) -> Option<u32> {
    let status = std::fs::read(path).ok()?;
    let status = String::from_utf8_lossy(&status);
    let (_, rest) = status.split_once("\nSeccomp_filters:")?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Whether a thread hasn't begun to exit, according to its flags in proc_pid_stat(5).
fn is_running(id: u32) -> Option<bool> {
    let stat = std::fs::read(format!("/proc/self/task/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, after_name) = stat.rsplit_once(')')?;
    let flags: u32 = after_name.split_whitespace().nth(6)?.parse().ok()?;
    Some(flags & libc::PF_EXITING.cast_unsigned() == 0)
}

/// Returns the IDs of the program's live threads, excluding our own.
fn list() -> Option<Vec<u32>> {
    let tasks = rustix::fs::open(
        c"/proc/self/task",
        OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    );
    let entries: Vec<_> = tasks.and_then(Dir::new).and_then(Iterator::collect).ok()?;
    let ids = entries
        .iter()
        .filter_map(|entry| entry.file_name().to_str().ok()?.parse::<u32>().ok());
    let is_exempt = |status: Vec<u8>| {
        let status = String::from_utf8_lossy(&status);
        let name = status
            .lines()
            .next()
            .and_then(|line| line.strip_prefix("Name:\t"));
        status.contains("\nState:\tZ") || OWN_NAMES.iter().any(|own| own.to_str().ok() == name)
    };
    Some(
        ids.filter(|id| {
            !std::fs::read(format!("/proc/self/task/{id}/status")).is_ok_and(is_exempt)
        })
        .collect(),
    )
}

/// Runs when the main thread calls pthread_exit(3). The process should then exit with its last
/// thread, but our background threads would keep it alive forever. So we start a watcher that calls
/// `exit` once the program has no threads left.
fn exit_after_last_thread() {
    let _guard = CallGuard::begin();
    let watch = || {
        // Check twice, because one scan can miss a thread that was just started by an exiting
        // thread.
        while count() != Some(0) || count() != Some(0) {
            std::thread::sleep(INTERVAL);
        }
        // SAFETY: the C library also calls `exit(0)` when the last thread exits.
        unsafe { libc::exit(0) }
    };
    // If we can't start the watcher, the process lingers until a signal kills it.
    let _ = thread::spawn(LAST, watch);
}
