//! Exit codes for errors that servers report, and for servers that do not reply: unknown outcome
//! (2), unavailable (69), try again (75), wrong server (76), timeout (124), and each status of the
//! protocol.

use std::fs;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use mcomp_test_support::fake::{Act, FakeServer, Handshake};
use mcomp_wire::{HEADER_LEN, Role, Status};
use rustix::net::{AddressFamily, SocketType, bind, listen, socket};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::{failure, failure_to_start, parsed, piped, setup};
use crate::harness::{Setup, mcomp, wait_until};
use crate::raw::{Peer, hello, tcp};

/// Each error status of a server, with its exit code and its kind in JSON.
pub(crate) const STATUSES: [(Status, i32, &str); 20] = [
    (Status::Malformed, 76, "protocol"),
    (Status::UnknownKind, 76, "protocol"),
    (Status::Version, 76, "protocol"),
    (Status::WrongCluster, 76, "wrong_cluster"),
    (Status::Busy, 75, "busy"),
    (Status::StaleEpoch, 75, "stale_epoch"),
    (Status::Restoring, 75, "restoring"),
    (Status::MemoryLost, 69, "memory_lost"),
    (Status::CutAborted, 75, "cut_aborted"),
    (Status::Torn, 65, "torn"),
    (Status::Checksum, 65, "checksum"),
    (Status::BadData, 65, "bad_data"),
    (Status::Denied, 77, "denied"),
    (Status::Full, 73, "full"),
    (Status::Unavailable, 69, "unavailable"),
    (Status::Stopping, 69, "unavailable"),
    (Status::NewMemory, 69, "unavailable"),
    (Status::LocalIo, 74, "local_io"),
    (Status::ResultLost, 2, "unknown"),
    (Status::Internal, 70, "internal"),
];

#[test]
fn code_69_names_the_process_that_does_not_reply() {
    let mut cluster = setup().start_servers();
    let (down, master) = (cluster.address(1), cluster.snapshot_address(0));
    let message = failure(&cluster, 69, "unavailable", &["snapshot", "create"]);
    assert!(message.contains(&master), "{message}");
    cluster.kill_server(1);
    for args in [
        &["read", "65536", "1"][..],
        &["write", "65535", "ab"],
        &["fill", "0", "128KiB", "0"],
    ] {
        let output = cluster.run(args);
        // The other server may have executed its part, which makes the outcome unknown.
        assert!(
            matches!(output.status.code(), Some(69 | 2)),
            "mcomp {args:?}: {output:?}"
        );
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(&down),
            "mcomp {args:?}: {output:?}"
        );
    }
    for args in [
        &["read", "65536", "1"][..],
        &["write", "65536", "x"],
        &["cas", "65536", "0", "1"],
    ] {
        let message = failure(&cluster, 69, "unavailable", args);
        assert!(message.contains(&down), "{message}");
    }
    let output = cluster.exits(69, &["read", "65536", "1"]);
    let solution = "it is not running: start it with `mcomp server --id 1 --config /";
    assert!(
        String::from_utf8_lossy(&output.stderr)
            .lines()
            .nth(1)
            .is_some_and(|line| line.contains(solution)),
        "{output:?}"
    );
    let status = cluster.exits(69, &["status"]);
    let table = String::from_utf8(status.stdout).expect("a table");
    assert!(
        table.contains("serving") && table.contains("unreachable"),
        "{table}"
    );
    let status = parsed(&cluster.exits(69, &["status", "--json"]).stdout);
    assert_eq!(status["servers"][0]["state"], "serving", "{status}");
    assert_eq!(status["servers"][1]["kind"], "unavailable", "{status}");
}

/// A command that reached no server was certainly not executed. A query without a majority is
/// unavailable, not timed out, because the remaining server replied that it cannot know.
#[test]
fn code_69_is_for_metadata_without_a_majority() {
    let unavailable = setup().prepare();
    for args in [
        &["alloc", "10"][..],
        &["lease", "10", "5s"],
        &["free", "0"],
        &["lock", "one", "--", "true"],
    ] {
        failure(
            &unavailable,
            69,
            "unavailable",
            &[&["--timeout", "1s"], args].concat(),
        );
    }
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    cluster.ok(&["alloc", "10"]);
    cluster.kill_server(1);
    cluster.kill_server(2);
    for args in [&["ls"][..], &["stat"], &["stat", "0"]] {
        failure(
            &cluster,
            69,
            "unavailable",
            &[&["--timeout", "1s"], args].concat(),
        );
    }
    failure(&cluster, 2, "unknown", &["alloc", "10", "--timeout", "1s"]);
}

