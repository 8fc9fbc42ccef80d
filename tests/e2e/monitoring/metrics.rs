//! Metrics and health checks of real servers, over plain sockets with requests written by hand.

/// Compares docs/reference/metrics.md with the exported metrics.
mod document;

/// Checks metrics, alerts and the board with promtool.
pub(crate) mod promtool;

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use rustix::process::Signal;

use crate::harness::{Cluster, Setup, TIMEOUT, seed, wait_until};

/// A cluster whose processes have an HTTP endpoint.
pub(crate) fn with_http(setup: Setup) -> Cluster {
    let cluster = setup.prepare();
    let files = fs::read_dir(cluster.dir.path())
        .expect("a folder")
        .map(|file| file.expect("a file").path());
    for path in files.filter(|path| path.extension().is_some_and(|extension| extension == "cfg")) {
        let mut text = fs::read_to_string(&path).expect("mcomp.cfg");
        for id in 0..cluster.n {
            let snapshot = format!("snapshot = \"{}\"\n", cluster.snapshot_address(id));
            assert!(text.contains(&snapshot), "{text}");
            let (server, snapshotter) = (http(&cluster, id), snapshot_http(&cluster, id));
            text = text.replace(
                &snapshot,
                &format!("{snapshot}http = \"{server}\"\nsnapshot_http = \"{snapshotter}\"\n"),
            );
        }
        fs::write(path, text).expect("mcomp.cfg is written");
    }
    cluster
}

/// The address of the HTTP endpoint of server `id`.
pub(crate) fn http(cluster: &Cluster, id: u32) -> String {
    let address = cluster.address(id);
    let (ip, _) = address.rsplit_once(':').expect("a port");
    format!("{ip}:{}", 7601 + id)
}

/// The address of the HTTP endpoint of snapshot process `id`.
pub(crate) fn snapshot_http(cluster: &Cluster, id: u32) -> String {
    http(cluster, 100 + id)
}

/// Sends these bytes, and returns the whole response.
fn exchange(address: &str, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(request).expect("it reads");
    let mut reply = String::new();
    stream
        .read_to_string(&mut reply)
        .expect("an answer, and the end");
    reply
}

/// The status line, header and body of a response.
pub(crate) fn request(address: &str, method: &str, path: &str) -> (String, String, String) {
    let reply = exchange(
        address,
        format!("{method} {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes(),
    );
    let (head, body) = reply.split_once("\r\n\r\n").expect("a head");
    let (status, fields) = head.split_once("\r\n").expect("a status line");
    (status.to_owned(), fields.to_owned(), body.to_owned())
}

/// The metrics of a server: the value of each sample, by its name with labels.
pub(crate) fn samples(address: &str) -> BTreeMap<String, f64> {
    let (status, _, body) = request(address, "GET", "/metrics");
    assert_eq!(status, "HTTP/1.1 200 OK");
    let lines = body.lines().filter(|line| !line.starts_with('#'));
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ').expect("a value");
        (name.to_owned(), value.parse().expect("a number"))
    };
    lines.map(sample).collect()
}

