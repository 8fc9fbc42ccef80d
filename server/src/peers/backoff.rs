//! Intervals of polls and repetitions in a large cluster.
//!
//! All servers of a starting cluster wait for the leader at once, and each repeated command is an
//! entry that all must apply. At fixed intervals, that load would grow with the square of the
//! servers, and keep a slow leader slow. So these intervals grow with the cluster.

/// Factor for such intervals: 1 below 16 servers, and 10 at most.
pub(crate) fn interval_factor(servers: u32) -> u32 {
    (servers / 8).clamp(1, 10)
}
