//! Collects the status of a cluster's processes and judges the cluster's health, either once or
//! continuously.
//!
//! | task | start with |
//! |---|---|
//! | get the status and health once, like `mcomp status` | [`ClusterStatus::request`] |
//! | watch a cluster continuously, like `mcomp top` and the web page | [`Monitor::start`], [`Monitor::live`] |
//! | check whether servers can be stopped safely | [`unavailable`] |
//! | print a remedy with commands that work on this installation | [`Installation`] |
//!
//! # Guarantees
//!
//! - All tools agree on whether a cluster is OK, DEGRADED or DOWN, because they all use
//!   [`ClusterHealth::of`]. Only a single request also compares the processes' settings with the
//!   operator's mcomp.cfg, since a [`Monitor`]'s copy of that file can become outdated.
//! - The health covers the cluster's current members ([`CurrentMembers`]), even if mcomp.cfg is out
//!   of date.
//! - Nothing in this crate modifies the cluster.
//!
//! Each problem comes with a *remedy*, which tells the operator what to do next. Remedies are
//! defined by [`mcomp_wire::Remedy`], and `tests/e2e/monitoring/remedies.rs` runs their commands to
//! check that they work. We advise a command that discards data only when the data is already known
//! to be lost.
//!
//! This crate knows nothing about terminals or HTTP. Its types serialize to JSON, and the callers
//! render them.

mod age;
mod backup;
mod catalog;
mod current_members;
mod health;
mod history;
mod installation;
mod live;
mod mapped;
mod members;
mod monitor;
mod pagers;
pub mod phrases;
mod predecessor;
mod process;
mod recovery;
mod results;
mod server;
mod settings;
pub mod sockets;
mod status;
mod topology;
mod units;

pub use backup::BackupSummary;
pub use catalog::{AllocatedRange, Catalog};
pub use current_members::CurrentMembers;
pub use health::{ClusterHealth, ClusterProblem, Level, unavailable};
pub use history::{History, Rates};
pub use installation::{Installation, OPERATOR_MARKER, as_user, is_operator_config, name_in};
pub use live::{LiveServer, LiveState, LockOrLease};
pub use mapped::MappedRange;
pub use members::MemberSummary;
pub use monitor::Monitor;
pub use pagers::PagerSummary;
pub use predecessor::Predecessor;
pub use process::{NoStatus, ProcessStatus, UNREACHABLE};
pub use recovery::rollback_line;
pub use status::{ClusterStatus, OnDemandMemory};
pub use topology::Topology;
pub use units::ENABLED_UNITS;
