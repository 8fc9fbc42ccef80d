//! The commands `kill`, `freeze`, `thaw` and `start`: their effect on processes and clients. No
//! memory is lost.

use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{NO_PROCESSES, Up, pids, processes, setup};
use crate::harness::{Cluster, Setup, freeze, with_prefix};

/// Runs one of the four commands with `--json`, which must exit with this code.
fn json_of(cluster: &Cluster, code: i32, line: &str) -> Value {
    let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_slice(&cluster.exits(code, &words).stdout).expect("one line of JSON")
}

/// Runs a command that must succeed. Returns the process id, and whether the command changed
/// anything.
fn change(cluster: &Cluster, line: &str, state: &str) -> (u32, bool) {
    let reply = json_of(cluster, 0, line);
    let keys = ["changed", "id", "outcome", "pid", "role", "state"];
    assert_eq!(
        reply
            .as_object()
            .expect("an object")
            .keys()
            .collect::<Vec<_>>(),
        keys,
        "{line}"
    );
    assert_eq!(
        (&reply["outcome"], &reply["state"]),
        (&json!("ok"), &json!(state)),
        "{line}: {reply}"
    );
    let pid = reply["pid"]
        .as_u64()
        .and_then(|pid| u32::try_from(pid).ok())
        .expect("a pid");
    (pid, reply["changed"].as_bool().expect("yes or no"))
}

/// Runs a command that must fail, and returns the error message.
fn rejection(cluster: &Cluster, code: i32, kind: &str, line: &str) -> String {
    let reply = json_of(cluster, code, line);
    assert_eq!(reply["kind"], json!(kind), "{line}: {reply}");
    reply["error"].as_str().expect("a message").to_owned()
}

/// The states of all threads of a process, from /proc.
fn thread_states(pid: u32) -> Vec<char> {
    let thread_states = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let stat = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("stat")).ok();
    thread_states
        .filter_map(stat)
        .filter_map(|stat| stat.rsplit(')').next()?.trim().chars().next())
        .collect()
}

fn error_kind_in_status(cluster: &Cluster, server: usize) -> Value {
    let status: Value = serde_json::from_slice(
        &cluster
            .exits(69, &["status", "--json", "--timeout", "300ms"])
            .stdout,
    )
    .expect("JSON");
    assert_eq!(
        status["servers"][server]["state"], "unreachable",
        "{status}"
    );
    status["servers"][server]["kind"].clone()
}

#[test]
fn a_killed_server_stays_dead_until_it_is_started() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let pid = pids(&ready, "servers")[1];
    assert_eq!(change(&cluster, "kill 1", "dead"), (pid, true));
    assert_eq!(thread_states(pid), [], "it is reaped when the answer comes");
    assert_eq!(change(&cluster, "kill 1", "dead"), (pid, false));
    cluster.ok(&["write", "0", "alive"]);
    cluster.exits(69, &["read", "65536", "1"]);
    assert_eq!(error_kind_in_status(&cluster, 1), "unavailable");
    for line in ["freeze 1", "thaw 1"] {
        let message = rejection(&cluster, 69, "unavailable", line);
        assert!(
            message.contains("server 1 is dead: `mcomp start 1 --config /"),
            "{message}"
        );
    }
    assert_eq!(
        processes(cluster.dir.path()).len(),
        4,
        "it was not restarted"
    );
    let log = up.log();
    assert!(
        log.contains(&format!("server 1 (pid {pid}) was killed on request")),
        "{log}"
    );
    assert!(
        !log.contains("SIGKILL"),
        "a requested kill is not reported as a crash: {log}"
    );

    let (new, changed) = change(&cluster, "start 1", "running");
    assert!(changed && new != pid);
    assert_eq!(change(&cluster, "start 1", "running"), (new, false));
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    cluster.ok(&["snapshot", "create"]);
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
}

