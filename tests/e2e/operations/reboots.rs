//! A reboot empties /dev/shm. Replicas rebuild the memory, or the master restores it.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use mcomp_snapshot::file::SnapshotFile;
use rustix::process::Signal;

use super::{UNSUPERVISED, random_bytes, text, wait_for_log, while_clients_write};
use crate::harness::{Cluster, MCOMP, Setup, TIMEOUT, Target, lines_of, wait_until};
use crate::membership::zones::set_zones;

const K: u64 = 128 << 10;
const RESTORED: &str = "all later writes to all servers are lost";

pub(super) fn setup(n: u32, replicas: u32) -> Setup {
    Setup::new(n, &K.to_string())
        .replicated(replicas)
        .without_disk()
        .with("[snapshot]\nrestore_on_loss = true\nhold_max = '5s'")
}

/// A power failure of these machines.
pub(super) fn reboot(cluster: &mut Cluster, ids: &[u32]) {
    for &id in ids {
        cluster.kill_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("it has a segment");
    }
    for &id in ids.iter() {
        cluster.start_server(id);
    }
}

pub(super) fn wait_for_restores(cluster: &Cluster, count: usize) {
    wait_until("the master has restored", || {
        cluster.log("snapshotter", 0).matches(RESTORED).count() == count
    });
}

/// The snapshot is older than the data, so an automatic restore would fail this test too.
fn reboot_by_script(n: u32) {
    let mut cluster = setup(n, n).prepare();
    let zones = &["a", "b", "c", "d", "e"][..n as usize];
    set_zones(&cluster, &zones.concat());
    cluster.start_all_servers();
    for id in 0..n {
        cluster.start_snapshotter(id);
    }
    cluster.wait_until_ready();
    cluster.ok(&["snapshot", "create"]);
    let data = random_bytes(u64::from(n - 1) * K);
    cluster.client().write_at(K, &data).expect("a write");
    while_clients_write(&mut cluster, |cluster| {
        let path = format!(
            "{}:/usr/bin:/bin",
            Path::new(MCOMP).parent().expect("a folder").display()
        );
        let mut script = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../deploy/rolling-reboot"
        ));
        script
            .args([&zones.join(","), "sh", "-c", "echo $0 && read -r stopped"])
            .env_clear()
            .env("PATH", path);
        script.env("MCOMP_CONFIG", cluster.config_path());
        let mut script = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh");
        let allowed = lines_of(script.stdout.take().expect("piped"));
        for id in 0..n {
            assert_eq!(
                allowed.recv_timeout(TIMEOUT),
                Ok(format!("{}\n", zones[id as usize]))
            );
            cluster.stop_server(id);
            fs::remove_file(cluster.segment_path(id)).expect("it has a segment");
            writeln!(script.stdin.as_ref().expect("piped")).expect("the script waits");
            cluster.start_server(id);
        }
        assert!(script.wait().expect("it ends").success());
        cluster.wait_until_ready();
    });
    assert!(
        cluster
            .client()
            .read_vec(K, data.len() as u64)
            .expect("a read")
            == data,
        "bytes are lost"
    );
}

#[test]
fn a_rolling_reboot_of_three_copies_loses_nothing() {
    reboot_by_script(3);
}

#[test]
fn a_rolling_reboot_of_five_copies_loses_nothing() {
    reboot_by_script(5);
}

fn comes_back(n: u32, replicas: u32, lost: &[u32]) -> (Cluster, Vec<u8>) {
    let mut cluster = setup(n, replicas).start();
    cluster.wait_until_ready();
    cluster.ok(&["alloc", &(u64::from(n) * K).to_string(), "--name", "ledger"]);
    let data = random_bytes(u64::from(n) * K);
    cluster.client().write_at(0, &data).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    // The second restore of the same snapshot needs another epoch than the first.
    for count in 1..=2 {
        let old = cluster.remote_client();
        let epoch = old.admin().status(0).expect("a status").restore_epoch;
        // Each write raises the ballots of the replicas that survive.
        for byte in 0..3 {
            old.fill(0, data.len() as u64, byte).expect("a write");
        }
        reboot(&mut cluster, lost);
        wait_for_restores(&cluster, count);
        old.write_at(0, b"stale")
            .expect_err("it knows memory that is gone");
        let client = cluster.client();
        assert!(client.admin().status(0).expect("a status").restore_epoch > epoch);
        assert!(
            client.read_vec(0, data.len() as u64).expect("a read") == data,
            "other bytes"
        );
        cluster.ok(&["stat", "ledger"]);
    }
    (cluster, data)
}

