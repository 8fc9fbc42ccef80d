//! Empty replacement of criterion; Cargo.toml has the reason.
