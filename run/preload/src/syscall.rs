//! Intercepts syscall(2), through which programs use futexes or bypass the C library's wrappers for
//! calls such as `mmap` and `clone`.
//!
//! For a futex in a shared object, `FUTEX_WAIT` polls and returns once the word has changed. That
//! is valid futex behaviour, because the waiter might just as well have arrived after the change.
//! `FUTEX_WAKE` therefore has nothing to do. Some programs wake a futex without changing the word,
//! so a wait without a timeout also returns spuriously after 100 ms.

use std::ffi::{c_int, c_long};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use rustix::io::Errno;

use crate::areas::{self, MapCall};
use crate::failure::{fail, reject};
use crate::filter::raw_calls;
use crate::pages::{covering, pointer};
use crate::reads::{self, Buffers};
use crate::sync::wait::{SyncPtr, Time, Wait};
use crate::{filter, fork, views};

/// The system call numbers of futex_wake(2), futex_wait(2) and futex_requeue(2), which are the same
/// on all architectures.
const SYS_FUTEX_WAKE: c_long = 454;
const SYS_FUTEX_WAIT: c_long = 455;
const SYS_FUTEX_REQUEUE: c_long = 456;
const SPURIOUS_WAKE_TIME: Duration = Duration::from_millis(100);
/// Maximum number of futexes in one futex_waitv(2) call.
const WAITV_MAX: usize = 128;
/// The futex(2) operations whose fifth argument is the address of a second futex word.
const WITH_SECOND_WORD: [c_int; 5] = [
    libc::FUTEX_REQUEUE,
    libc::FUTEX_CMP_REQUEUE,
    libc::FUTEX_WAKE_OP,
    libc::FUTEX_WAIT_REQUEUE_PI,
    libc::FUTEX_CMP_REQUEUE_PI,
];

/// The kernel's `struct futex_waitv`.
#[repr(C)]
struct Waiter {
    _value: u64,
    word: usize,
    flags: c_int,
}

replace! {
    fn [syscall](
        number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize
    ) -> c_long = |real| {
        // SAFETY: we forward the program's arguments, and the program upholds the system call's
        // contract.
        unsafe { catch(number, [a, b, c, d, e, f], real) }.unwrap_or_else(real)
    };
}

/// Handles the system calls that can affect cluster memory. Returns `None` if the call should go to
/// the kernel unchanged.
///
/// # Safety
/// The arguments must be valid for system call `number`.
#[inline]
unsafe fn catch(
    number: c_long,
    [a, b, c, d, e, f]: [usize; 6],
    real: impl FnOnce() -> c_long,
) -> Option<c_long> {
    let address = |pointer: *mut std::ffi::c_void| pointer.expose_provenance() as c_long;
    // Our seccomp filters would reject the `real` call for some reads and advice (see `raw_calls`).
    // SAFETY: the caller vouches for the arguments.
    let marked = || unsafe { raw_calls::call_with_marker(number, [a, b, c, d, e, f]) };
    match number {
        libc::SYS_futex => futex(a, b as c_int, c as u32, Time(pointer(d).cast()), e),
        SYS_FUTEX_WAKE | SYS_FUTEX_WAIT => is_shared(a, d as c_int).then(reject_futex),
        libc::SYS_futex_waitv => {
            // SAFETY: futex_waitv(2) requires `a` to point to `b` waiters.
            unsafe { has_shared_waiter(a, b as u32 as usize) }.then(reject_futex)
        }
        // SAFETY: futex_requeue(2) requires `a` to point to two waiters.
        SYS_FUTEX_REQUEUE => unsafe { has_shared_waiter(a, 2) }.then(reject_futex),
        libc::SYS_mmap => {
            let call = MapCall {
                start: pointer(a),
                len: b,
                protection: c as c_int,
                flags: d as c_int,
                file: e as c_int,
                offset: f as i64,
            };
            // SAFETY: the program upholds the contract of mmap(2).
            Some(address(unsafe {
                areas::map(&call, || pointer(real() as usize))
            }))
        }
        libc::SYS_munmap => areas::unmap(&covering(pointer(a), b)).map(c_long::from),
        libc::SYS_mremap => {
            // SAFETY: the program upholds the contract of mremap(2).
            unsafe { areas::remap(pointer(a), b, c, d as c_int, pointer(e)) }.map(address)
        }
        libc::SYS_madvise => {
            // SAFETY: the program upholds the contract of madvise(2).
            Some(unsafe { areas::advise(pointer(a), b, c as c_int, || marked() as c_int) }.into())
        }
        #[cfg(target_arch = "x86_64")]
        libc::SYS_fork => start_child(0, real),
        libc::SYS_clone => start_child(a as u64, real),
        libc::SYS_clone3 if a != 0 && b >= size_of::<u64>() => {
            // SAFETY: clone3(2) requires `a` to point to a `clone_args` struct, whose first field
            // holds the flags.
            start_child(unsafe { pointer(a).cast::<u64>().read() }, real)
        }
        libc::SYS_read | libc::SYS_pread64 => {
            let offset = (number == libc::SYS_pread64).then_some(d as i64);
            Some(reads::read_or(a as c_int, pointer(b), c, offset, marked) as c_long)
        }
        libc::SYS_readv | libc::SYS_preadv | libc::SYS_preadv2 => {
            let (offset, flags) = match number {
                libc::SYS_readv => (None, 0),
                libc::SYS_preadv => (Some(d as i64), 0),
                _ => (reads::explicit(d as i64), f as c_int),
            };
            let buffers = Buffers(pointer(b).cast());
            Some(
                reads::read_vectored_or(a as c_int, buffers, c as c_int, offset, flags, marked)
                    as c_long,
            )
        }
        libc::SYS_io_uring_setup | libc::SYS_io_setup => filter::reject_ring(),
        libc::SYS_process_vm_writev => filter::reject_foreign_write(),
        _ => None,
    }
}

