//! Maps the cluster's memory into the program's address space, and finds or starts the pager
//! process that serves the page faults.

pub(crate) mod copy;
pub(crate) mod map;
pub(crate) mod overlap;
pub(crate) mod pager;
pub(crate) mod units;
