//! Servers are added to a running cluster, while clients still have the old mcomp.cfg.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::meta::AllocationSpec;
use mcomp_snapshot::file::Chain;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::replaced_servers::add_repeatedly;
use super::{BLOCK, K, SERVERS, lose_memory, setup};
use crate::harness::{
    Cluster, Setup, StopOnDrop, TIMEOUT, config_at, mcomp, scaled, seed, wait_until,
};

/// Bytes of memory in each server.
const K_BYTES: u64 = 64 << 10;

/// Adds a server to mcomp.cfg, starts it, and begins to add it to the cluster.
fn start_adding(cluster: &mut Cluster, setup: Setup) -> u32 {
    let id = cluster.n;
    cluster.add_server_to_config(setup);
    cluster.start_server(id);
    let reply = add(cluster, id, &["--no-wait"]);
    assert_eq!(
        (&reply["outcome"], &reply["server"]),
        (&json!("ok"), &json!(id)),
        "{reply}"
    );
    id
}

/// Runs `mcomp member add`, which also waits for an addition that is in progress.
fn add(cluster: &Cluster, id: u32, more: &[&str]) -> Value {
    let address = cluster.address(id);
    let args = [&["member", "add", &address, "--json"], more].concat();
    serde_json::from_slice(&cluster.ok(&args)).expect("JSON")
}

/// Contents that depend on the address.
fn contents(len: u64) -> Vec<u8> {
    (0..len).map(|at| (at / 7 + at / BLOCK) as u8).collect()
}

fn bytes(size: u64) -> AllocationSpec {
    AllocationSpec {
        size,
        ..AllocationSpec::default()
    }
}

/// Bytes at the start of each server's memory that contain counters.
const COUNTERS_LEN: u64 = 8 * BLOCK;

/// Two servers are added one after the other. Meanwhile servers are killed at random, and some
/// restart with the old mcomp.cfg.
#[test]
fn servers_are_added_under_load_and_kills() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let old_config = cluster.dir.path().join("old.cfg");
    fs::copy(cluster.config_path(), &old_config).expect("mcomp.cfg is there");
    let client = cluster.client();
    let data = contents(3 * K_BYTES);
    for part in 0..3 {
        let from = part * K_BYTES + COUNTERS_LEN;
        let until = (part + 1) * K_BYTES;
        client
            .write_at(from, &data[from as usize..until as usize])
            .expect("three of three");
    }
    let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let mut random = fastrand::Rng::with_seed(seed());
    std::thread::scope(|scope| {
        let adders: Vec<_> = (0..6)
            .map(|thread: u64| {
                let (client, done, stop) = (client.clone(), &done, &stop);
                scope.spawn(move || {
                    add_repeatedly(
                        &client,
                        thread / 2 * K_BYTES + thread % 2 * BLOCK,
                        done,
                        stop,
                    )
                })
            })
            .collect();
        let _stop = StopOnDrop(&stop);
        for _ in 0..2 {
            let id = start_adding(&mut cluster, setup());
            for _ in 0..scaled(4) {
                let enough = done.load(Relaxed) + random.u64(..30);
                wait_until("clients are at work", || {
                    done.load(Relaxed) >= enough || stop.load(Relaxed)
                });
                let victim = random.u32(..=id);
                cluster.kill_server(victim);
                if victim < SERVERS && random.bool() {
                    drop(cluster.start_server_elsewhere(victim, &old_config, &[]))
                } else {
                    cluster.start_server(victim)
                }
            }
            let reply = add(&cluster, id, &[]);
            assert_eq!(
                (&reply["done"], &reply["n"]),
                (&json!(true), &json!(id + 1)),
                "{reply}"
            );
        }
        stop.store(true, Relaxed);
        for (thread, adder) in (0..).zip(adders) {
            let (acknowledged, unknown) = adder.join().expect("a client without errors");
            let addr = thread / 2 * K_BYTES + thread % 2 * BLOCK;
            let found = cluster
                .client()
                .fetch_add(addr, 0)
                .expect("all of them are there");
            assert!(
                (acknowledged..=acknowledged + unknown).contains(&found),
                "{found} of {acknowledged} to {}",
                acknowledged + unknown
            );
        }
    });
    let grown = cluster.client();
    assert_eq!(grown.size(), 5 * K_BYTES);
    for part in 0..3 {
        let (from, len) = (part * K_BYTES + COUNTERS_LEN, K_BYTES - COUNTERS_LEN);
        let wanted = &data[from as usize..(from + len) as usize];
        for client in [&client, &grown] {
            assert!(
                client.read_vec(from, len).expect("five of five") == wanted,
                "part {part}"
            );
        }
    }
    assert!(
        grown
            .read_vec(3 * K_BYTES, 2 * K_BYTES)
            .expect("five of five")
            .iter()
            .all(|byte| *byte == 0)
    );
    save_and_restore(&mut cluster, &old_config);
    check_loss_of_each_server(&mut cluster);
    // Replicas have moved to servers that this mcomp.cfg does not list.
    let older = mcomp_client::Cluster::connect(&config_at(&old_config)).expect("a client");
    for victim in 0..cluster.n {
        cluster.kill_server(victim);
        assert!(
            older
                .read_vec(0, 3 * K_BYTES)
                .expect("a majority of each block")
                == contents(5 * K_BYTES)[..3 * K_BYTES as usize]
        );
        cluster.start_server(victim);
        cluster.wait_until_serving();
    }
}

