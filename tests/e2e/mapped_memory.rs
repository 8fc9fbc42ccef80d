//! Memory through pointers: coherent mappings, release mode and `mcomp run`.

/// Memory through pointers is coherent between machines, also beside faults and snapshots.
mod mapping;

/// Private copies of the memory that are exchanged at locks and barriers.
mod release_mode;

/// `mcomp run`: programs that know nothing of mcomp share memory, and outgrow their machine.
pub(crate) mod run;
