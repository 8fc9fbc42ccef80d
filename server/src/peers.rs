//! How a server reaches the other servers: their addresses, the connections to them, and how long
//! to wait for them.

pub(crate) mod address_book;
pub(crate) mod backoff;
pub(crate) mod peer_connect;
