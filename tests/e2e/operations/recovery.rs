//! A restore takes the newest snapshot of all places, and waits for those that do not reply.

use std::fs;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::Command;

use mcomp_client::{Cluster as Client, Options};
use mcomp_wire::control::RestoreBegin;
use mcomp_wire::lineage::{MAX_ANCESTORS, SnapshotEvent};
use mcomp_wire::{Kind, Role};
use serde_json::Value;
use uuid::Uuid;

use super::reboots::{reboot, setup, wait_for_restores};
use super::signals::edit;
use super::{random_bytes, text};
use crate::harness::{Cluster, Setup, Target, is_root_or_skip, wait_until};
use crate::snapshots::disk_full::limit_file_size;

/// The folder of a snapshot process that has a disk of its own.
fn disk(cluster: &Cluster, id: u32) -> PathBuf {
    cluster.dir.path().join(format!("disk{id}"))
}

fn start_on_own_disk(cluster: &mut Cluster, id: u32) {
    let variable = format!("MCOMP_SNAPSHOT_DIR={}", disk(cluster, id).display());
    cluster.start_snapshotter_with_prefix(&["env", &variable], id);
}

/// Returns the path of the snapshot.
fn save(cluster: &Cluster, word: &str) -> String {
    cluster.ok(&["write", "0", word]);
    text(cluster.ok(&["snapshot", "create"]))
}

fn health(cluster: &Cluster) -> String {
    text(cluster.run(&["health"]).stdout)
}

/// Waits until `health` has these words, and returns the command of the override.
fn wait_for_blocker(cluster: &Cluster, words: &str) -> String {
    let mut command = None;
    wait_until(words, || {
        let health = health(cluster);
        let remedy = health
            .lines()
            .skip_while(|line| !line.contains(words))
            .nth(1);
        command = remedy
            .and_then(|remedy| remedy.split('`').nth(1))
            .map(str::to_owned);
        command.is_some()
    });
    command.expect("it was found")
}

/// Returns what the command has printed on stderr.
fn run_as_printed(cluster: &Cluster, command: &str) -> String {
    let output = crate::harness::mcomp(&command.split(' ').skip(1).collect::<Vec<_>>())
        .envs(cluster.variables())
        .output()
        .expect("mcomp runs");
    assert!(output.status.success(), "{command}: {output:?}");
    text(output.stderr)
}

/// The master has saved "old", and process 1 "new" in its absence. All processes run.
fn with_newest_at_a_deputy() -> (Cluster, String) {
    let mut cluster = setup(3, 3).start_servers();
    for id in 0..3 {
        start_on_own_disk(&mut cluster, id);
    }
    cluster.wait_until_ready();
    save(&cluster, "old");
    cluster.kill_snapshotter(0);
    let newest = save(&cluster, "new");
    start_on_own_disk(&mut cluster, 0);
    (cluster, newest)
}

#[test]
fn the_restore_waits_for_the_deputy_with_the_newest_snapshot() {
    let (mut cluster, _) = with_newest_at_a_deputy();
    for id in 0..2 {
        cluster.kill_snapshotter(id);
    }
    reboot(&mut cluster, &[0, 1, 2]);
    wait_for_blocker(&cluster, "waits for snapshot process 0");
    start_on_own_disk(&mut cluster, 0);
    wait_for_blocker(&cluster, "waits for snapshot process 1");
    assert!(
        !health(&cluster).contains("accept-loss"),
        "the memory is about to come back"
    );
    let error = text(cluster.exits(69, &["restore", "latest"]).stderr);
    assert!(
        error.contains("snapshot process 1")
            && error.contains("--skip-unavailable goes back to a snapshot of cluster"),
        "{error}"
    );
    start_on_own_disk(&mut cluster, 1);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");

    cluster.kill_snapshotter(0);
    fs::remove_dir_all(disk(&cluster, 0)).expect("a folder");
    start_on_own_disk(&mut cluster, 0);
    wait_until("the new master knows the rollback", || {
        health(&cluster).contains("rolled back")
    });
    cluster.ok(&["write", "0", "bad"]);
    cluster.ok(&["restore", "latest"]);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
    wait_until("the rollback is no longer reported", || {
        !health(&cluster).contains("rolled back")
    });
}

