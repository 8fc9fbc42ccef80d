//! Reads, writes, atomic operations and waits, in clusters without faults.

/// Accumulations are checked first, and each operand counts once.
mod accumulate;

/// Ranges at and across the boundaries between servers, and beyond the end.
mod boundaries;

/// Large reads are sent without a copy. They contain no torn block, and wait for cuts.
mod large_reads;

/// Random requests by one and by many threads, compared with a plain vector.
mod model;

/// A cluster without faults returns no error to 200 threads.
pub(crate) mod quiet;

/// Large writes through a buffer that client and server share.
mod staging;

/// Concurrent writes never tear a block, and no add is lost.
mod torn_blocks;

/// Waiting for a word, barriers in memory, and `mcomp watch`.
mod wait;
