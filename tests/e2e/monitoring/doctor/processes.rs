//! Addresses, limits and operation logs: what prevents a start, or makes a process reject clients.

use std::fs;
use std::net::TcpListener;

use serde_json::Value;

use super::{
    apply, command_in, doctor, doctor_with_foreign_listeners, doctor_with_prefix, finding_of, fix,
    setup,
};
use crate::harness::{Setup, mcomp, wait_until, with_prefix};

#[test]
fn a_missing_snapshot_process_is_a_warning() {
    let mut cluster = Setup::new(1, "64KiB")
        .with("[snapshot]\nevery = \"1h\"\n")
        .start_servers();
    let found = doctor(&cluster, 0);
    let finding = finding_of(&found, "address", "warn", &cluster.snapshot_address(0));
    assert!(
        fix(finding).starts_with("mcomp snapshotter --id 0 --config "),
        "{finding}"
    );
    cluster.start_snapshotter(0);
    finding_of(
        &doctor(&cluster, 0),
        "address",
        "ok",
        &cluster.snapshot_address(0),
    );
}

/// Debian's /etc/hosts gives the name of a machine a loopback address.
#[test]
fn a_host_name_of_a_loopback_address_is_a_warning() {
    let dir = tempfile::tempdir().expect("a folder");
    let config = dir.path().join("mcomp.cfg");
    let cluster =
        "[cluster]\nname = \"names\"\nk = \"4KiB\"\nn = 2\n[client]\nconnect_timeout = \"100ms\"\n";
    // RFC 5737 reserves the second address, so it belongs to another machine.
    let servers = ["localhost:7999", "192.0.2.1:7999"]
        .map(|address| format!("[[server]]\naddress = \"{address}\"\n"));
    fs::write(&config, format!("{cluster}{}", servers.concat())).expect("a file");
    let output = mcomp(&["doctor", "--json", "--config"])
        .arg(&config)
        .output()
        .expect("mcomp runs");
    let found = serde_json::from_slice(&output.stdout).expect("a report");
    let finding = finding_of(&found, "address", "warn", "localhost:7999");
    assert!(fix(finding).contains("/etc/hosts"), "{finding}");
}

#[test]
fn low_limits_are_found_before_a_start() {
    let cluster = setup().prepare();
    let limited = |ulimit: &str, code| {
        let script = format!("{ulimit} && exec \"$@\"");
        doctor_with_prefix(&cluster, &["sh", "-c", &script, "sh"], code)
    };
    let found = limited("ulimit -n 64", 1);
    assert!(
        fix(finding_of(&found, "open_files", "fail", "servers 0, 1"))
            .contains("--nofile=4128:4128")
    );
    finding_of(&found, "open_files", "warn", "snapshot processes 0, 1");
    // The kernel applies this limit to /dev/shm too. Some shells count `ulimit -f` in units of 512
    // bytes.
    let found = limited("ulimit -f 16", 1);
    assert!(fix(finding_of(&found, "file_size", "fail", "servers 0, 1")).contains("--fsize="));
    finding_of(&found, "file_size", "warn", "snapshot process 0");
    // A server fails with the same problem that the report describes.
    let server = cluster.command(&["server", "--id", "0"]);
    let output = with_prefix(&["sh", "-c", "ulimit -f 16 && exec \"$@\"", "sh"], server)
        .output()
        .expect("it runs");
    assert_eq!(output.status.code(), Some(78), "{output:?}");
}

#[test]
fn the_limits_of_running_servers_are_checked() {
    let mut cluster = setup().prepare();
    cluster.start_server_with_prefix(&["sh", "-c", "ulimit -n 64 && exec \"$@\"", "sh"], 0);
    cluster.start_server(1);
    let found = doctor(&cluster, 1);
    let fix = fix(finding_of(
        &found,
        "open_files",
        "fail",
        "server 0, running",
    ));
    assert!(
        fix.contains(&format!("prlimit --pid {} ", cluster.server_pid(0))),
        "{fix}"
    );
    finding_of(&found, "open_files", "ok", "server 1, running");
}

#[test]
fn an_occupied_address_is_reported_with_the_process() {
    let cluster = setup().prepare();
    let _server = TcpListener::bind(cluster.address(0)).expect("a free address");
    let _snapshotter = TcpListener::bind(cluster.snapshot_address(1)).expect("a free address");
    let found = doctor_with_foreign_listeners(&cluster);
    for address in [cluster.address(0), cluster.snapshot_address(1)] {
        let finding = finding_of(&found, "address", "fail", &address);
        assert!(
            finding["what"]
                .as_str()
                .unwrap()
                .contains(&format!("process {}", std::process::id())),
            "{finding}"
        );
        assert!(fix(finding).starts_with("choose another "), "{finding}");
    }
    finding_of(&found, "address", "ok", &cluster.address(1));
}

