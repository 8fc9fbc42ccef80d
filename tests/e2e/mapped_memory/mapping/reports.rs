//! Commands, metrics and the data of the web page show an expired pager, and only while it is
//! expired.

use rustix::process::Signal;
use serde_json::{Value, json};

use super::machines::Machines;
use super::program::Program;
use super::{BLOCK, read_word, report};
use crate::harness::{Cluster, Setup, freeze, send_signal, wait_until};
use crate::monitoring::metrics::{http, samples, with_http};

/// One server with a short lease.
fn machines() -> Machines {
    let mut cluster = with_http(Setup::new(1, "1MiB").with("[mapping]\nlease = \"2s\""));
    cluster.start_server(0);
    cluster.wait_until_ready();
    Machines::named(cluster)
}

fn text(cluster: &Cluster, args: &[&str]) -> String {
    String::from_utf8(cluster.run(args).stdout).expect("text")
}

fn health(cluster: &Cluster) -> Value {
    serde_json::from_str(&text(cluster, &["health", "--json"])).expect("JSON")
}

/// The report about the pager of machine 1, or null.
fn listed_pager(cluster: &Cluster) -> Value {
    let listed = report(cluster, "ls");
    let mut pagers = listed["pagers"].as_array().expect("a list").iter();
    pagers
        .find(|pager| pager["machine"] == "machine-1")
        .cloned()
        .unwrap_or_default()
}

/// Freezes the pager of machine 1 until it has expired.
fn expire(machines: &mut Machines) {
    freeze(machines.pager(1).id());
    wait_until("the pager has expired", || {
        listed_pager(&machines.cluster)["is_expired"] == true
    });
}

fn thaw(machines: &mut Machines) {
    send_signal(machines.pager(1).id(), Signal::CONT);
    wait_until("the pager is live", || {
        listed_pager(&machines.cluster)["is_expired"] == false
    });
}

/// Lets the pager of machine 1 expire while it may store to the first block.
fn expire_writer(machines: &mut Machines, program: &mut Program) {
    // On a loaded machine, write-back may return the block before the freeze.
    for _ in 0..5 {
        program.ok("store 0 7");
        expire(machines);
        if listed_pager(&machines.cluster)["poisoned_blocks"] == 1 {
            return;
        }
        thaw(machines);
    }
    panic!("the pager has no poisoned block");
}

#[test]
fn an_expired_pager_is_a_problem_only_with_poisoned_blocks() {
    let mut machines = machines();
    let mut program = machines.program(1);
    expire_writer(&mut machines, &mut program);

    let cluster = &machines.cluster;
    let degraded = health(cluster);
    let [problem] = &degraded["problems"].as_array().expect("a list")[..] else {
        panic!("{degraded}")
    };
    assert_eq!(
        [&degraded["health"], &problem["kind"]],
        ["DEGRADED", "expired_pager"]
    );
    assert!(
        degraded["pagers"]["oldest_store_ms"].as_u64() >= Some(2000),
        "{degraded}"
    );
    let facts = [
        "\"machine-1\" has been expired for",
        "1 poisoned block",
        "will be expelled in",
        "accept-loss",
        "the oldest store",
    ];
    let has_facts = |said: &str| facts.iter().all(|fact| said.contains(fact));
    let said = text(cluster, &["health"]);
    assert!(has_facts(&said), "{said}");
    // `top` waits only a second for a server.
    wait_until("top shows the pager", || {
        has_facts(&text(cluster, &["top"]))
    });
    wait_until("the page has the summary", || {
        text(cluster, &["top", "--json"]).contains("waiting for an expired pager")
    });
    assert!(!text(cluster, &["status"]).contains("torn"));
    assert!(
        (1..600_000).contains(
            &listed_pager(cluster)["expel_in_ms"]
                .as_u64()
                .expect("a number")
        )
    );
    assert!(text(cluster, &["map", "ls"]).contains("machine-1  0       expired"));
    let metrics = samples(&http(cluster, 0));
    let names = [
        "pagers{state=\"expired\"}",
        "problem{kind=\"expired_pager\"}",
        "poisoned_blocks",
        "ready",
        "torn_blocks",
    ];
    assert_eq!(
        names.map(|name| metrics[&format!("mcomp_{name}")]),
        [1.0, 1.0, 1.0, 1.0, 0.0]
    );
    assert!(metrics["mcomp_oldest_store_age_seconds"] >= 2.0);

    thaw(&mut machines);
    assert_eq!(health(&machines.cluster)["health"], "OK");
    assert_eq!(program.ask("load 0"), "7");

    // Now the pager has only a copy.
    expire(&mut machines);
    let harmless = health(&machines.cluster);
    assert_eq!(harmless["health"], "OK");
    assert_eq!(
        harmless["pagers"],
        json!({"expired_machines": ["machine-1"], "oldest_store_ms": null})
    );
    assert!(text(&machines.cluster, &["health"]).contains("pagers: expired on \"machine-1\""));
    thaw(&mut machines);
}

#[test]
fn accept_loss_names_the_pagers_that_it_expels() {
    let mut machines = machines();
    let mut program = machines.program(1);
    expire_writer(&mut machines, &mut program);

    let cluster = &machines.cluster;
    assert!(
        read_word(&cluster.client(), BLOCK).is_ok(),
        "other blocks can be read"
    );
    let accepted = cluster.run(&["map", "accept-loss"]);
    assert_eq!(accepted.stdout, b"accepted the older bytes of 1 block\n");
    assert!(
        String::from_utf8_lossy(&accepted.stderr)
            .contains("expired pager of machine \"machine-1\""),
        "{accepted:?}"
    );
    assert_eq!(listed_pager(cluster), Value::Null);
    assert_eq!(health(cluster)["health"], "OK");
}
