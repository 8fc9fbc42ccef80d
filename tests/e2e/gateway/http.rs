//! Invalid requests get an error or a closed connection, and do not affect other clients.

use std::io::{Read, Write};
use std::net::Shutdown;

use mcomp_test_support::stranger::as_stranger;

use super::{Gateway, HttpConnection, connect};
use crate::harness::{Setup, is_root_or_skip, seed, wait_until};

/// Sends these bytes. Returns the status of the response, which must be the last one on the
/// connection.
fn final_status(gateway: &Gateway, bytes: &[u8]) -> String {
    let reply = gateway.exchange(bytes);
    let status = reply
        .strip_prefix("HTTP/1.1 ")
        .map(|rest| rest[..3].to_owned());
    assert_eq!(
        reply.matches("content-length: ").count(),
        1,
        "one answer, and the end: {reply}"
    );
    assert!(reply.contains("connection: close\r\n"), "{reply}");
    status.expect("a status")
}

#[test]
fn invalid_requests_get_their_status() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &["--max-body", "4KiB"]);
    let request =
        |line: &str, fields: &str| format!("{line} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n");
    for (bytes, status) in [
        (b"GET /status HTTP/1.1\r\n\r\n".to_vec(), "400"),
        (b"MCMP\x01\x03\x00\x00".repeat(9), "400"),
        (
            request(
                "PUT /v1/memory/0",
                "Content-Length: 1\r\nContent-Length: 2\r\n",
            )
            .into(),
            "400",
        ),
        (
            request("PUT /v1/memory/0", "Transfer-Encoding: chunked\r\n").into(),
            "411",
        ),
        (
            request(&format!("GET /{}", "x".repeat(10_000)), "").into(),
            "431",
        ),
        (
            request("GET /status", &"a: b\r\n".repeat(200)).into(),
            "431",
        ),
        (
            request(
                "PUT /v1/memory/0",
                "Content-Length: 4097\r\nExpect: 100-continue\r\n",
            )
            .into(),
            "413",
        ),
        (
            request(
                "PUT /v1/memory/0",
                "Content-Length: 18446744073709551615\r\n",
            )
            .into(),
            "413",
        ),
        (
            request("PUT /nowhere", "Content-Length: 4\r\n").into(),
            "404",
        ),
        (
            request("PUT /v1/memory/0", "Content-Length: 4\r\nExpect: gold\r\n").into(),
            "417",
        ),
        (b"GET /status HTTP/1.0\r\n\r\n".to_vec(), "200"),
        (
            request("GET /status", "Connection: close\r\n").into(),
            "200",
        ),
    ] {
        assert_eq!(
            final_status(&gateway, &bytes),
            status,
            "{}",
            bytes.escape_ascii()
        );
    }
    // An invalid request that was read completely does not end the connection.
    let mut connection = gateway.connection();
    connection
        .call("GET", "/nowhere", "", b"")
        .assert_problem(404, "not_found");
    let response = connection.call("DELETE", "/v1/memory/0", "", b"");
    response.assert_problem(405, "usage");
    assert_eq!(response.field("allow"), Some("GET, PUT, PATCH, HEAD"));
    connection
        .call("GET", "/status", "X-Y: z\r\n", b"ignored")
        .json();
    connection.send(request("PUT /v1/memory/0", "").as_bytes());
    connection.read_response(false).assert_problem(411, "usage");
    connection.send(b"GET /status HTTP/1.1\r\nHost: rebound.example\r\n\r\n");
    connection
        .read_response(false)
        .assert_problem(421, "denied");
    assert_eq!(
        connection
            .call("PUT", "/v1/memory/0", "", &[1; 4096])
            .status,
        204
    );
    let described = connection.call("GET", "/openapi.json", "", b"");
    assert_eq!(described.field("content-type"), Some("application/json"));
    assert_eq!(described.json()["openapi"], "3.1.0");
}