#[test]
fn an_occupied_unix_socket_is_reported_with_the_process() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixListener};
    let cluster = setup().prepare();
    let name = mcomp_net::unix_name(&cluster.name, 1, &cluster.address(1));
    let _taken = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name).expect("a name"))
        .expect("it is free");
    let found = doctor_with_foreign_listeners(&cluster);
    assert_eq!(
        fix(finding_of(&found, "unix_socket", "fail", &name)),
        format!("kill {}", std::process::id())
    );
}

#[test]
fn timed_other_configurations_and_frozen_servers_are_failures() {
    let mut cluster = setup().start();
    let file = fs::read_to_string(cluster.config_path()).expect("the file");
    fs::write(cluster.config_path(), file.replace("64KiB", "128KiB")).expect("the file");
    let found = doctor(&cluster, 1);
    let finding = finding_of(&found, "address", "fail", &cluster.address(0));
    assert!(
        finding["what"]
            .as_str()
            .unwrap()
            .contains("it has k = 64 KiB, and this file has k = 128 KiB"),
        "{finding}"
    );
    assert!(fix(finding).starts_with("undo the changes"), "{finding}");
    let finding = finding_of(&found, "address", "fail", &cluster.snapshot_address(0));
    assert!(
        finding["what"]
            .as_str()
            .unwrap()
            .contains("it has k = 64 KiB, and this file has k = 128 KiB"),
        "{finding}"
    );
    assert!(fix(finding).starts_with("undo the changes"), "{finding}");
    check_that_no_fix_kills(&found);
    let fix_of_segment = fix(finding_of(&found, "segment", "fail", ".0"));
    assert!(
        fix_of_segment.starts_with("undo the changes") && fix_of_segment.contains("mcomp purge"),
        "{fix_of_segment}"
    );
    fs::write(cluster.config_path(), file).expect("the file");
    cluster.freeze_server(1);
    let found = doctor(&cluster, 1);
    let frozen = fix(finding_of(&found, "address", "fail", &cluster.address(1))).to_owned();
    assert_eq!(frozen, format!("kill -CONT {}", cluster.server_pid(1)));
    apply(&cluster, &frozen);
    wait_until("the cluster works again", || {
        cluster.run(&["doctor"]).status.success()
    });
    cluster.stop_server(0);
    let found = doctor(&cluster, 1);
    assert!(
        finding_of(&found, "segment", "ok", ".0")["what"]
            .as_str()
            .unwrap()
            .contains("stopped")
    );
}

#[test]
fn another_number_of_replicas_is_a_failure() {
    let cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    let file = fs::read_to_string(cluster.config_path()).expect("the file");
    fs::write(
        cluster.config_path(),
        file.replace("replicas = 3", "replicas = 1"),
    )
    .expect("the file");
    let found = doctor(&cluster, 1);
    let finding = finding_of(&found, "address", "fail", &cluster.address(0));
    assert!(
        finding["what"]
            .as_str()
            .unwrap()
            .contains("it has 3 replicas, and this file has 1 replica"),
        "{finding}"
    );
    check_that_no_fix_kills(&found);
}

/// As the documentation describes it: the new mcomp.cfg comes first.
#[test]
fn growth_is_explained_without_killing_a_process() {
    let setup = || Setup::new(1, "64KiB").with("[snapshot]\nevery = \"off\"\n");
    let mut cluster = setup().start();
    cluster.add_server_to_config(setup());
    cluster.start_server(1);
    let found = doctor(&cluster, 0);
    check_that_no_fix_kills(&found);
    let add = fix(finding_of(&found, "config", "warn", "mcomp.cfg"));
    apply(
        &cluster,
        command_in(
            add.strip_prefix("start server 1; then run ")
                .expect("the command comes last"),
        ),
    );
    wait_until("the servers have restarted", || {
        cluster.run(&["doctor"]).status.success()
    });
    let found = doctor(&cluster, 0);
    // Snapshot processes notice the growth themselves.
    for address in [cluster.address(0), cluster.snapshot_address(0)] {
        finding_of(&found, "address", "ok", &address);
    }
}

fn check_that_no_fix_kills(report: &Value) {
    let findings = report["findings"].as_array().expect("findings");
    let kills = findings.iter().find(|finding| {
        finding["fix"]
            .as_str()
            .is_some_and(|fix| fix.contains("kill"))
    });
    assert_eq!(kills, None);
}

#[test]
fn a_missing_folder_of_the_operation_log_is_a_failure() {
    let cluster = setup()
        .with("[trace]\nop_log = \"none/ops.log\"\n")
        .prepare();
    let found = doctor(&cluster, 1);
    apply(
        &cluster,
        fix(finding_of(&found, "op_log", "fail", "none/ops.log.0")),
    );
    finding_of(&doctor(&cluster, 0), "op_log", "ok", "none/ops.log.0");
}