#[test]
fn a_snapshot_that_the_override_passes_over_is_kept() {
    let (mut cluster, passed_over) = with_newest_at_a_deputy();
    cluster.kill_snapshotter(1);
    reboot(&mut cluster, &[0, 1, 2]);
    wait_until("health suggests the override", || {
        health(&cluster).contains("--skip-unavailable")
    });
    let command = wait_for_blocker(&cluster, "waits for snapshot process 1");
    let notes = run_as_printed(&cluster, &format!("{command} --quiet"));
    assert!(
        notes.contains(", of cluster ") && notes.contains("skipped snapshot process 1"),
        "{notes}"
    );
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");

    start_on_own_disk(&mut cluster, 1);
    cluster.kill_snapshotter(0);
    let [replaced, _] = ["one", "two"].map(|word| save(&cluster, word));
    let prune = |more: &[&str]| {
        let mut prune =
            cluster.command(&[&["snapshot", "prune", "--all", "--keep", "1"], more].concat());
        assert!(
            prune
                .env("MCOMP_SNAPSHOT_DIR", disk(&cluster, 1))
                .output()
                .expect("it runs")
                .status
                .success()
        );
        [&replaced, &passed_over].map(|path| Path::new(path).exists())
    };
    assert_eq!(prune(&[]), [false, true]);
    assert_eq!(prune(&["--unreplaced"]), [false, false]);
}

#[test]
fn a_snapshot_from_before_the_secret_keeps_the_memory_closed() {
    let mut cluster = setup(1, 1).with("keep = 1").start();
    cluster.wait_until_ready();
    let unsigned = save(&cluster, "old");
    cluster.kill_snapshotter(0);
    cluster.ok(&["secret", "create"]);
    edit(
        &cluster,
        "[snapshot]",
        "[security]\nsecret_file = 'mcomp.secret'\n[snapshot]",
    );
    reboot(&mut cluster, &[0]);
    cluster.start_snapshotter(0);
    wait_until("health gives the reason", || {
        health(&cluster).contains("it is not signed")
    });
    assert!(!cluster.run(&["read", "0", "3"]).status.success());
    cluster.run(&["snapshot", "create"]);
    cluster.ok(&["snapshot", "prune", "--all", "--keep", "1"]);
    assert!(Path::new(&unsigned).exists());
    cluster.ok(&["restore", "latest", "--unsigned"]);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
}

#[test]
fn a_backup_on_a_missing_disk_is_not_an_empty_one() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    cluster.wait_until_ready();
    save(&cluster, "old");
    fs::remove_file(save(&cluster, "new")).expect("a snapshot");
    let [backup, unmounted] = ["backup", "unmounted"].map(|name| cluster.dir.path().join(name));
    cluster.kill_snapshotter(0);
    fs::rename(&backup, &unmounted).expect("a folder");
    reboot(&mut cluster, &[0]);
    cluster.start_snapshotter(0);
    wait_for_blocker(&cluster, "waits for the backup: cannot open");
    fs::create_dir_all(&backup).expect("the mount point");
    wait_for_blocker(&cluster, "no place lists it");
    cluster.exits(69, &["restore", "latest"]);
    for file in fs::read_dir(&unmounted)
        .expect("a folder")
        .map(|entry| entry.expect("a file"))
    {
        fs::rename(file.path(), backup.join(file.file_name())).expect("a file");
    }
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
}

/// The file is larger than a reply of its process.
#[test]
fn a_chain_is_put_together_from_several_places() {
    let mut cluster = Setup::new(1, "3MiB")
        .with("[snapshot]\nhold_max = '5s'")
        .start_servers();
    start_on_own_disk(&mut cluster, 0);
    cluster.wait_until_ready();
    let data = random_bytes(3 << 20);
    cluster.client().write_at(0, &data).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    cluster.ok(&["write", "0", "new"]);
    let child = PathBuf::from(text(cluster.ok(&["snapshot", "create", "--incremental"])));
    fs::create_dir_all(cluster.snapshot_dir()).expect("a folder");
    fs::rename(
        &child,
        cluster
            .snapshot_dir()
            .join(child.file_name().expect("a name")),
    )
    .expect("a file");
    cluster.ok(&["fill", "0", "3MiB", "0"]);
    cluster.ok(&["restore", "latest"]);
    assert!(
        cluster.client().read_vec(0, 3 << 20).expect("a read") == [b"new", &data[3..]].concat(),
        "other bytes"
    );
}

