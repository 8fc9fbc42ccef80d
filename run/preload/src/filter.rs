//! Disables io_uring(7) and Linux AIO (io_setup(2)) with a seccomp(2) filter.
//!
//! Both let the kernel write to a buffer at any later time, without a page fault. If the pager has
//! revoked the page by then, the data is silently lost. We can't intercept these calls, because
//! liburing and libaio bypass the C library. The filter makes them fail with `ENOSYS`, so most
//! programs fall back to what they do on an older kernel. All descendant processes inherit the
//! filter.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};
use rustix::io::Errno;

use crate::failure::{Failure, errno, reject, warn};

/// The system calls that the filter rejects. The first two create a ring or an AIO context; the
/// others could still use an inherited ring.
const FORBIDDEN: [c_long; 4] = [
    libc::SYS_io_uring_setup,
    libc::SYS_io_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
];
/// This architecture's `AUDIT_ARCH_*` value from linux/audit.h.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xc000_00b7;
/// The exit code for a configuration error, the same that `mcomp run` uses.
const EXIT_CONFIG: c_int = 78;

/// Whether the seccomp filter is active. Relaxed ordering suffices: the flag only decides whether
/// we print an explanation, and the filter rejects the calls in any case.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

replace! {
    fn [io_uring_queue_init, io_uring_queue_init_params](
        entries: c_uint, ring: *mut c_void, options: usize
    ) -> c_int = |real| explain::<c_int>().map_or_else(real, |_| -libc::ENOSYS);
}

/// If the seccomp filter is active, prints why io_uring is unavailable and fails with `ENOSYS`, as
/// the filter would.
pub(crate) fn explain<T: Failure>() -> Option<T> {
    let message = "io_uring and io_setup could lose bytes of cluster memory, so they fail here: \
                   use read and write";
    IS_INSTALLED
        .load(Relaxed)
        .then(|| reject(Errno::NOSYS, message))
}

/// Installs the seccomp filter against io_uring and AIO, unless we have inherited it. Terminates
/// the program if that fails.
pub(crate) fn forbid_pinning_calls() {
    // SAFETY: we only probe with invalid arguments, so the calls have no effect.
    let is_forbidden =
        |call: &c_long| unsafe { libc::syscall(*call, 0, 0) } == -1 && errno() == libc::ENOSYS;
    let mut is_filtered = FORBIDDEN[..2].iter().all(is_forbidden) || install();
    if !is_filtered {
        // Without `CAP_SYS_ADMIN`, a process can install a filter only after it has set
        // `no_new_privs`. We try that second, because it disables setuid programs such as sudo.
        is_filtered = rustix::thread::set_no_new_privs(true).is_ok() && install();
    }
    if !is_filtered {
        warn(format_args!(
            "cannot forbid io_uring ({}): allow the system call seccomp",
            std::io::Error::last_os_error()
        ));
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(EXIT_CONFIG) };
    }
    IS_INSTALLED.store(true, Relaxed);
}

fn install() -> bool {
    let step = |code: u32, k: u32, jt: usize, jf: usize| sock_filter {
        code: code as u16,
        jt: jt as u8,
        jf: jf as u8,
        k,
    };
    let load = |offset: usize| step(BPF_LD | BPF_W | BPF_ABS, offset as u32, 0, 0);
    let mut steps = vec![
        load(std::mem::offset_of!(libc::seccomp_data, arch)),
        step(
            BPF_JMP | BPF_JEQ | BPF_K,
            ARCHITECTURE,
            0,
            FORBIDDEN.len() + 1,
        ),
        load(std::mem::offset_of!(libc::seccomp_data, nr)),
    ];
    steps.extend(FORBIDDEN.iter().enumerate().map(|(at, call)| {
        step(
            BPF_JMP | BPF_JEQ | BPF_K,
            *call as u32,
            FORBIDDEN.len() - at,
            0,
        )
    }));
    steps.push(step(BPF_RET | BPF_K, libc::SECCOMP_RET_ALLOW, 0, 0));
    steps.push(step(
        BPF_RET | BPF_K,
        libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32,
        0,
        0,
    ));
    let program = libc::sock_fprog {
        len: steps.len() as u16,
        filter: steps.as_mut_ptr(),
    };
    // Without `SPEC_ALLOW`, older kernels enable Spectre mitigations for any process with a filter,
    // which would slow the program down.
    let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: `program` points to valid BPF instructions, which the kernel copies during the call.
    unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            &raw const program,
        ) == 0
    }
}
