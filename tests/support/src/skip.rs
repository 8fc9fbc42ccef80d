//! Reports of tests that cannot run on this machine. No test returns early in silence.

use std::io::Write;

/// Prints why this test, or a part of it, cannot run on this machine. The caller then returns.
///
/// With `MCOMP_TEST_ALL=1` the test fails instead, so that CI notices a missing program or right.
pub fn skip(reason: &str) {
    let runs_all = std::env::var_os("MCOMP_TEST_ALL").is_some_and(|value| value == "1");
    assert!(
        !runs_all,
        "MCOMP_TEST_ALL=1 requires all tests, but {reason}"
    );
    let thread = std::thread::current();
    let line = format!("skipped {}: {reason}\n", thread.name().unwrap_or("a test"));
    // `cargo test` hides what `eprintln!` prints in a test that passes.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Whether the tests run as root. For other users, calls [`skip`] with the reason why the test
/// needs root.
pub fn is_root_or_skip(reason: &str) -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip(reason);
    }
    is_root
}
