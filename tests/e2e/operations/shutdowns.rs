//! The orderly shutdown of hosts, whose snapshot processes run as systemd's units.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use super::reboots::{reboot, wait_for_restores};
use super::{UNSUPERVISED, text};
use crate::harness::{Cluster, Setup, wait_until};
use crate::snapshots::final_pause::is_paused;

const RESTORE: &str = "restore_on_loss = true";

/// Starts a cluster that holds "last", with a `systemctl` that reports this state of the system.
fn start(n: u32, replicas: u32, state: &str, settings: &str) -> Cluster {
    // The folder is on disk, because /dev/shm might be mounted with noexec.
    let mut cluster = Setup::new(n, "1MiB")
        .replicated(replicas)
        .with("[snapshot]\nevery = '1h'\nhold_max = '1min'")
        .with(settings)
        .start_servers();
    let systemctl = cluster.dir.path().join("systemctl");
    fs::write(&systemctl, format!("#!/bin/sh\necho {state}\n")).expect("a script");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o700)).expect("a mode");
    for id in 0..n {
        start_unit(&mut cluster, id);
    }
    cluster.wait_until_ready();
    cluster.ok(&["write", "0", "last"]);
    cluster
}

fn start_unit(cluster: &mut Cluster, id: u32) {
    let path = format!("PATH={}:/usr/bin:/bin", cluster.dir.path().display());
    let unit = [&["env", &path, "NOTIFY_SOCKET=/nonexistent"], UNSUPERVISED].concat();
    cluster.start_snapshotter_with_prefix(&unit, id);
}

fn count_snapshots(cluster: &Cluster) -> usize {
    text(cluster.ok(&["snapshot", "ls"]))
        .matches(".mcs")
        .count()
}

/// Boots these hosts without their memory, and checks that no write is lost or still paused.
fn assert_restored(cluster: &mut Cluster, ids: &[u32]) {
    reboot(cluster, ids);
    for &id in ids {
        start_unit(cluster, id);
    }
    wait_for_restores(cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"last");
    cluster.ok(&["write", "0", "next"]);
}

#[test]
fn a_restart_pauses_nothing_and_only_the_master_saves() {
    let mut cluster = start(2, 1, "running", RESTORE);
    cluster.stop_snapshotter(1);
    assert_eq!(count_snapshots(&cluster), 0);
    start_unit(&mut cluster, 1);
    cluster.stop_snapshotter(0);
    assert_eq!(count_snapshots(&cluster), 1);
    assert!(!is_paused(&cluster, 0) && !is_paused(&cluster, 1));
}

#[test]
fn a_reboot_of_any_host_pauses_all_servers_until_the_restore() {
    for (host, survivor) in [(0, 1), (1, 0)] {
        let mut cluster = start(2, 1, "stopping", RESTORE);
        cluster.stop_snapshotter(host);
        assert!(is_paused(&cluster, host));
        cluster.stop_server(host);
        cluster.restart_server(survivor);
        let status = text(cluster.run(&["status"]).stdout);
        assert!(status.contains("paused for reboot"), "{status}");
        assert_restored(&mut cluster, &[host]);
    }
}

#[test]
fn a_pause_is_explained_and_ends_when_the_host_returns_with_its_memory() {
    let mut cluster = start(2, 1, "stopping", RESTORE);
    cluster.stop_snapshotter(1);
    let health = text(cluster.run(&["health"]).stdout);
    assert!(health.contains("because a host is rebooting"), "{health}");
    let mut write = cluster.command(&["write", "0", "late"]);
    let mut writer = write.stderr(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(writer.stderr.take().expect("a pipe")).lines();
    let notice = lines.next().expect("a notice").expect("text");
    assert!(notice.contains("has paused writes"), "{notice}");
    // The master has checked meanwhile, but server 1 has yet to stop.
    assert!(is_paused(&cluster, 0));
    cluster.restart_server(1);
    assert!(writer.wait().expect("it ends").success());
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"late");
}

#[test]
fn accepting_the_loss_ends_the_pause() {
    let mut cluster = start(2, 1, "stopping", RESTORE);
    cluster.stop_snapshotter(0);
    reboot(&mut cluster, &[0]);
    wait_until("the loss is accepted", || {
        cluster
            .run(&["member", "accept-loss", "0"])
            .status
            .success()
    });
    start_unit(&mut cluster, 0);
    wait_until("the pause ends", || !is_paused(&cluster, 1));
}

#[test]
fn hosts_that_shut_down_together_share_one_snapshot() {
    let mut cluster = start(3, 1, "stopping", RESTORE);
    cluster.stop_snapshotters_together();
    for log in (0..3).map(|id| cluster.log("snapshotter", id)) {
        assert!(!log.contains("failed") && !log.contains("aborted"), "{log}");
    }
    assert_eq!(count_snapshots(&cluster), 1);
    assert_restored(&mut cluster, &[0, 1, 2]);
}

#[test]
fn a_failing_backup_does_not_end_the_pause() {
    let settings = format!("{RESTORE}\nbackup = 'systemctl/no-folder'");
    let mut cluster = start(2, 1, "stopping", &settings);
    cluster.stop_snapshotter(1);
    assert!(is_paused(&cluster, 0) && is_paused(&cluster, 1));
}

#[test]
fn a_replicated_host_saves_and_pauses_only_if_it_breaks_the_majority() {
    let mut cluster = start(3, 3, "stopping", RESTORE);
    cluster.ok(&["write", "0", "old!"]);
    cluster.stop_snapshotter(2);
    assert_eq!(count_snapshots(&cluster), 1);
    assert!(!is_paused(&cluster, 0));
    cluster.stop_server(2);
    cluster.ok(&["write", "0", "last"]);
    wait_until("the metadata has a leader", || {
        cluster.run(&["ls"]).status.success()
    });
    cluster.stop_snapshotter(1);
    assert!(is_paused(&cluster, 0));
    cluster.stop_snapshotter(0);
    assert_restored(&mut cluster, &[0, 1, 2]);
}

/// Each of them still sees all servers running, as also on a host that has several.
#[test]
fn replicated_hosts_that_shut_down_together_pause_for_their_snapshot() {
    let mut cluster = start(3, 3, "stopping", RESTORE);
    cluster.stop_snapshotters_together();
    assert!((0..3).all(|id| is_paused(&cluster, id)));
    assert_restored(&mut cluster, &[0, 1, 2]);
}

#[test]
fn without_the_automatic_restore_a_host_saves_and_pauses_only_the_sole_server() {
    for n in [1, 2] {
        let mut cluster = start(n, 1, "stopping", "");
        cluster.stop_snapshotter(n - 1);
        assert_eq!(count_snapshots(&cluster), 1);
        assert_eq!(is_paused(&cluster, 0), n == 1);
    }
}
