//! Segments whose file is removed or replaced under a running server.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::PathBuf;

use rustix::process::Signal;

use crate::commands::up::Up;
use crate::harness::{Cluster, Setup, is_root_or_skip, private_mounts, wait_until};

const K: usize = 2 << 20;

fn setup(n: u32) -> Setup {
    Setup::new(n, &K.to_string()).with("[snapshot]\nevery = \"off\"")
}

/// Fills the memory of server 0, and returns its bytes.
fn fill(cluster: &Cluster, seed: u64) -> Vec<u8> {
    let mut data = vec![0; K];
    fastrand::Rng::with_seed(seed).fill(&mut data);
    cluster.client().write_at(0, &data).expect("a write");
    data
}

fn assert_kept(cluster: &Cluster, data: &[u8]) {
    wait_until("the cluster is healthy", || {
        cluster.run(&["health"]).status.success()
    });
    assert!(
        cluster.client().read_vec(0, K as u64).expect("a read") == data,
        "bytes are lost"
    );
}

fn assert_reported(cluster: &Cluster, kind: &str) {
    for command in ["health", "doctor"] {
        let text = String::from_utf8(cluster.exits(1, &[command]).stdout).expect("text");
        assert!(text.contains(kind), "{text}");
    }
}

/// Replaces the segment of server `id` by a file that no server may rename, until the file is
/// dropped.
fn take_name(cluster: &Cluster, id: u32) -> fs::File {
    let path = cluster.segment_path(id);
    fs::remove_file(&path).expect("a segment");
    let other = fs::File::create_new(&path).expect("a free name");
    other
        .set_permissions(fs::Permissions::from_mode(0o600))
        .expect("a mode");
    other.lock().expect("the lock of a server");
    other
}

fn saved_path(cluster: &Cluster, id: u32) -> PathBuf {
    cluster.config().metadata_file(id).with_extension("memory")
}

/// Stops server `id` while another file has the name of its segment, and removes that file.
fn stop_to_disk(cluster: &mut Cluster, id: u32) {
    let _other = take_name(cluster, id);
    cluster.stop_server(id);
    fs::remove_file(cluster.segment_path(id)).expect("the other file");
}

fn failed_start(cluster: &Cluster, code: i32) -> String {
    String::from_utf8(cluster.exits(code, &["server", "--id", "0"]).stderr).expect("text")
}

#[test]
fn a_stop_keeps_a_removed_renamed_or_replaced_segment() {
    let mut cluster = setup(1).start();
    let path = cluster.segment_path(0);
    let aside = path.with_added_extension("aside");
    let reader = cluster.client();
    let replace = || {
        fs::copy(&path, &aside)?;
        fs::rename(&aside, &path)
    };
    let faults: [&dyn Fn() -> std::io::Result<()>; 3] = [
        &|| fs::remove_file(&path),
        &|| fs::rename(&path, &aside),
        &replace,
    ];
    for (seed, fault) in (0..).zip(faults) {
        reader.read_vec(0, 8).expect("a read attaches the segment");
        fault().expect("a file of this test");
        assert_reported(&cluster, "segment_unlinked");
        let data = fill(&cluster, seed);
        cluster.stop_server(0);
        let _ = fs::remove_file(&aside);
        let displaced = fs::remove_file(path.with_added_extension("displaced"));
        assert_eq!(displaced.is_ok(), seed == 2, "the other file is kept");
        cluster.start_server(0);
        assert_kept(&cluster, &data);
        assert!(
            reader.read_vec(0, K as u64).expect("a read") == data,
            "a client reads the old file"
        );
        cluster.ok(&["snapshot", "create"]);
    }
}

#[test]
fn replicas_without_files_survive_the_end_of_up() {
    let cluster = setup(3).replicated(3).prepare();
    let (up, _) = Up::start(&cluster);
    let data = fill(&cluster, 1);
    for id in 0..3 {
        fs::remove_file(cluster.segment_path(id)).expect("a segment");
    }
    cluster.ok(&["up", "--restart", "1"]);
    up.signal(Signal::TERM);
    assert!(up.ended().success());
    let _up = Up::start(&cluster);
    assert_kept(&cluster, &data);
}

/// Starts the server with a /dev/shm of its own, fills both, and removes the segment. Returns the
/// bytes of the memory, and the file that has taken the remaining room.
fn start_with_full_dev_shm(cluster: &mut Cluster, way: &[&str]) -> (Vec<u8>, fs::File) {
    let script = "mount -t tmpfs -o mode=1777,size=4m tmpfs /dev/shm && exec \"$@\"";
    cluster.start_server_with_prefix(&[way, &["sh", "-c", script, "sh"]].concat(), 0);
    let data = fill(cluster, 1);
    let inside = format!(
        "/proc/{}/root{}",
        cluster.server_pid(0),
        cluster.segment_path(0).display()
    );
    let mut filler = fs::File::create(format!("{inside}.filler")).expect("a file");
    filler
        .write_all(&vec![1; 4 << 20])
        .expect_err("there is less room");
    fs::remove_file(inside).expect("a segment");
    assert!(
        String::from_utf8_lossy(&cluster.exits(1, &["health"]).stdout).contains("segment_stranded")
    );
    (data, filler)
}

