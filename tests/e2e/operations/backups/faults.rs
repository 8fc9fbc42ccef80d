//! Object stores that fail, throttle or lie. A copy counts only if it is valid, and a missed one is
//! made up.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::mpsc::channel;

use mcomp_wire::control::BackupStatus;

use super::faulty_store::{FaultyStore, Request, error, ok};
use super::{copies, doctor, setup};
use crate::harness::{Cluster, TIMEOUT, wait_until};
use crate::operations::reboots::reboot;
use crate::operations::{random_bytes, text};

/// A cluster with some bytes of noise. Its backup is in a new store.
fn start(noise_bytes: u64, more: &str) -> (FaultyStore, Cluster) {
    let store = FaultyStore::start();
    let cluster = setup("s3://bucket")
        .with(&format!("s3_endpoint = '{}'\n{more}", store.url))
        .env("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
        .env("AWS_ACCESS_KEY_ID", "id")
        .env("AWS_SECRET_ACCESS_KEY", "key")
        .env("NO_PROXY", "*")
        .start();
    cluster.wait_until_ready();
    cluster
        .client()
        .write_at(0, &random_bytes(noise_bytes))
        .expect("a write");
    (store, cluster)
}

fn status(cluster: &Cluster) -> BackupStatus {
    mcomp_snapshot::snapshotter_status(&cluster.config(), 0)
        .expect("a status")
        .backup
        .expect("a backup")
}

/// Makes a snapshot, and returns its name.
fn create(cluster: &Cluster, flags: &[&str]) -> String {
    let path = text(cluster.ok(&[&["snapshot", "create"], flags].concat()));
    path.rsplit('/').next().expect("a name").to_owned()
}

fn assert_valid(cluster: &Cluster, name: &str) {
    cluster.ok(&["snapshot", "verify", &format!("s3://bucket/{name}")]);
}

fn flip_a_bit(bytes: &mut [u8]) {
    bytes[bytes.len() / 2] ^= 1;
}

fn is_end_of_upload(request: &Request) -> bool {
    request.method == "POST" && request.query.contains_key("uploadId")
}

#[test]
fn passing_faults_of_an_upload_in_parts_are_survived() {
    let (store, cluster) = start(9 << 20, "");
    // Each reply fails once, in another way.
    let (mut count, mut ends) = (0, 0);
    store.set_fault(move |request, bucket| {
        if is_end_of_upload(request) {
            ends += 1;
            return match ends {
                1 => Some(ok("\n  \n")),
                2 => Some(error(200, "InternalError")),
                3 => Some((500, String::new(), bucket.execute(request).2)),
                _ => None,
            };
        }
        count += 1;
        let failures = [
            error(503, "SlowDown"),
            error(400, "BadDigest"),
            error(502, ""),
            error(429, ""),
        ];
        failures.get(count / 2).filter(|_| count % 2 == 1).cloned()
    });
    let name = create(&cluster, &[]);
    store.heal();
    assert_valid(&cluster, &name);
    assert!(store.bucket().uploads.is_empty());
}

#[test]
fn a_store_that_changes_bytes_has_no_copy_and_loses_none() {
    let (store, cluster) = start(100_000, "every = '200ms'\nkeep = 1\nfull_every = 1");
    wait_until("a copy is verified", || {
        status(&cluster).verified_us.is_some()
    });
    store.set_fault(|request, _| {
        if request.method == "PUT" {
            flip_a_bit(&mut request.body);
        }
        None
    });
    let failed = text(cluster.exits(69, &["snapshot", "create"]).stderr);
    assert!(failed.contains("does not return its bytes"), "{failed}");
    let verified_us = status(&cluster).verified_us;
    let made = || {
        mcomp_snapshot::snapshotter_status(&cluster.config(), 0)
            .expect("a status")
            .ok
    };
    let before = made();
    wait_until("further copies have failed", || made() > before + 3);
    assert!(text(cluster.exits(1, &["health"]).stdout).contains("no verified copy"));
    assert_eq!(status(&cluster).verified_us, verified_us);
    let is_valid = |name: &String| {
        cluster
            .run(&["snapshot", "verify", "--backup", name])
            .status
            .success()
    };
    assert!(
        copies(&cluster).iter().any(is_valid),
        "the last good copy was pruned"
    );
}

#[test]
fn a_missed_copy_and_the_age_survive_a_restart() {
    let (store, mut cluster) = start(1000, "");
    create(&cluster, &[]);
    let verified_us = status(&cluster).verified_us;
    store.set_fault(|_, _| Some(error(503, "SlowDown")));
    let mut waiting = cluster
        .command(&["snapshot", "create"])
        .stderr(Stdio::null())
        .spawn()
        .expect("mcomp runs");
    wait_until("a copy is missing", || status(&cluster).missing == 1);
    cluster.stop_snapshotter(0);
    assert!(!waiting.wait().expect("it ends").success());

    cluster.start_snapshotter(0);
    assert_eq!(
        (status(&cluster).verified_us, status(&cluster).missing),
        (verified_us, 1)
    );
    let health = text(cluster.exits(1, &["health"]).stdout);
    assert!(
        health.contains("1 snapshot has no verified copy")
            && health.contains("newest verified copy")
            && health.contains("not every snapshot has a copy"),
        "{health}"
    );
    store.heal();
    wait_until("the copy is made up", || {
        cluster.run(&["health"]).status.success()
    });
    assert!(copies(&cluster).len() == 2 && status(&cluster).verified_us > verified_us);
}

#[test]
fn a_restore_waits_for_the_end_of_an_outage() {
    let (store, cluster) = start(1000, "");
    let name = create(&cluster, &[]);
    store.set_fault(|_, _| Some(error(503, "")));
    let mut restore = cluster.command(&["restore", "--backup", &name]);
    let mut restore = restore.stderr(Stdio::piped()).spawn().expect("mcomp runs");
    let mut lines = BufReader::new(restore.stderr.take().expect("a pipe"))
        .lines()
        .map_while(Result::ok);
    let has_waited = lines.any(|line| line.contains("waiting for the object store"));
    store.heal();
    assert!(restore.wait().expect("it ends").success() && has_waited);
}

#[test]
fn the_upload_of_a_killed_process_is_aborted() {
    let (store, mut cluster) = start(9 << 20, "");
    store.set_fault(|request, _| (request.method == "PUT").then(|| error(503, "SlowDown")));
    let mut waiting = cluster
        .command(&["snapshot", "create"])
        .stderr(Stdio::null())
        .spawn()
        .expect("mcomp runs");
    let receipts = cluster.snapshot_dir().join(".copies");
    wait_until("the upload is recorded", || {
        fs::read_to_string(&receipts).is_ok_and(|text| text.contains("upload "))
    });
    cluster.kill_snapshotter(0);
    waiting.wait().expect("it ends");
    let name = store
        .bucket()
        .uploads
        .keys()
        .next()
        .expect("an upload")
        .clone();
    fs::remove_file(cluster.snapshot_dir().join(name)).expect("a snapshot");
    store.heal();
    cluster.start_snapshotter(0);
    cluster.ok(&["fill", "0", "10MiB", "0"]);
    create(&cluster, &[]);
    assert!(store.bucket().uploads.is_empty());
}

#[test]
fn damaged_and_lost_copies_are_replaced_and_pruned_ones_not() {
    let (store, mut cluster) = start(100_000, "");
    let full = create(&cluster, &[]);
    flip_a_bit(store.bucket().objects.get_mut(&full).expect("a copy"));
    assert_valid(&cluster, &create(&cluster, &["--incremental"]));

    cluster.stop_snapshotter(0);
    store.bucket().objects.clear();
    cluster.start_snapshotter(0);
    wait_until("the emptied backup is filled", || {
        copies(&cluster).len() == 2
    });

    let kept = create(&cluster, &[]);
    cluster.ok(&["snapshot", "prune", "--backup", "--all", "--keep", "1"]);
    let newest = create(&cluster, &[]);
    assert_eq!(
        (copies(&cluster), status(&cluster).missing),
        (vec![kept, newest], 0)
    );
}

#[test]
fn a_round_without_work_downloads_no_copy() {
    let (store, cluster) = start(1 << 20, "");
    let first = create(&cluster, &[]);
    // A failure makes the next round come early.
    store.set_fault(|_, _| Some(error(403, "AccessDenied")));
    cluster.exits(69, &["snapshot", "create"]);
    for entry in fs::read_dir(cluster.snapshot_dir())
        .expect("a folder")
        .flatten()
    {
        if entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "mcs")
            && entry.file_name() != *first
        {
            fs::remove_file(entry.path()).expect("a snapshot");
        }
    }
    let (sender, reads) = channel();
    store.set_fault(move |request, bucket| {
        let reply = bucket.execute(request);
        if request.key == first {
            let _ = sender.send(reply.2.len());
        }
        Some(reply)
    });
    reads
        .recv_timeout(4 * TIMEOUT)
        .expect("the master checks the copy");
    create(&cluster, &[]);
    assert!(
        reads.try_iter().all(|bytes| bytes < 1 << 19),
        "the copy was read again"
    );
}

