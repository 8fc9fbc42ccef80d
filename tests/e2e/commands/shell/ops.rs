//! All operations of the shell with their fields and results, and the encoding of bytes, numbers
//! and ids.

use std::collections::BTreeSet;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{K, Shell, setup};
use crate::harness::{Setup, seed};

/// Fields of a server in the status.
const SERVER_FIELDS: &str = "id address state pid incarnation restore_epoch cut_epoch uptime_ms k \
                             bytes_used connections max_connections counters problems pagers \
                             launch cluster_size moving versions allows_plaintext settings memory";

#[test]
fn every_operation_returns_its_documented_fields() {
    let cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    let crc32 = crc32fast::hash(b"hexxhello!");
    // Most of these ranges cross the boundary between the servers.
    for (request, reply) in [
        (
            json!({"op": "write", "addr": K - 2, "text": "hello"}),
            json!({}),
        ),
        (
            json!({"op": "write", "addr": K + 3, "data": "IQ=="}),
            json!({}),
        ),
        (
            json!({"op": "read", "addr": K - 2, "len": 6}),
            json!({"data": "aGVsbG8h"}),
        ),
        (
            json!({"op": "copy", "from": K - 2, "to": K - 6, "len": 4}),
            json!({}),
        ),
        (
            json!({"op": "fill", "addr": K - 4, "len": 2, "byte": 0x78}),
            json!({}),
        ),
        (
            json!({"op": "write", "addr": K - 2, "text": "hello"}),
            json!({}),
        ),
        (
            json!({"op": "checksum", "addr": K - 6, "len": 10}),
            json!({"crc32": crc32}),
        ),
        (
            json!({"op": "cas", "addr": K + 8, "old": 0, "new": 7}),
            json!({"swapped": true, "value": 0}),
        ),
        (
            json!({"op": "cas", "addr": K + 8, "old": 0, "new": 9}),
            json!({"swapped": false, "value": 7}),
        ),
        (
            json!({"op": "add", "addr": K + 8, "delta": 5}),
            json!({"value": 7}),
        ),
        (
            json!({"op": "add", "addr": K + 8, "delta": -12}),
            json!({"value": 12}),
        ),
        (
            json!({"op": "swap", "addr": K + 8, "new": 1}),
            json!({"value": 0}),
        ),
        (
            json!({"op": "read", "addr": K + 8, "len": 0}),
            json!({"data": ""}),
        ),
        (
            json!({"op": "checksum", "addr": 2 * K, "len": 0}),
            json!({"crc32": 0}),
        ),
    ] {
        let mut expected = reply;
        expected["outcome"] = json!("ok");
        assert_eq!(shell.call(request.clone()), expected, "{request}");
    }
    shell.end();
    let log = std::fs::read_to_string(cluster.dir.path().join("shell.log")).expect("a log");
    assert_eq!(log, "", "success prints no messages");
}

/// Runs the examples of `help` in order on a new cluster.
#[test]
fn help_lists_the_fields_of_every_reply() {
    let cluster = setup().start();
    cluster.allocate_and_free();
    let mut shell = Shell::start(&cluster);
    let help = shell.ok(json!({"op": "help"}));
    for operation in help["ops"].as_array().expect("a list") {
        let example = operation["example"].as_str().expect("a line");
        let mut request: Value = serde_json::from_str(example).expect("JSON");
        if request.get("lease").is_some() {
            request["lease"] =
                shell.ok(json!({"op": "alloc", "size": 8, "lease_ms": 60_000}))["lease"].clone();
        }
        let mut replies = vec![shell.ok(request)];
        if operation["op"] == "stat" {
            replies.push(shell.ok(json!({"op": "stat"})));
        }
        let listed = operation["reply"]
            .as_array()
            .expect("a list")
            .iter()
            .filter_map(|field| field["name"].as_str());
        let found: BTreeSet<&str> = replies.iter().flat_map(field_names).collect();
        assert_eq!(found, listed.chain(["outcome"]).collect(), "{example}");
    }
    shell.end();
}

