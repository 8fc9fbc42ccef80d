//! All commands work on a backup as on the snapshot folder.

mod faults;
mod faulty_store;
mod real_stores;

use std::fs;
use std::process::Stdio;

use mcomp_net::auth::Keyring;
use serde_json::Value;

use super::{random_bytes, text};
use crate::harness::{Cluster, Process, Setup, wait_until};

fn setup(backup: &str) -> Setup {
    let setup = Setup::new(1, "10MiB").secret(&Keyring::random().expect("a secret"));
    setup.with(&format!("[snapshot]\nbackup = '{backup}'\nhold_max = '5s'"))
}

/// Names of the complete snapshots in the backup, the oldest first.
fn copies(cluster: &Cluster) -> Vec<String> {
    let listed: Value =
        serde_json::from_slice(&cluster.ok(&["snapshot", "ls", "--backup", "--json"]))
            .expect("JSON");
    let complete = listed["snapshots"]
        .as_array()
        .expect("a list")
        .iter()
        .filter(|entry| entry["state"] == "complete");
    complete
        .map(|entry| entry["name"].as_str().expect("a name").to_owned())
        .collect()
}

/// Level and text of the doctor's finding about the backup.
fn doctor(cluster: &Cluster) -> (String, String) {
    let report: Value =
        serde_json::from_slice(&cluster.run(&["doctor", "--json"]).stdout).expect("JSON");
    let mut findings = report["findings"].as_array().expect("a list").iter();
    let finding = findings
        .find(|finding| finding["check"] == "backup")
        .expect("a finding");
    ["level", "what"]
        .map(|field| finding[field].as_str().expect("a text").to_owned())
        .into()
}

fn survives_the_loss_of_the_master(cluster: &Cluster) {
    assert_eq!(copies(cluster), [""; 0]);
    // More than one part of an upload.
    let mut data = random_bytes(9 << 20);
    cluster.client().write_at(0, &data).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    cluster.ok(&["write", "0", "later"]);
    data[..5].copy_from_slice(b"later");
    let path = text(cluster.ok(&["snapshot", "create", "--incremental", "--backup"]));
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    let hint = text(cluster.exits(0, &["snapshot", "ls"]).stderr);
    assert!(
        hint.contains("master is on") && hint.contains("ls --backup"),
        "{hint}"
    );
    let chain = copies(cluster);
    assert!(chain.len() == 2 && path.ends_with(&chain[1]), "{chain:?}");
    assert!(text(cluster.ok(&["snapshot", "verify", &path])).contains("2 files"));
    cluster.ok(&["fill", "0", "10MiB", "0"]);
    cluster.ok(&[
        "restore",
        "--backup",
        &cluster.snapshot_dir().join(&chain[1]).to_string_lossy(),
    ]);
    assert!(
        cluster
            .client()
            .read_vec(0, data.len() as u64)
            .expect("a read")
            == data,
        "other bytes"
    );

    let prune = ["snapshot", "prune", "--backup", "--all", "--keep", "1"];
    cluster.ok(&prune);
    assert_eq!(copies(cluster), chain, "the newest one needs its parent");
    cluster.ok(&["fill", "0", "10MiB", "1"]);
    // The numbers of snapshots begin again in the new folder.
    let newest = text(cluster.ok(&["snapshot", "create"]));
    cluster.ok(&prune);
    assert_eq!(
        copies(cluster),
        [newest.rsplit('/').next().expect("a name")]
    );
    cluster.exits(1, &["restore", "--backup", &chain[1]]);
}

#[test]
fn smoke_a_second_folder_is_a_backup() {
    survives_the_loss_of_the_master(&setup("backup").start());
}

#[test]
fn a_copy_in_another_backup_is_an_error() {
    let cluster = setup("backup").start();
    let original = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let set_backup = |backup: &str| {
        let changed = original.replace("'backup'", backup);
        fs::write(cluster.config_path(), changed).expect("mcomp.cfg");
    };
    set_backup("'other'");
    let error = text(cluster.exits(69, &["snapshot", "create"]).stderr);
    assert!(
        error.contains("runs with snapshot.backup = backup") && error.contains("has other"),
        "{error}"
    );
    set_backup("'./backup/'");
    cluster.ok(&["snapshot", "create"]);
}

#[test]
fn a_failed_backup_is_reported_and_catches_up() {
    let cluster = setup("backup").start();
    let blocker = cluster.dir.path().join("backup");
    fs::write(&blocker, "").expect("a file");
    let error = text(cluster.exits(69, &["snapshot", "create"]).stderr);
    assert!(error.contains("the snapshot is only in"), "{error}");
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("1 snapshot has no verified copy"));
    assert_eq!(doctor(&cluster).0, "fail");
    fs::remove_file(blocker).expect("a file");
    wait_until("the copy is made up", || {
        cluster.run(&["health"]).status.success()
    });
    assert_eq!(copies(&cluster).len(), 1);
}

