//! The `mcomp pager` process, which serves programs that map memory of remote servers. It caches
//! their pages under a lease, writes dirty pages back, and evicts pages when the cache is full.

pub(crate) mod cache_file;
pub(crate) mod eviction;
pub(crate) mod lease;
pub(crate) mod machine;
pub(crate) mod remains;
pub(crate) mod uplink;
pub(crate) mod write_back;
