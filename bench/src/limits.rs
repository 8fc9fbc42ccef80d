//! Number of connections in the largest case, and the limit of open files.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of connections in the largest case.
pub(crate) const MAX_CONNECTIONS: usize = 10_000;

/// Connection limit of the servers: the largest case, and a few more.
pub(crate) const ADMITTED_CONNECTIONS: usize = MAX_CONNECTIONS + 1000;

/// Sufficient number of open files if a server has two for each connection.
const ENOUGH_OPEN_FILES: u64 = 32 << 10;

/// Raises the soft limit of open files for the largest case, as far as the hard limit allows. The
/// servers inherit it. A higher limit would slow down programs that allocate a table of that size.
pub(crate) fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.unwrap_or(u64::MAX).min(ENOUGH_OPEN_FILES);
    if current.is_some_and(|current| current < wanted) {
        // After a failure, the case that needs it reports the reason.
        let _ = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: Some(wanted),
                maximum,
            },
        );
    }
}

/// Limit of open files of this process and of each server.
pub(crate) fn open_files() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
