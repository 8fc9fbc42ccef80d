//! An outage is a delay. Stores are lost only with a pager that is expelled.

use std::time::Duration;

use mcomp_wire::{Kind, Request, Role, Status};
use rustix::process::Signal;

use super::faults::end_sessions;
use super::machines::Machines;
use super::program::Program;
use super::{BLOCK, await_pager, keep_storing, read_word};
use crate::harness::{Setup, freeze, send_signal, wait_until};
use crate::raw::{Peer, body, hello, tcp};

/// Time in which a program that does not wait would reply. A test passes wrongly if this is too
/// short, and never fails for it.
const MOMENT: Duration = Duration::from_millis(300);

/// Position of the flags in an entry of the block table (docs/internals/segment.md).
const FLAGS_OFFSET: usize = 56;

/// One server with these keys of `[mapping]`.
fn machines(keys: &str) -> Machines {
    Machines::named(
        Setup::new(1, "1MiB")
            .with(&format!("[mapping]\n{keys}"))
            .start_servers(),
    )
}

/// Freezes the pager of machine 1, while its program stores to block 2 and has a copy of block 0.
/// Waits until it has expired.
pub(super) fn expire_writer(machines: &mut Machines) -> Program {
    let mut writer = machines.program(1);
    for command in ["store 0 1", "store 8192 2"] {
        writer.ok(command);
    }
    keep_storing(&machines.cluster, &mut writer, "count 8200");
    freeze(machines.pager(1).id());
    await_pager(&machines.cluster, "has expired", |pager| {
        pager.is_expired && pager.poisoned_blocks == 1
    });
    writer
}

#[test]
fn a_program_waits_for_a_server_that_is_stopped_or_killed() {
    let mut machines = machines("lease = \"1s\"");
    let mut program = machines.program(1);
    program.ok("fill 100 5");
    machines.cluster.freeze_server(0);
    // The server grants this block when it continues, on a connection that has ended.
    program.tell("store 819200 1");
    let line = program.said();
    assert!(
        line.contains("waits for mapped memory")
            && line.contains(&format!("kill -9 {}", program.pid())),
        "{line}"
    );
    machines.cluster.signal_server(0, Signal::CONT);
    assert_eq!(program.reply(), "ok");
    for command in ["check 100 5", "fill 100 6"] {
        program.ok(command);
    }

    machines.cluster.kill_server(0);
    program.tell("store 901120 1");
    assert!(program.said().contains("waits for mapped memory"));
    machines.cluster.start_server(0);
    assert_eq!(program.reply(), "ok");
    program.ok("unmap");
    let client = machines.cluster.client();
    wait_until("no block is lost", || {
        client.read_vec(0, client.size()).is_ok()
    });
    machines.client(0).ok("check 100 6");
}

#[test]
fn timed_an_expired_pager_keeps_its_stores_through_a_restart() {
    let mut machines = machines("lease = \"2s\"");
    let mut writer = expire_writer(&mut machines);
    let error = read_word(&machines.cluster.client(), 8192)
        .expect_err("the pager has the block")
        .to_string();
    assert!(
        error.contains("machine-1") && error.contains("is expired"),
        "{error}"
    );
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    let mut readers = [0, 2].map(|machine| machines.program(machine));
    for reader in &mut readers {
        reader.tell("load-both 8192 0");
        assert_eq!(reader.reply_within(MOMENT), None);
        assert_eq!(reader.ask("now"), "1", "another thread continues");
        assert_eq!(reader.reply_within(MOMENT), None);
    }
    send_signal(machines.pager(1).id(), Signal::CONT);
    for reader in readers.iter_mut() {
        assert_eq!(reader.reply(), "2");
    }
    let count = writer.ask("stop");
    assert_eq!(readers[0].ask("load 8200"), count);
}

#[test]
fn a_new_allocation_after_a_restart_spares_an_expired_pager() {
    let mut machines = machines("lease = \"2s\"");
    machines.cluster.ok(&["alloc", "64KiB", "--name", "grid"]);
    let mut writer = machines.client(1);
    for command in ["map grid", "store 0 7"] {
        writer.ok(command);
    }
    freeze(machines.pager(1).id());
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    await_pager(&machines.cluster, "has expired", |pager| pager.is_expired);
    machines.cluster.ok(&["alloc", "64KiB"]);
    send_signal(machines.pager(1).id(), Signal::CONT);
    assert_eq!(writer.ask("load 0"), "7");
}

