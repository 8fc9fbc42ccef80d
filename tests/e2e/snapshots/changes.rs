//! Allocations that change around a cut. A snapshot has every name that existed at the cut, with
//! the bytes that it had then.
//!
//! A network between the master and the servers holds one step of the cut, while the test changes
//! the allocations.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mcomp_client::meta::{Allocation, AllocationSpec, Replaces};
use mcomp_client::{Cluster as Client, Session};
use mcomp_snapshot::file::SnapshotFile;
use mcomp_wire::Kind;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult};
use rustix::process::Signal;
use serde_json::Value;
use uuid::Uuid;

use crate::harness::{
    Cluster, Network, Rule, Setup, StopOnDrop, TIMEOUT, freeze, kill_and_await_exit, scaled,
    wait_until,
};

const K: u64 = 1 << 20;
const SIZE: u64 = 8192;

/// Contents of allocations by name. An allocation without a name has its address in its place.
type Contents = BTreeMap<String, Vec<u8>>;

/// Step of a cut at which the master is held.
#[derive(Clone, Copy)]
enum Step {
    /// All servers have paused allocations, and none has switched.
    Paused,
    /// All servers have switched, and withhold their replies.
    Switched,
    /// All servers have reported their positions in the log, and still withhold their replies.
    Synced,
    /// All servers have released the cut.
    Released,
}

impl Step {
    /// Holds back the messages that would take the master beyond this step.
    fn hold(self, cluster: &Cluster, network: &Network) {
        let master = cluster.n;
        for server in 0..cluster.n {
            let (from, to, kind) = match self {
                Step::Paused => (master, server, Kind::CutSwitch),
                Step::Switched => (master, server, Kind::CutSync),
                Step::Synced => (master, server, Kind::CutRelease),
                Step::Released => (server, master, Kind::CutRelease),
            };
            network.set_rule(from, to, Rule::HoldKind(kind));
        }
    }
}

fn await_step(cluster: &Cluster, network: &Network) {
    wait_until("the cut has reached the step", || {
        network.held() == cluster.n as usize
    });
}

/// A snapshot that was made without any warning.
struct Saved {
    path: String,
}

fn setup(n: u32, replicas: u32) -> Setup {
    let timeouts = "[snapshot]\nhold_max = \"10s\"\n[client]\ntimeout = \"30s\"";
    Setup::new(n, "1MiB")
        .replicated(replicas)
        .without_disk()
        .with(timeouts)
}

fn session(cluster: &Cluster) -> Session {
    cluster
        .client()
        .session_with_ttl(10 * TIMEOUT)
        .expect("a session")
}

fn parsed(stdout: &[u8]) -> Value {
    serde_json::from_slice(stdout).expect("--json prints one JSON value")
}

fn key(name: Option<String>, addr: u64) -> String {
    name.unwrap_or_else(|| format!("{addr:#x}"))
}

fn spec(name: Option<&str>) -> AllocationSpec {
    AllocationSpec {
        size: SIZE,
        name: name.map(str::to_owned),
        ..AllocationSpec::default()
    }
}

/// Like [`spec`], on the last of three servers.
fn spec_on_last_server(name: &str) -> AllocationSpec {
    AllocationSpec {
        avoid: vec![0, 1],
        ..spec(Some(name))
    }
}

/// Adds labels of which a page of the table has eight.
fn with_long_labels(spec: AllocationSpec) -> AllocationSpec {
    AllocationSpec {
        labels: ["a", "b"]
            .map(|key| (key.to_owned(), "x".repeat(4000)))
            .into(),
        ..spec
    }
}

fn filled(session: &Session, spec: AllocationSpec, byte: u8) -> Allocation {
    let allocation = session.allocate(spec).expect("an allocation");
    session
        .cluster()
        .fill(allocation.addr, allocation.size, byte)
        .expect("it is filled");
    allocation
}

fn publish(session: &Session, allocation: &Allocation, name: &str) {
    session
        .publish(allocation, name, Vec::new(), Replaces::Anything)
        .expect("it is published");
}

fn free(session: &Session, allocation: &Allocation) {
    session.free(allocation.addr, None).expect("it is freed");
}

