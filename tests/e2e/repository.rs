//! Checks of the sources and of the documented examples.

/// Imports between crates, and the place of `unsafe` code.
pub(crate) mod layers;

/// The documented examples that need a Rust build.
pub(crate) mod readme;
