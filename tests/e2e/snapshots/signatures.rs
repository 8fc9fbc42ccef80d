//! Snapshot files of a cluster with a secret are signed. Commands that use a file reject it without
//! a valid signature.

use std::process::Output;

use mcomp_net::auth::Keyring;
use mcomp_wire::Role;
use serde_json::{Value, json};

use crate::harness::{Cluster, Setup};

/// A cluster with a secret and five bytes of data.
fn cluster() -> Cluster {
    let cluster = Setup::new(2, "64KiB")
        .secret(&Keyring::random().unwrap())
        .start();
    cluster.ok(&["write", "100", "hello"]);
    cluster
}

fn create(cluster: &Cluster, more: &[&str]) -> String {
    let created = cluster.ok(&[&["snapshot", "create"], more].concat());
    String::from_utf8(created).unwrap().trim().to_owned()
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).unwrap()
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The three commands that check the signature of a file.
fn checking_commands(file: &str) -> [Vec<&str>; 3] {
    [
        vec!["snapshot", "verify", file],
        vec!["restore", file],
        vec!["snapshot", "export", file, "-o", "memory.img"],
    ]
}

fn check_rejected(cluster: &Cluster, file: &str, code: i32, words: &[&str], more: &[&str]) {
    for command in checking_commands(file) {
        let err = stderr_of(&cluster.exits(code, &[&command, more].concat()));
        for word in words.iter().chain(&[file]) {
            assert!(err.contains(word), "{command:?}: {word} is missing: {err}");
        }
    }
    assert!(
        !cluster.dir.path().join("memory.img").exists(),
        "nothing was exported"
    );
}

fn check_accepted(cluster: &Cluster, file: &str, words: &[&str], more: &[&str]) {
    for command in checking_commands(file) {
        let err = stderr_of(&cluster.exits(0, &[&command, more].concat()));
        assert!(
            words.iter().all(|word| err.contains(word)),
            "{command:?}: {err}"
        );
    }
    std::fs::remove_file(cluster.dir.path().join("memory.img")).unwrap();
}

/// Replaces the secret that the commands of the cluster use.
fn use_secret(cluster: &Cluster, keyring: &Keyring) {
    keyring.store(&cluster.secret_path(), "", true).unwrap();
}

/// Runs `work` while mcomp.cfg names no secret.
fn without_secret(cluster: &Cluster, work: impl FnOnce()) {
    let text = std::fs::read_to_string(cluster.config_path()).unwrap();
    std::fs::write(
        cluster.config_path(),
        text.replace("secret_file = \"mcomp.secret\"", ""),
    )
    .unwrap();
    work();
    std::fs::write(cluster.config_path(), text).unwrap();
}

#[test]
fn a_file_is_signed_and_accepted() {
    let cluster = cluster();
    let file = create(&cluster, &[]);
    cluster.ok(&["write", "200", "world"]);
    let child = create(&cluster, &["--incremental"]);
    assert!(child.contains("-incr-"), "{child}");
    let verified = json_of(&cluster, &["snapshot", "verify", &child]);
    assert_eq!(
        (&verified["files"], &verified["signed"], &verified["mac"]),
        (&json!(2), &json!(true), &json!("fits"))
    );
    let shown = json_of(&cluster, &["snapshot", "show", &file]);
    assert_eq!(
        (&shown["signed"], &shown["mac"]),
        (&json!(true), &json!("fits"))
    );
    let listed = json_of(&cluster, &["snapshot", "ls"]);
    assert!(
        listed["snapshots"]
            .as_array()
            .unwrap()
            .iter()
            .all(|entry| entry["mac"] == "fits"),
        "{listed}"
    );
    check_accepted(&cluster, &child, &[], &[]);
    assert_eq!(cluster.ok(&["read", "200", "5"]), b"world");
    without_secret(&cluster, || {
        let verified = cluster.exits(0, &["snapshot", "verify", &child]);
        assert!(
            stderr_of(&verified).contains("signed, not checked: no secret here"),
            "{verified:?}"
        );
        assert_eq!(
            json_of(&cluster, &["snapshot", "verify", &child])["mac"],
            "not_checked"
        );
    });
}

