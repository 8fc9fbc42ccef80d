//! `mcomp up --restart`: it restarts running and dead servers with the current executable. A server
//! that cannot be restarted is named and keeps running.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::process::Stdio;

use mcomp_test_support::stranger::{Grip, hold_name};
use rustix::process::{Signal, geteuid};
use serde_json::{Value, json};

use super::deaths::death_report;
use super::{NO_PROCESSES, Up, pids, processes, setup, signal_pid};
use crate::harness::{
    Cluster, MCOMP, Setup, copy_program, freeze, is_root_or_skip, isolated, mcomp, wait_until,
};

/// Restarts one server, and returns the report.
fn restart(cluster: &Cluster, id: &str) -> Value {
    serde_json::from_slice(&cluster.ok(&["up", "--restart", id, "--json"]))
        .expect("one line of JSON")
}

/// Tries to restart a server, which must fail with this code. Returns the error message.
fn rejection(cluster: &Cluster, code: i32, kind: &str, id: &str) -> String {
    let output = cluster.exits(code, &["up", "--restart", id, "--json"]);
    let reply: Value = serde_json::from_slice(&output.stdout).expect("one line of JSON");
    assert_eq!(reply["kind"], json!(kind), "{reply}");
    reply["error"].as_str().expect("a message").to_owned()
}

fn serving_pids(cluster: &Cluster) -> Vec<u32> {
    let status: Value = serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    pids(&status, "servers")
}

#[test]
fn a_running_server_is_restarted_and_keeps_its_memory() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let before = pids(&ready, "servers");
    let reply = restart(&cluster, "1");
    let keys: Vec<&str> = "down_ms id outcome pid was".split(' ').collect();
    assert_eq!(
        reply
            .as_object()
            .expect("an object")
            .keys()
            .collect::<Vec<_>>(),
        keys
    );
    assert_eq!(
        (&reply["id"], &reply["was"]),
        (&json!(1), &json!(before[1])),
        "{reply}"
    );
    assert_eq!(
        json!(serving_pids(&cluster)),
        json!([before[0], reply["pid"]])
    );
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    cluster.ok(&["snapshot", "create"]);

    let message =
        String::from_utf8(cluster.ok(&["up", "--restart", "all", "--restart", "0"])).expect("text");
    let lines: Vec<&str> = message.lines().collect();
    let starts = [0, 1, 0].map(|id| format!("mcomp up: server {id} restarted in "));
    assert!(
        lines.len() == 3
            && lines
                .iter()
                .zip(&starts)
                .all(|(line, start)| line.starts_with(start)),
        "{message}"
    );
    assert!(
        serving_pids(&cluster)
            .iter()
            .all(|pid| !before.contains(pid)),
        "{message}"
    );
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    assert_eq!(
        processes(cluster.dir.path()).len(),
        5,
        "no process is left over"
    );
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
}

/// Server 1 was started by hand, but mcomp.cfg lists it as a server of this machine.
#[test]
fn restart_all_means_the_servers_of_this_up() {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    let (up, _) = Up::start(&cluster);
    cluster.add_server_to_config(Setup::new(1, "64KiB"));
    cluster.start_server(1);
    cluster.ok(&["member", "add", &cluster.address(1)]);
    let before = serving_pids(&cluster);
    let output = cluster.exits(0, &["up", "--restart", "all", "--json"]);
    let reply: Value = serde_json::from_slice(&output.stdout).expect("one line of JSON");
    assert_eq!(
        (&reply["id"], &reply["was"]),
        (&json!(0), &json!(before[0])),
        "{reply}"
    );
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.contains("server 1 does not run here"), "{message}");
    assert_eq!(
        json!(serving_pids(&cluster)),
        json!([reply["pid"], before[1]])
    );
    rejection(&cluster, 64, "usage", "1");
    cluster.exits(64, &["up", "--restart", "all", "--restart", "1"]);
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn the_reported_command_restarts_a_dead_server() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let pid = pids(&ready, "servers")[1];
    signal_pid(pid, Signal::KILL);
    let command = death_report(&up, &format!("server 1 (pid {pid})"));
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    let output = mcomp(&words).output().expect("mcomp runs");
    let message = String::from_utf8(output.stdout).expect("text");
    assert!(
        message.starts_with("mcomp up: server 1 started in ") && message.lines().count() == 1,
        "{message}"
    );
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    assert_eq!(processes(cluster.dir.path()).len(), 5);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn a_server_that_cannot_be_restarted_keeps_running() {
    let cluster = setup().prepare();
    let message = rejection(&cluster, 69, "unavailable", "0");
    assert!(
        message.contains(&format!("cluster {}", cluster.name))
            && message.contains("`mcomp up --config /"),
        "{message}"
    );
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let message = rejection(&cluster, 64, "usage", "2");
    assert!(
        message.contains("server 2") && message.contains("servers 0, 1"),
        "{message}"
    );
    cluster.exits(64, &["up", "--restart", "-1"]);
    cluster.exits(64, &["up", "--restart", "every"]);
    cluster.exits(64, &["up", "--restart"]);
    let pid = pids(&ready, "servers")[1];
    freeze(pid);
    let message = rejection(&cluster, 75, "busy", "1");
    assert!(message.contains("`mcomp thaw 1 --config /"), "{message}");
    cluster.ok(&["thaw", "1"]);
    assert_eq!(
        serving_pids(&cluster),
        pids(&ready, "servers"),
        "no server was stopped"
    );
    assert_eq!(cluster.ok(&["read", "65534", "4", "--remote"]), b"kept");
    assert!(up.log().contains(&message), "`up` prints the error too");
}

