//! The HTTP gateway: real gateway processes and servers, and requests written by hand to plain
//! sockets.

/// Invalid, slow and oversized requests, and connection limits.
mod http;

/// Bytes of the memory, with ranges and conditions.
mod memory;

/// Registers, also with many writers of one.
mod registers;

use std::fs::Permissions;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};

use mcomp_net::auth::Keyring;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Cluster, Setup, TIMEOUT, send_signal, wait_until};

/// A running gateway, which is killed when dropped.
pub(crate) struct Gateway {
    child: Child,
    pub(crate) address: String,
    /// Address of the page, as the gateway has printed it.
    pub(crate) url: String,
}

impl Gateway {
    /// Starts a gateway on a free port. Must run on the thread of the test, because a child dies
    /// with the thread that started it.
    pub(crate) fn start(cluster: &Cluster, flags: &[&str]) -> Gateway {
        Gateway::start_with_log(cluster, flags, Stdio::inherit())
    }

    pub(crate) fn start_with_log(cluster: &Cluster, flags: &[&str], log: Stdio) -> Gateway {
        let (ip, parent) = (ip(cluster), std::process::id().to_string());
        let listen = format!("{ip}:0");
        let args = [
            &[
                "gateway",
                "--json",
                "--listen",
                &listen,
                "--die-with",
                &parent,
            ],
            flags,
        ]
        .concat();
        let mut child = cluster
            .command(&args)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("mcomp starts");
        let mut ready = String::new();
        let read = BufReader::new(child.stdout.take().expect("piped")).read_line(&mut ready);
        let response: Option<Value> = read.ok().and_then(|_| serde_json::from_str(&ready).ok());
        let Some(address) = response
            .as_ref()
            .and_then(|response| response["address"].as_str())
        else {
            let _ = child.kill();
            panic!("the gateway did not start: {:?} {ready:?}", child.wait());
        };
        let url = response
            .as_ref()
            .and_then(|response| response["url"].as_str())
            .expect("a URL")
            .to_owned();
        Gateway {
            address: address.to_owned(),
            url,
            child,
        }
    }

    pub(crate) fn reload(&self) {
        send_signal(self.child.id(), Signal::HUP);
    }

    pub(crate) fn connection(&self) -> HttpConnection {
        HttpConnection::to(&self.address)
    }

    /// Sends a request on a new connection.
    pub(crate) fn call(&self, method: &str, path: &str, fields: &str, body: &[u8]) -> HttpResponse {
        self.connection().call(method, path, fields, body)
    }

    pub(crate) fn get(&self, path: &str) -> HttpResponse {
        self.call("GET", path, "", b"")
    }

    /// Writes a register, and returns its tag.
    fn write(&self, number: u64, value: &str) -> u64 {
        self.connection().write(number, value)
    }

    /// Sends these bytes, and returns everything that arrives until the connection ends.
    fn exchange(&self, bytes: &[u8]) -> String {
        let mut stream = connect(&self.address);
        // The gateway may reject the request before it has read all of it.
        let _ = stream.write_all(bytes);
        let mut reply = Vec::new();
        let _ = stream.read_to_end(&mut reply);
        String::from_utf8_lossy(&reply).into_owned()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.child.id(), signal);
    }

    /// Sends SIGTERM, and returns the exit code.
    fn end(&mut self) -> Option<i32> {
        send_signal(self.child.id(), Signal::TERM);
        let mut code = None;
        wait_until("the gateway ends", || {
            code = self.child.try_wait().expect("a child can be waited for");
            code.is_some()
        });
        code.and_then(|status| status.code())
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    head: String,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    /// Checks that the response is a problem document (RFC 9457) with this status and kind.
    pub(crate) fn assert_problem(&self, status: u16, kind: &str) {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(
            self.field("content-type"),
            Some("application/problem+json"),
            "{self:?}"
        );
        let problem = self.json();
        let expected = (
            status.into(),
            kind.into(),
            format!("urn:mcomp:problem:{kind}").into(),
        );
        assert_eq!(
            (&problem["status"], &problem["kind"], &problem["type"]),
            (&expected.0, &expected.1, &expected.2)
        );
        assert!(
            problem["detail"]
                .as_str()
                .is_some_and(|detail| detail.len() > 10),
            "{problem}"
        );
        assert_eq!(problem["outcome"], "fail", "{problem}");
    }
}

/// A persistent connection.
pub(crate) struct HttpConnection {
    stream: BufReader<TcpStream>,
    address: String,
}

impl HttpConnection {
    fn to(address: &str) -> HttpConnection {
        HttpConnection {
            stream: BufReader::new(connect(address)),
            address: address.to_owned(),
        }
    }

