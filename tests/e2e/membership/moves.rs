//! Servers without replicas move to other machines. `quiet` has a move beside all operations, and
//! `mapping::moves` beside mappings.

/// Sources, targets and commands are killed at each step.
mod faults;

use std::fs;
use std::sync::Barrier;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{AccumulateOp, Cluster as Client, ElementType, Pattern};
use mcomp_wire::members::{RemovedServer, ServerMove};
use mcomp_wire::moves::{CopyRequest, MovePhase};
use mcomp_wire::{Accumulation, Kind, Request, Role, Status, control};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::harness::{Cluster, Setup, TIMEOUT, Target, config_at, fixed_client, mcomp, wait_until};
use crate::raw::{Peer, body, hello, tcp};

const BLOCK: u64 = 4096;
const K: u64 = 2 << 20;

fn setup(n: u32) -> Setup {
    Setup::new(n, "2MiB")
        .without_disk()
        .with("[client]\ntimeout = \"30s\"")
}

/// Bytes that differ from block to block.
fn pattern(len: u64, seed: u64) -> Vec<u8> {
    (0..len).map(|at| (at / BLOCK + at + seed) as u8).collect()
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat()))
        .expect("--json prints one JSON value")
}

fn stderr_of(output: &std::process::Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn await_phase(client: &Client, id: u32, phase: MovePhase) {
    let is_reached = || {
        client
            .admin()
            .status(id)
            .is_ok_and(|status| status.moving.is_some_and(|moving| moving.phase == phase))
    };
    wait_until(&format!("the move is {phase}"), is_reached);
}

#[test]
fn handles_split_arrays_and_waiters_continue() {
    let mut cluster = setup(3).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    let client = cluster.client();
    let session = client.session_with_ttl(10 * TIMEOUT).expect("a session");
    let allocate = |name: &str, parts: Vec<(u32, u64)>| {
        let size = parts.iter().map(|(_, bytes)| bytes).sum();
        session
            .allocate(AllocationSpec {
                size,
                name: Some(name.into()),
                parts,
                ..Default::default()
            })
            .expect("room");
        client.open(name).expect("a handle")
    };
    let grid = allocate("grid", vec![(2, BLOCK), (1, 300 * BLOCK), (0, BLOCK)]);
    let (freed, word) = (
        allocate("freed", vec![(1, BLOCK)]),
        allocate("word", vec![(1, 8)]),
    );
    grid.write_at(0, &pattern(grid.size(), 1)).expect("a write");
    freed.fill(0, BLOCK, 9).expect("a write");
    session.free_named("freed").expect("it exists");

    target.start();
    let result = std::thread::scope(|scope| {
        let waiter = scope.spawn(|| word.wait(0, 0, 4 * TIMEOUT));
        let result = target.take_over(&cluster);
        word.fetch_add(0, 7).expect("an addition");
        assert_eq!(waiter.join().expect("no panic").expect("a wait"), Some(7));
        result
    });
    assert!(
        result["done"] == json!(true) && result["pause_ms"].is_f64(),
        "{result}"
    );
    assert!(
        result["copied_bytes"]
            .as_u64()
            .is_some_and(|bytes| bytes < K),
        "unwritten blocks stay out: {result}"
    );
    let old = fixed_client(cluster.config_path())
        .admin()
        .status(1)
        .expect("the source still runs");
    assert_eq!(old.state, mcomp_client::admin::ServerState::Moved);
    cluster.stop_server(1);

    assert!(grid.read_vec(0, grid.size()).expect("a read") == pattern(grid.size(), 1));
    assert_eq!(
        freed.read_vec(0, 1).expect_err("it was freed").kind(),
        "not_found"
    );
    assert_eq!(
        allocate("next", vec![(1, BLOCK)])
            .read_vec(0, BLOCK)
            .expect("a read"),
        [0; BLOCK as usize]
    );
    // The record of the memory continues, so a restart is no loss.
    target.kill();
    target.start();
    cluster.wait_until_ready();
    assert_eq!(word.fetch_add(0, 0).expect("the word"), 7);
}

/// The old machine is down from the move until the id has been removed.
#[test]
fn a_moved_server_is_removed_and_returns_without_old_bytes() {
    for discards in [false, true] {
        let mut cluster = setup(3).start_servers();
        let Some(mut target) = Target::new(&cluster, 2) else {
            return;
        };
        let client = cluster.client();
        cluster.ok(&["alloc", "4096", "--name", "freed", "--server", "2"]);
        cluster.ok(&["write", "freed", "remains"]);
        cluster.ok(&["free", "freed"]);
        target.start();
        if discards {
            cluster.kill_server(2);
            assert!(
                target
                    .replace(&cluster, &["--discard"])
                    .status()
                    .expect("mcomp runs")
                    .success()
            );
            cluster.ok(&["member", "accept-loss", "2"]);
        } else {
            target.take_over(&cluster);
            cluster.kill_server(2);
        }
        cluster.ok(&["member", "remove", "2"]);
        target.await_end();
        cluster.spawn_server(&[], 2);
        cluster.ok(&["member", "add", &cluster.address(2)]);
        assert_eq!(client.read_vec(2 * K, 7).expect("a read"), [0; 7]);
    }
}

#[test]
fn an_invitation_changes_nothing_at_the_server() {
    let cluster = setup(1).start_servers();
    cluster.allocate_and_free();
    let client = cluster.client();
    client.write_at(0, b"kept").expect("a write");
    let mut list = client.admin().members().expect("a leader");
    let welcome = client
        .admin()
        .dedicated(0)
        .expect("a connection")
        .welcome()
        .clone();
    list.position.index += 9;
    list.moving = Some(ServerMove {
        server: 0,
        attempt: 9,
        target: list.servers[0].clone(),
    });
    list.removed.push(RemovedServer {
        server: 0,
        disk: list.servers[0].disk,
        memory: Some(welcome.segment),
    });
    let invitation = control::encode(&(welcome.cluster_id().expect("an id"), list));
    Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Node)).call(
        Kind::MoveInvite as u8,
        2,
        &invitation,
    );
    cluster.ok(&["alloc", "8"]);
    assert!(
        cluster.segment_path(0).exists() && client.admin().status(0).expect("a status").is_ready()
    );
}

