//! Damaged, truncated and mixed snapshot files are rejected before memory changes. A killed master
//! leaves no file that looks like a snapshot.
//!
//! The files come from real clusters. Most cases call the validation of `mcomp restore` within the
//! test process. A sample runs the command itself, and compares the whole memory before and after.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mcomp_client::Cluster as Client;
use mcomp_config::Config;
use mcomp_snapshot::file::{Chain, ChunkEntry, Folder, SnapshotFile, SnapshotState};
use mcomp_snapshot::{Restore, SnapshotError, create, snapshotter_status};
use mcomp_wire::control::SnapshotCreated;
use rustix::process::Signal;
use sha2::{Digest, Sha256};

use super::library_that_blocks_writes;
use crate::harness::{Cluster, Setup, freeze, scaled, seed, wait_until};

/// SHA-256 of a file.
type Sum = [u8; 32];

/// State of all servers, which a rejected restore must not change.
#[derive(PartialEq)]
struct ClusterState {
    image: Vec<u8>,
    epochs: Vec<(mcomp_client::admin::ServerState, u64)>,
}

fn cluster_state(client: &Client) -> ClusterState {
    let statuses = client
        .admin()
        .statuses()
        .into_iter()
        .map(|status| status.expect("every server answers"));
    ClusterState {
        image: client
            .read_vec(0, client.size())
            .expect("the memory is read"),
        epochs: statuses
            .map(|status| (status.state, status.restore_epoch))
            .collect(),
    }
}

fn noise(random: &mut fastrand::Rng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    random.fill(&mut bytes);
    bytes
}

/// Takes a snapshot of the cluster.
fn snapshot(cluster: &Cluster, incremental: bool) -> PathBuf {
    let created = create(&cluster.config(), incremental, &mut |_| {}).expect("a snapshot");
    assert_eq!(created.full, !incremental);
    PathBuf::from(created.path)
}

/// Validates as `mcomp restore` does, and expects that the file is rejected for its contents.
fn check_rejected(config: &Config, path: &Path, what: &str) {
    match Restore::prepare(config, path, &mut |_, _| {}) {
        Ok(restore) => panic!("{what}: accepted as {:?}", restore.plan()),
        Err(error) => assert_eq!(error.exit_code(), 65, "{what}: {error}"),
    }
}

fn check_accepted(config: &Config, path: &Path) {
    Restore::prepare(config, path, &mut |_, _| {}).expect("an undamaged file");
}

/// Two servers with little data: the snapshot uses all codecs in a few thousand bytes.
fn small_cluster(random: &mut fastrand::Rng) -> (Cluster, Client) {
    let cluster = Setup::new(2, "16KiB").start();
    let client = cluster.client();
    client
        .write_at(
            0,
            b"text that repeats, text that repeats, text that repeats",
        )
        .expect("text");
    client.write_at(4096, &noise(random, 500)).expect("noise");
    client.fill(20 << 10, 3000, 7).expect("one value");
    (cluster, client)
}

#[test]
fn every_changed_byte_and_every_truncation_is_rejected() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (cluster, client) = small_cluster(&mut random);
    let full = snapshot(&cluster, false);
    client
        .write_at(8192, &noise(&mut random, 64))
        .expect("a change");
    let increment = snapshot(&cluster, true);
    let (config, before) = (cluster.config(), cluster_state(&client));
    // Damage of the parent also makes its child invalid.
    for (damaged, restored) in [
        (&full, &full),
        (&full, &increment),
        (&increment, &increment),
    ] {
        let original = fs::read(damaged).expect("the file is read");
        let file = File::options()
            .write(true)
            .open(damaged)
            .expect("our own file");
        for (at, byte) in (0..).zip(&original) {
            let flipped = byte ^ random.u8(1..);
            file.write_all_at(&[flipped], at)
                .expect("a byte is flipped");
            check_rejected(
                &config,
                restored,
                &format!("byte {at} is {flipped:#x}, not {byte:#x}"),
            );
            file.write_all_at(&[*byte], at).expect("a byte is repaired");
        }
        check_accepted(&config, restored);
        for len in (0..original.len() as u64).rev() {
            file.set_len(len).expect("the file is cut");
            check_rejected(&config, restored, &format!("{len} bytes are left"));
        }
        fs::write(damaged, &original).expect("the file is repaired");
        check_accepted(&config, restored);
    }
    assert!(
        cluster_state(&client) == before,
        "validation touches no memory"
    );
}