#[test]
fn a_reload_needs_one_free_page_of_dev_shm_and_no_disk() {
    let Some(way) = private_mounts() else { return };
    for has_disk in [true, false] {
        let mut cluster = setup(1).prepare();
        let (data, filler) = start_with_full_dev_shm(&mut cluster, &way);
        filler
            .set_len(filler.metadata().expect("a size").len() - 4096)
            .expect("a smaller file");
        if !has_disk {
            let part = saved_path(&cluster, 0).with_extension("memory-part");
            std::os::unix::fs::symlink("nowhere", part).expect("a link");
        }
        cluster.signal_server(0, Signal::HUP);
        assert_kept(&cluster, &data);
        assert_eq!(
            cluster.log("server", 0).contains("the memory is saved"),
            has_disk
        );
    }
}

#[test]
fn a_stop_keeps_the_memory_with_a_full_dev_shm() {
    let Some(way) = private_mounts() else { return };
    let mut cluster = setup(1).prepare();
    let (data, _filler) = start_with_full_dev_shm(&mut cluster, &way);
    cluster.stop_server(0);
    cluster.start_server(0);
    assert_kept(&cluster, &data);
}

#[test]
fn a_stop_keeps_the_memory_whose_name_is_taken() {
    let mut cluster = setup(1).start();
    let (path, saved) = (cluster.segment_path(0), saved_path(&cluster, 0));
    let reader = cluster.client();
    reader.read_vec(0, 8).expect("a read attaches the segment");
    let data = fill(&cluster, 1);
    let other = take_name(&cluster, 0);
    cluster.stop_server(0);
    assert_eq!(
        fs::metadata(&saved).expect("saved memory").mode() & 0o777,
        0o600
    );
    let remedy = format!("mv {0} {0}.displaced", path.display());
    assert!(failed_start(&cluster, 74).contains(&remedy));
    drop(other);
    if is_root_or_skip("only root can give a file to another user") {
        std::os::unix::fs::chown(&path, Some(65534), None).expect("another owner");
        assert!(failed_start(&cluster, 74).contains(&remedy));
        assert!(String::from_utf8_lossy(&cluster.exits(1, &["doctor"]).stdout).contains(&remedy));
    }
    fs::remove_file(&path).expect("the other file");
    cluster.start_server(0);
    assert!(!saved.exists(), "old bytes could come back");
    assert_kept(&cluster, &data);
    let data = fill(&cluster, 2);
    assert!(
        reader.read_vec(0, K as u64).expect("a read") == data,
        "a client reads the old file"
    );
    cluster.ok(&["snapshot", "create"]);
}

#[test]
fn saved_memory_is_sparse_checked_and_purged() {
    let mut cluster = setup(1).start_servers();
    cluster.ok(&["write", "0", "precious"]);
    stop_to_disk(&mut cluster, 0);
    let saved = saved_path(&cluster, 0);
    let file = fs::File::options()
        .write(true)
        .open(&saved)
        .expect("saved memory");
    assert!(file.metadata().expect("a size").blocks() * 512 < K as u64);
    file.write_all_at(b"x", K as u64).expect("a write");
    assert!(failed_start(&cluster, 74).contains("is damaged"));
    assert!(saved.exists() && !cluster.segment_path(0).exists());
    cluster.ok(&["purge", "--yes"]);
    cluster.start_server(0);
    assert_eq!(cluster.ok(&["read", "0", "8"]), [0; 8]);
}

#[test]
fn saved_memory_never_replaces_newer_bytes() {
    let mut cluster = setup(1).start_servers();
    stop_to_disk(&mut cluster, 0);
    let saved = saved_path(&cluster, 0);
    let backup = saved.with_extension("backup");
    fs::copy(&saved, &backup).expect("saved memory");
    cluster.start_server(0);
    let data = fill(&cluster, 1);
    cluster.stop_server(0);
    fs::rename(&backup, &saved).expect("a backup");
    failed_start(&cluster, 74);
    fs::rename(&saved, saved.with_extension("memory-part")).expect("the file of a killed server");
    cluster.start_server(0);
    assert!(
        cluster.client().read_vec(0, K as u64).expect("a read") == data,
        "bytes are lost"
    );
    assert!(!saved.with_extension("memory-part").exists());
}

#[test]
fn all_replicas_come_back_from_disk() {
    let mut cluster = setup(3).replicated(3).start();
    let data = fill(&cluster, 1);
    for id in 0..3 {
        stop_to_disk(&mut cluster, id);
    }
    cluster.start_all_servers();
    assert_kept(&cluster, &data);
}

#[test]
fn no_planned_restart_stops_a_server_whose_name_is_taken() {
    let cluster = setup(1).prepare();
    let (_up, ready) = Up::start(&cluster);
    let data = fill(&cluster, 1);
    let path = cluster.segment_path(0);
    fs::remove_file(&path).expect("a segment");
    assert!(
        !cluster.run(&["server", "--id", "0"]).status.success(),
        "a second server"
    );
    let other = fs::File::create_new(&path).expect("a free name");
    other
        .set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .expect("a mode");
    other.lock().expect("the lock of a server");
    assert_reported(&cluster, "segment_stranded");
    cluster.exits(75, &["up", "--restart", "0"]);
    let pid = ready["servers"][0]["pid"].as_u64().expect("a pid") as u32;
    crate::harness::send_signal(pid, Signal::HUP);
    let log = || fs::read_to_string(cluster.dir.path().join("up.log")).expect("a log");
    wait_until("the reload is rejected", || {
        log().contains("reload rejected")
    });
    fs::remove_file(&path).expect("the other file");
    cluster.ok(&["up", "--restart", "0"]);
    assert_kept(&cluster, &data);
}
