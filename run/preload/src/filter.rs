//! The refusal of io_uring(7) and of io_setup(2).
//!
//! Both let the kernel store to pages without a fault, and at any later time. The pager may have
//! taken the pages by then, so the bytes would be lost in silence. Their libraries bypass the C
//! library, so a filter of seccomp(2) makes the calls fail with `ENOSYS`. Most programs continue as
//! on an older kernel. All descendants inherit the filter.

use std::ffi::{c_int, c_long, c_uint, c_void};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter};
use rustix::io::Errno;

use crate::failure::{Failure, errno, reject, say};

/// The calls that fail. Without the first two, a program gets no ring of its own.
const FORBIDDEN: [c_long; 4] = [
    libc::SYS_io_uring_setup,
    libc::SYS_io_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
];
/// `AUDIT_ARCH_*` of linux/audit.h.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xc000_003e;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xc000_00b7;
/// Exit code for a wrong configuration, as that of `mcomp run`.
const EXIT_CONFIG: c_int = 78;

/// Relaxed: the filter itself refuses the calls.
static IS_INSTALLED: AtomicBool = AtomicBool::new(false);

replace! {
    fn [io_uring_queue_init, io_uring_queue_init_params](
        entries: c_uint, ring: *mut c_void, options: usize
    ) -> c_int = |real| explain::<c_int>().map_or_else(real, |_| -libc::ENOSYS);
}

/// Fails as the filter would, and says why.
pub(crate) fn explain<T: Failure>() -> Option<T> {
    let message = "io_uring and io_setup could lose bytes of cluster memory, so they fail here: \
                   use read and write";
    IS_INSTALLED
        .load(Relaxed)
        .then(|| reject(Errno::NOSYS, message))
}

/// Installs the filter, unless an ancestor has. Ends the program if that fails.
pub(crate) fn forbid_pinning_calls() {
    // SAFETY: the arguments are invalid, so the calls have no effect.
    let is_forbidden =
        |call: &c_long| unsafe { libc::syscall(*call, 0, 0) } == -1 && errno() == libc::ENOSYS;
    let mut is_filtered = FORBIDDEN[..2].iter().all(is_forbidden) || install();
    if !is_filtered {
        // Only an administrator may install a filter and keep the effect of setuid bits.
        is_filtered = rustix::thread::set_no_new_privs(true).is_ok() && install();
    }
    if !is_filtered {
        say(format_args!(
            "cannot forbid io_uring ({}): allow the system call seccomp",
            std::io::Error::last_os_error()
        ));
        // SAFETY: it has no preconditions.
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
    // Without the second flag, older kernels slow the program down against Spectre.
    let flags = libc::SECCOMP_FILTER_FLAG_TSYNC | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the kernel copies the program.
    unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            &raw const program,
        ) == 0
    }
}
