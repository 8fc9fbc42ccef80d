//! Installs a seccomp(2) filter that blocks system calls which could silently lose data in cluster
//! memory, such as `O_DIRECT` reads and io_uring. All descendant processes inherit the filter.
//!
//! In these calls, the kernel *pins* the pages of the user's buffer (see `pin_user_pages` in its
//! documentation), and writes to them later without going through the page table. Our pager, the
//! process that caches cluster memory on this machine, relies on the page table to notice writes,
//! and can't tell that a page is pinned. If it has evicted or write-protected the page in the
//! meantime, the written data is lost.
//!
//! Interposing libc functions wouldn't be enough, because stdio, POSIX AIO and liburing make their
//! system calls directly. We do interpose some, mainly to print why the call has failed.
//!
//! The filter can't see which memory a call will use, so it rejects these calls for local memory
//! too. We return the errors that systems without the feature return, because programs tend to have
//! a fallback for those. Calls that only *read* from pinned pages, such as direct writes to a file,
//! vmsplice(2) and process_vm_readv(2), are safe, because an evicted page keeps its contents.
//!
//! This filter doesn't see what a descriptor refers to, so `reads` and `raw_calls` handle the
//! ordinary reads that pin pages. Nor does it apply to processes outside the run. `heap` keeps
//! those out, unless they run as root. The filters guard against accidents and are no sandbox: a
//! program could evade them with the system calls of a 32-bit ABI.

pub(crate) mod raw_calls;
pub(crate) mod wrappers;

use std::ffi::{c_int, c_long, c_uint, c_ulong, c_void};
use std::mem::offset_of;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::{io, ptr};

use libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, mmsghdr, msghdr,
    seccomp_data, sock_filter,
};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, FdFlags};

use crate::failure::{CallGuard, Failure, errno, fail_start, reject, warn};