/// Allocates at server 0 without AWAIT, like a client that is still in its call.
fn allocate_without_await(cluster: &Cluster, spec: AllocationSpec) {
    let mut connection = cluster.client().admin().dedicated(0).expect("a connection");
    let mut execute = |request: CommandRequest| {
        let mut reply = None;
        wait_until("the metadata has a leader", || {
            reply = connection
                .call::<_, CommandReply>(Kind::Command, &request)
                .ok();
            reply.is_some()
        });
        reply.expect("a reply").result
    };
    let open = Command::OpenSession {
        token: Uuid::new_v4(),
        ttl_ms: 600_000,
    };
    let CommandResult::Session { id, .. } = execute(CommandRequest::without_session(open)) else {
        panic!("the reply has no session");
    };
    execute(CommandRequest {
        session: id,
        number: 1,
        ..CommandRequest::without_session(Command::Allocate(spec))
    });
}

fn contents(client: &Client) -> Contents {
    let read = |Allocation {
                    addr, size, name, ..
                }| {
        (
            key(name, addr),
            client.read_vec(addr, size).expect("a read"),
        )
    };
    client
        .allocations()
        .expect("the allocations")
        .into_iter()
        .map(read)
        .collect()
}

/// Compares without printing all bytes.
#[track_caller]
fn assert_same(found: &Contents, expected: &Contents) {
    let is_wrong = |key: &&String| found.get(*key) != expected.get(*key);
    let outline = |bytes: &Vec<u8>| (bytes.len(), bytes[0], bytes[bytes.len() - 1]);
    let describe = |key| {
        (
            key,
            found.get(key).map(outline),
            expected.get(key).map(outline),
        )
    };
    let wrong: BTreeSet<_> = found
        .keys()
        .chain(expected.keys())
        .filter(is_wrong)
        .map(describe)
        .collect();
    assert!(
        wrong.is_empty(),
        "found and expected length, first byte and last byte: {wrong:?}"
    );
}

impl Saved {
    fn create(cluster: &Cluster) -> Saved {
        let Output { stdout, stderr, .. } =
            cluster.exits(0, &["snapshot", "create", "--incremental", "--json"]);
        assert_eq!(String::from_utf8_lossy(&stderr), "");
        let created = parsed(&stdout);
        let path = created["path"].as_str().expect("a path").to_owned();
        Saved { path }
    }

    /// Makes a snapshot, and calls `change` at a step of its cut.
    fn create_with_change(
        cluster: &Cluster,
        network: &Network,
        step: Step,
        change: impl FnOnce(),
    ) -> Saved {
        step.hold(cluster, network);
        std::thread::scope(|scope| {
            let creating = scope.spawn(|| Saved::create(cluster));
            await_step(cluster, network);
            change();
            network.heal();
            creating.join().expect("a snapshot")
        })
    }

    fn contents(&self, cluster: &Cluster) -> Contents {
        let memory = cluster.ok(&["snapshot", "export", &self.path, "-o", "-"]);
        let file = SnapshotFile::open(&self.path).expect("a snapshot");
        let table = file
            .allocation_table()
            .expect("it is read")
            .expect("an allocation table");
        let bytes = |addr: u64, size: u64| memory[addr as usize..][..size as usize].to_vec();
        table
            .into_iter()
            .map(|saved| (key(saved.name, saved.addr), bytes(saved.addr, saved.size)))
            .collect()
    }
}

/// Makes allocations, and returns a function that changes them in every way. Their table has
/// several pages.
fn changeable(session: &Session) -> impl FnOnce() + '_ {
    let stable = |byte: u8| with_long_labels(spec(Some(&format!("stable-{byte}"))));
    let names = [
        Some("removed"),
        Some("replaced"),
        Some("shrunk"),
        Some("moved"),
        None,
        None,
    ];
    let [removed, _, shrunk, moved, unnamed, half] =
        names.map(|name| filled(session, spec(name), 1));
    for byte in 100..120 {
        drop(filled(session, stable(byte), byte));
    }
    let grown = filled(session, spec(Some("grown")), 2);
    move || {
        let resize = |old: &Allocation, size| {
            session
                .resize(old.addr, size, None)
                .expect("it is resized")
                .addr
        };
        assert_eq!(resize(&grown, 2 * SIZE), grown.addr);
        free(session, &removed);
        assert_eq!(
            filled(session, spec(Some("next-owner")), 3).addr,
            removed.addr
        );
        session
            .cluster()
            .fill(half.addr + SIZE / 2, SIZE / 2, 4)
            .expect("the second half is written");
        publish(session, &half, "replaced");
        assert_ne!(resize(&moved, 3 * SIZE), moved.addr);
        resize(&shrunk, 100);
        free(session, &unnamed);
    }
}

