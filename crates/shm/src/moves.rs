//! Support for moving a server to another machine: copying its blocks, and controlling access to
//! the memory during the move.

pub(crate) mod move_copy;
pub(crate) mod move_gate;