#[test]
fn a_damaged_original_replaces_no_good_copy() {
    let (_store, cluster) = start(100_000, "");
    let original = cluster.snapshot_dir().join(create(&cluster, &[]));
    let mut bytes = fs::read(&original).expect("a snapshot");
    flip_a_bit(&mut bytes);
    fs::write(original, bytes).expect("a file");
    assert_valid(&cluster, &create(&cluster, &["--incremental"]));
}

#[test]
fn a_copy_is_uploaded_if_its_read_is_denied() {
    let (store, cluster) = start(1000, "");
    let is_read = |request: &Request| request.method == "GET" && !request.key.is_empty();
    store.set_fault(move |request, _| is_read(request).then(|| error(403, "AccessDenied")));
    cluster.exits(69, &["snapshot", "create"]);
    assert_eq!(store.bucket().objects.len(), 1);
    assert_eq!(status(&cluster).verified_us, None);

    store.set_fault(move |request, bucket| {
        (is_read(request) && !bucket.objects.contains_key(&request.key))
            .then(|| error(403, "AccessDenied"))
    });
    assert_valid(&cluster, &create(&cluster, &[]));
}

#[test]
fn an_unreadable_copy_is_reported() {
    let (store, cluster) = start(1000, "");
    let first = create(&cluster, &[]);
    store.set_fault(move |request, _| (request.key == first).then(|| error(403, "AccessDenied")));
    create(&cluster, &[]);
    wait_until("health reports it", || {
        text(cluster.run(&["health"]).stdout).contains("unreadable_snapshot")
    });
    store.heal();
    create(&cluster, &[]);
    cluster.ok(&["health"]);
}

