//! Low-level socket helpers: resolving and dialing addresses, recognizing local addresses, sending
//! without SIGPIPE, and reading the kernel's socket tables.

pub(crate) mod dial;
pub(crate) mod local;
pub(crate) mod no_signal;
pub(crate) mod resolver;
pub(crate) mod socket_table;
pub(crate) mod state;
pub(crate) mod unix_table;
