//! The threads of the program, apart from those of this library.

use std::ffi::{CStr, c_void};
use std::ptr;
use std::sync::OnceLock;
use std::time::Duration;

use mcomp_process::thread;
use rustix::fs::{Dir, Mode, OFlags};

use crate::failure::OwnCall;

const LAST: &CStr = c"mcomp-last";
const OWN_NAMES: [&CStr; 4] = [c"mcomp-link", c"mcomp-table", c"mcomp-map", LAST];
/// Interval in which [`LAST`] looks for other threads.
const INTERVAL: Duration = Duration::from_millis(20);

/// Work for the end of a thread. It runs after the destructors of the program's own keys, see
/// pthread_key_create(3).
pub(crate) struct AtEnd {
    key: OnceLock<Option<libc::pthread_key_t>>,
    work: fn(),
}

impl AtEnd {
    pub(crate) const fn new(work: fn()) -> AtEnd {
        AtEnd {
            key: OnceLock::new(),
            work,
        }
    }

    /// Makes the calling thread do the work, unless it ends together with its process.
    pub(crate) fn arm(&'static self) {
        self.set(ptr::from_ref(self).cast());
    }

    fn set(&self, value: *const c_void) {
        /// The first call sets the lowest bit of the value, and so asks for a second round.
        extern "C" fn run(value: *mut c_void) {
            // SAFETY: the value is from `arm`.
            let at_end = unsafe { &*value.map_addr(|address| address & !1).cast::<AtEnd>() };
            if value.addr() & 1 == 0 {
                at_end.set(value.wrapping_byte_add(1))
            } else {
                (at_end.work)()
            }
        }
        let mut key = 0;
        // SAFETY: the first call writes only the key. The library is never unloaded.
        unsafe {
            let create = || (libc::pthread_key_create(&raw mut key, Some(run)) == 0).then_some(key);
            if let Some(key) = self.key.get_or_init(create) {
                libc::pthread_setspecific(*key, value);
            }
        }
    }
}

/// Notes the first thread of the process, at its start and after fork(2).
pub(crate) fn note_first() {
    static END: AtEnd = AtEnd::new(exit_after_last_thread);
    END.arm();
}

/// Whether the calling thread belongs to this library.
pub(crate) fn is_own() -> bool {
    rustix::thread::name().is_ok_and(|name| OWN_NAMES.contains(&name.as_c_str()))
}

/// Number of living threads of the program. `None` if /proc does not tell.
pub(crate) fn count() -> Option<usize> {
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
        .count(),
    )
}

/// A process ends with its last thread, if its first one has ended alone. The threads of this
/// library never end.
fn exit_after_last_thread() {
    let _call = OwnCall::begin();
    let watch = || {
        // One look can miss a thread that an ending one has just started.
        while count() != Some(0) || count() != Some(0) {
            std::thread::sleep(INTERVAL);
        }
        // SAFETY: the C library would make this call too.
        unsafe { libc::exit(0) }
    };
    // Without a thread, only a signal ends the process.
    let _ = thread::spawn(LAST, watch);
}
