//! A file is written to the memory and read back, also after all servers have lost their memory.
//!
//! The tests write a file, take snapshots, lose every server, and restore the snapshot onto fewer
//! or more servers. They use the commands, and compare all bytes and the SHA-256 of files.

use std::ffi::OsString;
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::library_that_blocks_writes;
use crate::harness::{Cluster, Process, Setup, seed, send_signal, wait_for_exit, wait_until};

const N: u32 = 3;
const K: usize = 64 << 10;
const SIZE: usize = N as usize * K;

/// Larger than the memory of two servers, with an odd size and address.
const FILE_LEN: usize = 150_001;
const FILE_ADDR: usize = 1_003;

/// A running cluster whose memory contains a file between zeros.
struct FileInMemory {
    cluster: Cluster,
    file: PathBuf,
    /// The expected contents of the memory.
    memory: Vec<u8>,
    random: fastrand::Rng,
}

impl FileInMemory {
    fn new() -> FileInMemory {
        FileInMemory::with(Setup::new(N, "64KiB"))
    }

    fn with(setup: Setup) -> FileInMemory {
        let mut random = fastrand::Rng::with_seed(seed());
        let cluster = setup.with("[snapshot]\nfull_every = 10").start();
        let bytes: Vec<u8> = (0..FILE_LEN).map(|_| random.u8(..)).collect();
        let file = cluster.dir.path().join("file.bin");
        fs::write(&file, &bytes).expect("a scratch file is written");
        cluster.ok(&["write", &FILE_ADDR.to_string(), "--file", text(&file)]);
        let mut memory = vec![0; SIZE];
        memory[FILE_ADDR..][..FILE_LEN].copy_from_slice(&bytes);
        FileInMemory {
            cluster,
            file,
            memory,
            random,
        }
    }

    /// Changes some bytes across the first boundary, and the last byte of the memory.
    fn change(&mut self) {
        let patch: Vec<u8> = (0..9_000).map(|_| self.random.u8(..)).collect();
        for (addr, bytes) in [(K - 4_500, &patch[..]), (SIZE - 1, &[0x5A])] {
            self.cluster
                .client()
                .write_at(addr as u64, bytes)
                .expect("the memory is changed");
            self.memory[addr..][..bytes.len()].copy_from_slice(bytes);
        }
    }

    /// Takes a snapshot and returns its path.
    fn snapshot(&self, incremental: bool) -> PathBuf {
        let mut args = vec!["snapshot", "create", "--json"];
        args.extend(incremental.then_some("--incremental"));
        let created = json(&self.cluster.ok(&args));
        assert_eq!(created["full"], !incremental, "{created}");
        let path = PathBuf::from(created["path"].as_str().expect("a path"));
        assert_eq!(
            path.parent(),
            Some(self.cluster.snapshot_dir().as_path()),
            "{created}"
        );
        path
    }

    /// Removes everything except the snapshots, and starts new servers of another size.
    fn lose_all(&mut self, n: u32, k: &str) {
        self.cluster.reset(Setup::new(n, k));
        self.cluster.start_all_servers();
        let client = self.cluster.client();
        assert!(
            whole(&self.cluster).iter().all(|&byte| byte == 0),
            "new memory is zero"
        );
        client
            .fill(0, client.size(), 0xDB)
            .expect("the new memory gets contents that must go");
    }

    /// Restores a snapshot, and expects `wanted` followed by zeros.
    fn restore(&self, snapshot: &Path, wanted: &[u8]) {
        let restored = json(&self.cluster.ok(&["restore", text(snapshot), "--json"]));
        assert_eq!(restored["dry_run"], false, "{restored}");
        let found = whole(&self.cluster);
        let held = wanted.len().min(found.len());
        assert!(
            found[..held] == wanted[..held],
            "the restored memory differs"
        );
        assert!(
            found[held..].iter().all(|&byte| byte == 0),
            "what the snapshot does not hold is zero"
        );
    }

