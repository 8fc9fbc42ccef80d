//! `mcomp up`, `mcomp demo` and `mcomp purge`: processes start together and end together. The
//! memory remains after `up`, and nothing remains after a demo or a purge.
//!
//! The tests find the processes in /proc by the name of the scratch folder in their command lines.
//! Leaves out the memory of killed servers, which `crash` tests.

/// Children that die, and children that fail to start.
mod deaths;

/// The demo: alone, twice at the same time, and interrupted.
mod demo;

/// Processes that commands kill, freeze, thaw and start.
mod faults;

/// The operation log, with one line for each request.
mod oplog;

/// Servers that a running `up` restarts, and those that it cannot restart.
mod restart;

/// The signals with which systemd ends a login session.
mod shutdown;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::Receiver;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{Cluster, Setup, TIMEOUT, await_exit, lines_of, wait_until};

/// An empty list of processes.
const NO_PROCESSES: [u32; 0] = [];

fn setup() -> Setup {
    Setup::new(2, "64KiB")
}

/// A running `mcomp up`. Dropping it kills the process and its children.
#[derive(Debug)]
pub(crate) struct Up {
    child: Child,
    lines: Receiver<String>,
    log: PathBuf,
}

impl Up {
    /// Starts it without waiting.
    fn spawn(cluster: &Cluster, flags: &[&str]) -> Up {
        Up::run(cluster, cluster.command(&[&["up"], flags].concat()))
    }

    fn run(cluster: &Cluster, mut command: Command) -> Up {
        let log = cluster.dir.path().join("up.log");
        let stderr = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .expect("a log");
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .expect("up starts");
        let lines = lines_of(child.stdout.take().expect("piped"));
        Up { child, lines, log }
    }

    /// Starts it, and waits for the JSON that it prints when all processes are ready.
    pub(crate) fn start(cluster: &Cluster) -> (Up, Value) {
        let up = Up::spawn(cluster, &["--json"]);
        let ready = serde_json::from_str(&up.line()).expect("JSON");
        (up, ready)
    }

    /// The next line of stdout.
    fn line(&self) -> String {
        self.lines
            .recv_timeout(TIMEOUT)
            .unwrap_or_else(|_| panic!("no line\n{}", self.log()))
    }

    /// The messages on stderr so far.
    fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("a log")
    }

    pub(crate) fn signal(&self, signal: Signal) {
        signal_pid(self.child.id(), signal);
    }

    /// Kills it, and waits until its children have died too and released their addresses and
    /// segments. `folder` is the cluster's scratch folder.
    fn kill(&self, folder: &Path) {
        let running = processes(folder);
        self.signal(Signal::KILL);
        for pid in running {
            await_exit(pid);
        }
        wait_for_no_process(folder);
    }

    /// Waits until it has ended. It must not have printed another line.
    pub(crate) fn ended(mut self) -> ExitStatus {
        let mut status = None;
        wait_until("up ends", || {
            status = self.child.try_wait().expect("a child can be waited for");
            status.is_some()
        });
        let left: Vec<String> = self.lines.iter().collect();
        assert!(left.is_empty(), "more than a ready line: {left:?}");
        status.expect("that was waited for")
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a signal to a running process.
fn signal_pid(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a pid"), signal).expect("it runs");
}

/// All processes whose command line contains the path of this folder. Zombies have no command line.
fn processes(folder: &Path) -> Vec<u32> {
    let folder = folder.to_str().expect("a plain path");
    let entries = fs::read_dir("/proc").expect("every Linux has it").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(folder)
    })
    .collect()
}

fn wait_for_no_process(folder: &Path) {
    wait_until("no process is left", || processes(folder).is_empty());
}

/// Files in /dev/shm whose name starts with `prefix`.
fn segments(prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir("/dev/shm")
        .expect("every Linux has it")
        .flatten();
    let ours = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    ours.map(|entry| entry.path()).collect()
}

fn segments_of(cluster: &Cluster) -> usize {
    segments(&format!("mcomp.{}.", cluster.name)).len()
}

