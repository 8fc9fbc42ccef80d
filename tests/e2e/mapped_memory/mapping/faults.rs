//! After a fault, a program sees the last stores or gets a message and a SIGBUS. It never sees
//! older bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use mcomp_client::{AccumulateOp, ElementType, Pattern};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use super::machines::Machines;
use super::program::Program;
use super::{K, keep_storing, read_word, setup};
use crate::harness::{
    Cluster, Process, Setup, freeze, pause_between_polls, scaled, send_signal, wait_for_exit,
    wait_until,
};

/// One server that expels a pager when the default lease ends.
fn short_lease() -> Setup {
    Setup::new(1, "1MiB").with("[mapping]\ngive_up = \"5s\"")
}

/// One server that reuses freed memory at once.
pub(super) fn setup_of_one_server() -> Setup {
    Setup::new(1, "1MiB").with("[mapping]\nlease = \"2min\"")
}

/// The stores of a mapping in place would go to the removed file. Those of other machines reach the
/// new one.
#[test]
fn a_removed_segment_ends_only_the_mappings_in_place() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let (mut near, mut far) = (machines.program(0), machines.program(1));
    near.ok("fill 256 1");
    far.ok("fill 128 2");
    std::fs::remove_file(machines.cluster.segment_path(0)).expect("a segment");
    let health = machines.cluster.exits(1, &["health"]);
    assert!(
        String::from_utf8_lossy(&health.stdout).contains("segment_stranded"),
        "{health:?}"
    );
    machines.cluster.stop_server(0);
    machines.cluster.start_server(0);
    far.ok("check 128 2");
    far.ok("fill 128 3");
    machines.client(0).ok("check 128 3");
    near.dies_of("fill 256 4", "the file of its segment was removed");
}

#[test]
fn a_stopped_or_killed_program_loses_and_delays_nothing() {
    let machines = Machines::named(setup().start_servers());
    for machine in [0, 1] {
        let (mut victim, mut other) = (machines.program(machine), machines.program(2));
        victim.ok("fill 512 1");
        freeze(victim.pid());
        other.ok("check 512 1");
        other.ok("fill 512 2");
        send_signal(victim.pid(), Signal::CONT);
        victim.ok("check 512 2");
        victim.ok("fill 512 3");
        drop(victim);
        other.ok("check 512 3");
    }
}

#[test]
fn no_store_is_lost_while_servers_are_killed() {
    let mut machines = Machines::named(setup().start_servers());
    let mut programs = [0, 1, 2].map(|machine| machines.program(machine));
    for program in programs.iter_mut() {
        program.tell(&format!("count 0 4096 {K}"));
    }
    let client = machines.cluster.client();
    for round in 0..scaled(12) as u32 {
        match round % 4 {
            3 => machines.cluster.stop_server(round % 2),
            _ => machines.cluster.kill_server(round % 2),
        }
        machines.cluster.start_server(round % 2);
        let mut first = None;
        let has_grown =
            || read_word(&client, K).is_ok_and(|count| count > *first.get_or_insert(count) + 100);
        wait_until("the programs continue", has_grown);
    }
    let total: u64 = programs
        .iter_mut()
        .map(|program| program.ask("stop").parse::<u64>().expect("a count"))
        .sum();
    assert_eq!(
        [0, 4096, K].map(|addr| read_word(&client, addr).expect("a read")),
        [total; 3]
    );
}

/// Machine 1 fails with a block that it has synced, and with one that it has changed since. Returns
/// its program.
fn lose_machine(machines: &mut Machines, fail: impl FnOnce(&mut Machines)) -> Program {
    let (mut victim, mut other) = (machines.program(1), machines.program(2));
    for command in ["store 0 1", "store 8192 2"] {
        victim.ok(command);
    }
    keep_storing(&machines.cluster, &mut victim, "copy 8192 8192");
    fail(machines);
    // This waits for the end of the lease, because machine 1 has a copy.
    other.ok("add 0 1 1");
    assert_eq!(other.ask("load 0"), "2");
    other.dies_of("load 8192", "the block at 8192 is lost");
    machines
        .program(0)
        .dies_of("load 8192", "the block at 8192 is lost");

    let cluster = &machines.cluster;
    let sum = cluster.client().accumulate_strided(
        AccumulateOp::Add,
        ElementType::U8,
        &[8192],
        &Pattern::new(4096, &[]).expect("a run"),
        [1; 4096][..].into(),
    );
    assert_eq!(
        sum.expect_err("an accumulation does not replace a lost block")
            .kind(),
        "torn"
    );
    let error = read_word(&cluster.client(), 8192).expect_err("a lost block");
    assert!(
        error.to_string().contains("mcomp map accept-loss"),
        "{error}"
    );
    assert!(
        String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("mcomp map accept-loss")
    );
    assert!(
        String::from_utf8_lossy(&cluster.run(&["top", "--json"]).stdout)
            .contains("Some blocks cannot be read")
    );
    assert_eq!(
        cluster.ok(&["map", "accept-loss"]),
        b"accepted the older bytes of 1 block\n"
    );
    assert_eq!(machines.program(2).ask("load 8192"), "2");
    victim
}

