//! Resource limits of this process, checked before anything is created.
//!
//! A limit that makes the segment impossible is an error. One that only makes the server smaller is
//! a warning, and `status` shows the result. Leaves out memory, which the segment checks itself.
//! Limits are not raised here, because a library must not change its process.

use mcomp_shm::{SegmentProbe, SegmentSpec, probe};
use rustix::process::{Resource, getrlimit};

use crate::error::StartError;

/// Open files of a server beside its connections: the segment, listening sockets, logs, and files
/// that are read briefly.
pub const OTHER_FILES: u64 = 32;

/// Open files for each connection: its socket.
pub const CONNECTION_FILES: u64 = 1;

/// Fails if the segment would be larger than any file that this process may create. The kernel
/// would otherwise send a signal that ends most programs. A segment that exists already may have
/// any size.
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

/// Returns the maximum number of connections: the configured one, or as many as the process may
/// open files for.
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

/// At least one, because a server without connections could not even report the problem.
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