#[test]
fn restore_rejects_damaged_files_before_memory_changes() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (cluster, client) = small_cluster(&mut random);
    let full = snapshot(&cluster, false);
    client
        .write_at(0, &noise(&mut random, 32 << 10))
        .expect("other contents");
    let before = cluster_state(&client);
    let original = fs::read(&full).expect("the file is read");
    let path = full.to_str().expect("a plain path");
    let rejected = |what: &str| {
        let output = cluster.exits(65, &["restore", path]);
        let message = String::from_utf8_lossy(&output.stderr);
        let name = full
            .file_name()
            .and_then(|name| name.to_str())
            .expect("a name");
        assert!(
            message.contains("not a valid snapshot") && message.contains(name),
            "{what}: {message}"
        );
        assert!(
            cluster_state(&client) == before,
            "{what}: memory was touched"
        );
    };
    for round in 0..scaled(12) as usize {
        let mut bytes = original.clone();
        match round % 3 {
            0 => bytes.truncate(random.usize(..original.len())),
            1 => bytes.push(random.u8(..)),
            _ => bytes[random.usize(..original.len())] ^= random.u8(1..),
        }
        fs::write(&full, bytes).expect("the file is damaged");
        rejected(&format!("round {round}"));
    }
    cluster.exits(65, &["restore", path, "--dry-run"]);
    cluster.exits(65, &["snapshot", "verify", path]);
    fs::write(&full, &original).expect("the file is repaired");
    cluster.ok(&["restore", path]);
    // The old client has the old restore epoch, so its requests are rejected.
    let restored = cluster
        .client()
        .read_vec(0, 24)
        .expect("the memory is read");
    assert_eq!(restored, b"text that repeats, text ");
}

/// Two snapshots with different random data whose sections have the same offsets.
fn twin_snapshots(cluster: &Cluster, random: &mut fastrand::Rng) -> [PathBuf; 2] {
    let client = cluster.client();
    let mut snapshot_of_noise = || {
        // Random data does not compress, so the sections have the same sizes.
        client.write_at(0, &noise(random, 32 << 10)).expect("noise");
        snapshot(cluster, false)
    };
    let first = snapshot_of_noise();
    let mut second = snapshot_of_noise();
    // The order of the chunks of both servers varies.
    wait_until("they come in the same order", || {
        let are_twins = chunk_positions(&first) == chunk_positions(&second);
        if !are_twins {
            second = snapshot_of_noise();
        }
        are_twins
    });
    [first, second]
}

/// Offsets and sizes of the chunks of a snapshot, in the order of the file.
fn chunk_positions(path: &Path) -> Vec<(u64, u64, u32)> {
    let snapshot = SnapshotFile::open(path).expect("a snapshot");
    let position = |chunk: &ChunkEntry| (chunk.offset, chunk.address, chunk.stored);
    let mut chunk_positions: Vec<_> = snapshot.chunks().iter().map(position).collect();
    chunk_positions.sort_unstable();
    chunk_positions
}