#[test]
fn memory_without_replicas_comes_back() {
    comes_back(2, 1, &[1]);
}

#[test]
fn health_advises_waiting_for_the_automatic_restore() {
    let mut cluster = setup(3, 1).start();
    cluster.wait_until_ready();
    cluster.ok(&["alloc", "64"]);
    cluster.ok(&["snapshot", "create"]);
    // The restore needs all servers, so it can't begin before we have seen the advice.
    cluster.kill_server(2);
    reboot(&mut cluster, &[1]);
    wait_until("health announces the restore", || {
        text(cluster.run(&["health"]).stdout).contains("restores the newest snapshot by itself")
    });
    cluster.start_server(2);
    wait_for_restores(&cluster, 1);
}

#[test]
fn memory_comes_back_after_the_loss_of_all_replicas() {
    comes_back(3, 3, &[0, 1, 2]);
}

#[test]
fn surviving_replicas_do_not_undo_the_restore() {
    let (mut cluster, data) = comes_back(5, 5, &[0, 1, 2]);
    for id in 0..2 {
        cluster.kill_server(id);
    }
    assert!(
        cluster
            .client()
            .read_vec(0, data.len() as u64)
            .expect("a read")
            == data,
        "other bytes"
    );
}

#[test]
fn repeated_signals_do_not_abort_the_last_snapshot() {
    let mut cluster = setup(1, 1).start_servers();
    cluster.start_snapshotter_with_prefix(UNSUPERVISED, 0);
    cluster.ok(&["write", "0", "last"]);
    // The frozen server makes the snapshot outlast the second that a repeated signal would allow.
    cluster.freeze_server(0);
    for _ in 0..4 {
        cluster.signal_snapshotter(0, Signal::TERM);
        std::thread::sleep(Duration::from_millis(600));
    }
    cluster.signal_server(0, Signal::CONT);
    cluster.stop_snapshotter(0);
    reboot(&mut cluster, &[0]);
    cluster.start_snapshotter(0);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"last");
}

#[test]
fn a_planned_reboot_saves_the_last_writes() {
    let mut cluster = setup(1, 1).start_servers();
    cluster.start_snapshotter_with_prefix(UNSUPERVISED, 0);
    cluster.ok(&["write", "0", "last"]);
    cluster.stop_snapshotter(0);
    reboot(&mut cluster, &[0]);
    cluster.start_snapshotter(0);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"last");
}

#[test]
fn the_newest_valid_snapshot_is_restored_and_never_zeros() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    // This snapshot belongs to an earlier cluster with the same name.
    cluster.wait_until_ready();
    cluster.ok(&["snapshot", "create"]);
    cluster.stop_server(0);
    cluster.ok(&["purge"]);
    cluster.start_server(0);
    cluster.ok(&["alloc", "64"]);
    reboot(&mut cluster, &[0]);
    wait_for_log(&cluster, "snapshotter", 0, "no place has a valid snapshot");
    cluster.exits(69, &["read", "0", "3"]);
    cluster.ok(&["member", "accept-loss", "0"]);

    for (count, folders, word) in [
        (1, &["/snapshots/"][..], b"new"),
        (2, &["/snapshots/", "/backup/"], b"old"),
    ] {
        let [_, newest] = ["old", "new"].map(|word| {
            cluster.ok(&["write", "0", word]);
            text(cluster.ok(&["snapshot", "create"]))
        });
        let bytes = fs::read(&newest).expect("a snapshot");
        for folder in folders {
            let damaged = newest.replace("/snapshots/", folder);
            fs::write(damaged, &bytes[..bytes.len() - 1]).expect("a file");
        }
        cluster.exits(65, &["snapshot", "verify", "latest"]);
        reboot(&mut cluster, &[0]);
        wait_for_restores(&cluster, count);
        assert_eq!(cluster.ok(&["read", "0", "3"]), word);
    }
}

