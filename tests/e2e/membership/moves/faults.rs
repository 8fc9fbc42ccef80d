//! Each process of a move is killed at each step. A process freezes itself at the step that
//! `MCOMP_FREEZE_AT` names.

use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use mcomp_client::{Cluster as Client, Options, Outcome};
use mcomp_wire::moves::MovePhase;
use rustix::process::Signal;

use super::{BLOCK, K, await_phase, pattern, setup, stderr_of};
use crate::harness::{
    Cluster, Process, StopOnDrop, Target, await_frozen, fixed_client, has_mutants_or_skip,
    pause_between_polls, send_signal, wait_for_exit, wait_until,
};

const FREEZE_AT: &str = "MCOMP_FREEZE_AT";
/// Time in which a wrong server would have opened: more than the 2 s after which a source proposes
/// to cancel.
const WATCH_TIME: Duration = Duration::from_millis(2500);

/// Lets server 1 freeze when it has closed its memory for the next time.
fn freeze_source_at_close(cluster: &mut Cluster) {
    cluster.stop_server(1);
    cluster.spawn_server(&["env", &format!("{FREEZE_AT}=move-closed")], 1);
    cluster.wait_until_ready();
}

fn announce(target: &Target, cluster: &Cluster) {
    wait_until("the move is announced", || {
        target
            .replace(cluster, &["--no-wait"])
            .output()
            .expect("mcomp")
            .status
            .success()
    });
}

fn await_decision(client: &Client) {
    wait_until("the log has decided", || {
        client
            .admin()
            .members()
            .is_ok_and(|list| list.moving.is_none())
    });
}

/// Runs a scenario while a thread adds to a word of server 1, and checks all of its memory
/// afterwards.
fn beside_additions(cluster: &mut Cluster, scenario: impl FnOnce(&mut Cluster)) {
    let client = cluster.client();
    client
        .write_at(K + BLOCK, &pattern(K - BLOCK, 3))
        .expect("a write");
    let (acknowledged, unknown, is_over) =
        (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
    let possible =
        || acknowledged.load(Relaxed)..=acknowledged.load(Relaxed) + unknown.load(Relaxed);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                match client.fetch_add(K, 1) {
                    Ok(before) => {
                        assert!(
                            possible().contains(&before),
                            "{before} is not in {:?}",
                            possible()
                        );
                        acknowledged.fetch_add(1, Relaxed);
                    }
                    Err(error) => {
                        _ = unknown
                            .fetch_add(u64::from(error.outcome() == Outcome::Unknown), Relaxed)
                    }
                }
                pause_between_polls();
            }
        });
        let _stop = StopOnDrop(&is_over);
        scenario(cluster);
        let before = acknowledged.load(Relaxed);
        wait_until("the thread adds at the new address", || {
            acknowledged.load(Relaxed) > before + 10
        });
    });
    assert!(possible().contains(&client.fetch_add(K, 0).expect("the sum")));
    assert!(client.read_vec(K + BLOCK, K - BLOCK).expect("a read") == pattern(K - BLOCK, 3));
}

#[test]
fn timed_the_source_is_killed_at_each_step() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = setup(3).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    beside_additions(&mut cluster, |cluster| {
        let client = cluster.client();
        let restart = |cluster: &mut Cluster, prefix: &[&str]| {
            cluster.kill_server(1);
            cluster.spawn_server(prefix, 1);
        };
        // A mapping in place keeps the move from its last pass.
        let mapping = client.map_range(K, 8).expect("a mapping");
        announce(&target, cluster);
        restart(cluster, &[]);
        target.start();
        await_phase(&client, 1, MovePhase::Copying);
        restart(cluster, &["env", &format!("{FREEZE_AT}=move-closed")]);
        drop(mapping);
        await_frozen(cluster.server_pid(1));
        restart(cluster, &[]);
        await_decision(&client);
        assert_eq!(
            client.admin().members().expect("a leader").address(1),
            Some(&*cluster.address(1))
        );

        target.kill();
        target.start_with(&[(FREEZE_AT, "move-complete")]);
        announce(&target, cluster);
        await_frozen(target.pid());
        cluster.kill_server(1);
        send_signal(target.pid(), Signal::CONT);
        await_decision(&client);
        // The source has missed the decision, which is the switch unless the machine is very slow.
        cluster.spawn_server(&[], 1);
        target.take_over(cluster);
        wait_until("the old segment is closed for good", || {
            fixed_client(cluster.config_path())
                .admin()
                .status(1)
                .is_ok_and(|status| status.state == mcomp_client::admin::ServerState::Moved)
        });
    });
}

