//! The failures of servers in docs/operate/runbook.md, in real clusters. The data of the web page
//! must show each of them. The metrics of all processes then go to promtool, where they must fire
//! the alert of the failure and no other.
//!
//! With `--nocapture`, each test prints the time until its failure was shown.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use mcomp_net::auth::Keyring;
use serde_json::{Value, json};

use crate::gateway::Gateway;
use crate::harness::{Cluster, Rule, Setup, TIMEOUT, has_or_skip, wait_at_most};
use crate::monitoring::metrics::promtool::{deployed, promtool};
use crate::monitoring::metrics::{http, snapshot_http, with_http};
use crate::snapshots::disk_full::limit_file_size;

/// As in deploy/prometheus/prometheus.yml.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const SCRAPE_INTERVAL: Duration = Duration::from_millis(250);

fn replicated() -> Setup {
    Setup::new(3, "64KiB").replicated(3)
}

fn start_all(mut cluster: Cluster) -> (Cluster, Gateway) {
    for id in 0..cluster.n {
        cluster.start_server(id);
    }
    for id in 0..cluster.n {
        cluster.start_snapshotter(id);
    }
    let gateway = Gateway::start(&cluster, &[]);
    (cluster, gateway)
}

fn healthy(setup: Setup) -> (Cluster, Gateway) {
    let (cluster, gateway) = start_all(with_http(setup));
    cluster.wait_until_ready();
    wait_for_live(&gateway, |live| live["health"] == "OK");
    (cluster, gateway)
}

/// Follows the gateway as the page does.
fn wait_for_live(gateway: &Gateway, is_there: impl Fn(&Value) -> bool) {
    let mut seen = json!(0);
    wait_at_most(4 * TIMEOUT, "the gateway shows the state", || {
        let live = gateway.get(&format!("/v1/live/{seen}")).json();
        if live["version"] != seen {
            eprintln!("{} {}", live["health"], live["problems"]);
        }
        seen = live["version"].clone();
        is_there(&live)
    });
}

/// Waits for this health, this state of server 0, and a problem with these words.
fn shows(gateway: &Gateway, health: &str, state: &str, words: &str) {
    let began = Instant::now();
    wait_for_live(gateway, |live| {
        let has_state = live["servers"][0]["state"]
            .as_str()
            .expect("a state")
            .starts_with(state);
        live["health"] == health && has_state && live["problems"].to_string().contains(words)
    });
    eprintln!("shown after {:.1?}: {words}", began.elapsed());
}

/// Waits until exactly these alerts would fire, once each, if the metrics kept their values for
/// five minutes.
fn fires(cluster: &Cluster, alerts: &[&str]) {
    if !has_or_skip(&["promtool"]) {
        return;
    }
    let expected: Vec<Value> = alerts
        .iter()
        .map(|name| json!({"labels": format!("{{alertname={name:?}}}"), "value": 1}))
        .collect();
    let firing = "count by (alertname) (ALERTS{alertstate='firing'})";
    let check = json!({"expr": firing, "eval_time": "5m", "exp_samples": expected});
    let (rules, file) = (
        deployed("prometheus/alerts.yml"),
        cluster.dir.path().join("alerts.test.yml"),
    );
    let text = fs::read_to_string(&rules).expect("the rules");
    let mut tested = Vec::new();
    wait_at_most(4 * TIMEOUT, "the alerts fire", || {
        let targets = (0..cluster.n).flat_map(|id| {
            [
                ("mcomp", http(cluster, id)),
                ("mcomp-snapshotter", snapshot_http(cluster, id)),
            ]
        });
        let series: Vec<Value> = targets
            .flat_map(|(job, address)| scrape(job, &address, &text))
            .collect();
        if series == tested {
            std::thread::sleep(SCRAPE_INTERVAL);
            return false;
        }
        let test = json!({"interval": "1m", "input_series": series, "promql_expr_test": [check]});
        fs::write(
            &file,
            json!({"rule_files": [rules], "tests": [test]}).to_string(),
        )
        .expect("a file");
        tested = series;
        let Err(output) = promtool("test rules", &file) else {
            return true;
        };
        assert!(
            output.contains("got:"),
            "promtool rejects its input: {output}"
        );
        eprintln!("{output}");
        false
    });
}

/// The series that Prometheus would store for a target, as far as the rules use them.
fn scrape(job: &str, address: &str, rules: &str) -> Vec<Value> {
    let (began, mut response) = (Instant::now(), String::new());
    let mut get = || -> io::Result<usize> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(SCRAPE_TIMEOUT))?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        stream.read_to_string(&mut response)
    };
    let up = u8::from(get().is_ok());
    let own = format!(
        "up {up}\nscrape_duration_seconds {}",
        began.elapsed().as_secs()
    );
    let series = |line: &str| {
        let (series, value) = line.rsplit_once(' ').expect("a value");
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        // Prometheus renames a label that the target has too.
        let labels = labels.replace("cluster=", "exported_cluster=");
        let series = format!("{name}{{cluster='test',job='{job}',instance='{address}',{labels}");
        rules
            .contains(name)
            .then(|| json!({"series": series, "values": format!("{value}x5")}))
    };
    response
        .lines()
        .filter(|line| line.starts_with("mcomp_"))
        .chain(own.lines())
        .filter_map(series)
        .collect()
}

