//! The state that a server keeps for its clients: buffers, replies that are cached or deferred, the
//! progress of long requests, and the connections that wait for a notification.

pub(crate) mod buffers;
pub(crate) mod deferred_reply;
pub(crate) mod progress_records;
pub(crate) mod reply_cache;
pub(crate) mod waiters;
pub(crate) mod waiting_client;