fn start_child(flags: u64, real: impl FnOnce() -> c_long) -> Option<c_long> {
    if flags & libc::CLONE_VM as u64 != 0 {
        return None;
    }
    let pid = real();
    if pid == 0 {
        fork::begin_without_handlers();
    }
    Some(pid)
}

/// Whether this futex is in a shared object and could have waiters on other machines. A private
/// futex is used by a single process, so the local kernel handles it correctly.
#[inline]
fn is_shared(word: usize, flags: c_int) -> bool {
    flags & libc::FUTEX_PRIVATE_FLAG == 0 && views::at(pointer(word)).is_some()
}

/// Whether any futex in the `futex_waitv` array at address `waiters` is shared between machines.
///
/// # Safety
/// `waiters` must be 0 or point to `count` entries.
unsafe fn has_shared_waiter(waiters: usize, count: usize) -> bool {
    // SAFETY: the caller guarantees that there are `count` entries, and we read only those.
    let waiter = |at| unsafe { pointer(waiters).cast::<Waiter>().add(at).read() };
    waiters != 0
        && count <= WAITV_MAX
        && (0..count)
            .map(waiter)
            .any(|waiter| is_shared(waiter.word, waiter.flags))
}

#[inline]
fn futex(
    word: usize,
    flags: c_int,
    expected: u32,
    time: Time,
    second_word: usize,
) -> Option<c_long> {
    let operation = flags & libc::FUTEX_CMD_MASK;
    let uses_shared_word = is_shared(word, flags)
        || (WITH_SECOND_WORD.contains(&operation) && is_shared(second_word, flags));
    if !uses_shared_word {
        return None;
    }
    let clock = if flags & libc::FUTEX_CLOCK_REALTIME == 0 {
        libc::CLOCK_MONOTONIC
    } else {
        libc::CLOCK_REALTIME
    };
    let timeout = match operation {
        _ if !word.is_multiple_of(align_of::<AtomicU32>()) => return Some(fail(Errno::INVAL)),
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET => return Some(0),
        libc::FUTEX_WAIT => time.relative(),
        libc::FUTEX_WAIT_BITSET => time.on(clock),
        _ => return Some(reject_futex()),
    };
    let waited = SyncPtr(pointer(word).cast())
        .if_shared(|word, _| wait_for_change(word, expected, Wait::new(timeout)))?;
    Some(waited.map_or_else(|code| fail(Errno::from_raw_os_error(code)), |()| 0))
}

fn wait_for_change(word: &AtomicU32, expected: u32, wait: Wait) -> Result<(), c_int> {
    if word.load(SeqCst) != expected {
        return Err(libc::EAGAIN);
    }
    wait.until_interrupted(|wait, _| {
        word.load(SeqCst) != expected
            || (!wait.has_timeout() && wait.elapsed() >= SPURIOUS_WAKE_TIME)
    })
}

fn reject_futex() -> c_long {
    reject(
        Errno::NOSYS,
        "this futex operation does not work across machines: use FUTEX_WAIT and FUTEX_WAKE",
    )
}