/// Installs a copy of the command for this test, so that it can be replaced. Returns its inode.
fn install(path: &Path) -> u64 {
    let new = path.with_extension("new");
    copy_program(Path::new(MCOMP), &new);
    fs::rename(&new, path).expect("in its place at once");
    fs::metadata(path).expect("it is there").ino()
}

fn executable_of(reply: &Value) -> u64 {
    fs::metadata(format!("/proc/{}/exe", reply["pid"]))
        .expect("it runs")
        .ino()
}

#[test]
fn a_restart_runs_the_current_executable() {
    let cluster = setup().prepare();
    let (program, link) = (
        cluster.dir.path().join("installed"),
        cluster.dir.path().join("mcomp"),
    );
    install(&program);
    std::os::unix::fs::symlink(&program, &link).expect("a link");
    let mut command = isolated(&link);
    let plain = cluster.command(&["up"]);
    command
        .args(plain.get_args())
        .current_dir(cluster.dir.path());
    let up = Up::run(&cluster, command);
    up.line();
    cluster.ok(&["write", "0", "kept"]);

    let second = install(&program);
    assert_eq!(
        executable_of(&restart(&cluster, "0")),
        second,
        "the file was replaced"
    );
    let other = cluster.dir.path().join("next-version");
    let third = install(&other);
    fs::remove_file(&link).expect("the link");
    let message = rejection(&cluster, 74, "io", "0");
    assert!(
        message.contains("it was not changed") && message.contains(&link.display().to_string()),
        "{message}"
    );
    cluster.ok(&["status"]);
    std::os::unix::fs::symlink(&other, &link).expect("a link");
    assert_eq!(
        executable_of(&restart(&cluster, "0")),
        third,
        "the link was switched"
    );

    // An executable that fails to start. The memory remains for the next one.
    let broken = "#!/bin/sh\nexit 73\n";
    fs::remove_file(&link).expect("the link");
    let script = cluster.dir.path().join("broken");
    fs::write(&script, broken).expect("a script");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).expect("it can be run");
    copy_program(&script, &link);
    let message = rejection(&cluster, 73, "start", "0");
    assert!(
        message.contains("exit code 73") && message.contains("the memory stays"),
        "{message}"
    );
    install(&link);
    assert_eq!(restart(&cluster, "0")["was"], Value::Null);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}

/// Sends lines to the control socket of `up`, and returns the replies.
fn send_lines(cluster: &Cluster, text: &[u8]) -> Vec<String> {
    let name = format!("mcomp.{}.up.{}", cluster.name, geteuid().as_raw());
    let address = SocketAddr::from_abstract_name(name).expect("a name");
    let mut stream = UnixStream::connect_addr(&address).expect("it listens");
    // It may close the connection before it has read everything.
    let _ = stream.write_all(text);
    let _ = stream.shutdown(std::net::Shutdown::Write);
    BufReader::new(stream)
        .lines()
        .map_while(Result::ok)
        .collect()
}

#[test]
fn control_works_while_a_stranger_has_its_name() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    for grip in [Grip::Silent, Grip::Full] {
        let cluster = Setup::new(1, "64KiB").prepare();
        let _held = hold_name(&format!("mcomp.{}.up.0", cluster.name), grip);
        assert!(rejection(&cluster, 69, "unavailable", "0").contains("not running `mcomp up`"));
        let (up, ready) = Up::start(&cluster);
        assert_eq!(restart(&cluster, "0")["was"], pids(&ready, "servers")[0]);
        up.signal(Signal::INT);
        assert_eq!(up.ended().code(), Some(0));
    }
}

#[test]
fn invalid_control_requests_get_an_error() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    let endless = [b"{\"op\":\"restart\",".to_vec(), vec![b' '; 1 << 20]].concat();
    for text in [
        &b"\n"[..],
        b"{}\n",
        b"{\"op\":\"kill\",\"id\":0}\n",
        b"{\"op\":\"stop\",\"id\":0}\n",
        b"\xff\xfe\n",
        b"[1,2]\n",
        &endless,
    ] {
        let replies = send_lines(&cluster, text);
        let shown = String::from_utf8_lossy(&text[..text.len().min(40)]).into_owned();
        assert!(replies.len() <= 1, "{shown}: {replies:?}");
        for reply in replies {
            let reply: Value = serde_json::from_str(&reply).expect("JSON");
            assert_eq!(
                (&reply["outcome"], &reply["exit"]),
                (&json!("fail"), &json!(64)),
                "{shown}: {reply}"
            );
        }
    }
    let replies = send_lines(&cluster, b"nonsense\n{\"op\":\"restart\",\"id\":0}\n");
    let parsed: Vec<Value> = replies
        .iter()
        .map(|reply| serde_json::from_str(reply).expect("JSON"))
        .collect();
    assert_eq!(
        parsed
            .iter()
            .map(|reply| &reply["outcome"])
            .collect::<Vec<_>>(),
        ["fail", "ok"],
        "{replies:?}"
    );
    assert_eq!(serving_pids(&cluster)[1], pids(&ready, "servers")[1]);
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn a_signal_during_restarts_ends_everything() {
    let cluster = setup().prepare();
    for round in 0..5 {
        let (up, _) = Up::start(&cluster);
        let mut restarting = cluster.command(&["up", "--restart", "all", "--restart", "all"]);
        let restarting = restarting
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("mcomp runs");
        if round > 0 {
            wait_until("a restart has begun", || up.log().contains("restarted in"));
        }
        up.signal(Signal::TERM);
        let log = up.log.clone();
        assert_eq!(up.ended().code(), Some(0), "round {round}");
        assert!(
            restarting.wait_with_output().is_ok(),
            "the waiting command ends"
        );
        fs::write(log, "").expect("the log is cleared");
    }
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
}
