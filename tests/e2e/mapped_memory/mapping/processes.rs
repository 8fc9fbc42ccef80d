//! A process pays for each server, and not for each mapping. Its start and its end wait for no
//! server without limit.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use mcomp_client::{Cancellation, Cluster as Client, Error, Options};
use rustix::process::Signal;

use super::faults::setup_of_one_server;
use super::machines::Machines;
use super::{BLOCK, keep_storing, read_word};
use crate::harness::{Setup, freeze, send_signal, wait_until};

/// Threads and descriptors of a process of this user.
fn resources(pid: u32) -> [usize; 2] {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
    let number = |key| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(key)?.trim().parse().ok())
            .expect("a number")
    };
    [number("Threads:"), number("FDSize:")]
}

#[test]
fn a_thousand_mappings_cost_one_thread_and_outlive_a_restart() {
    let mut machines = Machines::named(
        Setup::new(1, "4MiB")
            .with("[mapping]\nlease = \"2min\"")
            .start_servers(),
    );
    let mut programs = [0, 1, 1].map(|machine| machines.program(machine));
    for (earlier, program) in (0..).zip(&mut programs) {
        let before = resources(program.pid());
        program.ok("map-many 1000");
        assert_eq!(program.ask("add-others"), (1000 * earlier).to_string());
        assert_eq!(resources(program.pid()), before);
    }
    assert!(resources(machines.cluster.server_pid(0))[0] < 100);
    machines.cluster.stop_server(0);
    machines.cluster.start_server(0);
    for (earlier, program) in (3..).zip(&mut programs) {
        assert_eq!(program.ask("add-others"), (1000 * earlier).to_string());
        program.ok("unmap-others");
    }
    assert_eq!(
        read_word(&machines.cluster.client(), 999 * BLOCK).expect("a read"),
        6
    );
}

#[test]
fn drops_and_the_exit_do_not_wait_for_a_dead_server() {
    let mut machines = Machines::named(
        Setup::new(1, "1MiB")
            .with("[mapping]\nlease = \"1s\"")
            .start_servers(),
    );
    let mut program = machines.program(1);
    program.ok("map-many 256");
    program.ask("add-others");
    program.ok("store 8 7");
    let mut other = machines.program(1);
    keep_storing(&machines.cluster, &mut other, "count 16");
    machines.cluster.kill_server(0);
    drop(other);
    // A lease for each would exceed the time of the test.
    program.ok("unmap-others");
    assert!(program.said().contains("has not confirmed the last stores"));
    program.exit();
    machines.cluster.start_server(0);
    let client = machines.cluster.client();
    wait_until("the stores arrive", || {
        [8, 255 * BLOCK].map(|addr| read_word(&client, addr).ok()) == [Some(7), Some(1)]
    });
}

#[test]
fn the_exit_of_the_last_program_waits_until_its_pager_has_left() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let mut program = machines.program(1);
    program.ok("fill 256 1");
    program.exit();
    machines.kill_pager(1);
    assert_eq!(
        machines
            .cluster
            .client()
            .admin()
            .mappings(0)
            .expect("a report")
            .pagers,
        []
    );
    machines.client(0).ok("check 256 1");
}

#[test]
fn the_start_of_a_mapping_can_be_cancelled() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let of_client = Arc::clone(&is_cancelled);
    let (cancellation, pager) = (
        Cancellation::when(move || of_client.load(SeqCst)),
        Some("machine-1".to_owned()),
    );
    let client = Client::with_options(Options {
        cancellation,
        pager,
        ..Options::from_config(&machines.cluster.config())
    });
    let client = client.expect("a client");
    client.read_vec(0, 8).expect("a connection");
    freeze(machines.pager(1).id());
    is_cancelled.store(true, SeqCst);
    assert!(matches!(
        client.map_range(0, 8),
        Err(Error::Cancelled { .. })
    ));
    is_cancelled.store(false, SeqCst);
    send_signal(machines.pager(1).id(), Signal::CONT);
    client
        .map_range(0, 8)
        .expect("a mapping")
        .atomic_u64(0)
        .expect("a word")
        .store(7, SeqCst);
    assert_eq!(read_word(&client, 0).expect("a read"), 7);
}

/// The server cannot take the pages of a program without a connection, so no other machine gets its
/// blocks.
#[test]
fn a_program_that_the_server_has_dropped_keeps_no_stale_page() {
    let machines = Machines::named(setup_of_one_server().start_servers());
    let (mut dropped, mut other, client) = (
        machines.program(0),
        machines.program(1),
        machines.cluster.client(),
    );
    dropped.ok("store 0 1");
    dropped.tell("break-and-stop");
    let is_dropped = || {
        client
            .admin()
            .mappings(0)
            .expect("a report")
            .mappings
            .iter()
            .all(|mapping| !mapping.is_in_place)
    };
    wait_until("the server has dropped the program", is_dropped);
    other.tell("store 0 2");
    assert_eq!(other.reply_within(Duration::from_millis(300)), None);
    send_signal(dropped.pid(), Signal::CONT);
    assert_eq!(
        [dropped.reply(), other.reply(), dropped.ask("load 0")],
        ["ok", "ok", "2"]
    );
}
