//! The snapshot folder and its files.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use mcomp_snapshot::create;
use mcomp_snapshot::file::{Folder, Meta, ServerRecord, SnapshotKind, SnapshotWriter, Timing};
use mcomp_wire::control::{self, RestoreBegin};
use mcomp_wire::{Kind, Request, Role, Status};
use uuid::Uuid;

use super::{apply, doctor, doctor_with_prefix, finding_of, fix, setup};
use crate::harness::{private_mounts, without_root_access};
use crate::raw::{Peer, body, hello, tcp};

#[test]
fn a_writable_snapshot_folder_is_reported_with_its_fix() {
    let cluster = setup().prepare();
    let dir = cluster.snapshot_dir();
    fs::create_dir(&dir).expect("a folder");
    fs::set_permissions(&dir, Permissions::from_mode(0o777)).expect("our own");
    let found = doctor(&cluster, 0);
    let finding = finding_of(
        &found,
        "snapshot_dir",
        "warn",
        dir.to_str().expect("a plain path"),
    );
    assert!(
        finding["what"].as_str().unwrap().contains("0777"),
        "{finding}"
    );
    apply(&cluster, fix(finding));
    assert_eq!(dir.metadata().expect("the folder").mode() & 0o7777, 0o700);
    finding_of(
        &doctor(&cluster, 0),
        "snapshot_dir",
        "ok",
        dir.to_str().expect("a plain path"),
    );
}

#[test]
fn a_read_only_snapshot_folder_is_a_failure() {
    let cluster = setup().prepare();
    let dir = cluster.snapshot_dir();
    let folder = dir.to_str().expect("a plain path").to_owned();
    fs::write(&dir, "not a folder").expect("a file");
    apply(
        &cluster,
        fix(finding_of(
            &doctor(&cluster, 1),
            "snapshot_dir",
            "fail",
            &folder,
        )),
    );
    fs::create_dir(&dir).expect("a folder");
    if let Some(prefix) = without_root_access() {
        let check = || {
            drop(
                finding_of(
                    &doctor_with_prefix(&cluster, &prefix, 1),
                    "snapshot_dir",
                    "fail",
                    &folder,
                )
                .clone(),
            )
        };
        fs::set_permissions(&dir, Permissions::from_mode(0o500)).expect("our own");
        check();
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).expect("our own");
        fs::remove_dir(&dir).expect("our own");
        fs::set_permissions(cluster.dir.path(), Permissions::from_mode(0o500)).expect("our own");
        check();
        fs::set_permissions(cluster.dir.path(), Permissions::from_mode(0o700)).expect("our own");
        fs::create_dir(&dir).expect("a folder");
    }
    let Some(way) = private_mounts() else { return };
    let script = format!("mount -t tmpfs -o ro,mode=700 tmpfs '{folder}' && exec \"$@\"");
    let found = doctor_with_prefix(
        &cluster,
        &[&way[..], &["sh", "-c", &script, "sh"]].concat(),
        1,
    );
    let finding = finding_of(&found, "snapshot_dir", "fail", &folder);
    assert!(
        finding["what"].as_str().unwrap().contains("Read-only"),
        "{finding}"
    );
}

#[test]
fn broken_and_unfinished_files_are_reported_and_kept() {
    let cluster = setup().start();
    let created = create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
    let dir = cluster.snapshot_dir();
    let (left, broken) = (
        dir.join(".mcs-4242-0123456789abcdef.tmp"),
        dir.join("broken.mcs"),
    );
    fs::write(&left, "half a file").expect("a file");
    fs::write(&broken, "no snapshot").expect("a file");
    let found = doctor(&cluster, 0);
    assert!(left.exists() && broken.exists(), "nothing is removed");
    finding_of(&found, "snapshots", "warn", "broken.mcs");
    fs::remove_file(&broken).expect("our own");
    let found = doctor(&cluster, 0);
    let fix = fix(finding_of(&found, "snapshots", "warn", "snapshots"));
    apply(&cluster, fix);
    assert!(!left.exists() && dir.join(&created.name).exists());
    finding_of(&doctor(&cluster, 0), "snapshots", "ok", "snapshots");
}

#[test]
fn a_clock_before_the_newest_snapshot_is_a_warning() {
    let cluster = setup().prepare();
    let folder = Folder::open_or_create(cluster.snapshot_dir()).expect("a folder");
    let server = |byte| ServerRecord {
        segment: Uuid::from_bytes([byte; 16]),
        change_from_epoch: 0,
        cut_epoch: 2,
    };
    let meta = Meta {
        cluster: cluster.name.clone(),
        k_bytes: 65536,
        is_on_demand: false,
        is_handle_only: false,
        servers: vec![server(1), server(2)],
        cut: Uuid::from_bytes([3; 16]),
        parent: None,
        cut_epoch: 2,
        restore_epoch: 1,
        // In the year 2999.
        created_us: 32_500_000_000_000_000,
        number: 1,
        kind: SnapshotKind::Checkpoint,
        timing: Timing::InTime,
        keep: None,
        work: Default::default(),
        lineage: Default::default(),
        cluster_id: 0,
    };
    SnapshotWriter::create(folder.dir(), meta)
        .and_then(SnapshotWriter::finish)
        .expect("an empty snapshot");
    let found = doctor(&cluster, 0);
    assert!(
        finding_of(&found, "clock", "warn", "wall clock")["what"]
            .as_str()
            .unwrap()
            .contains("2999-")
    );
}

#[test]
fn an_interrupted_restore_is_reported_until_one_succeeds() {
    let cluster = setup().start();
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a plain path");
    let mut restorer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Admin));
    let begin = control::encode(&RestoreBegin {
        restore: Uuid::from_u128(1),
    });
    assert_eq!(
        restorer.call(Kind::RestoreBegin as u8, 2, &begin).status(),
        Status::Ok
    );
    let write = body(&Request::Write {
        addr: 0,
        data: b"half",
    });
    assert_eq!(
        restorer.call(Kind::Write as u8, 3, &write).status(),
        Status::Ok
    );
    drop(restorer);
    cluster.exits(75, &["read", "0", "4"]);
    let found = doctor(&cluster, 1);
    let solution = fix(finding_of(&found, "health", "fail", "server 0"));
    assert!(
        solution.contains("`mcomp restore latest --config /"),
        "{solution}"
    );
    cluster.ok(&["restore", path.trim()]);
    doctor(&cluster, 0);
}
