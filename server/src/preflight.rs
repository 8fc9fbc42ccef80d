//! Checks the process's resource limits before the server creates anything.
//!
//! A limit that prevents creating the segment is an error. One that only reduces the number of
//! connections is a warning, and `mcomp status` shows the resulting maximum. The segment checks the
//! available memory itself. We never raise a limit here, because a library shouldn't change the
//! settings of its host process.

use std::path::Path;

use mcomp_shm::{SegmentProbe, SegmentSpec, cgroups, probe};
use rustix::process::{Resource, getrlimit};

use crate::error::StartError;

/// The number of file descriptors that a server needs apart from its connections: for the segment,
/// listening sockets, logs, and files that it opens briefly.
pub const OTHER_FILES: u64 = 32;

/// The number of file descriptors that each connection needs, which is just its socket.
pub const CONNECTION_FILES: u64 = 1;

/// The number of memory mappings that each thread needs: its stack and its signal stack, each with
/// a guard page.
pub const THREAD_MAPPINGS: u64 = 4;

/// The default connection limit on a system that allows even more. It bounds the memory for
/// threads and small buffers.
const MAX_DEFAULT_CONNECTIONS: u64 = 1 << 16;

/// Fails if creating the segment would exceed the process's file size limit. Otherwise the kernel
/// would send `SIGXFSZ`, which kills most programs. A segment that already exists is accepted
/// whatever its size.
pub(crate) fn check_file_size(spec: &SegmentSpec) -> Result<(), StartError> {
    let Some(limit_bytes) = getrlimit(Resource::Fsize).current else {
        return Ok(());
    };
    let needed_bytes = spec.sizes()?.file_bytes;
    let exists = matches!(
        probe(spec),
        Ok(SegmentProbe::Served { .. } | SegmentProbe::Left { .. })
    );
    if needed_bytes > limit_bytes && !exists {
        return Err(StartError::FileSize {
            needed_bytes,
            limit_bytes,
        });
    }
    Ok(())
}

/// Returns the connection limit for `max_connections = "auto"`. Each connection needs a file and a
/// thread. We leave an eighth of the scarcest resource unused, so that clients can't keep the
/// server from reaching the other servers.
pub(crate) fn default_connections() -> u32 {
    let open_files = getrlimit(Resource::Nofile).current;
    let mappings = read_number(Path::new("/proc/sys/vm/max_map_count"));
    let mut limits = vec![
        Some(affordable(u32::MAX, open_files) as u64),
        mappings.map(|mappings| mappings / THREAD_MAPPINGS),
        getrlimit(Resource::Nproc).current,
        read_number(Path::new("/proc/sys/kernel/pid_max")),
    ];
    for folder in cgroups("pids") {
        limits.push(read_number(&folder.join("pids.max")));
    }
    let lowest = limits.into_iter().flatten().min().unwrap_or(u64::MAX);
    (lowest - lowest / 8).clamp(1, MAX_DEFAULT_CONNECTIONS) as u32
}

/// Reads a limit from a kernel file. Returns `None` if the file is missing or says "max".
fn read_number(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns the effective connection limit: the configured one, reduced with a warning if the
/// process can't open that many files.
pub(crate) fn max_connections(configured: u32) -> usize {
    let open_files = getrlimit(Resource::Nofile).current;
    let max = affordable(configured, open_files);
    if max < configured as usize {
        let limit = open_files.unwrap_or(u64::MAX);
        tracing::warn!(
            "limits.max_connections is {configured}, and this process may open {limit} files, \
             enough for {max} connections: raise the hard limit (`ulimit -n`, LimitNOFILE= of a \
             service), or lower max_connections"
        );
    }
    max
}

/// Returns how many of the `configured` connections fit within the limit on open files. We always
/// allow at least one, because a server without connections couldn't even report the problem.
fn affordable(configured: u32, open_files: Option<u64>) -> usize {
    let room = open_files.map_or(u64::MAX, |limit| {
        (limit.saturating_sub(OTHER_FILES) / CONNECTION_FILES).max(1)
    });
    u64::from(configured).min(room) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_limit_the_connections() {
        assert_eq!(affordable(4096, None), 4096);
        assert_eq!(affordable(4096, Some(1 << 20)), 4096);
        assert_eq!(affordable(4096, Some(1024)), 992);
        assert_eq!(affordable(4096, Some(OTHER_FILES)), 1);
        assert_eq!(affordable(4096, Some(0)), 1);
    }
}
