//! Target for the lines between a scratch cluster's controller and its node daemons.

use mcomp_launch::scratch::fuzzing::LINES;
use serde_json::json;

use crate::Seed;

/// A launch spec, an announcement or a message. What is accepted is written as a single line, which
/// keeps its meaning when it is read again.
pub fn node_daemon_line(data: &[u8]) {
    for reencode in LINES {
        if let Some(line) = reencode(data) {
            assert_eq!(line.lines().count(), 1, "{line:?}");
            assert_eq!(reencode(line.as_bytes()), Some(line));
        }
    }
}

/// The seeds of [`node_daemon_line`].
pub fn node_daemon_line_seeds() -> Vec<Seed> {
    let key = "1".repeat(64);
    let spec = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "secret": format!("client {key}\nnode {}\nadmin {}\n", "2".repeat(64), "3".repeat(64)),
        "launcher": "slurm",
        "network": {"interface": "ib0"},
        "ports": {"range": {"first": 9000, "last": 9100}, "servers": 1},
        "outage_timeout": {"secs": 300, "nanos": 0},
        "batch_job": "17",
        "running": {
            "name": "scratch-1",
            "config": "[cluster]\n",
            "server_daemons": ["10.0.0.2:7", "[fe80::1%3]:8"],
            "controller_daemon": "10.0.0.1:9",
        },
    });
    let prepared = json!({"Prepared": {
        "ports": [7401, 7402],
        "daemon_port": 9,
        "free_memory": {"bytes": 4096, "limit": "a cgroup"},
        "on_demand": {"machine_bytes": 8192, "max_k": 4096},
    }});
    let plan = json!({"SaveIfOrphaned": {
        "folder": "/saved",
        "occasion": {"Orphaned": {"is_always_valid": true, "newest_at_start": null}},
        "baseline": null,
        "machines": [["10.0.0.2:7", [0, 1]]],
        "own_index": 0,
    }});
    let status =
        json!({"lost_servers": [1], "contact": "Silent", "progress": 2, "has_saved": false});
    let announcement = "Welcome!mcomp node daemon listens at 10.0.0.1:7 [fe80::1%3]:8";
    let mut lines = vec![
        ("launch_spec", spec.to_string()),
        ("announcement", announcement.to_owned()),
        ("status", status.to_string()),
    ];
    let messages: &[(&str, &str)] = &[
        ("plan", &plan.to_string()),
        ("dismiss", r#""Dismiss""#),
        (
            "prepare",
            r#"{"Prepare":{"cluster":"scratch-1","ip":"::1","ports":2}}"#,
        ),
        (
            "start",
            r#"{"Start":{"config":"[cluster]\n","ids":[0],"shared_key":"a","takes_folder":true}}"#,
        ),
        ("watch", r#"{"Watch":{"pid":300}}"#),
        ("revive", r#""Revive""#),
        ("lost", r#"{"Lost":{"servers":[1]}}"#),
        ("prepared", &prepared.to_string()),
        ("allocated", r#"{"Allocated":{"bytes":4096}}"#),
        ("terminated", r#"{"Terminated":"Machine"}"#),
        (
            "respawn",
            r#"{"Respawn":{"Lost":{"server":1,"reason":"killed"}}}"#,
        ),
        ("failed", r#"{"Failed":{"reason":"no room"}}"#),
    ];
    for &(name, message) in messages {
        lines.push((name, format!("[1,{message}]")));
    }
    let mut seeds = Vec::new();
    for (name, line) in lines {
        let line = format!("{line}\n").into_bytes();
        let is_valid = LINES.iter().any(|reencode| reencode(&line).is_some());
        assert!(is_valid, "the seed {name} is outdated");
        seeds.push((name, line));
    }
    seeds
}
