//! `mcomp doctor` in real situations: it finds problems, prints fixes that work, and changes
//! nothing.
//!
//! The machine of the tests may cause other warnings. So each test looks only at the findings that
//! it provokes, and one test checks that nothing fails on a healthy machine.

/// Memory for segments, and segments that prevent a start.
mod memory;

/// The folder of the metadata log.
mod metadata;

/// Addresses, limits and operation logs.
mod processes;

/// The secret, and processes with another secret.
mod secret;

/// The snapshot folder and its files.
mod snapshots;

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use mcomp_snapshot::create;
use serde_json::Value;

use crate::harness::{Cluster, MCOMP, Setup, with_prefix};

/// For requests to addresses that never reply. Other requests may need longer on a loaded machine.
const SHORT_TIMEOUT: [&str; 2] = ["--timeout", "300ms"];

fn setup() -> Setup {
    Setup::new(2, "64KiB").with("[snapshot]\nevery = \"off\"\n")
}

/// The report of a command that exited with `code`.
fn report(output: &Output, code: i32) -> Value {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert!(output.stderr.is_empty(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(
        (report["outcome"].as_str(), report["ok"].as_bool()),
        (Some("ok"), Some(code == 0)),
        "{report}"
    );
    report
}

fn doctor(cluster: &Cluster, code: i32) -> Value {
    report(&cluster.run(&["doctor", "--json"]), code)
}

/// The report of a cluster that does not run, while other programs use its addresses.
fn doctor_with_foreign_listeners(cluster: &Cluster) -> Value {
    report(
        &cluster.run(&[&["doctor", "--json"], &SHORT_TIMEOUT[..]].concat()),
        1,
    )
}

/// The report of a command under `wrapper`.
fn doctor_with_prefix(cluster: &Cluster, wrapper: &[&str], code: i32) -> Value {
    let command = cluster.command(&["doctor", "--json"]);
    report(
        &with_prefix(wrapper, command).output().expect("it runs"),
        code,
    )
}

/// The finding with this check and level whose subject contains `subject`.
fn finding_of<'a>(report: &'a Value, check: &str, level: &str, subject: &str) -> &'a Value {
    let found = report["findings"]
        .as_array()
        .expect("findings")
        .iter()
        .find(|finding| {
            finding["check"] == check
                && finding["level"] == level
                && finding["subject"]
                    .as_str()
                    .is_some_and(|one| one.contains(subject))
        });
    found.unwrap_or_else(|| panic!("no {level} of {check} about {subject}: {report:#}"))
}

fn fix(finding: &Value) -> &str {
    finding["fix"]
        .as_str()
        .unwrap_or_else(|| panic!("no fix: {finding}"))
}

/// The first command in backquotes.
fn command_in(fix: &str) -> &str {
    fix.split('`')
        .nth(1)
        .unwrap_or_else(|| panic!("no command in {fix}"))
}

/// Runs a fix in a shell, as if a user had copied it.
fn apply(cluster: &Cluster, fix: &str) {
    let bin = Path::new(MCOMP)
        .parent()
        .expect("a folder")
        .display()
        .to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("bash");
    command
        .args(["-c", fix])
        .current_dir(cluster.dir.path())
        .env("PATH", format!("{bin}:{path}"));
    let output = command.output().expect("bash runs");
    assert!(output.status.success(), "{fix}: {output:?}");
}

/// Everything that the doctor could have changed: files and segments with their times.
fn file_states(cluster: &Cluster) -> BTreeSet<(String, u32, u64, i64, i64)> {
    let prefix = format!("mcomp.{}.", cluster.name);
    let folders = [
        cluster.dir.path().to_owned(),
        cluster.snapshot_dir(),
        "/dev/shm".into(),
    ];
    let entries = folders
        .iter()
        .flat_map(|folder| fs::read_dir(folder).into_iter().flatten().flatten());
    let ours = entries.map(|entry| entry.path()).filter(|path| {
        !path.starts_with("/dev/shm")
            || path
                .file_name()
                .is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
    });
    let state = |path: PathBuf| {
        let facts = path.symlink_metadata().expect("a file of this test");
        (
            path.display().to_string(),
            facts.mode(),
            facts.len(),
            facts.mtime_nsec(),
            facts.ctime_nsec(),
        )
    };
    ours.map(state).collect()
}

