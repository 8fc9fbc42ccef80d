//! Servers that are killed, restored or frozen, or that reply with errors. The shell reports the
//! outcome of each request, or that it is unknown, and continues.

use mcomp_test_support::fake::{Act, FakeServer, Handshake};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{K, Shell, setup};
use crate::commands::contract::servers::STATUSES;
use crate::harness::{Cluster, Setup, wait_until};

/// One request of every kind that uses the memory of server 1.
fn of_server_1() -> [Value; 8] {
    [
        json!({"op": "read", "addr": K, "len": 8}),
        json!({"op": "write", "addr": K, "text": "x"}),
        json!({"op": "fill", "addr": K, "len": 1, "byte": 1}),
        json!({"op": "copy", "from": K, "to": K + 64, "len": 1}),
        json!({"op": "checksum", "addr": K, "len": 8}),
        json!({"op": "cas", "addr": K, "old": 0, "new": 0}),
        json!({"op": "add", "addr": K, "delta": 0}),
        json!({"op": "swap", "addr": K, "new": 0}),
    ]
}

fn snapshot(cluster: &Cluster) -> String {
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    path.trim_end().to_owned()
}

#[test]
fn a_restore_is_reported_once() {
    let cluster = setup().start();
    let mut shell = Shell::start(&cluster);
    shell.ok(json!({"op": "write", "addr": K, "text": "restored"}));
    let path = snapshot(&cluster);
    for request in of_server_1() {
        shell.ok(json!({"op": "write", "addr": K, "text": "later on"}));
        cluster.ok(&["restore", &path]);
        let message = shell.rejection("stale_epoch", request.clone());
        assert!(message.contains("was restored or lost since"), "{message}");
        let read = shell.ok(json!({"op": "read", "addr": K, "len": 8}));
        assert_eq!(
            read["data"], "cmVzdG9yZWQ=",
            "{request} has changed the restored memory"
        );
        shell.ok(request);
    }
    // Only requests that use the memory get the error.
    cluster.ok(&["restore", &path]);
    shell.ok(json!({"op": "status"}));
    shell.ok(json!({"op": "snapshot"}));
    shell.rejection(
        "stale_epoch",
        json!({"op": "add", "addr": K + 8, "delta": 1}),
    );
    assert_eq!(
        shell.ok(json!({"op": "add", "addr": K + 8, "delta": 1}))["value"],
        0
    );
    shell.end();
}

#[test]
fn a_shell_works_when_its_servers_start_later() {
    let mut cluster = setup().prepare();
    let mut shell = Shell::start(&cluster);
    for request in of_server_1() {
        let message = shell.rejection("unavailable", request);
        assert!(message.contains(&cluster.address(1)), "{message}");
    }
    let message = shell.rejection("unavailable", json!({"op": "snapshot"}));
    assert!(message.contains(&cluster.snapshot_address(0)), "{message}");
    let states = shell.ok(json!({"op": "status"}))["servers"]
        .as_array()
        .expect("servers")
        .clone();
    assert!(
        states.iter().all(|server| server["state"] == "unreachable"),
        "{states:?}"
    );
    cluster.start_all_servers();
    for request in of_server_1() {
        drop(shell.ok(request));
    }
    for id in 0..2 {
        cluster.start_snapshotter(id);
    }
    shell.ok(json!({"op": "snapshot"}));
    shell.end();
}

#[test]
fn timed_a_killed_server_is_named_and_used_after_its_restart() {
    let mut cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    shell.ok(json!({"op": "write", "addr": K - 2, "text": "kept"}));
    cluster.kill_server(1);
    // The shell can read the segment for a moment longer.
    let read = json!({"op": "read", "addr": K, "len": 1});
    wait_until("the shell notices the death", || {
        shell.call(read.clone())["outcome"] != "ok"
    });
    for request in of_server_1() {
        let reply = shell.call(request.clone());
        let kind = reply["kind"].as_str().expect("a rejection").to_owned();
        // A request that changes memory may have reached the server before it died.
        let expected = if kind == "unknown" { "unknown" } else { "fail" };
        assert_eq!(reply["outcome"], expected, "{request} got {reply}");
        assert!(
            ["unavailable", "unknown"].contains(&kind.as_str()),
            "{request} got {reply}"
        );
        assert!(
            reply["error"]
                .as_str()
                .expect("checked")
                .contains(&cluster.address(1)),
            "{request} got {reply}"
        );
    }
    assert_eq!(
        shell.ok(json!({"op": "read", "addr": K - 2, "len": 2}))["data"],
        "a2U=",
        "server 0 serves on"
    );
    cluster.start_server(1);
    assert_eq!(
        shell.ok(json!({"op": "read", "addr": K - 2, "len": 4}))["data"],
        "a2VwdA=="
    );
    for request in of_server_1() {
        drop(shell.ok(request));
    }
    shell.end();
}

/// Number of replies with each outcome.
#[derive(Debug, Default)]
struct Tally {
    ok: u64,
    fail: u64,
    unknown: u64,
}

