//! Reports of tests that cannot run on this machine. No test returns early in silence.

use std::fs::File;
use std::io::Write;
use std::process::Command;

/// The table of external programs, with the command that detects each one.
const PROGRAMS: &str = include_str!("../programs");

/// Reports why this test, or a part of it, cannot run on this machine. The caller then returns.
///
/// The report goes to stderr, or to the file in `MCOMP_TEST_SKIPPED`, from which scripts/test
/// prints its summary. With `MCOMP_TEST_ALL=1` the test fails instead, so that CI notices a missing
/// program or right.
///
/// This call is also how a test declares that it needs root: CI runs all tests as an ordinary user,
/// and then the skipped ones as root. It finds them by the name of the calling thread, so call this
/// from the test's own thread, and before any slow work.
pub fn skip(reason: &str) {
    let runs_all = std::env::var_os("MCOMP_TEST_ALL").is_some_and(|value| value == "1");
    assert!(
        !runs_all,
        "MCOMP_TEST_ALL=1 requires all tests, but {reason}"
    );
    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test has its name");
    let line = format!("skipped {test}: {reason}\n");
    let written = match std::env::var_os("MCOMP_TEST_SKIPPED") {
        Some(path) => File::options()
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(line.as_bytes())),
        // `cargo test` hides what `eprintln!` prints in a test that passes.
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.expect("the skipped test is reported");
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

/// Whether all these programs of tests/support/programs are installed. Calls [`skip`] for each
/// missing one, so that a single run tells the user everything that the test needs.
pub fn has_or_skip(programs: &[&str]) -> bool {
    let mut has_all = true;
    for program in programs {
        let row = PROGRAMS
            .lines()
            .find(|row| row.split(' ').next() == Some(program));
        let (_, probe) = row
            .and_then(|row| row.rsplit_once('|'))
            .expect("tests/support/programs lists the program");
        if !succeeds(probe) {
            // scripts/test looks for these words.
            skip(&format!("{program} is not installed"));
            has_all = false;
        }
    }
    has_all
}

/// Whether the test can create network namespaces and connect them with `ip`. Otherwise calls
/// [`skip`]. Being root is not enough in an unprivileged container.
pub fn has_private_networks_or_skip() -> bool {
    if !is_root_or_skip("only root can create network namespaces") || !has_or_skip(&["ip"]) {
        return false;
    }
    let is_allowed = succeeds("unshare --net ip link add type veth");
    if !is_allowed {
        skip("this machine allows no network namespaces (unshare --net ip link add type veth)");
    }
    is_allowed
}

fn succeeds(script: &str) -> bool {
    let output = Command::new("sh").args(["-c", script]).output();
    output.expect("sh runs").status.success()
}
