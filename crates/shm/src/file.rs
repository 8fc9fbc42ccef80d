//! The file in `/dev/shm` that holds a segment: opening and locking it, validating its header, and
//! checking that the machine has room for it.

pub mod anonymous;
pub(crate) mod identity;
pub(crate) mod image;
pub(crate) mod object;
pub mod object_copies;
pub(crate) mod preflight;