    fn call(&mut self, method: &str, path: &str, fields: &str, body: &[u8]) -> HttpResponse {
        let (address, len) = (&self.address, body.len());
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len}\r\n{fields}\r\n"
        );
        self.send(&[head.as_bytes(), body].concat());
        self.read_response(method == "HEAD")
    }

    fn write(&mut self, number: u64, value: &str) -> u64 {
        let body = serde_json::json!({"addr": number, "value": value}).to_string();
        let response = self.call(
            "POST",
            "/write",
            "Content-Type: application/json\r\n",
            body.as_bytes(),
        );
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["tag"].as_u64().expect("a tag")
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.stream.get_mut().write_all(bytes).expect("it reads");
    }

    /// The next response.
    pub(crate) fn read_response(&mut self, head_only: bool) -> HttpResponse {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(
                self.stream.read_line(&mut head).expect("a reply"),
                0,
                "it ends after {head:?}"
            );
        }
        let status = head
            .strip_prefix("HTTP/1.1 ")
            .and_then(|rest| rest[..3].parse().ok())
            .expect("a status");
        let mut response = HttpResponse {
            status,
            head,
            body: Vec::new(),
        };
        let len = response
            .field("content-length")
            .map_or(0, |len| len.parse().expect("a length"));
        if !head_only {
            response.body.resize(len, 0);
            self.stream
                .read_exact(&mut response.body)
                .expect("the body");
        }
        response
    }

    /// Checks that the gateway has closed the connection without another response.
    fn assert_ended(mut self) {
        let mut rest = Vec::new();
        let ended = self.stream.read_to_end(&mut rest);
        let is_late =
            matches!(&ended, Err(error) if error.kind() == std::io::ErrorKind::WouldBlock);
        assert!(!is_late && rest.is_empty(), "{ended:?} {rest:?}");
    }
}

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream
}

fn ip(cluster: &Cluster) -> String {
    cluster
        .address(0)
        .split(':')
        .next()
        .expect("an address")
        .to_owned()
}

#[test]
fn a_gateway_survives_the_restart_of_a_server() {
    let mut cluster = Setup::new(2, "64KiB").start_servers();
    // A read from the segment notices the death of a server a little later; see ARCHITECTURE.md.
    let gateway = Gateway::start(&cluster, &["--remote", "--timeout", "2s"]);
    let mut connection = gateway.connection();
    assert_eq!(connection.write(0, "kept"), 1);
    cluster.wait_until_serving();
    cluster.kill_server(0);
    let response = connection.call("GET", "/read/0", "", b"");
    response.assert_problem(503, "unavailable");
    assert_eq!(response.field("retry-after"), Some("1"));
    let response = connection.call("GET", "/read/16", "", b"");
    assert_eq!(
        response.status,
        200,
        "the other server is there: {}",
        String::from_utf8_lossy(&response.body)
    );
    let status = connection.call("GET", "/status", "", b"").json();
    assert_eq!(
        (&status["outcome"], &status["cluster"]),
        (&"ok".into(), &cluster.name.as_str().into())
    );
    assert_eq!(status["servers"][0]["state"], "unreachable");
    assert_eq!(status["servers"][1]["state"], "serving");
    cluster.start_server(0);
    wait_until("the server is found again", || {
        connection.call("GET", "/read/0", "", b"").status == 200
    });
    assert_eq!(
        connection.call("GET", "/read/0", "", b"").json(),
        serde_json::json!({"tag": 1, "value": "kept"})
    );
}

/// With replicas, registers and conditions use compare-and-swap on replicated blocks, and no single
/// server is needed.
#[test]
fn timed_a_gateway_works_with_two_of_three_replicas() {
    let mut cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let mut connection = gateway.connection();
    let read = |connection: &mut HttpConnection| connection.call("GET", "/read/0", "", b"").json();
    // Two servers accept requests before the third has joined. Without it, they are no majority
    // after one dies.
    cluster.wait_until_serving();
    assert_eq!(connection.write(0, "of three"), 1);
    cluster.kill_server(0);
    assert_eq!(
        read(&mut connection),
        serde_json::json!({"tag": 1, "value": "of three"})
    );
    assert_eq!(connection.write(0, "of two"), 2);
    assert_eq!(
        read(&mut connection),
        serde_json::json!({"tag": 2, "value": "of two"})
    );
    cluster.kill_server(1);
    assert_ne!(
        connection.call("GET", "/read/0", "", b"").status,
        200,
        "one is no majority"
    );
}