#[test]
fn a_killed_pager_loses_only_stores_after_the_last_sync() {
    let kill = |machines: &mut Machines| machines.kill_pager(1);
    lose_machine(&mut Machines::named(short_lease().start_servers()), kill)
        .ends_with_sigbus("the pager of this machine has ended");
}

#[test]
fn a_pager_that_thaws_after_its_lease_changes_nothing() {
    let mut machines = Machines::named(short_lease().start_servers());
    let victim = lose_machine(&mut machines, |machines| freeze(machines.pager(1).id()));
    send_signal(machines.pager(1).id(), Signal::CONT);
    victim.ends_with_sigbus("did not run until");
    assert_eq!(
        wait_for_exit(machines.pager(1)).expect("it ends").code(),
        Some(69)
    );
    assert_eq!(
        read_word(&machines.cluster.client(), 8192).expect("a read"),
        2
    );
}

#[test]
fn a_machine_that_is_cut_off_suspends_access_before_others_continue() {
    if let Some(mut machines) = Machines::in_namespaces(short_lease()) {
        let victim = lose_machine(&mut machines, |machines| machines.cut_off(1));
        assert!(
            victim
                .said()
                .contains("this program waits for mapped memory")
        );
    }
}

#[test]
fn a_pager_serves_until_its_last_program_after_sigterm() {
    let mut machines = Machines::named(setup().start_servers());
    let mut program = machines.program(1);
    program.ok("fill 512 4");
    send_signal(machines.pager(1).id(), Signal::TERM);
    program.ok("fill 512 5");
    drop(program);
    assert!(wait_for_exit(machines.pager(1)).expect("it ends").success());
    machines.client(0).ok("check 512 5");
}

/// Ends the references of stopped programs, as after a long time.
pub(super) fn end_sessions(cluster: &Cluster) {
    for session in cluster.client().admin().sessions().expect("the sessions") {
        // It may have expired meanwhile.
        cluster.run(&["session", "end", &session.id.to_string()]);
    }
}

#[test]
fn a_mapping_ends_before_its_memory_has_another_owner() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    machines.cluster.ok(&["alloc", "1MiB", "--name", "old"]);
    let mut program = machines.client(1);
    program.ok("map old");
    program.ok("fill 256 1");
    // The next server has to learn of the mapping from the pager.
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    machines.cluster.ok(&["free", "old"]);
    end_sessions(&machines.cluster);
    machines.cluster.ok(&["alloc", "1MiB", "--name", "new"]);
    program.dies_of("spin 0", "it was freed");
    assert!(
        machines
            .cluster
            .client()
            .read_vec(0, K)
            .expect("a read")
            .iter()
            .all(|byte| *byte == 0)
    );
}

#[test]
fn a_recovery_of_the_metadata_ends_all_mappings() {
    let mut machines = Machines::named(Setup::new(2, "1MiB").start_servers());
    machines.cluster.ok(&["alloc", "64KiB", "--name", "kept"]);
    let mut programs = [0, 1].map(|machine| machines.client(machine));
    for program in programs.iter_mut() {
        program.ok("map kept");
    }
    machines.cluster.kill_server(1);
    std::fs::remove_file(machines.cluster.config().metadata_file(1)).expect("it has a log");
    machines.cluster.start_server(1);
    wait_until("there is no leader", || {
        machines
            .cluster
            .run(&["member", "recover"])
            .status
            .success()
    });
    for program in programs {
        program.dies_of("spin 0", "the metadata was recovered");
    }
    machines.cluster.ok(&["stat", "kept"]);
}