/// Another session has allocated the name, so the shell must look it up.
#[test]
fn names_can_replace_addresses() {
    let cluster = Setup::new(1, "32MiB").start_servers();
    cluster.ok(&["alloc", "16", "--name", "all"]);
    let mut shell = Shell::start(&cluster);
    for (request, reply) in [
        (
            json!({"op": "write", "addr": "all", "text": "hello"}),
            json!({}),
        ),
        (
            json!({"op": "read", "addr": "all", "len": 3}),
            json!({"data": "aGVs"}),
        ),
        (
            json!({"op": "read", "addr": "all[1:5]"}),
            json!({"data": STANDARD.encode("ello")}),
        ),
        (
            json!({"op": "copy", "from": "all", "to": "all+5", "len": 5}),
            json!({}),
        ),
        (
            json!({"op": "fill", "addr": "all+10", "len": 6, "byte": 0x78}),
            json!({}),
        ),
        (
            json!({"op": "read", "addr": "all"}),
            json!({"data": STANDARD.encode("hellohelloxxxxxx")}),
        ),
        (
            json!({"op": "checksum", "addr": "all+5"}),
            json!({"crc32": crc32fast::hash(b"helloxxxxxx")}),
        ),
        (
            json!({"op": "fill", "addr": "all[8:16]", "len": 8, "byte": 0}),
            json!({}),
        ),
        (
            json!({"op": "cas", "addr": "all+8", "old": 0, "new": 7}),
            json!({"swapped": true, "value": 0}),
        ),
        (
            json!({"op": "add", "addr": "all+8", "delta": 1}),
            json!({"value": 7}),
        ),
        (
            json!({"op": "swap", "addr": "all+8", "new": 0}),
            json!({"value": 8}),
        ),
    ] {
        let mut expected = reply;
        expected["outcome"] = json!("ok");
        assert_eq!(shell.call(request.clone()), expected, "{request}");
    }
    let size = (16 << 20) + 1;
    let resized = shell.ok(json!({"op": "realloc", "addr": "all", "size": size}));
    for (kind, request) in [
        ("too_large", json!({"op": "read", "addr": "all"})),
        (
            "out_of_range",
            json!({"op": "read", "addr": "all[0:4]", "len": 5}),
        ),
        (
            "out_of_range",
            json!({"op": "write", "addr": format!("all+{size}"), "text": "x"}),
        ),
        (
            "not_found",
            json!({"op": "add", "addr": "missing", "delta": 1}),
        ),
        ("not_found", json!({"op": "stat", "addr": "missing"})),
        ("usage", json!({"op": "fill", "addr": "all", "byte": 0})),
        ("usage", json!({"op": "free", "addr": "all+16"})),
        ("usage", json!({"op": "free", "addr": "all["})),
    ] {
        shell.rejection(kind, request);
    }
    assert_eq!(shell.ok(json!({"op": "free", "addr": "all"})), resized);
    shell.end();
}

#[test]
fn ls_and_stat_equal_the_commands() {
    let cluster = setup().start_servers();
    cluster.ok(&[
        "alloc",
        "5000",
        "--name",
        "theirs",
        "--label",
        "owner=alice",
    ]);
    let mut shell = Shell::start(&cluster);
    for (request, args) in [
        (json!({"op": "ls"}), &["ls"][..]),
        (json!({"op": "stat"}), &["stat"]),
        (json!({"op": "stat", "addr": "theirs"}), &["stat", "theirs"]),
        (json!({"op": "stat", "addr": 0}), &["stat", "0"]),
    ] {
        let by_command: Value =
            serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).expect("JSON");
        assert_eq!(shell.call(request), by_command);
    }
    shell.end();
}

