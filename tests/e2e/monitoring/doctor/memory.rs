//! Memory for segments, and segments that prevent a start.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::Value;

use super::{apply, doctor, doctor_with_prefix, file_states, finding_of, fix, report, setup};
use crate::harness::{Setup, is_root_or_skip, mcomp, private_mounts};

#[test]
fn the_fix_for_a_dead_server_keeps_its_segment() {
    let mut cluster = setup().start_servers();
    cluster.client().write_at(0, b"kept").expect("a write");
    cluster.kill_server(0);
    cluster.stop_server(1);
    let before = file_states(&cluster);
    let found = doctor(&cluster, 1);
    assert_eq!(file_states(&cluster), before);
    finding_of(&found, "health", "fail", "the cluster");
    let fix = fix(finding_of(
        &found,
        "segment",
        "warn",
        &format!("/dev/shm/mcomp.{}.0", cluster.name),
    ))
    .to_owned();
    assert_eq!(
        fix,
        format!(
            "mcomp server --id 0 --config {}",
            cluster.config_path().display()
        )
    );
    cluster.start_server(0);
    assert_eq!(
        cluster.client().read_vec(0, 4).expect("a read"),
        b"kept",
        "the doctor changes no memory"
    );
}

#[test]
fn unusable_segments_are_failures_until_fixed() {
    let mut cluster = setup().start_servers();
    cluster.stop_server(0);
    cluster.stop_server(1);
    let path = |id: u32| format!("/dev/shm/mcomp.{}.{id}", cluster.name);
    fs::set_permissions(path(0), Permissions::from_mode(0o644)).expect("our own");
    // The boot id of another boot.
    std::os::unix::fs::FileExt::write_all_at(
        &fs::File::options().write(true).open(path(1)).unwrap(),
        &[1; 16],
        104,
    )
    .expect("our own");
    // A segment of a server that mcomp.cfg no longer lists.
    fs::copy(path(1), path(7)).expect("room");
    let found = doctor(&cluster, 1);
    assert!(
        finding_of(&found, "segment", "fail", &path(0))["what"]
            .as_str()
            .unwrap()
            .contains("mode 0644")
    );
    assert!(
        finding_of(&found, "segment", "fail", &path(1))["what"]
            .as_str()
            .unwrap()
            .contains("boot id")
    );
    let left = |found: &Value, level, id| {
        last_command(fix(finding_of(found, "segment", level, &path(id))))
    };
    assert!(!left(&found, "warn", 7).contains("rm "));
    apply(&cluster, &left(&found, "fail", 0));
    apply(&cluster, &left(&found, "fail", 1));
    assert_eq!(
        [0, 1, 7].map(|id| Path::new(&path(id)).exists()),
        [true, false, true]
    );
    doctor(&cluster, 0);
}

/// The last command of a fix, for the case that none of its conditions applies.
fn last_command(fix: &str) -> String {
    fix.rsplit("on this machine: ")
        .next()
        .expect("rsplit gives one part")
        .to_owned()
}

#[test]
fn an_old_mcomp_cfg_does_not_suggest_removing_used_segments() {
    let setup = || Setup::new(1, "64KiB").with("[snapshot]\nevery = \"off\"\n");
    let mut cluster = setup().start_servers();
    let old = cluster.dir.path().join("old.cfg");
    fs::copy(cluster.config_path(), &old).expect("a file");
    cluster.add_server_to_config(setup());
    cluster.start_server(1);
    cluster.ok(&["member", "add", &cluster.address(1)]);
    cluster.ok(&["write", "64KiB", "kept"]);
    let doctor_by_old = || {
        let output = mcomp(&[
            "doctor",
            "--json",
            "--config",
            old.to_str().expect("a plain path"),
        ])
        .output();
        report(&output.expect("mcomp runs"), 0)
    };
    let path = cluster.segment_path(1).display().to_string();
    let found = doctor_by_old();
    let served = fix(finding_of(&found, "segment", "warn", &path));
    assert!(
        served.contains("newest mcomp.cfg") && !served.contains("rm "),
        "{served}"
    );
    for id in 0..2 {
        cluster.stop_server(id);
    }
    let found = doctor_by_old();
    let left = fix(finding_of(&found, "segment", "warn", &path));
    assert!(
        left.contains("newest mcomp.cfg") && !left.contains("rm "),
        "{left}"
    );
}