/// Restores a snapshot with the old mcomp.cfg.
fn restore_with(old_config: &Path, snapshot: &str) {
    let output = mcomp(&["restore", snapshot.trim(), "--config"])
        .arg(old_config)
        .output()
        .expect("mcomp runs");
    assert!(output.status.success(), "{output:?}");
}

/// A snapshot and a restore cover all servers, also if the command has the old mcomp.cfg.
fn save_and_restore(cluster: &mut Cluster, old_config: &Path) {
    for id in 0..cluster.n {
        cluster.start_snapshotter(id);
    }
    let path = create_with(old_config);
    assert_eq!(Chain::open(path.trim()).expect("a snapshot").meta().n(), 5);
    let client = cluster.client();
    let kept = client.read_vec(0, client.size()).expect("five of five");
    client.fill(0, client.size(), 9).expect("five of five");
    restore_with(old_config, &path);
    assert!(
        cluster
            .client()
            .read_vec(0, client.size())
            .expect("five of five")
            == kept
    );
}

/// The path of a new snapshot, requested with this mcomp.cfg.
fn create_with(config: &Path) -> String {
    mcomp_snapshot::create(&config_at(config), false, &mut |_| {})
        .expect("a snapshot")
        .path
}

/// Checks that all data survives when any one server loses its memory.
fn check_loss_of_each_server(cluster: &mut Cluster) {
    let client = cluster.client();
    let data = contents(client.size());
    client.write_at(0, &data).expect("all are there");
    for victim in 0..cluster.n {
        cluster.kill_server(victim);
        assert!(
            client
                .read_vec(0, client.size())
                .expect("a majority of each block")
                == data,
            "without {victim}"
        );
        cluster.start_server(victim);
        lose_memory(cluster, victim);
        cluster.wait_until_serving();
    }
    assert!(client.read_vec(0, client.size()).expect("all are there") == data);
}

/// The new server is frozen, and then loses its memory while it receives data.
#[test]
fn a_new_server_may_lose_its_memory_while_it_joins() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data = contents(client.size());
    client.write_at(0, &data).expect("three of three");
    let id = start_adding(&mut cluster, setup());
    cluster.freeze_server(id);
    client
        .write_at(5, b"while it was cold")
        .expect("two of three, or three");
    cluster.signal_server(id, Signal::CONT);
    lose_memory(&mut cluster, id);
    let reply = add(&cluster, id, &[]);
    assert_eq!(reply["done"], json!(true), "{reply}");
    assert_eq!(
        client.read_vec(5, 17).expect("four of four"),
        b"while it was cold"
    );
    client.write_at(5, &data[5..22]).expect("four of four");
    assert!(client.read_vec(0, data.len() as u64).expect("four of four") == data);
    check_loss_of_each_server(&mut cluster);
}

