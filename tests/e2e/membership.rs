//! How servers are found, join, move and leave, and how the cluster version rises.

/// Forwarded ports, and addresses that other machines cannot reach.
mod addresses;

/// The snapshots, logs and segments of each cluster version can still be opened.
mod formats;

/// A cluster from `init` and `join`, whose bundles are untrusted input.
mod join;

/// Threads, sockets and disk writes do not grow with the number of servers.
mod links;

/// Servers without replicas move to other machines.
mod moves;

/// Processes that start before their host name leads to their machine.
mod own_names;

/// Servers are removed, and take nothing with them that a program needs.
mod removal;

/// Seeds and old files in place of the present mcomp.cfg.
mod seeds;

/// The cluster version rises when all servers can run the next one, and other servers do not run.
mod versions;

/// Copies that share a zone are reported.
pub(crate) mod zones;
