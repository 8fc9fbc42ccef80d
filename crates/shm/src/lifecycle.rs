//! The lifecycle of a segment: creating or reopening it, preserving it if its file is deleted,
//! inspecting it from outside, and removing it.

pub(crate) mod name;
pub(crate) mod open;
pub(crate) mod probe;
pub(crate) mod purge;
pub(crate) mod saved;
