//! A server that has lost its memory, or whose metadata is gone, never serves zeros as data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use mcomp_net::auth::Keyring;
use mcomp_shm::{Segment, SegmentSpec};
use rustix::process::Signal;
use serde_json::Value;

use crate::fault_tolerance::crash::segments::run_rejected_server;
use crate::harness::{Cluster, Setup, config_at, mcomp, send_signal, wait_until};

/// First address of server 1.
const SECOND: u64 = 64 << 10;

fn cluster(n: u32) -> Cluster {
    let cluster = Setup::new(n, "64KiB").start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["alloc", "64", "--name", "ledger"]);
    cluster
}

/// Loses the memory of a server, as a restart of its machine does.
fn lose_memory(cluster: &mut Cluster, id: u32) {
    cluster.stop_server(id);
    fs::remove_file(cluster.segment_path(id)).expect("it has a segment");
    cluster.start_server(id);
}

fn remove_all_files(cluster: &Cluster, id: u32) {
    let log = cluster.config().metadata_file(id);
    for file in [cluster.segment_path(id), log.with_extension("journal"), log] {
        fs::remove_file(file).expect("it exists");
    }
}

fn state(cluster: &Cluster, id: usize) -> String {
    let status: Value =
        serde_json::from_slice(&cluster.run(&["status", "--json"]).stdout).expect("JSON");
    status["servers"][id]["state"]
        .as_str()
        .expect("a state")
        .to_owned()
}

