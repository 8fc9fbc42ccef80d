//! Status of all processes of a cluster, its health, and its live picture.
//!
//! | task | start with |
//! |---|---|
//! | request the status and the health once, as `mcomp status` does | [`ClusterStatus::request`] |
//! | follow a cluster, as `mcomp top` and the web page do | [`Monitor::start`], [`Monitor::live`] |
//! | find out whether servers may be stopped | [`unavailable`] |
//! | print a remedy whose commands run on this installation | [`Installation`] |
//!
//! Promises
//! - One rule gives the verdict OK, DEGRADED or DOWN: [`ClusterHealth::of`].
//! - The verdict covers the [`PresentServers`], whatever mcomp.cfg lists.
//! - Nothing here changes a cluster.
//!
//! Leaves out all output. The types have a JSON form, and the callers draw them.

mod age;
mod backup;
mod catalog;
mod health;
mod history;
mod installation;
mod live;
mod mapped;
mod members;
mod monitor;
mod pagers;
mod present_servers;
mod process;
mod recovery;
mod results;
mod server;
pub mod sockets;
mod status;
mod topology;
mod units;

pub use backup::BackupSummary;
pub use catalog::{AllocatedRange, Catalog};
pub use health::{ClusterHealth, ClusterProblem, Level, unavailable};
pub use history::{History, Rates};
pub use installation::{Installation, as_user, map_commands};
pub use live::{Held, Live, LiveServer};
pub use mapped::MappedRange;
pub use members::MemberSummary;
pub use monitor::Monitor;
pub use pagers::PagerSummary;
pub use present_servers::PresentServers;
pub use process::{NoStatus, ProcessStatus, UNREACHABLE};
pub use recovery::rollback_line;
pub use status::ClusterStatus;
pub use topology::Topology;
pub use units::ENABLED_UNITS;
