//! Gives third-party crates the same features in every build, so that each is compiled only once.
//!
//! Cargo enables only the features that the selected packages ask for. If the wheel asks for one
//! more feature of `syn` than the command, Cargo compiles `syn` again, and with it everything that
//! uses a derive macro, which is nearly all of mcomp. So this crate's manifest asks for the union
//! of the features that would differ, and each program and library that we ship depends on it. The
//! pattern is known as a [workspace-hack]. They also import it, or Cargo would report it as unused.
//!
//! `scripts/lints/features` reports what is missing here. Published crates must not depend on this
//! one, because their users choose their own features.
//!
//! [workspace-hack]: https://docs.rs/cargo-hakari/latest/cargo_hakari/about/
