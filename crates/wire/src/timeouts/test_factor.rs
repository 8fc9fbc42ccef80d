//! The factor by which tests multiply every [`Timeout`](super::Timeout). This module exists only
//! with the `mutants` feature, which no release enables.

use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};

/// The environment variable with the factor, a positive integer. The default is 1.
pub const VARIABLE: &str = "MCOMP_TEST_TIMEOUT_FACTOR";

/// Zero until the first use. Unlike a `OnceLock`, an atomic can't stay locked in a forked child.
static FACTOR: AtomicU32 = AtomicU32::new(0);

/// Sets the factor for the clients inside a test's own process. The test can't set [`VARIABLE`]
/// instead, because other threads might be reading the environment.
pub fn set(factor: u32) {
    FACTOR.store(factor, Ordering::Relaxed);
}

pub(super) fn get() -> u32 {
    if FACTOR.load(Ordering::Relaxed) == 0 {
        // A concurrent `set` wins.
        let _ = FACTOR.compare_exchange(0, from_env(), Ordering::Relaxed, Ordering::Relaxed);
    }
    FACTOR.load(Ordering::Relaxed)
}

fn from_env() -> u32 {
    let Ok(text) = std::env::var(VARIABLE) else {
        return 1;
    };
    let factor: NonZeroU32 = text
        .parse()
        .unwrap_or_else(|_| panic!("{VARIABLE}={text} is not a positive integer"));
    factor.get()
}