/// A seccomp rule: the system call number, the conditions on its arguments that must all hold for
/// us to reject the call, and the error that it then returns.
struct Rule(c_long, &'static [Condition], Errno);

/// A test on one argument of a system call. It holds if `args[argument] & mask == value`, or, if it
/// is negated, if the two differ.
struct Condition {
    argument: usize,
    mask: u32,
    value: u32,
    is_negated: bool,
}

impl Condition {
    fn holds_for(&self, argument: u32) -> bool {
        (argument & self.mask == self.value) != self.is_negated
    }
}

/// Matches the ioctl(2) requests that we reject. Many drivers pin the caller's pages, among them
/// those for GPUs, RDMA, VFIO, NVMe and cameras. They are too many to list, so we instead list the
/// request types that are safe (see ioctl-number.rst in the kernel's documentation).
const IS_DRIVER_REQUEST: &[Condition] = &[
    // Terminals, and generic requests such as `FIONREAD` and `FIONBIO`.
    is_not_of_type(b'T'),
    // Sockets and epoll.
    is_not_of_type(0x89),
    is_not_of_type(0x8a),
    // File flags, extents and reflinks, and the geometry of block devices.
    is_not_of_type(b'f'),
    is_not_of_type(b'X'),
    is_not_of_type(0x94),
    is_not_of_type(0x12),
    // These file requests share their types with drivers, so we allow them one by one.
    is_not_request(FIBMAP),
    is_not_request(FIGETBSZ),
    is_not_request(libc::FS_IOC_GETVERSION as c_int),
    // userfaultfd, perf events, namespaces and pidfds.
    is_not_of_type(0xaa),
    is_not_of_type(b'$'),
    is_not_of_type(0xb7),
    is_not_of_type(0xff),
];
/// The ioctl(2) requests for a file's block numbers and block size, from linux/fs.h.
const FIBMAP: c_int = 1;
const FIGETBSZ: c_int = 2;
/// The socket option that makes the kernel decrypt TLS records directly into the reader's buffer.
const SOL_TLS: c_int = 282;
const TLS_RX: c_int = 2;

const RULES: &[Rule] = &[
    Rule(libc::SYS_io_uring_setup, &[], Errno::NOSYS),
    // Blocking `io_uring_setup` isn't enough, because a process could have inherited a ring.
    Rule(libc::SYS_io_uring_enter, &[], Errno::NOSYS),
    Rule(libc::SYS_io_uring_register, &[], Errno::NOSYS),
    Rule(libc::SYS_io_setup, &[], Errno::NOSYS),
    Rule(libc::SYS_process_vm_writev, &[], Errno::PERM),
    #[cfg(target_arch = "x86_64")]
    Rule(libc::SYS_open, &[reads_directly(1)], Errno::INVAL),
    Rule(libc::SYS_openat, &[reads_directly(2)], Errno::INVAL),
    Rule(
        libc::SYS_open_by_handle_at,
        &[reads_directly(2)],
        Errno::INVAL,
    ),
    // openat2(2) passes its flags in a struct, which seccomp can't read. We can't check for
    // `O_DIRECT`, so we reject the call entirely.
    Rule(libc::SYS_openat2, &[], Errno::NOSYS),
    Rule(
        libc::SYS_fcntl,
        &[equals(1, libc::F_SETFL), has(2, libc::O_DIRECT)],
        Errno::INVAL,
    ),
    Rule(libc::SYS_ioctl, IS_DRIVER_REQUEST, Errno::PERM),
    Rule(
        libc::SYS_socket,
        &[equals(0, libc::AF_ALG)],
        Errno::AFNOSUPPORT,
    ),
    Rule(
        libc::SYS_socket,
        &[equals(0, libc::AF_XDP)],
        Errno::AFNOSUPPORT,
    ),
    Rule(
        libc::SYS_setsockopt,
        &[equals(1, SOL_TLS), equals(2, TLS_RX)],
        Errno::NOPROTOOPT,
    ),
];
/// This architecture's `AUDIT_ARCH_*` value from linux/audit.h.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xc000_00b7;
const NO_DIRECT_READS: &str =
    "a read with O_DIRECT could lose bytes of cluster memory: open the file without O_DIRECT";

/// Whether the seccomp filter is active. Relaxed ordering suffices, because the flag is set before
/// `main` runs.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

replace! {
    fn [io_uring_queue_init, io_uring_queue_init_params](
        entries: c_uint, ring: *mut c_void, options: usize
    ) -> c_int = |real| reject_ring::<c_int>().map_or_else(real, |_| -libc::ENOSYS);
    fn [process_vm_writev](
        pid: c_int, local: usize, local_count: usize, remote: usize, count: usize, flags: usize
    ) -> isize = |real| reject_foreign_write().unwrap_or_else(real);

    fn [ioctl](file: c_int, request: c_ulong, argument: usize) -> c_int = |real| {
        // The kernel ignores the upper half of the request.
        explain_ioctl(request as u32);
        real()
    };

    // A process that isn't under our seccomp filter could open a file with `O_DIRECT` and pass us
    // the descriptor over a Unix socket, so we check all received descriptors.
    fn [recvmsg](socket: c_int, message: *mut msghdr, flags: c_int) -> isize = |real| {
        let len = real();
        if len >= 0 {
            // SAFETY: the call succeeded, so the kernel has filled in the message.
            unsafe { check_received(message) };
        }
        len
    };
    fn [recvmmsg](
        socket: c_int, messages: *mut mmsghdr, room: c_uint, flags: c_int, timeout: usize
    ) -> c_int = |real| {
        let count = real();
        for index in 0..count.max(0) as usize {
            // SAFETY: the kernel has filled in the first `count` messages.
            unsafe { check_received(&raw const (*messages.add(index)).msg_hdr) };
        }
        count
    };
}

const fn equals(argument: usize, value: c_int) -> Condition {
    Condition {
        argument,
        mask: u32::MAX,
        value: value.cast_unsigned(),
        is_negated: false,
    }
}

const fn has(argument: usize, flag: c_int) -> Condition {
    Condition {
        mask: flag.cast_unsigned(),
        ..equals(argument, flag)
    }
}

/// Matches open(2) flags that have `O_DIRECT`, unless the file is opened only for writing.
const fn reads_directly(argument: usize) -> Condition {
    Condition {
        mask: (libc::O_DIRECT | libc::O_WRONLY).cast_unsigned(),
        ..equals(argument, libc::O_DIRECT)
    }
}

/// Matches all ioctl(2) requests except this one.
const fn is_not_request(request: c_int) -> Condition {
    Condition {
        is_negated: true,
        ..equals(1, request)
    }
}

/// Matches all ioctl(2) requests except those with this type byte, which identifies the driver.
const fn is_not_of_type(kind: u8) -> Condition {
    Condition {
        mask: 0xff00,
        ..is_not_request((kind as c_int) << 8)
    }
}

fn is_direct_reader(flags: c_int) -> bool {
    reads_directly(0).holds_for(flags.cast_unsigned())
}

/// If the filter is active, prints `message` and fails with `errno`, as the filter would.
fn explain<T: Failure>(errno: Errno, message: &str) -> Option<T> {
    IS_INSTALLED.load(Relaxed).then(|| reject(errno, message))
}

pub(crate) fn reject_ring<T: Failure>() -> Option<T> {
    let message = "io_uring and io_setup could lose bytes of cluster memory, so they fail here: \
                   use read and write";
    explain(Errno::NOSYS, message)
}

pub(crate) fn reject_foreign_write<T: Failure>() -> Option<T> {
    let message = "process_vm_writev could lose bytes of cluster memory, so it fails here: use \
                   shared memory or a socket";
    explain(Errno::PERM, message)
}

/// Explains why the filter is about to reject this ioctl(2) request, if it is. We do so only once,
/// because libraries probe for many devices. The flag guards no other data, so Relaxed suffices.
fn explain_ioctl(request: u32) {
    static HAS_EXPLAINED: AtomicBool = AtomicBool::new(false);
    let is_rejected = IS_INSTALLED.load(Relaxed)
        && IS_DRIVER_REQUEST
            .iter()
            .all(|condition| condition.holds_for(request));
    if is_rejected && !HAS_EXPLAINED.swap(true, Relaxed) {
        let _guard = CallGuard::begin();
        warn(format_args!(
            "a device such as a GPU could lose bytes of cluster memory, so its ioctl {request:#x} \
             fails here: run the program without `mcomp run`, and use mcomp's own library"
        ));
    }
}

pub(crate) fn reject_direct_open(flags: c_int) -> Option<c_int> {
    if !is_direct_reader(flags) {
        return None;
    }
    explain(Errno::INVAL, NO_DIRECT_READS)
}

pub(crate) fn reject_direct_fcntl(command: c_int, flags: usize) -> Option<c_int> {
    if command != libc::F_SETFL || flags as c_int & libc::O_DIRECT == 0 {
        return None;
    }
    explain(Errno::INVAL, NO_DIRECT_READS)
}

/// Installs the seccomp filter, unless we have inherited it. Terminates the program if that fails.
pub(crate) fn forbid_pinning_calls() {
    // Probe for an inherited filter: it would fail this call with `EINVAL`, whereas the kernel
    // itself returns `EBADF`.
    // SAFETY: the descriptor is invalid, so the call has no effect.
    unsafe { libc::syscall(libc::SYS_fcntl, -1, libc::F_SETFL, libc::O_DIRECT) };
    if errno() != libc::EINVAL
        && let Err(error) = install(&compile(RULES)).and_then(|()| check_inherited())
    {
        fail_start(format_args!(
            "cannot forbid io_uring and direct reads ({error}): allow the system call seccomp, and \
             mount /proc"
        ));
    }
    IS_INSTALLED.store(true, Relaxed);
}

/// Disables any descriptors that were opened for `O_DIRECT` reads before the filter was installed.
fn check_inherited() -> io::Result<()> {
    for entry in std::fs::read_dir("/proc/self/fd")? {
        if let Ok(file) = entry?.file_name().to_string_lossy().parse() {
            disable_if_direct(file);
        }
    }
    Ok(())
}

/// Disables any descriptors for `O_DIRECT` reads that arrived with this message (`SCM_RIGHTS`).
///
/// # Safety
/// `message` must have just been filled in by recvmsg(2).
unsafe fn check_received(message: *const msghdr) {
    // SAFETY: the kernel has written well-formed control messages, each with its length.
    unsafe {
        let mut header = libc::CMSG_FIRSTHDR(message);
        while !header.is_null() {
            let control = header.read_unaligned();
            let has_files =
                control.cmsg_level == libc::SOL_SOCKET && control.cmsg_type == libc::SCM_RIGHTS;
            if has_files && IS_INSTALLED.load(Relaxed) {
                let files = libc::CMSG_DATA(header).cast::<RawFd>();
                let count = (control.cmsg_len - libc::CMSG_LEN(0) as usize) / size_of::<RawFd>();
                for index in 0..count {
                    disable_if_direct(files.add(index).read_unaligned());
                }
            }
            header = libc::CMSG_NXTHDR(message, header);
        }
    }
}

/// If the descriptor `number` is open for `O_DIRECT` reads, makes all I/O on it fail with `EBADF`.
/// We can't just clear `O_DIRECT`, because the flag belongs to the open file description, which we
/// share with the process that opened the file.
fn disable_if_direct(number: RawFd) {
    // SAFETY: `number` isn't negative. If it has been closed, the calls just fail.
    let file = unsafe { BorrowedFd::borrow_raw(number) };
    let flags = rustix::fs::fcntl_getfl(file).unwrap_or(OFlags::empty());
    // On a pipe, `O_DIRECT` selects packet mode, which is harmless.
    if !is_direct_reader(flags.bits().cast_signed()) || rustix::fs::tell(file) == Err(Errno::SPIPE)
    {
        return;
    }
    let _guard = CallGuard::begin();
    warn(format_args!(
        "descriptor {number} is disabled, because {NO_DIRECT_READS}"
    ));
    let closes_on_exec = rustix::io::fcntl_getfd(file) == Ok(FdFlags::CLOEXEC);
    let flags = if closes_on_exec { libc::O_CLOEXEC } else { 0 };
    // SAFETY: the program hasn't used this descriptor yet. We replace it rather than close it if we
    // can, so that its number isn't reused for another file.
    unsafe {
        match rustix::fs::open(c"/dev/null", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
            Ok(inert) => libc::dup3(inert.as_raw_fd(), number, flags),
            Err(_) => libc::close(number),
        };
    }
}

/// Installs a seccomp filter for all threads. The `rules` are classic BPF steps, which run only for
/// calls of this architecture. A call that they don't decide is allowed.
fn install(rules: &[sock_filter]) -> io::Result<()> {
    let mut steps = vec![
        load(offset_of!(seccomp_data, arch)),
        jump(BPF_JEQ, ARCHITECTURE, 1, 0),
        ALLOW,
    ];
    steps.extend(rules);
    steps.push(ALLOW);
    let program = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    // Without `SPEC_ALLOW`, older kernels enable Spectre mitigations for any process with a filter,
    // which would slow the program down.
    let flags = libc::SECCOMP_FILTER_FLAG_TSYNC
        | libc::SECCOMP_FILTER_FLAG_TSYNC_ESRCH
        | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: `program` points to valid BPF instructions, which the kernel copies during the call.
    let set = || unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, ptr::from_ref(&program)) };
    let mut result = set();
    // Without `CAP_SYS_ADMIN`, a process can install a filter only after it has set `no_new_privs`.
    // We set that only after the first attempt has failed, because it breaks setuid programs such
    // as sudo.
    if result != 0 && errno() == libc::EACCES {
        rustix::thread::set_no_new_privs(true)?;
        result = set();
    }
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Translates `rules` to classic BPF.
fn compile(rules: &[Rule]) -> Vec<sock_filter> {
    // We build the program backwards, so that we know how many steps each jump has to skip.
    let mut steps = Vec::new();
    for Rule(call, conditions, errno) in rules {
        let rule_end = steps.len();
        steps.push(fail_with(*errno));
        for condition in *conditions {
            let mut jump = skip_unless(condition.value, steps.len() - rule_end);
            if condition.is_negated {
                std::mem::swap(&mut jump.jt, &mut jump.jf);
            }
            steps.push(jump);
            steps.push(step(BPF_ALU | BPF_AND | BPF_K, condition.mask));
            steps.push(load(argument_offset(condition.argument)));
        }
        steps.push(skip_unless(*call as u32, steps.len() - rule_end));
        steps.push(load(offset_of!(seccomp_data, nr)));
    }
    steps.reverse();
    steps
}