#[test]
fn operations_are_counted() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let address = http(&cluster, 0);
    let before = samples(&address);
    assert!(
        before
            .iter()
            .filter(|(name, _)| name.starts_with("mcomp_ops_total"))
            .all(|(_, count)| *count == 0.0)
    );
    cluster.ok(&["write", "0", "hello"]);
    cluster.ok(&["read", "0", "3", "--remote"]);
    cluster.ok(&["add", "8", "1"]);
    cluster.ok(&["snapshot", "create"]);
    // No frame begins with these bytes.
    let rejected = exchange_raw(&cluster.address(0), &[0xff; 64]);
    assert!(!rejected.is_empty(), "the reply names the reason");
    let client = cluster.remote_client();
    client.write_at(100, b"open").expect("it is served");
    let count = |kind: &str| {
        samples(&address)[&format!("mcomp_request_duration_seconds_count{{kind=\"{kind}\"}}")]
    };
    // A client gets its reply before the server records the duration, and ends before the server
    // notices.
    wait_until("the last answer is counted", || {
        count("write") == 2.0 && count("read") == 1.0
    });
    wait_until("the other clients have disconnected", || {
        samples(&address)["mcomp_connections"] == 1.0
    });
    let after = samples(&address);
    let info = format!(
        "mcomp_build_info{{version=\"0.1.0\",cluster=\"{}\",server=\"0\"}}",
        cluster.name
    );
    for (name, value) in [
        (info.as_str(), 1.0),
        ("mcomp_ready", 1.0),
        ("mcomp_leader", 1.0),
        ("mcomp_blocks_short_of_copies", 0.0),
        ("mcomp_memory_reserved_bytes{purpose=\"data\"}", 65536.0),
        ("mcomp_memory_bytes", 65536.0),
        ("mcomp_memory_used_bytes", 4096.0),
        ("mcomp_memory_blocks", 16.0),
        ("mcomp_connections", 1.0),
        ("mcomp_ops_total{kind=\"write\"}", 2.0),
        ("mcomp_ops_total{kind=\"read\"}", 1.0),
        ("mcomp_ops_total{kind=\"atomic\"}", 1.0),
        ("mcomp_data_bytes_total{direction=\"written\"}", 17.0),
        ("mcomp_rejected_total{cause=\"bad_frame\"}", 1.0),
        ("mcomp_rejected_total{cause=\"max_connections\"}", 0.0),
        ("mcomp_snapshots_total{outcome=\"ok\"}", 1.0),
        ("mcomp_snapshots_total{outcome=\"aborted\"}", 0.0),
        ("mcomp_cut_hold_seconds_count", 1.0),
        ("mcomp_request_duration_seconds_count{kind=\"write\"}", 2.0),
        (
            "mcomp_request_duration_seconds_bucket{le=\"+Inf\",kind=\"write\"}",
            2.0,
        ),
        ("mcomp_request_duration_seconds_count{kind=\"read\"}", 1.0),
        ("mcomp_request_duration_seconds_count{kind=\"fill\"}", 0.0),
    ] {
        assert_eq!(after.get(name), Some(&value), "{name}\n{after:#?}");
    }
    assert!(after["mcomp_request_duration_seconds_sum{kind=\"write\"}"] > 0.0);
    assert!(after["mcomp_cut_epoch"] > before["mcomp_cut_epoch"]);
    assert!(
        after["mcomp_start_time_seconds"] > 1.7e9,
        "since 1970, not since the boot"
    );
}

#[test]
fn sessions_allocations_and_locks_are_counted() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.ok(&["alloc", "100"]);
    cluster.ok(&["alloc", "20"]);
    let session = cluster.client().session().expect("a session");
    let _lock = session.lock("door", TIMEOUT).expect("a lock");
    wait_until("all are counted", || {
        let samples = samples(&http(&cluster, 0));
        let names = [
            "sessions",
            "allocations",
            "allocated_bytes",
            "locks",
            "leases",
        ];
        names.map(|name| samples[&format!("mcomp_{name}")]) == [1.0, 2.0, 120.0, 1.0, 0.0]
    });
}

#[test]
fn the_last_snapshot_is_reported_also_after_a_restart() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let address = snapshot_http(&cluster, 0);
    let last = |name: &str| samples(&address)[&format!("mcomp_snapshotter_last_{name}")];
    assert_eq!(last("time_seconds"), 0.0);
    let created =
        mcomp_snapshot::create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
    assert_eq!(last("duration_seconds"), created.took_us as f64 / 1e6);
    let time = last("time_seconds");
    cluster.kill_snapshotter(0);
    cluster.start_snapshotter(0);
    assert!(time > 1.7e9 && (last("time_seconds") - time).abs() < TIMEOUT.as_secs_f64());
    assert_eq!(last("size_bytes"), created.file_bytes as f64);
}

#[test]
fn faults_of_mappings_are_counted() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.ok(&["alloc", "16KiB", "--name", "grid"]);
    let faults = || samples(&http(&cluster, 0))["mcomp_mapping_faults_total"];
    assert_eq!(faults(), 0.0);
    let mapping = cluster.client().map("grid").expect("a mapping");
    mapping.view::<u8>().expect("bytes").set(0, 1);
    wait_until("the fault is counted", || faults() > 0.0);
}

#[test]
fn slow_requests_are_logged() {
    let cluster = Setup::new(1, "64MiB")
        .with("[trace]\nslow_request = \"1ms\"")
        .start_servers();
    cluster.ok(&["fill", "0", "64MiB", "1"]);
    wait_until("the log has the request", || {
        cluster
            .log("server", 0)
            .lines()
            .any(|line| line.contains("slow requests") && line.contains(" fill"))
    });
}