#[test]
fn another_cluster_of_the_same_name_is_a_failure() {
    let cluster = setup().start_servers();
    let copy = cluster.dir.path().join("copy.cfg");
    let text = fs::read_to_string(cluster.config_path()).expect("the file");
    fs::write(&copy, text.replace(":74", ":84").replace(":75", ":85")).expect("a file");
    let by_copy = |args: &[&str]| {
        mcomp(args)
            .arg("--config")
            .arg(&copy)
            .output()
            .expect("mcomp runs")
    };
    let found = report(&by_copy(&["doctor", "--json"]), 1);
    for id in 0..2 {
        let finding = finding_of(
            &found,
            "segment",
            "fail",
            &cluster.segment_path(id).display().to_string(),
        );
        assert!(
            finding["what"]
                .as_str()
                .unwrap()
                .contains(&cluster.address(id)),
            "{finding}"
        );
        let (rename, stop) = fix(finding).split_once("; or ").expect("two ways out");
        assert!(rename.contains("change cluster.name"), "{rename}");
        assert!(
            stop.ends_with(&format!(": kill {}", cluster.server_pid(id))),
            "{stop}"
        );
    }
    // A server fails with the same problem that the report describes.
    assert_eq!(by_copy(&["server", "--id", "0"]).status.code(), Some(75));
}

#[test]
fn verbose_output_lists_segments_of_other_clusters() {
    let (cluster, other) = (setup().prepare(), setup().start_servers());
    let lists_other = |flags: &[&str]| {
        let output = cluster.exits(0, &[&["doctor"], flags].concat());
        String::from_utf8(output.stdout)
            .expect("text")
            .contains(&format!("/dev/shm/mcomp.{}.0: ", other.name))
    };
    assert!(!lists_other(&[]));
    assert!(lists_other(&["-v"]));
}

#[test]
fn too_much_memory_fails_and_the_fix_names_a_size() {
    let cluster = Setup::new(2, "8TiB").prepare();
    let found = doctor(&cluster, 1);
    let finding = finding_of(&found, "memory", "fail", "this machine");
    assert!(
        fix(finding).contains("k = \"") || fix(finding).starts_with("ps "),
        "{finding}"
    );
    finding_of(&found, "snapshot_dir", "warn", "snapshots");
}

/// In its own /dev/shm, which is first too small.
#[test]
fn the_size_of_dev_shm_is_checked_for_a_start() {
    let Some(way) = private_mounts() else { return };
    let cluster = Setup::new(2, "1MiB").prepare();
    let with = |size: &str, before: &str, code| {
        let script = format!(
            "mount -t tmpfs -o mode=1777,size={size} tmpfs /dev/shm && {before} && exec \"$@\""
        );
        doctor_with_prefix(
            &cluster,
            &[&way[..], &["sh", "-c", &script, "sh"]].concat(),
            code,
        )
    };
    let found = with("2m", "true", 1);
    let wanted = fix(finding_of(&found, "shm", "fail", "/dev/shm")).to_owned();
    assert!(
        wanted.ends_with("mount -o remount,size=4M /dev/shm"),
        "{wanted}"
    );
    finding_of(&with("4m", "true", 0), "shm", "ok", "/dev/shm");
    if is_root_or_skip("only root can enlarge /dev/shm") {
        finding_of(&with("2m", &wanted, 0), "shm", "ok", "/dev/shm");
    }
}
