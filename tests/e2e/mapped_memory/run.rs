//! `mcomp run` with unmodified programs. The folder `run/programs` has their sources.

/// The library without a keeper.
mod alone;
/// Exit codes, signals, the report of `-v`, and the end of a run.
mod command;
/// Large blocks of private memory in the cluster.
mod heap;
/// Real programs under a memory limit.
mod limited;
/// The compilation of test programs, and the tools that tests need.
mod programs;
/// Programs and calls that get one message.
mod refusals;
/// Objects and locks between machines.
mod share;
/// Machines, and the runs on them.
pub(crate) mod site;

use crate::harness::Setup;

/// Flags that share all objects of the test programs.
const SHARE: &[&str] = &["--share", "t-*"];
/// Flags for the heap that `heap.c` expects.
const HEAP: &[&str] = &["--heap", "16MiB"];
/// Both of these.
const SHARE_AND_HEAP: &[&str] = &["--share", "t-*", "--heap", "16MiB"];

/// One server, with a lease and a timeout that a loaded machine does not reach.
fn setup() -> Setup {
    setup_of_size("64MiB")
}

fn setup_of_size(k: &str) -> Setup {
    Setup::new(1, k).with("[mapping]\nlease = \"2min\"\n[client]\ntimeout = \"30s\"")
}