#[test]
fn many_monitors_get_the_changes_of_each_slice() {
    let cluster = Setup::new(2, "64KiB").start_servers();
    let client = cluster.client();
    for _ in 0..5 {
        client.write_at((64 + 36) << 10, b"x").expect("a write");
    }
    let monitor = || {
        for _ in 0..10 {
            assert_eq!(
                client.admin().activity(1, 4).expect("a reply").0.changes,
                [(1, vec![0, 0, 5, 0])].into()
            );
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..16 {
            drop(scope.spawn(monitor));
        }
    });
    let slices = |wanted| {
        client
            .admin()
            .activity(0, wanted)
            .expect("a reply")
            .0
            .changes[&0]
            .len()
    };
    assert_eq!([0, 3, u32::MAX].map(slices), [0, 3, 16]);
}

/// Sends these bytes to a server, and returns the whole reply.
fn exchange_raw(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(bytes).expect("it reads");
    let mut reply = Vec::new();
    let _ = stream.read_to_end(&mut reply);
    reply
}

#[test]
fn paths_and_methods_have_their_status() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    let address = http(&cluster, 0);
    for (method, path, code) in [
        ("GET", "/healthz", "200 OK"),
        ("GET", "/readyz", "200 OK"),
        ("GET", "/readyz?verbose=1", "200 OK"),
        ("GET", "/", "404 Not Found"),
        ("GET", "/metrics/", "404 Not Found"),
        ("GET", "/../metrics", "404 Not Found"),
        ("POST", "/metrics", "405 Method Not Allowed"),
        ("DELETE", "/", "405 Method Not Allowed"),
    ] {
        let (status, head, body) = request(&address, method, path);
        assert_eq!(status, format!("HTTP/1.1 {code}"), "{method} {path}");
        assert!(
            head.contains("connection: close")
                && head.contains(&format!("content-length: {}", body.len())),
            "{head}"
        );
        assert_eq!(
            head.contains("allow: GET, HEAD"),
            code.starts_with("405"),
            "{head}"
        );
        assert!(body.ends_with('\n'), "{body:?}");
        let (status, head, none) = request(&address, "HEAD", path);
        if method == "GET" {
            assert_eq!(
                (status, none.as_str()),
                (format!("HTTP/1.1 {code}"), ""),
                "HEAD {path}"
            );
            assert!(
                head.contains(&format!("content-length: {}", body.len())),
                "{head}"
            );
        }
    }
    for (request, code) in [
        (b"GET /healthz HTTP/1.1\r\n\r\n".to_vec(), "400"),
        (vec![0; 100], "400"),
        (b"MCMP\x01\x03\x00\x00".repeat(9), "400"),
        (
            [b"GET /", &[b'x'; 10_000][..], b" HTTP/1.1\r\n\r\n"].concat(),
            "431",
        ),
        (
            format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(200)).into_bytes(),
            "431",
        ),
        (b"GET /healthz HTTP/1.0\r\n\r\n".to_vec(), "200"),
        // The server ignores the body, and replies.
        (
            [
                &b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 50000\r\n\r\n"[..],
                &[b'y'; 50_000],
            ]
            .concat(),
            "200",
        ),
    ] {
        let reply = exchange(&address, &request);
        assert!(reply.starts_with(&format!("HTTP/1.1 {code} ")), "{reply}");
    }
}

#[test]
fn random_requests_get_an_error_or_a_closed_connection() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    let address = http(&cluster, 0);
    let mut random = fastrand::Rng::with_seed(seed());
    let valid = format!(
        "GET /metrics HTTP/1.1\r\nHost: {address}\r\nAccept: */*\r\nConnection: keep-alive\r\n\r\n"
    );
    for _ in 0..500 {
        let mut bytes = valid.clone().into_bytes();
        for _ in 0..random.usize(1..6) {
            let at = random.usize(..bytes.len());
            match random.u8(..4) {
                0 => bytes[at] = random.u8(..),
                1 => bytes.insert(at, random.u8(..)),
                2 => bytes.truncate(at.max(1)),
                _ => drop(bytes.splice(at..at, valid.bytes())),
            }
        }
        let mut stream = TcpStream::connect(&address).expect("it listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        // The server may reject the request before it has read all of it.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(Shutdown::Write);
        let mut reply = Vec::new();
        let ended = stream.read_to_end(&mut reply);
        assert!(
            !matches!(&ended, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock),
            "no end: {bytes:?}"
        );
        assert!(
            reply.is_empty() || reply.starts_with(b"HTTP/1.1 "),
            "{bytes:?}"
        );
    }
    assert_eq!(request(&address, "GET", "/healthz").0, "HTTP/1.1 200 OK");
    cluster.ok(&["read", "0", "1"]);
}

