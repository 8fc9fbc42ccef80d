//! The contract of the command line: each exit code with its kind, outcome and message, as text and
//! as JSON.
//!
//! Leaves out exit code 70, a bug of the command itself, because no test can cause one. The tests
//! get the same code from a server that reports an internal error.

/// What commands print and where; flags, numbers, help and completion.
pub(crate) mod output;

/// Exit codes for errors that are found on the local machine.
mod rejected;

/// Exit codes for errors that servers report, and for servers that do not reply.
pub(crate) mod servers;

/// Priority of flags, variables, the file and defaults; misspelled variables.
mod variables;

use std::fs;
use std::io::Write;
use std::process::{Child, Command, Output, Stdio};

use serde_json::{Value, json};

use crate::harness::{Cluster, Setup, wait_for_exit};

fn setup() -> Setup {
    Setup::new(2, "64KiB")
}

/// Parses one line of JSON that has an outcome.
fn parsed(stdout: &[u8]) -> Value {
    let text = std::str::from_utf8(stdout).expect("JSON is UTF-8");
    let line = text
        .strip_suffix('\n')
        .unwrap_or_else(|| panic!("no newline at the end of {text:?}"));
    assert!(!line.contains('\n'), "more than one line: {text}");
    let value: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
    assert!(
        matches!(value["outcome"].as_str(), Some("ok" | "fail" | "unknown")),
        "no outcome: {value}"
    );
    value
}

/// Runs a command that must fail with this exit code and kind, as text and with `--json`. Checks
/// that it prints no data and the same message in both, and returns the message.
fn failure(cluster: &Cluster, code: i32, kind: &str, args: &[&str]) -> String {
    let output = cluster.exits(code, args);
    assert!(
        output.stdout.is_empty(),
        "mcomp {args:?} prints data and fails: {output:?}"
    );
    let stderr = String::from_utf8(output.stderr).expect("messages are UTF-8");
    let text = stderr
        .lines()
        .next()
        .and_then(|line| line.strip_prefix("mcomp: "))
        .unwrap_or_else(|| panic!("{stderr:?}"));
    let output = cluster.exits(code, &[&["--json"], args].concat());
    let reply = parsed(&output.stdout);
    let outcome = if code == 2 { "unknown" } else { "fail" };
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!(outcome), &json!(kind)),
        "mcomp {args:?}: {reply}"
    );
    let message = reply["error"].as_str().expect("a message");
    assert!(
        message.len() > 10 && !message.contains('\n'),
        "mcomp {args:?}: {message:?}"
    );
    let shape = |text: &str| -> String { text.chars().filter(|c| !c.is_ascii_digit()).collect() };
    assert_eq!(
        shape(text),
        shape(message),
        "text and JSON have the same message"
    );
    message.to_owned()
}

/// Runs a command with this input.
fn with_input(cluster: &Cluster, args: &[&str], input: &[u8]) -> Output {
    let mut child = piped(cluster.command(args));
    // The command may reject its input and end before it has read everything.
    let _ = child.stdin.take().expect("piped").write_all(input);
    child.wait_with_output().expect("mcomp ends")
}

fn piped(mut command: Command) -> Child {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("mcomp starts")
}

/// Runs a server that must not start, and returns the error message. A server that starts is
/// killed.
fn failure_to_start(cluster: &Cluster, code: i32, kind: &str, args: &[&str]) -> String {
    let mut child = piped(cluster.command(&[&["--json"], args].concat()));
    if wait_for_exit(&mut child).is_none() {
        let _ = child.kill();
    }
    let output = child.wait_with_output().expect("its output");
    assert_eq!(
        output.status.code(),
        Some(code),
        "mcomp {args:?}: {output:?}"
    );
    let reply = parsed(&output.stdout);
    assert_eq!(
        (&reply["outcome"], &reply["kind"]),
        (&json!("fail"), &json!(kind)),
        "mcomp {args:?}: {reply}"
    );
    reply["error"].as_str().expect("a message").to_owned()
}

/// Creates a snapshot and returns its path.
fn snapshot(cluster: &Cluster) -> String {
    let created = parsed(&cluster.ok(&["snapshot", "create", "--json"]));
    created["path"].as_str().expect("a path").to_owned()
}

#[test]
fn codes_0_and_1_mean_yes_and_no() {
    let cluster = setup().start();
    let file = cluster.dir.path().join("file");
    fs::write(&file, "hello").expect("a file");
    let file = file.to_str().expect("a plain path");
    assert!(cluster.ok(&["write", "65533", "hello"]).is_empty());
    assert!(cluster.ok(&["compare", "65533", file]).is_empty());
    assert_eq!(
        cluster.exits(1, &["compare", "65534", file]).stdout,
        b"65534\n"
    );
    assert_eq!(cluster.ok(&["cas", "8", "0", "7"]), b"0\n");
    assert_eq!(cluster.exits(1, &["cas", "8", "0", "9"]).stdout, b"7\n");
    let lost = parsed(&cluster.exits(1, &["cas", "8", "0", "9", "--json"]).stdout);
    assert_eq!(lost, json!({"outcome": "ok", "swapped": false, "value": 7}));
    let differs = parsed(
        &cluster
            .exits(1, &["compare", "65534", file, "--json"])
            .stdout,
    );
    assert_eq!(
        differs,
        json!({"outcome": "ok", "equal": false, "first_difference": 65534})
    );
    // Before the snapshot folder exists, and afterwards.
    for round in 0..2 {
        for args in [&["show"][..], &["verify"], &["export", "-o", "/dev/null"]] {
            for name in ["missing.mcs", "./missing.mcs", "/missing/missing.mcs"] {
                let args = [&["snapshot", args[0], name], &args[1..]].concat();
                let message = failure(&cluster, 1, "not_found", &args);
                assert!(message.contains(name), "round {round}: {message}");
                assert_eq!(
                    message.contains("`mcomp snapshot ls`"),
                    !name.contains('/'),
                    "another folder: {message}"
                );
            }
        }
        failure(&cluster, 1, "not_found", &["restore", "missing.mcs"]);
        snapshot(&cluster);
    }
}