/// The process ids in a ready line.
fn pids(ready: &Value, role: &str) -> Vec<u32> {
    let processes = ready[role].as_array().expect("a list").iter();
    processes
        .map(|process| {
            process["pid"]
                .as_u64()
                .and_then(|pid| u32::try_from(pid).ok())
                .expect("a pid")
        })
        .collect()
}

#[test]
fn only_a_new_cluster_gets_its_missing_secret() {
    let cluster = Setup::new(1, "64KiB")
        .with("[security]\nsecret_file = 'mcomp.secret'")
        .prepare();
    cluster.ok(&["config", "check"]);
    assert!(!cluster.secret_path().exists(), "a check changes nothing");
    let up = Up::spawn(&cluster, &[]);
    wait_until("a client with the new secret is served", || {
        cluster.run(&["write", "0", "x"]).status.success()
    });
    up.kill(cluster.dir.path());
    fs::remove_file(cluster.secret_path()).expect("a secret");
    for command in [&["up"][..], &["server", "--id", "0"], &["config", "check"]] {
        cluster.exits(74, command);
    }
    assert!(!cluster.secret_path().exists());
}

#[test]
fn processes_that_start_together_create_one_secret() {
    let cluster = setup()
        .with("[security]\nsecret_file = 'mcomp.secret'")
        .prepare();
    let parent = std::process::id().to_string();
    let start = |role, id| {
        Up::run(
            &cluster,
            cluster.command(&[role, "--id", id, "--die-with", &parent]),
        )
    };
    let processes = ["0", "1"].map(|id| [start("server", id), start("snapshotter", id)]);
    for process in processes.as_flattened() {
        process.line();
    }
    wait_until("all processes accept each other", || {
        cluster.run(&["snapshot", "create"]).status.success()
    });
}

#[test]
fn the_ready_line_is_printed_when_all_processes_serve() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65533", "hello"]);
    assert_eq!(cluster.ok(&["read", "65533", "5"]), b"hello");
    cluster.ok(&["snapshot", "create"]);
    let expected: Vec<&str> = "cluster k n outcome servers snapshotters"
        .split(' ')
        .collect();
    assert_eq!(
        ready
            .as_object()
            .expect("an object")
            .keys()
            .collect::<Vec<_>>(),
        expected
    );
    assert_eq!(
        (&ready["outcome"], &ready["cluster"]),
        (&json!("ok"), &json!(cluster.name)),
        "{ready}"
    );
    assert_eq!(
        (&ready["n"], &ready["k"]),
        (&json!(2), &json!(65_536)),
        "{ready}"
    );
    for id in 0..2 {
        let (server, snapshotter) = (
            &ready["servers"][id as usize],
            &ready["snapshotters"][id as usize],
        );
        assert_eq!(
            (&server["id"], &server["address"]),
            (&json!(id), &json!(cluster.address(id))),
            "{ready}"
        );
        assert_eq!(
            snapshotter["address"],
            json!(cluster.snapshot_address(id)),
            "{ready}"
        );
    }
    let status: Value = serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    for role in ["servers", "snapshotters"] {
        assert_eq!(
            pids(&status, role),
            pids(&ready, role),
            "the pids are those that serve"
        );
    }
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));

    let up = Up::spawn(&cluster, &["--quiet"]);
    let line = format!(
        "mcomp up: ready: 2 servers (128 KiB) and 2 snapshot processes of cluster {}\n",
        cluster.name
    );
    assert_eq!(up.line(), line);
    fs::write(&up.log, "").expect("the log is cleared");
    up.signal(Signal::INT);
    let log = up.log.clone();
    assert_eq!(up.ended().code(), Some(0));
    assert_eq!(
        fs::read_to_string(log).expect("a log"),
        "",
        "--quiet says errors only"
    );
}

#[test]
fn the_ready_line_waits_for_a_leader() {
    for setup in [setup(), Setup::new(3, "64KiB").replicated(3)] {
        let cluster = setup.prepare();
        for _ in 0..2 {
            let (up, _) = Up::start(&cluster);
            // Electing a leader takes more than a second.
            for args in [
                &["read", "0", "8"][..],
                &["read", "131000", "8"],
                &["alloc", "64"],
                &["write", "8", "x"],
            ] {
                cluster.ok(&[args, &["--timeout", "1s"]].concat());
            }
            assert_eq!(up.log(), "");
            up.signal(Signal::TERM);
            let log = up.log.clone();
            assert_eq!(up.ended().code(), Some(0));
            fs::write(log, "").expect("the log is cleared");
        }
    }
}

