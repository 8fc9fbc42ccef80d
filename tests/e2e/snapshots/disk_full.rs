//! A full or read-only disk is reported, and the servers continue. A slow one does not keep them
//! from stopping.
//!
//! Two things make a disk full: a limit on file sizes, and a tiny file system that only the
//! snapshot process sees, where the machine allows that. A folder is not writable because of its
//! mode, a read-only file system, or a file in its place.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mcomp_snapshot::create;
use mcomp_snapshot::file::{Folder, SnapshotState};
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};

use crate::harness::{
    Cluster, Setup, preloadable, private_mounts, seed, wait_until, with_prefix, without_root_access,
};

/// Bytes of random data in the memory, which compression does not shrink.
const NOISE_LEN: usize = 1 << 20;
/// Free bytes on the disk.
const DISK_LEN: u64 = 256 << 10;

fn setup() -> Setup {
    Setup::new(2, "1MiB")
}

fn fill_with_noise(cluster: &Cluster) {
    let mut noise = vec![0; NOISE_LEN];
    fastrand::Rng::with_seed(seed()).fill(&mut noise);
    cluster.client().write_at(0, &noise).expect("noise");
}

/// A snapshot must fail with exit code 74 and these words. The servers continue, and the folder
/// contains no new file.
fn check_failure(cluster: &Cluster, folder: &Path, words: &[&str]) {
    let before = names_in(folder);
    let output = cluster.exits(74, &["snapshot", "create"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        words.iter().all(|word| message.contains(word)),
        "{words:?} are not all in {message}"
    );
    assert_eq!(names_in(folder), before, "nothing is left behind");
    let client = cluster.client();
    client
        .write_at(NOISE_LEN as u64, b"the servers serve on")
        .expect("a write");
    assert_eq!(
        client.read_vec(NOISE_LEN as u64, 20).expect("a read"),
        b"the servers serve on"
    );
    let counters = client.admin().status(0).expect("a status").counters;
    assert!(
        counters.snapshot.aborted <= 1,
        "the same failure is not tried over and over: {counters:?}"
    );
}

fn names_in(folder: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };
    let name =
        |entry: std::io::Result<fs::DirEntry>| entry.expect("an entry").file_name().into_string();
    let mut names: Vec<String> = entries
        .map(|entry| name(entry).expect("a plain name"))
        .collect();
    names.sort_unstable();
    names
}

/// The next snapshot succeeds, and all snapshots in the folder are valid.
fn check_success(cluster: &Cluster, folder: &Path) {
    create(&cluster.config(), false, &mut |_| {}).expect("there is room for a snapshot");
    let listed = Folder::open(folder)
        .and_then(|folder| folder.list())
        .expect("a listing");
    assert!(
        !listed.is_empty()
            && listed
                .iter()
                .all(|entry| entry.state == SnapshotState::Complete),
        "{listed:?}"
    );
}

#[test]
fn the_file_size_limit_fails_a_snapshot_not_the_process() {
    let cluster = setup().start();
    let folder = cluster.snapshot_dir();
    check_success(&cluster, &folder);
    fill_with_noise(&cluster);
    let pid = cluster.snapshotter_pid(0);
    limit_file_size(pid, Some(DISK_LEN));
    check_failure(&cluster, &folder, &["cannot write", "too large"]);
    // A small snapshot still fits.
    cluster
        .client()
        .fill(0, NOISE_LEN as u64, 0)
        .expect("zeros");
    check_success(&cluster, &folder);
    fill_with_noise(&cluster);
    limit_file_size(pid, getrlimit(Resource::Fsize).current);
    check_success(&cluster, &folder);
    assert_eq!(cluster.snapshotter_pid(0), pid);
    assert_eq!(names_in(&folder).len(), 3);
}

