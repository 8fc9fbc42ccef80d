//! Tests of the client library with real servers, and with one that fails on purpose.

/// Arrays: their labels, selections and appends.
#[cfg(feature = "ndarray")]
mod arrays;
/// Calls that the program cancels.
mod cancel;
/// Clients of a server whose faults the test scripts.
mod fake;
/// Broken connections, restarted servers, and missing replies.
mod faults;
/// Reads from segments on this machine.
mod local;
/// Memory through plain pointers, in several processes.
mod map;
/// All operations on memory, compared with a plain vector.
mod memory;
/// Servers that move, come and go.
mod moves;
/// Cluster of real servers in the test process.
mod real;
/// Servers that restart under load.
mod restarts;
/// Many threads that share one cluster and its connections.
mod sharing;
/// Allocations that are split over several servers.
mod split;