#[test]
fn invalid_additions_are_rejected_without_an_effect() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let in_use = cluster.exits(64, &["member", "add", &cluster.address(2)]);
    assert!(
        String::from_utf8_lossy(&in_use.stderr).contains("is the address of server 2"),
        "{in_use:?}"
    );
    let unreachable = cluster.exits(69, &["member", "add", &cluster.address(3)]);
    assert!(
        String::from_utf8_lossy(&unreachable.stderr)
            .contains("First start `mcomp server --id 3` there"),
        "{unreachable:?}"
    );
    cluster.add_server_to_config(setup());
    cluster.start_server(3);
    // The new server is not a member yet, whatever mcomp.cfg says.
    cluster.ok(&["read", "0", "8"]);
    cluster.exits(64, &["read", &(3 * K_BYTES).to_string(), "8"]);
    cluster.kill_server(1);
    let dead = cluster.exits(69, &["member", "add", &cluster.address(3)]);
    assert!(
        String::from_utf8_lossy(&dead.stderr).contains("server 1 is unreachable"),
        "{dead:?}"
    );
    cluster.start_server(1);
    assert_eq!(add(&cluster, 3, &[])["done"], json!(true));
    assert_eq!(
        add(&cluster, 3, &[])["done"],
        json!(true),
        "repeating the command changes nothing"
    );
    assert_eq!(cluster.client().size(), 4 * K_BYTES);
}

/// Without replicas, the address space grows at once. A client with the old mcomp.cfg uses, saves
/// and restores all of it.
#[test]
fn smoke_a_cluster_without_replicas_grows_to_three_servers() {
    let mut cluster = Setup::new(1, K).start();
    let old_config = cluster.dir.path().join("old.cfg");
    fs::copy(cluster.config_path(), &old_config).expect("mcomp.cfg is there");
    let client = cluster.client();
    let session = client.session_with_ttl(TIMEOUT).expect("a session");
    let allocation = session.allocate(bytes(K_BYTES / 2)).expect("half of it");
    client
        .write_at(allocation.addr, b"before")
        .expect("one of one");
    let first = String::from_utf8(cluster.ok(&["snapshot", "create"]))
        .expect("a path")
        .trim()
        .to_owned();
    for id in 1..3 {
        assert_eq!(start_adding(&mut cluster, Setup::new(1, K)), id);
        assert_eq!(add(&cluster, id, &[])["n"], json!(id + 1));
    }
    client
        .write_at(allocation.addr + 6, b" and after")
        .expect("it knows this one");
    let larger = session
        .allocate(bytes(2 * K_BYTES))
        .expect("there is room by now");
    assert!(larger.addr + larger.size > K_BYTES, "{larger:?}");
    client
        .write_at(larger.addr, &contents(2 * K_BYTES))
        .expect("three of three");
    let missing = cluster.exits(69, &["snapshot", "create"]);
    assert!(
        String::from_utf8_lossy(&missing.stderr).contains("snapshot process 1"),
        "{missing:?}"
    );
    // The process of server 0 started with the old mcomp.cfg, and runs on.
    for id in 1..3 {
        cluster.start_snapshotter(id);
    }
    let path = create_with(&old_config);
    let grown = cluster.client();
    let kept = grown.read_vec(0, grown.size()).expect("three of three");
    assert_eq!(&kept[allocation.addr as usize..][..16], b"before and after");
    grown.fill(0, grown.size(), 9).expect("three of three");
    restore_with(&old_config, &first);
    assert!(
        cluster
            .client()
            .read_vec(K_BYTES, 2 * K_BYTES)
            .expect("three of three")
            .iter()
            .all(|byte| *byte == 0)
    );
    restore_with(&old_config, &path);
    let grown = cluster.client();
    assert!(grown.read_vec(0, grown.size()).expect("three of three") == kept);
    // All servers restart, one of them with the old mcomp.cfg.
    for id in 0..3 {
        cluster.kill_server(id);
    }
    drop(cluster.start_server_elsewhere(0, &old_config, &[]));
    for id in 1..3 {
        cluster.start_server(id);
    }
    wait_until("they have a leader", || cluster.client().session().is_ok());
    assert!(
        cluster
            .client()
            .read_vec(0, grown.size())
            .expect("three of three")
            == kept
    );
}

/// A server has lost its log, and its mcomp.cfg lists a server that is not a member yet. It must
/// get the members from the others.
#[test]
fn a_server_without_its_log_gets_the_members_from_others() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data = contents(client.size());
    client.write_at(0, &data).expect("three of three");
    cluster.add_server_to_config(setup());
    lose_log(&mut cluster, &client, 0);
    client
        .write_at(K_BYTES, &data[K_BYTES as usize..][..K_BYTES as usize])
        .expect("two of three, or three");
    cluster.start_server(3);
    add(&cluster, 3, &["--no-wait"]);
    lose_log(&mut cluster, &client, 0);
    lose_log(&mut cluster, &client, 1);
    assert_eq!(add(&cluster, 3, &[])["done"], json!(true));
    assert!(client.read_vec(0, data.len() as u64).expect("four of four") == data);
    check_loss_of_each_server(&mut cluster);
}

