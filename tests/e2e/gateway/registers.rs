//! The endpoints `/read`, `/registers` and `/write`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;

use super::{Gateway, HttpResponse};
use crate::harness::{Setup, StopOnDrop, scaled};

/// Maximum length of the text in a register.
const TEXT_LEN_MAX: usize = 1268;

#[test]
fn a_register_returns_the_last_written_text() {
    let cluster = Setup::new(2, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    let read = |path: &str| gateway.get(path).json();
    assert_eq!(read("/read/7"), json!({"tag": 0, "value": "nil"}));
    assert_eq!(gateway.write(7, "hello"), 1);
    assert_eq!(gateway.write(7, ""), 2);
    assert_eq!(read("/registers/7"), json!({"tag": 2, "value": ""}));
    let long = "é".repeat(TEXT_LEN_MAX / 2);
    assert_eq!(gateway.write(7, &long), 3);
    assert_eq!(gateway.write(31, "the last one, on the other server"), 1);
    // Another gateway reads the same values, because a gateway stores nothing.
    let another = Gateway::start(&cluster, &["--remote"]);
    assert_eq!(
        another.get("/read/0x7").json(),
        json!({"tag": 3, "value": long})
    );
    assert_eq!(another.write(7, "nil"), 4);
    assert_eq!(read("/registers/7"), json!({"tag": 4, "value": "nil"}));
    let head = gateway.call("HEAD", "/read/7", "", b"");
    let length = gateway.get("/read/7").body.len().to_string();
    assert_eq!(
        (head.status, head.field("content-length")),
        (200, Some(length.as_str()))
    );
}

#[test]
fn invalid_writes_change_nothing() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    assert_eq!(gateway.write(7, "kept"), 1);
    let post = |content_type: &str, body: &str| -> HttpResponse {
        gateway.call(
            "POST",
            "/write",
            &format!("Content-Type: {content_type}\r\n"),
            body.as_bytes(),
        )
    };
    let too_long = json!({"addr": 7, "value": "x".repeat(TEXT_LEN_MAX + 1)}).to_string();
    for (body, status, kind) in [
        ("", 400, "usage"),
        ("hello", 400, "usage"),
        (r#"{"addr":7}"#, 400, "usage"),
        (r#"{"addr":7,"value":5}"#, 400, "usage"),
        (r#"{"addr":"7","value":""}"#, 400, "usage"),
        (r#"{"addr":-7,"value":""}"#, 400, "usage"),
        (r#"{"addr":7,"value":"","tag":9}"#, 400, "usage"),
        (r#"{"addr":16,"value":""}"#, 400, "out_of_range"),
        (
            r#"{"addr":18446744073709551615,"value":""}"#,
            400,
            "out_of_range",
        ),
        (too_long.as_str(), 413, "too_large"),
    ] {
        post("application/json; charset=utf-8", body).assert_problem(status, kind);
    }
    // Content types that a page of another site can make a browser send.
    for content_type in ["text/plain", "application/x-www-form-urlencoded", ""] {
        post(content_type, r#"{"addr":7,"value":"theirs"}"#).assert_problem(415, "usage");
    }
    for path in ["/read/16", "/registers/18446744073709551615"] {
        gateway.get(path).assert_problem(400, "out_of_range");
    }
    for path in [
        "/read/seven",
        "/read/-1",
        "/read/18446744073709551616",
        "/read/%37x",
    ] {
        gateway.get(path).assert_problem(400, "usage");
    }
    assert_eq!(
        gateway.get("/read/%37").json(),
        json!({"tag": 1, "value": "kept"})
    );
}

#[test]
fn a_block_with_other_data_is_no_register() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    cluster.ok(&["write", "4096", "not a register, but a sentence"]);
    gateway.get("/read/1").assert_problem(409, "not_a_register");
    let body = br#"{"addr":1,"value":"mine"}"#;
    let response = gateway.call("POST", "/write", "Content-Type: application/json\r\n", body);
    response.assert_problem(409, "not_a_register");
    assert_eq!(cluster.ok(&["read", "4096", "14"]), b"not a register");
    cluster.ok(&["fill", "4096", "4096", "0"]);
    assert_eq!(gateway.write(1, "mine"), 1);
}

/// Two gateways, and several writers and readers of one register.
#[test]
fn every_write_has_a_unique_tag() {
    const WRITERS: usize = 8;
    const READERS: usize = 3;
    let writes = scaled(40).max(10) as usize;
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateways = [
        Gateway::start(&cluster, &[]),
        Gateway::start(&cluster, &["--remote"]),
    ];
    let stop = AtomicBool::new(false);
    let (written, seen) = std::thread::scope(|scope| {
        let stop_readers = StopOnDrop(&stop);
        let write = |writer: usize| {
            let mut connection = gateways[writer % 2].connection();
            scope.spawn(move || {
                let text =
                    |number: usize| format!("{writer}.{number} {}", "x".repeat(number * 7 % 300));
                (0..writes)
                    .map(|number| (connection.write(5, &text(number)), text(number)))
                    .collect::<Vec<_>>()
            })
        };
        let read = |reader: usize| {
            let (mut connection, stop) = (gateways[reader % 2].connection(), &stop);
            scope.spawn(move || {
                let mut seen = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let response = connection.call("GET", "/read/5", "", b"").json();
                    seen.push((
                        response["tag"].as_u64().expect("a tag"),
                        response["value"].as_str().expect("text").to_owned(),
                    ));
                }
                seen
            })
        };
        let writers: Vec<_> = (0..WRITERS).map(write).collect();
        let readers: Vec<_> = (0..READERS).map(read).collect();
        let written: Vec<Vec<_>> = writers
            .into_iter()
            .map(|one| one.join().expect("a writer"))
            .collect();
        drop(stop_readers);
        (
            written,
            readers
                .into_iter()
                .map(|one| one.join().expect("a reader"))
                .collect::<Vec<_>>(),
        )
    });
    for own in &written {
        assert!(
            own.is_sorted_by(|(before, _), (after, _)| before < after),
            "the tags of one writer grow"
        );
    }
    let by_tag: BTreeMap<u64, String> = written.into_iter().flatten().collect();
    assert!(
        by_tag.keys().copied().eq(1..=(WRITERS * writes) as u64),
        "each tag was given once: {:?}",
        by_tag.keys()
    );
    assert!(
        seen.iter().map(Vec::len).sum::<usize>() > WRITERS,
        "there were readers"
    );
    for own in &seen {
        assert!(
            own.is_sorted_by(|(before, _), (after, _)| before <= after),
            "tags never decrease for a reader"
        );
        for (tag, text) in own.iter().filter(|(tag, _)| *tag > 0) {
            assert_eq!(by_tag.get(tag), Some(text), "the value of tag {tag}");
        }
    }
}

/// A gateway that is killed in the middle of a write leaves a claim without a value.
#[test]
fn writes_succeed_after_a_writer_has_died() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let gateway = Gateway::start(&cluster, &[]);
    assert_eq!(gateway.write(3, "before"), 1);
    let client = cluster.client();
    let head = client.read_vec(3 * 4096, 16).expect("the head");
    let head = u128::from_le_bytes(head.try_into().expect("16 bytes"));
    let claimed = client
        .compare_exchange_16(3 * 4096, head, head + (1 << 64))
        .expect("a claim");
    assert!(claimed.swapped, "there is no other writer");
    assert_eq!(
        gateway.get("/read/3").json(),
        json!({"tag": 1, "value": "before"})
    );
    assert_eq!(gateway.write(3, "after"), 2);
    let late = client
        .compare_exchange_16(3 * 4096, head + (1 << 64), head + (2 << 64) + 1)
        .expect("its publication");
    assert!(!late.swapped, "it comes too late");
    assert_eq!(
        gateway.get("/read/3").json(),
        json!({"tag": 2, "value": "after"})
    );
}