#[test]
fn an_empty_cluster_does_not_hide_its_predecessor() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    cluster.wait_until_ready();
    save(&cluster, "old");
    start_successor(&mut cluster);
    cluster.ok(&["snapshot", "create", "--incremental"]);
    cluster.ok(&["snapshot", "prune", "--backup", "--all", "--keep", "1"]);
    let listed: Value =
        serde_json::from_slice(&cluster.ok(&["snapshot", "ls", "--backup", "--json"]))
            .expect("JSON");
    let [old, new] = [0, 2].map(|index| {
        listed["snapshots"][index]["cluster_id"]
            .as_str()
            .expect("an id")
    });
    let table = text(cluster.ok(&["snapshot", "ls", "--backup"]));
    assert!(
        old != new && table.contains(old) && table.contains(new),
        "{table}"
    );

    reboot(&mut cluster, &[0]);
    run_as_printed(
        &cluster,
        &wait_for_blocker(&cluster, "only an earlier cluster"),
    );
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
    // The operator has chosen that snapshot, so the next loss needs none.
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
    save(&cluster, "new");
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 2);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
}

/// Replaces the cluster with a new one that has saved its empty memory. Only the backup survives.
fn start_successor(cluster: &mut Cluster) {
    cluster.kill_snapshotter(0);
    cluster.stop_server(0);
    cluster.ok(&["purge"]);
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    cluster.wait_until_ready();
    cluster.ok(&["snapshot", "create"]);
}

#[test]
fn damaged_snapshots_of_a_predecessor_are_not_skipped_in_silence() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    cluster.wait_until_ready();
    let [old, new] = ["old", "new"].map(|word| {
        cluster.ok(&["write", "0", word]);
        PathBuf::from(text(cluster.ok(&["snapshot", "create", "--backup"])))
    });
    start_successor(&mut cluster);
    for (file, choice) in [(new, "of an earlier one"), (old, "with empty memory")] {
        fs::write(&file, "damaged").expect("a file");
        let name = file.file_name().expect("a name").display();
        let output = cluster.exits(0, &["restore", "latest", "--dry-run", "--quiet"]);
        let notes = text(output.stderr);
        assert!(
            notes.contains(choice) && notes.contains(&format!("skipped {name}")),
            "{notes}"
        );
    }
}

#[test]
fn a_restored_successor_does_not_go_back_to_its_empty_snapshot() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    cluster.wait_until_ready();
    cluster.ok(&["write", "0", "old"]);
    let copy = text(cluster.ok(&["snapshot", "create", "--backup"]));
    start_successor(&mut cluster);
    cluster.ok(&["restore", "latest"]);

    let hidden = cluster.dir.path().join("hidden");
    fs::rename(&copy, &hidden).expect("a file");
    reboot(&mut cluster, &[0]);
    wait_until("health misses the file", || {
        health(&cluster).contains("that was last restored")
    });
    cluster.exits(1, &["restore", "latest"]);
    fs::rename(&hidden, &copy).expect("a file");
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
}

#[test]
fn a_command_that_lacks_the_backup_of_the_master_restores_nothing() {
    let mut cluster = setup(1, 1).start_servers();
    cluster.start_snapshotter_with_prefix(&["env", "MCOMP_SNAPSHOT_BACKUP=backup"], 0);
    save(&cluster, "old");
    fs::remove_file(save(&cluster, "new")).expect("a snapshot");
    let error = text(cluster.exits(69, &["restore", "latest"]).stderr);
    assert!(
        error.contains("set snapshot.backup") && !error.contains("--skip-unavailable"),
        "{error}"
    );
}

/// The old master has a snapshot without a copy. It first starts beside its stale segment, and then
/// without one, as when its server has already exited after a boot.
#[test]
fn a_replaced_master_that_boots_again_exits_and_leaves_the_backup_alone() {
    let mut cluster = setup(3, 3).start();
    let Some(mut target) = Target::new(&cluster, 0) else {
        return;
    };
    cluster.wait_until_ready();
    save(&cluster, "old");
    cluster.kill_snapshotter(0);
    cluster.kill_server(0);
    target.start();
    target.take_over(&cluster);

    // While the stale segment exists, the process stays. Give it the time for a copy, by waiting
    // until another process with the same settings has made one.
    let start_with_backup = |cluster: &mut Cluster, id: u32| {
        let backup = cluster.dir.path().join(format!("backup{id}"));
        let variable = format!("MCOMP_SNAPSHOT_BACKUP={}", backup.display());
        cluster.start_snapshotter_with_prefix(&["env", &variable], id);
        backup
    };
    let of_replaced = start_with_backup(&mut cluster, 0);
    cluster.kill_snapshotter(1);
    let of_member = start_with_backup(&mut cluster, 1);
    wait_until("a member has made the copy", || {
        fs::read_dir(&of_member).is_ok_and(|files| files.count() > 0)
    });
    cluster.stop_snapshotter(0);

    fs::remove_file(cluster.segment_path(0)).expect("a segment");
    start_with_backup(&mut cluster, 0);
    cluster.await_end_of_snapshotter(0);
    assert!(!of_replaced.exists());
}

