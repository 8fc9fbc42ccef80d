//! Servers are replaced by others on new machines, while clients still have the old mcomp.cfg.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use mcomp_client::Outcome;
use mcomp_client::meta::AllocationSpec;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{BLOCK, SERVERS, lose_memory, setup};
use crate::harness::{
    Cluster, ReplacedServer, StopOnDrop, mcomp, private_mounts, seed, wait_until,
};

/// The new location of a server.
struct NewServer {
    id: u32,
    address: String,
    config: PathBuf,
}

impl NewServer {
    /// Writes a mcomp.cfg with the new address, based on `before`.
    fn of(cluster: &Cluster, before: &Path, id: u32, moves: u32) -> NewServer {
        let old = cluster.address(id);
        let (ip, port) = old.rsplit_once(':').expect("host:port");
        let address = format!(
            "{ip}:{}",
            port.parse::<u32>().expect("a port") + 200 * moves
        );
        let text = fs::read_to_string(before).expect("mcomp.cfg is read");
        let text = text
            .split("[metadata]")
            .next()
            .expect("there is something before it");
        let text = text.replace(&format!("\"{old}\""), &format!("\"{address}\""));
        let config = cluster.dir.path().join(format!("moved-{id}-{moves}.cfg"));
        let metadata = format!("[metadata]\ndir = \"metadata-{id}-{moves}\"\n");
        fs::write(&config, format!("{text}\n{metadata}")).expect("a mcomp.cfg is written");
        NewServer {
            id,
            address,
            config,
        }
    }

    /// Starts the new server in its own /dev/shm, as on another machine. Without private mounts it
    /// runs on the machine of the old server, which is killed and emptied first.
    fn start(&self, cluster: &mut Cluster) -> ReplacedServer {
        let own_memory = "mount -t tmpfs -o size=64m,mode=1777 tmpfs /dev/shm && exec \"$@\"";
        match private_mounts() {
            Some(way) => {
                let wrapper = [&way[..], &["sh", "-c", own_memory, "sh"]].concat();
                cluster.start_server_elsewhere(self.id, &self.config, &wrapper)
            }
            None => {
                cluster.kill_server(self.id);
                let _ = fs::remove_file(cluster.segment_path(self.id));
                cluster.start_server_elsewhere(self.id, &self.config, &[])
            }
        }
    }

    /// Runs `mcomp member replace` with the new mcomp.cfg.
    fn replace(&self, more: &[&str]) -> Value {
        let (id, config) = (
            self.id.to_string(),
            self.config.to_str().expect("a plain name"),
        );
        let args = [
            &[
                "member",
                "replace",
                &id,
                &self.address,
                "--json",
                "--config",
                config,
            ],
            more,
        ]
        .concat();
        let output = mcomp(&args).output().expect("mcomp runs");
        assert!(output.status.success(), "mcomp {args:?}: {output:?}");
        serde_json::from_slice(&output.stdout).expect("JSON")
    }
}

/// The entry of a server in `mcomp member ls`.
fn listed(cluster: &Cluster, id: u32) -> Value {
    let listed: Value =
        serde_json::from_slice(&cluster.ok(&["member", "ls", "--json"])).expect("JSON");
    listed["members"][id as usize].clone()
}

/// During each replacement another server, the new one or the old one is killed.
#[test]
fn servers_are_replaced_under_load_and_kills() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let (done, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    let seed = seed();
    std::thread::scope(|scope| {
        let (client, done, stop) = (cluster.client(), &done, &stop);
        let adders: Vec<_> = (0..SERVERS)
            .map(|thread| {
                let client = client.clone();
                scope.spawn(move || {
                    add_repeatedly(&client, u64::from(thread) * client.size() / 3, done, stop)
                })
            })
            .collect();
        let _stop = StopOnDrop(stop);
        let mut random = fastrand::Rng::with_seed(seed);
        let wait_for = |more: u64| {
            let enough = done.load(Relaxed) + more;
            wait_until("clients are at work", || {
                done.load(Relaxed) >= enough || stop.load(Relaxed)
            });
        };
        let mut config = cluster.config_path().to_owned();
        for (id, victim) in [(0, "other"), (1, "new"), (2, "old")] {
            let new_server = NewServer::of(&cluster, &config, id, 1);
            config.clone_from(&new_server.config);
            let old = new_server.start(&mut cluster);
            new_server.replace(&["--no-wait"]);
            wait_for(random.u64(..20));
            match victim {
                "other" => {
                    cluster.kill_server(1);
                    cluster.start_server(1);
                }
                "new" => {
                    cluster.kill_server(id);
                    // The memory of the killed process is gone.
                    new_server.start(&mut cluster).wait();
                }
                _ => old.kill(),
            }
            let reply = new_server.replace(&[]);
            assert_eq!(
                (&reply["done"], &reply["address"]),
                (&json!(true), &json!(new_server.address)),
                "{reply}"
            );
            old.wait();
            wait_for(50);
        }
        stop.store(true, Relaxed);
        for (at, adder) in (0..).zip(adders) {
            let (acknowledged, unknown) = adder.join().expect("a client without errors");
            let found = client
                .fetch_add(at * client.size() / 3, 0)
                .expect("all of them are there");
            assert!(
                (acknowledged..=acknowledged + unknown).contains(&found),
                "{found} of {acknowledged} to {}",
                acknowledged + unknown
            );
        }
    });
}

