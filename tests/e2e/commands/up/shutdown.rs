//! The last snapshot of `mcomp up`.

use std::fs;

use rustix::process::Signal;

use super::{Up, processes, signal_pid};
use crate::harness::{Setup, freeze, wait_until};
use crate::snapshots::final_pause::is_paused;

/// systemd sends SIGTERM and SIGHUP to every process of the session, not only to `mcomp up`.
#[test]
fn the_end_of_a_login_session_saves_the_memory() {
    let setup = Setup::new(1, "64KiB").with("[snapshot]\nrestore_on_loss = true\nhold_max = '5s'");
    let cluster = setup.prepare();
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["write", "0", "kept"]);

    // The parent must not stop a child that we have yet to signal.
    freeze(up.child.id());
    for pid in processes(cluster.dir.path()) {
        signal_pid(pid, Signal::TERM);
        signal_pid(pid, Signal::HUP);
    }
    up.signal(Signal::CONT);
    assert_eq!(up.ended().code(), Some(0));
    fs::remove_file(cluster.segment_path(0)).expect("it has a segment");

    let up = Up::spawn(&cluster, &[]);
    while !up.line().starts_with("mcomp up: ready") {}
    wait_until("the memory is restored", || {
        cluster.run(&["health"]).status.success()
    });
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn a_stop_saves_without_the_automatic_restore() {
    let setup = Setup::new(2, "64KiB").with("[snapshot]\nevery = '1h'\nhold_max = '1min'");
    let cluster = setup.prepare();
    let (up, _) = Up::start(&cluster);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
    assert!(String::from_utf8_lossy(&cluster.ok(&["snapshot", "ls"])).contains(".mcs"));
}

#[test]
fn a_stand_in_takes_the_last_snapshot_if_the_master_has_died() {
    let setup = Setup::new(3, "64KiB").replicated(3);
    let cluster = setup.with("[snapshot]\nevery = '1h'").prepare();
    let (up, ready) = Up::start(&cluster);
    let master = ready["snapshotters"][0]["pid"].as_u64().expect("a pid");
    signal_pid(master as u32, Signal::KILL);
    wait_until("`up` has noticed", || up.log().contains("SIGKILL"));
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
    assert!(String::from_utf8_lossy(&cluster.ok(&["snapshot", "ls"])).contains(".mcs"));
}

#[test]
fn a_snapshot_process_that_stops_alone_pauses_nothing() {
    let cluster = Setup::new(1, "64KiB")
        .with("[snapshot]\nrestore_on_loss = true")
        .prepare();
    let (up, ready) = Up::start(&cluster);
    let pid = ready["snapshotters"][0]["pid"].as_u64().expect("a pid") as u32;
    signal_pid(pid, Signal::POWER);
    wait_until("it has stopped", || {
        !processes(cluster.dir.path()).contains(&pid)
    });
    assert!(!is_paused(&cluster, 0));
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}