/// The BPF step that ends the filter and allows the call.
const ALLOW: sock_filter = step(BPF_RET | BPF_K, libc::SECCOMP_RET_ALLOW);

fn fail_with(errno: Errno) -> sock_filter {
    let result = libc::SECCOMP_RET_ERRNO | errno.raw_os_error().cast_unsigned();
    step(BPF_RET | BPF_K, result)
}

const fn step(code: u32, k: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

/// Loads the 32 bits at `offset` in the kernel's `struct seccomp_data`.
fn load(offset: usize) -> sock_filter {
    step(BPF_LD | BPF_W | BPF_ABS, offset as u32)
}

/// Returns the offset of a system call's 64-bit argument. Its lower half comes first, because all
/// supported architectures are little-endian.
fn argument_offset(argument: usize) -> usize {
    offset_of!(seccomp_data, args) + argument * size_of::<u64>()
}

/// Compares the loaded value with `value`, and then skips `if_true` or `if_false` steps.
fn jump(comparison: u32, value: u32, if_true: usize, if_false: usize) -> sock_filter {
    sock_filter {
        jt: u8::try_from(if_true).expect("the filter is short"),
        jf: u8::try_from(if_false).expect("the filter is short"),
        ..step(BPF_JMP | comparison | BPF_K, value)
    }
}

fn skip_unless(value: u32, skipped_steps: usize) -> sock_filter {
    jump(BPF_JEQ, value, 0, skipped_steps)
}