#[test]
fn stored_replies_come_first_and_progress_records_move() {
    let cluster = setup(2).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    let features = control::features::PROGRESS | control::features::NEW_PROGRESS;
    let greeting = control::Hello {
        session: Uuid::new_v4(),
        features,
        ..hello(&cluster, 1, Role::Client)
    };
    let mut source = Peer::open(&tcp(&cluster, 1), &greeting);
    let sum = Accumulation {
        op: AccumulateOp::Add,
        element: ElementType::U64,
    };
    let mut accumulation = sum.emit().to_vec();
    mcomp_wire::Ranges::emit(&[(K, 8)], &mut accumulation);
    accumulation.extend(5u64.to_le_bytes());
    assert_eq!(
        source
            .call(Kind::Accumulate as u8, 10, &accumulation)
            .status(),
        Status::Ok
    );
    target.start();
    target.take_over(&cluster);

    assert_eq!(
        source
            .call(Kind::Accumulate as u8, 10, &accumulation)
            .status(),
        Status::Ok
    );
    assert_eq!(
        source
            .call(Kind::Accumulate as u8, 11, &accumulation)
            .status(),
        Status::Moved
    );
    assert_eq!(
        source
            .call(
                Kind::Read as u8,
                12,
                &body(&Request::Read { addr: K, len: 8 })
            )
            .status(),
        Status::Moved
    );
    let mut node = Peer::open(&tcp(&cluster, 1), &hello(&cluster, 1, Role::Node));
    let prepare = control::encode(&control::CutPrepare {
        cut: Uuid::new_v4(),
    });
    assert_eq!(
        node.call(Kind::CutPrepare as u8, 2, &prepare).status(),
        Status::Moved
    );

    let greeting = control::Hello {
        features: control::features::PROGRESS,
        ..greeting
    };
    let mut moved = Peer::open(&mcomp_net::Endpoint::Tcp(target.address.clone()), &greeting);
    assert_eq!(
        moved
            .call(Kind::Accumulate as u8, 10, &accumulation)
            .status(),
        Status::Ok
    );
    let client = cluster.client();
    client
        .accumulate_strided(
            AccumulateOp::Add,
            ElementType::U64,
            &[K],
            &Pattern::new(8, &[]).expect("a run"),
            1u64.to_le_bytes()[..].into(),
        )
        .expect("an accumulation");
    assert_eq!(client.fetch_add(K, 0).expect("the sum"), 6);
}