#[test]
fn only_a_present_lease_ends_mappings() {
    use mcomp_client::meta::AllocationSpec;
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let (early, session) = (
        machines.program(1),
        machines.cluster.client().session().expect("a session"),
    );
    let spec = AllocationSpec {
        size: K,
        lease_ms: Some(600_000),
        ..AllocationSpec::default()
    };
    let leased = session.allocate(spec).expect("a lease");
    early.dies_of("spin 0", "another program has the lease");
    assert!(machines.client(1).ask("map-all").contains("are leased"));
    machines.cluster.ok(&[
        "lease",
        "release",
        &leased.lease.expect("a lease").id.to_string(),
    ]);
    machines.cluster.ok(&["alloc", "64KiB"]);
    let mut programs = [0, 1].map(|machine| machines.program(machine));
    // The next server applies the old lease once more.
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    machines.cluster.ok(&["alloc", "64KiB"]);
    for program in programs.iter_mut() {
        program.ok("fill 256 1");
    }
}

#[test]
fn a_program_that_slept_through_a_restart_loses_freed_memory() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    machines.cluster.ok(&["alloc", "1MiB", "--name", "old"]);
    let mut program = machines.client(0);
    program.ok("map old");
    freeze(program.pid());
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    let cluster = &machines.cluster;
    cluster.ok(&["free", "old"]);
    end_sessions(cluster);
    let mut alloc = Process(
        cluster
            .command(&["alloc", "1MiB", "--name", "new"])
            .spawn()
            .expect("mcomp"),
    );
    wait_until("the new owner waits", || {
        cluster.log("server", 0).contains("cannot be zeroed yet")
    });
    send_signal(program.pid(), Signal::CONT);
    program.dies_of("spin 0", "it was freed");
    wait_for_exit(&mut alloc.0).expect("it ends");
}

#[test]
fn a_sleeping_program_delays_only_its_blocks_after_a_restart() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    machines.cluster.ok(&["alloc", "4KiB", "--name", "first"]);
    let mut sleeper = machines.client(0);
    for command in ["map first", "store 0 7"] {
        sleeper.ok(command);
    }
    freeze(sleeper.pid());
    machines.cluster.kill_server(0);
    machines.cluster.start_server(0);
    machines.cluster.ok(&["alloc", "64KiB"]);
    let mut other = machines.program(1);
    for command in ["store 4096 1", "sync"] {
        other.ok(command);
    }
    other.tell("add 0 1 1");
    let health = || String::from_utf8_lossy(&machines.cluster.run(&["health"]).stdout).into_owned();
    wait_until("health reports the program", || {
        health().contains("unresponsive_program")
    });
    send_signal(sleeper.pid(), Signal::CONT);
    assert_eq!([other.reply(), sleeper.ask("load 0")], ["ok", "8"]);
}

#[test]
fn snapshots_have_stores_of_a_program_that_outlived_its_server() {
    let mut machines = Machines::named(setup().start());
    let mut program = machines.program(0);
    program.ok("fill 512 1");
    machines.cluster.kill_server(0);
    drop(program);
    machines.cluster.start_server(0);
    let file = String::from_utf8(machines.cluster.ok(&["snapshot", "create"])).expect("a path");
    machines.cluster.ok(&["restore", file.trim()]);
    machines.client(0).ok("check 512 1");
}

#[test]
fn timed_a_server_with_a_shorter_lease_honours_the_earlier_one() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let mut program = machines.program(1);
    program.ok("store 0 7");
    keep_storing(&machines.cluster, &mut program, "copy 0 0");
    freeze(machines.pager(1).id());
    machines.cluster.stop_server(0);
    let path = machines.cluster.config_path();
    std::fs::write(
        path,
        std::fs::read_to_string(path)
            .expect("mcomp.cfg")
            .replace("2min", "1s"),
    )
    .expect("mcomp.cfg");
    machines.cluster.start_server(0);
    // This takes longer than the new lease.
    let error = read_word(&machines.cluster.client(), 0).expect_err("the pager has the block");
    assert!(error.to_string().contains("has not returned"), "{error}");
    send_signal(machines.pager(1).id(), Signal::CONT);
    wait_until("the block is back", || {
        read_word(&machines.cluster.client(), 0).is_ok_and(|word| word == 7)
    });
}

