//! What remains of programs that die: their locks are released, and their memory stays until
//! `mcomp gc` frees it. A program that was frozen for longer than its session lasts can no longer
//! write under its lock.
//!
//! All of them die in one test, because the servers keep a session of the command line for ten
//! seconds.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use mcomp_client::Outcome;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{allocation_table, json_of, number, rejection};
use crate::commands::shell::Shell;
use crate::harness::{Cluster, MCOMP, Setup, TIMEOUT, freeze, send_signal, wait_until};

/// `mcomp lock NAME` with a script. The constructor waits until the script runs, so the lock is
/// held.
struct Holder(Child);

impl Holder {
    fn start(cluster: &Cluster, name: &str, script: &str) -> Holder {
        let mut command = cluster.command(&["lock", name]);
        command
            .env("MCOMP", MCOMP)
            .env("MCOMP_CONFIG", cluster.config_path());
        command.args(["--", "sh", "-uc", &format!("echo held; {script}")]);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut holder = Holder(command.spawn().expect("mcomp starts"));
        let mut line = String::new();
        BufReader::new(holder.0.stdout.take().expect("piped"))
            .read_line(&mut line)
            .expect("the script runs");
        assert_eq!(line, "held\n");
        holder
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // The script waits for a line; closing its input lets it end.
        drop(self.0.stdin.take());
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn closing_a_session_does_not_wait_for_its_heartbeat() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = cluster.client();
    let (done, ended) = channel();
    // The heartbeat interval of this session is twenty minutes.
    std::thread::spawn(move || {
        for _ in 0..100 {
            let session = client
                .session_with_ttl(Duration::from_secs(3600))
                .expect("a session");
            session.close().expect("it lived");
        }
        done.send(())
    });
    ended
        .recv_timeout(TIMEOUT)
        .expect("a session that is ended ends");
}

/// The client cannot know whether the server died before or after it received the command.
#[test]
fn timed_a_command_to_a_dead_server_has_an_unknown_outcome() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let client = cluster.client();
    let session = client.session().expect("a session");
    cluster.kill_server(0);
    let error = session.free(0, None).expect_err("the server is dead");
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
}

#[test]
fn errors_without_a_majority_name_the_reason() {
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    cluster.run(&["alloc", "100"]);
    cluster.kill_server(1);
    cluster.kill_server(2);
    for (code, line) in [
        (2, &["alloc", "100"][..]),
        (2, &["lock", "x", "--", "true"]),
        (69, &["ls"]),
    ] {
        let output = cluster.exits(code, &[&["--timeout", "1s"], line].concat());
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            message.contains("most servers have to agree"),
            "{line:?}: {message}"
        );
    }
}

fn owner(allocations: &[Value], addr: u64) -> &Value {
    let allocation = allocations
        .iter()
        .find(|allocation| allocation["addr"] == addr);
    &allocation.unwrap_or_else(|| panic!("nothing is allocated at {addr}: {allocations:?}"))["owner"]
}

#[test]
fn dead_programs_leave_memory_but_no_locks() {
    let cluster = Setup::new(3, "64KiB").start_servers();
    let client = cluster.client();
    let report = cluster.dir.path().join("late.txt");
    let mut killed = Holder::start(&cluster, "of-the-killed", "read line");
    let late = r#"read line; "$MCOMP" write 0 late --json > late.json; echo $? > late.txt"#;
    let mut frozen = Holder::start(&cluster, "of-the-frozen", late);
    let mut dead = Shell::start(&cluster);
    let alloc = |shell: &mut Shell, request: Value| number(&shell.ok(request), "addr");
    let orphan = alloc(
        &mut dead,
        json!({"op": "alloc", "size": 5000, "name": "orphan"}),
    );
    let leased = alloc(
        &mut dead,
        json!({"op": "alloc", "size": 100, "lease_ms": 3_600_000}),
    );
    dead.ok(json!({"op": "lock", "name": "of-the-shell"}));
    let mut orderly = Shell::start(&cluster);
    let kept = alloc(&mut orderly, json!({"op": "alloc", "size": 100}));
    orderly.ok(json!({"op": "lock", "name": "of-the-orderly"}));
    orderly.end();

    killed.0.kill().expect("it ran");
    killed.0.wait().expect("it is dead");
    freeze(frozen.0.id());
    drop(dead);
    // Their sessions are still alive, because the servers have not noticed the deaths.
    let holders: Vec<String> = client
        .locks()
        .expect("the locks")
        .into_iter()
        .map(|lock| lock.name)
        .collect();
    assert_eq!(holders, ["of-the-frozen", "of-the-killed", "of-the-shell"]);
    assert_eq!(
        json_of(&cluster, 0, &["gc", "--dry-run"])["allocations"],
        json!([])
    );
    let message = String::from_utf8(cluster.exits(0, &["gc", "--dry-run"]).stderr).expect("text");
    assert!(
        message.starts_with("there are no orphans"),
        "there are others: {message}"
    );
    for name in ["of-the-frozen", "of-the-killed", "of-the-shell"] {
        // Waits until the previous session has expired.
        let mut command = cluster.command(&["lock", name]);
        command
            .env("MCOMP", MCOMP)
            .env("MCOMP_CONFIG", cluster.config_path());
        let output = command
            .args(["--", "sh", "-euc", r#""$MCOMP" write 0 next; exit 3"#])
            .output();
        let output = output.expect("mcomp runs");
        assert_eq!(output.status.code(), Some(3), "{output:?}");
    }

    // The lock command is still frozen. Its script is not, and continues to write under the lost
    // lock.
    frozen
        .0
        .stdin
        .as_mut()
        .expect("piped")
        .write_all(b"go on\n")
        .expect("it listens");
    wait_until("it has tried", || {
        fs::read_to_string(&report).is_ok_and(|report| report.ends_with('\n'))
    });
    assert_eq!(fs::read_to_string(&report).expect("it is there"), "75\n");
    let late: Value = serde_json::from_slice(
        &fs::read(cluster.dir.path().join("late.json")).expect("it is there"),
    )
    .expect("one line of JSON");
    assert_eq!(late["kind"], "fenced", "{late}");
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"next");
    send_signal(frozen.0.id(), Signal::CONT);
    let code = frozen.0.wait().expect("it ends").code();
    assert_eq!(code, Some(75), "its command ended well, and was not alone");

    wait_until("the shell's session has run out", || {
        *owner(&allocation_table(&cluster), orphan) == "orphaned"
    });
    let before = allocation_table(&cluster);
    assert_eq!(
        (owner(&before, leased), owner(&before, kept)),
        (&json!("orphaned"), &Value::Null)
    );
    let left = json_of(&cluster, 0, &["gc", "--dry-run"]);
    assert_eq!(
        left["allocations"].as_array().expect("a list").len(),
        1,
        "{left}"
    );
    assert_eq!(
        left["allocations"][0]["name"], "orphan",
        "what is under a lease ends by itself"
    );
    assert_eq!(allocation_table(&cluster), before, "nothing was freed yet");
    assert_eq!(
        json_of(&cluster, 0, &["gc", "--yes"]),
        json!({"outcome": "ok", "allocations": 1, "bytes": 5000})
    );
    let after = allocation_table(&cluster);
    assert_eq!(
        (after.len(), owner(&after, kept)),
        (2, &Value::Null),
        "{after:?}"
    );
    rejection(&cluster, 1, "not_found", &["stat", "orphan"]);
    cluster.ok(&["free", &kept.to_string()]);
}
