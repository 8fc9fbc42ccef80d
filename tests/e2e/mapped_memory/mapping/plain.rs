//! Programs without userfaultfd(2), as in many containers.

use rustix::process::Signal;

use super::faults::{end_sessions, setup_of_one_server};
use super::machines::Machines;
use super::program::{NO_USERFAULT, Program};
use super::{read_word, setup};
use crate::harness::{Process, freeze, send_signal, wait_for_exit};

fn without_userfault(machines: &Machines, machine: usize) -> Program {
    Program::start(
        machines
            .on(machine, Program::command(&machines.cluster))
            .env(NO_USERFAULT, "1"),
    )
}

#[test]
fn plain_mappings_add_together_with_others() {
    let mut machines = Machines::named(setup().start_servers());
    let mut programs = [
        without_userfault(&machines, 0),
        without_userfault(&machines, 0),
        machines.program(0),
    ];
    for program in programs[..2].iter_mut() {
        program.ok("map-all");
    }
    assert_eq!(programs[0].ask("userfault"), "Plain");
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    // The block of the second word is not exported.
    programs[2].tell("count 0");
    for program in programs[..2].iter_mut() {
        program.tell("count 0 4096");
    }
    let mut client = machines.client(1);
    for command in ["add 0 100 32", "add 4096 100 32"] {
        client.ok(command);
    }
    let [first, second, full] = programs
        .each_mut()
        .map(|program| program.ask("stop").parse::<u64>().expect("a count"));
    let word = |addr| read_word(&machines.cluster.client(), addr).expect("a read");
    assert_eq!(
        [0, 4096].map(word),
        [first + second + full + 3200, first + second + 3200]
    );
}

#[test]
fn plain_mappings_and_other_machines_take_turns() {
    let machines = Machines::named(setup().start_servers());
    assert!(
        without_userfault(&machines, 1)
            .ask("map-all")
            .contains("may not use userfaultfd")
    );
    let (mut plain, mut remote) = (without_userfault(&machines, 0), machines.program(1));
    for command in ["fill 512 1", "check 512 1"] {
        remote.ok(command);
    }
    assert!(plain.ask("map-all").contains("another machine"));
    remote.ok("unmap");
    super::wait_until("the pager has reported the end", || {
        plain.ask("map-all") == "ok"
    });
    for command in ["check 512 1", "fill 512 2"] {
        plain.ok(command);
    }
    assert!(remote.ask("map-all").contains("without userfaultfd"));
    plain.ok("unmap");
    super::wait_until("the server has noticed the end", || {
        remote.ask("map-all") == "ok"
    });
    remote.ok("check 512 2");
}

#[test]
fn a_restart_lets_no_newcomer_end_a_mapping() {
    let mut machines = Machines::named(setup().start_servers());
    let (mut plain, mut remote) = (without_userfault(&machines, 0), machines.client(1));
    plain.ok("map-all");
    freeze(plain.pid());
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    assert!(remote.ask("map-all").contains("without userfaultfd"));
    send_signal(plain.pid(), Signal::CONT);
    for command in ["fill 512 1", "sync"] {
        plain.ok(command);
    }
}

#[test]
fn snapshots_have_the_earlier_stores_of_a_plain_mapping() {
    let machines = Machines::named(setup().start());
    let (cluster, mut program) = (&machines.cluster, without_userfault(&machines, 0));
    program.ok("map-all");
    let files = [
        ("fill 512 1", None),
        ("fill 512 2", Some("--incremental")),
        ("fill 512 3", Some("--incremental")),
    ]
    .map(|(command, flag)| {
        program.ok(command);
        String::from_utf8(cluster.ok(&[&["snapshot", "create"], flag.as_slice()].concat()))
            .expect("a path")
    });
    freeze(program.pid());
    let rejection = cluster.run(&["restore", files[0].trim()]);
    assert!(
        String::from_utf8_lossy(&rejection.stderr).contains("does not reply"),
        "{rejection:?}"
    );
    machines.client(0).ok("check 512 3");
    send_signal(program.pid(), Signal::CONT);
    cluster.ok(&["restore", files[0].trim()]);
    program.dies_of("spin 0", "restored");
    for (value, file) in (1..).zip(&files) {
        cluster.ok(&["restore", file.trim()]);
        machines.client(0).ok(&format!("check 512 {value}"));
    }
}

#[test]
fn health_names_a_program_that_keeps_reused_memory() {
    let machines = Machines::named(setup_of_one_server().start_servers());
    let (cluster, mut program) = (&machines.cluster, without_userfault(&machines, 0));
    cluster.ok(&["alloc", "1MiB", "--name", "old"]);
    program.ok("map old");
    freeze(program.pid());
    cluster.ok(&["free", "old"]);
    end_sessions(cluster);
    let mut alloc = Process(
        cluster
            .command(&["alloc", "1MiB", "--name", "new"])
            .spawn()
            .expect("mcomp"),
    );
    let health = || String::from_utf8_lossy(&cluster.run(&["health"]).stdout).into_owned();
    super::wait_until("health reports it", || {
        health().contains(&format!("process {}", program.pid()))
    });
    send_signal(program.pid(), Signal::CONT);
    program.dies_of("spin 0", "it was freed");
    wait_for_exit(&mut alloc.0).expect("it ends");
    super::wait_until("the report has ended", || {
        !health().contains("unresponsive_program")
    });
}
