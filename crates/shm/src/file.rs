//! The file in `/dev/shm` that holds a segment: its name, its header, and the checks that the
//! machine has room for it.

pub(crate) mod identity;
pub(crate) mod image;
pub(crate) mod object;
pub(crate) mod preflight;