#[test]
fn an_unknown_outcome_is_reported_as_unknown() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &["--remote", "--timeout", "1s"]);
    let mut connection = gateway.connection();
    assert_eq!(
        connection.call("PUT", "/v1/memory/0", "", b"before").status,
        204
    );
    cluster.freeze_server(0);
    let response = connection.call("PUT", "/v1/memory/0", "", b"after ");
    let problem = response.json();
    assert_eq!(
        (response.status, &problem["kind"], &problem["outcome"]),
        (504, &"unknown".into(), &"unknown".into())
    );
    connection
        .call("GET", "/v1/memory/0", "Range: bytes=0-5\r\n", b"")
        .assert_problem(504, "timeout");
    cluster.signal_server(0, Signal::CONT);
    wait_until("the server is found again", || {
        connection.call("GET", "/read/1", "", b"").status == 200
    });
    // The request was sent, so it has been executed by now, or never will be.
    let bytes = connection
        .call("GET", "/v1/memory/0", "Range: bytes=0-5\r\n", b"")
        .body;
    assert!(bytes == b"before" || bytes == b"after ", "{bytes:?}");
}

#[test]
fn a_restore_is_reported_once() {
    let cluster = Setup::new(1, "64KiB").start();
    let gateway = Gateway::start(&cluster, &[]);
    let mut connection = gateway.connection();
    connection.write(0, "before");
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    connection.write(0, "after");
    cluster.ok(&["restore", path.trim()]);
    connection
        .call("GET", "/read/0", "", b"")
        .assert_problem(409, "stale_epoch");
    assert_eq!(
        connection.call("GET", "/read/0", "", b"").json(),
        serde_json::json!({"tag": 1, "value": "before"})
    );
}

#[test]
fn a_signal_ends_the_gateway_with_code_0() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let mut gateway = Gateway::start(&cluster, &[]);
    let (mut idle, mut silent) = (gateway.connection(), gateway.connection());
    assert_eq!(idle.call("GET", "/read/0", "", b"").status, 200);
    silent.send(b"GET /read/0 HTTP/1.1\r\nHost:");
    assert_eq!(gateway.end(), Some(0));
    idle.assert_ended();
    silent.assert_ended();
    drop(std::net::TcpListener::bind(&gateway.address).expect("the address is free"));
}

#[test]
fn public_addresses_need_a_secret_and_a_token() {
    let rejection = |cluster: &Cluster, args: &[&str]| {
        let output = cluster.exits(78, &[&["gateway"], args].concat());
        String::from_utf8(output.stderr).expect("text")
    };
    let cluster = Setup::new(1, "64KiB").prepare();
    let response = rejection(&cluster, &["--listen", "0.0.0.0:0"]);
    assert!(
        response.contains("0.0.0.0:0") && response.contains("`mcomp secret create`"),
        "{response}"
    );

    let keyring = Keyring::random().expect("keys");
    let cluster = Setup::new(1, "64KiB").secret(&keyring).start_servers();
    let response = rejection(&cluster, &["--listen", "0.0.0.0:0"]);
    assert!(response.contains("--token-file"), "{response}");
    let file = cluster.dir.path().join("token");
    let token = file.to_str().expect("a plain path");
    std::fs::write(&file, "a-word-of-some-length\n").expect("a file");
    std::fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("a mode");
    let response = rejection(
        &cluster,
        &["--listen", "127.0.0.1:0", "--token-file", token],
    );
    assert!(response.contains("it has mode 0644"), "{response}");
    std::fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("a mode");
    std::fs::write(&file, "short\n").expect("a file");
    let response = rejection(
        &cluster,
        &["--listen", "127.0.0.1:0", "--token-file", token],
    );
    assert!(response.contains("at least 16 characters"), "{response}");
    std::fs::write(&file, "a-word-of-some-length\n").expect("a file");
    let gateway = Gateway::start(&cluster, &["--token-file", token]);
    let response = gateway.get("/read/0");
    response.assert_problem(401, "denied");
    assert_eq!(response.field("www-authenticate"), Some("Bearer"));
    let response = gateway.call(
        "GET",
        "/read/0",
        "Authorization: Bearer a-word-of-some-length\r\n",
        b"",
    );
    assert_eq!(
        response.json(),
        serde_json::json!({"tag": 0, "value": "nil"})
    );

    // The reload closes the connections that the gateway has accepted, but not those in the
    // listener's backlog. A reply proves that this one was accepted.
    let mut open = gateway.connection();
    let old_token = "Authorization: Bearer a-word-of-some-length\r\n";
    assert_eq!(open.call("GET", "/read/0", old_token, b"").status, 200);
    std::fs::write(&file, "another-word-of-some-length").expect("a file");
    gateway.reload();
    open.assert_ended();
    let with = |token: &str| {
        gateway.call(
            "GET",
            "/read/0",
            &format!("Authorization: Bearer {token}\r\n"),
            b"",
        )
    };
    with("a-word-of-some-length").assert_problem(401, "denied");
    assert_eq!(with("another-word-of-some-length").json()["tag"], 0);
}

#[test]
fn an_address_in_use_is_reported() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let gateway = Gateway::start(&cluster, &[]);
    let output = cluster.exits(75, &["gateway", "--listen", &gateway.address]);
    assert!(String::from_utf8_lossy(&output.stderr).contains(&gateway.address));
}
