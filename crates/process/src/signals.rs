//! Signals belong to the program.
//!
//! The kernel delivers a signal to any thread that does not block it. A program that blocks SIGTERM
//! and waits for it with sigwait(3) would die in a thread of the library. So those threads block
//! all signals, except those of their own faults. The library installs no handler.

use std::ffi::c_int;
use std::mem::MaybeUninit;
use std::ptr;

use libc::sigset_t;

/// Signals that a thread causes itself. If one of them is blocked, the kernel ends the process
/// without the program's handler.
const FAULTS: [c_int; 6] = [
    libc::SIGSEGV,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGSYS,
];

/// Restores the earlier mask of this thread when it is dropped.
struct EarlierMask(sigset_t);

/// Runs `start` while this thread takes only faults. A thread or process that it starts has that
/// mask from its first instruction.
pub(crate) fn blocked<T>(start: impl FnOnce() -> T) -> T {
    let mut signals = no_signals();
    // SAFETY: the set is initialized, and the numbers are valid.
    unsafe {
        libc::sigfillset(&raw mut signals);
        for fault in FAULTS {
            libc::sigdelset(&raw mut signals, fault);
        }
    }
    let _earlier = EarlierMask(replace_mask(&signals));
    start()
}

/// Gives all signals their default action, and unblocks them. A process may call this before its
/// exec.
pub(crate) fn reset() {
    // SAFETY: zeros are the default action, without flags.
    let default: libc::sigaction = unsafe { MaybeUninit::zeroed().assume_init() };
    for signal in 1..=libc::SIGRTMAX() {
        // SAFETY: the action is valid. The call fails only for signals whose action cannot change.
        unsafe { libc::sigaction(signal, &raw const default, ptr::null_mut()) };
    }
    replace_mask(&no_signals());
}

impl Drop for EarlierMask {
    fn drop(&mut self) {
        replace_mask(&self.0);
    }
}

/// Returns the earlier mask.
fn replace_mask(mask: &sigset_t) -> sigset_t {
    let mut earlier = no_signals();
    // SAFETY: both sets are initialized.
    unsafe { libc::pthread_sigmask(libc::SIG_SETMASK, mask, &raw mut earlier) };
    earlier
}

fn no_signals() -> sigset_t {
    // SAFETY: a set is an array of bits, and zeros are the empty one.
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
