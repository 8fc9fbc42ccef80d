//! The pager inside a server. It serves the server's memory to programs on the same machine, and
//! tracks which pages the pagers of other machines hold.

pub(crate) mod busy;
pub(crate) mod directory;
pub(crate) mod pager;
pub(crate) mod programs;
pub(crate) mod timers;
