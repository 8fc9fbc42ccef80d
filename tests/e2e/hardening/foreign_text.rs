//! Names, labels and file names with characters that drive a terminal or reverse a line. Text shows
//! them as escapes, and JSON keeps their values.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

use mcomp_client::meta::AllocationSpec;
use serde_json::{Value, json};

use crate::gateway::Gateway;
use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};

/// Servers reject control characters in names, but not in labels.
const NAME: &str = "name\u{202e}\u{2067}\u{200f}\u{2028}";
const LABEL: &str = "label\x1b[2J\u{9b}2J\x7f\r\u{202e}\nFORGED";

/// Asserts that the output shows `shown`, and nothing that acts on a terminal.
fn assert_harmless(output: &Output, shown: &str) {
    let text = String::from_utf8([&output.stdout[..], &output.stderr].concat()).expect("text");
    assert!(text.contains(shown), "{shown} is missing in {text:?}");
    assert!(
        !text.contains([
            '\x1b', '\u{9b}', '\x7f', '\r', '\u{202e}', '\u{2067}', '\u{200f}', '\u{2028}'
        ]),
        "{text:?}"
    );
    assert!(!text.contains("\nFORGED"), "{text:?}");
}

fn run(cluster: &Cluster, args: &[&str], input: &str) -> Output {
    let mut command = cluster.command(args);
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp starts");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(input.as_bytes())
        .expect("it reads");
    child.wait_with_output().expect("it ends")
}

#[test]
fn names_and_labels_are_escaped() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let session = cluster
        .client()
        .session_with_ttl(4 * TIMEOUT)
        .expect("a session");
    let (name, labels) = (
        Some(NAME.to_owned()),
        vec![("key".to_owned(), LABEL.to_owned())],
    );
    let allocation = session
        .allocate(AllocationSpec {
            size: 64,
            name,
            labels,
            ..Default::default()
        })
        .expect("memory");
    let _lock = session.lock(NAME, TIMEOUT).expect("a lock");
    session
        .cluster()
        .write_at(allocation.addr, NAME.as_bytes())
        .expect("a write");
    let (addr, len) = (allocation.addr.to_string(), NAME.len().to_string());
    let stat = format!(
        "{}\n",
        json!({"id": NAME, "op": "stat", "addr": allocation.addr})
    );
    for (args, input, shown) in [
        (&["ls"][..], "", r"name\u{202e}"),
        (&["ls", "--json"], "", r"name\u202e"),
        (&["stat", &addr], "", r"label\u001b"),
        (&["stat", &addr, "--json"], "", r"\u009b2J\u007f"),
        (
            &["read", &addr, &len, "--format", "text"],
            "",
            r"name\xe2\x80\xae",
        ),
        (&["repl"], "t\n", r"name\u{202e}"),
        (&["shell"], &stat, r"name\u202e"),
        (&["top"], "", r"name\u{202e}"),
    ] {
        assert_harmless(&run(&cluster, args, input), shown);
    }
    let listed: Value = serde_json::from_slice(&cluster.ok(&["ls", "--json"])).expect("JSON");
    assert_eq!(listed["allocations"][0]["name"], NAME);
    assert_eq!(
        cluster.ok(&["read", &addr, &len]),
        NAME.as_bytes(),
        "data stays raw"
    );

    let gateway = Gateway::start(&cluster, &[]);
    let written = json!({"addr": 9, "value": NAME}).to_string();
    gateway.call(
        "POST",
        "/write",
        "Content-Type: application/json\r\n",
        written.as_bytes(),
    );
    let response = gateway.get("/read/9");
    assert!(response.body.is_ascii() && response.json()["value"] == NAME);
}

#[test]
fn names_of_files_are_escaped_in_errors_and_logs() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let file = cluster.snapshot_dir().join(format!("{LABEL}.mcs"));
    fs::create_dir_all(cluster.snapshot_dir())
        .and_then(|()| fs::write(&file, "damaged"))
        .expect("a file");
    for command in ["show", "verify"] {
        assert_harmless(
            &run(
                &cluster,
                &["snapshot", command, file.to_str().expect("text")],
                "",
            ),
            "label",
        );
    }
    // The log has the path of a token that has disappeared.
    let log = cluster.dir.path().join("log");
    for format in ["text", "json"] {
        fs::write(&file, "a-word-of-some-length").expect("a token");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("a mode");
        let flags = [
            "--log-format",
            format,
            "--token-file",
            file.to_str().expect("text"),
        ];
        let gateway = Gateway::start_with_log(
            &cluster,
            &flags,
            fs::File::create(&log).expect("a log").into(),
        );
        fs::remove_file(&file).expect("it exists");
        gateway.reload();
        let logged = || fs::read(&log).expect("a log");
        wait_until("the rejection is logged", || {
            String::from_utf8_lossy(&logged()).contains("reload rejected")
        });
        assert_harmless(
            &Output {
                status: Default::default(),
                stdout: Vec::new(),
                stderr: logged(),
            },
            "label",
        );
    }
}