#[test]
fn a_small_allocation_avoids_the_block_of_an_expired_pager() {
    let mut machines = machines("lease = \"2s\"");
    machines.cluster.ok(&["alloc", "64", "--name", "flags"]);
    let mut writer = machines.client(1);
    writer.ok("map flags");
    keep_storing(&machines.cluster, &mut writer, "count 8");
    freeze(machines.pager(1).id());
    await_pager(&machines.cluster, "has expired", |pager| {
        pager.is_expired && pager.poisoned_blocks == 1
    });
    for size in ["64", "64KiB"] {
        machines.cluster.ok(&["alloc", size]);
    }
    await_pager(&machines.cluster, "keeps its block", |pager| {
        pager.is_expired && pager.poisoned_blocks == 1
    });
}

/// The server zeroes poisoned blocks in freed memory. A program that returns must not continue on
/// these zeros.
#[test]
fn a_mapping_of_freed_memory_ends_also_after_a_restart() {
    let mut machines = machines("");
    machines.cluster.ok(&["alloc", "64KiB", "--name", "grid"]);
    let mut writer = machines.client(1);
    writer.ok("map grid");
    keep_storing(&machines.cluster, &mut writer, "count 0");
    // So the pager suspends access in time, and has no lease overrun later. Either way, the program
    // must end.
    machines.cluster.freeze_server(0);
    assert!(writer.said().contains("waits for mapped memory"));
    let processes = [writer.pid(), machines.pager(1).id()];
    for processe in processes {
        freeze(processe);
    }
    machines.cluster.signal_server(0, Signal::CONT);
    await_pager(&machines.cluster, "has expired", |pager| {
        pager.is_expired && pager.poisoned_blocks == 1
    });
    machines.cluster.ok(&["free", "grid"]);
    end_sessions(&machines.cluster);
    wait_until("the block is zeroed", || {
        read_word(&machines.cluster.client(), 0).is_ok_and(|word| word == 0)
    });
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    for pid in processes {
        send_signal(pid, Signal::CONT);
    }
    writer.ends_with_sigbus("");
}

#[test]
fn a_free_zeroes_no_block_that_a_program_maps_by_address() {
    let mut machines = machines("lease = \"2s\"");
    machines.cluster.ok(&["alloc", "64KiB", "--name", "grid"]);
    let mut writer = expire_writer(&mut machines);
    machines.cluster.ok(&["free", "grid"]);
    let mut reader = machines.program(2);
    reader.tell("load 8192");
    assert_eq!(reader.reply_within(MOMENT), None);
    send_signal(machines.pager(1).id(), Signal::CONT);
    assert_eq!(reader.reply(), "2");
    writer.ask("stop");
}

#[test]
fn reuse_of_its_memory_after_a_restart_ends_an_expired_pager() {
    let mut machines = machines("lease = \"1s\"\n[client]\ntimeout = \"30s\"");
    machines.cluster.ok(&["alloc", "1MiB", "--name", "old"]);
    let mut writer = machines.client(1);
    for command in ["map old", "store 0 7"] {
        writer.ok(command);
    }
    freeze(machines.pager(1).id());
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    machines.cluster.ok(&["free", "old"]);
    super::faults::end_sessions(&machines.cluster);
    machines.cluster.ok(&["alloc", "1MiB", "--name", "new"]);
    send_signal(machines.pager(1).id(), Signal::CONT);
    writer.dies_of("spin 0", "pager");
    assert_eq!(read_word(&machines.cluster.client(), 0).expect("a read"), 0);
}

#[test]
fn timed_a_write_of_a_whole_block_ends_the_wait_and_a_suspended_pager() {
    let mut machines = machines("lease = \"2s\"");
    let (writer, client) = (expire_writer(&mut machines), machines.cluster.client());
    let mut readers = [0, 2].map(|machine| machines.program(machine));
    for reader in readers.iter_mut() {
        reader.tell("load 8192");
    }
    assert!(client.fill(2 * BLOCK, BLOCK - 1, 0).is_err());
    client.fill(2 * BLOCK, BLOCK, 0).expect("a whole block");
    for reader in readers.iter_mut() {
        assert_eq!(reader.reply(), "0");
    }
    send_signal(machines.pager(1).id(), Signal::CONT);
    writer.ends_with_sigbus("did not run until");
    assert_eq!(
        client.read_vec(2 * BLOCK, BLOCK).expect("a read"),
        [0; BLOCK as usize]
    );
}

#[test]
fn a_write_that_fails_takes_nothing_from_an_expired_pager() {
    let mut machines = machines("lease = \"2s\"");
    let (_writer, client) = (expire_writer(&mut machines), machines.cluster.client());
    let mut peer = Peer::open(
        &tcp(&machines.cluster, 0),
        &hello(&machines.cluster, 0, Role::Client),
    );
    let without_buffer = body(&Request::WriteStaged {
        addr: 2 * BLOCK,
        len: BLOCK,
        at: 0,
    });
    assert_eq!(
        peer.call(Kind::WriteStaged as u8, 1, &without_buffer)
            .status(),
        Status::Malformed
    );
    send_signal(machines.pager(1).id(), Signal::CONT);
    await_pager(&machines.cluster, "has rejoined", |pager| !pager.is_expired);
    assert_eq!(client.read_vec(2 * BLOCK, 1).expect("a read"), [2]);
}

