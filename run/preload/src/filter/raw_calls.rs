//! Rejects system calls on cluster memory that bypass our replacements for the C library's
//! functions. Inline assembly and the rustix crate make such *raw calls*, and so does code that
//! finds the original functions with dlsym(3). A raw read can lose data (see `reads`), and a raw
//! madvise(2) would leave old bytes where the program expects zeros.
//!
//! Before we map cluster memory, we install a seccomp(2) filter that fails `read`, `pread` and
//! harmful `madvise` calls on its address range. It fails the vectored reads on any memory, because
//! seccomp can't follow the pointer to their list of buffers. When the filter rejects a call that
//! one of our replacements has checked, we repeat it with a *marker*, which lets it pass. We can't
//! do that if another library wraps the call (see `wrappers`).
//!
//! A filter can't be removed, and it survives exec, after which its addresses are meaningless. So
//! unless the program asks for an address, we put cluster memory in a *window* of the address
//! space that other programs don't normally use. One filter covers the whole window, and a program
//! takes a different window than its ancestors.

use std::ffi::{c_int, c_long, c_void};
use std::mem::{offset_of, transmute};
use std::ops::Range;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::{ptr, slice};

use libc::{
    BPF_ADD, BPF_ALU, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_K, BPF_LDX, BPF_LSH, BPF_MEM, BPF_MISC,
    BPF_RSH, BPF_ST, BPF_TAX, BPF_X, seccomp_data, sock_filter,
};
use mcomp_keeper::KeeperError;
use rustix::io::Errno;
use rustix::mm::{Advice, MapFlags, madvise};

use super::{ALLOW, argument_offset, fail_with, install, jump, load, skip_unless, step, wrappers};
use crate::failure::{errno, set_errno};
use crate::pages::{self, PAGE, pointer};
use crate::real::{self, RealFn};
use crate::threads;

/// The error of a rejected call. `ENOSYS` won't do, because glibc's `preadv2` translates it.
const REJECTED: Errno = Errno::NOTSUP;
/// The marker that exempts a call from the filters. We pass it in the upper half of an argument of
/// type `int`, where the kernel ignores it.
const MARKER: u32 = u32::from_be_bytes(*b"mcmp");
/// The filters compare addresses in units of 16 MiB, which fit into a 32-bit BPF register.
const UNIT_BITS: u32 = 24;
const UNIT: usize = 1 << UNIT_BITS;
/// We divide the address space into `PARTS` equal parts, and use those in `WINDOWS`. On x86-64,
/// they are the addresses from 64 to 80 TiB. Go, V8 and mimalloc pick random addresses below that,
/// and the kernel places executables and libraries above it, or far below it.
const PARTS: usize = 128;
const WINDOWS: Range<usize> = 64..80;
/// How many random addresses in the window we try before we let the kernel choose one.
const PLACEMENT_ATTEMPTS: usize = 16;
/// The madvise(2) advice that would destroy cluster memory or leak it to a child (see `areas`).
const HARMFUL_ADVICE: [c_int; 2] = [libc::MADV_REMOVE, libc::MADV_DOFORK];
const PTHREAD_CANCEL_ASYNCHRONOUS: c_int = 1;

/// A filtered system call, with the indices of the arguments that the filter looks at.
struct Call {
    number: c_long,
    /// The argument that can carry [`MARKER`].
    marker: usize,
    /// The address of the affected memory, whose length is the next argument. `None` if the call
    /// takes a list of buffers.
    address: Option<usize>,
}

const CALLS: [Call; 6] = [
    Call::new(libc::SYS_read, 0, Some(1)),
    Call::new(libc::SYS_pread64, 0, Some(1)),
    Call::new(libc::SYS_readv, 0, None),
    Call::new(libc::SYS_preadv, 0, None),
    Call::new(libc::SYS_preadv2, 0, None),
    MADVISE,
];
const MADVISE: Call = Call::new(libc::SYS_madvise, 2, Some(0));

impl Call {
    const fn new(number: c_long, marker: usize, address: Option<usize>) -> Call {
        Call {
            number,
            marker,
            address,
        }
    }
}

static REAL_SYSCALL: RealFn = RealFn::new("syscall\0");
/// The addresses of the code whose system calls pass our filters without a marker. It reads for its
/// own purposes into the calling thread's stack, which the program might have put in the heap.
static TRUSTED_CODE: OnceLock<Vec<Range<usize>>> = OnceLock::new();
static WINDOW: OnceLock<Range<usize>> = OnceLock::new();
/// The addresses for which this program has installed filters. We take this lock only while we hold
/// the global state lock, so fork(2) can't copy it in a locked state.
static FILTERED: Mutex<Vec<Range<usize>>> = Mutex::new(Vec::new());