#[test]
fn requests_may_be_split_and_pipelined() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let mut connection = gateway.connection();
    let put = |len: usize| {
        format!("PUT /v1/memory/0 HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len}\r\n\r\n")
    };
    let get = "GET /v1/memory/0 HTTP/1.1\r\nHost: localhost\r\nRange: bytes=0-4\r\n\r\n";
    connection.send(format!("{}hello{get}{}", put(5), put(5)).as_bytes());
    assert_eq!(connection.read_response(false).status, 204);
    assert_eq!(connection.read_response(false).body, b"hello");
    connection.send(b"wor");
    connection.send(b"ld");
    assert_eq!(connection.read_response(false).status, 204);
    for byte in get.as_bytes() {
        connection.send(&[*byte]);
    }
    assert_eq!(connection.read_response(false).body, b"world");
    connection.send(
        put(5)
            .replace("\r\n\r\n", "\r\nExpect: 100-continue\r\n\r\n")
            .as_bytes(),
    );
    assert_eq!(connection.read_response(false).status, 100);
    connection.send(b"later");
    assert_eq!(connection.read_response(false).status, 204);
}

#[test]
fn slow_and_silent_connections_are_closed() {
    let cluster = Setup::new(1, "64KiB")
        .with("[limits]\nhandshake_timeout = \"300ms\"\nframe_timeout = \"300ms\"")
        .start_servers();
    let gateway = Gateway::start(&cluster, &["--idle-timeout", "1s"]);
    let begun = |bytes: &[u8]| -> HttpConnection {
        let mut connection = gateway.connection();
        connection.send(bytes);
        connection
    };
    let silent = begun(b"");
    let half_a_head = begun(b"GET /status HTTP/1.1\r\nHost:");
    let half_a_body =
        begun(b"PUT /v1/memory/0 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nhalf");
    let mut idle = gateway.connection();
    assert_eq!(idle.call("GET", "/read/0", "", b"").status, 200);
    for connection in [silent, half_a_head, half_a_body, idle] {
        connection.assert_ended();
    }
    assert_eq!(
        cluster.ok(&["read", "0", "4"]),
        [0; 4],
        "half a body is not written"
    );
}

#[test]
fn excess_connections_get_an_error() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &["--max-connections", "2"]);
    let mut inside: Vec<HttpConnection> = (0..2).map(|_| gateway.connection()).collect();
    for connection in &mut inside {
        assert_eq!(connection.call("GET", "/read/0", "", b"").status, 200);
    }
    let mut outside = gateway.connection();
    let response = outside.read_response(false);
    response.assert_problem(503, "busy");
    assert_eq!(response.field("retry-after"), Some("1"));
    outside.assert_ended();
    inside.pop();
    wait_until("a connection is free", || {
        gateway
            .exchange(b"GET /read/0 HTTP/1.0\r\n\r\n")
            .starts_with("HTTP/1.1 200 ")
    });
}

#[test]
fn a_user_without_access_makes_room_for_others() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let cluster = Setup::new(1, "64KiB")
        .with("[limits]\nhandshake_timeout = \"1h\"")
        .start_servers();
    let gateway = Gateway::start(
        &cluster,
        &["--max-connections", "3", "--idle-timeout", "1h"],
    );
    let mut held: Vec<HttpConnection> =
        as_stranger(|| (0..3).map(|_| gateway.connection()).collect());
    for connection in &mut held {
        assert_eq!(
            connection
                .call("GET", "/read/0", "Origin: null\r\n", b"")
                .status,
            403
        );
    }
    wait_until("there is room", || {
        gateway
            .exchange(b"GET /read/0 HTTP/1.0\r\n\r\n")
            .starts_with("HTTP/1.1 200 ")
    });
}

#[test]
fn random_requests_get_an_error_or_a_closed_connection() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let mut random = fastrand::Rng::with_seed(seed());
    let valid = "GET /v1/memory/60KiB HTTP/1.1\r\nHost: localhost\r\nRange: \
                 bytes=0-15\r\nIf-Match: \"a\"\r\nContent-Length: 5\r\nConnection: \
                 keep-alive\r\n\r\nhello";
    for _ in 0..300 {
        let mut bytes = valid.as_bytes().to_vec();
        for _ in 0..random.usize(1..6) {
            let at = random.usize(..bytes.len());
            match random.u8(..4) {
                0 => bytes[at] = random.u8(..),
                1 => bytes.insert(at, random.u8(..)),
                2 => bytes.truncate(at.max(1)),
                _ => drop(bytes.splice(at..at, valid.bytes())),
            }
        }
        let mut stream = connect(&gateway.address);
        // The gateway may reject the request before it has read all of it.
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
    assert_eq!(gateway.get("/read/0").status, 200);
}
