//! Decides by a test's name whether its clusters are patient.
//!
//! A loaded machine can stall any process for seconds, and mcomp is right to report that as a
//! timeout. So by default we raise the timeouts of mcomp.cfg to [`TIMEOUT`], and multiply those that
//! are compiled in by [`FACTOR`]. The latter needs the feature `mutants`, so it doesn't happen in
//! the first tier.
//!
//! A test that waits for a timeout or a failover is named `timed_*`. It keeps the real timeouts, and
//! .config/nextest.toml runs fewer other tests beside it.

use std::process::Command;

use super::TIMEOUT;

/// With this factor, a client waits 5 s for a replica before it fails over, and a server 15 s for a
/// Paxos round.
#[cfg(feature = "mutants")]
const FACTOR: u32 = 10;

/// The timeouts that we raise, by section and key of mcomp.cfg.
const RAISED_TIMEOUTS: [(&str, &str); 6] = [
    ("client", "timeout"),
    ("client", "connect_timeout"),
    ("limits", "handshake_timeout"),
    ("limits", "frame_timeout"),
    ("limits", "write_timeout"),
    ("snapshot", "hold_max"),
];

/// Nextest sets this variable in the process that it starts for each test.
const TEST_NAME: &str = "NEXTEST_TEST_NAME";

/// Whether the running test is patient. `cargo test` only names the test's own thread, so there we
/// keep the real timeouts for whatever another thread starts.
pub(super) fn is_patient() -> bool {
    let thread_name = || std::thread::current().name().map(str::to_owned);
    let name = std::env::var(TEST_NAME).ok().or_else(thread_name);
    name.is_some_and(|name| !name.contains("::timed_"))
}

/// Adds those of the [`RAISED_TIMEOUTS`] that the lines of a mcomp.cfg don't set yet.
pub(super) fn raise_timeouts(sections: &mut String) {
    for (section, key) in RAISED_TIMEOUTS {
        let assignment = format!("{key} = ");
        if sections.lines().any(|line| line.starts_with(&assignment)) {
            continue;
        }
        // TOML allows each header only once.
        let header = format!("[{section}]\n");
        if !sections.contains(&header) {
            sections.push_str(&header);
        }
        *sections = sections.replace(&header, &format!("{header}{assignment}\"{TIMEOUT:?}\"\n"));
    }
}

/// Scales the compiled-in timeouts of a child process, and with them our own, if the test is
/// patient. A client must never give up before its server.
#[cfg_attr(not(feature = "mutants"), expect(unused_variables))]
pub(crate) fn scale_timeouts_of(command: &mut Command) {
    scale_own_timeouts();
    #[cfg(feature = "mutants")]
    if is_patient() {
        command.env(
            mcomp_wire::timeouts::test_factor::VARIABLE,
            FACTOR.to_string(),
        );
    }
}

/// Scales the timeouts of the clients in this process. Under `cargo test` they keep the real ones,
/// because all tests share the process.
pub(super) fn scale_own_timeouts() {
    #[cfg(feature = "mutants")]
    if is_patient() && std::env::var_os(TEST_NAME).is_some() {
        mcomp_wire::timeouts::test_factor::set(FACTOR);
    }
}