#[test]
fn a_removed_snapshot_delays_no_restore() {
    let cluster = setup(1, 1).start();
    cluster.wait_until_ready();
    save(&cluster, "old");
    fs::remove_file(save(&cluster, "new")).expect("a snapshot");
    let notes = text(cluster.exits(0, &["restore", "latest"]).stderr);
    assert!(notes.contains("is damaged or missing"), "{notes}");
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
}

/// The test acts as the master that dies after its first write.
#[test]
fn the_next_master_completes_an_automatic_restore() {
    let mut cluster = setup(1, 1).start();
    cluster.wait_until_ready();
    save(&cluster, "old");
    cluster.kill_snapshotter(0);
    let options = Options {
        role: Role::Admin,
        ..Options::from_config(&cluster.config())
    };
    let master = Client::with_options(options).expect("a client");
    master
        .admin()
        .record(SnapshotEvent::Recovering(true))
        .expect("a record");
    let mut link = master.admin().dedicated(0).expect("a connection");
    link.call::<_, ()>(
        Kind::RestoreBegin,
        &RestoreBegin {
            restore: Uuid::from_u128(1),
        },
    )
    .expect("a restore");
    link.write(0, b"bad")
        .and_then(|()| link.finish())
        .expect("a write");
    drop(link);
    cluster.start_snapshotter(0);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
}

/// The disk of the machine is put back to an earlier state. Only the backup has the later
/// snapshots.
#[test]
fn a_rewound_log_does_not_make_new_snapshots_old() {
    let mut cluster = setup(1, 1).with("backup = 'backup'").start();
    cluster.wait_until_ready();
    cluster.allocate_and_free();
    save(&cluster, "one");
    let (metadata, image) = (cluster.metadata_dir(), cluster.dir.path().join("image"));
    cluster.stop_server(0);
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&metadata, &image])
            .status()
            .expect("it runs")
            .success()
    );
    cluster.start_server(0);
    for _ in 0..20 {
        drop(cluster.ok(&["alloc", "64"]));
    }
    save(&cluster, "two");
    cluster.kill_snapshotter(0);
    cluster.kill_server(0);
    fs::remove_dir_all(&metadata)
        .and_then(|()| fs::rename(&image, &metadata))
        .expect("a folder");
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    fs::remove_file(cluster.segment_path(0)).expect("it has a segment");
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"two");
    save(&cluster, "new");
    cluster.ok(&["restore", "latest"]);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
}

#[test]
fn a_reboot_does_not_undo_a_restore() {
    let mut cluster = setup(1, 1).start();
    cluster.wait_until_ready();
    let [older, restored, discarded] = ["one", "two", "bad"].map(|word| save(&cluster, word));
    cluster.ok(&["restore", &restored]);
    cluster.ok(&["snapshot", "prune", "--all", "--keep", "1"]);
    assert!(!Path::new(&older).exists());
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"two");
    let notes = text(cluster.exits(0, &["restore", "latest"]).stderr);
    assert!(notes.contains(&discarded), "{notes}");

    // Nor does the discarded snapshot stand in for a later one that is damaged.
    fs::write(save(&cluster, "new"), "damaged").expect("a file");
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 2);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"two");

    fs::remove_file(&restored).expect("a snapshot");
    reboot(&mut cluster, &[0]);
    wait_until("health misses the file", || {
        health(&cluster).contains("that was last restored")
    });
    cluster.exits(69, &["read", "0", "3"]);
    cluster.ok(&["restore", &discarded]);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"bad");
}

#[test]
fn a_restored_snapshot_of_a_cluster_with_another_name_comes_back() {
    let [other, mut cluster] = [(); 2].map(|()| setup(1, 1).start());
    other.wait_until_ready();
    cluster.wait_until_ready();
    save(&cluster, "bad");
    let copy = cluster.snapshot_dir().join("copy.mcs");
    fs::copy(save(&other, "far"), &copy).expect("a file");
    cluster.ok(&["restore", "copy.mcs", "--foreign"]);
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"far");
}