impl Tally {
    fn count(&mut self, reply: &Value) {
        match reply["outcome"].as_str().expect("checked") {
            "ok" => self.ok += 1,
            "fail" => self.fail += 1,
            _ => self.unknown += 1,
        }
    }
}

#[test]
fn acknowledged_requests_survive_killed_servers() {
    const ADDS: u64 = 2_000;
    let mut cluster = setup().start_servers();
    let mut tally = Tally::default();
    for round in 0..3 {
        let mut shell = Shell::start(&cluster);
        let mut stdin = shell.stdin.take().expect("piped");
        let line = format!("{{\"op\":\"add\",\"addr\":{K},\"delta\":1}}\n");
        // This thread fills the pipe and blocks, so that there are always requests in progress.
        // It is not scoped, because after a panic only the end of the shell unblocks it.
        let writer = std::thread::spawn(move || {
            for _ in 0..ADDS {
                std::io::Write::write_all(&mut stdin, line.as_bytes()).expect("it reads on")
            }
        });
        for reply in 0..ADDS {
            tally.count(&shell.reply());
            if reply == 300 {
                cluster.kill_server(1);
                cluster.start_server(1);
            }
        }
        writer.join().expect("the writer");
        shell.end();
        let found = cluster.client().fetch_add(K, 0).expect("a read");
        assert!(
            (tally.ok..=tally.ok + tally.unknown).contains(&found),
            "round {round}: {found} of {tally:?}"
        );
    }
    assert!(tally.ok > 2 * 300, "{tally:?}");
    eprintln!("{tally:?}");
}

#[test]
fn requests_to_a_frozen_server_time_out_or_are_unknown() {
    let cluster = setup().start_servers();
    let mut shell = Shell::start_with(&cluster, &["--timeout", "1s"]);
    shell.ok(json!({"op": "add", "addr": K, "delta": 1}));
    cluster.freeze_server(1);
    let reply = shell.call(json!({"op": "add", "addr": K, "delta": 1}));
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("unknown"), &json!("unknown")),
        "{reply}"
    );
    assert!(
        reply["error"]
            .as_str()
            .expect("checked")
            .contains(&cluster.address(1)),
        "{reply}"
    );
    // A read would succeed without the server, because the shell can read its segment.
    for request in [
        json!({"op": "checksum", "addr": K, "len": 1}),
        json!({"op": "write", "addr": K + 64, "text": "x"}),
    ] {
        let message = shell.rejection("timeout", request);
        assert!(
            message.contains(&cluster.address(1)) && message.contains("1s"),
            "{message}"
        );
    }
    shell.ok(json!({"op": "write", "addr": 0, "text": "server 0 serves on"}));
    let status = shell.ok(json!({"op": "status"}));
    assert_eq!(status["servers"][1]["kind"], "timeout", "{status}");
    cluster.signal_server(1, Signal::CONT);
    let mut value = json!(null);
    // The server needs some time to wake up, and the add of unknown outcome is in its socket.
    wait_until("the server is used again", || {
        let reply = shell.call(json!({"op": "add", "addr": K, "delta": 0}));
        value = reply["value"].clone();
        reply["outcome"] == "ok"
    });
    assert!(
        [json!(1), json!(2)].contains(&value),
        "{value} from two adds"
    );
    shell.end();
}

#[test]
fn every_status_has_the_same_kind_as_in_commands() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let replies = |handshake: Handshake, act: Act| {
        let fake = FakeServer::start_at(&cluster.address(0), 1, handshake);
        fake.script(move |_| act);
        let mut shell = Shell::start_with(&cluster, &["--timeout", "1s"]);
        let reply = shell.call(json!({"op": "write", "addr": 0, "text": "x"}));
        shell.end();
        (reply["outcome"].clone(), reply["kind"].clone())
    };
    for (status, code, kind) in STATUSES {
        let outcome = if code == 2 { "unknown" } else { "fail" };
        assert_eq!(
            replies(Handshake::Accept, Act::Reject(status)),
            (json!(outcome), json!(kind)),
            "{status}"
        );
    }
    assert_eq!(
        replies(Handshake::Send(vec![b'x'; 4096]), Act::Serve),
        (json!("fail"), json!("protocol"))
    );
}

#[test]
fn a_closed_pipe_ends_the_shell_without_an_error() {
    let cluster = setup().start_servers();
    let mut command = cluster.command(&["shell"]);
    command
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped());
    let mut child = command
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("mcomp starts");
    drop(child.stdout.take());
    let mut stdin = child.stdin.take().expect("piped");
    // The shell may end before it has read all lines.
    let _ = std::io::Write::write_all(&mut stdin, &b"{\"op\":\"status\"}\n".repeat(10));
    drop(stdin);
    let output = child.wait_with_output().expect("mcomp ends");
    assert_eq!(
        (output.status.code(), output.stderr.len()),
        (Some(0), 0),
        "{output:?}"
    );
}