#[test]
fn mixed_sections_of_two_snapshots_are_rejected() {
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = Setup::new(2, "16KiB")
        .with("[snapshot]\nkeep = 1000")
        .start();
    let paths = twin_snapshots(&cluster, &mut random);
    let (config, client) = (cluster.config(), cluster.client());
    let before = cluster_state(&client);
    let files = paths
        .clone()
        .map(|path| fs::read(path).expect("the file is read"));
    let len = files[0].len();
    assert_eq!(files[1].len(), len);
    // The files are split between header, chunks, table, totals and trailer.
    let chunks = chunk_positions(&paths[0]);
    assert!(chunks.len() > 1, "a chunk of each server at least");
    let mut borders: Vec<usize> = chunks.iter().map(|(offset, ..)| *offset as usize).collect();
    borders.extend([0, len - 112 - 32 * chunks.len(), len - 112, len - 56, len]);
    borders.sort_unstable();
    let parts: Vec<Range<usize>> = borders.windows(2).map(|pair| pair[0]..pair[1]).collect();
    for choice in 1..(1usize << parts.len()) - 1 {
        let part =
            |(at, range): (usize, &Range<usize>)| files[(choice >> at) & 1][range.clone()].to_vec();
        let mixed: Vec<u8> = parts.iter().enumerate().flat_map(part).collect();
        // Sections that are equal in both files make no difference.
        if !files.contains(&mixed) {
            fs::write(&paths[0], mixed).expect("a mixture is written");
            check_rejected(
                &config,
                &paths[0],
                &format!("mixture {choice:#b} of {parts:?}"),
            );
        }
    }
    cluster.exits(65, &["restore", paths[0].to_str().expect("a plain path")]);
    assert!(cluster_state(&client) == before, "memory was touched");
}

#[test]
fn an_incremental_snapshot_needs_its_own_parent() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (cluster, client) = small_cluster(&mut random);
    let parent = snapshot(&cluster, false);
    client
        .write_at(8192, &noise(&mut random, 64))
        .expect("a change");
    let child = snapshot(&cluster, true);
    client
        .write_at(8192, &noise(&mut random, 64))
        .expect("a change");
    let other = snapshot(&cluster, false);
    let (before, aside) = (cluster_state(&client), cluster.dir.path().join("aside"));
    let rejected = |what: &str| {
        let output = cluster.exits(65, &["restore", child.to_str().expect("a plain path")]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains("parent"), "{what}: {message}");
        let listed = Folder::open(cluster.snapshot_dir())
            .and_then(|folder| folder.list())
            .expect("a listing");
        let entry = listed
            .iter()
            .find(|entry| entry.path == child)
            .expect("the child is listed");
        assert!(
            matches!(entry.state, SnapshotState::Broken(_)),
            "{what}: listed as {:?}",
            entry.state
        );
        assert!(
            cluster_state(&client) == before,
            "{what}: memory was touched"
        );
    };
    fs::rename(&parent, &aside).expect("the parent is put aside");
    rejected("no parent");
    fs::copy(&other, &parent).expect("another snapshot takes its name");
    rejected("another one in its place");
    let mut damaged = fs::read(&aside).expect("the parent is read");
    let middle = damaged.len() / 2;
    fs::write(&parent, &damaged[..middle]).expect("half of the parent");
    rejected("half of it");
    damaged[100] ^= 1;
    fs::write(&parent, damaged).expect("a damaged parent");
    rejected("a damaged one");
    fs::rename(&aside, &parent).expect("the parent comes back");
    cluster.ok(&["restore", child.to_str().expect("a plain path")]);
}

/// Two servers with 4 MiB of random data each, so that a snapshot takes long enough to be
/// interrupted.
fn large_cluster(random: &mut fastrand::Rng) -> (Cluster, Client) {
    let cluster = Setup::new(2, "4MiB").with("[snapshot]\nkeep = 24").start();
    let client = cluster.client();
    client.write_at(0, &noise(random, 8 << 20)).expect("noise");
    (cluster, client)
}

fn names_in(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("the folder is there");
    entries
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .into_string()
                .expect("a plain name")
        })
        .collect()
}

fn temporary_files(folder: &Path) -> Vec<String> {
    names_in(folder)
        .into_iter()
        .filter(|name| !name.ends_with(".mcs"))
        .collect()
}

/// Checks that every file with the name of a snapshot is valid, and that those in `kept` have not
/// changed.
fn check_snapshots(cluster: &Cluster, kept: &BTreeMap<PathBuf, Sum>) {
    let listed = Folder::open(cluster.snapshot_dir())
        .and_then(|folder| folder.list())
        .expect("a listing");
    for entry in &listed {
        assert_eq!(entry.state, SnapshotState::Complete, "{}", entry.name);
        let verified = Chain::open(&entry.path).and_then(|chain| chain.verify(&mut |_, _| {}));
        verified.unwrap_or_else(|error| panic!("{}: {error}", entry.name));
    }
    for (path, known) in kept {
        assert_eq!(sum(path), *known, "{} has changed", path.display());
        assert!(
            listed.iter().any(|entry| entry.path == *path),
            "{} is not listed",
            path.display()
        );
    }
}

