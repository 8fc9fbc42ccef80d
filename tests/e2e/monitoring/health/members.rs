//! Voters, zones and changes of the servers in `health`, `status`, `top`, the data of the page, and
//! the metrics.

use serde_json::{Value, json};

use crate::gateway::Gateway;
use crate::harness::{Cluster, Setup, wait_until};
use crate::membership::zones::set_zones;
use crate::monitoring::metrics::{http, request, with_http};

fn start(zones: &str, replicas: u32) -> Cluster {
    let mut cluster = with_http(Setup::new(zones.len() as u32, "64KiB").replicated(replicas));
    set_zones(&cluster, zones);
    cluster.start_all_servers();
    cluster
}

fn output(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run(args).stdout).expect("text")
}

fn health(cluster: &Cluster) -> Value {
    serde_json::from_str(&output(cluster, &["health", "--json"])).expect("JSON")
}

fn wait_for_commands(cluster: &Cluster, words: &str) {
    for command in ["health", "status", "top"] {
        wait_until(&format!("{command} shows {words:?}"), || {
            output(cluster, &[command]).contains(words)
        });
    }
}

fn wait_for_metrics(cluster: &Cluster, id: u32, lines: &[&str]) {
    wait_until(&format!("server {id} has {lines:?}"), || {
        let (_, _, page) = request(&http(cluster, id), "GET", "/metrics");
        lines
            .iter()
            .all(|line| page.contains(&format!("\nmcomp_{line}\n")))
    });
}

#[test]
fn voters_and_zones_are_shown() {
    let cluster = start("aabc", 3);
    wait_for_commands(&cluster, "voters: 0, 2, 3; learners: 1; zones: a, b, c");
    let expected = json!([[0, 2, 3], [1], {"a": [0, 1], "b": [2], "c": [3]}, []]);
    let members = |of: &Value| json!([of["voters"], of["learners"], of["zones"], of["changes"]]);
    assert_eq!(members(&health(&cluster)), expected);
    let gateway = Gateway::start(&cluster, &[]);
    wait_until("the page has them", || {
        members(&gateway.get("/v1/live/0").json()) == expected
    });

    wait_for_metrics(
        &cluster,
        0,
        &[
            "voter 1",
            "voters 3",
            "voters_wanted 3",
            "learners 1",
            "cluster_version 1",
        ],
    );
    wait_for_metrics(
        &cluster,
        1,
        &[
            "voter 0",
            "zone_info{zone=\"a\"} 1",
            "problem{kind=\"zones\"} 1",
        ],
    );
}

#[test]
fn a_move_is_shown_until_it_is_cancelled() {
    let cluster = start("abc", 3);
    let (present, target) = (cluster.address(1), cluster.address(9));
    cluster.ok(&["member", "replace", "1", &target, "--no-wait"]);
    wait_for_commands(
        &cluster,
        &format!("server 1 is moving to {target}: 0%, waiting for the new process"),
    );
    assert_eq!(health(&cluster)["changes"][0]["kind"], "move");
    wait_for_metrics(
        &cluster,
        0,
        &[
            "member_change{kind=\"move\"} 1",
            "problem{kind=\"zones\"} 0",
        ],
    );

    cluster.ok(&["member", "replace", "1", &present]);
    wait_until("the move is gone", || {
        health(&cluster)["changes"] == json!([])
    });
    wait_for_metrics(&cluster, 0, &["member_change{kind=\"move\"} 0"]);
}