#[test]
fn the_snapshot_folder_leads_a_new_cluster_to_its_predecessor() {
    const NOTE: &str = "the snapshot folder has snapshots of an earlier cluster";
    let mut cluster = setup(1, 1).start();
    cluster.wait_until_ready();
    let earlier = save(&cluster, "old");
    assert!(!health(&cluster).contains(NOTE));
    cluster.kill_snapshotter(0);
    cluster.stop_server(0);
    cluster.ok(&["purge"]);
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    cluster.wait_until_ready();
    assert!(text(cluster.ok(&["health"])).contains(NOTE));
    cluster.ok(&["snapshot", "create"]);
    let command = wait_for_blocker(&cluster, NOTE);
    let notes = run_as_printed(&cluster, &format!("{command} --dry-run"));
    assert!(notes.contains(&earlier), "{notes}");

    let own = save(&cluster, "few");
    let error = text(cluster.exits(65, &["restore", "latest"]).stderr);
    assert!(error.contains(&own) && error.contains(&earlier), "{error}");
    reboot(&mut cluster, &[0]);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"few");

    assert!(
        error.contains("move the earlier cluster's files"),
        "{error}"
    );
    cluster.ok(&["restore", &own]);
    cluster.exits(65, &["restore", "latest"]);
    let hidden = cluster.dir.path().join("hidden");
    fs::rename(&earlier, &hidden).expect("a file");
    cluster.ok(&["restore", "latest"]);
    fs::rename(&hidden, &earlier).expect("a file");

    // The cluster remembers its descent for longer than it remembers its own restores.
    cluster.ok(&["restore", &earlier]);
    assert!(!health(&cluster).contains(NOTE));
    for _ in 0..=MAX_ANCESTORS {
        save(&cluster, "new");
        cluster.ok(&["snapshot", "prune", "--all", "--keep", "1"]);
        cluster.ok(&["restore", "latest"]);
    }
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
}

#[test]
fn timed_a_snapshot_without_names_is_restored_only_by_its_name() {
    for has_older in [true, false] {
        let mut cluster = setup(1, 1).start();
        cluster.wait_until_ready();
        cluster.ok(&["alloc", "64", "--name", "ledger"]);
        let older = has_older.then(|| save(&cluster, "old"));
        cluster.ok(&["write", "0", "new"]);
        limit_file_size(cluster.server_pid(0), Some(1));
        let allocated = cluster.run(&["--timeout", "1s", "alloc", "1"]);
        assert!(!allocated.status.success(), "the log cannot grow");
        let error = text(cluster.exits(65, &["snapshot", "create"]).stderr);
        let newest = error.split(' ').find(|word| word.ends_with(".mcs"));
        let newest = newest.expect("a path");

        reboot(&mut cluster, &[0]);
        wait_until("health gives the reason", || {
            health(&cluster).contains("would erase all names")
        });
        let error = text(cluster.exits(65, &["restore", "latest"]).stderr);
        assert!(error.contains(newest), "{error}");
        if let Some(older) = older {
            assert!(error.contains(&older), "{error}");
            cluster.ok(&["restore", &older]);
            assert_eq!(cluster.ok(&["read", "ledger", "3"]), b"old");
        }
        cluster.ok(&["restore", newest]);
        cluster.ok(&["restore", "latest"]);
        assert_eq!(cluster.ok(&["read", "0", "3"]), b"new");
    }
}

#[test]
fn without_a_secret_another_users_snapshot_is_restored_only_on_request() {
    const STRANGER: Option<u32> = Some(54321);
    if !is_root_or_skip("only root can give a file to another user") {
        return;
    }
    let mut cluster = setup(1, 1).with("backup = 'backup'").start_servers();
    start_on_own_disk(&mut cluster, 0);
    cluster.wait_until_ready();
    let file = save(&cluster, "one");
    let copy = file.replace("/disk0/", "/backup/");
    let assert_refused = |cluster: &Cluster, code| {
        let error = text(cluster.exits(code, &["restore", "latest"]).stderr);
        assert!(error.contains("belongs to user 54321"), "{error}");
    };
    chown(&file, STRANGER, None).expect("a file");
    assert_refused(&cluster, 69);

    fs::remove_file(&file).expect("a file");
    chown(&copy, STRANGER, None).expect("a file");
    assert_refused(&cluster, 77);
    cluster.ok(&["restore", "latest", "--unsigned"]);
    // A file is trusted if its folder has the same owner, such as a service account.
    chown(cluster.dir.path().join("backup"), STRANGER, None).expect("a folder");
    cluster.ok(&["restore", "latest"]);
}