unsafe extern "C-unwind" {
    fn pthread_setcanceltype(kind: c_int, earlier: *mut c_int) -> c_int;
}

/// Does everything that needs the dynamic linker's locks, because taking them later could deadlock.
pub(crate) fn start() {
    REAL_SYSCALL.get();
    wrappers::find();
    TRUSTED_CODE.get_or_init(|| {
        let linker = real::segment_at(RealFn::new("_dl_debug_state\0").get().addr());
        let this_library = real::segment_at((start as *const ()).addr());
        // glibc reads /proc and its own configuration with this private function.
        let private_read = RealFn::new("__read_nocancel\0").code();
        let ranges = [linker, this_library, private_read];
        ranges.into_iter().flatten().collect()
    });
}

/// Reserves an address range for cluster memory, and makes raw calls on it fail. The arguments are
/// those of [`pages::reserve`]. The caller must hold the global state lock.
///
/// # Safety
/// With `MAP_FIXED`, the program must no longer be using the pages in that range.
pub(crate) unsafe fn reserve_filtered(
    start: usize,
    len: usize,
    flags: MapFlags,
) -> Result<Range<usize>, KeeperError> {
    let window = WINDOW.get_or_init(find_window);
    let mut pages = None;
    if start == 0 && flags.is_empty() {
        pages = reserve_within(window, len);
    }
    let pages = match pages {
        Some(pages) => pages,
        // SAFETY: the caller guarantees that `MAP_FIXED` replaces no pages that are in use.
        None => unsafe { reserve_usable(start, len, flags) }?,
    };
    let mut filtered = FILTERED.lock().unwrap_or_else(PoisonError::into_inner);
    let covers = |range: &Range<usize>| range.start <= pages.start && pages.end <= range.end;
    if filtered.iter().any(covers) {
        return Ok(pages);
    }
    let mut range = round_to_units(&pages);
    if window.contains(&pages.start) {
        range = window.start..range.end.max(window.end);
    }
    let installed = install_filter(&CALLS, &range, &HARMFUL_ADVICE);
    // SAFETY: we have just reserved the pages, and nobody uses them.
    installed.inspect_err(|_| unsafe { pages::release(&pages) })?;
    filtered.push(range);
    Ok(pages)
}

/// Like [`pages::reserve`], but fails if an ancestor had its heap at these addresses. The filter
/// that we have inherited from it (see [`reject_zeroing`]) would keep `mcomp_pager` from dropping
/// page table entries there, which it must do to hide cached pages that might have become stale.
///
/// # Safety
/// With `MAP_FIXED`, the program must no longer be using the pages in that range.
unsafe fn reserve_usable(
    start: usize,
    len: usize,
    flags: MapFlags,
) -> Result<Range<usize>, KeeperError> {
    // SAFETY: the caller guarantees that `MAP_FIXED` replaces no pages that are in use.
    let pages = unsafe { pages::reserve(start, len, flags) }.map_err(explain_no_addresses)?;
    // SAFETY: we have just reserved the pages, so they have no contents to lose.
    let probe = unsafe { madvise(pointer(pages.start), len, Advice::LinuxDontneedLocked) };
    if probe != Err(REJECTED) {
        return Ok(pages);
    }
    // SAFETY: nobody uses the pages yet.
    unsafe { pages::release(&pages) };
    let message = format!(
        "cannot map cluster memory at {:#x}, where an ancestor of this program had its heap: \
         let mmap choose the address",
        pages.start
    );
    Err(KeeperError::new(Errno::NOMEM, message))
}

/// Rejects raw `MADV_DONTNEED` on the heap at `pages`. The program would expect zeros afterwards,
/// but the kernel only drops the page table entries of such a shared mapping.
///
/// This is a separate filter because it must not cover shared objects. After exec, the next program
/// might map an object at the same address, and `mcomp_pager` needs this advice for it.
pub(crate) fn reject_zeroing(pages: &Range<usize>) -> Result<(), KeeperError> {
    let advice = [libc::MADV_DONTNEED, libc::MADV_DONTNEED_LOCKED];
    install_filter(&[MADVISE], &round_to_units(pages), &advice)
}

fn round_to_units(pages: &Range<usize>) -> Range<usize> {
    pages.start / UNIT * UNIT..pages.end.next_multiple_of(UNIT)
}

