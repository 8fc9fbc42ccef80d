//! Reports errors the way a C program expects: with a special return value and `errno`, plus an
//! explanation on stderr.

use std::ffi::{c_int, c_long};
use std::fmt::Display;
use std::io::IoSlice;
use std::ptr;

use mcomp_keeper::KeeperError;
use rustix::io::Errno;

const PTHREAD_CANCEL_DISABLE: c_int = 1;
/// Maximum number of pieces in a line that [`warn_parts`] writes, including the prefix and the
/// newline.
const PARTS_MAX: usize = 8;

unsafe extern "C" {
    fn pthread_setcancelstate(state: c_int, earlier: *mut c_int) -> c_int;
}

/// A C return type, with the value that signals failure.
pub(crate) trait Failure {
    const FAILED: Self;
}

impl Failure for () {
    const FAILED: () = ();
}

impl Failure for c_int {
    const FAILED: c_int = -1;
}

impl Failure for c_long {
    const FAILED: c_long = -1;
}

impl Failure for isize {
    const FAILED: isize = -1;
}

impl Failure for usize {
    const FAILED: usize = 0;
}

impl<T> Failure for *mut T {
    const FAILED: *mut T = ptr::null_mut();
}

/// A guard for the time during which one of the program's threads runs our code. It disables thread
/// cancellation, and restores `errno` when it is dropped.
pub(crate) struct CallGuard {
    errno: c_int,
    cancel_state: c_int,
}

impl CallGuard {
    pub(crate) fn begin() -> CallGuard {
        let mut guard = CallGuard {
            errno: errno(),
            cancel_state: 0,
        };
        // SAFETY: the call writes only to `guard.cancel_state`.
        unsafe { pthread_setcancelstate(PTHREAD_CANCEL_DISABLE, &raw mut guard.cancel_state) };
        guard
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        // SAFETY: the call writes only to `self.cancel_state`.
        unsafe { pthread_setcancelstate(self.cancel_state, &raw mut self.cancel_state) };
        set_errno(self.errno);
    }
}

/// Runs the body of an intercepted call. On failure, prints the error's message if it has one, sets
/// `errno`, and returns the C failure value.
pub(crate) fn or_errno<T: Failure>(work: impl FnOnce() -> Result<T, KeeperError>) -> T {
    try_or_errno(work).unwrap_or(T::FAILED)
}

/// Like [`or_errno`], but returns `None` on failure.
pub(crate) fn try_or_errno<T>(work: impl FnOnce() -> Result<T, KeeperError>) -> Option<T> {
    let mut guard = CallGuard::begin();
    match work() {
        Ok(value) => Some(value),
        Err(KeeperError { errno, message }) => {
            if let Some(message) = message {
                warn(message);
            }
            guard.errno = errno;
            None
        }
    }
}

/// Prints `message` on stderr, sets `errno`, and returns the C failure value.
pub(crate) fn reject<T: Failure>(errno: Errno, message: impl Display) -> T {
    or_errno(|| Err(KeeperError::new(errno, message)))
}

/// Sets `errno` and returns the C failure value, without printing anything.
pub(crate) fn fail<T: Failure>(errno: Errno) -> T {
    set_errno(errno.raw_os_error());
    T::FAILED
}

/// Writes a line to stderr. It bypasses stdio, so it takes none of the program's locks.
pub(crate) fn warn(message: impl Display) {
    warn_parts([&message.to_string().replace(char::is_control, " ")]);
}

/// Like [`warn`], but doesn't allocate, and is async-signal-safe.
pub(crate) fn warn_parts<const N: usize>(parts: [&str; N]) {
    let mut line = [IoSlice::new(b""); PARTS_MAX];
    const { assert!(N + 2 <= PARTS_MAX) };
    let texts = ["mcomp run: "].into_iter().chain(parts).chain(["\n"]);
    for (slot, text) in line.iter_mut().zip(texts) {
        *slot = IoSlice::new(text.as_bytes());
    }
    // The program might have closed its stderr, so we ignore errors.
    let _ = rustix::io::writev(std::io::stderr(), &line);
}

pub(crate) fn errno() -> c_int {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() }
}

pub(crate) fn set_errno(errno: c_int) {
    // SAFETY: `__errno_location` returns a valid pointer to this thread's `errno`.
    unsafe { *libc::__errno_location() = errno };
}

/// Terminates a program that can't run safely, before its `main`. The exit code is the one that
/// `mcomp run` uses for a configuration error.
pub(crate) fn fail_start(message: impl Display) -> ! {
    const EXIT_CONFIG: c_int = 78;
    warn(message);
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(EXIT_CONFIG) }
}
