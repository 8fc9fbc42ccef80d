//! Tests that cannot run here say so on stderr.

use std::io::Write;

/// Prints why this test, or a part of it, cannot run on this machine. The caller then returns.
///
/// With `MCOMP_TEST_ALL=1` the test fails instead, so that CI notices a missing program.
pub fn skip(reason: &str) {
    print(reason);
    let runs_all = std::env::var_os("MCOMP_TEST_ALL").is_some_and(|value| value == "1");
    assert!(!runs_all, "MCOMP_TEST_ALL=1 requires all tests, but {reason}");
}

/// Whether the tests run as root. If not, prints what is skipped, and why it needs root.
///
/// `MCOMP_TEST_ALL=1` does not apply here, because it must also work for an ordinary user.
pub fn is_root_or_skip(reason: &str) -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        print(reason);
    }
    is_root
}

/// Writes to stderr itself, because the test runner hides what `eprintln!` prints in a test that passes.
fn print(reason: &str) {
    let thread = std::thread::current();
    let line = format!("skipped {}: {reason}\n", thread.name().unwrap_or("a test"));
    // Without stderr the test has nothing to report to.
    let _ = std::io::stderr().write_all(line.as_bytes());
}
