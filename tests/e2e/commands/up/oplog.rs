//! The operation log. With `--op-log` or `[trace] op_log`, servers write one line for each request
//! on the data path, including rejected ones.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use rustix::process::Signal;

use super::{NO_PROCESSES, Up, processes, setup};
use crate::harness::{Cluster, wait_until};

/// The fields of a line `<seconds since 1970> conn=… op=… addr=… len=… status=… us=…`.
type Fields = BTreeMap<String, String>;

fn parsed(line: &str) -> Fields {
    let mut words = line.split(' ');
    let time = words.next().expect("a time");
    let (seconds, micros) = time
        .split_once('.')
        .unwrap_or_else(|| panic!("no time in {line}"));
    assert!(
        seconds
            .parse::<u64>()
            .is_ok_and(|seconds| seconds > 1_600_000_000),
        "{line}"
    );
    assert!(micros.len() == 6 && micros.parse::<u32>().is_ok(), "{line}");
    let fields: Vec<(&str, &str)> = words
        .map(|word| word.split_once('=').expect("name=value"))
        .collect();
    let names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
    assert_eq!(
        names,
        ["conn", "op", "addr", "len", "status", "us"],
        "{line}"
    );
    for number in ["conn", "len", "us"] {
        let (_, value) = fields
            .iter()
            .find(|(name, _)| *name == number)
            .expect("it is there");
        assert!(value.parse::<u64>().is_ok(), "{number} in {line}");
    }
    fields
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// Name, address, length and status of each operation in a log.
fn operations(text: &str) -> Vec<String> {
    assert!(
        text.is_empty() || text.ends_with('\n'),
        "half a line: {text}"
    );
    let short = |fields: Fields| {
        ["op", "addr", "len", "status"]
            .map(|name| fields[name].clone())
            .join(" ")
    };
    text.lines().map(parsed).map(short).collect()
}

/// Runs each kind of operation of the command line once, on server 0.
fn run_operations(cluster: &Cluster) {
    for line in [
        "write 0 hello",
        "read 0 5",
        "fill 64 100 1",
        "copy 0 128 5",
        "add 8 1",
        "cas 8 1 2",
        "swap 8 0",
    ] {
        cluster.ok(&line.split(' ').collect::<Vec<_>>());
    }
}

/// The log entries of `run_operations`. A copy is listed with its target address.
const EXPECTED: [&str; 7] = [
    "write 0 5 ok",
    "read 0 5 ok",
    "fill 64 100 ok",
    "copy 128 5 ok",
    "atomic 8 8 ok",
    "atomic 8 8 ok",
    "atomic 8 8 ok",
];

#[test]
fn a_cluster_logs_every_operation_of_each_server() {
    let cluster = setup().with("[trace]\nop_log = \"logs/ops\"").prepare();
    let folder = cluster.dir.path().join("logs");
    fs::create_dir(&folder).expect("a folder");
    for round in 1..=2 {
        let (up, _) = Up::start(&cluster);
        run_operations(&cluster);
        cluster.ok(&["read", "65535", "2"]);
        up.signal(Signal::TERM);
        assert_eq!(up.ended().code(), Some(0));
        assert_eq!(processes(cluster.dir.path()), NO_PROCESSES);
        let log = |id: u32| {
            operations(&fs::read_to_string(folder.join(format!("ops.{id}"))).expect("a log"))
        };
        let one_round = [&EXPECTED[..], &["read 65535 1 ok"]].concat();
        assert_eq!(
            log(0),
            one_round.repeat(round),
            "an existing log is continued"
        );
        assert_eq!(log(1), vec!["read 65536 1 ok"; round]);
    }
}

#[test]
fn a_server_logs_to_the_file_that_the_flag_names() {
    let mut cluster = setup().prepare();
    let log = cluster.dir.path().join("by-flag");
    let flag = format!("exec \"$@\" --op-log {}", log.display());
    cluster.start_server_with_prefix(&["sh", "-c", &flag, "sh"], 0);
    run_operations(&cluster);
    // The log is readable soon after each operation, while the server runs.
    let text = || fs::read_to_string(&log).expect("a log");
    wait_until("the log is written", || {
        text().lines().count() == EXPECTED.len()
    });
    assert_eq!(operations(&text()), EXPECTED);
    assert_eq!(
        fs::metadata(&log).expect("a log").permissions().mode() & 0o777,
        0o600,
        "only the owner can read it"
    );
    cluster.stop_server(0);
    assert_eq!(operations(&text()), EXPECTED);
    let output = cluster.exits(
        74,
        &["server", "--id", "0", "--op-log", "no-such-folder/ops"],
    );
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("no-such-folder/ops"),
        "{output:?}"
    );
}
