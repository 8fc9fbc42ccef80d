//! Code that the tests of several crates share. Crates list this one only as a dev-dependency.

pub mod scale;
pub mod skip;
pub mod stop;