/// A small allocation shares its block, so snapshots keep its bytes even after it is freed.
#[test]
fn memory_comes_back_after_a_removal() {
    for is_dead in [false, true] {
        let mut cluster = setup(3, 1).start();
        cluster.wait_until_ready();
        for (name, server) in [("kept", "0"), ("freed", "2")] {
            cluster.ok(&["alloc", "64", "--name", name, "--server", server]);
            cluster.ok(&["write", name, "old"]);
        }
        cluster.ok(&["snapshot", "create"]);
        cluster.ok(&["free", "freed"]);
        cluster.ok(&["write", "kept", "new"]);
        if is_dead {
            cluster.kill_server(2);
            cluster.ok(&["member", "remove", "2", "--discard"]);
            let notes = text(cluster.exits(0, &["member", "remove", "2"]).stderr);
            assert!(!notes.contains("saved"), "{notes}");
        } else {
            cluster.kill_snapshotter(1);
            let error = text(cluster.exits(69, &["member", "remove", "2"]).stderr);
            assert!(error.contains("server 2 stays"), "{error}");
            cluster.start_snapshotter(1);
            cluster.ok(&["member", "remove", "2"]);
            cluster.await_end_of_server(2);
            let reply = cluster.ok(&["restore", "latest", "--dry-run", "--json"]);
            let reply: serde_json::Value = serde_json::from_slice(&reply).expect("JSON");
            assert!(reply["plan"]["non_zero_end"].as_u64() > Some(2 * K));
        }
        for count in 1..=2 {
            reboot(&mut cluster, &[1]);
            wait_for_restores(&cluster, count);
            assert_eq!(cluster.ok(&["read", "kept", "3"]), b"new");
        }
    }
}

/// Returns the path of the snapshot that a `member` command has saved.
fn saved_by(output: Output) -> String {
    let notes = text(output.stderr);
    let (_, rest) = notes.split_once("saved ").expect("a snapshot");
    rest.lines().next().expect("a path").to_owned()
}

#[test]
fn a_refused_removal_leaves_no_checkpoint() {
    let cluster = setup(2, 1).start();
    cluster.wait_until_ready();
    cluster.ok(&["write", &K.to_string(), "used"]);
    let saved = saved_by(cluster.exits(1, &["member", "remove", "1"]));
    let file = SnapshotFile::open(Path::new(&saved)).expect("a snapshot");
    assert!(file.meta().is_scheduled(), "nothing would prune it");
}

#[test]
fn a_restore_does_not_guess_whether_the_snapshot_of_a_removal_fits() {
    let mut cluster = setup(2, 1).start();
    cluster.wait_until_ready();
    cluster.ok(&["write", &K.to_string(), "gone"]);
    let saved = saved_by(cluster.exits(0, &["member", "remove", "1", "--discard"]));
    let restore = ["restore", &saved, "--dry-run"];
    cluster.await_end_of_server(1);
    cluster.ok(&restore);
    cluster.ok(&["snapshot", "create"]);
    cluster.exits(73, &restore);

    // Now no server runs.
    cluster.reset(setup(1, 1));
    cluster.exits(69, &[&["--timeout", "200ms"], &restore[..]].concat());
}

/// The target has a snapshot folder of its own, and the old machine is switched off.
#[test]
fn memory_comes_back_after_the_master_has_moved() {
    let mut cluster = setup(2, 1).start();
    let Some(mut target) = Target::new(&cluster, 0) else {
        return;
    };
    cluster.wait_until_ready();
    cluster.ok(&["write", "0", "old"]);
    cluster.ok(&["snapshot", "create"]);
    cluster.ok(&["write", "0", "new"]);
    target.start();
    target.start_snapshotter();
    target.take_over(&cluster);
    cluster.kill_snapshotter(0);
    cluster.kill_server(0);
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    reboot(&mut cluster, &[1]);
    wait_until("the new master has restored", || {
        cluster.run(&["read", &K.to_string(), "1"]).status.success()
    });
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
}
