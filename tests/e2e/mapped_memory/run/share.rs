//! Unmodified programs share objects by name. Their locks work between machines.

use rustix::process::Signal;

use super::programs::{PYTHON, boost_program, c_program, source};
use super::site::{Site, allows_heap_or_skip};
use super::{SHARE, SHARE_AND_HEAP};
use crate::harness::{freeze, has_or_skip, send_signal};

#[test]
fn objects_behave_as_in_the_c_library() {
    let (site, program) = (Site::new(), c_program("objects"));
    for machine in [0, 1] {
        site.start(machine, SHARE, &[&program, "all"]).succeeds();
        site.start(
            machine,
            SHARE,
            &[&program, "a_stopped_waiter_spares_a_reused_condition"],
        )
        .succeeds();
    }
    site.await_empty();
}

#[test]
fn all_locks_work_between_threads_with_equal_ids() {
    let (site, launch, locks) = (Site::isolated(), c_program("launch"), c_program("locks"));
    let condition = if site.is_isolated() {
        "with-fixed-id"
    } else {
        "plainly"
    };
    site.run_pair(SHARE, &[&launch, condition, &locks, "all"]);
}

#[test]
fn a_stopped_program_keeps_its_lock_and_its_memory() {
    if !allows_heap_or_skip() {
        return;
    }
    let (site, locks) = (Site::new(), c_program("locks"));
    let [mut holder, mut waiter] = [(1, "0"), (2, "1")].map(|(machine, side)| {
        site.start(
            machine,
            SHARE_AND_HEAP,
            &[&locks, "a_stopped_holder_loses_nothing", side],
        )
    });
    let stopped = [holder.await_ready(), holder.pid()];
    for pid in stopped {
        freeze(pid);
    }
    drop(waiter.take_stdin());
    waiter.await_line("waited");
    for pid in stopped {
        send_signal(pid, Signal::CONT);
    }
    holder.succeeds();
    waiter.succeeds();
    site.await_empty();
}

#[test]
fn many_threads_on_two_machines_get_no_error() {
    let site = Site::isolated();
    site.run_pair(
        if allows_heap_or_skip() {
            SHARE_AND_HEAP
        } else {
            SHARE
        },
        &[&c_program("quiet")],
    );
    site.await_empty();
}

#[test]
fn python_shares_a_numpy_array_between_machines() {
    if !has_or_skip(&["numpy"]) {
        return;
    }
    let (site, script) = (Site::isolated(), source("shared_array.py"));
    let mut producer = site.start(1, SHARE, &[PYTHON, &script, "producer"]);
    producer.await_line("ready");
    assert_eq!(site.names(), ["shm/t-array"]);
    site.start(2, SHARE, &[PYTHON, &script, "consumer"])
        .succeeds();
    producer.succeeds();
    site.await_empty();
}

#[test]
fn the_tests_of_cpython_for_shared_memory_pass() {
    if !has_or_skip(&["cpython-tests"]) {
        return;
    }
    let site = Site::new();
    let tests = [
        PYTHON,
        "-m",
        "test",
        "-v",
        "test_multiprocessing_fork",
        "test_multiprocessing_spawn",
    ];
    let run = site
        .start(
            1,
            &["-v", "--share", "*"],
            &[&tests[..], &["-m", "*SharedMemory*"]].concat(),
        )
        .exits(0);
    assert!(
        run.stdout().matches("... ok").count() >= 20,
        "most tests have run"
    );
    assert!(
        run.stderr().contains("shared: shm/"),
        "their objects were in the cluster"
    );
}

#[test]
fn boost_shares_queues_and_a_map_between_machines() {
    let Some(program) = boost_program() else {
        return;
    };
    Site::isolated().run_pair(SHARE, &[&program, "containers"]);
}

#[test]
fn a_heap_at_one_address_passes_the_battery() {
    let Some(program) = boost_program() else {
        return;
    };
    Site::isolated().run_pair(SHARE, &[&program, "battery"]);
}
