//! The job of this process. Programs of one job share their limits and their end, so they can share
//! a pager.
//!
//! A job is a user, the control groups, and the namespaces of process ids and of control groups. A
//! process can move to another job at any time. Parts that /proc does not show count as empty.

use std::fs;
use std::os::unix::ffi::OsStringExt;

/// Hexadecimal digits of an id. With them, the longest name of a socket has 99 of its 107 bytes.
const ID_DIGITS: usize = 24;

/// Id of the present job among those of this user.
pub(super) fn id() -> String {
    let mut hasher = blake3::Hasher::new();
    for link in ["/proc/self/ns/pid", "/proc/self/ns/cgroup"] {
        // The text is like "pid:[4026531836]", so it shows its own end.
        let namespace = fs::read_link(link).unwrap_or_default();
        hasher.update(&namespace.into_os_string().into_vec());
    }
    hasher.update(&fs::read("/proc/self/cgroup").unwrap_or_default());
    hasher.finalize().to_hex()[..ID_DIGITS].to_owned()
}