#[test]
fn an_endless_listing_is_an_error() {
    let (store, cluster) = start(1, "");
    let (filler, mut page) = (" ".repeat(4 << 20), 0);
    store.set_fault(move |_, _| {
        page += 1;
        Some(ok(&format!(
            "<ListBucketResult><NextContinuationToken>{page}</NextContinuationToken></\
             ListBucketResult>{filler}"
        )))
    });
    let failed = text(cluster.exits(74, &["snapshot", "ls", "--backup"]).stderr);
    assert!(failed.contains("the listing exceeds"), "{failed}");
}

#[test]
fn the_doctor_names_the_step_that_fails() {
    let (store, cluster) = start(1, "");
    assert_eq!(doctor(&cluster).0, "ok");
    for (method, is_listing, level, step) in [
        ("GET", true, "fail", "cannot list"),
        ("PUT", false, "fail", "cannot write"),
        ("GET", false, "fail", "cannot open"),
        ("DELETE", false, "warn", "cannot remove"),
    ] {
        assert!(
            store.bucket().objects.is_empty(),
            "the file of the check stays"
        );
        let is_denied = move |request: &Request| {
            request.method == method && request.key.is_empty() == is_listing
        };
        store.set_fault(move |request, _| is_denied(request).then(|| error(403, "AccessDenied")));
        let (found, what) = doctor(&cluster);
        assert!(found == level && what.contains(step), "{found}: {what}");
    }
}

/// Asserts that `restore latest` fails with these words, and doesn't suggest skipping the backup.
fn assert_not_restored(cluster: &Cluster, flags: &[&str], words: &str) {
    let output = cluster.exits(69, &[&["restore", "latest"], flags].concat());
    let error = text(output.stderr);
    assert!(
        error.contains(words) && !error.contains("--skip-unavailable"),
        "{error}"
    );
}

#[test]
fn denied_access_is_no_reason_to_skip_the_backup() {
    let (store, mut cluster) = start(100, "restore_on_loss = true");
    create(&cluster, &[]);
    store.set_fault(|_, _| Some(error(403, "AccessDenied")));
    assert_not_restored(&cluster, &[], "check $AWS_ACCESS_KEY_ID");
    reboot(&mut cluster, &[0]);
    let mut health = String::new();
    wait_until("the automatic restore is denied", || {
        health = text(cluster.run(&["health"]).stdout);
        health.contains("waits for the backup: cannot list")
    });
    assert!(!health.contains("--skip-unavailable"), "{health}");
}

#[test]
fn a_new_cluster_is_led_to_its_predecessor_and_not_to_its_own_empty_snapshot() {
    const MENTION: &str = "snapshots of an earlier cluster";
    let health = |cluster: &Cluster| text(cluster.run(&["health"]).stdout);
    let (store, mut cluster) = start(1, "");
    cluster.ok(&["write", "0", "old"]);
    create(&cluster, &[]);
    assert!(!health(&cluster).contains(MENTION));
    cluster.kill_snapshotter(0);
    cluster.stop_server(0);
    cluster.ok(&["purge"]);
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");

    store.set_fault(|_, _| Some(error(403, "AccessDenied")));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    wait_until("health says that it could not look", || {
        health(&cluster).contains("the backup is not available")
    });
    assert!(health(&cluster).contains("correct the credentials and restart"));
    store.heal();
    create(&cluster, &[]);
    wait_until("health mentions the predecessor", || {
        let health = health(&cluster);
        health.contains(MENTION) && health.contains("`mcomp restore latest")
    });

    store.set_fault(|_, _| Some(error(500, "InternalError")));
    assert_not_restored(&cluster, &[], "500 InternalError");
    store.set_fault(|_, _| Some(error(403, "AccessDenied")));
    assert_not_restored(&cluster, &["--skip-unavailable"], "and it is empty");

    store.heal();
    cluster.ok(&["restore", "latest"]);
    assert_eq!(cluster.ok(&["read", "0", "3"]), b"old");
    assert!(!health(&cluster).contains(MENTION));
}