fn install_filter(
    calls: &[Call],
    range: &Range<usize>,
    advice: &[c_int],
) -> Result<(), KeeperError> {
    // The kernel gives the other threads all of this thread's filters along with the new one, so a
    // sandbox that was meant for this thread would spread to them. We fail with the error that the
    // kernel returns in the opposite case, where another thread has a filter that this one lacks.
    let result = if threads::any_has_fewer_filters() {
        Err(Errno::SRCH.into())
    } else {
        install(&compile(calls, range, advice))
    };
    result.map_err(|error| {
        let reason = match Errno::from_io_error(&error) {
            Some(Errno::SRCH) => "a thread has a filter of its own: install that one for all \
                threads, or later"
                .to_owned(),
            Some(Errno::NOMEM) => "this process has too many filters: let mmap choose the \
                addresses, and call exec less often"
                .to_owned(),
            _ => format!("{error}: allow the system call seccomp"),
        };
        let message = format!("cannot protect cluster memory with a seccomp filter: {reason}");
        KeeperError::new(Errno::NOMEM, message)
    })
}

fn explain_no_addresses(errno: Errno) -> KeeperError {
    if errno == Errno::NOMEM {
        KeeperError::new(errno, "not enough address space: see `ulimit -v`")
    } else {
        errno.into()
    }
}

/// Returns the first window that no inherited filter covers, or the last window if all are covered.
fn find_window() -> Range<usize> {
    // The kernel puts the `AT_RANDOM` bytes on the main stack, at the top of the address space.
    // SAFETY: `getauxval` has no preconditions.
    let stack = unsafe { libc::getauxval(libc::AT_RANDOM) } as usize;
    let size = stack.next_power_of_two() / PARTS;
    let is_free = |part: &usize| {
        let middle = pointer(part * size + size / 2);
        // SAFETY: an empty slice needs no memory behind it.
        let nothing: &mut [u8] = unsafe { slice::from_raw_parts_mut(middle.cast(), 0) };
        // Without a filter, this fails with `EBADF`, because `CWD` isn't a real descriptor.
        rustix::io::read(rustix::fs::CWD, nothing) != Err(REJECTED)
    };
    let part = WINDOWS.into_iter().find(is_free).unwrap_or(WINDOWS.end - 1);
    part * size..(part + 1) * size
}

/// Reserves `len` bytes at a random address in `window`, or at its start if they don't fit.
fn reserve_within(window: &Range<usize>, len: usize) -> Option<Range<usize>> {
    let choices = window.len().saturating_sub(len) / PAGE + 1;
    for _ in 0..PLACEMENT_ATTEMPTS {
        let start = window.start + getrandom::u64().ok()? as usize % choices * PAGE;
        // SAFETY: with `FIXED_NOREPLACE`, no existing mapping is replaced.
        if let Ok(pages) = unsafe { reserve_usable(start, len, MapFlags::FIXED_NOREPLACE) } {
            return Some(pages);
        }
    }
    None
}

/// Builds the classic BPF program that rejects raw `calls` on `range`. It rejects
/// madvise(2) only with the given `advice`.
fn compile(calls: &[Call], range: &Range<usize>, advice: &[c_int]) -> Vec<sock_filter> {
    // We look at the call's number first. The kernel then knows that the result for other calls
    // doesn't depend on their arguments, and doesn't run the filter for them.
    let mut steps = vec![load(offset_of!(seccomp_data, nr))];
    let numbers: Vec<c_int> = calls.iter().map(|call| call.number as c_int).collect();
    steps.extend(allow_unless_one_of(&numbers));
    for code in TRUSTED_CODE.get().into_iter().flatten() {
        steps.extend(allow_calls_from(code));
    }
    for call in calls {
        let mut checks = vec![
            load(argument_offset(call.marker) + size_of::<u32>()),
            skip_unless(MARKER, 1),
            ALLOW,
        ];
        if call.number == libc::SYS_madvise {
            checks.push(load(argument_offset(2)));
            checks.extend(allow_unless_one_of(advice));
        }
        if let Some(address) = call.address {
            checks.extend(allow_memory_outside(range, address));
        }
        checks.push(fail_with(REJECTED));
        steps.push(load(offset_of!(seccomp_data, nr)));
        steps.push(skip_unless(call.number as u32, checks.len()));
        steps.extend(checks);
    }
    steps
}

/// Returns BPF steps that allow the call unless the loaded value is one of `values`.
fn allow_unless_one_of(values: &[c_int]) -> Vec<sock_filter> {
    let mut steps = Vec::new();
    for (index, value) in values.iter().enumerate() {
        steps.push(jump(
            BPF_JEQ,
            value.cast_unsigned(),
            values.len() - index,
            0,
        ));
    }
    steps.push(ALLOW);
    steps
}