/// The snapshot has the allocations as they were at the cut, also if it is incremental.
fn check_change_outside_of_the_hold(setup: Setup, step: Step) {
    let mut cluster = setup.start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    Saved::create(&cluster);
    let change = changeable(&session);
    let before = contents(session.cluster());
    let saved = Saved::create_with_change(&cluster, &network, step, change);
    let expected = if matches!(step, Step::Released) {
        before
    } else {
        contents(session.cluster())
    };
    cluster.ok(&["restore", &saved.path]);
    assert_same(&contents(&cluster.client()), &expected);
}

#[test]
fn a_new_name_has_no_bytes_from_before_it() {
    let mut cluster = setup(1, 1).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    let [earlier, half] = [Some("earlier"), None].map(|name| filled(&session, spec(name), 1));
    let before = contents(session.cluster());
    let saved = Saved::create_with_change(&cluster, &network, Step::Released, || {
        session
            .cluster()
            .fill(half.addr + SIZE / 2, SIZE / 2, 2)
            .expect("the second half is written");
        publish(&session, &half, "half-written");
        free(&session, &earlier);
        assert_eq!(
            filled(&session, spec(Some("next-owner")), 3).addr,
            earlier.addr
        );
    });
    assert_same(&saved.contents(&cluster), &before);
}

#[test]
fn changes_after_the_cut_are_not_restored() {
    check_change_outside_of_the_hold(setup(2, 1), Step::Released);
}

#[test]
fn changes_after_a_cut_of_replicas_are_not_restored() {
    check_change_outside_of_the_hold(setup(3, 3), Step::Released);
}

#[test]
fn changes_just_before_the_cut_are_restored() {
    check_change_outside_of_the_hold(setup(2, 1), Step::Paused);
}

/// A change during the hold is in the snapshot if it came before the servers reported their
/// positions in the log.
fn check_changes_during_the_hold(setup: Setup) {
    let mut cluster = setup.start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    filled(&session, spec(Some("replaced")), 1);
    for (step, byte) in [(Step::Switched, 2), (Step::Synced, 3)] {
        let [removed, next] =
            [Some("removed"), None].map(|name| filled(&session, spec(name), byte));
        let before = contents(session.cluster());
        let saved = Saved::create_with_change(&cluster, &network, step, || {
            publish(&session, &next, "replaced");
            free(&session, &removed);
        });
        let expected = match step {
            Step::Switched => contents(session.cluster()),
            _ => before,
        };
        assert_same(&saved.contents(&cluster), &expected);
    }
}

#[test]
fn the_hold_loses_no_name() {
    check_changes_during_the_hold(setup(1, 1));
    check_changes_during_the_hold(setup(2, 1));
}

#[test]
fn the_hold_of_replicas_loses_no_name() {
    check_changes_during_the_hold(setup(3, 3));
}

/// The pause times out, so the memory is zeroed after the switch, and the master makes another cut.
#[test]
fn an_allocation_during_the_hold_has_no_bytes_of_an_earlier_owner() {
    let mut cluster = setup(2, 1).start_servers();
    cluster.allocate_and_free();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    session
        .cluster()
        .fill(0, 2 * K, 9)
        .expect("the bytes of an earlier owner");
    let saved = Saved::create_with_change(&cluster, &network, Step::Switched, || {
        session.allocate(spec(Some("new"))).expect("an allocation");
    });
    let expected = [("new".to_owned(), vec![0; SIZE as usize])];
    assert_same(&saved.contents(&cluster), &expected.into());
}

#[test]
fn a_stopped_or_dead_master_delays_allocations_only_briefly() {
    for signal in [Signal::STOP, Signal::KILL] {
        let mut cluster = setup(2, 1).start_servers();
        let network = cluster.start_snapshotters_behind_network();
        let session = session(&cluster);
        Step::Paused.hold(&cluster, &network);
        let requested = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| cluster.run(&["snapshot", "create"]));
            await_step(&cluster, &network);
            if signal == Signal::STOP {
                freeze(cluster.snapshotter_pid(0));
            } else {
                kill_and_await_exit(cluster.snapshotter_pid(0));
            }
            let began = Instant::now();
            let allocated = session.allocate(spec(Some("new")));
            let took = began.elapsed();
            let was_deferred = requested.elapsed() > Duration::from_millis(900);
            if signal == Signal::STOP {
                cluster.signal_snapshotter(0, Signal::CONT);
            }
            network.heal();
            allocated.expect("an allocation");
            // The pause ends after a second, and the other timeouts of a cut take ten or more.
            assert!(took < Duration::from_secs(8), "{signal:?}: {took:?}");
            assert!(was_deferred || signal == Signal::KILL);
        });
    }
}

