//! Clients with one address, or with an old mcomp.cfg, get the servers from the cluster's records.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::mpsc::channel;

use mcomp_client::meta::AllocationSpec;
use mcomp_net::auth::Keyring;
use mcomp_snapshot::file::Chain;
use mcomp_test_support::fake::{Act, FakeServer, Handshake};
use mcomp_wire::{Kind, Status};
use serde_json::Value;

use crate::harness::{Cluster, Setup, TIMEOUT, config_at, mcomp};

const K: u64 = 64 << 10;

/// Runs a command in a folder without an mcomp.cfg.
fn without_file(args: &[&str], variables: &[(&str, &str)]) -> Output {
    let folder = tempfile::tempdir().expect("a folder");
    mcomp(args)
        .current_dir(folder.path())
        .envs(variables.iter().copied())
        .output()
        .expect("mcomp runs")
}

fn json(output: &Output) -> Value {
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

/// An mcomp.cfg of the same cluster with other addresses.
fn file_with(cluster: &Cluster, addresses: &[String]) -> PathBuf {
    let (name, n) = (&cluster.name, addresses.len());
    let servers: String = addresses
        .iter()
        .map(|address| format!("[[server]]\naddress = '{address}'\n"))
        .collect();
    let path = cluster.dir.path().join("stale.cfg");
    fs::write(
        &path,
        format!("cluster = {{ name = '{name}', k = {K}, n = {n} }}\n{servers}"),
    )
    .expect("it is written");
    path
}

fn with_file(path: &Path, args: &[&str]) -> Output {
    mcomp(args)
        .arg("--config")
        .arg(path)
        .output()
        .expect("mcomp runs")
}

#[test]
fn timed_one_seed_and_the_secret_replace_the_file() {
    let keyring = Keyring::random().expect("random numbers");
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .secret(&keyring)
        .start_servers();
    cluster.wait_until_serving();
    let (seed, dead, secret) = (
        cluster.address(2),
        cluster.address(7),
        cluster.secret_path(),
    );
    let secret = (
        "MCOMP_SECURITY_SECRET_FILE",
        secret.to_str().expect("a plain path"),
    );
    json(&without_file(
        &[
            "--seed", &dead, "--seed", &seed, "write", "65534", "seed", "--json",
        ],
        &[secret],
    ));
    let seeds = format!("{dead},{seed}");
    assert_eq!(
        without_file(&["read", "65534", "4"], &[secret, ("MCOMP_SEEDS", &seeds)]).stdout,
        b"seed"
    );
    for (args, variables, code) in [
        (["--seed", &seed, "status"], &[][..], 77),
        (["--seed", &dead, "status"], &[secret], 69),
        (["--seed", "host", "status"], &[], 64),
        (["--seed", &seed, "server"], &[], 64),
    ] {
        let output = without_file(&args, variables);
        assert_eq!(output.status.code(), Some(code), "{args:?}: {output:?}");
    }
    // The last server has no leader.
    for id in 0..2 {
        cluster.kill_server(id);
    }
    let list = json(&without_file(
        &["--seed", &seeds, "member", "ls", "--json"],
        &[secret],
    ));
    assert_eq!(
        (&list["replicas"], &list["members"][0]["address"]),
        (&3.into(), &cluster.address(0).into()),
        "{list}"
    );
    assert_eq!(list["members"][2]["role"], "voter", "{list}");
}

#[test]
fn one_right_address_is_enough() {
    let cluster = Setup::new(3, "64KiB").start_servers();
    cluster.wait_until_ready();
    cluster.client().fill(0, 3 * K, 7).expect("three of three");
    for ids in [
        &[0][..],
        &[2],
        &[0, 1, 2, 3],
        &[5, 6, 2],
        &[1, 2, 0],
        &[5, 6, 7, 1],
    ] {
        let path = file_with(
            &cluster,
            &ids.iter()
                .map(|id| cluster.address(*id))
                .collect::<Vec<_>>(),
        );
        let client = || mcomp_client::Cluster::connect(&config_at(&path)).expect("a client");
        for addr in [0, 3 * K - 1] {
            assert_eq!(client().read_vec(addr, 1).expect("a byte"), [7], "{ids:?}");
        }
        assert_eq!(
            client()
                .read_vec(3 * K, 1)
                .expect_err("no fourth server")
                .kind(),
            "out_of_range",
            "{ids:?}"
        );
        assert_eq!(client().present_size().expect("the size"), 3 * K, "{ids:?}");
        client().space_report().expect("the metadata");
        let status = json(&with_file(&path, &["status", "--json"]));
        assert_eq!(
            (&status["n"], &status["servers"][2]["address"]),
            (&3.into(), &cluster.address(2).into())
        );
    }
}

/// Each client has used only the first server, and then meets the added one in another way.
#[test]
fn running_programs_use_an_added_server() {
    let setup = || Setup::new(1, "64KiB");
    let mut cluster = setup().start();
    cluster.ok(&["alloc", "8"]);
    let old = cluster.dir.path().join("old.cfg");
    fs::copy(cluster.config_path(), &old).expect("a copy");
    let clients = [(); 6].map(|()| cluster.client());
    for client in clients.iter() {
        client.write_at(0, b"first").expect("one of one");
    }
    cluster.add_server_to_config(setup());
    cluster.start_server(1);
    cluster.start_snapshotter(1);
    // Server 0 and its snapshot process keep the old file.
    fs::copy(&old, cluster.config_path()).expect("a copy");
    cluster.ok(&["member", "add", &cluster.address(1)]);

    let [
        allocating,
        opening,
        addressing,
        batching,
        mapping,
        splitting,
    ] = clients;
    let spec = AllocationSpec {
        size: 8,
        name: Some("late".into()),
        avoid: vec![0],
        ..AllocationSpec::default()
    };
    let addr = allocating
        .session()
        .and_then(|session| session.allocate(spec))
        .expect("memory of server 1")
        .addr;
    opening
        .open("late")
        .and_then(|late| late.fetch_add(0, 1))
        .expect("a handle");
    assert_eq!(addressing.fetch_add(addr, 1).expect("a plain address"), 1);
    let mut batch = batching.batch();
    batch
        .read(0, 5)
        .atomic(addr, mcomp_client::AtomicOp::Add, 1);
    assert!(batch.run().iter().all(Result::is_ok));
    let mapped = mapping.map("late").expect("a mapping");
    assert_eq!(mapped.view::<u64>().expect("a word").get(0), 3);
    assert_eq!(
        splitting.split_rows(2, 4096, &[]).expect("two parts"),
        [(0, 4096), (1, 4096)]
    );

    let list = json(&cluster.run(&["member", "ls", "--json"]));
    let added = &list["members"][1];
    assert_eq!(
        added["snapshot_address"],
        cluster.snapshot_address(1),
        "{list}"
    );
    assert!(
        ["zone", "role", "disk"]
            .iter()
            .all(|key| added[key].is_string()),
        "{list}"
    );
    let path = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    assert_eq!(Chain::open(path.trim()).expect("a snapshot").meta().n(), 2);
}

/// A fake in the place of the server reports the stop at the instant of the cut.
#[test]
fn a_snapshot_outlasts_the_restart_of_a_server() {
    let mut cluster = Setup::new(1, "64KiB")
        .with("[client]\ntimeout = \"2min\"")
        .start();
    cluster.wait_until_ready();
    cluster.stop_server(0);
    let fake = FakeServer::start_at(&cluster.address(0), 1, Handshake::Accept);
    let (sender, requests) = channel();
    fake.script(move |header| {
        let _ = sender.send(header.kind);
        // After a stop, the master would repeat its query until the timeout.
        if header.kind == Kind::Query as u8 {
            Act::Reject(Status::Invalid)
        } else {
            Act::Stop
        }
    });
    let create = cluster
        .command(&["snapshot", "create"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let is_cut = |kind: u8| [Kind::CutDrain as u8, Kind::CutPrepare as u8].contains(&kind);
    // The script runs before the fake replies. Only a second cut proves that the master has
    // received the stop.
    for _ in 0..2 {
        while !is_cut(
            requests
                .recv_timeout(TIMEOUT)
                .expect("a request of the snapshot"),
        ) {}
    }
    drop(fake);
    cluster.start_server(0);
    let output = create
        .and_then(|create| create.wait_with_output())
        .expect("mcomp runs");
    assert!(output.status.success(), "{output:?}");
}
