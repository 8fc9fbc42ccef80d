//! The server's side of a new connection: listening, accepting and authenticating it, limiting the
//! number of connections, and closing those that stall.

pub(crate) mod acceptor;
pub(crate) mod admission;
pub(crate) mod connection_limit;
pub(crate) mod handshake_limit;
pub(crate) mod handshake_slots;
pub(crate) mod listener;
pub(crate) mod rejections;
pub(crate) mod waiting_room;
pub(crate) mod watchdog;
