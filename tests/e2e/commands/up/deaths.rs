//! Children of `mcomp up` that die, and children that fail to start.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    NO_PROCESSES, Up, pids, processes, segments_of, setup, signal_pid, wait_for_no_process,
};
use crate::harness::{Cluster, MCOMP, Setup, TIMEOUT, freeze, lines_of, mcomp, wait_until};

/// A process that was started by a shell. It dies with this test at the latest.
pub(super) struct ManualProcess(Child);

impl ManualProcess {
    /// Runs a command in a shell, and returns the process with its ready line.
    pub(super) fn start(command: &str) -> (ManualProcess, String) {
        let folder = Path::new(MCOMP)
            .parent()
            .expect("a folder")
            .display()
            .to_string();
        let path = format!("{folder}:{}", std::env::var("PATH").unwrap_or_default());
        let line = format!("exec {command} --die-with {}", std::process::id());
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &line])
            .env("PATH", path)
            .current_dir("/")
            .stdin(Stdio::null());
        let mut child = shell
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("sh runs");
        let lines = lines_of(child.stdout.take().expect("piped"));
        let child = ManualProcess(child);
        let ready = lines
            .recv_timeout(TIMEOUT)
            .unwrap_or_else(|_| panic!("{line} is not ready"));
        (child, ready)
    }
}

impl ManualProcess {
    /// The process id.
    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ManualProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until `up` reports the death of a child, and returns the command that restarts it.
pub(super) fn death_report(up: &Up, process: &str) -> String {
    let report = || {
        up.log()
            .lines()
            .find(|line| line.contains(process) && line.contains("mcomp up: "))
            .map(str::to_owned)
    };
    wait_until("the death is reported", || {
        report().is_some_and(|line| line.ends_with('`'))
    });
    let line = report().expect("that was waited for");
    let (_, command) = line
        .trim_end_matches('`')
        .rsplit_once('`')
        .expect("a command");
    command.to_owned()
}

#[test]
fn a_killed_server_is_reported_and_can_be_restarted() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    let pid = pids(&ready, "servers")[1];
    signal_pid(pid, Signal::KILL);
    let command = death_report(
        &up,
        &format!("server 1 (pid {pid}) was killed by SIGKILL (9); its memory stays"),
    );
    assert_eq!(
        command,
        format!(
            "mcomp up --restart 1 --config {}",
            cluster.config_path().display()
        )
    );
    // The other processes continue, and `up` has not restarted the server.
    cluster.ok(&["write", "0", "alive"]);
    cluster.exits(69, &["read", "65536", "1"]);
    cluster.exits(69, &["status"]);
    assert_eq!(processes(cluster.dir.path()).len(), 4);
    let (manual, line) = ManualProcess::start(&format!(
        "mcomp server --id 1 --config {}",
        cluster.config_path().display()
    ));
    assert!(
        line.contains("mcomp server 1 ready") && line.contains("taken over"),
        "{line}"
    );
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    cluster.ok(&["status"]);
    cluster.ok(&["snapshot", "create"]);
    up.signal(Signal::INT);
    assert_eq!(
        up.ended().code(),
        Some(0),
        "a death that was reported is no failure"
    );
    assert_eq!(
        processes(cluster.dir.path()),
        [manual.pid()],
        "it stops its own children only"
    );
    assert_eq!(cluster.ok(&["read", "65536", "2"]), b"pt");
}