#[test]
fn a_frozen_server_does_not_reply_until_it_is_thawed() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let pid = pids(&ready, "servers")[1];
    assert_eq!(change(&cluster, "thaw 1", "running"), (pid, false));
    assert_eq!(change(&cluster, "freeze 1", "frozen"), (pid, true));
    assert!(
        thread_states(pid).iter().all(|state| *state == 'T'),
        "every thread stands still: {:?}",
        thread_states(pid)
    );
    assert_eq!(change(&cluster, "freeze 1", "frozen"), (pid, false));
    let read = ["read", "65536", "2", "--timeout", "1s"];
    cluster.exits(124, &read);
    assert_eq!(error_kind_in_status(&cluster, 1), "timeout");
    let message = rejection(&cluster, 75, "busy", "start 1");
    assert!(
        message.contains("is frozen") && message.contains("`mcomp thaw 1 --config /"),
        "{message}"
    );
    assert_eq!(change(&cluster, "thaw 1", "running"), (pid, true));
    assert_eq!(cluster.ok(&read), b"pt");

    // `up` asks the kernel for the state, so it does not matter which program has frozen the
    // process.
    freeze(pid);
    assert_eq!(change(&cluster, "freeze 1", "frozen"), (pid, false));
    assert_eq!(
        change(&cluster, "kill 1", "dead"),
        (pid, true),
        "a frozen one can be killed"
    );
    change(&cluster, "start 1", "running");
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn a_flag_selects_snapshot_processes() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    let pid = pids(&ready, "snapshotters")[1];
    assert_eq!(
        change(&cluster, "kill 1 --snapshotter", "dead"),
        (pid, true)
    );
    cluster.exits(69, &["snapshot", "create"]);
    cluster.ok(&["read", "65536", "1"]);
    let (pid, _) = change(&cluster, "start 1 --snapshotter", "running");
    cluster.ok(&["snapshot", "create"]);
    assert_eq!(
        change(&cluster, "freeze 1 --snapshotter", "frozen"),
        (pid, true)
    );
    cluster.ok(&["write", "65536", "writers do not wait for it"]);
    assert_eq!(
        change(&cluster, "thaw 1 --snapshotter", "running"),
        (pid, true)
    );
    cluster.ok(&["snapshot", "create"]);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn the_last_server_can_be_killed_and_started() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["write", "0", "kept"]);
    change(&cluster, "kill 0", "dead");
    cluster.exits(69, &["read", "0", "4"]);
    let message = String::from_utf8(cluster.ok(&["start", "0"])).expect("text");
    assert!(
        message.starts_with("server 0 (pid ") && message.ends_with(") is running again\n"),
        "{message}"
    );
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    change(&cluster, "kill 0", "dead");
    up.signal(Signal::INT);
    assert_eq!(
        up.ended().code(),
        Some(0),
        "a death on request is no failure"
    );
}

#[test]
fn errors_name_unknown_processes() {
    let cluster = setup().prepare();
    for line in ["kill 0", "freeze 0", "thaw 0 --snapshotter", "start 0"] {
        let message = rejection(&cluster, 69, "unavailable", line);
        assert!(
            message.contains("not running `mcomp up`") && message.contains("`mcomp up --config /"),
            "{line}: {message}"
        );
    }
    let (_up, ready) = Up::start(&cluster);
    for verb in ["kill", "freeze", "thaw", "start"] {
        let message = rejection(&cluster, 64, "usage", &format!("{verb} 2"));
        assert!(
            message.contains("server 2") && message.contains("servers 0, 1"),
            "{message}"
        );
        let message = rejection(&cluster, 64, "usage", &format!("{verb} 7 --snapshotter"));
        assert!(
            message.contains("snapshotter 7") && message.contains("snapshot processes 0, 1"),
            "{message}"
        );
        for wrong in [
            &[verb][..],
            &[verb, "-1"],
            &[verb, "all"],
            &[verb, "0", "1"],
        ] {
            cluster.exits(64, wrong);
        }
    }
    let status: Value = serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    assert_eq!(
        pids(&status, "servers"),
        pids(&ready, "servers"),
        "no process has changed"
    );
}

#[test]
fn up_thaws_frozen_processes_to_stop_them() {
    let cluster = setup().prepare();
    for signal in [Signal::INT, Signal::TERM] {
        let (up, _) = Up::start(&cluster);
        for line in ["freeze 0", "freeze 1", "freeze 1 --snapshotter"] {
            change(&cluster, line, "frozen");
        }
        up.signal(signal);
        let log = up.log.clone();
        assert_eq!(up.ended().code(), Some(0));
        let message = fs::read_to_string(&log).expect("a log");
        assert!(
            !message.contains("was killed"),
            "a frozen process was killed: {message}"
        );
        assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
        fs::write(log, "").expect("the log is cleared");
    }
}

/// The signal of a closed terminal stops the processes, unless `nohup` has asked to ignore it.
#[test]
fn the_end_of_the_terminal_stops_all_processes() {
    let cluster = setup().prepare();
    for (disposition, is_ignored) in [
        ("--default-signal=HUP", false),
        ("--ignore-signal=HUP", true),
    ] {
        let up = Up::run(
            &cluster,
            with_prefix(&["env", disposition], cluster.command(&["up"])),
        );
        assert!(up.line().contains("ready"));
        up.signal(Signal::HUP);
        if is_ignored {
            cluster.ok(&["status"]);
            up.signal(Signal::TERM);
        }
        assert_eq!(up.ended().code(), Some(0));
        assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
    }
}