fn message(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn smoke_lost_memory_is_an_error_until_a_restore() {
    let mut cluster = Setup::new(2, "64KiB").start();
    cluster.ok(&["write", "0", "first"]);
    cluster.ok(&["write", &SECOND.to_string(), "second"]);
    let snapshot = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    lose_memory(&mut cluster, 1);
    let read = ["read", &SECOND.to_string(), "6"];
    // The server doesn't serve its new memory even before the metadata log has told it of the loss.
    cluster.exits(69, &read);
    wait_until("server 1 knows of the loss", || {
        state(&cluster, 1) == "memory lost"
    });
    for _ in 0..2 {
        let error = message(&cluster.exits(69, &read));
        assert!(
            error.contains("mcomp restore") && error.contains("accept-loss 1"),
            "{error}"
        );
        cluster.exits(69, &["write", &SECOND.to_string(), "x"]);
        assert_eq!(state(&cluster, 1), "memory lost");
        // `ls` leaves out the warning if the server takes more than a second to report its state.
        wait_until("`ls` warns of the loss", || {
            message(&cluster.exits(0, &["ls"])).contains("server 1, memory_lost")
        });
        assert_eq!(
            cluster.ok(&["read", "0", "5"]),
            b"first",
            "the other server has its memory"
        );
        // The next process knows it too.
        cluster.stop_server(1);
        cluster.start_server(1);
    }
    let error = message(&cluster.run(&["snapshot", "create"]));
    assert!(
        error.contains("accept-loss 1"),
        "zeros are not saved: {error}"
    );
    cluster.ok(&["restore", snapshot.trim()]);
    for _ in 0..2 {
        assert_eq!(cluster.ok(&read), b"second");
        cluster.stop_server(1);
        cluster.start_server(1);
        cluster.wait_until_serving();
    }
}

#[test]
fn an_operator_can_accept_the_loss_of_memory() {
    let mut cluster = cluster(2);
    let error = message(&cluster.exits(64, &["member", "accept-loss", "1"]));
    assert!(error.contains("lost nothing"), "{error}");
    lose_memory(&mut cluster, 1);
    cluster.exits(69, &["read", &SECOND.to_string(), "1"]);
    cluster.ok(&["member", "accept-loss", "1"]);
    assert_eq!(cluster.ok(&["read", &SECOND.to_string(), "1"]), [0]);
    cluster.ok(&["write", &SECOND.to_string(), "new"]);
    cluster.stop_server(1);
    cluster.start_server(1);
    assert_eq!(cluster.ok(&["read", &SECOND.to_string(), "3"]), b"new");
}

/// The segment still exists, but the server was started on another machine by mistake, for example.
#[test]
fn memory_that_is_found_again_is_served() {
    let mut cluster = cluster(1);
    cluster.ok(&["write", "0", "kept"]);
    cluster.stop_server(0);
    let (segment, elsewhere) = (cluster.segment_path(0), cluster.segment_path(77));
    fs::rename(&segment, &elsewhere).expect("it has a segment");
    cluster.start_server(0);
    cluster.exits(69, &["read", "0", "4"]);
    cluster.stop_server(0);
    fs::rename(&elsewhere, &segment).expect("it is still there");
    cluster.start_server(0);
    assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
}

/// All machines are restarted at once: the metadata is on their disks, and the memory is gone.
#[test]
fn up_names_the_servers_without_their_memory() {
    let mut cluster = cluster(2);
    for id in 0..2 {
        cluster.stop_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("it has a segment");
    }
    let file = fs::File::create(cluster.dir.path().join("up.log")).expect("a file");
    let mut up = cluster
        .command(&["up"])
        .stdout(file)
        .spawn()
        .expect("mcomp runs");
    let log = || fs::read_to_string(cluster.dir.path().join("up.log")).unwrap_or_default();
    wait_until("it reports the loss", || {
        log().contains("server 0, memory_lost")
    });
    cluster.exits(69, &["read", "0", "1"]);
    wait_until("health names both", || {
        String::from_utf8_lossy(&cluster.run(&["health"]).stdout).contains("accept-loss 1")
    });
    send_signal(up.id(), Signal::TERM);
    assert!(up.wait().expect("it ends").success());
}

/// A disk was full, or a folder was deleted. The servers still have the memory.
#[test]
fn lost_metadata_is_not_a_new_cluster() {
    for n in [1, 3] {
        let mut cluster = cluster(n);
        cluster.ok(&["write", "ledger", "precious"]);
        let client = cluster.remote_client();
        let addr = client
            .allocation_named("ledger")
            .expect("a reply")
            .expect("it is there")
            .addr;
        let read = || client.read_vec(addr, 8);
        let addr = addr.to_string();
        assert_eq!(read().expect("its allocation"), b"precious");
        for id in 0..n {
            cluster.stop_server(id);
        }
        for id in 0..n {
            let file = cluster.config().metadata_file(id);
            if id == 0 {
                fs::write(file, "")
            } else {
                fs::remove_file(file)
            }
            .expect("it has metadata");
        }
        for id in 0..n {
            cluster.start_server(id);
        }
        wait_until("the loss is known", || {
            state(&cluster, 0) == "serving without log"
        });
        let error = message(&cluster.exits(69, &["alloc", "64"]));
        assert!(error.contains("member recover"), "{error}");
        assert_eq!(cluster.ok(&["read", &addr, "8"]), b"precious");
        let connected = cluster.remote_client();
        connected.read_vec(0, 8).expect("the memory is there");
        cluster.ok(&["member", "recover"]);
        cluster.wait_until_serving();
        assert_eq!(
            cluster.ok(&["read", &addr, "8"]),
            b"precious",
            "only the allocations are gone"
        );
        assert_eq!(
            connected
                .read_vec(0, 8)
                .expect_err("its connection has ended")
                .kind(),
            "stale_epoch"
        );
        assert_eq!(
            read()
                .expect_err("the next allocation may take this memory")
                .kind(),
            "stale_epoch"
        );
        client.reconnect();
        assert_eq!(read().expect("the same memory"), b"precious");
        cluster.ok(&["alloc", "64", "--name", "ledger"]);
        cluster.stop_server(0);
        cluster.start_server(0);
        cluster.ok(&["read", "ledger", "1"]);
    }
}

/// A machine is replaced while the other servers are down. Nothing on it tells that from a first
/// start.
#[test]
fn timed_a_server_without_any_file_waits_for_the_others() {
    for is_one_machine in [true, false] {
        let mut cluster = Setup::new(3, "64KiB")
            .secret(&Keyring::random().expect("keys"))
            .start_servers();
        cluster.wait_until_serving();
        cluster.ok(&["write", "0", "gone"]);
        for id in 0..3 {
            cluster.stop_server(id);
        }
        remove_all_files(&cluster, 0);
        if !is_one_machine {
            cluster.ok(&["purge"]);
            let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
            // RFC 5737 reserves this address.
            fs::write(
                cluster.config_path(),
                text.replace(&cluster.address(2), "192.0.2.9:7"),
            )
            .expect("mcomp.cfg");
        }
        cluster.start_server(0);
        // The second read comes after the attempts to reach the others have failed.
        for _ in 0..2 {
            drop(cluster.exits(69, &["read", "0", "4"]));
        }
        assert_eq!(state(&cluster, 0), "joining");
        if is_one_machine {
            for id in 1..3 {
                cluster.start_server(id);
            }
            wait_until("the loss is known", || state(&cluster, 0) == "memory lost");
        }
    }
}

/// After a reboot, server 0 has lost its log too, and is faster than the others.
#[test]
fn timed_a_server_without_any_file_waits_for_starting_servers() {
    for is_segment_finished in [false, true] {
        let mut cluster = Setup::new(3, "64KiB").start_servers();
        cluster.wait_until_serving();
        cluster.ok(&["write", "0", "gone"]);
        for id in 0..3 {
            cluster.stop_server(id);
        }
        remove_all_files(&cluster, 0);
        let spec = |id| SegmentSpec {
            cluster: cluster.name.clone(),
            id,
            n: 3,
            k_bytes: SECOND,
            registers: false,
            is_on_demand: false,
        };
        for id in 1..3 {
            if is_segment_finished {
                Segment::open(&spec(id))
                    .expect("its segment")
                    .0
                    .set_applied_index(0, 0)
            } else {
                fs::write(cluster.segment_path(id), [0; 4096]).expect("its segment")
            }
        }
        cluster.start_server(0);
        for _ in 0..2 {
            drop(cluster.exits(69, &["read", "0", "4"]));
        }
    }
}

/// A copy of mcomp.cfg in a folder of its own, as on another machine, with the addresses in this
/// order.
fn machine(cluster: &Cluster, name: &str, addresses: [String; 2]) -> PathBuf {
    let folder = cluster.dir.path().join(name);
    fs::create_dir_all(&folder).expect("a folder");
    let [first, second] = addresses;
    let text = format!(
        "[cluster]\nname = \"{}\"\nk = \"64KiB\"\nn = 2\n[[server]]\naddress = \
         \"{first}\"\n[[server]]\naddress = \"{second}\"\n",
        cluster.name
    );
    fs::write(folder.join("mcomp.cfg"), text).expect("mcomp.cfg is written");
    folder.join("mcomp.cfg")
}

fn rejected(id: &str, config: &Path) -> String {
    message(&run_rejected_server(&[
        "server",
        "--id",
        id,
        "--config",
        config.to_str().expect("a plain path"),
    ]))
}

#[test]
fn servers_that_change_places_are_rejected() {
    let mut cluster = Setup::new(2, "64KiB").prepare();
    let addresses = [cluster.address(0), cluster.address(1)];
    let machines = ["one", "two"].map(|name| machine(&cluster, name, addresses.clone()));
    let _old: Vec<_> = (0..)
        .zip(&machines)
        .map(|(id, config)| cluster.start_server_elsewhere(id, config, &[]))
        .collect();
    cluster.wait_until_serving();
    for id in 0..2 {
        cluster.stop_server(id);
        fs::remove_file(cluster.segment_path(id)).expect("it has a segment");
    }
    let [first, second] = addresses;
    let machines =
        ["one", "two"].map(|name| machine(&cluster, name, [second.clone(), first.clone()]));
    for (id, config) in ["1", "0"].into_iter().zip(&machines) {
        let error = rejected(id, config);
        assert!(
            error.contains("mcomp.cfg") && error.contains("mcomp purge"),
            "{error}"
        );
    }
}

/// Two clusters were made from one template, and one mcomp.cfg names a server of the other cluster.
#[test]
fn clusters_with_the_same_name_do_not_mix() {
    let mut cluster = Setup::new(2, "64KiB").prepare();
    let own = [cluster.address(0), cluster.address(1)];
    let theirs = own.clone().map(|address| address.replace(":740", ":760"));
    let [first, second] =
        ["first", "second"].map(|name| cluster.segment_path(if name == "first" { 70 } else { 71 }));
    // Both clusters are on this machine, so only one of them can have its segments in place.
    let configs = [
        machine(&cluster, "one", own.clone()),
        machine(&cluster, "other", theirs.clone()),
    ];
    for (config, kept) in configs.iter().zip([first, second.clone()]) {
        for id in 0..2 {
            let _ = cluster.start_server_elsewhere(id, config, &[]);
        }
        let client = mcomp_client::Cluster::connect(&config_at(config)).expect("a client");
        wait_until("the metadata works", || client.space_report().is_ok());
        wait_until("all have applied it", || {
            client
                .admin()
                .statuses()
                .iter()
                .flatten()
                .all(|one| one.is_ready())
        });
        for id in 0..2 {
            cluster.stop_server(id);
        }
        fs::rename(cluster.segment_path(1), kept).expect("it has a segment");
        if *config == configs[0] {
            fs::rename(cluster.segment_path(0), cluster.segment_path(72))
                .expect("it has a segment");
        }
    }
    fs::rename(cluster.segment_path(72), cluster.segment_path(0)).expect("it is there");
    fs::rename(second, cluster.segment_path(1)).expect("it is there");
    let _ = cluster.start_server_elsewhere(0, &configs[0], &[]);
    let _ = cluster.start_server_elsewhere(1, &configs[1], &[]);
    let [address, _] = own;
    let [_, foreign] = theirs;
    let mixed = machine(&cluster, "mixed", [address, foreign]);
    let run = |args: &[&str]| {
        mcomp(args)
            .arg("--config")
            .arg(&mixed)
            .output()
            .expect("mcomp runs")
    };
    // All but the first need only one server.
    let commands: [&[&str]; 5] = [
        &["read", "65530", "12"],
        &["read", "65536", "1"],
        &["write", "65536", "x"],
        &["alloc", "1"],
        &["member", "accept-loss", "1"],
    ];
    for command in commands {
        let output = run(command);
        assert_eq!(output.status.code(), Some(76), "{command:?}: {output:?}");
        assert!(
            message(&output).contains("same name"),
            "{command:?}: {output:?}"
        );
    }
    let twin = mcomp_client::Cluster::connect(&config_at(&configs[1])).expect("a client");
    assert_eq!(twin.read_vec(SECOND, 1).expect("its own server"), [0]);
    let health = run(&["health"]);
    assert!(
        String::from_utf8_lossy(&health.stdout).contains("same name"),
        "{health:?}"
    );
    let top = || run(&["top", "--json"]);
    wait_until("the live picture says the same", || {
        String::from_utf8_lossy(&top().stdout).contains("same name")
    });
    let source = Setup::new(1, "64KiB").start();
    source.wait_until_serving();
    let snapshot = String::from_utf8(source.ok(&["snapshot", "create"])).expect("a path");
    let restore = run(&["restore", "--foreign", snapshot.trim()]);
    assert!(message(&restore).contains("same name"), "{restore:?}");
}

#[test]
fn a_client_of_replicas_notices_a_new_cluster() {
    let mut cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    client.write_at(0, b"old").expect("three of three");
    for id in 0..3 {
        cluster.kill_server(id);
    }
    cluster.ok(&["purge"]);
    for id in 0..3 {
        cluster.start_server(id);
    }
    cluster.wait_until_serving();
    for addr in [0, SECOND] {
        assert_eq!(
            client
                .read_vec(addr, 3)
                .expect_err("this is other memory")
                .kind(),
            "stale_epoch"
        );
    }
    client.reconnect();
    assert_eq!(client.read_vec(0, 3).expect("the new memory"), [0; 3]);
}

/// The write-ahead log is the only trace of the earlier life.
#[test]
fn timed_an_empty_log_after_a_reboot_is_not_a_new_cluster() {
    let mut cluster = cluster(1);
    cluster.stop_server(0);
    fs::remove_file(cluster.segment_path(0)).expect("it has a segment");
    fs::write(cluster.config().metadata_file(0), "").expect("it has metadata");
    for _ in 0..2 {
        cluster.start_server(0);
        let health = cluster.exits(69, &["health"]);
        assert!(
            String::from_utf8_lossy(&health.stdout).contains("member recover"),
            "{health:?}"
        );
        cluster.exits(69, &["status"]);
        cluster.stop_server(0);
    }
    cluster.start_server(0);
    cluster.exits(69, &["read", "0", "4"]);
    cluster.ok(&["member", "recover"]);
    cluster.wait_until_serving();
    assert_eq!(cluster.ok(&["read", "0", "4"]), [0; 4]);
}

#[test]
fn a_snapshot_of_a_cluster_with_the_same_name_is_foreign() {
    let mut cluster = cluster(1);
    cluster.stop_server(0);
    // The first cluster is set aside while a second one runs with the same mcomp.cfg.
    let moved = [
        (cluster.segment_path(0), cluster.segment_path(70)),
        (cluster.metadata_dir(), cluster.dir.path().join("aside")),
    ];
    for (path, aside) in moved.iter() {
        fs::rename(path, aside).expect("it exists");
    }
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    cluster.ok(&["write", "0", "second"]);
    let snapshot = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    cluster.stop_server(0);
    fs::remove_dir_all(cluster.metadata_dir()).expect("it exists");
    for (path, aside) in moved.iter() {
        fs::rename(aside, path).expect("it exists");
    }
    cluster.start_server(0);
    let error = message(&cluster.exits(78, &["restore", snapshot.trim()]));
    assert!(error.contains("same name"), "{error}");
    cluster.ok(&["restore", "--foreign", snapshot.trim()]);
    assert_eq!(cluster.ok(&["read", "0", "6"]), b"second");
}