#[test]
fn code_75_is_for_errors_that_may_pass() {
    let mut cluster = setup().with("[limits]\nmax_connections = 1").start();
    for (args, kind) in [
        (&["server", "--id", "0"], "busy"),
        (&["snapshotter", "--id", "0"], "listen"),
    ] {
        failure_to_start(&cluster, 75, kind, args);
    }
    let message = cluster.exits(75, &["purge", "--json"]);
    let reply = parsed(&message.stdout);
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("fail"), &json!("busy")),
        "{reply}"
    );
    assert_eq!(
        (
            reply["removed"].as_array(),
            reply["refused"][1]["id"].as_u64()
        ),
        (Some(&vec![]), Some(1))
    );
    assert!(
        reply["error"]
            .as_str()
            .expect("a message")
            .contains(&cluster.server_pid(0).to_string()),
        "{reply}"
    );

    // The only connection that the limit allows is this client's.
    let client = cluster.client();
    client.write_at(0, b"mine").expect("a write");
    let held = Peer::open(&tcp(&cluster, 1), &hello(&cluster, 1, Role::Client));
    let message = failure(
        &cluster,
        75,
        "busy",
        &["read", "65536", "1", "--timeout", "500ms"],
    );
    assert!(message.contains(&cluster.address(1)), "{message}");
    drop((held, client));
    wait_until("the connection is free again", || {
        cluster.run(&["read", "65536", "1"]).status.success()
    });
    cluster.stop_server(0);
    cluster.stop_server(1);
    let purged = parsed(&cluster.ok(&["purge", "--json"]));
    assert_eq!(
        purged["removed"].as_array().map(Vec::len),
        Some(2),
        "{purged}"
    );
}

#[test]
fn code_76_is_for_other_clusters_and_protocols() {
    let cluster = setup().start_servers();
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let other = cluster.dir.path().join("other.cfg");
    for (from, to) in [
        (cluster.name.as_str(), "another"),
        ("k = \"64KiB\"", "k = \"128KiB\""),
    ] {
        fs::write(&other, text.replace(from, to)).expect("another mcomp.cfg");
        let config = other.to_str().expect("a plain path");
        let output = mcomp(&["read", "0", "1", "--json", "--config", config])
            .output()
            .expect("mcomp runs");
        let reply = parsed(&output.stdout);
        assert_eq!(
            (output.status.code(), &reply["kind"]),
            (Some(76), &json!("wrong_cluster")),
            "{reply}"
        );
    }
    let http = b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n".repeat(4);
    for reply in [
        Handshake::Send(http),
        Handshake::Send(other_version()),
        Handshake::Reject(Status::Version),
    ] {
        let cluster = Setup::new(1, "64KiB").prepare();
        let _fake = FakeServer::start_at(&cluster.address(0), 1, reply.clone());
        for args in [
            &["read", "0", "1"][..],
            &["write", "0", "x"],
            &["cas", "0", "0", "1"],
        ] {
            let message = failure(&cluster, 76, "protocol", args);
            assert!(
                message.contains(&cluster.address(0)),
                "{reply:?}: {message}"
            );
        }
        let status = parsed(&cluster.exits(69, &["status", "--json"]).stdout);
        assert_eq!(
            status["servers"][0]["kind"], "protocol",
            "{reply:?}: {status}"
        );
    }
}

/// The header of a reply, as a later version of the protocol may have it.
fn other_version() -> Vec<u8> {
    let mut bytes = mcomp_wire::Header {
        kind: 1,
        flags: 1,
        request_id: 1,
        ..Default::default()
    }
    .emit();
    bytes[4] = mcomp_wire::VERSION + 1;
    let crc = crc32fast::hash(&bytes[..HEADER_LEN - 4]);
    bytes[HEADER_LEN - 4..].copy_from_slice(&crc.to_le_bytes());
    bytes.to_vec()
}

#[test]
fn code_124_is_for_servers_that_do_not_reply() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    cluster.freeze_server(0);
    for args in [
        &["read", "0", "1"][..],
        &["write", "0", "x"],
        &["cas", "0", "0", "1"],
    ] {
        let args = [&["--timeout", "300ms"], args].concat();
        let message = failure(&cluster, 124, "timeout", &args);
        assert!(
            message.contains(&cluster.address(0)) && message.contains("300ms"),
            "{message}"
        );
    }
    let status = parsed(
        &cluster
            .exits(69, &["status", "--json", "--timeout", "300ms"])
            .stdout,
    );
    assert_eq!(status["servers"][0]["kind"], "timeout", "{status}");
    cluster.signal_server(0, Signal::CONT);
    assert_eq!(
        cluster.ok(&["read", "0", "1"]),
        [0],
        "what timed out before it was sent had no effect"
    );
    assert_eq!(cluster.ok(&["read", "0", "8"]), [0; 8]);
}