#[test]
fn a_healthy_cluster_has_no_failures() {
    let mut cluster = setup().prepare();
    let before = file_states(&cluster);
    let found = doctor(&cluster, 0);
    assert_eq!(file_states(&cluster), before, "nothing was made");
    for id in 0..2 {
        finding_of(&found, "address", "ok", &cluster.address(id));
        finding_of(&found, "address", "ok", &cluster.snapshot_address(id));
    }
    assert!(
        finding_of(&found, "shm", "ok", "/dev/shm")["what"]
            .as_str()
            .unwrap()
            .contains("servers 0, 1 need")
    );
    cluster.start_all_servers();
    for id in 0..2 {
        cluster.start_snapshotter(id);
    }
    create(&cluster.config(), false, &mut |_| {}).expect("a snapshot");
    let before = file_states(&cluster);
    let found = doctor(&cluster, 0);
    assert_eq!(file_states(&cluster), before, "nothing was changed");
    let check_pid = |check: &str, subject: &str, pid: u32| {
        let what = finding_of(&found, check, "ok", subject)["what"]
            .as_str()
            .expect("a message");
        assert!(what.contains(&format!("process {pid}")), "{what}");
    };
    for id in 0..2 {
        check_pid("address", &cluster.address(id), cluster.server_pid(id));
        check_pid(
            "address",
            &cluster.snapshot_address(id),
            cluster.snapshotter_pid(id),
        );
        check_pid(
            "segment",
            &format!("/dev/shm/mcomp.{}.{id}", cluster.name),
            cluster.server_pid(id),
        );
    }
    finding_of(&found, "snapshots", "ok", "snapshots");
}

/// Scripts use these words, so none may disappear or change.
#[test]
fn json_has_stable_names() {
    let cluster = setup().prepare();
    let found = doctor(&cluster, 0);
    let findings = found["findings"].as_array().expect("findings");
    let mut checks: Vec<&str> = findings
        .iter()
        .map(|finding| finding["check"].as_str().expect("a word"))
        .collect();
    checks.dedup();
    let golden = [
        "config",
        "servers",
        "secret",
        "encryption",
        "shm",
        "memory",
        "segment",
        "remove_ipc",
        "open_files",
        "file_size",
        "address_space",
        "threads",
        "address",
        "unix_socket",
        "reach",
        "clock",
        "mapping",
        "metadata",
        "snapshot_dir",
    ];
    assert_eq!(checks, golden);
    for finding in findings {
        let fields: Vec<&String> = finding.as_object().expect("an object").keys().collect();
        assert_eq!(fields, ["check", "fix", "level", "subject", "what"]);
        let level = finding["level"].as_str().expect("a word");
        assert!(
            ["ok", "warn", "fail", "skipped"].contains(&level),
            "{finding}"
        );
        assert_eq!(
            finding["fix"].is_string(),
            ["warn", "fail"].contains(&level),
            "{finding}"
        );
    }
}

#[test]
fn text_output_has_a_line_for_each_finding_and_a_total() {
    let cluster = setup().prepare();
    let _taken = TcpListener::bind(cluster.address(1)).expect("a free address");
    let output = cluster.exits(1, &["doctor", SHORT_TIMEOUT[0], SHORT_TIMEOUT[1]]);
    let text = String::from_utf8(output.stdout).expect("text");
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines[0].starts_with("ok       config"), "{text}");
    let at = lines
        .iter()
        .position(|line| line.starts_with("fail     address"))
        .expect("a failure");
    assert!(lines[at].contains(&cluster.address(1)), "{text}");
    assert!(
        lines[at + 1].starts_with("         fix: choose another address "),
        "{text}"
    );
    assert!(
        lines
            .last()
            .is_some_and(|line| line.starts_with("1 thing will fail: ")),
        "{text}"
    );
    let quiet = cluster.exits(1, &["doctor", "-q", SHORT_TIMEOUT[0], SHORT_TIMEOUT[1]]);
    let quiet = String::from_utf8(quiet.stdout).expect("text");
    assert!(
        !quiet
            .lines()
            .any(|line| line.starts_with("ok ") || line.starts_with("skipped ")),
        "{quiet}"
    );
}

#[test]
fn an_invalid_configuration_exits_with_code_78() {
    let cluster = setup().prepare();
    fs::write(
        cluster.config_path(),
        "[cluster]\nname = \"x\"\nk = 1\nn = 1\n",
    )
    .expect("a file");
    let output = cluster.exits(78, &["doctor", "--json"]);
    let reply: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(
        (reply["outcome"].as_str(), reply["kind"].as_str()),
        (Some("fail"), Some("config"))
    );
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("cluster.k"),
        "{output:?}"
    );
}
