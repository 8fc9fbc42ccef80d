//! Keeps the host program's signals away from the library's threads.
//!
//! The kernel delivers a signal to any thread that doesn't block it. If a program blocks SIGTERM in
//! order to wait for it with sigwait(3), the signal could reach one of our threads instead and kill
//! the process. Our threads therefore block all signals except for synchronous faults. The client
//! library never installs a signal handler.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::ptr;

use libc::sigset_t;

/// Synchronous signals, which a thread causes itself. We never block them, because the kernel would
/// then kill the process without running the program's handler.
const FAULTS: [c_int; 6] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGSYS,
];

/// Restores the thread's previous signal mask when dropped.
struct EarlierMask(sigset_t);

/// Runs `start` with all signals blocked except for synchronous faults. A thread or process created
/// by `start` inherits that mask, so it is protected from its very first instruction.
pub(crate) fn blocked<T>(start: impl FnOnce() -> T) -> T {
    let mut signals = no_signals();
    // SAFETY: the set is initialized, and the signal numbers are valid.
    unsafe {
        libc::sigfillset(&raw mut signals);
        for fault in FAULTS {
            libc::sigdelset(&raw mut signals, fault);
        }
    }
    let _earlier = EarlierMask(replace_mask(&signals));
    start()
}

/// Resets all signals to their default action and unblocks them. This is safe to call between fork
/// and exec.
pub(crate) fn reset() {
    // SAFETY: an all-zero `sigaction` is valid, and means `SIG_DFL` without flags.
    let default: libc::sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: `default` is a valid action. The call fails only for signals whose action can't
        // be changed, such as SIGKILL.
        unsafe { libc::sigaction(signal, &raw const default, ptr::null_mut()) };
    }
    replace_mask(&no_signals());
}

impl Drop for EarlierMask {
    fn drop(&mut self) {
        replace_mask(&self.0);
    }
}

/// Sets this thread's signal mask, and returns the previous mask.
fn replace_mask(mask: &sigset_t) -> sigset_t {
    let mut earlier = no_signals();
    // SAFETY: both signal sets are initialized.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, mask, &raw mut earlier) };
    earlier
}

fn no_signals() -> sigset_t {
    // SAFETY: `sigset_t` is a plain bit array, and all zeros is the empty set.
    unsafe { MaybeUninit::zeroed().assume_init() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_blocked(signal: c_int) -> bool {
        let mask = EarlierMask(replace_mask(&no_signals()));
        // SAFETY: the set is initialized.
        unsafe { libc::sigismember(&raw const mask.0, signal) == 1 }
    }

    #[test]
    fn a_thread_of_the_library_takes_only_faults() {
        replace_mask(&no_signals());
        let check = || {
            assert!(
                [
                    libc::SIGTERM,
                    libc::SIGPIPE,
                    libc::SIGCHLD,
                    libc::SIGRTMAX()
                ]
                .into_iter()
                .all(is_blocked)
            );
            assert!(!is_blocked(libc::SIGSEGV) && !is_blocked(libc::SIGBUS));
        };
        assert!(crate::thread::spawn(c"masked", check).unwrap().join());
        assert!(!is_blocked(libc::SIGTERM), "the caller has its mask again");
    }
}