#[test]
fn timed_the_target_is_killed_at_each_step() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = setup(2).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    beside_additions(&mut cluster, |cluster| {
        let client = cluster.client();
        freeze_source_at_close(cluster);
        let mapping = client.map_range(K, 8).expect("a mapping");
        target.start();
        announce(&target, cluster);
        await_phase(&client, 1, MovePhase::Copying);
        target.kill();
        target.start();
        drop(mapping);
        await_frozen(cluster.server_pid(1));
        target.kill();
        cluster.signal_server(1, Signal::CONT);
        await_decision(&client);

        // The source cancels while the target is complete. The late proposal of the target then
        // changes nothing.
        target.start_with(&[(FREEZE_AT, "move-complete")]);
        announce(&target, cluster);
        await_frozen(target.pid());
        await_decision(&client);
        client.read_vec(K, 8).expect("the source has opened");
        send_signal(target.pid(), Signal::CONT);
        assert_eq!(
            target.status().expect("it runs").state,
            mcomp_client::admin::ServerState::Moving
        );

        target.kill();
        target.start_with(&[(FREEZE_AT, "move-complete")]);
        announce(&target, cluster);
        await_frozen(target.pid());
        target.kill();
        target.start();
        await_decision(&client);
        target.take_over(cluster);
        cluster.stop_server(1);
        target.kill();
        target.start();
    });
}

#[test]
fn timed_a_closed_source_opens_only_by_the_log() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = setup(2).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    freeze_source_at_close(&mut cluster);
    let options = Options {
        timeout: WATCH_TIME / 10,
        ..Options::from_config(&cluster.config())
    };
    let reader = Client::with_options(options).expect("a client");
    wait_until("the client uses the segment", || {
        reader
            .write_at(K, b"kept")
            .and_then(|()| reader.read_vec(K, 4))
            .is_ok()
    });
    target.start();
    announce(&target, &cluster);
    await_frozen(cluster.server_pid(1));
    reader
        .read_vec(K, 4)
        .expect_err("a reader of the segment sees the gate");
    cluster.kill_server(0);
    cluster.kill_server(1);
    cluster.start_server(1);
    // The length of the wait is the subject of the test.
    let began = Instant::now();
    while began.elapsed() < WATCH_TIME {
        reader.read_vec(K, 4).expect_err("the log has no majority");
    }
    assert_eq!(
        cluster.client().admin().status(1).expect("a status").state,
        mcomp_client::admin::ServerState::Moving
    );
    cluster.start_server(0);
    assert_eq!(
        cluster
            .client()
            .read_vec(K, 4)
            .expect("the move is cancelled"),
        b"kept"
    );
}

#[test]
fn a_rebooted_target_serves_no_zeros() {
    let mut cluster = setup(3).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    cluster.client().write_at(K, b"kept").expect("a write");
    target.start();
    target.take_over(&cluster);
    target.reboot(&cluster);
    target.start();
    cluster.kill_server(1);
    cluster.spawn_server(&[], 1);
    wait_until("the loss is known", || {
        target
            .status()
            .is_some_and(|status| status.state == mcomp_client::admin::ServerState::MemoryLost)
    });
    cluster.exits(69, &["read", &K.to_string(), "4"]);
}

#[test]
fn an_interrupt_cancels_the_move_and_a_kill_does_not() {
    for replicas in [1, 3] {
        let cluster = setup(3).replicated(replicas).start_servers();
        let Some(mut target) = Target::new(&cluster, 1) else {
            return;
        };
        cluster.wait_until_serving();
        let client = cluster.client();
        client.write_at(K, b"kept").expect("a write");
        let start_command = |target: &Target| {
            let command = Process(target.replace(&cluster, &[]).spawn().expect("mcomp starts"));
            wait_until("the move is announced", || {
                client
                    .admin()
                    .members()
                    .is_ok_and(|list| list.moving.is_some())
            });
            command
        };
        let mut command = start_command(&target);
        send_signal(command.0.id(), Signal::INT);
        assert_eq!(
            wait_for_exit(&mut command.0).and_then(|status| status.signal()),
            Some(Signal::INT.as_raw())
        );
        assert_eq!(client.admin().members().expect("a leader").moving, None);

        drop(start_command(&target));
        let cancelled = cluster.run(&["member", "replace", "1", &cluster.address(1)]);
        assert!(cancelled.status.success(), "{}", stderr_of(&cancelled));
        assert_eq!(client.admin().members().expect("a leader").moving, None);

        drop(start_command(&target));
        target.start();
        await_decision(&client);
        target.take_over(&cluster);
        assert_eq!(client.read_vec(K, 4).expect("a read"), b"kept");
    }
}