#[test]
fn a_master_that_lacks_the_backup_is_reported() {
    let cluster = Setup::new(1, "64KiB").start();
    let mut create = cluster.command(&["snapshot", "create"]);
    create.env("MCOMP_SNAPSHOT_BACKUP", "backup");
    let output = create.output().expect("mcomp runs");
    let error = text(output.stderr);
    assert_eq!(output.status.code(), Some(69), "{error}");
    assert!(error.contains("without the snapshot.backup"), "{error}");
}

#[test]
fn an_empty_mount_point_gets_no_copies() {
    let mut cluster = setup("backup").start();
    cluster.ok(&["snapshot", "create"]);
    cluster.stop_snapshotter(0);
    // A mount needs privileges, so the record says that there was one.
    let (backup, receipts) = (
        cluster.dir.path().join("backup"),
        cluster.snapshot_dir().join(".copies"),
    );
    let recorded = fs::read_to_string(&receipts).expect("a record");
    let (before, _) = recorded.split_once("\nmount /").expect("a mount point");
    let mount = backup.canonicalize().expect("a folder");
    fs::write(&receipts, format!("{before}\nmount {}\n", mount.display())).expect("a record");
    fs::remove_dir_all(&backup)
        .and_then(|()| fs::create_dir(&backup))
        .expect("an empty folder");

    cluster.start_snapshotter(0);
    cluster.exits(69, &["snapshot", "create"]);
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("no longer mounted"));
    assert_eq!(copies(&cluster), [""; 0]);
    cluster.stop_snapshotter(0);
    fs::remove_file(receipts).expect("a record");
    cluster.start_snapshotter(0);
    wait_until("the remedy works", || copies(&cluster).len() == 2);
}

#[test]
fn a_vanished_folder_is_not_created_again() {
    let cluster = setup("backup").start();
    cluster.ok(&["snapshot", "create"]);
    let [backup, away] = ["backup", "away"].map(|name| cluster.dir.path().join(name));
    fs::rename(&backup, &away).expect("a folder");
    cluster.exits(69, &["snapshot", "create"]);
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("had copies, and is gone"));
    assert_eq!(doctor(&cluster).0, "fail");
    assert!(!backup.exists());
    fs::rename(&away, &backup).expect("a folder");
    wait_until("the copy is made up", || {
        cluster.run(&["health"]).status.success()
    });
    assert_eq!(copies(&cluster).len(), 2);
}

#[test]
fn a_deputy_makes_up_its_copy_after_the_master_has_returned() {
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .with("[snapshot]\nbackup = 'backup'\nhold_max = '5s'")
        .start();
    cluster.wait_until_ready();
    let blocker = cluster.dir.path().join("backup");
    fs::write(&blocker, "").expect("a file");
    cluster.stop_snapshotter(0);
    cluster.exits(69, &["snapshot", "create"]);
    cluster.start_snapshotter(0);
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("no verified copy"));
    fs::remove_file(blocker).expect("a file");
    wait_until("the copy is made up", || {
        cluster.run(&["health"]).status.success()
    });
    assert_eq!(copies(&cluster).len(), 1);
}

#[test]
fn scheduled_snapshots_are_copied_and_pruned() {
    let cluster = setup("backup")
        .with("every = '200ms'\nkeep = 2\nfull_every = 1")
        .start();
    let mut first = None;
    wait_until("later copies have replaced the first", || {
        let names = copies(&cluster);
        first = first.take().or(names.first().cloned());
        first
            .as_ref()
            .is_some_and(|first| names.len() >= 2 && !names.contains(first))
    });
}

#[test]
fn a_silent_store_is_reported_and_delays_no_snapshot() {
    let store = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", store.local_addr().expect("an address"));
    let mut cluster = setup("s3://silent")
        .with("every = '100ms'")
        .env("AWS_ENDPOINT_URL", &url)
        .env("NO_PROXY", "*")
        .start();
    let config = cluster.config();
    wait_until("snapshots go on", || {
        mcomp_snapshot::snapshotter_status(&config, 0).is_ok_and(|status| status.ok >= 3)
    });
    let notes = cluster.dir.path().join("notes");
    for (args, words) in [
        (["snapshot", "create"], "waiting for the backup: no reply"),
        (["restore", "latest"], "waiting for the object store"),
    ] {
        let mut command = cluster.command(&args);
        command.stdout(Stdio::null());
        command.stderr(fs::File::create(&notes).expect("a file"));
        let _waiting = Process(command.spawn().expect("mcomp runs"));
        wait_until(words, || {
            fs::read_to_string(&notes).is_ok_and(|notes| notes.contains(words))
        });
    }
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("no reply from"));
    cluster.stop_snapshotter(0);
}
