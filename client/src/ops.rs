//! The memory operations of a [`Cluster`](crate::Cluster), such as reads, copies, atomics, batches,
//! waits and barriers. Most of these modules add methods to `Cluster`, and leave connections and
//! resending to [`crate::transport`].

pub(crate) mod accumulate;
pub(crate) mod atomics;
pub(crate) mod barrier;
pub(crate) mod batch;
pub(crate) mod copy;
pub(crate) mod list;
mod plan;
pub(crate) mod range_io;
pub(crate) mod read;
pub(crate) mod resumable;
pub(crate) mod signal;
pub(crate) mod stream;
pub(crate) mod vectored;
pub(crate) mod wait;
