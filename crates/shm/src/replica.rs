//! The parts of a segment that only a replicated cluster uses: the layout of the replicas, and
//! copies of replicated blocks between two segments on the same machine.

pub(crate) mod replica_layout;
pub(crate) mod replica_read;