#[test]
fn a_killed_snapshot_process_is_reported_and_restartable() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    let pid = pids(&ready, "snapshotters")[0];
    signal_pid(pid, Signal::KILL);
    let command = death_report(
        &up,
        &format!(
            "snapshotter 0 (pid {pid}) was killed by SIGKILL (9); snapshots fail until it runs \
             again"
        ),
    );
    cluster.ok(&["write", "0", "alive"]);
    cluster.ok(&["status"]);
    cluster.exits(69, &["snapshot", "create"]);
    assert_eq!(
        command,
        format!(
            "mcomp start 0 --snapshotter --config {}",
            cluster.config_path().display()
        )
    );
    let words: Vec<&str> = command.split(' ').skip(1).collect();
    let message =
        String::from_utf8(mcomp(&words).output().expect("mcomp runs").stdout).expect("text");
    assert!(
        message.starts_with("snapshotter 0 (pid ") && message.ends_with(") is running again\n"),
        "{message}"
    );
    cluster.ok(&["snapshot", "create"]);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn up_ends_when_all_servers_are_dead() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    for pid in pids(&ready, "servers") {
        signal_pid(pid, Signal::KILL);
    }
    let log = up.log.clone();
    // The second line of stdout is the JSON of its error.
    let reply: Value = serde_json::from_str(&up.line()).expect("JSON");
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("fail"), &json!("unavailable")),
        "{reply}"
    );
    assert_eq!(up.ended().code(), Some(69));
    let log = fs::read_to_string(log).expect("a log");
    assert!(
        log.contains("no server is running") && log.contains("`mcomp up --config /"),
        "{log}"
    );
    assert_eq!(
        (processes(cluster.dir.path()).len(), segments_of(&cluster)),
        (0, 2)
    );
    let (_up, _) = Up::start(&cluster);
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
}

/// Runs `up`, which must fail with this exit code and message, and leave no process.
fn check_failed_start(cluster: &Cluster, code: i32, named: &str) {
    let output = cluster.exits(code, &["up"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.stdout.is_empty() && message.contains(named),
        "{named:?} is not in {message}"
    );
    assert!(message.contains("this start was abandoned"), "{message}");
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES, "{message}");
}

#[test]
fn up_starts_all_processes_or_none() {
    let mut cluster = setup().prepare();
    for address in [cluster.address(1), cluster.snapshot_address(1)] {
        let _stranger = TcpListener::bind(&address).expect("the test's own address is free");
        check_failed_start(&cluster, 75, &address);
        assert_eq!(
            segments_of(&cluster),
            0,
            "what the failed start had made is left"
        );
    }
    cluster.reset(Setup::new(2, "65536GiB"));
    check_failed_start(&cluster, 73, "bytes are needed");
    assert_eq!(segments_of(&cluster), 0);
    cluster.reset(setup());
    let (up, _) = Up::start(&cluster);
    drop(up);
    wait_for_no_process(cluster.dir.path());
}

/// A failed start must not prevent the next one, and neither may touch existing memory.
#[test]
fn a_failed_start_loses_no_memory() {
    let mut cluster = setup().prepare();
    cluster.start_server(0);
    cluster.ok(&["write", "0", "kept"]);
    cluster.stop_server(0);
    let other_program =
        TcpListener::bind(cluster.snapshot_address(1)).expect("the test's own address is free");
    cluster.exits(75, &["up"]);
    drop(other_program);
    let (up, _) = Up::start(&cluster);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    assert_eq!(
        cluster.ok(&["read", "65536", "1"]),
        [0],
        "server 1 has nothing to lose"
    );
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn a_child_that_does_not_stop_is_killed_and_named() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    let pid = pids(&ready, "servers")[1];
    freeze(pid);
    up.signal(Signal::INT);
    wait_until("the others have ended", || {
        processes(cluster.dir.path()).len() == 2
    });
    // A second signal means that the user does not want to wait.
    up.signal(Signal::TERM);
    let log = up.log.clone();
    assert_eq!(up.ended().code(), Some(0));
    let message = fs::read_to_string(log).expect("a log");
    let killed = format!("mcomp up: server 1 (pid {pid}) did not stop in time and was killed");
    assert!(message.contains(&killed), "{message}");
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
}

#[test]
fn a_signal_while_it_starts_leaves_no_process() {
    let cluster = Setup::new(8, "64KiB").prepare();
    for (children, signal) in [
        (1, Signal::INT),
        (3, Signal::TERM),
        (6, Signal::INT),
        (10, Signal::INT),
    ] {
        let up = Up::spawn(&cluster, &[]);
        // The parent counts too.
        wait_until("some children are there", || {
            processes(cluster.dir.path()).len() > children
        });
        up.signal(signal);
        // The ready line may have been printed before the signal.
        let _ = up.lines.recv_timeout(TIMEOUT);
        assert_eq!(up.ended().code(), Some(0), "after {children} children");
        assert_eq!(
            processes(cluster.dir.path()),
            NO_PROCESSES,
            "after {children} children"
        );
    }
}
