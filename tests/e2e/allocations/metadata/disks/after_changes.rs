//! Disks are lost after servers were added, moved or removed. Logs and files that are left may be
//! older than the change.

use std::fs;

use super::{K, assert_works, list, lose_disk, setup, with_results};
use crate::harness::{Cluster, Target, fixed_client, wait_until};

fn recover(cluster: &Cluster, more: &[&str]) {
    // A server believes in its leader for a moment.
    wait_until("the recovery succeeds", || {
        cluster
            .run(&[&["member", "recover"], more].concat())
            .status
            .success()
    });
}

fn lose_all_disks(cluster: &mut Cluster, servers: u32) {
    for id in 0..servers {
        lose_disk(cluster, id);
    }
    for id in 0..servers {
        cluster.spawn_server(&[], id);
    }
}

#[test]
fn a_majority_that_was_gone_returns_to_the_new_log() {
    let mut cluster = with_results(setup(3));
    for id in 0..2 {
        cluster.stop_server(id);
    }
    recover(&cluster, &["--gone", "0", "--gone", "1"]);
    let first = cluster.ok(&["alloc", "100", "--server", "2"]);
    for id in 0..2 {
        cluster.start_server(id);
    }
    assert_ne!(cluster.ok(&["alloc", "100", "--server", "2"]), first);
    assert_works(&cluster);
}

#[test]
fn a_server_that_was_gone_returns_after_a_recovery_without_logs() {
    let mut cluster = with_results(setup(3));
    cluster
        .client()
        .write_at(3 * K - 4, b"kept")
        .expect("a write");
    cluster.stop_server(2);
    lose_all_disks(&mut cluster, 2);
    recover(&cluster, &["--gone", "2"]);
    cluster.start_server(2);
    cluster.wait_until_ready();
    assert_eq!(
        cluster.client().read_vec(3 * K - 4, 4).expect("a read"),
        b"kept"
    );
}

#[test]
fn the_segments_tell_of_a_removal() {
    for keeps_old_log in [false, true] {
        let mut cluster = with_results(setup(4).replicated(3));
        cluster
            .client()
            .write_at(3 * K - 4, b"kept")
            .expect("a write");
        let (log, copy) = (
            cluster.config().metadata_file(1),
            cluster.dir.path().join("old"),
        );
        let copy_log = |from: &std::path::Path, to: &std::path::Path| {
            for extension in ["redb", "journal"] {
                fs::copy(from.with_extension(extension), to.with_extension(extension))
                    .expect("a copy");
            }
        };
        cluster.stop_server(1);
        copy_log(&log, &copy);
        cluster.start_server(1);
        cluster.wait_until_ready();
        cluster.ok(&["member", "remove", "3", "--discard"]);
        cluster.await_end_of_server(3);
        for id in 0..3 {
            lose_disk(&mut cluster, id);
        }
        if keeps_old_log {
            copy_log(&copy, &log);
        }
        for id in 0..3 {
            cluster.spawn_server(&[], id);
        }
        recover(&cluster, &[]);
        wait_until("all servers are ready", || {
            cluster.run(&["health"]).status.success()
        });
        assert_eq!(list(&cluster).shape.n, 3);
        assert_eq!(
            cluster.client().read_vec(3 * K - 4, 4).expect("a read"),
            b"kept"
        );
    }
}

/// The only log that is left is that of server 2, which was down during the move.
#[test]
fn the_segments_tell_of_a_move() {
    let mut cluster = with_results(setup(3).without_disk());
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    cluster.stop_server(2);
    target.start();
    target.take_over(&cluster);
    cluster
        .client()
        .write_at(2 * K - 5, b"moved")
        .expect("a write");
    target.lose_disk(&cluster);
    lose_all_disks(&mut cluster, 2);
    cluster.start_server(2);
    let rejected = cluster.exits(69, &["member", "recover"]);
    assert!(
        String::from_utf8_lossy(&rejected.stderr).contains("server 1"),
        "{rejected:?}"
    );

    target.start();
    let config = target.config.to_str().expect("a plain name");
    let recover = ["member", "recover", "--config", config];
    wait_until("the recovery succeeds", || {
        crate::harness::mcomp(&recover)
            .output()
            .expect("mcomp")
            .status
            .success()
    });
    assert_eq!(list(&cluster).address(1), Some(target.address.as_str()));
    assert_eq!(
        cluster.client().read_vec(2 * K - 5, 5).expect("a read"),
        b"moved"
    );
}

/// Server 2 was down during the move, and server 0 loses its machine. So only the command knows the
/// address of the bootstrapping server.
#[test]
fn a_bootstrapper_that_no_server_knows_is_followed() {
    let mut cluster = with_results(setup(3).without_disk());
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    cluster.stop_server(2);
    target.start();
    target.take_over(&cluster);
    cluster.kill_server(1);
    lose_disk(&mut cluster, 0);
    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    for id in [0, 2] {
        cluster.start_server(id);
    }
    let recover = [
        "member",
        "recover",
        "--config",
        target.config.to_str().expect("a plain name"),
    ];
    wait_until("the recovery succeeds", || {
        crate::harness::mcomp(&recover)
            .output()
            .expect("mcomp")
            .status
            .success()
    });
    assert_eq!(list(&cluster).address(1), Some(target.address.as_str()));
}

/// The mcomp.cfg of server 0 is that of the first start, and lists no other server.
#[test]
fn a_server_without_a_living_seed_gets_the_log_again() {
    let mut cluster = with_results(setup(1));
    let first = cluster.dir.path().join("first.cfg");
    fs::copy(cluster.config_path(), &first).expect("a copy");
    for id in 1..3 {
        cluster.add_server_to_config(setup(1));
        cluster.start_server(id);
        cluster.ok(&["member", "add", &cluster.address(id)]);
    }
    lose_disk(&mut cluster, 0);
    drop(cluster.start_server_elsewhere(0, &first, &[]));
    assert_works(&cluster);

    for id in 0..3 {
        lose_disk(&mut cluster, id);
    }
    drop(cluster.start_server_elsewhere(0, &first, &[]));
    for id in 1..3 {
        cluster.start_server(id);
    }
    recover(&cluster, &[]);
    cluster.wait_until_ready();
    assert_eq!(
        fixed_client(cluster.config_path())
            .admin()
            .members()
            .expect("a leader")
            .shape
            .n,
        3
    );

    // Without its memory too, it bootstraps a cluster of its own.
    lose_disk(&mut cluster, 0);
    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    drop(cluster.start_server_elsewhere(0, &first, &[]));
    wait_until("server 0 is back", || {
        cluster
            .run(&["member", "accept-loss", "0"])
            .status
            .success()
    });
    cluster.wait_until_ready();
}
