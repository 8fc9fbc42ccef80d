//! `mcomp member remove`: the last server leaves, and nothing that a program needs leaves with it.

use std::fs;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Error, Outcome};
use serde_json::{Value, json};

use crate::harness::{Cluster, Setup, StopOnDrop, TIMEOUT, wait_until};

const BLOCK: u64 = 4096;
const K: u64 = 128 << 10;

/// Servers with timeouts that a loaded machine does not reach.
fn setup(n: u32, replicas: u32) -> Setup {
    let lines =
        "[client]\ntimeout = \"30s\"\n[mapping]\nlease = \"2min\"\n[snapshot]\nhold_max = \"5s\"";
    Setup::new(n, "128KiB").replicated(replicas).with(lines)
}

fn member(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[&["member", "--json"], args].concat())).expect("JSON")
}

/// Removes the last server, which runs. Its process must end by itself, and leave no file.
fn remove(cluster: &mut Cluster, id: u32, more: &[&str]) {
    let reply = member(cluster, &[&["remove"], more].concat());
    assert_eq!(
        [&reply["server"], &reply["n"], &reply["done"]],
        [&json!(id), &json!(id), &json!(true)],
        "{reply}"
    );
    cluster.await_end_of_server(id);
    let log = cluster
        .metadata_dir()
        .join(format!("{}.{id}.redb", cluster.name));
    assert!(
        !cluster.segment_path(id).exists() && !log.exists(),
        "the files of server {id} remain"
    );
}

/// Expects that a removal is rejected with this exit code and this reason.
#[track_caller]
fn is_rejected(cluster: &Cluster, args: &[&str], code: i32, reason: &str) {
    let output = cluster.exits(code, &[&["member", "remove"], args].concat());
    assert!(
        String::from_utf8_lossy(&output.stderr).contains(reason),
        "{output:?}"
    );
}

fn on_servers(name: &str, servers: &[u32]) -> AllocationSpec {
    let parts: Vec<_> = servers.iter().map(|server| (*server, BLOCK)).collect();
    AllocationSpec {
        size: parts.len() as u64 * BLOCK,
        name: Some(name.to_owned()),
        parts,
        ..AllocationSpec::default()
    }
}

/// Contents that depend on the address.
fn contents(len: u64) -> Vec<u8> {
    (0..len).map(|at| (at / 7 + at / BLOCK) as u8).collect()
}

#[track_caller]
fn is_beyond_the_end(client: &Client, addr: u64) {
    for error in [
        client.read_vec(addr, 8).err(),
        client.write_at(addr, b"lost").err(),
    ] {
        assert!(matches!(error, Some(Error::OutOfRange { .. })), "{error:?}");
    }
}

#[test]
fn a_server_stays_while_its_memory_is_in_use() {
    for replicas in [1, 3] {
        let mut cluster = setup(4, replicas).start_servers();
        let client = cluster.client();
        let session = client.session_with_ttl(TIMEOUT).expect("a session");
        is_rejected(
            &cluster,
            &["1"],
            64,
            "remove server 3, and move server 1 to its place",
        );
        is_rejected(&cluster, &["4"], 64, "there is no server 4");
        let split = session
            .allocate(on_servers("grid", &[0, 3]))
            .expect("memory");
        let grid = client.open_allocation(&split).expect("a handle");
        grid.fill(0, 2 * BLOCK, 7).expect("a write");
        is_rejected(&cluster, &["--discard"], 1, "\"grid\"");
        let mapping = (replicas == 1).then(|| client.map("grid").expect("a mapping"));
        session.free_named("grid").expect("a free");
        if mapping.is_some() {
            is_rejected(&cluster, &[], 1, "still mapped");
        }
        drop(mapping);
        // The reply to this free shows that the server has applied the earlier entries.
        session
            .allocate(on_servers("next", &[3]))
            .and_then(|_| session.free_named("next"))
            .expect("a free");
        // The same block as the freed extent.
        client.write_at(3 * K + 9, b"plain").expect("a write");
        is_rejected(
            &cluster,
            &[],
            1,
            &format!("written block at address {}", 3 * K),
        );
        assert_eq!(
            client.read_vec(3 * K + 9, 5).expect("the memory is open"),
            b"plain"
        );
        let again = session
            .allocate(on_servers("again", &[3]))
            .expect("allocations continue");
        client
            .fill(again.addr, BLOCK, 8)
            .expect("a write by its address");
        session.free_named("again").expect("a free");
        remove(&mut cluster, 3, &[]);
        is_beyond_the_end(&client, 3 * K);
        assert_eq!(
            member(&cluster, &["remove", "3"])["done"],
            json!(true),
            "a repetition changes nothing"
        );
        assert_eq!(client.present_size().expect("a size"), 3 * K);
        if replicas == 3 {
            is_rejected(&cluster, &[], 64, "each block needs 3");
        }
    }
}

