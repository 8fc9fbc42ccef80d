//! Gets requests to the servers and their replies back.
//!
//! - [`server_list`] and [`seed`] discover the servers' current addresses.
//! - [`connector`] opens a [`connection`], and each server's [`pool`] keeps it for later calls.
//! - [`transfer`] executes a call, with one [`pipeline`] per server that resends requests after a
//!   failure.
//! - [`outage`] decides how long a call waits for a server, and [`abandoned`] remembers the
//!   requests that were still unanswered then.
//! - [`segment`] and [`staging`] are shortcuts through shared memory, for a server on this machine.

pub(crate) mod abandoned;
pub(crate) mod connection;
pub(crate) mod connector;
pub(crate) mod credentials;
pub(crate) mod metadata_pool;
pub(crate) mod outage;
pub(crate) mod pipeline;
pub(crate) mod pool;
pub(crate) mod reconnect_epoch;
pub(crate) mod request;
pub(crate) mod retry_ids;
pub(crate) mod scattered;
pub(crate) mod seed;
pub(crate) mod segment;
pub(crate) mod server_list;
pub(crate) mod servers;
pub(crate) mod staging;
pub(crate) mod transfer;
