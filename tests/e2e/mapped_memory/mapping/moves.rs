//! Mappings of memory that moves to another machine.

use mcomp_wire::moves::MovePhase;
use rustix::process::Signal;

use super::machines::Machines;
use super::outages::expire_writer;
use super::program::{NO_USERFAULT, Program};
use super::{BLOCK, read_word, setup};
use crate::harness::{Setup, Target, send_signal, wait_until};

#[test]
fn pagers_follow_a_move() {
    let mut machines = Machines::named(setup().without_disk().start_servers());
    let Some(mut target) = Target::new(&machines.cluster, 0) else {
        return;
    };
    let [mut first, mut second, mut reader] = [1, 2, 2].map(|machine| machines.program(machine));
    first.ok("fill 2 100 5");
    reader.ok("check 2 100 5");
    first.tell("count 0");
    second.tell("count 0 4096");
    target.start();
    target.take_over(&machines.cluster);
    machines.cluster.stop_server(0);

    // The target knows that the pagers have copies, and recalls them.
    machines.client(0).ok("fill 2 100 6");
    reader.ok("check 2 100 6");
    let [first, second] = [&mut first, &mut second]
        .map(|program| program.ask("stop").parse::<u64>().expect("a count"));
    let word = |addr| read_word(&machines.cluster.client(), addr).expect("a read");
    assert_eq!([0, BLOCK].map(word), [first + second, second]);
    // The old machine still has a segment with the same id.
    machines.program(0).ok("check 2 100 6");
}

#[test]
fn timed_an_expired_pager_keeps_its_poisoned_blocks() {
    let setup = Setup::new(2, "1MiB")
        .without_disk()
        .with("[mapping]\nlease = \"2s\"");
    let mut machines = Machines::named(setup.start_servers());
    let Some(mut target) = Target::new(&machines.cluster, 0) else {
        return;
    };
    let mut writer = expire_writer(&mut machines);
    target.start();
    target.take_over(&machines.cluster);
    let client = machines.cluster.client();
    let error = read_word(&client, 2 * BLOCK)
        .expect_err("the pager has the block")
        .to_string();
    assert!(error.contains("is expired"), "{error}");
    assert_eq!(
        client.admin().mappings(0).expect("a report").pagers[0].poisoned_blocks,
        1
    );

    send_signal(machines.pager(1).id(), Signal::CONT);
    let count = writer.ask("stop");
    writer.ok("sync");
    let word = |addr| read_word(&client, addr).expect("a read").to_string();
    assert_eq!([8192, 8200].map(word), ["2".to_owned(), count]);
}

/// The stores of a plain mapping change no `seq`.
#[test]
fn a_mapping_in_place_is_named_and_loses_no_store() {
    let machines = Machines::named(setup().without_disk().start_servers());
    let Some(mut target) = Target::new(&machines.cluster, 0) else {
        return;
    };
    let mut plain = Program::start(Program::command(&machines.cluster).env(NO_USERFAULT, "1"));
    plain.ok("map-range 0 40960");
    let mut full = machines.client(0);
    full.ok("map-range 40960 4096");
    target.start();
    let output = target
        .replace(&machines.cluster, &[])
        .output()
        .expect("mcomp runs");
    let said = String::from_utf8_lossy(&output.stderr);
    let error = said.lines().last().unwrap_or_default();
    let names_both = [plain.pid(), full.pid()]
        .iter()
        .all(|pid| error.contains(&pid.to_string()));
    assert!(output.status.code() == Some(75) && names_both, "{output:?}");

    plain.ok("fill 10 5");
    full.ok("store 0 15");
    drop(full);
    plain.ok("unmap");
    let is_closed = |phase| [MovePhase::Closed, MovePhase::Done].contains(&phase);
    wait_until("the move continues", || {
        target
            .status()
            .and_then(|status| status.moving)
            .is_some_and(|one| is_closed(one.phase))
    });
    target.take_over(&machines.cluster);
    machines.client(1).ok("check 11 5");
}