/// Returns the server that leads the metadata.
fn leader(cluster: &Cluster) -> u32 {
    let client = cluster.client();
    let mut leader = None;
    wait_until("the metadata has a leader", || {
        leader = client.admin().consensus(0).expect("a report").leader;
        leader.is_some()
    });
    leader.expect("a leader")
}

#[test]
fn a_leader_that_dies_during_the_cut_loses_no_name() {
    let mut cluster = setup(3, 3).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    cluster.wait_until_serving();
    let session = session(&cluster);
    filled(&session, spec(Some("replaced")), 1);
    let leader = leader(&cluster);
    let saved = Saved::create_with_change(&cluster, &network, Step::Paused, || {
        kill_and_await_exit(cluster.server_pid(leader));
        publish(&session, &filled(&session, spec(None), 2), "replaced");
    });
    let expected = [("replaced".to_owned(), vec![2; SIZE as usize])];
    assert_same(&saved.contents(&cluster), &expected.into());
}

/// A resume drops leased allocations, but keeps other orphans.
#[test]
fn a_lease_that_ends_after_the_cut_is_saved_as_a_lease() {
    let mut cluster = setup(1, 1).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    let leased = AllocationSpec {
        lease_ms: Some(600_000),
        ..spec(Some("leased"))
    };
    let leased = session.allocate(leased).expect("an allocation");
    let lease = leased.lease.expect("a lease");
    let saved = Saved::create_with_change(&cluster, &network, Step::Released, || {
        session.release(lease.id).expect("it is released");
    });
    let file = SnapshotFile::open(&saved.path).expect("a snapshot");
    let table = file.allocation_table().expect("it is read");
    assert!(table.expect("an allocation table")[0].is_leased);
}

/// The servers drop the oldest changes, so the master makes another cut.
#[test]
fn too_many_changes_after_the_cut_lose_no_name() {
    let mut cluster = setup(1, 1).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    let old = filled(&session, spec(Some("old")), 1);
    let saved = Saved::create_with_change(&cluster, &network, Step::Released, || {
        filled(&session, spec(Some("new")), 2);
        free(&session, &old);
        for _ in 0..600 {
            free(
                &session,
                &session
                    .allocate(with_long_labels(spec(None)))
                    .expect("an allocation"),
            );
        }
    });
    assert_same(&saved.contents(&cluster), &contents(session.cluster()));
}

#[test]
fn timed_memory_that_a_late_server_has_not_zeroed_is_never_saved() {
    let cluster = Setup::new(3, "1MiB")
        .without_disk()
        .with("[snapshot]\nhold_max = \"10s\"\n[client]\ntimeout = \"8s\"")
        .breakable()
        .start();
    cluster.allocate_and_free();
    let session = session(&cluster);
    session
        .cluster()
        .fill(2 * K, K, 9)
        .expect("the bytes of an earlier owner");
    filled(&session, spec_on_last_server("stable"), 1);
    cluster
        .network()
        .split(&[&[0, 1], &[2]], Rule::LoseMetadata);
    allocate_without_await(&cluster, spec_on_last_server("late"));
    let error = cluster.exits(69, &["snapshot", "create"]).stderr;
    let error = String::from_utf8_lossy(&error);
    assert!(error.contains("server 2 has not zeroed"), "{error}");
    cluster.network().heal();
    let expected = [("stable", 1), ("late", 0)];
    let expected = expected.map(|(name, byte)| (name.to_owned(), vec![byte; SIZE as usize]));
    assert_same(
        &Saved::create(&cluster).contents(&cluster),
        &expected.into(),
    );
}

#[test]
fn a_dead_replica_loses_no_name() {
    let mut cluster = setup(3, 3).start();
    cluster.wait_until_serving();
    cluster.allocate_and_free();
    let session = session(&cluster);
    session
        .cluster()
        .fill(2 * K, K, 9)
        .expect("the bytes of an earlier owner");
    filled(&session, spec_on_last_server("before"), 1);
    cluster.kill_server(2);
    filled(&session, spec_on_last_server("after"), 2);
    allocate_without_await(&cluster, spec_on_last_server("zeros"));
    let saved = Saved::create(&cluster);
    let expected = [("before", 1), ("after", 2), ("zeros", 0)];
    let expected = expected.map(|(name, byte)| (name.to_owned(), vec![byte; SIZE as usize]));
    assert_same(&saved.contents(&cluster), &expected.into());
}