#[test]
fn a_file_of_another_cluster_is_rejected() {
    let cluster = cluster();
    let file = create(&cluster, &[]);
    let keys = Keyring::load(&cluster.secret_path()).unwrap();
    cluster.ok(&["write", "100", "later"]);
    // The node key signs files. A user with the other keys can use the cluster, but cannot check a
    // signature.
    use_secret(&cluster, &keys.only(&[Role::Client, Role::Admin]).unwrap());
    check_rejected(
        &cluster,
        &file,
        77,
        &["the secret here has none", "--unsigned"],
        &[],
    );
    use_secret(&cluster, &Keyring::random().unwrap());
    assert_eq!(
        json_of(&cluster, &["snapshot", "show", &file])["mac"],
        "unknown_key"
    );
    let verified = cluster.exits(77, &["snapshot", "verify", &file]);
    assert!(
        stderr_of(&verified).contains("a key that is not known here"),
        "{verified:?}"
    );
    use_secret(&cluster, &keys);

    // A MAC of zeros is an attack, not an unsigned file, so `--unsigned` does not help.
    let mut bytes = std::fs::read(&file).unwrap();
    let mac = bytes.len() - 56 - 32;
    bytes[mac..mac + 32].fill(0);
    std::fs::write(&file, bytes).unwrap();
    check_rejected(&cluster, &file, 65, &["MAC is wrong"], &[]);
    check_rejected(&cluster, &file, 65, &["MAC is wrong"], &["--unsigned"]);
    assert_eq!(
        json_of(&cluster, &["snapshot", "show", &file])["mac"],
        "wrong"
    );
    assert_eq!(
        cluster.ok(&["read", "100", "5"]),
        b"later",
        "something was restored"
    );
}

/// Older files are accepted with `--unsigned` only, and new snapshots do not build on them.
#[test]
fn older_files_without_a_signature_need_a_flag() {
    let mut cluster = Setup::new(2, "64KiB").start();
    cluster.ok(&["write", "100", "hello"]);
    let old = create(&cluster, &[]);
    assert_eq!(
        json_of(&cluster, &["snapshot", "verify", &old])["mac"],
        "none"
    );
    use_secret(&cluster, &Keyring::random().unwrap());
    let text = std::fs::read_to_string(cluster.config_path()).unwrap();
    std::fs::write(
        cluster.config_path(),
        text + "[security]\nsecret_file = \"mcomp.secret\"\n",
    )
    .unwrap();
    for id in 0..2 {
        cluster.stop_server(id);
        cluster.stop_snapshotter(id);
        cluster.start_server(id);
        cluster.start_snapshotter(id);
    }
    check_rejected(&cluster, &old, 77, &["not signed", "--unsigned"], &[]);
    check_accepted(&cluster, &old, &["WARNING", "not signed"], &["--unsigned"]);
    let next = create(&cluster, &["--incremental"]);
    assert!(
        next.contains("-full-"),
        "it builds on an unsigned file: {next}"
    );
    let log = cluster.log("snapshotter", 0);
    assert!(
        log.contains("a full snapshot instead of an incremental one") && log.contains(&old),
        "{log}"
    );
    assert!(create(&cluster, &["--incremental"]).contains("-incr-"));
}

#[test]
fn a_file_is_valid_until_its_key_is_retired() {
    let cluster = cluster();
    let file = create(&cluster, &[]);
    cluster.ok(&["secret", "rotate"]);
    assert_eq!(
        json_of(&cluster, &["snapshot", "verify", &file])["mac"],
        "fits"
    );
    let next = create(&cluster, &["--incremental"]);
    assert!(
        next.contains("-full-"),
        "it would be lost with the old key: {next}"
    );
    cluster.ok(&["secret", "retire"]);
    cluster.ok(&["snapshot", "verify", &next]);
    cluster.exits(77, &["snapshot", "verify", &file]);
    let verified = cluster.exits(0, &["snapshot", "verify", &file, "--unsigned"]);
    assert!(stderr_of(&verified).contains("WARNING"), "{verified:?}");
}