#[test]
fn up_names_servers_that_must_still_be_added() {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["write", "0", "kept"]);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));

    cluster.add_server_to_config(Setup::new(1, "64KiB"));
    let up = Up::spawn(&cluster, &[]);
    let line = format!(
        "mcomp up: ready: 1 server (64 KiB) and 2 snapshot processes of cluster {}\n",
        cluster.name
    );
    assert_eq!(up.line(), line);
    let add = format!("`mcomp member add {} --config ", cluster.address(1));
    let message = up.log();
    assert!(
        message.contains("lists 2 servers, but the cluster has only the first 1")
            && message.contains(&add),
        "{message}"
    );
    cluster.ok(&["member", "add", &cluster.address(1)]);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    cluster.ok(&["write", "65534", "more"]);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn up_does_not_advise_to_undo_a_removal() {
    let cluster = Setup::new(2, "64KiB").prepare();
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["member", "remove", "1"]);
    wait_until("the snapshot process follows its server", || {
        up.log().contains("has exited along with its server")
    });
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));

    let up = Up::spawn(&cluster, &[]);
    assert!(up.line().contains("ready: 1 server"));
    assert!(
        up.log().contains("server 1 was removed, so delete"),
        "{}",
        up.log()
    );
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn up_reports_memory_without_metadata() {
    let cluster = setup().prepare();
    let stop = |up: Up| {
        up.signal(Signal::TERM);
        assert_eq!(up.ended().code(), Some(0));
    };
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["write", "0", "kept"]);
    stop(up);
    fs::remove_dir_all(cluster.metadata_dir()).expect("it is there");
    let up = Up::spawn(&cluster, &[]);
    let line = up.line();
    assert!(
        line.contains("not ready yet")
            && line.contains("member recover")
            && !line.contains("purge"),
        "{line}"
    );
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
    stop(up);
    cluster.ok(&["purge"]);
    let up = Up::spawn(&cluster, &[]);
    let line = up.line();
    assert!(
        line.starts_with("mcomp up: ready: "),
        "the cluster is new again: {line}"
    );
    stop(up);
}

#[test]
fn smoke_memory_survives_ctrl_c_and_sigterm_until_a_purge() {
    let cluster = setup().prepare();
    let folder = cluster.dir.path();
    for (round, signal) in [Signal::INT, Signal::TERM, Signal::INT]
        .into_iter()
        .enumerate()
    {
        let (up, ready) = Up::start(&cluster);
        assert_eq!(
            processes(folder).len(),
            5,
            "two servers, two snapshot processes, and their parent"
        );
        if round > 0 {
            assert_eq!(
                cluster.ok(&["read", "65534", "4"]),
                b"kept",
                "after {round} rounds"
            );
        }
        cluster.ok(&["write", "65534", "kept"]);
        up.signal(signal);
        let log = up.log.clone();
        assert_eq!(up.ended().code(), Some(0), "{signal:?}");
        assert_eq!(processes(folder), NO_PROCESSES, "{signal:?}: {ready}");
        assert_eq!(segments_of(&cluster), 2, "the memory stays");
        // The path is quoted if $TMPDIR has special characters.
        let log = fs::read_to_string(log).expect("a log").replace('\'', "");
        let name = if signal == Signal::INT {
            "SIGINT (2)"
        } else {
            "SIGTERM (15)"
        };
        assert!(
            log.contains(&format!("stopped by {name}")) && log.contains("`mcomp purge --config /"),
            "{log}"
        );
    }
    let purged: Value = serde_json::from_slice(&cluster.ok(&["purge", "--json"])).expect("JSON");
    let removed = purged["removed"].as_array().expect("a list");
    for (id, segment) in (0..).zip(removed) {
        let path = format!("/dev/shm/mcomp.{}.{id}", cluster.name);
        assert_eq!(
            (&segment["id"], &segment["path"]),
            (&json!(id), &json!(path)),
            "{purged}"
        );
        assert!(segment["bytes"].as_u64().expect("a size") > 0, "{purged}");
    }
    assert_eq!((removed.len(), segments_of(&cluster)), (2, 0), "{purged}");
    let metadata: Vec<_> = purged["metadata"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|log| &log["path"])
        .collect();
    let config = cluster.config();
    assert_eq!(
        metadata,
        [0, 1]
            .map(|id| json!(config.metadata_file(id)))
            .iter()
            .collect::<Vec<_>>(),
        "{purged}"
    );
    assert!((0..2).all(|id| !config.metadata_file(id).exists()));
    let again = cluster.exits(0, &["purge"]);
    let message = String::from_utf8_lossy(&again.stderr);
    assert!(
        again.stdout.is_empty() && message.contains("no segment"),
        "{again:?}"
    );
    let (up, _) = Up::start(&cluster);
    assert_eq!(
        cluster.ok(&["read", "65534", "4"]),
        [0; 4],
        "a purge is the end of the memory"
    );
    drop(up);
    wait_for_no_process(folder);
}

