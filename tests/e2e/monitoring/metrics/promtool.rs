//! Checks of the metrics and of the files in `deploy` by promtool, the tool of Prometheus.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::{http, request, snapshot_http, with_http};
use crate::harness::{Setup, has_or_skip};

pub(crate) fn deployed(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy")
        .join(file)
}

/// Runs a command such as `check rules` for a file. The error is its output.
pub(crate) fn promtool(words: &str, file: &Path) -> Result<(), String> {
    let mut command = Command::new("promtool");
    command.args(words.split(' '));
    match words {
        "check metrics" => command.stdin(File::open(file).expect("a file")),
        _ => command.arg(file).stdin(Stdio::null()),
    };
    let output = command.output().expect("promtool runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() {
        Ok(())
    } else {
        Err(text)
    }
}

#[test]
fn the_alerts_pass_their_tests() {
    if has_or_skip(&["promtool"]) {
        assert_eq!(
            promtool("check config", &deployed("prometheus/prometheus.yml")),
            Ok(())
        );
        assert_eq!(
            promtool("test rules", &deployed("prometheus/alerts.test.yml")),
            Ok(())
        );
    }
}

#[test]
fn each_alert_links_to_the_runbook_entry_that_names_it() {
    let [alerts, runbook] = ["prometheus/alerts.yml", "../docs/operate/runbook.md"]
        .map(|file| fs::read_to_string(deployed(file)).expect(file));
    let first_line = |text: &str| text.lines().next().expect("a line").to_owned();

    let mut linked = BTreeSet::new();
    for alert in alerts.split("- alert: ").skip(1) {
        let (_, link) = alert.split_once("runbook: ").expect("a runbook link");
        linked.insert((first_line(alert), first_line(link)));
    }
    let mut named = BTreeSet::new();
    for entry in runbook.split("\n### ") {
        let anchor = first_line(entry).to_lowercase().replace(' ', "-");
        for alert in entry.split('`').filter(|word| word.starts_with("Mcomp")) {
            named.insert((
                alert.to_owned(),
                format!("docs/operate/runbook.md#{anchor}"),
            ));
        }
    }
    assert!(!linked.is_empty());
    assert_eq!(linked, named);
}

#[test]
fn metrics_are_valid_and_have_all_that_alerts_and_board_use() {
    if !has_or_skip(&["promtool"]) {
        return;
    }
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    let check = |words: &str, text: &str| {
        let file = cluster.dir.path().join("checked");
        fs::write(&file, text).expect("a file");
        assert_eq!(promtool(words, &file), Ok(()));
    };
    let metrics = [http(&cluster, 0), snapshot_http(&cluster, 0)]
        .map(|at| request(&at, "GET", "/metrics").2)
        .concat();
    check("check metrics", &metrics);

    let files = ["grafana/mcomp.json", "prometheus/alerts.yml"]
        .map(|file| fs::read_to_string(deployed(file)).expect(file));
    let used = files
        .iter()
        .flat_map(|text| text.split(|letter: char| !letter.is_alphanumeric() && letter != '_'));
    for name in used.filter(|word| word.starts_with("mcomp_")) {
        assert!(
            metrics
                .lines()
                .any(|line| line.split([' ', '{']).next() == Some(name)),
            "{name} is not exported"
        );
    }
    let board: Value =
        serde_json::from_str(&files[0].replace("$__rate_interval", "1m")).expect("JSON");
    let panels = board["panels"].as_array().expect("panels");
    for panel in panels {
        let has_thresholds = panel["fieldConfig"]["defaults"]["thresholds"]["steps"][1].is_object();
        assert!(
            panel["description"].is_string() && (has_thresholds || panel["type"] != "stat"),
            "{}",
            panel["title"]
        );
    }
    let queries = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().expect("queries"))
        .enumerate();
    let rules: Vec<Value> = queries
        .map(|(at, query)| json!({"record": format!("q{at}"), "expr": query["expr"]}))
        .collect();
    check(
        "check rules",
        &json!({"groups": [{"name": "board", "rules": rules}]}).to_string(),
    );
}
