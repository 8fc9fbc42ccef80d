//! Clusters of real `mcomp` processes for the end-to-end tests. Start reading here.
//!
//! ```ignore
//! let mut cluster = Setup::new(2, "64KiB").start_servers(); // two servers with 64 KiB each
//! cluster.ok(&["write", "0", "hello"]);                     // runs `mcomp write 0 hello`, which must succeed
//! cluster.kill_server(0);
//! cluster.exits(69, &["read", "0", "5"]);                   // must fail with exit code 69
//! cluster.start_server(0);
//! assert_eq!(cluster.client().read_vec(0, 5).expect("a read"), b"hello");
//! ```
//!
//! - Tests run in parallel: each cluster has its own name, scratch folder and loopback address.
//! - Dropping a cluster, also after a panic, kills its processes and removes its segments and
//!   files.
//! - To wait for an event, use [`wait_until`] and never a fixed time.
//! - Clusters have long timeouts, unless the test is named `timed_*`: see [`patient`].
//! - A random test takes its length from [`scaled`], and its seed from [`seed`].
//! - Threads that poll a flag are ended by a [`StopOnDrop`], so that a panic cannot make the test
//!   hang.
//! - A test that cannot run on every machine calls [`skip`]. One that needs an external program
//!   calls [`has_or_skip`], and one that injects a bug or a fault calls [`has_mutants_or_skip`].

/// A cluster, its configuration, and its servers and snapshot processes.
mod cluster;

/// A control group with a memory limit.
mod job;

/// The shared libraries that tests load into other programs.
mod libraries;

/// A network between the servers that delays, loses or repeats messages.
mod network;

/// Long timeouts for the tests that don't wait for one.
mod patient;

/// Child processes: how they start, stop, freeze and print.
mod process;

/// The target of a move, on a machine of its own.
mod target;

use std::time::Duration;

pub(crate) use cluster::{Cluster, ReplacedServer, Setup};
pub(crate) use job::Job;
pub(crate) use libraries::shared_library;
pub(crate) use mcomp_test_support::scale::scaled;
pub(crate) use mcomp_test_support::scratch::config_at;
pub(crate) use mcomp_test_support::skip::{
    has_or_skip, has_private_networks_or_skip, is_root_or_skip, skip,
};
pub(crate) use mcomp_test_support::stop::StopOnDrop;
pub(crate) use mcomp_test_support::wait::{TIMEOUT, pause_between_polls, wait_at_most, wait_until};
pub(crate) use network::{Network, Rule};
pub(crate) use patient::scale_timeouts_of;
pub(crate) use process::{
    Process, as_stranger, await_blocked, await_blocked_or_exited, await_exit, await_frozen,
    copy_program, freeze, isolated, kill_and_await_exit, lines_of, mcomp, preloadable,
    private_mounts, send_signal, wait_for_exit, with_prefix, without_root_access,
};
pub(crate) use target::{Target, fixed_client};

/// The binary under test.
pub(crate) const MCOMP: &str = env!("CARGO_BIN_EXE_mcomp");

/// Whether the binary under test obeys the variables that inject bugs, pauses and disk faults.
/// Otherwise calls [`skip`]. The first tier is built without them, like the demo.
pub(crate) fn has_mutants_or_skip() -> bool {
    if !cfg!(feature = "mutants") {
        skip("it needs `cargo test --features mutants`");
    }
    cfg!(feature = "mutants")
}

/// Duration of a test: the seconds in this variable, or `default`. CONTRIBUTING.md lists the
/// variables.
pub(crate) fn seconds(variable: &str, default: u64) -> Duration {
    let Ok(text) = std::env::var(variable) else {
        return Duration::from_secs(default);
    };
    let seconds = text
        .parse()
        .unwrap_or_else(|_| panic!("{variable}={text} is not a whole number of seconds"));
    Duration::from_secs(seconds)
}

/// Seed of a random test. Prints it, so that `MCOMP_TEST_SEED` can repeat the test.
pub(crate) fn seed() -> u64 {
    seed_or(fastrand::u64(..))
}

/// Like [`seed`], for a test that is the same in each run unless the variable is set.
pub(crate) fn seed_or(default: u64) -> u64 {
    let given = std::env::var("MCOMP_TEST_SEED")
        .ok()
        .map(|text| text.parse().expect("a number"));
    let seed = given.unwrap_or(default);
    eprintln!("repeat with MCOMP_TEST_SEED={seed}");
    seed
}
