//! Keeps a process with many threads within its limit on addresses (`ulimit -v`), and keeps its
//! heap from growing.
//!
//! By default, glibc spreads threads over up to eight malloc arenas per core (see mallopt(3)). Each
//! arena reserves 64 MiB of addresses, and keeps the buffers that its threads have freed. Only
//! change that in our own processes, because it affects the whole program, and do so before a
//! second thread allocates, because glibc reads the setting only once.

use std::thread::{Builder, JoinHandle};
use std::{env, fs, io};

use rustix::process::{Resource, getrlimit};

/// We allow one arena for so many bytes of the limit, so that arenas take a sixteenth of it.
const LIMIT_BYTES_PER_ARENA: u64 = 1 << 30;
/// The most arenas under any limit, since a segment might need nearly all of it.
const MAX_ARENAS: u64 = 16;
/// More than the stack of any of our threads.
const THREAD_BYTES: u64 = 4 << 20;

/// Makes `free` return buffers of at least `bytes` to the kernel.
///
/// By default, glibc raises both of these thresholds whenever a larger buffer is freed, up to 32
/// and 64 MiB. The buffers of closed connections then remain at the top of one arena after another,
/// where even malloc_trim(3) doesn't release them.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
pub fn release_freed_buffers(bytes: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes no pointers, and locks the allocator while it changes the setting.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, bytes);
        libc::mallopt(libc::M_TRIM_THRESHOLD, bytes);
    }
}

/// Makes all threads share one malloc arena. A process that starts new threads for every task would
/// otherwise grow for hours.
pub fn use_one_malloc_arena() {
    set_max_arenas(1);
}

/// Under `ulimit -v`, caps malloc's arenas at a number that doesn't depend on the cores.
/// `$MALLOC_ARENA_MAX` can only lower that cap. Without a limit, we change nothing.
pub fn fit_malloc_arenas() {
    let Some(limit) = getrlimit(Resource::As).current else {
        return;
    };
    let cap = (limit / LIMIT_BYTES_PER_ARENA).clamp(1, MAX_ARENAS);
    let chosen = env::var("MALLOC_ARENA_MAX").unwrap_or_default();
    if !chosen
        .parse::<u64>()
        .is_ok_and(|count| (1..=cap).contains(&count))
    {
        set_max_arenas(cap as i32);
    }
}

#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
fn set_max_arenas(count: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes no pointers, and locks the allocator while it changes the setting.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, count);
    }
}

/// Returns how many more bytes this process may map, or `None` if that is unlimited or unknown.
pub fn free_addresses() -> Option<u64> {
    let limit = getrlimit(Resource::As).current?;
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let size = status
        .lines()
        .find_map(|line| line.strip_prefix("VmSize:"))?;
    let used_kib: u64 = size.split_whitespace().next()?.parse().ok()?;
    Some(limit.saturating_sub(used_kib << 10))
}

/// Checks that this process may map `bytes` more.
///
/// # Errors
/// Names the limit, and what is left of it.
pub fn check_addresses(bytes: u64) -> io::Result<()> {
    match free_addresses() {
        Some(free) if free < bytes => Err(io::Error::other(format!(
            "`ulimit -v` leaves only {} MiB of addresses",
            free >> 20
        ))),
        _ => Ok(()),
    }
}

/// Starts a std thread in one of mcomp's own processes. In a user's program, which may fork, use
/// this crate's `thread::spawn` instead.
///
/// # Errors
///
/// If the thread can't start. The error names the limit that was reached.
pub fn spawn_thread<T: Send + 'static>(
    name: &str,
    main: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let spawned = Builder::new().name(name.to_owned()).spawn(main);
    spawned.map_err(name_limit)
}

/// Replaces EAGAIN, from the start of a thread or a process, with an error that names the limit.
pub fn name_limit(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::WouldBlock {
        return error;
    }
    io::Error::other(explain_thread_error(&error))
}

/// Describes the `error` with which a thread has just failed to start. pthread_create(3) reports
/// EAGAIN both when there are too many tasks and when it can't map the stack.
pub fn explain_thread_error(error: &io::Error) -> String {
    if error.kind() != io::ErrorKind::WouldBlock {
        return error.to_string();
    }
    match check_addresses(THREAD_BYTES) {
        Ok(()) => "`ulimit -u` or another limit on tasks is reached".to_owned(),
        Err(shortage) => shortage.to_string(),
    }
}
