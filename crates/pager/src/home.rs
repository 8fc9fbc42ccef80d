//! The pager inside a server. It serves the server's memory to programs on the same machine, and
//! tracks which blocks are cached by pagers on other machines.

pub(crate) mod busy;
pub(crate) mod directory;
pub(crate) mod pager;
pub(crate) mod programs;
pub(crate) mod timers;