#[test]
fn only_the_target_may_copy_the_memory() {
    let cluster = setup(2).start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    assert!(
        target
            .replace(&cluster, &["--no-wait"])
            .status()
            .expect("mcomp runs")
            .success()
    );
    await_phase(&cluster.client(), 1, MovePhase::Waiting);
    let attempt = cluster
        .client()
        .admin()
        .members()
        .expect("a leader")
        .moving
        .expect("a move")
        .attempt;
    let ask = |role, request: CopyRequest| {
        let mut peer = Peer::open(&tcp(&cluster, 1), &hello(&cluster, 1, role));
        peer.call(Kind::MoveCopy as u8, 2, &control::encode(&request))
            .status()
    };
    let begin = |attempt| CopyRequest::Begin {
        attempt,
        token: Uuid::new_v4(),
    };
    assert_eq!(
        [Role::Client, Role::Admin, Role::Node].map(|role| ask(role, begin(attempt))),
        [Status::Denied; 3]
    );
    assert_eq!(ask(Role::Node, begin(attempt + 1)), Status::Busy);
    let others = [CopyRequest::Next, CopyRequest::Close, CopyRequest::Finish];
    assert_eq!(
        others.map(|request| ask(Role::Node, request)),
        [Status::NotFound; 3]
    );
    // The move ends without a command.
    target.start();
    await_phase(&fixed_client(&target.config), 1, MovePhase::Done);
}

#[test]
fn a_chain_of_snapshots_continues() {
    let mut cluster = setup(2).with("[snapshot]\nhold_max = \"10s\"").start();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    let client = cluster.client();
    client.write_at(0, &pattern(2 * K, 1)).expect("a write");
    cluster.ok(&["snapshot", "create"]);
    client.write_at(K, b"before").expect("a write");
    target.start();
    target.take_over(&cluster);
    cluster.stop_server(1);
    cluster.stop_snapshotter(1);
    target.start_snapshotter();
    client.write_at(K + 5 * BLOCK, b"after").expect("a write");
    let expected = client.read_vec(0, 2 * K).expect("a read");

    let mut created = Value::Null;
    wait_until("the master has found the new snapshot process", || {
        let output = cluster.run(&["snapshot", "create", "--incremental", "--json"]);
        created = serde_json::from_slice(&output.stdout).expect("JSON");
        output.status.success()
    });
    assert_eq!(created["full"], json!(false), "{created}");
    assert!(
        created["bytes"].as_u64().is_some_and(|bytes| bytes < K / 8),
        "{created}"
    );
    client.fill(0, 2 * K, 0).expect("a write");
    cluster.ok(&["restore", "latest"]);
    assert!(cluster.client().read_vec(0, 2 * K).expect("a read") == expected);
}

/// The target of the only server bootstraps a cluster of its own first.
#[test]
fn the_only_server_moves_away_and_back() {
    let mut cluster = setup(1)
        .with("[limits]\nretry_window = \"1s\"")
        .start_servers();
    let Some(mut target) = Target::new(&cluster, 0) else {
        return;
    };
    cluster.ok(&["alloc", "8", "--name", "kept"]);
    cluster.ok(&["write", "kept", "precious"]);
    target.start();
    target.take_over(&cluster);
    cluster.await_end_of_server(0);
    assert!(
        !cluster.segment_path(0).exists(),
        "the source frees its memory"
    );
    let there = Client::connect(&config_at(&target.config)).expect("a client");
    let kept = there.open("kept").expect("a handle");
    assert_eq!(kept.read_vec(0, 8).expect("a read"), b"precious");
    kept.write_at(0, b"P").expect("a write");

    // The old machine still has its log.
    cluster.spawn_server(&[], 0);
    let config = target.config.to_str().expect("a plain name");
    let back = [
        "member",
        "replace",
        "0",
        &cluster.address(0),
        "--timeout",
        "30s",
        "--config",
        config,
    ];
    wait_until("the server has moved back", || {
        mcomp(&back).output().expect("mcomp").status.success()
    });
    assert_eq!(kept.read_vec(0, 8).expect("a read"), b"Precious");
    target.await_end();
}

/// No server is left at an address that the client knows, so one thread has to reread mcomp.cfg.
#[test]
fn all_threads_of_an_idle_client_follow_its_updated_file() {
    const THREADS: u64 = 64;
    let mut cluster = setup(1)
        .with("[limits]\nretry_window = \"1s\"")
        .start_servers();
    let Some(mut target) = Target::new(&cluster, 0) else {
        return;
    };
    cluster.ok(&["alloc", "8", "--name", "count"]);
    let count = cluster.remote_client().open("count").expect("a handle");
    count.fetch_add(0, 1).expect("an addition");
    target.start();
    target.take_over(&cluster);
    cluster.await_end_of_server(0);
    fs::copy(&target.config, cluster.config_path()).expect("a copy");

    let barrier = Barrier::new(THREADS as usize);
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                barrier.wait();
                count.fetch_add(0, 1).expect("an addition");
            });
        }
    });
    assert_eq!(count.fetch_add(0, 0).expect("the sum"), 1 + THREADS);
}

