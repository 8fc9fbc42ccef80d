//! Scales polling and retry intervals with the size of the cluster.
//!
//! When a cluster starts, all servers wait for the Raft leader at once, and every retried command
//! becomes a log entry that all of them must apply. With fixed intervals, that load would grow
//! quadratically with the number of servers, and keep a slow leader from recovering.

/// Returns the factor by which to lengthen polling and retry intervals in a cluster of this size.
/// It is 1 below 16 servers, and at most 10.
pub(crate) fn interval_factor(servers: u32) -> u32 {
    (servers / 8).clamp(1, 10)
}