#[test]
fn up_waits_for_the_final_snapshot_even_of_a_server_that_it_froze() {
    let settings = "[snapshot]\nrestore_on_loss = true\nhold_max = '5s'";
    let cluster = Setup::new(1, "64KiB").with(settings).prepare();
    let (up, _) = Up::start(&cluster);
    cluster.ok(&["freeze", "0"]);
    up.signal(Signal::INT);
    wait_until("up says what it waits for", || {
        up.log()
            .contains("final snapshot: waiting until it stalls for 10min")
    });
    assert!(up.ended().success());
    let listed = cluster.ok(&["snapshot", "ls"]);
    assert!(String::from_utf8_lossy(&listed).contains(".mcs"));
}

#[test]
fn children_die_when_up_is_killed() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "65534", "kept"]);
    assert_eq!(processes(cluster.dir.path()).len(), 5, "{ready}");
    up.kill(cluster.dir.path());
    assert_eq!(up.ended().code(), None);
    // Addresses and segments are free, so the next `up` finds all data.
    let (up, _) = Up::start(&cluster);
    assert_eq!(cluster.ok(&["read", "65534", "4"]), b"kept");
    up.signal(Signal::INT);
    assert_eq!(up.ended().code(), Some(0));
    assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
}

#[test]
fn a_second_up_fails_and_the_first_continues() {
    let cluster = setup().prepare();
    let (up, ready) = Up::start(&cluster);
    cluster.ok(&["write", "0", "mine"]);
    for _ in 0..2 {
        let second = cluster.exits(75, &["up", "--json"]);
        let reply: Value = serde_json::from_slice(&second.stdout).expect("JSON");
        assert_eq!(
            (&reply["outcome"], &reply["kind"]),
            (&json!("fail"), &json!("start")),
            "{reply}"
        );
        let message = String::from_utf8_lossy(&second.stderr);
        let holder = pids(&ready, "servers")
            .into_iter()
            .any(|pid| message.contains(&pid.to_string()));
        assert!(
            holder,
            "the process with the memory is not named: {message}"
        );
        assert!(
            cluster.exits(75, &["up"]).stdout.is_empty(),
            "it was never ready"
        );
    }
    assert_eq!(
        processes(cluster.dir.path()).len(),
        5,
        "the second one has left a process"
    );
    let status: Value = serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    assert_eq!(pids(&status, "servers"), pids(&ready, "servers"));
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"mine");
    cluster.ok(&["snapshot", "create"]);
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}

#[test]
fn the_base_folder_is_created() {
    let cluster = setup().prepare();
    let folder = cluster.dir.path().join("new/data");
    let up = Up::spawn(
        &cluster,
        &["--base-dir", folder.to_str().expect("a plain path")],
    );
    up.line();
    cluster.ok(&[
        "--base-dir",
        folder.to_str().expect("a plain path"),
        "snapshot",
        "create",
    ]);
    assert_eq!(
        fs::read_dir(folder.join("snapshots"))
            .expect("snapshots")
            .count(),
        1
    );
    up.signal(Signal::TERM);
    assert_eq!(up.ended().code(), Some(0));
}
