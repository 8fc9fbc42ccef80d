//! Servers lose the files of their metadata or get other addresses, and an operator recovers the
//! metadata.

mod after_changes;

use std::fs;

use mcomp_client::meta::{AllocationSpec, MembersReport};
use rustix::process::Signal;

use super::{json_of, session_of};
use crate::harness::{Cluster, Setup, wait_until};

const K: u64 = 64 << 10;

fn setup(n: u32) -> Setup {
    Setup::new(n, "64KiB")
}

/// A ready cluster with the allocation `results`.
fn with_results(setup: Setup) -> Cluster {
    let cluster = setup.start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["alloc", "100", "--name", "results"]);
    cluster.ok(&["write", "results", "precious"]);
    let index = cluster
        .client()
        .admin()
        .consensus(0)
        .expect("a report")
        .applied;
    let client = cluster.client();
    wait_until("all have it", || {
        (0..cluster.n).all(|id| {
            client
                .admin()
                .consensus(id)
                .is_ok_and(|report| report.applied >= index)
        })
    });
    cluster
}

/// Kills a server, and removes the files of its metadata.
fn lose_disk(cluster: &mut Cluster, id: u32) {
    cluster.kill_server(id);
    let log = cluster.config().metadata_file(id);
    for file in [log.with_extension("journal"), log] {
        fs::remove_file(file).expect("it exists");
    }
}

fn list(cluster: &Cluster) -> MembersReport {
    cluster.client().admin().members().expect("a leader")
}

fn wait_for_remedy(cluster: &Cluster) {
    wait_until("health names the remedy", || {
        String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("member recover")
    });
}

fn assert_works(cluster: &Cluster) {
    cluster.wait_until_ready();
    assert_eq!(cluster.ok(&["read", "results", "8"]), b"precious");
    cluster.ok(&["alloc", "100"]);
}

/// The added server is frozen before it has the log, and restarts together with the server that has
/// lost its disk.
#[test]
fn a_disk_is_lost_while_an_added_server_gets_the_log() {
    let mut cluster = with_results(setup(3));
    cluster.add_server_to_config(setup(3));
    cluster.start_server(3);
    cluster.ok(&["member", "add", &cluster.address(3), "--no-wait"]);
    cluster.freeze_server(3);
    wait_until("the others have restarted", || {
        cluster
            .run(&["alloc", "100", "--timeout", "2s"])
            .status
            .success()
    });
    cluster.kill_server(3);
    lose_disk(&mut cluster, 0);
    for id in [0, 3] {
        cluster.start_server(id);
    }
    assert_works(&cluster);
    let report = cluster.client().admin().consensus(0).expect("a report");
    assert_eq!(
        (report.voters.len(), report.learners.len()),
        (3, 1),
        "{report:?}"
    );
}

#[test]
fn each_server_in_turn_loses_its_disk_twice() {
    let mut cluster = with_results(setup(3));
    for id in 0..3 {
        let before = list(&cluster).servers[id as usize].disk;
        for _ in 0..2 {
            lose_disk(&mut cluster, id);
            cluster.start_server(id);
        }
        assert_works(&cluster);
        assert_ne!(list(&cluster).servers[id as usize].disk, before);
    }
    let error = cluster.exits(64, &["member", "recover"]);
    assert!(
        String::from_utf8_lossy(&error.stderr).contains("nothing to recover"),
        "{error:?}"
    );
}

#[test]
fn a_recovery_continues_with_the_last_log() {
    for (setup, lost) in [
        (setup(3), &[0, 1][..]),
        (setup(3).replicated(3), &[1, 2]),
        (setup(2), &[0]),
    ] {
        let mut cluster = with_results(setup);
        let old = cluster.client();
        let parts = vec![(1, 4096), (0, 4096)];
        let spec = AllocationSpec {
            size: 8192,
            name: Some("split".into()),
            parts,
            ..AllocationSpec::default()
        };
        session_of(&old).allocate(spec).expect("room");
        let handle = old.open("split").expect("a handle");
        handle.write_at(4092, b"two servers").expect("its memory");
        let before = list(&cluster);
        for id in lost.iter() {
            lose_disk(&mut cluster, *id);
        }
        for id in lost.iter() {
            cluster.start_server(*id);
        }
        wait_for_remedy(&cluster);
        let reply = json_of(&cluster, 0, &["member", "recover"]);
        assert!(
            !lost.iter().any(|id| reply["from_server"] == *id),
            "{reply}"
        );
        assert_works(&cluster);
        handle
            .read_vec(0, 8)
            .expect_err("the restore epoch has risen");
        old.reconnect();
        handle
            .write_at(0, b"late")
            .expect_err("the generation has ended");
        assert_eq!(
            cluster
                .client()
                .open("split")
                .expect("its name")
                .read_vec(4092, 11)
                .expect("its bytes"),
            b"two servers"
        );
        let after = list(&cluster);
        assert!(
            after.position.log_number > before.position.log_number && after.epoch > before.epoch,
            "{after:?}"
        );
    }
}