#[test]
fn waiting_programs_continue_when_the_loss_is_accepted() {
    let mut machines = machines("lease = \"2s\"");
    let writer = expire_writer(&mut machines);
    let mut readers = [0, 2].map(|machine| machines.program(machine));
    for reader in readers.iter_mut() {
        reader.tell("load 8192");
    }
    machines.cluster.ok(&["map", "accept-loss"]);
    for reader in readers.iter_mut() {
        assert_eq!(reader.reply(), "2");
    }
    readers[0].ok("store 8200 0");
    send_signal(machines.pager(1).id(), Signal::CONT);
    writer.ends_with_sigbus("did not run until");
    assert_eq!(readers[1].ask("load 8200"), "0");
}

#[test]
fn the_cluster_can_accept_each_loss_by_itself() {
    let mut machines = machines("lease = \"2s\"\ngive_up = \"4s\"\non_loss = \"last_write_back\"");
    let mut writer = machines.program(1);
    writer.ok("store 8192 2");
    keep_storing(&machines.cluster, &mut writer, "count 8200");
    machines.kill_pager(1);
    assert_eq!(machines.program(2).ask("load 8192"), "2");
    wait_until("the log says so", || {
        machines
            .cluster
            .log("server", 0)
            .contains("to their last write-back")
    });
}

#[test]
fn a_machine_that_dies_after_its_write_back_loses_nothing() {
    let mut machines = machines("lease = \"2s\"\ngive_up = \"2s\"");
    let mut writer = machines.program(1);
    writer.ok("fill 256 1");
    // A request would recall the blocks, so this reads the flag *exclusive* from the block table.
    let path = machines.cluster.segment_path(0);
    let is_home =
        |segment: Vec<u8>| (0..256).all(|block| segment[4096 + 64 * block + FLAGS_OFFSET] & 4 == 0);
    wait_until("the blocks are copies", || {
        std::fs::read(&path).is_ok_and(is_home)
    });
    machines.kill_pager(1);
    machines.program(2).ok("check 256 1");
}

/// A sequential writer reads ahead. It must not take the part of another pager, even if that has
/// only copies of all blocks.
#[test]
fn a_writer_that_dies_has_not_taken_the_part_of_its_neighbour() {
    let mut machines = machines("lease = \"2s\"\ngive_up = \"2s\"");
    let (mut victim, mut neighbour) = (machines.program(1), machines.program(2));
    for block in 100..110 {
        neighbour.ok(&format!("store {} 7", block * BLOCK));
    }
    neighbour.ok("sync");
    for block in 0..100 {
        assert_eq!(neighbour.ask(&format!("load {}", block * BLOCK)), "0");
    }
    victim.ok("fill 100 1");
    machines.kill_pager(1);
    assert_eq!(neighbour.ask(&format!("load {}", 100 * BLOCK)), "7");
}

#[test]
fn a_wait_can_have_a_limit() {
    let mut machines = machines("wait_max = \"1s\"\nlease = \"2min\"");
    // The limit is short for a machine with other load, so there is no access before.
    let programs = [0, 1].map(|machine| machines.program(machine));
    machines.cluster.kill_server(0);
    for program in programs {
        program.dies_of("load 0", "mapping.wait_max");
    }
}

/// The program maps the memory in place and through a pager. Its stores in place could carry stale
/// bytes of the cache.
#[test]
fn stores_in_place_wait_during_a_lease_overrun() {
    let mut machines = machines("lease = \"2s\"");
    let (mut program, client) = (machines.program(0), machines.cluster.client());
    program.ok("map-through machine-1");
    for (round, is_lease_broken) in [(1, false), (2, true)] {
        program.ask("add-others");
        program.ok(&format!("store 8192 {round}"));
        freeze(machines.pager(1).id());
        await_pager(&machines.cluster, "has expired", |pager| pager.is_expired);
        if is_lease_broken {
            client.fill(0, BLOCK, 0).expect("a whole block");
        }
        program.tell("store 8192 7");
        assert_eq!(program.reply_within(MOMENT), None);
        assert_eq!(read_word(&client, 8192).expect("a read"), round);
        send_signal(machines.pager(1).id(), Signal::CONT);
        if !is_lease_broken {
            assert_eq!(program.reply(), "ok");
        }
    }
    program.ends_with_sigbus("did not run until");
    assert_eq!(read_word(&client, 8192).expect("a read"), 2);
}