/// A program switches a word between 0 and 1, so a check may or may not find a written block.
#[test]
fn no_acknowledged_write_leaves_with_a_server() {
    for replicas in [1, 3] {
        let mut cluster = setup(4, replicas).start_servers();
        let (client, stop) = (cluster.client(), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let _stop = StopOnDrop(&stop);
            let writer = scope.spawn(|| {
                let mut value = 0u64;
                while !stop.load(Relaxed) {
                    match client.write_at(3 * K, &(1 - value).to_le_bytes()) {
                        Ok(()) => value = 1 - value,
                        Err(error) => return Some((value, error)),
                    }
                    std::thread::sleep(std::time::Duration::from_millis(1));
                }
                None
            });
            wait_until("a check finds the word at 0", || {
                cluster.run(&["member", "remove", "3"]).status.success()
            });
            wait_until("the writer gets an error", || writer.is_finished());
            let (value, error) = writer.join().expect("no panic").expect("an error");
            // With replicas, a write may be on its way when the memory closes.
            let is_open = replicas > 1 && error.outcome() == Outcome::Unknown;
            assert!(
                is_open || value == 0 && matches!(error, Error::OutOfRange { .. }),
                "{value} is lost: {error:?}"
            );
        });
        cluster.await_end_of_server(3);
    }
}

#[test]
fn a_dead_server_is_removed_and_returns_without_its_bytes() {
    for replicas in [1, 3] {
        let mut cluster = setup(4, replicas).start_servers();
        let (client, data) = (cluster.client(), contents(4 * K));
        client.write_at(0, &data).expect("a write");
        cluster.kill_server(3);
        match replicas {
            1 => is_rejected(&cluster, &[], 69, "--discard"),
            _ => is_rejected(&cluster, &[], 1, "--discard"),
        }
        assert_eq!(
            member(&cluster, &["remove", "--discard"])["done"],
            json!(true)
        );
        is_beyond_the_end(&client, 3 * K);
        // It still has its segment and its log.
        cluster.start_server(3);
        assert_eq!(
            member(&cluster, &["add", &cluster.address(3)])["done"],
            json!(true)
        );
        let expected = [&data[..3 * K as usize], &[0; K as usize]].concat();
        assert!(client.read_vec(0, 4 * K).expect("a read") == expected);
        for victim in (0..4).filter(|_| replicas > 1) {
            cluster.kill_server(victim);
            assert!(
                client.read_vec(0, 4 * K).expect("two of three") == expected,
                "without server {victim}"
            );
            cluster.start_server(victim);
        }
    }
}

