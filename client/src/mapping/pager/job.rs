//! Identifies the *job* that this process belongs to. The programs of a job share their resource
//! limits and are killed together, so they can also share a pager.
//!
//! A job consists of the processes with the same user, control groups, PID namespace and cgroup
//! namespace. A process can move to another job at any time. Anything that /proc doesn't reveal is
//! treated as empty.

use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::absolute;

use crate::Options;

/// The number of hexadecimal digits in a job ID. The ID is part of a pager's socket name, which
/// then uses at most 98 of the 107 bytes that are allowed.
const ID_DIGITS: usize = 24;

/// Returns an ID for the job (such as a batch job or container) that this process belongs to, by
/// hashing its namespaces and control groups. Processes with the same ID share an on-demand pager.
///
/// A pager takes its options from the program that starts it, and later rereads that program's
/// secret file and mcomp.cfg for new keys and addresses. Another program's files might be outdated
/// while ours are current, so we hash the files' paths too. If there is no mcomp.cfg to reread, or
/// no cluster ID to tell clusters apart, we also hash the server addresses.
pub(super) fn id(options: &Options, cluster_id: Option<u64>) -> String {
    let mut hasher = blake3::Hasher::new();
    for file in options.secret_file.iter().chain(&options.config_file) {
        hasher.update(absolute(file).unwrap_or_default().as_os_str().as_bytes());
    }
    if options.config_file.is_none() || cluster_id.is_none() {
        hasher.update(options.servers.join(",").as_bytes());
    }
    for link in ["/proc/self/ns/pid", "/proc/self/ns/cgroup"] {
        // The link looks like `pid:[4026531836]`. The closing bracket delimits it, so the hash
        // input needs no separator.
        let namespace = fs::read_link(link).unwrap_or_default();
        hasher.update(&namespace.into_os_string().into_vec());
    }
    hasher.update(&fs::read("/proc/self/cgroup").unwrap_or_default());
    hasher.finalize().to_hex()[..ID_DIGITS].to_owned()
}