#[test]
fn a_server_reports_that_its_log_cannot_grow() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let state = || cluster.client().admin().status(0).expect("it serves").state;
    cluster.ok(&["alloc", "8"]);
    assert_eq!(state(), mcomp_client::admin::ServerState::Serving);
    limit_file_size(cluster.server_pid(0), Some(0));
    cluster.exits(2, &["--timeout", "1s", "alloc", "8"]);
    assert_eq!(state(), mcomp_client::admin::ServerState::ServingWithoutLog);
    let refused = cluster.exits(2, &["--timeout", "1s", "alloc", "8"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(message.contains(".0.journal"), "{message}");
    assert!(message.contains("File too large"), "{message}");
    cluster
        .client()
        .write_at(0, b"served")
        .expect("the memory is there");
    limit_file_size(cluster.server_pid(0), getrlimit(Resource::Fsize).current);
    wait_until("the log is written again", || {
        state() == mcomp_client::admin::ServerState::Serving
    });
    cluster.ok(&["alloc", "8"]);
}

pub(crate) fn limit_file_size(pid: u32, max: Option<u64>) {
    let maximum = getrlimit(Resource::Fsize).maximum;
    let limit = Rlimit {
        current: max,
        maximum,
    };
    prlimit(Pid::from_raw(pid.cast_signed()), Resource::Fsize, limit).expect("our own child");
}

#[test]
fn the_file_size_limit_fails_a_command_without_a_file() {
    let cluster = setup().start();
    fill_with_noise(&cluster);
    let created = create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
    let out = cluster.dir.path().join("image.bin");
    let out_text = out.to_str().expect("a plain path");
    let wrapper = ["sh", "-c", "ulimit -f 128 && exec \"$@\"", "sh"];
    for args in [
        ["snapshot", "export", &created.name, "-o", out_text],
        ["read", "0", "1MiB", "-o", out_text],
    ] {
        let output = with_prefix(&wrapper, cluster.command(&args))
            .output()
            .expect("it runs");
        assert_eq!(output.status.code(), Some(74), "{args:?}: {output:?}");
        assert!(!out.exists(), "{args:?}: half a file is left");
    }
    assert_eq!(cluster.ok(&["read", "0", "1MiB", "-o", out_text]), b"");
    assert_eq!(
        fs::metadata(&out).expect("the file is there").len(),
        1 << 20
    );
}

/// Starts the master's snapshot process with its own file system in place of its folder. Returns a
/// path of the folder that works outside of the process.
fn start_with_own_disk(cluster: &mut Cluster, way: &[&str], options: &str) -> PathBuf {
    let dir = cluster.snapshot_dir();
    fs::create_dir_all(&dir).expect("the folder");
    let script = format!(
        "mount -t tmpfs -o {options} tmpfs '{}' && exec \"$@\"",
        dir.display()
    );
    let wrapper = [way, &["sh", "-c", &script, "sh"]].concat();
    cluster.start_snapshotter_with_prefix(&wrapper, 0);
    let root = PathBuf::from(format!("/proc/{}/root", cluster.snapshotter_pid(0)));
    root.join(dir.strip_prefix("/").expect("an absolute path"))
}

#[test]
fn a_snapshot_fails_on_a_full_disk_and_succeeds_later() {
    let Some(way) = private_mounts() else { return };
    let mut cluster = setup().start_servers();
    cluster.start_snapshotter(1);
    let folder = start_with_own_disk(&mut cluster, &way, &format!("size={DISK_LEN},mode=700"));
    check_success(&cluster, &folder);
    fill_with_noise(&cluster);
    check_failure(
        &cluster,
        &folder,
        &["cannot write", "No space left on device"],
    );
    cluster
        .client()
        .fill(0, NOISE_LEN as u64, 0)
        .expect("zeros");
    check_success(&cluster, &folder);
    assert_eq!(names_in(&folder).len(), 2, "{:?}", names_in(&folder));
    assert!(
        names_in(&cluster.snapshot_dir()).is_empty(),
        "the disk belongs to the process"
    );
}

#[test]
fn a_read_only_disk_is_reported() {
    let Some(way) = private_mounts() else { return };
    let mut cluster = setup().start_servers();
    cluster.start_snapshotter(1);
    let folder = start_with_own_disk(&mut cluster, &way, "ro,size=1m,mode=700");
    check_failure(&cluster, &folder, &["cannot", "Read-only file system"]);
}

#[test]
fn a_file_in_place_of_the_snapshot_folder_is_reported() {
    let cluster = setup().start();
    let folder = cluster.snapshot_dir();
    fs::write(&folder, "not a folder").expect("a file");
    check_failure(&cluster, &folder, &["snapshots"]);
    fs::remove_file(&folder).expect("the file goes");
    check_success(&cluster, &folder);
}

#[test]
fn a_snapshot_folder_without_write_permission_is_reported() {
    let Some(prefix) = without_root_access() else {
        return;
    };
    let mut cluster = setup().start_servers();
    cluster.start_snapshotter(1);
    cluster.start_snapshotter_with_prefix(&prefix, 0);
    let folder = cluster.snapshot_dir();
    check_success(&cluster, &folder);
    let allow = |mode| {
        fs::set_permissions(&folder, fs::Permissions::from_mode(mode)).expect("our own folder")
    };
    allow(0o500);
    check_failure(&cluster, &folder, &["cannot create", "Permission denied"]);
    allow(0o700);
    check_success(&cluster, &folder);
}

#[test]
fn a_server_names_a_full_disk_at_its_start() {
    let Some(way) = private_mounts() else { return };
    let cluster = Setup::new(1, "64KiB").prepare();
    let dir = cluster.metadata_dir();
    fs::create_dir_all(&dir).expect("the folder");
    for size in ["8k", "100k", "1m"] {
        let script = format!(
            "mount -t tmpfs -o size={size},mode=700 tmpfs '{}' && exec \"$@\"",
            dir.display()
        );
        let server = cluster.command(&["server", "--id", "0"]);
        let output = with_prefix(&[&way[..], &["sh", "-c", &script, "sh"]].concat(), server)
            .output()
            .expect("it runs");
        let message = String::from_utf8_lossy(&output.stderr);
        let is_clear = message.contains("No space left on device")
            && message.contains(&*dir.to_string_lossy());
        assert!(
            is_clear && !message.contains("panicked"),
            "{size}: {message}"
        );
        assert_eq!(output.status.code(), Some(74), "{size}: {message}");
    }
}

/// Makes each synchronous write take half a second.
const SLOW_WRITES: &str = r"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <unistd.h>
ssize_t pwrite64(int file, const void *bytes, size_t size, off_t at) {
    ssize_t (*write_at)(int, const void *, size_t, off_t) = dlsym(RTLD_NEXT, __func__);
    if (fcntl(file, F_GETFL) & O_DSYNC) usleep(500000);
    return write_at(file, bytes, size, at);
}
";

/// Elections and allocations fill the queues of the servers, and each entry of the log takes a
/// write.
#[test]
fn servers_stop_while_their_disks_are_slow() {
    let mut cluster = Setup::new(3, "64KiB").prepare();
    let library = preloadable(cluster.dir.path(), SLOW_WRITES);
    let preload = format!("LD_PRELOAD={}", library.display());
    for id in 0..3 {
        drop(cluster.start_server_with_prefix(&["env", &preload], id));
    }
    let _ = cluster.run(&["--timeout", "1s", "alloc", "16"]);
    let began = Instant::now();
    for id in 0..3 {
        cluster.signal_server(id, Signal::TERM);
    }
    // We send no second SIGTERM, because a server that hasn't yet acted on the first one would then
    // have only a second left before the signal terminates it.
    for id in 0..3 {
        cluster.await_end_of_server(id);
    }
    assert!(
        began.elapsed() < Duration::from_secs(8),
        "{:?}",
        began.elapsed()
    );
}
