//! The age of the newest snapshot, and the schedule, across restarts and faults.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use mcomp_snapshot::snapshotter_status;
use serde_json::Value;

use crate::harness::{Cluster, Setup, wait_until};
use crate::monitoring::metrics::{request, snapshot_http, with_http};

fn health(cluster: &Cluster) -> Value {
    serde_json::from_slice(&cluster.run(&["health", "--json"]).stdout).expect("JSON")
}

fn count_files(cluster: &Cluster) -> usize {
    let files = fs::read_dir(cluster.snapshot_dir())
        .into_iter()
        .flatten()
        .flatten();
    files
        .filter(|file| {
            file.path()
                .extension()
                .is_some_and(|extension| extension == "mcs")
        })
        .count()
}

#[test]
fn the_age_is_that_of_the_files() {
    let mut cluster = Setup::new(1, "64KiB")
        .with("[snapshot]\nevery = \"1h\"")
        .start();
    let age_ms = |cluster: &Cluster| health(cluster)["snapshot_age_ms"].as_u64();
    assert_eq!(age_ms(&cluster), None);
    cluster.ok(&["snapshot", "create"]);
    wait_until("the snapshot ages", || {
        age_ms(&cluster).expect("an age") > 300
    });
    cluster.kill_snapshotter(0);
    cluster.start_snapshotter(0);
    assert!(age_ms(&cluster) > Some(300));
    assert!(
        String::from_utf8(cluster.ok(&["health"]))
            .expect("text")
            .contains("\nthe newest snapshot is ")
    );
    fs::remove_dir_all(cluster.snapshot_dir()).expect("a folder");
    assert_eq!(age_ms(&cluster), None);
}

#[test]
fn an_unreadable_snapshot_is_reported() {
    let mut cluster = with_http(Setup::new(1, "64KiB").with("[snapshot]\nevery = \"1h\""));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let has_metric = |cluster: &Cluster, value| {
        let (_, _, page) = request(&snapshot_http(cluster, 0), "GET", "/metrics");
        page.contains(&format!("\nmcomp_snapshotter_unreadable {value}\n"))
    };
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    cluster.stop_snapshotter(0);
    fs::set_permissions(path.trim(), fs::Permissions::from_mode(0o000)).expect("a mode");
    // Root reads any file while it has these capabilities.
    let restricted = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"];
    cluster.start_snapshotter_with_prefix(
        if mcomp_net::own_user() == 0 {
            &restricted
        } else {
            &[]
        },
        0,
    );
    assert!(health(&cluster).to_string().contains("unreadable_snapshot"));
    assert!(has_metric(&cluster, 1));
    fs::remove_file(path.trim()).expect("a file");
    wait_until("the cluster is healthy", || {
        health(&cluster)["health"] == "OK"
    });
    assert!(has_metric(&cluster, 0));
}

/// Process 1 is a substitute, because process 0 never runs.
#[test]
fn a_short_lived_substitute_keeps_the_schedule() {
    const LIFE: Duration = Duration::from_millis(2500);
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .with("[snapshot]\nevery = \"3s\"")
        .start_servers();
    cluster.start_snapshotter(2);
    let mut made = 0;
    for _ in 0..12 {
        cluster.start_snapshotter(1);
        // Its life is shorter than the interval.
        let end = Instant::now() + LIFE;
        let own = || {
            snapshotter_status(&cluster.config(), 1)
                .expect("a status")
                .ok
        };
        wait_until("it has made a snapshot, or its life is over", || {
            own() > 0 || Instant::now() >= end
        });
        made += own();
        cluster.kill_snapshotter(1);
        if made >= 2 {
            return;
        }
    }
    panic!("{made} snapshots, and {} files", count_files(&cluster));
}

#[test]
fn a_failing_schedule_is_overdue_also_after_a_restart() {
    let mut cluster = with_http(Setup::new(1, "64KiB").with("[snapshot]\nevery = \"1s\""));
    fs::write(cluster.snapshot_dir(), "no folder").expect("a file");
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let unsaved_ms = |cluster: &Cluster| {
        snapshotter_status(&cluster.config(), 0)
            .expect("a status")
            .unsaved_ms
    };
    wait_until("the snapshot is overdue", || unsaved_ms(&cluster) > 6000);
    cluster.kill_snapshotter(0);
    cluster.start_snapshotter(0);
    wait_until("the process knows the cluster", || {
        unsaved_ms(&cluster) > 6000
    });
    wait_until("health says so", || {
        health(&cluster).to_string().contains("overdue_snapshot")
    });
    let metrics = || request(&snapshot_http(&cluster, 0), "GET", "/metrics").2;
    wait_until("the metrics say so", || {
        metrics().contains("\nmcomp_snapshotter_overdue 1\n")
    });
    fs::remove_file(cluster.snapshot_dir()).expect("a file");
    wait_until("the cluster is healthy", || {
        health(&cluster)["health"] == "OK"
    });
}

#[test]
fn a_rolling_reboot_of_replicas_is_no_loss() {
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .with("[snapshot]\nevery = \"off\"")
        .start();
    cluster.ok(&["snapshot", "create"]);
    for id in 0..3 {
        cluster.kill_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("a segment");
        cluster.start_server(id);
        wait_until("the cluster is healthy", || {
            let health = health(&cluster);
            assert!(!health.to_string().contains("restore"), "{health}");
            health["health"] == "OK"
        });
    }
    cluster.ok(&["snapshot", "create"]);
    let log = cluster.log("snapshotter", 0);
    assert!(!log.contains("restore"), "{log}");
}