#[test]
fn a_full_backlog_times_out_too() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let address: SocketAddr = cluster.address(0).parse().expect("an address");
    let listener = socket(AddressFamily::INET, SocketType::STREAM, None).expect("a socket");
    bind(&listener, &address).expect("the test's own address is free");
    listen(&listener, 0).expect("it listens");
    let mut waiting = Vec::new();
    // The kernel drops the first connection that finds the backlog full, because nothing accepts
    // connections.
    while let Ok(stream) = TcpStream::connect_timeout(&address, Duration::from_millis(200)) {
        waiting.push(stream);
    }
    let message = failure(
        &cluster,
        124,
        "timeout",
        &["read", "0", "1", "--timeout", "300ms"],
    );
    assert!(message.contains(&cluster.address(0)), "{message}");
}

/// The request was sent and may have been executed. A script must not mistake this code for a
/// failure.
#[test]
fn code_2_is_for_a_request_without_a_reply() {
    const PART: usize = 4 << 20;
    let cluster = Setup::new(1, "8MiB").start_servers();
    let client = cluster.client();
    for json in [false, true] {
        let mut args = vec!["write", "0", "-", "--timeout", "1s"];
        args.extend(json.then_some("--json"));
        let mut child = piped(cluster.command(&args));
        let mut stdin = child.stdin.take().expect("piped");
        let byte = 1 + u8::from(json);
        stdin.write_all(&vec![byte; PART]).expect("the first part");
        let last_byte = || client.read_vec(PART as u64 - 1, 1).expect("a read");
        wait_until("the first part is in memory", || last_byte() == [byte]);
        cluster.freeze_server(0);
        stdin.write_all(&[9; 100]).expect("the second part");
        drop(stdin);
        let output = child.wait_with_output().expect("mcomp ends");
        cluster.signal_server(0, Signal::CONT);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            message.starts_with("mcomp: ") && message.contains("unknown"),
            "{message}"
        );
        if json {
            let reply = parsed(&output.stdout);
            assert_eq!(
                (&reply["outcome"], &reply["kind"]),
                (&json!("unknown"), &json!("unknown")),
                "{reply}"
            );
        }
    }
}

/// The error names how much was written before Ctrl-C.
#[test]
fn an_interrupted_write_has_an_unknown_outcome() {
    const PART: usize = 4 << 20;
    let cluster = Setup::new(1, "8MiB").start_servers();
    let client = cluster.client();
    let mut child = piped(cluster.command(&["write", "0", "-", "--json"]));
    let mut stdin = child.stdin.take().expect("piped");
    stdin.write_all(&vec![7; PART]).expect("the first part");
    wait_until("the first part is in memory", || {
        client.read_vec(PART as u64 - 1, 1).expect("a read") == [7]
    });
    kill_process(Pid::from_child(&child), Signal::INT).expect("it waits for more");
    let output = child.wait_with_output().expect("mcomp ends");
    let signal = output.status.signal();
    assert_eq!(signal, Some(Signal::INT.as_raw()), "{output:?}");
    let reply = parsed(&output.stdout);
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("unknown"), &json!("interrupted")),
        "{reply}"
    );
    let message = reply["error"].as_str().expect("a message");
    assert!(
        message.starts_with("the write was interrupted: "),
        "{message}"
    );
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(message),
        "{output:?}"
    );
}

#[test]
fn every_status_has_its_exit_code_and_kind() {
    let cluster = Setup::new(1, "64KiB").prepare();
    for (status, code, kind) in STATUSES {
        let fake = FakeServer::start_at(&cluster.address(0), 1, Handshake::Accept);
        fake.script(move |_| Act::Reject(status));
        let message = failure(
            &cluster,
            code,
            kind,
            &["write", "0", "x", "--timeout", "1s"],
        );
        assert!(message.contains(&cluster.address(0)), "{status}: {message}");
    }
    for (status, code, kind) in [
        (Status::Denied, 77, "denied"),
        (Status::WrongCluster, 76, "wrong_cluster"),
    ] {
        let _fake = FakeServer::start_at(&cluster.address(0), 1, Handshake::Reject(status));
        failure(
            &cluster,
            code,
            kind,
            &["write", "0", "x", "--timeout", "1s"],
        );
    }
}