/// The SHA-256 of a file.
fn sum(path: &Path) -> Sum {
    Sha256::digest(fs::read(path).expect("the file is read")).into()
}

#[test]
fn a_killed_master_leaves_no_unfinished_snapshot() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (mut cluster, client) = large_cluster(&mut random);
    let config = cluster.config();
    let mut kept = BTreeMap::new();
    let (mut leftovers, mut failures) = (0, 0);
    for round in 0..scaled(6).max(3) {
        client
            .write_at(random.u64(..8 << 20) & !4095, &noise(&mut random, 4096))
            .expect("a change");
        create(&config, random.bool(), &mut |_| {}).expect("the next snapshot works");
        let next = create(&config, false, &mut |_| {}).expect("the one after it too");
        kept.insert(PathBuf::from(&next.path), sum(Path::new(&next.path)));
        let folder = cluster.snapshot_dir();
        assert_eq!(
            temporary_files(&folder),
            [""; 0],
            "the next snapshot removes unfinished files"
        );
        if round == 0 {
            // This master can't finish its file, so at least one kill hits a running snapshot,
            // however late we are.
            let library = library_that_blocks_writes(&cluster);
            let preload = format!("LD_PRELOAD={}", library.display());
            cluster.stop_snapshotter(0);
            cluster.start_snapshotter_with_prefix(&["env", &preload], 0);
        }
        // Every other time when the file is created, otherwise at a random moment.
        let at_creation = round % 2 == 0;
        let timeout = Duration::from_micros(random.u64(..next.took_us * 5 / 4));
        let created = std::thread::scope(|scope| {
            let creating = scope.spawn(|| create(&config, false, &mut |_| {}));
            let begun = Instant::now();
            wait_until("the file begins or is done, or the moment has come", || {
                if at_creation {
                    !temporary_files(&folder).is_empty() || creating.is_finished()
                } else {
                    begun.elapsed() >= timeout
                }
            });
            cluster.kill_snapshotter(0);
            creating.join().expect("the snapshot ends")
        });
        leftovers += temporary_files(&folder).len();
        failures += u32::from(created.is_err());
        if let Ok(created) = created {
            kept.insert(PathBuf::from(&created.path), sum(Path::new(&created.path)));
        }
        // Each round adds at most three snapshots, and the 24 newest are kept.
        while kept.len() > 6 {
            kept.pop_first();
        }
        check_snapshots(&cluster, &kept);
        let listed = String::from_utf8(cluster.ok(&["snapshot", "ls"])).expect("text");
        assert!(
            !listed.contains(".tmp") && !listed.contains("broken"),
            "{listed}"
        );
        cluster.start_snapshotter(0);
    }
    eprintln!("{failures} snapshots failed, {leftovers} unfinished files left and removed");
    assert!(
        leftovers > 0 && failures > 0,
        "no kill hit a running snapshot"
    );
    create(&config, false, &mut |_| {}).expect("the next snapshot works");
    assert_eq!(temporary_files(&cluster.snapshot_dir()), [""; 0]);
}