#[test]
fn a_clone_of_a_running_server_does_not_start() {
    let mut cluster = setup(3).start_servers();
    let Some(target) = Target::new(&cluster, 1) else {
        return;
    };
    let log = cluster.config().metadata_file(1);
    let folder = target.config.with_file_name("metadata");
    fs::create_dir(&folder).expect("a folder");
    cluster.stop_server(1);
    for file in [log.with_extension("journal"), log] {
        fs::copy(&file, folder.join(file.file_name().expect("a name"))).expect("a copy");
    }
    cluster.start_server(1);
    assert_eq!(
        target
            .command("server")
            .status()
            .expect("mcomp runs")
            .code(),
        Some(78)
    );
}

#[test]
fn a_cluster_in_use_is_no_target() {
    let cluster = setup(1).start_servers();
    let Some(mut target) = Target::new(&cluster, 0) else {
        return;
    };
    target.start();
    let there = fixed_client(&target.config);
    wait_until("the other cluster serves", || {
        there.write_at(0, b"other").is_ok()
    });
    let mut said = String::new();
    wait_until("the command gives the reason", || {
        said = stderr_of(
            &target
                .replace(&cluster, &["--timeout", "500ms"])
                .output()
                .expect("mcomp runs"),
        );
        said.contains("it serves another cluster")
    });
    assert_eq!(there.read_vec(0, 5).expect("a read"), b"other");
}

#[test]
fn smoke_a_server_changes_its_address_on_its_own_machine() {
    let mut cluster = setup(3).start_servers();
    let client = cluster.client();
    client.write_at(K, b"kept").expect("a write");
    let (address, config) = (cluster.address(300), cluster.dir.path().join("moved.cfg"));
    let text = fs::read_to_string(cluster.config_path()).expect("mcomp.cfg");
    fs::write(&config, text.replace(&cluster.address(1), &address)).expect("mcomp.cfg is written");
    cluster.ok(&["member", "replace", "1", &address, "--no-wait"]);
    let beside = mcomp(&[
        "server",
        "--id",
        "1",
        "--config",
        config.to_str().expect("a plain name"),
    ])
    .output();
    let said = stderr_of(&beside.expect("mcomp runs"));
    assert!(
        said.contains("already running")
            && said.contains(&format!("kill {}", cluster.server_pid(1))),
        "{said}"
    );

    cluster.stop_server(1);
    drop(cluster.start_server_elsewhere(1, &config, &[]));
    wait_until("the record has the new address", || {
        client
            .admin()
            .members()
            .is_ok_and(|list| list.address(1) == Some(&address))
    });
    assert_eq!(
        json_of(&cluster, &["member", "replace", "1", &address])["done"],
        json!(true)
    );
    assert_eq!(client.read_vec(K, 4).expect("a read"), b"kept");
}

#[test]
fn timed_a_dead_server_moves_only_without_its_memory() {
    let mut cluster = setup(3)
        .with("[limits]\nretry_window = \"1s\"")
        .start_servers();
    let Some(mut target) = Target::new(&cluster, 1) else {
        return;
    };
    cluster.client().write_at(K, b"old").expect("a write");
    let run = |target: &Target, cluster: &Cluster, more: &[&str]| {
        target.replace(cluster, more).output().expect("mcomp")
    };
    assert_eq!(
        run(&target, &cluster, &["--discard"]).status.code(),
        Some(64)
    );
    cluster.kill_server(1);
    let rejected = run(&target, &cluster, &[]);
    assert!(
        rejected.status.code() == Some(69) && stderr_of(&rejected).contains("--discard"),
        "{rejected:?}"
    );

    target.start();
    let moved = run(&target, &cluster, &["--discard", "--timeout", "30s"]);
    assert!(
        moved.status.success() && stderr_of(&moved).contains("is lost"),
        "{moved:?}"
    );
    assert!(stderr_of(&cluster.exits(69, &["read", &K.to_string(), "3"])).contains("accept-loss"));
    cluster.ok(&["member", "accept-loss", "1"]);
    assert_eq!(cluster.client().read_vec(K, 3).expect("a read"), [0; 3]);
    // The old machine returns after all.
    cluster.spawn_server(&[], 1);
    cluster.await_end_of_server(1);
}
