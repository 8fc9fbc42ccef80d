//! The threads of the program, apart from those of this library.

use std::ffi::{CStr, c_void};
use std::time::Duration;

use mcomp_process::thread;
use rustix::fs::{Dir, Mode, OFlags};

use crate::refusal::OwnCall;
use crate::settings;

const LAST: &CStr = c"mcomp-last";
const OWN_NAMES: [&CStr; 4] = [c"mcomp-link", c"mcomp-table", c"mcomp-map", LAST];
/// Interval in which [`LAST`] looks for other threads.
const INTERVAL: Duration = Duration::from_millis(20);

replace! {
    fn [pthread_exit, thrd_exit](result: *mut c_void) -> () = |real| {
        if settings::get().is_some() && rustix::thread::gettid() == rustix::process::getpid() {
            exit_after_last_thread();
        }
        real()
    };
}

/// Whether the calling thread belongs to this library.
pub(crate) fn is_own() -> bool {
    rustix::thread::name().is_ok_and(|name| OWN_NAMES.contains(&name.as_c_str()))
}

/// Number of living threads of the program. `None` if /proc does not tell.
pub(crate) fn count() -> Option<usize> {
    let tasks = rustix::fs::open(c"/proc/self/task", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let entries: Vec<_> = tasks.and_then(Dir::new).and_then(Iterator::collect).ok()?;
    let ids = entries.iter().filter_map(|entry| entry.file_name().to_str().ok()?.parse::<u32>().ok());
    let is_exempt = |status: String| {
        let name = status.lines().next().and_then(|line| line.strip_prefix("Name:\t"));
        status.contains("\nState:\tZ") || OWN_NAMES.iter().any(|own| own.to_str().ok() == name)
    };
    Some(ids.filter(|id| !std::fs::read_to_string(format!("/proc/self/task/{id}/status")).is_ok_and(is_exempt)).count())
}

/// A process ends with its last thread, if its first one has called pthread_exit(3). The threads of this library never end.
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
