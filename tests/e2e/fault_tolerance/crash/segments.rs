//! Segments of stopped and running servers, and segments of another size or version.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::{Output, Stdio};

use super::{K, N, full_of_noise, segment, whole};
use crate::harness::{Setup, mcomp, wait_for_exit};

#[test]
fn purge_keeps_segments_beside_running_servers() {
    let (mut cluster, noise) = full_of_noise();
    cluster.stop_server(2);
    let output = cluster.exits(75, &["purge"]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    for id in [0, 1] {
        assert!(
            message.contains(&cluster.server_pid(id).to_string()),
            "the process of server {id} is not in {message}"
        );
        assert!(segment(&cluster, id).exists(), "server {id} is live");
    }
    assert!(
        segment(&cluster, 2).exists(),
        "server 2 was stopped, and may come back"
    );
    assert!(message.contains("`mcomp purge 2`"), "{message}");
    cluster.exits(75, &["purge", "1"]);
    assert!(segment(&cluster, 1).exists());
    cluster.ok(&["purge", "2"]);
    assert!(!segment(&cluster, 2).exists(), "it was named");
    let live = 2 * K;
    assert!(cluster.client().read_vec(0, live).expect("they serve on") == noise[..live as usize]);
    let message = cluster.start_server_with_prefix(&[], 2);
    assert!(message.contains("created"), "{message}");
    cluster.exits(69, &["read", &live.to_string(), "1"]);
    cluster.ok(&["member", "accept-loss", "2"]);
    assert_eq!(
        cluster.client().read_vec(live, K).expect("new memory"),
        vec![0; K as usize]
    );
    for id in 0..N {
        cluster.kill_server(id);
    }
    cluster.ok(&["purge"]);
    assert!(
        (0..N).all(|id| !segment(&cluster, id).exists()),
        "no server runs"
    );
    cluster.ok(&["purge"]);
}

#[test]
fn a_segment_of_another_size_is_rejected_and_kept() {
    let (mut cluster, noise) = full_of_noise();
    let text = std::fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is read");
    let path = cluster.dir.path().join("other.cfg");
    std::fs::write(&path, text.replace("\"64KiB\"", "\"128KiB\"")).expect("another configuration");
    cluster.stop_server(0);
    let output = run_rejected_server(&[
        "server",
        "--id",
        "0",
        "--config",
        path.to_str().expect("a plain path"),
    ]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(78), "{message}");
    assert!(
        message.contains(&segment(&cluster, 0).display().to_string()) && message.contains("purge"),
        "{message}"
    );
    cluster.start_server(0);
    assert!(
        whole(&cluster.client()) == noise,
        "the rejected start has changed something"
    );
}

/// The version is at offset 8 of the header.
#[test]
fn a_segment_of_another_version_is_rejected_and_kept() {
    let (mut cluster, noise) = full_of_noise();
    cluster.stop_server(0);
    let file = File::options()
        .write(true)
        .open(segment(&cluster, 0))
        .expect("it is there");
    let write_version = |version: u32| {
        file.write_all_at(&version.to_le_bytes(), 8)
            .expect("a number")
    };
    let config = cluster.config_path().to_str().expect("a plain path");
    for version in [1, 3, 77] {
        write_version(version);
        let output = run_rejected_server(&["server", "--id", "0", "--config", config]);
        let message = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(76), "{message}");
        for part in [
            &format!("layout version {version}, "),
            "`mcomp snapshot create",
            "`mcomp purge",
            "`mcomp restore latest",
        ] {
            assert!(message.contains(part), "{part:?} is not in {message}");
        }
        assert!(
            message.contains(&segment(&cluster, 0).display().to_string()),
            "{message}"
        );
    }
    write_version(mcomp_shm::LAYOUT_VERSION);
    let message = cluster.start_server_with_prefix(&[], 0);
    assert!(message.contains("taken over"), "{message}");
    assert!(
        whole(&cluster.client()) == noise,
        "the refused starts have changed something"
    );
}

/// A server with a new log would allocate memory that already belongs to others.
#[test]
fn a_server_does_not_start_without_the_log_of_its_segment() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    cluster.ok(&["alloc", "64", "--name", "ledger"]);
    cluster.ok(&["write", "ledger", "precious"]);
    cluster.stop_server(0);
    let folder = cluster.dir.path().join("copy");
    std::fs::create_dir(&folder).expect("another folder");
    let copy = folder.join("mcomp.cfg");
    std::fs::copy(cluster.config_path(), &copy).expect("the same configuration");
    let config = copy.to_str().expect("a plain path");
    let output = run_rejected_server(&["server", "--id", "0", "--config", config]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    let log = cluster.config().metadata_file(0).display().to_string();
    assert_eq!(output.status.code(), Some(78), "{message}");
    assert!(
        message.contains(&log) && message.contains("`mcomp purge --config /"),
        "{message}"
    );
    let doctor = mcomp(&["doctor", "--config", config])
        .output()
        .expect("mcomp runs");
    assert_eq!(doctor.status.code(), Some(1));
    assert!(
        String::from_utf8_lossy(&doctor.stdout).contains(&log),
        "{doctor:?}"
    );
    cluster.start_server(0);
    assert_eq!(cluster.ok(&["read", "ledger", "8"]), b"precious");
}

/// Runs a server that should not start. One that does is killed.
pub(crate) fn run_rejected_server(args: &[&str]) -> Output {
    let mut command = mcomp(args);
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp starts");
    if wait_for_exit(&mut child).is_none() {
        let _ = child.kill();
    }
    child.wait_with_output().expect("its output")
}