#[test]
fn a_removal_ends_while_another_server_is_down() {
    let mut cluster = setup(5, 1).start_servers();
    cluster.kill_server(2);
    let output = cluster.exits(0, &["member", "remove", "4", "--timeout", "30s"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("keep the process"),
        "{output:?}"
    );
    cluster.start_server(2);
    cluster.await_end_of_server(4);
}

/// Both programs have used server 3, and make no call until its old machine runs again.
#[test]
fn idle_programs_follow_a_removal() {
    let mut cluster = setup(4, 1).start_servers();
    let (first, second) = (cluster.client(), cluster.remote_client());
    for client in [&first, &second] {
        client.write_at(3 * K, b"old").expect("a write");
    }
    cluster.kill_server(3);
    let output = cluster.exits(0, &["member", "remove", "--discard"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("mcomp purge"),
        "{output:?}"
    );
    cluster.start_server(3);
    is_beyond_the_end(&first, 3 * K);
    member(&cluster, &["add", &cluster.address(3)]);
    assert_eq!(second.read_vec(3 * K, 3).expect("a read"), [0; 3]);
}

/// The servers with copies that move are killed, and so is the one that leaves. Afterwards a
/// snapshot needs those copies.
#[test]
fn a_removal_continues_after_kills() {
    let mut cluster = setup(4, 3).start_servers();
    let (client, data) = (cluster.client(), contents(3 * K));
    client.write_at(0, &data).expect("a write");
    member(&cluster, &["remove", "--no-wait"]);
    for victim in [0, 3, 1] {
        cluster.kill_server(victim);
    }
    for id in 0..2 {
        cluster.start_server(id);
    }
    assert_eq!(member(&cluster, &["remove", "3"])["done"], json!(true));
    cluster.kill_server(2);
    assert!(client.read_vec(0, 3 * K).expect("two of three") == data);
    for id in 0..2 {
        cluster.start_snapshotter(id);
    }
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    cluster.start_server(2);
    cluster.wait_until_serving();
    client.fill(0, 3 * K, 9).expect("a write");
    cluster.ok(&["restore", path.trim()]);
    assert!(cluster.client().read_vec(0, 3 * K).expect("a read") == data);
}

#[test]
fn a_cluster_shrinks_to_one_server_and_restores_what_fits() {
    let mut cluster = setup(3, 1).start();
    let client = cluster.client();
    let create = |cluster: &Cluster, more: &[&str]| {
        let path = cluster.ok(&[&["snapshot", "create"], more].concat());
        String::from_utf8(path).expect("a path").trim().to_owned()
    };
    client.write_at(5, b"first").expect("a write");
    let fitting = create(&cluster, &[]);
    client.write_at(2 * K, b"far").expect("a write");
    assert_eq!(
        client.read_vec(2 * K, 3).expect("a read from the segment"),
        b"far"
    );
    let larger = create(&cluster, &["--incremental"]);
    remove(&mut cluster, 2, &["--discard"]);
    is_beyond_the_end(&client, 2 * K);
    remove(&mut cluster, 1, &[]);
    is_rejected(&cluster, &[], 64, "the only one");
    create(&cluster, &["--incremental"]);
    assert!(!cluster.log("snapshotter", 0).contains("memory was lost"));
    let advice = String::from_utf8(cluster.run(&["doctor"]).stdout).expect("text");
    assert!(
        advice.contains("server 1 was removed") && !advice.contains("member add"),
        "{advice}"
    );
    for id in 1..3 {
        cluster.await_end_of_snapshotter(id);
    }
    client.write_at(5, b"later").expect("a write");
    let later = create(&cluster, &["--incremental"]);
    let output = cluster.run(&["restore", &larger]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("this cluster has only"),
        "{output:?}"
    );
    for (path, text) in [(fitting, b"first"), (later, b"later")] {
        cluster.ok(&["restore", &path]);
        assert_eq!(cluster.client().read_vec(5, 5).expect("a read"), text);
    }
    cluster.stop_server(0);
    cluster.start_server(0);
    cluster.ok(&["fill", "0", "4096", "0"]);
    cluster.ok(&["alloc", "8"]);
    assert!(
        fs::read_dir(cluster.metadata_dir())
            .expect("a folder")
            .flatten()
            .all(|file| {
                file.file_name()
                    .to_string_lossy()
                    .starts_with(&format!("{}.0.", cluster.name))
            })
    );
}