fn lose_memory(cluster: &mut Cluster, id: u32) {
    cluster.kill_server(id);
    fs::remove_file(cluster.segment_path(id)).expect("the memory");
}

#[test]
fn timed_cut_off_from_its_peers() {
    let (cluster, gateway) = healthy(replicated().breakable());
    fires(&cluster, &[]);
    cluster.network().split(&[&[0], &[1, 2]], Rule::Refuse);
    shows(
        &gateway,
        "DEGRADED",
        "no leader",
        "no leader that this server can reach",
    );
    fires(&cluster, &["McompCutOff"]);
    cluster.network().heal();
    fires(&cluster, &[]);
}

#[test]
fn other_secret() {
    let (mut cluster, gateway) = healthy(replicated().secret(&Keyring::random().expect("keys")));
    let other = cluster.dir.path().join("other.secret");
    Keyring::random()
        .expect("keys")
        .store(&other, "", true)
        .expect("a file");
    cluster.kill_server(0);
    cluster.start_server_with_prefix(
        &[
            "env",
            &format!("MCOMP_SECURITY_SECRET_FILE={}", other.display()),
        ],
        0,
    );
    shows(&gateway, "DEGRADED", "denied", "secret");
    fires(&cluster, &["McompOtherSecret"]);
}

#[test]
fn timed_full_metadata_disk() {
    let (cluster, gateway) = healthy(replicated());
    limit_file_size(cluster.server_pid(0), Some(0));
    // Only the attempt matters: it adds an entry to the log.
    let _ = cluster.client().session();
    shows(
        &gateway,
        "DEGRADED",
        "serving without log",
        "cannot be written",
    );
    fires(&cluster, &["McompMetadataDiskFull"]);
}

#[test]
fn lost_memory() {
    let (mut cluster, gateway) = healthy(Setup::new(1, "64KiB"));
    cluster.ok(&["alloc", "8"]);
    lose_memory(&mut cluster, 0);
    cluster.start_server(0);
    shows(&gateway, "DOWN", "memory lost", "the memory was lost");
    fires(&cluster, &["McompMemoryLost"]);
}

#[test]
fn rebuilding() {
    let (mut cluster, gateway) = healthy(replicated().breakable());
    lose_memory(&mut cluster, 0);
    // So the rebuild lasts as long as the test.
    cluster.network().split(&[&[0], &[1, 2]], Rule::LoseBlocks);
    cluster.start_server(0);
    shows(
        &gateway,
        "DEGRADED",
        "rebuilding",
        "rebuilt from the other replicas",
    );
    fires(&cluster, &["McompRebuilding"]);
}

#[test]
fn most_copies_gone() {
    let (mut cluster, gateway) = healthy(replicated());
    for id in 0..2 {
        lose_memory(&mut cluster, id);
    }
    for id in 0..2 {
        cluster.start_server(id);
    }
    shows(
        &gateway,
        "DOWN",
        "memory lost",
        "most replicas of some memory are lost",
    );
    fires(&cluster, &["McompMostCopiesGone"]);
}

#[test]
fn snapshot_disk_full() {
    let (cluster, gateway) = healthy(Setup::new(1, "64KiB").with("[snapshot]\nhold_max = \"2s\""));
    limit_file_size(cluster.snapshotter_pid(0), Some(0));
    cluster.exits(74, &["snapshot", "create"]);
    shows(&gateway, "DEGRADED", "serving", "the last snapshot failed");
    fires(&cluster, &["McompSnapshotDiskFull"]);
}

#[test]
fn dead_snapshot_master() {
    let (mut cluster, gateway) = healthy(Setup::new(2, "64KiB").with("[snapshot]\nevery = \"1h\""));
    cluster.kill_snapshotter(0);
    shows(&gateway, "DEGRADED", "serving", "snapshot process 0");
    fires(&cluster, &["McompSnapshotMasterDead"]);
}

#[test]
fn frozen_server() {
    let (mut cluster, gateway) = healthy(replicated());
    cluster.freeze_server(0);
    shows(&gateway, "DEGRADED", "no reply", "within");
    fires(&cluster, &["McompServerFrozen"]);
    cluster.kill_server(0);
    shows(&gateway, "DEGRADED", "down", "refused");
    fires(&cluster, &["McompServerDown"]);
}
