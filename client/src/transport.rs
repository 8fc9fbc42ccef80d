//! How requests reach the servers: finding the servers, opening and pooling connections, splitting
//! and pipelining requests, and reading directly from the segment of a local server.

pub(crate) mod connection;
pub(crate) mod connector;
pub(crate) mod credentials;
pub(crate) mod metadata_pool;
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