/// Server 2 misses an allocation. Then server 0 loses its disk, and server 1 is away until after
/// the recovery.
#[test]
fn timed_a_recovery_needs_every_server_or_its_id() {
    let mut cluster = with_results(setup(3));
    cluster.stop_server(2);
    wait_until("the others decide", || {
        cluster
            .run(&["alloc", "100", "--name", "late"])
            .status
            .success()
    });
    cluster.stop_server(1);
    lose_disk(&mut cluster, 0);
    for id in [0, 2] {
        cluster.start_server(id);
    }
    let error = cluster.exits(69, &["member", "recover"]);
    assert!(
        String::from_utf8_lossy(&error.stderr).contains("--gone 1"),
        "{error:?}"
    );
    cluster.exits(64, &["member", "recover", "--gone", "1", "--gone", "2"]);
    let reply = json_of(&cluster, 0, &["member", "recover", "--gone", "1"]);
    assert!(
        reply["from_server"] == 2 && reply["lost_entries"].as_u64() > Some(0),
        "{reply}"
    );
    cluster.start_server(1);
    assert_works(&cluster);
    cluster.ok(&["alloc", "100", "--name", "late"]);
    cluster.ok(&["write", &K.to_string(), "back"]);
}

/// Gives servers the next ports in mcomp.cfg, and returns the file from before.
fn change_addresses(cluster: &Cluster, ids: &[u32]) -> String {
    let before = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let change = |text: String, id: &u32| {
        let old = cluster.config().servers()[*id as usize].address.clone();
        text.replace(
            old.as_str(),
            &format!("{}:{}", old.host(), old.port() + 200),
        )
    };
    fs::write(
        cluster.config_path(),
        ids.iter().fold(before.clone(), change),
    )
    .expect("mcomp.cfg is written");
    before
}

#[test]
fn servers_keep_their_disks_at_new_addresses() {
    let mut cluster = with_results(setup(3).replicated(3));
    for ids in [&[0, 1, 2][..], &[1]] {
        for id in ids.iter() {
            cluster.kill_server(*id);
        }
        change_addresses(&cluster, ids);
        for id in ids.iter() {
            cluster.start_server(*id);
        }
        assert_works(&cluster);
        let config = cluster.config();
        let is_recorded = |id: &u32| {
            list(&cluster).address(*id) == Some(config.servers()[*id as usize].address.as_str())
        };
        wait_until("the log has the addresses", || ids.iter().all(is_recorded));
    }
}

/// The mcomp.cfg of server 0 has a wrong address for server 1, and lacks server 3.
#[test]
fn a_server_without_its_log_needs_one_seed() {
    let mut cluster = with_results(setup(3));
    let (right, old) = (
        change_addresses(&cluster, &[1]),
        cluster.dir.path().join("old.cfg"),
    );
    fs::rename(cluster.config_path(), &old)
        .and_then(|()| fs::write(cluster.config_path(), right))
        .expect("both files");
    cluster.add_server_to_config(setup(3));
    cluster.start_server(3);
    cluster.ok(&["member", "add", &cluster.address(3)]);
    lose_disk(&mut cluster, 0);
    drop(cluster.start_server_elsewhere(0, &old, &[]));
    assert_works(&cluster);
}

#[test]
fn no_server_may_stop_before_all_have_stored_the_voters() {
    let mut cluster = with_results(setup(5).replicated(5));
    cluster.freeze_server(4);
    lose_disk(&mut cluster, 3);
    cluster.start_server(3);
    let client = cluster.client();
    let has_rejoined = || {
        client
            .admin()
            .consensus(3)
            .is_ok_and(|report| report.voters.len() == 5 && report.leader.is_some())
    };
    wait_until("the new disk votes", has_rejoined);
    let ok_to_stop = || cluster.run(&["ok-to-stop", "0", "--timeout", "2s"]);
    wait_until("only the voters are a reason", || {
        String::from_utf8_lossy(&ok_to_stop().stdout).contains("final voters")
    });
    cluster.signal_server(4, Signal::CONT);
    wait_until("all have stored them", || ok_to_stop().status.success());
}
