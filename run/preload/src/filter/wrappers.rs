//! Rejects reads that would skip another library's wrapper for `read` or one of its relatives.
//!
//! Such a wrapper sits between our replacement and the C library. It can change the bytes, or read
//! them from another descriptor, as file systems in user space do. When we read through a bounce
//! buffer (see `reads`) or repeat a call with the marker (see `raw_calls`), we bypass the wrapper,
//! so the program could get the wrong bytes.

use std::ffi::{CStr, c_long};
use std::sync::OnceLock;

use rustix::io::Errno;

use crate::failure::{fail, warn_parts};
use crate::real::RealFn;

/// The C library's read functions, with the system call that each one stands for.
const FUNCTIONS: [(&str, c_long); 8] = [
    ("read\0", libc::SYS_read),
    ("pread\0", libc::SYS_pread64),
    ("pread64\0", libc::SYS_pread64),
    ("readv\0", libc::SYS_readv),
    ("preadv\0", libc::SYS_preadv),
    ("preadv64\0", libc::SYS_preadv),
    ("preadv2\0", libc::SYS_preadv2),
    ("preadv64v2\0", libc::SYS_preadv2),
];
/// The libraries that we may bypass: glibc, which had some of these functions in libpthread before
/// version 2.34, and the sanitizers, which only observe a read.
const HARMLESS: [&str; 4] = ["/libc.so", "/libpthread.so", "/libasan.so", "/libtsan.so"];

/// Each wrapped system call, with the path of the library that wraps it.
static WRAPPERS: OnceLock<Vec<(c_long, String)>> = OnceLock::new();

/// Looks for wrappers. We do that at startup, because it needs the dynamic linker's locks.
pub(super) fn find() {
    WRAPPERS.get_or_init(|| {
        let mut wrappers = Vec::new();
        for (name, number) in FUNCTIONS {
            if let Some(path) = RealFn::new(name).library().map(CStr::to_string_lossy)
                && !HARMLESS.iter().any(|harmless| path.contains(harmless))
            {
                wrappers.push((number, path.into_owned()));
            }
        }
        wrappers
    });
}

/// If another library wraps system call `number`, prints a message, sets `errno` and returns -1.
pub(crate) fn reject_if_wrapped(number: c_long) -> Option<isize> {
    let mut wrappers = WRAPPERS.get()?.iter();
    let (_, path) = wrappers.find(|(wrapped, _)| *wrapped == number)?;
    warn_parts([
        "cannot pass this read through ",
        path,
        ", so it could return the wrong bytes: run the program without that library",
    ]);
    Some(fail(Errno::NOTSUP))
}