/// Kills a server, and starts it without its log.
fn lose_log(cluster: &mut Cluster, client: &mcomp_client::Cluster, victim: u32) {
    cluster.kill_server(victim);
    let log = cluster
        .metadata_dir()
        .join(format!("{}.{victim}.redb", cluster.name));
    fs::remove_file(log).expect("it had a log");
    cluster.start_server(victim);
    wait_until("the next server may lose its log", || {
        let is_ready = client
            .admin()
            .consensus(victim)
            .is_ok_and(|report| report.is_ready);
        is_ready
            && client
                .admin()
                .status(victim)
                .is_ok_and(|status| status.state == mcomp_client::admin::ServerState::Serving)
    });
}

/// With five replicas, four of each block's five may be on old servers, and any two servers may be
/// down.
#[test]
fn a_server_is_added_to_a_cluster_with_five_replicas() {
    let five = || Setup::new(5, "16KiB").replicated(5);
    let mut cluster = five().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let data = contents(client.size());
    client.write_at(0, &data).expect("five of five");
    let id = start_adding(&mut cluster, five());
    assert_eq!(add(&cluster, id, &[])["done"], json!(true));
    for victims in [[0, 1], [2, 3], [4, 5]] {
        for victim in victims {
            cluster.kill_server(victim);
        }
        assert!(
            client
                .read_vec(0, data.len() as u64)
                .expect("three of five")
                == data,
            "without {victims:?}"
        );
        for victim in victims {
            cluster.start_server(victim);
        }
        cluster.wait_until_serving();
    }
}

/// The new server dies before it has joined, and a server at another address takes its place.
#[test]
fn a_server_that_never_joined_can_be_replaced() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let id = start_adding(&mut cluster, setup());
    cluster.kill_server(id);
    // To join, it needs the log from the others, which are restarting. It may have been faster.
    let mut members = None;
    wait_until("the others have restarted", || {
        members = cluster.client().admin().members().ok();
        members.is_some()
    });
    let has_joined = members.is_some_and(|members| members.members.contains_key(&id));
    let _ = fs::remove_file(cluster.segment_path(id));
    let (ip, port) = (cluster.address(0), 7451);
    let address = format!("{}:{port}", ip.rsplit_once(':').expect("host:port").0);
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg is read");
    let other = cluster.dir.path().join("other.cfg");
    let metadata = "[metadata]\ndir = \"metadata-other\"\n";
    let text = text
        .split("[metadata]")
        .next()
        .expect("there is something before it");
    fs::write(
        &other,
        text.replace(&cluster.address(id), &address) + metadata,
    )
    .expect("it is written");
    drop(cluster.start_server_elsewhere(id, &other, &[]));
    let config = other.to_str().expect("a plain name");
    let output = mcomp(&["member", "add", &address, "--json", "--config", config])
        .output()
        .expect("mcomp runs");
    if has_joined {
        assert_eq!(
            output.status.code(),
            Some(75),
            "a server that has joined must be replaced: {output:?}"
        )
    } else {
        assert!(output.status.success(), "{output:?}");
        let reply: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(
            (&reply["done"], &reply["address"]),
            (&json!(true), &json!(address)),
            "{reply}"
        );
    }
}

#[test]
fn an_old_configuration_does_not_hide_an_added_server() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let old = cluster.dir.path().join("old.cfg");
    fs::copy(cluster.config_path(), &old).expect("a copy");
    let id = start_adding(&mut cluster, setup());
    assert_eq!(add(&cluster, id, &[])["done"], json!(true));
    let ok_to_stop = |server: &str| {
        let output = mcomp(&[
            "ok-to-stop",
            server,
            "--config",
            old.to_str().expect("a plain path"),
        ])
        .output();
        output.expect("mcomp runs").status.code()
    };
    wait_until("any server may stop", || {
        ["1", "3"].map(ok_to_stop) == [Some(0); 2]
    });
    cluster.kill_server(id);
    assert_eq!(ok_to_stop("1"), Some(75));
}