#[test]
fn operations_have_the_fields_of_their_commands() {
    let cluster = setup().start();
    let mut shell = Shell::start(&cluster);
    let mut compare = |request: Value, args: &[&str]| {
        let by_command: Value =
            serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).expect("JSON");
        let by_shell = shell.ok(request);
        assert_eq!(field_names(&by_shell), field_names(&by_command), "{args:?}");
        (by_shell, by_command)
    };
    compare(
        json!({"op": "alloc", "size": 8, "name": "a"}),
        &["alloc", "8", "--name", "b"],
    );
    compare(
        json!({"op": "realloc", "addr": "a", "size": 9}),
        &["realloc", "b", "9"],
    );
    compare(json!({"op": "free", "addr": "a"}), &["free", "b"]);
    let (own, other) = compare(
        json!({"op": "alloc", "size": 8, "lease_ms": 60_000}),
        &["alloc", "8", "--lease", "60s"],
    );
    let (own, other) = (&own["lease"], other["lease"].as_str().expect("an id"));
    compare(
        json!({"op": "renew", "lease": own, "lease_ms": 60_000}),
        &["lease", "renew", other, "60s"],
    );
    let (by_shell, by_command) = compare(
        json!({"op": "release", "lease": own}),
        &["lease", "release", other],
    );
    assert_eq!(
        (&by_shell["size"], &by_command["deadline_ms"]),
        (&json!(8), &json!(0))
    );
    compare(json!({"op": "snapshot"}), &["snapshot", "create"]);
    shell.end();
}

#[test]
fn free_returns_the_freed_allocation() {
    let cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    let allocation = shell.ok(json!({"op": "alloc", "size": 5000}));
    assert_eq!(
        shell.ok(json!({"op": "free", "addr": allocation["addr"]})),
        allocation
    );
    shell.rejection(
        "not_found",
        json!({"op": "free", "addr": allocation["addr"]}),
    );
    shell.end();
}