/// Returns BPF steps that allow the call if its instruction pointer is in `code`. BPF compares 32
/// bits at a time, so we repeat the steps for each upper half that the addresses have.
fn allow_calls_from(code: &Range<usize>) -> Vec<sock_filter> {
    let offset = offset_of!(seccomp_data, instruction_pointer);
    let mut steps = Vec::new();
    for upper in code.start >> 32..=code.end >> 32 {
        let first = code.start.max(upper << 32);
        let last = code.end.min(((upper + 1) << 32) - 1);
        steps.extend([
            load(offset + size_of::<u32>()),
            skip_unless(upper as u32, 4),
            load(offset),
            jump(BPF_JGE, first as u32, 0, 2),
            jump(BPF_JGT, last as u32, 1, 0),
            ALLOW,
        ]);
    }
    steps
}

/// Returns BPF steps that allow the call if its memory is outside `range`. Because we compute in
/// units, they can also withhold that from memory that ends shortly before the range.
fn allow_memory_outside(range: &Range<usize>, address_argument: usize) -> Vec<sock_filter> {
    let first_unit = (range.start / UNIT) as u32;
    let end_unit = (range.end / UNIT) as u32;
    let mut steps = Vec::new();
    steps.extend(load_in_units(address_argument));
    steps.extend([jump(BPF_JGE, end_unit, 0, 1), ALLOW, step(BPF_ST, 0)]);
    steps.extend(load_in_units(address_argument + 1));
    steps.extend([
        step(BPF_LDX | BPF_MEM, 0),
        step(BPF_ALU | BPF_ADD | BPF_X, 0),
        // The address and the length were both rounded down, so their sum can be one unit short.
        step(BPF_ALU | BPF_ADD | BPF_K, 1),
        jump(BPF_JGE, first_unit, 1, 0),
        ALLOW,
    ]);
    steps
}

/// Returns BPF steps that load a 64-bit argument, divided by [`UNIT`]. That drops the top byte,
/// which on AArch64 can hold a pointer tag.
fn load_in_units(argument: usize) -> [sock_filter; 6] {
    [
        load(argument_offset(argument)),
        step(BPF_ALU | BPF_RSH | BPF_K, UNIT_BITS),
        step(BPF_MISC | BPF_TAX, 0),
        load(argument_offset(argument) + size_of::<u32>()),
        step(BPF_ALU | BPF_LSH | BPF_K, u32::BITS - UNIT_BITS),
        step(BPF_ALU | BPF_ADD | BPF_X, 0),
    ]
}

/// Makes the `real` call. If a filter rejects it, we repeat it with the marker.
///
/// # Safety
/// `number` and `arguments` must describe the same call as `real`, and it must be one of [`CALLS`].
#[inline]
pub(crate) unsafe fn retry_if_rejected(
    number: c_long,
    arguments: [usize; 6],
    real: impl FnOnce() -> isize,
) -> isize {
    let earlier_errno = errno();
    let result = real();
    if result != -1 || errno() != REJECTED.raw_os_error() {
        return result;
    }
    if let Some(failure) = wrappers::reject_if_wrapped(number) {
        return failure;
    }
    set_errno(earlier_errno);
    if number == libc::SYS_madvise {
        // SAFETY: the caller vouches for the arguments.
        return unsafe { call_with_marker(number, arguments) };
    }
    let mut cancel_type = 0;
    // SAFETY: the caller vouches for the arguments. A read is a cancellation point, so like glibc
    // before 2.41, we allow asynchronous cancellation while the thread is in the system call.
    unsafe {
        pthread_setcanceltype(PTHREAD_CANCEL_ASYNCHRONOUS, &raw mut cancel_type);
        let result = call_with_marker(number, arguments);
        pthread_setcanceltype(cancel_type, ptr::null_mut());
        result
    }
}

/// Makes a system call that our filters let pass. Like syscall(2), it returns -1 and sets `errno`
/// on failure.
///
/// # Safety
/// The arguments must be valid for system call `number`.
pub(crate) unsafe fn call_with_marker(number: c_long, mut arguments: [usize; 6]) -> isize {
    type Syscall = unsafe extern "C-unwind" fn(c_long, ...) -> isize;
    for call in &CALLS {
        if call.number == number {
            let value = arguments[call.marker] as u32;
            arguments[call.marker] = ((MARKER as usize) << 32) | value as usize;
        }
    }
    let [a, b, c, d, e, f] = arguments;
    // SAFETY: every version of glibc defines `syscall`, with this signature.
    unsafe { transmute::<*mut c_void, Syscall>(REAL_SYSCALL.get())(number, a, b, c, d, e, f) }
}
