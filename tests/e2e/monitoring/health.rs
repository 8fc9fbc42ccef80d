//! Health of real clusters: what servers report about themselves, and that a ready server is one
//! whose neighbour may stop.

/// Voters, zones and changes of the servers.
mod members;

/// The age of snapshots, and their schedule.
mod schedule;

/// Segments that lose their file.
mod segments;

/// The key of a client, another user, and the web page.
mod viewers;

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::Signal;

use crate::harness::{Cluster, Rule, Setup, StopOnDrop, wait_until};
use crate::monitoring::metrics::{http, request, with_http};

/// Memory of each server.
const K: u64 = 512 << 10;

fn is_ready(cluster: &Cluster, id: u32) -> bool {
    request(&http(cluster, id), "GET", "/readyz").0 == "HTTP/1.1 200 OK"
}

fn wait_until_ready(cluster: &Cluster) {
    wait_until("all servers are ready", || {
        (0..cluster.n).all(|id| is_ready(cluster, id))
    });
}

/// Restarts each server without its memory and metadata, and looks only at its `/readyz` before the
/// next one.
fn reboot_all_in_turn(n: u32) {
    let mut cluster = with_http(
        Setup::new(n, &K.to_string())
            .replicated(n)
            .with("[snapshot]\nevery = \"off\""),
    );
    for id in 0..n {
        cluster.start_server(id);
    }
    wait_until_ready(&cluster);
    let client = cluster.client();
    let address = cluster.ok(&["alloc", "100", "--name", "ledger"]);
    let mut data = vec![0; (u64::from(n) * K) as usize];
    fastrand::Rng::with_seed(1).fill(&mut data);
    client.write_at(0, &data).expect("a write");
    for id in 0..n {
        cluster.stop_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("the memory");
        let own = format!("{}.{id}.", cluster.name);
        for file in fs::read_dir(cluster.metadata_dir())
            .expect("a folder")
            .flatten()
        {
            if file.file_name().to_string_lossy().starts_with(&own) {
                fs::remove_file(file.path()).expect("a metadata file");
            }
        }
        cluster.start_server(id);
        wait_until("the server is ready", || is_ready(&cluster, id));
    }
    assert!(
        cluster
            .client()
            .read_vec(0, data.len() as u64)
            .expect("a read")
            == data,
        "bytes are lost"
    );
    let listed = String::from_utf8(cluster.ok(&["stat", "ledger"])).expect("text");
    let address = String::from_utf8(address).expect("text");
    assert!(
        listed.contains(address.trim()),
        "{listed} is not at {address}"
    );
}

#[test]
fn three_servers_that_reboot_in_turn_lose_nothing() {
    reboot_all_in_turn(3);
}

#[test]
fn five_servers_that_reboot_in_turn_lose_nothing() {
    reboot_all_in_turn(5);
}

#[test]
fn a_busy_cluster_has_no_problems() {
    const THREADS: u64 = 32;
    let setup = Setup::new(3, &K.to_string())
        .replicated(3)
        .with("[snapshot]\nevery = \"off\"");
    let cluster = setup.start_servers();
    let client = cluster.client();
    let problems = || {
        client
            .admin()
            .statuses()
            .into_iter()
            .flat_map(|status| status.expect("a status").problems)
    };
    wait_until("the cluster has no problems", || {
        problems().next().is_none()
    });
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&is_done);
        for thread in 0..THREADS {
            let (client, is_done) = (&client, &is_done);
            scope.spawn(move || {
                for address in (0..3 * K).step_by(4096).cycle().skip(7 * thread as usize) {
                    if is_done.load(Ordering::Relaxed) {
                        return;
                    }
                    client
                        .write_at(address, &[thread as u8; 4096])
                        .expect("a write");
                }
            });
        }
        let found: Vec<_> = (0..40)
            .flat_map(|_| problems().collect::<Vec<_>>())
            .collect();
        assert_eq!(found, []);
    });
}

/// Waits until `health` or `ok-to-stop` exits with `code`, and returns its output. The verdict is
/// rightly worse during an election, which a killed leader or a stall of a second can start.
fn await_verdict(cluster: &Cluster, code: i32, args: &[&str]) -> String {
    let mut printed = String::new();
    wait_until(&format!("mcomp {args:?} exits with {code}"), || {
        let output = cluster.run(args);
        let text = String::from_utf8(output.stdout).expect("text");
        if text != printed {
            eprint!("{text}");
            printed = text;
        }
        output.status.code() == Some(code)
    });
    printed
}

