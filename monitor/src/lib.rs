//! Status of all processes of a cluster, its health, and its live picture.

mod catalog;
mod health;
mod history;
mod live;
mod mapped;
mod monitor;
mod process;
mod results;
mod server;
mod status;

pub use catalog::Catalog;
pub use health::{ClusterHealth, ClusterProblem, Level, unavailable};
pub use history::{History, Rates};
pub use live::{Held, Live, LiveServer};
pub use mapped::MappedRange;
pub use monitor::Monitor;
pub use process::{NoStatus, ProcessStatus, UNREACHABLE};
pub use status::{ClusterStatus, request_from_servers, with_added_servers, with_present_servers};