/// Adds 1 repeatedly. Returns how many adds were acknowledged, and how many have an unknown
/// outcome.
pub(super) fn add_repeatedly(
    client: &mcomp_client::Cluster,
    addr: u64,
    done: &AtomicU64,
    stop: &AtomicBool,
) -> (u64, u64) {
    let (mut acknowledged, mut unknown) = (0, 0);
    while !stop.load(Relaxed) {
        match client.fetch_add(addr, 1) {
            Ok(before) => {
                assert!(
                    (acknowledged..=acknowledged + unknown).contains(&before),
                    "{before} of {acknowledged} to {}",
                    acknowledged + unknown
                );
                acknowledged += 1;
                done.fetch_add(1, Relaxed);
            }
            Err(error) if error.outcome() == Outcome::Unknown => unknown += 1,
            Err(_) => {}
        }
    }
    (acknowledged, unknown)
}

/// A server was frozen or dead when it was replaced, and learns of it when it continues.
#[test]
fn timed_a_replaced_server_ends_when_it_returns() {
    if private_mounts().is_none() {
        return;
    }
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("three of three");
    // More than half of each server's memory is allocated.
    let owned = [(); SERVERS as usize].map(|()| {
        let allocation = session
            .allocate(AllocationSpec {
                size: 10 * BLOCK,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        client
            .fill(allocation.addr, allocation.size, 7)
            .expect("three of three");
        allocation.addr + 5 * BLOCK
    });
    let addr = client.size() / 3 + BLOCK;
    client.write_at(addr, b"before").expect("three of three");
    cluster.freeze_server(1);
    let new_server = NewServer::of(&cluster, cluster.config_path(), 1, 1);
    let old = new_server.start(&mut cluster);
    new_server.replace(&[]);
    client.write_at(addr, b"since").expect("three of three");
    old.send_signal(Signal::CONT);
    old.wait();
    let again = cluster.run(&["server", "--id", "1"]);
    assert_eq!(again.status.code(), Some(0), "{again:?}");
    let message = String::from_utf8_lossy(&again.stdout);
    assert!(
        message.contains(&format!(
            "was replaced: it has moved to {}",
            new_server.address
        )),
        "{message}"
    );
    // With one of three servers dead, reads need the new server.
    cluster.kill_server(0);
    assert_eq!(client.read_vec(addr, 6).expect("two of three"), b"sincee");
    for addr in owned {
        assert_eq!(
            client.read_vec(addr, 4).expect("two of three"),
            [7; 4],
            "the new server has zeroed allocated memory"
        );
    }
}

#[test]
fn replacements_are_cancelled_or_rejected_if_impossible() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let new_server = NewServer::of(&cluster, cluster.config_path(), 1, 1);
    let reply = new_server.replace(&["--no-wait"]);
    assert_eq!(reply["done"], json!(false), "{reply}");
    assert_eq!(listed(&cluster, 1)["moves_to"], json!(new_server.address));
    let in_progress = cluster.exits(1, &["member", "replace", "2", "127.0.0.9:7", "--no-wait"]);
    assert!(
        String::from_utf8_lossy(&in_progress.stderr).contains("server 1 is being replaced"),
        "{in_progress:?}"
    );
    let late = cluster.exits(
        1,
        &[
            "member",
            "replace",
            "1",
            &new_server.address,
            "--timeout",
            "1s",
        ],
    );
    let [out, err] =
        [&late.stdout, &late.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert!(
        out.contains("moves to") && err.contains("start `mcomp server --id 1` there"),
        "{late:?}"
    );
    cluster.ok(&["member", "replace", "1", &cluster.address(1)]);
    assert_eq!(listed(&cluster, 1)["moves_to"], Value::Null);
    let in_use = cluster.exits(64, &["member", "replace", "1", &cluster.address(2)]);
    assert!(
        String::from_utf8_lossy(&in_use.stderr).contains("address of server 2"),
        "{in_use:?}"
    );
    cluster.kill_server(0);
    let unreachable = cluster.exits(69, &["member", "replace", "1", &new_server.address]);
    assert!(
        String::from_utf8_lossy(&unreachable.stderr).contains("server 0 is unreachable"),
        "{unreachable:?}"
    );
    cluster.start_server(0);
    cluster.wait_until_serving();
}

/// The memory stays in its segment and only gets another address, so no data is copied.
#[test]
fn a_server_changes_its_address_with_its_memory() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    client.write_at(0, b"kept").expect("three of three");
    let before = listed(&cluster, 0);
    let mut new_server = NewServer::of(&cluster, cluster.config_path(), 0, 1);
    // The log stays too.
    let text = fs::read_to_string(&new_server.config).expect("it was written");
    new_server.config = cluster.dir.path().join("moved.cfg");
    fs::write(&new_server.config, text.replace("metadata-0-1", "metadata")).expect("it is written");
    cluster.stop_server(0);
    drop(cluster.start_server_elsewhere(0, &new_server.config, &[]));
    new_server.replace(&[]);
    let after = listed(&cluster, 0);
    assert_eq!(
        (&after["incarnation"], &after["segment_id"]),
        (&before["incarnation"], &before["segment_id"]),
        "{after}"
    );
    assert_eq!(after["address"], json!(new_server.address));
    lose_memory(&mut cluster, 1);
    cluster.wait_until_serving();
    assert_eq!(client.read_vec(0, 4).expect("three of three"), b"kept");
}
