//! Code that the tests of several crates share. The product lists this crate only as a
//! dev-dependency.
//!
//! It imports neither the client nor the server, so that the tests of all crates can use it.

#[cfg(feature = "cluster")]
pub mod fake;
pub mod scale;
#[cfg(feature = "cluster")]
pub mod scratch;
pub mod skip;
pub mod stop;
pub mod stranger;
pub mod wait;