    /// Reads the file back with the command, and compares the hashes.
    fn check_file(&self) {
        let out = self.cluster.dir.path().join("out.bin");
        let (addr, len) = (FILE_ADDR.to_string(), FILE_LEN.to_string());
        self.cluster.ok(&["read", &addr, &len, "-o", text(&out)]);
        assert_eq!(
            sha256(&out),
            sha256(&self.file),
            "the file is not what it was"
        );
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

fn json(stdout: &[u8]) -> Value {
    let value: Value = serde_json::from_slice(stdout).expect("--json prints one JSON value");
    assert_eq!(value["outcome"], "ok", "{value}");
    value
}

fn sha256(path: &Path) -> String {
    let digest = Sha256::digest(fs::read(path).expect("a file is read"));
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The whole memory.
fn whole(cluster: &Cluster) -> Vec<u8> {
    let client = cluster.client();
    client
        .read_vec(0, client.size())
        .expect("the whole memory is read")
}

/// The contents and restore epochs, which must not change when a restore is rejected or only
/// planned.
fn contents_and_epochs(cluster: &Cluster) -> (Vec<u8>, Vec<u64>) {
    let epochs = cluster
        .client()
        .admin()
        .statuses()
        .into_iter()
        .map(|status| status.expect("a status").restore_epoch);
    (whole(cluster), epochs.collect())
}

#[test]
fn a_file_survives_the_loss_of_every_server() {
    let mut memory_file = FileInMemory::new();
    memory_file.check_file();
    let snapshot = memory_file.snapshot(false);
    let wanted = memory_file.memory.clone();
    memory_file.change();
    memory_file.restore(&snapshot, &wanted);
    for (n, k) in [
        (2, "256KiB"),
        (5, "40KiB"),
        (1, "192KiB"),
        (12, "16KiB"),
        (N, "64KiB"),
    ] {
        memory_file.lose_all(n, k);
        memory_file.restore(&snapshot, &wanted);
        memory_file.check_file();
    }
}

#[test]
fn smoke_an_incremental_chain_survives_the_loss_of_every_server() {
    let mut memory_file = FileInMemory::with(Setup::new(N, "64KiB"));
    let mut chain = vec![(memory_file.snapshot(false), memory_file.memory.clone())];
    for _ in 0..3 {
        memory_file.change();
        chain.push((memory_file.snapshot(true), memory_file.memory.clone()));
    }
    for (n, k) in [(2, "256KiB"), (5, "40KiB")] {
        for (snapshot, memory) in &chain {
            memory_file.lose_all(n, k);
            memory_file.restore(snapshot, memory);
        }
    }
    let images = chain
        .iter()
        .map(|(snapshot, memory)| (export(&memory_file.cluster, snapshot), memory));
    assert!(
        images.into_iter().all(|(image, memory)| image == *memory),
        "an export differs from its memory"
    );
}

/// The memory image of a snapshot.
fn export(cluster: &Cluster, snapshot: &Path) -> Vec<u8> {
    let out = cluster.dir.path().join("image.bin");
    cluster.ok(&["snapshot", "export", text(snapshot), "-o", text(&out)]);
    let image = fs::read(&out).expect("the image is read");
    let piped = cluster.ok(&["snapshot", "export", text(snapshot), "-o", "-"]);
    assert!(
        image == piped,
        "an export to a pipe differs from one to a file"
    );
    image
}

#[test]
fn an_export_equals_the_memory_and_replaces_a_file_at_the_end() {
    let memory_file = FileInMemory::new();
    let snapshot = memory_file.snapshot(false);
    let image = export(&memory_file.cluster, &snapshot);
    assert_eq!(image.len(), SIZE, "exactly n times k bytes");
    assert!(
        image == whole(&memory_file.cluster) && image == memory_file.memory,
        "the image differs from the memory"
    );
    let old = memory_file.cluster.dir.path().join("old.bin");
    fs::write(&old, b"old").expect("a file in the way");
    let export = ["snapshot", "export", text(&snapshot), "-o", text(&old)];
    let mut damaged = fs::read(&snapshot).expect("a snapshot");
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(&snapshot, &damaged).expect("it is damaged");
    memory_file.cluster.exits(65, &export);
    assert_eq!(fs::read(&old).expect("it is still there"), b"old");
    damaged[middle] ^= 1;
    fs::write(&snapshot, &damaged).expect("it is repaired");
    memory_file.cluster.ok(&export);
    assert!(
        fs::read(&old).expect("an image") == image,
        "as `read -o` does"
    );
}

#[test]
fn an_interrupted_export_leaves_no_file() {
    let cluster = Setup::new(1, "32MiB").start();
    let mut noise = vec![0; 32 << 20];
    fastrand::Rng::with_seed(seed()).fill(&mut noise);
    cluster.client().write_at(0, &noise).expect("it fits");
    let created = json(&cluster.ok(&["snapshot", "create", "--json"]));
    let folder = cluster.dir.path().join("images");
    fs::create_dir(&folder).expect("a folder");
    let out = folder.join("image.bin");
    let export = [
        "snapshot",
        "export",
        created["path"].as_str().expect("a path"),
        "-o",
        text(&out),
    ];
    let names = || {
        fs::read_dir(&folder)
            .expect("the folder")
            .map(|entry| entry.expect("a name").file_name())
    };
    // The export must not finish before its signal thread has handled the signal.
    let mut command = cluster.command(&export);
    command.env("LD_PRELOAD", library_that_blocks_writes(&cluster));
    let mut exporting = Process(command.spawn().expect("mcomp runs"));
    wait_until("the image is being written", || names().next().is_some());
    let was_done = out.exists();
    send_signal(exporting.0.id(), Signal::INT);
    let status = wait_for_exit(&mut exporting.0).expect("it ends");
    assert!(
        !was_done && status.signal() == Some(Signal::INT.as_raw()),
        "{status:?}"
    );
    assert_eq!(names().collect::<Vec<_>>(), Vec::<OsString>::new());
}

#[test]
fn a_dry_run_changes_nothing_and_needs_no_server() {
    let mut memory_file = FileInMemory::new();
    let snapshot = memory_file.snapshot(false);
    memory_file.lose_all(2, "256KiB");
    let before = contents_and_epochs(&memory_file.cluster);
    let planned =
        json(
            &memory_file
                .cluster
                .ok(&["restore", text(&snapshot), "--dry-run", "--json"]),
        );
    assert_eq!(planned["dry_run"], true, "{planned}");
    assert_eq!(planned["plan"]["space_bytes"], SIZE, "{planned}");
    assert_eq!(planned["plan"]["target_bytes"], 512 << 10, "{planned}");
    assert_eq!(
        planned["plan"]["non_zero_end"],
        FILE_ADDR + FILE_LEN - trailing_zeros(&memory_file.memory),
        "{planned}"
    );
    assert!(
        contents_and_epochs(&memory_file.cluster) == before,
        "a dry run has changed something"
    );
    memory_file.cluster.kill_server(0);
    memory_file
        .cluster
        .ok(&["restore", text(&snapshot), "--dry-run"]);
    let name = snapshot
        .file_name()
        .and_then(|name| name.to_str())
        .expect("a plain name");
    memory_file.cluster.ok(&["restore", name, "--dry-run"]);
}

/// Number of zeros at the end of the file, whose contents are random.
fn trailing_zeros(memory: &[u8]) -> usize {
    memory[FILE_ADDR..][..FILE_LEN]
        .iter()
        .rev()
        .take_while(|&&byte| byte == 0)
        .count()
}

#[test]
fn a_snapshot_that_does_not_fit_is_rejected_first() {
    let mut memory_file = FileInMemory::new();
    let (small, wanted) = (memory_file.snapshot(false), memory_file.memory.clone());
    memory_file.change();
    let full = memory_file.snapshot(false);
    // The file ends within the first 148 KiB. The change has set the last byte of the memory.
    for (snapshot, n, k) in [
        (&small, 2, "64KiB"),
        (&small, 1, "144KiB"),
        (&full, 11, "16KiB"),
        (&full, 2, "92KiB"),
    ] {
        memory_file.lose_all(n, k);
        let before = contents_and_epochs(&memory_file.cluster);
        for dry_run in [&["--dry-run"][..], &[]] {
            let output = memory_file
                .cluster
                .exits(73, &[&["restore", text(snapshot)], dry_run].concat());
            let message = String::from_utf8_lossy(&output.stderr).into_owned();
            let size = before.0.len().to_string();
            assert!(message.contains(&size), "{size} is not in {message}");
        }
        assert!(
            contents_and_epochs(&memory_file.cluster) == before,
            "a refused restore has changed something"
        );
    }
    // Zeros at the end need no memory.
    memory_file.lose_all(1, "148KiB");
    memory_file.restore(&small, &wanted);
}

#[test]
fn a_restore_without_all_servers_changes_nothing() {
    let mut memory_file = FileInMemory::new();
    let snapshot = memory_file.snapshot(false);
    memory_file.lose_all(3, "64KiB");
    let before = whole(&memory_file.cluster);
    for dead in 0..3 {
        memory_file.cluster.kill_server(dead);
        memory_file.cluster.exits(69, &["restore", text(&snapshot)]);
        memory_file.cluster.start_server(dead);
        assert!(
            whole(&memory_file.cluster) == before,
            "a restore without server {dead} has changed something"
        );
    }
}

#[test]
fn a_snapshot_needs_every_snapshot_process() {
    let mut memory_file = FileInMemory::new();
    for missing in 0..N {
        memory_file.cluster.stop_snapshotter(missing);
        let output = memory_file.cluster.exits(69, &["snapshot", "create"]);
        let (message, address) = (
            String::from_utf8_lossy(&output.stderr),
            memory_file.cluster.snapshot_address(missing),
        );
        assert!(message.contains(&address), "{address} is not in {message}");
        memory_file.cluster.start_snapshotter(missing);
    }
    assert!(
        listed(&memory_file.cluster).is_empty(),
        "what failed has left no file"
    );
    let snapshot = memory_file.snapshot(false);
    assert!(
        export(&memory_file.cluster, &snapshot) == memory_file.memory,
        "the next snapshot succeeds"
    );
}

#[test]
fn prune_keeps_parents_of_incremental_snapshots() {
    let mut memory_file = FileInMemory::new();
    let mut made = Vec::new();
    for incremental in [false, false, true, true] {
        made.push(memory_file.snapshot(incremental));
        memory_file.change();
    }
    let names: Vec<&str> = made
        .iter()
        .map(|path| {
            path.file_name()
                .and_then(|name| name.to_str())
                .expect("a name")
        })
        .collect();
    assert_eq!(listed(&memory_file.cluster), names, "oldest first");
    for (path, is_full) in made.iter().zip([true, true, false, false]) {
        let shown = json(
            &memory_file
                .cluster
                .ok(&["snapshot", "show", text(path), "--json"]),
        );
        assert_eq!(
            (&shown["full"], &shown["state"]),
            (&is_full.into(), &"complete".into()),
            "{shown}"
        );
        assert_eq!(
            (&shown["n"], &shown["k"]),
            (&N.into(), &K.into()),
            "{shown}"
        );
        assert_eq!(shown["cluster"], memory_file.cluster.name, "{shown}");
        let verified = json(
            &memory_file
                .cluster
                .ok(&["snapshot", "verify", text(path), "--json"]),
        );
        assert_eq!(
            (&verified["valid"], &verified["cut"]),
            (&true.into(), &shown["cut"]),
            "{verified}"
        );
    }
    let verified = json(
        &memory_file
            .cluster
            .ok(&["snapshot", "verify", names[3], "--json"]),
    );
    assert_eq!(
        verified["files"], 3,
        "a full one and two that build on it: {verified}"
    );
    for human in [
        &["snapshot", "ls"][..],
        &["snapshot", "show", names[3]],
        &["snapshot", "verify", names[3]],
    ] {
        let message = String::from_utf8(memory_file.cluster.ok(human)).expect("text");
        assert!(message.contains(names[3]), "{human:?}: {message}");
    }
    let pruned = json(
        &memory_file
            .cluster
            .ok(&["snapshot", "prune", "--all", "--keep", "1", "--json"]),
    );
    assert_eq!(pruned["removed"], serde_json::json!([names[0]]), "{pruned}");
    assert_eq!(
        listed(&memory_file.cluster),
        &names[1..],
        "the chain of the newest stays"
    );
    memory_file.cluster.ok(&["snapshot", "verify", names[3]]);
    memory_file
        .cluster
        .exits(1, &["snapshot", "show", names[0]]);
}

#[test]
fn prune_keeps_an_old_snapshot_if_the_newest_is_damaged() {
    let memory_file = FileInMemory::new();
    let (old, new) = (memory_file.snapshot(false), memory_file.snapshot(false));
    let name = |path: &Path| {
        path.file_name()
            .and_then(|name| name.to_str())
            .expect("a name")
            .to_owned()
    };
    let mut bytes = fs::read(&new).expect("a snapshot");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&new, &bytes).expect("it is damaged");
    assert_eq!(
        listed(&memory_file.cluster).len(),
        2,
        "a listing does not read the contents"
    );
    let pruned = json(
        &memory_file
            .cluster
            .ok(&["snapshot", "prune", "--all", "--keep", "1", "--json"]),
    );
    assert_eq!(
        (&pruned["removed"], &pruned["broken"]),
        (&serde_json::json!([]), &serde_json::json!([name(&new)]))
    );
    let message = memory_file
        .cluster
        .run(&["snapshot", "prune", "--all", "--keep", "1"]);
    let message = String::from_utf8(message.stderr).expect("text");
    assert!(
        message.contains(&name(&new)) && message.contains("damaged file, not deleted"),
        "{message}"
    );
    memory_file.cluster.ok(&["snapshot", "verify", text(&old)]);

    bytes[middle] ^= 1;
    fs::write(&new, &bytes).expect("it is repaired");
    let pruned = json(
        &memory_file
            .cluster
            .ok(&["snapshot", "prune", "--all", "--keep", "1", "--json"]),
    );
    assert_eq!(
        pruned["removed"],
        serde_json::json!([name(&old)]),
        "{pruned}"
    );
}

fn listed(cluster: &Cluster) -> Vec<String> {
    let list = json(&cluster.ok(&["snapshot", "ls", "--json"]));
    let entries = list["snapshots"].as_array().expect("a list").iter();
    let name = |entry: &Value| {
        assert_eq!(entry["state"], "complete", "{entry}");
        entry["name"].as_str().expect("a name").to_owned()
    };
    entries.map(name).collect()
}