#[test]
fn silent_monitors_do_not_block_others() {
    let mut cluster =
        with_http(Setup::new(1, "64KiB").with("[limits]\nhandshake_timeout = \"300ms\""));
    cluster.start_server(0);
    let address = http(&cluster, 0);
    let mut silent: Vec<TcpStream> = (0..600)
        .map(|_| TcpStream::connect(&address).expect("it listens"))
        .collect();
    let mut begun = TcpStream::connect(&address).expect("it listens");
    begun
        .write_all(b"GET /metrics HTTP/1.1\r\nHost:")
        .expect("it reads");
    assert_eq!(request(&address, "GET", "/healthz").0, "HTTP/1.1 200 OK");
    for stream in silent.iter_mut().chain([&mut begun]) {
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut none = Vec::new();
        // The connection is closed or reset, without a response.
        let _ = stream.read_to_end(&mut none);
        assert_eq!(none, b"", "a request that never ends has no answer");
    }
}

#[test]
fn the_http_address_survives_restarts() {
    let mut cluster = with_http(Setup::new(2, "64KiB"));
    cluster.start_all_servers();
    let address = http(&cluster, 1);
    let first = samples(&address)["mcomp_incarnation"];
    cluster.restart_server(1);
    let second = samples(&address)["mcomp_incarnation"];
    assert!(second > first, "another process replies now");
    cluster.kill_server(1);
    cluster.start_server(1);
    assert!(samples(&address)["mcomp_incarnation"] > second);
    // A silent monitor does not delay the end of the server, and the address is free afterwards.
    let silent = TcpStream::connect(&address).expect("it listens");
    cluster.stop_server(1);
    drop(TcpListener::bind(&address).expect("the address is free"));
    drop(silent);
    assert_eq!(
        request(&http(&cluster, 0), "GET", "/healthz").0,
        "HTTP/1.1 200 OK",
        "others go on"
    );
}

#[test]
fn a_frozen_server_is_not_healthy() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    let address = http(&cluster, 0);
    cluster.freeze_server(0);
    // The kernel accepts the connection, but the server does not reply.
    let mut stream = TcpStream::connect(&address).expect("the kernel listens");
    stream
        .write_all(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n")
        .expect("the kernel takes it");
    stream.set_nonblocking(true).expect("an option");
    assert_eq!(
        stream.read(&mut [0]).expect_err("no answer").kind(),
        std::io::ErrorKind::WouldBlock
    );
    stream.set_nonblocking(false).expect("an option");
    cluster.signal_server(0, Signal::CONT);
    let mut reply = String::new();
    stream.read_to_string(&mut reply).expect("a reply");
    assert!(reply.starts_with("HTTP/1.1 200 OK"), "{reply}");
    let _ = stream.shutdown(Shutdown::Both);
}

#[test]
fn the_http_endpoint_is_off_by_default_and_needs_a_secret() {
    let cluster = Setup::new(1, "64KiB")
        .with("http = \"192.0.2.1:9400\"")
        .prepare();
    let output = cluster.exits(78, &["server", "--id", "0"]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        message.contains("192.0.2.1:9400") && message.contains("not a loopback address"),
        "{message}"
    );
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    let _stranger = TcpListener::bind(http(&cluster, 0)).expect("the test's own address is free");
    let output = cluster.exits(75, &["server", "--id", "0"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(&http(&cluster, 0)),
        "{output:?}"
    );
    let found = String::from_utf8(cluster.exits(1, &["doctor", "--quiet"]).stdout).expect("text");
    assert!(
        found
            .lines()
            .any(|line| line.contains("fail") && line.contains(&http(&cluster, 0))),
        "{found}"
    );
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    let plain: String = text
        .lines()
        .filter(|line| !line.starts_with("http"))
        .map(|line| format!("{line}\n"))
        .collect();
    fs::write(cluster.config_path(), plain).expect("mcomp.cfg is written");
    cluster.start_server(0);
    let tasks = || {
        fs::read_dir(format!("/proc/{}/task", cluster.server_pid(0)))
            .expect("it lives")
            .flatten()
    };
    let name =
        |task: fs::DirEntry| fs::read_to_string(task.path().join("comm")).unwrap_or_default();
    wait_until("its threads have names", || {
        tasks().map(name).any(|name| name.starts_with("accept-tcp"))
    });
    assert!(
        !tasks().map(name).any(|name| name.starts_with("http")),
        "there is no thread for HTTP"
    );
}