#[test]
fn requests_continue_while_a_program_unmaps_gigabytes() {
    let machines = Machines::named(setup().start_servers());
    let client = machines.cluster.client();
    for (machine, at) in [(0, 0), (1, K)] {
        let (mut program, mut count) = (machines.program(machine), None);
        program.tell(&format!("unmap-beside {at} {}", 2u64 << 30));
        while count.is_none() {
            // This write takes the block from the program.
            client.fill(at + 8, 100, 1).expect("no error");
            pause_between_polls();
            count = program.reply_within(Duration::ZERO);
        }
        assert_eq!(
            Some(read_word(&client, at).expect("a read").to_string()),
            count
        );
    }
}

#[test]
fn mappings_end_with_their_segment() {
    let mut machines = Machines::named(setup_of_one_server().start_servers());
    let mut programs = [0, 1].map(|machine| machines.program(machine));
    for program in programs.iter_mut() {
        program.ok("store 0 7");
    }
    machines.cluster.kill_server(0);
    std::fs::remove_file(machines.cluster.segment_path(0)).expect("it has a segment");
    machines.cluster.start_server(0);
    for program in programs {
        program.dies_of("spin 0", "replaced");
    }
}

#[test]
fn a_program_that_continues_protects_its_allocation_again() {
    let machines = Machines::named(setup_of_one_server().start_servers());
    let (cluster, mut programs) = (
        &machines.cluster,
        [0, 1].map(|machine| machines.client(machine)),
    );
    for (program, name) in programs.iter_mut().zip(["moved", "kept"]) {
        cluster.ok(&["alloc", "4KiB", "--name", name]);
        program.ok(&format!("map {name}[0:8]"));
        freeze(program.pid());
    }
    wait_until("the sessions have expired", || {
        cluster
            .client()
            .admin()
            .sessions()
            .is_ok_and(|sessions| sessions.is_empty())
    });
    cluster.ok(&["realloc", "moved", "512KiB"]);
    // The program does this before its session has noticed anything.
    programs[0].tell("sync");
    for program in programs.iter() {
        send_signal(program.pid(), Signal::CONT);
    }
    assert!(programs[0].reply().contains("has ended"));
    programs[1].ok("sync");
    let rejection = cluster.run(&["realloc", "kept", "8"]);
    assert!(
        String::from_utf8_lossy(&rejection.stderr).contains("is mapped"),
        "{rejection:?}"
    );
}

#[test]
fn a_server_without_descriptors_rejects_a_mapping_or_serves_it() {
    let machines = Machines::named(setup_of_one_server().start_servers());
    let (pid, mut program) = (machines.cluster.server_pid(0), machines.client(0));
    program.ok("store 0 1");
    let open = std::fs::read_dir(format!("/proc/{pid}/fd"))
        .expect("the descriptors")
        .count() as u64;
    // The first rejection is for the last descriptor that a mapping needs.
    let rejected = (0..12).rev().find(|free| {
        let limit = Rlimit {
            current: Some(open + free),
            ..getrlimit(Resource::Nofile)
        };
        prlimit(Pid::from_raw(pid.cast_signed()), Resource::Nofile, limit).expect("our own child");
        if program.ask("map-all") != "ok" {
            return true;
        }
        for command in ["store 0 2", "unmap"] {
            program.ok(command);
        }
        false
    });
    assert!(rejected.is_some_and(|free| free < 11), "{rejected:?}");
}

#[test]
fn a_sync_with_a_frozen_server_can_be_cancelled() {
    use mcomp_client::{Cancellation, MapError, Options};
    let machines = Machines::named(setup_of_one_server().start_servers());
    let is_cancelled = Arc::new(AtomicBool::new(false));
    let of_client = Arc::clone(&is_cancelled);
    let cancellation = Cancellation::when(move || of_client.load(SeqCst));
    let pager = Some("machine-1".to_owned());
    let options = Options {
        cancellation,
        pager,
        ..Options::from_config(&machines.cluster.config())
    };
    let mapping = mcomp_client::Cluster::with_options(options)
        .and_then(|client| client.map_range(0, K))
        .expect("mapped");
    mapping.atomic_u64(0).expect("a word").store(7, SeqCst);
    machines.cluster.freeze_server(0);
    is_cancelled.store(true, SeqCst);
    assert!(matches!(mapping.sync(), Err(MapError::Cancelled(_))));
    is_cancelled.store(false, SeqCst);
    machines.cluster.signal_server(0, Signal::CONT);
    mapping.sync().expect("the mapping goes on");
}
