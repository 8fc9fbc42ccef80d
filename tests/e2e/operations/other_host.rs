//! The orderly shutdown of a host that isn't the snapshot master's, in a cluster without replicas.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::reboots::{reboot, setup, wait_for_restores};
use super::{UNSUPERVISED, text};
use crate::harness::Cluster;

/// Starts snapshot process 1 as a unit, and stops it while systemd reports this `state`.
fn stop_unit_in_state(cluster: &mut Cluster, state: &str) {
    let systemctl = cluster.dir.path().join("systemctl");
    fs::write(&systemctl, format!("#!/bin/sh\necho {state}\n")).expect("a script");
    fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o700)).expect("a mode");
    let path = format!("PATH={}:/usr/bin:/bin", cluster.dir.path().display());
    let unit = [&["env", &path, "NOTIFY_SOCKET=/nonexistent"], UNSUPERVISED].concat();
    cluster.start_snapshotter_with_prefix(&unit, 1);
    cluster.stop_snapshotter(1);
}

#[test]
fn a_shutdown_saves_all_writes_and_a_restart_saves_nothing() {
    let mut cluster = setup(2, 1).start_servers();
    cluster.start_snapshotter(0);
    cluster.wait_until_serving();
    stop_unit_in_state(&mut cluster, "running");
    let listed = text(cluster.run(&["snapshot", "ls"]).stdout);
    assert!(!listed.contains(".mcs"), "{listed}");

    cluster.ok(&["write", "0", "last"]);
    stop_unit_in_state(&mut cluster, "stopping");
    let late = cluster.run(&["write", "0", "late", "--timeout", "200ms"]);
    assert!(!late.status.success(), "the restore would undo this write");

    reboot(&mut cluster, &[1]);
    cluster.start_snapshotter(1);
    wait_for_restores(&cluster, 1);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"last");
    cluster.ok(&["write", "0", "next"]);
}