const WRITERS: u64 = 8;

/// One round of a writer, which stores `version` in its word of `versions` halfway through. Before
/// that, it replaces `name-WRITER` and creates `log-WRITER-VERSION`. Afterwards it removes the
/// previous `log-` name.
fn advance(session: &Session, versions: &Allocation, writer: u64, version: u64) {
    let client = session.cluster();
    let allocation = session.allocate(spec(None)).expect("an allocation");
    client
        .write_at(allocation.addr, &value(writer, version))
        .expect("it is written");
    publish(session, &allocation, &format!("name-{writer}"));
    session
        .allocate(spec(Some(&format!("log-{writer}-{version}"))))
        .expect("an allocation");
    client
        .write_at(versions.addr + 8 * writer, &version.to_le_bytes())
        .expect("it is written");
    if version > 1 {
        session
            .free_named(&format!("log-{writer}-{}", version - 1))
            .expect("it is freed");
    }
}

fn value(writer: u64, version: u64) -> Vec<u8> {
    let pair = [writer, version].map(u64::to_le_bytes).concat();
    pair.repeat(SIZE as usize / 16)
}

fn word(bytes: &[u8], at: u64) -> u64 {
    u64::from_le_bytes(bytes[8 * at as usize..][..8].try_into().expect("a word"))
}

/// Checks that each writer's names and its counter show one instant of [`advance`].
fn check_versions(contents: &Contents) {
    for writer in 0..WRITERS {
        let stored = word(&contents["versions"], writer);
        let bytes = &contents[&format!("name-{writer}")];
        let version = word(bytes, 1);
        assert!(*bytes == value(writer, version), "name-{writer} is mixed");
        let mut logs = Vec::new();
        for (name, bytes) in contents {
            if let Some(number) = name.strip_prefix(&format!("log-{writer}-")) {
                assert!(bytes.iter().all(|byte| *byte == 0), "{name} has old bytes");
                logs.push(number.parse::<u64>().expect("a version"));
            }
        }
        logs.sort_unstable();
        let possible = [
            (stored, vec![stored - 1, stored]),
            (stored, vec![stored]),
            (stored + 1, vec![stored]),
            (stored + 1, vec![stored, stored + 1]),
        ];
        let found = (version, logs);
        assert!(
            possible.contains(&found),
            "writer {writer} has {found:?} beside the counter {stored}"
        );
    }
}

/// Takes snapshots while writers change names without a pause. `midway` runs after half of them.
fn check_steady_changes(setup: Setup, midway: impl FnOnce(&Cluster)) {
    let cluster = setup.start();
    cluster.wait_until_serving();
    let versions = filled(&session(&cluster), spec(Some("versions")), 0);
    let stop = AtomicBool::new(false);
    let running = AtomicU64::new(0);
    let write = |writer: u64| {
        let session = session(&cluster);
        advance(&session, &versions, writer, 1);
        running.fetch_add(1, Ordering::Relaxed);
        for version in (2..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            advance(&session, &versions, writer, version);
        }
    };
    let mut snapshots = Vec::new();
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for writer in 0..WRITERS {
            scope.spawn(move || write(writer));
        }
        wait_until("the writers run", || {
            running.load(Ordering::Relaxed) == WRITERS
        });
        snapshots.extend((0..scaled(10)).map(|_| Saved::create(&cluster)));
        midway(&cluster);
        snapshots.extend((0..scaled(10)).map(|_| Saved::create(&cluster)));
    });
    // The pause of allocations should make it rare that the master has to cut again.
    let repeated = cluster.log("server", 0).matches("has not zeroed").count();
    eprintln!("{repeated} cuts were repeated");
    assert!(repeated < snapshots.len() / 2);
    for saved in snapshots {
        check_versions(&saved.contents(&cluster));
    }
}

#[test]
fn names_are_saved_under_steady_changes() {
    check_steady_changes(setup(3, 1), |_| {});
}

#[test]
fn replicated_names_are_saved_under_steady_changes_and_a_new_leader() {
    check_steady_changes(setup(3, 3), |cluster| {
        kill_and_await_exit(cluster.server_pid(leader(cluster)));
    });
}