#[test]
fn numbers_keep_all_64_bits() {
    let cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    let max = "18446744073709551615";
    for (fields, reply) in [
        (
            format!(r#""op":"swap","new":{max}"#),
            r#""value":0"#.to_owned(),
        ),
        (
            format!(r#""op":"swap","new":{max}"#),
            format!(r#""value":{max}"#),
        ),
        (
            format!(r#""op":"cas","old":{max},"new":{max}"#),
            format!(r#""swapped":true,"value":{max}"#),
        ),
        (
            format!(r#""op":"add","delta":{max}"#),
            format!(r#""value":{max}"#),
        ),
        // The value is 2^64 - 2 now. The smallest delta subtracts half of the range.
        (
            r#""op":"add","delta":-9223372036854775808"#.into(),
            r#""value":18446744073709551614"#.into(),
        ),
        // A floating-point number cannot represent this value.
        (
            r#""op":"swap","new":9007199254740993"#.into(),
            r#""value":9223372036854775806"#.into(),
        ),
        (
            r#""op":"swap","new":0"#.into(),
            r#""value":9007199254740993"#.into(),
        ),
    ] {
        shell.send(format!("{{\"id\":{max},\"addr\":8,{fields}}}\n").as_bytes());
        assert_eq!(
            shell.line(),
            format!(r#"{{"id":{max},"outcome":"ok",{reply}}}"#),
            "{fields}"
        );
    }
    shell.end();
}

#[test]
fn bytes_survive_base64_and_text_is_utf_8() {
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = Setup::new(2, "4MiB").start_servers();
    let client = cluster.client();
    let mut shell = Shell::start(&cluster);
    let lens = (0..70).chain([4096, 65_537, (1 << 20) + 1, 5 << 20]);
    for len in lens {
        let mut bytes = vec![0; len];
        random.fill(&mut bytes);
        let addr = random.u64(..client.size() - len as u64);
        shell.ok(json!({"op": "write", "addr": addr, "data": STANDARD.encode(&bytes)}));
        assert!(
            client.read_vec(addr, len as u64).expect("a read") == bytes,
            "{len} bytes at {addr}"
        );
        let read = shell.ok(json!({"op": "read", "addr": addr, "len": len}));
        assert!(
            read["data"] == STANDARD.encode(&bytes),
            "{len} bytes at {addr}"
        );
    }
    for text in [
        "",
        "a",
        "é",
        "\u{1F600}",
        "a\nb\r\n\t\"\\\u{0}\u{7f}\u{2028}",
        "\u{FFFD}",
    ] {
        shell.ok(json!({"op": "write", "addr": 100, "text": text}));
        assert_eq!(
            client.read_vec(100, text.len() as u64).expect("a read"),
            text.as_bytes()
        );
    }
    shell.call_line(r#"{"op":"write","addr":0,"text":"\u0041\ud83d\ude00"}"#);
    assert_eq!(
        client.read_vec(0, 5).expect("a read"),
        "A\u{1F600}".as_bytes()
    );
    shell.end();
}

#[test]
fn ids_are_returned_unchanged() {
    let cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    for id in [
        "null",
        "true",
        "false",
        "0",
        "-1",
        "1.5",
        "-9223372036854775808",
        "18446744073709551615",
        "\"\"",
        "\"7\"",
        r#""a\nb\"\\""#,
        "[]",
        "[1,null,[2]]",
        "{}",
        r#"{"op":"read","id":{"id":1}}"#,
        "\"\u{1F600}\"",
    ] {
        for request in [
            r#""op":"read","addr":0,"len":1"#,
            r#""op":"read","addr":0"#,
            r#""op":"frobnicate""#,
        ] {
            let sent: Value = serde_json::from_str(id).expect("JSON");
            let reply = shell.call_line(format!("{{{request},\"id\":{id}}}"));
            assert_eq!(reply["id"], sent, "{reply}");
            let reply = shell.call_line(format!("{{\"id\":{id},{request}}}"));
            assert_eq!(reply["id"], sent, "{reply}");
        }
    }
    // Ids are returned literally, even numbers that do not fit into 64 bits.
    for id in [
        "18446744073709551616",
        "-9223372036854775809",
        "[18446744073709551616]",
        "1.50",
        "-0.0",
        "1e3",
    ] {
        shell.send(format!("{{\"op\":\"read\",\"addr\":0,\"id\":{id}}}\n").as_bytes());
        let line = shell.line();
        assert!(
            line.starts_with(&format!("{{\"id\":{id},\"outcome\":\"fail\"")),
            "{line}"
        );
    }
    assert_eq!(
        shell.call_line(r#"{"op":"read","addr":0,"len":1}"#)["id"],
        Value::Null
    );
    shell.end();
}

#[test]
fn replies_are_in_the_order_of_the_lines() {
    const LINES: u64 = 3_000;
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = setup().start_servers();
    let mut shell = Shell::start(&cluster);
    let mut input = Vec::new();
    let mut bad = BTreeSet::new();
    for id in 0..LINES {
        let line = match random.u32(..4) {
            0 => format!(
                r#"{{"op":"add","addr":{},"id":{id}}}"#,
                8 * random.u64(..K / 8)
            ),
            _ => format!(
                r#"{{"id":{id},"op":"add","addr":{},"delta":1}}"#,
                8 * random.u64(..2 * K / 8)
            ),
        };
        if !line.contains("delta") {
            bad.insert(id);
        }
        input.extend_from_slice(line.as_bytes());
        // Some lines end with CR LF, and the last one has no newline.
        let end: &[u8] = if random.bool() { b"\n" } else { b"\r\n" };
        input.extend_from_slice(if id + 1 < LINES { end } else { b"" });
    }
    let mut stdin = shell.stdin.take().expect("piped");
    // This thread is not scoped, because after a panic only the end of the shell unblocks it.
    let writer = std::thread::spawn(move || {
        std::io::Write::write_all(&mut stdin, &input).expect("the shell reads on")
    });
    for id in 0..LINES {
        let reply = shell.reply();
        let outcome = if bad.contains(&id) { "fail" } else { "ok" };
        assert_eq!(
            (&reply["id"], &reply["outcome"]),
            (&json!(id), &json!(outcome)),
            "{reply}"
        );
    }
    writer.join().expect("the writer");
    shell.end();
    let bytes = cluster.client().read_vec(0, 2 * K).expect("a read");
    let sum: u64 = bytes
        .chunks(8)
        .map(|word| u64::from_le_bytes(word.try_into().expect("eight bytes")))
        .sum();
    assert_eq!(
        sum,
        LINES - bad.len() as u64,
        "every valid line was executed once"
    );
}

fn field_names(value: &Value) -> BTreeSet<&str> {
    value
        .as_object()
        .expect("an object")
        .keys()
        .map(String::as_str)
        .collect()
}

#[test]
fn status_equals_the_command_also_with_a_server_down() {
    let mut cluster = setup().start();
    let mut shell = Shell::start(&cluster);
    for _ in 0..3 {
        shell.ok(json!({"op": "add", "addr": K, "delta": 1}));
    }
    let status = shell.ok(json!({"op": "status"}));
    let by_command: Value =
        serde_json::from_slice(&cluster.ok(&["status", "--json"])).expect("JSON");
    assert_eq!(field_names(&status), field_names(&by_command));
    assert_eq!(status["cluster"], json!(cluster.name));
    assert_eq!(
        (&status["k"], &status["n"], &status["replicas"]),
        (&json!(K), &json!(2), &json!(1))
    );
    for id in 0..2 {
        let server = &status["servers"][id as usize];
        assert_eq!(
            field_names(server),
            SERVER_FIELDS.split_whitespace().collect(),
            "{server}"
        );
        assert_eq!(
            field_names(server),
            field_names(&by_command["servers"][id as usize])
        );
        assert_eq!(
            (&server["id"], &server["state"]),
            (&json!(id), &json!("serving")),
            "{server}"
        );
        assert_eq!(
            (&server["address"], &server["k"]),
            (&json!(cluster.address(id)), &json!(K)),
            "{server}"
        );
        assert_eq!(server["pid"], json!(cluster.server_pid(id)));
        let counters = "bytes ops rejected repaired_blocks snapshot torn_blocks";
        assert_eq!(
            field_names(&server["counters"]),
            counters.split_whitespace().collect(),
            "{server}"
        );
        let snapshotter = &status["snapshotters"][id as usize];
        assert_eq!(snapshotter["master"], json!(id == 0), "{snapshotter}");
        assert_eq!(
            field_names(snapshotter),
            field_names(&by_command["snapshotters"][id as usize])
        );
    }
    assert_eq!(
        status["servers"][1]["counters"]["ops"]["atomic"], 3,
        "{status}"
    );
    assert_eq!(
        (
            &status["servers"][0]["bytes_used"],
            &status["servers"][1]["bytes_used"]
        ),
        (&json!(0), &json!(4096))
    );

    cluster.kill_server(1);
    let status = shell.ok(json!({"op": "status"}));
    assert_eq!(status["servers"][0]["state"], "serving", "{status}");
    let down = &status["servers"][1];
    assert_eq!(
        (&down["state"], &down["kind"]),
        (&json!("unreachable"), &json!("unavailable")),
        "{down}"
    );
    assert_eq!(
        (&down["id"], &down["address"]),
        (&json!(1), &json!(cluster.address(1))),
        "{down}"
    );
    shell.end();
}

#[test]
fn a_snapshot_contains_exactly_the_earlier_lines() {
    let cluster = setup().start();
    let mut shell = Shell::start(&cluster);
    shell.ok(json!({"op": "write", "addr": K - 3, "text": "before"}));
    let created = shell.ok(json!({"op": "snapshot"}));
    shell.ok(json!({"op": "write", "addr": K - 3, "text": "after!"}));
    let fields = "allocations bytes cut file_bytes full hold_us poisoned_blocks name outcome path \
                  took_us";
    assert_eq!(
        field_names(&created),
        fields.split_whitespace().collect(),
        "{created}"
    );
    assert!(
        created["hold_us"].is_u64() && created["bytes"].is_u64(),
        "{created}"
    );
    let path = created["path"].as_str().expect("a path");
    assert!(
        Path::new(path).starts_with(cluster.snapshot_dir()),
        "{path}"
    );
    let shown: Value =
        serde_json::from_slice(&cluster.ok(&["snapshot", "show", path, "--json"])).expect("JSON");
    assert_eq!(
        (&shown["cut"], &shown["bytes"], &shown["full"]),
        (&created["cut"], &created["bytes"], &json!(true))
    );
    let image = cluster.dir.path().join("image");
    cluster.ok(&[
        "snapshot",
        "export",
        path,
        "-o",
        image.to_str().expect("a plain path"),
    ]);
    assert_eq!(
        &std::fs::read(&image).expect("an image")[K as usize - 3..][..6],
        b"before"
    );
    let next = shell.ok(json!({"op": "snapshot", "incremental": true}));
    let path = next["path"].as_str().expect("a path");
    let shown: Value =
        serde_json::from_slice(&cluster.ok(&["snapshot", "show", path, "--json"])).expect("JSON");
    assert_eq!(
        (&shown["full"], &shown["parent"]),
        (&json!(false), &created["cut"]),
        "{shown}"
    );
    shell.end();
}
