//! Memory through pointers: coherent mappings, `map_copy` and `mcomp run`.

/// Memory through pointers is coherent between machines, also beside faults and snapshots.
mod mapping;

/// Private copies of the memory that are exchanged at locks and barriers.
mod map_copy;

/// `mcomp run`: programs that know nothing of mcomp share memory, and outgrow their machine.
pub(crate) mod run;