/// Runs `mcomp snapshot create`, which must fail with exit code 69 and a message that contains
/// `name`.
fn check_failure_names(cluster: &Cluster, name: &str) {
    let output = cluster.exits(69, &["snapshot", "create"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains(name), "{name} is not named: {message}");
    assert!(output.stdout.is_empty(), "no path is printed: {output:?}");
}

/// Snapshots done and failed, and the last error, as `mcomp status --json` reports them for the
/// master.
fn master_counts(cluster: &Cluster) -> (u64, u64, String) {
    let status: serde_json::Value =
        serde_json::from_slice(&cluster.run(&["status", "--json"]).stdout)
            .expect("one JSON object");
    let master = &status["snapshotters"][0];
    let count = |name: &str| {
        master[name]
            .as_u64()
            .unwrap_or_else(|| panic!("no {name} in {master}"))
    };
    (
        count("ok"),
        count("aborted"),
        master["last_error"].as_str().unwrap_or_default().to_owned(),
    )
}

#[test]
fn a_snapshot_error_names_the_process_that_is_down() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (mut cluster, client) = small_cluster(&mut random);
    snapshot(&cluster, false);
    assert_eq!(master_counts(&cluster), (1, 0, String::new()));

    cluster.kill_snapshotter(1);
    check_failure_names(
        &cluster,
        &format!("snapshot process 1 ({})", cluster.snapshot_address(1)),
    );
    let (ok, aborted, reason) = master_counts(&cluster);
    assert_eq!((ok, aborted), (1, 1));
    assert!(reason.contains("snapshot process 1"), "{reason}");
    cluster.start_snapshotter(1);
    snapshot(&cluster, false);
    assert_eq!(
        master_counts(&cluster),
        (2, 1, String::new()),
        "the newest one was published"
    );

    cluster.kill_server(1);
    check_failure_names(&cluster, &format!("server 1 ({})", cluster.address(1)));
    let (ok, aborted, reason) = master_counts(&cluster);
    assert_eq!((ok, aborted), (2, 2));
    assert!(reason.contains("server 1"), "{reason}");
    // Server 0 has no cut in progress any more, so it accepts writes.
    client
        .write_at(0, b"still served")
        .expect("server 0 serves");
    cluster.start_server(1);
    snapshot(&cluster, false);

    cluster.kill_snapshotter(0);
    check_failure_names(
        &cluster,
        &format!("snapshot process 0 ({})", cluster.snapshot_address(0)),
    );
    let status = String::from_utf8(cluster.run(&["status"]).stdout).expect("UTF-8");
    assert!(status.contains("unreachable"), "{status}");
    cluster.start_snapshotter(0);
    snapshot(&cluster, false);
    assert_eq!(
        names_in(&cluster.snapshot_dir()).len(),
        4,
        "{:?}",
        names_in(&cluster.snapshot_dir())
    );
}

#[test]
fn a_snapshot_error_names_the_frozen_process() {
    let lines =
        "[client]\nconnect_timeout = \"300ms\"\ntimeout = \"1s\"\n[snapshot]\ntime_limit = \"3s\"";
    let cluster = Setup::new(2, "16KiB").with(lines).start();
    freeze(cluster.snapshotter_pid(1));
    check_failure_names(&cluster, "snapshot process 1");
    cluster
        .client()
        .write_at(0, b"served")
        .expect("servers serve");
    cluster.signal_snapshotter(1, Signal::CONT);
    snapshot(&cluster, false);
}

#[test]
fn a_snapshot_process_killed_while_it_copies_is_named() {
    let mut random = fastrand::Rng::with_seed(seed());
    let (mut cluster, client) = large_cluster(&mut random);
    let (config, folder) = (cluster.config(), cluster.snapshot_dir());
    snapshot(&cluster, false);
    let aborted = |client: &Client| {
        client
            .admin()
            .status(0)
            .expect("a status")
            .counters
            .snapshot
            .aborted
    };
    let mut last: Option<SnapshotError> = None;
    wait_until("a copy is interrupted", || {
        let created: Result<SnapshotCreated, SnapshotError> = std::thread::scope(|scope| {
            let creating = scope.spawn(|| create(&config, false, &mut |_| {}));
            wait_until("the file begins or is done", || {
                !temporary_files(&folder).is_empty() || creating.is_finished()
            });
            cluster.kill_snapshotter(1);
            creating.join().expect("the snapshot ends")
        });
        cluster.start_snapshotter(1);
        last = created.err();
        last.is_some()
    });
    let error = last.expect("it was interrupted");
    assert_eq!(error.exit_code(), 69, "{error}");
    assert!(error.to_string().contains("snapshot process 1"), "{error}");
    wait_until("the servers count it", || aborted(&client) > 0);
    assert!(snapshotter_status(&config, 0).expect("a status").aborted > 0);
    assert_eq!(temporary_files(&folder), [""; 0], "what was begun is gone");
    check_snapshots(&cluster, &BTreeMap::new());
    snapshot(&cluster, false);
}
