//! Segments whose file is removed or replaced under a running server.

use std::fs;
use std::io::Write;

use rustix::process::Signal;

use crate::harness::{Cluster, Setup, private_mounts, wait_until};
use crate::up::Up;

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
    wait_until("the cluster is healthy", || cluster.run(&["health"]).status.success());
    assert!(cluster.client().read_vec(0, K as u64).expect("a read") == data, "bytes are lost");
}

fn assert_reported(cluster: &Cluster, kind: &str) {
    for command in ["health", "doctor"] {
        let text = String::from_utf8(cluster.exits(1, &[command]).stdout).expect("text");
        assert!(text.contains(kind), "{text}");
    }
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
    let faults: [&dyn Fn() -> std::io::Result<()>; 3] =
        [&|| fs::remove_file(&path), &|| fs::rename(&path, &aside), &replace];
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
        assert!(reader.read_vec(0, K as u64).expect("a read") == data, "a client reads the old file");
        cluster.ok(&["snapshot", "create"]);
    }
}

#[test]
fn replicas_without_files_survive_the_end_of_up() {
    let cluster = setup(3).replicated(3).prepare();
    let (up, _) = Up::start(&cluster);
    let data = fill(&cluster, 1);
    (0..3).for_each(|id| fs::remove_file(cluster.segment_path(id)).expect("a segment"));
    cluster.ok(&["up", "--restart", "1"]);
    up.signal(Signal::TERM);
    assert!(up.ended().success());
    let _up = Up::start(&cluster);
    assert_kept(&cluster, &data);
}

#[test]
fn the_memory_moves_with_one_free_page_of_dev_shm() {
    let Some(way) = private_mounts() else { return };
    let mut cluster = setup(1).prepare();
    let script = "mount -t tmpfs -o mode=1777,size=4m tmpfs /dev/shm && exec \"$@\"";
    cluster.start_server_with_prefix(&[&way[..], &["sh", "-c", script, "sh"]].concat(), 0);
    let data = fill(&cluster, 1);
    let inside = format!("/proc/{}/root{}", cluster.server_pid(0), cluster.segment_path(0).display());
    let mut filler = fs::File::create(format!("{inside}.filler")).expect("a file");
    filler.write_all(&vec![1; 4 << 20]).expect_err("there is less room");
    fs::remove_file(inside).expect("a segment");
    assert!(String::from_utf8_lossy(&cluster.exits(1, &["health"]).stdout).contains("segment_stranded"));
    filler.set_len(filler.metadata().expect("a size").len() - 4096).expect("a smaller file");
    cluster.signal_server(0, Signal::HUP);
    assert_kept(&cluster, &data);
}

#[test]
fn no_planned_restart_stops_a_server_whose_name_is_taken() {
    let cluster = setup(1).prepare();
    let (_up, ready) = Up::start(&cluster);
    let data = fill(&cluster, 1);
    let path = cluster.segment_path(0);
    fs::remove_file(&path).expect("a segment");
    assert!(!cluster.run(&["server", "--id", "0"]).status.success(), "a handover");
    let other = fs::File::create_new(&path).expect("a free name");
    other.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600)).expect("a mode");
    other.lock().expect("the lock of a server");
    assert_reported(&cluster, "segment_stranded");
    cluster.exits(75, &["up", "--restart", "0"]);
    let pid = ready["servers"][0]["pid"].as_u64().expect("a pid") as u32;
    crate::harness::send_signal(pid, Signal::HUP);
    let log = || fs::read_to_string(cluster.dir.path().join("up.log")).expect("a log");
    wait_until("the reload is rejected", || log().contains("reload rejected"));
    fs::remove_file(&path).expect("the other file");
    cluster.ok(&["up", "--restart", "0"]);
    assert_kept(&cluster, &data);
}
