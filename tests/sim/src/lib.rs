//! Simulation of the metadata of a whole cluster in one thread, of one replicated block
//! ([`block`]), and of mapped memory ([`mapping`]).
//!
//! The nodes are the real ones of crate `consensus`, each with a simulated disk and clock. Links
//! delay, lose and interrupt messages. Servers freeze, crash, and restart with or without their
//! disk. With [`run_with_changes`], an operator also adds and moves servers, and recovers the
//! metadata. Clients repeat commands at other servers. A seed determines all events, so each
//! failure can be repeated.
//!
//! [`run`] checks after each event that no term has two leaders, and that no committed entry was
//! changed or lost. At the end the faults end as [`Mode`] says. Then the cluster must work, and
//! nothing may have leaked.
//!
//! Leaves out sockets, threads and real disks, which the end-to-end tests use.

pub mod block;
mod client;
mod cluster;
mod disk;
pub mod mapping;
mod network;
mod oracle;

pub use cluster::{Mode, Tally, run, run_with_changes};
pub use disk::Disk;
