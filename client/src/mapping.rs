//! Mapping the cluster's memory into the address space of the program, and finding or starting the
//! pager that serves it.

pub(crate) mod map;
pub(crate) mod overlap;
pub(crate) mod pager;
pub(crate) mod release;