#[test]
fn smoke_health_and_ok_to_stop_name_the_reasons() {
    const GONE: &str = "another server is gone";
    const BACK: &str = "another server is back";
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .with("[snapshot]\nevery = \"off\"")
        .start_servers();
    let text = |output: std::process::Output| String::from_utf8(output.stdout).expect("text");
    let client = cluster.client();
    let is_ready = |id| {
        client
            .admin()
            .status(id)
            .is_ok_and(|status| status.is_ready())
    };
    wait_until("all servers are ready", || (0..3).all(is_ready));
    let found = await_verdict(&cluster, 0, &["health"]);
    assert!(found.starts_with("OK: "), "{found}");
    for id in 0..3 {
        await_verdict(&cluster, 0, &["ok-to-stop", &id.to_string()]);
    }

    cluster.kill_server(1);
    wait_until("the others notice it", || !is_ready(0) && !is_ready(2));
    assert!(!cluster.run(&["health"]).status.success());
    let found = await_verdict(&cluster, 1, &["health"]);
    assert!(
        found.starts_with("DEGRADED: ") && found.contains("server 1, unreachable: "),
        "{found}"
    );
    // The path is quoted if $TMPDIR has special characters.
    let found = found.replace('\'', "");
    assert!(found.contains("`mcomp server --id 1 --config /"), "{found}");
    // During an election, server 2 doesn't count as a voter either.
    wait_until("only server 2 would be left to vote", || {
        let found = text(cluster.exits(75, &["ok-to-stop", "0"]));
        assert!(
            found.contains("the memory of server 0 has 1 of 3 copies"),
            "{found}"
        );
        found.contains("the metadata have 1 of 3 voters")
    });
    await_verdict(&cluster, 0, &["ok-to-stop", "1"]);

    // What server 0 has logged about server 1, in order.
    let changes = |cluster: &Cluster| -> Vec<&'static str> {
        let log = cluster.log("server", 0);
        log.lines()
            .filter(|line| line.contains("server=1"))
            .filter_map(|line| [GONE, BACK].into_iter().find(|what| line.contains(what)))
            .collect()
    };
    // The monitor looks once a second, so it may miss a shorter absence.
    wait_until("server 0 logs the loss", || {
        changes(&cluster).last() == Some(&GONE)
    });
    cluster.start_server(1);
    wait_until("all servers are ready", || (0..3).all(is_ready));
    wait_until("server 0 logs the return", || {
        changes(&cluster).last() == Some(&BACK)
    });
    // Each change is logged once. A stall of server 1 counts as another absence.
    let logged = changes(&cluster);
    assert_eq!(logged[0], GONE);
    assert!(
        logged.windows(2).all(|pair| pair[0] != pair[1]),
        "{logged:?}"
    );

    cluster.kill_server(1);
    cluster.kill_server(2);
    let found = text(cluster.exits(69, &["health", "--json"]));
    let found: serde_json::Value = serde_json::from_str(&found).expect("JSON");
    assert_eq!(found["health"], "DOWN", "{found}");
}

/// A frozen server keeps its connections, so only missing messages show that it is gone.
#[test]
fn a_frozen_server_is_a_problem_of_the_others() {
    let cluster = with_http(Setup::new(3, "64KiB").with("[snapshot]\nevery = \"off\""));
    let mut cluster = cluster;
    for id in 0..3 {
        cluster.start_server(id);
    }
    wait_until_ready(&cluster);
    cluster.freeze_server(2);
    wait_until("the others notice it", || {
        (0..2).all(|id| !is_ready(&cluster, id))
    });
    let (_, _, body) = request(&http(&cluster, 0), "GET", "/readyz");
    assert!(
        body.contains("peer_gone: no messages arrive from server 2"),
        "{body}"
    );
    let (_, _, metrics) = request(&http(&cluster, 0), "GET", "/metrics");
    assert!(
        metrics.contains("\nmcomp_problem{kind=\"peer_gone\"} 1\n"),
        "{metrics}"
    );
    cluster.signal_server(2, Signal::CONT);
    wait_until_ready(&cluster);
}

#[test]
fn servers_know_of_a_snapshot_that_fails_before_its_cut() {
    let mut cluster = Setup::new(2, "64KiB")
        .with("[snapshot]\nevery = \"off\"")
        .start();
    let client = cluster.client();
    let problems = |id| client.admin().status(id).expect("a status").problems;
    wait_until("the cluster has no problems", || {
        problems(0).is_empty() && problems(1).is_empty()
    });
    cluster.kill_snapshotter(1);
    assert!(!cluster.run(&["snapshot", "create"]).status.success());
    for id in 0..2 {
        assert!(
            problems(id)
                .iter()
                .any(|problem| problem.text.contains("snapshot process 1")),
            "{:?}",
            problems(id)
        );
    }
    cluster.start_snapshotter(1);
    cluster.ok(&["snapshot", "create"]);
    assert_eq!([problems(0), problems(1)], [[], []]);
}

#[test]
fn timed_status_fails_if_the_servers_cannot_reach_each_other() {
    let cluster = Setup::new(2, "64KiB").breakable().start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["status"]);
    for (from, to) in [(0, 1), (1, 0)] {
        cluster.network().set_rule(from, to, Rule::LoseMetadata);
    }
    wait_until("status says what health says", || {
        cluster.run(&["status"]).status.code() == Some(69)
    });
    assert_eq!(cluster.run(&["health"]).status.code(), Some(69));
}
