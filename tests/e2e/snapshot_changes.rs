//! Allocations that change around a cut. A name in a snapshot has the bytes that it had at the cut,
//! or is reported as missing.
//!
//! A network between the master and the servers holds one step of the cut, while the test changes
//! the allocations.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mcomp_client::meta::{Allocation, AllocationSpec, Replaces};
use mcomp_client::{Cluster as Client, Session};
use mcomp_snapshot::file::SnapshotFile;
use mcomp_wire::Kind;
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::harness::{Cluster, Network, Rule, Setup, StopOnDrop, TIMEOUT, scaled, wait_until};

const K: u64 = 1 << 20;
const SIZE: u64 = 8192;

/// Contents of allocations by name. An allocation without a name has its address in its place.
type Contents = BTreeMap<String, Vec<u8>>;

/// Step of a cut at which the master is held.
#[derive(Clone, Copy)]
enum Step {
    /// No server has switched.
    Prepared,
    /// All servers have switched, and withhold their replies.
    Switched,
    /// All servers have released the cut.
    Released,
}

/// A snapshot, and the output of the command that made it.
struct Saved {
    path: String,
    missing: Vec<String>,
    note: String,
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
    let mut connection = cluster.client().dedicated(0).expect("a connection");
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
        let created = parsed(&stdout);
        let path = created["path"].as_str().expect("a path").to_owned();
        let missing = serde_json::from_value(created["missing"].clone()).expect("a list of names");
        Saved {
            path,
            missing,
            note: String::from_utf8(stderr).expect("text"),
        }
    }

    /// Makes a snapshot, and calls `change` at a step of its cut.
    fn create_with_change(
        cluster: &Cluster,
        network: &Network,
        step: Step,
        change: impl FnOnce(),
    ) -> Saved {
        let master = cluster.n;
        for server in 0..cluster.n {
            match step {
                Step::Prepared => network.set_rule(master, server, Rule::HoldKind(Kind::CutSwitch)),
                Step::Switched => {
                    network.set_rule(master, server, Rule::HoldKind(Kind::CutRelease))
                }
                Step::Released => {
                    network.set_rule(server, master, Rule::HoldKind(Kind::CutRelease))
                }
            }
        }
        std::thread::scope(|scope| {
            let creating = scope.spawn(|| Saved::create(cluster));
            wait_until("the cut has reached the step", || {
                network.held() == cluster.n as usize
            });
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
    assert_eq!((saved.missing, saved.note), (Vec::new(), String::new()));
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
    check_change_outside_of_the_hold(setup(2, 1), Step::Prepared);
}

#[test]
fn the_hold_of_a_single_server_loses_no_name() {
    let mut cluster = setup(1, 1).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    let [_, next] =
        [(Some("replaced"), 1), (None, 2)].map(|(name, byte)| filled(&session, spec(name), byte));
    let before = contents(session.cluster());
    let saved = Saved::create_with_change(&cluster, &network, Step::Switched, || {
        publish(&session, &next, "replaced")
    });
    assert_same(&saved.contents(&cluster), &before);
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
fn names_that_change_during_the_hold_are_reported() {
    let mut cluster = setup(2, 1).start_servers();
    let network = cluster.start_snapshotters_behind_network();
    let session = session(&cluster);
    let names = [Some("stable"), Some("replaced"), Some("removed"), None];
    let [_, _, removed, next] = names.map(|name| filled(&session, spec(name), 1));
    let saved = Saved::create_with_change(&cluster, &network, Step::Switched, || {
        publish(&session, &next, "replaced");
        free(&session, &removed);
    });
    let missing = [&key(None, next.addr), "removed", "replaced"];
    assert_eq!(saved.missing, missing);
    assert_eq!(
        parsed(&cluster.ok(&["snapshot", "show", &saved.path, "--json"]))["missing"],
        json!(missing)
    );
    assert_eq!(
        parsed(&cluster.ok(&["restore", &saved.path, "--dry-run", "--json"]))["plan"]["missing"],
        json!(missing)
    );
    for prefix in ["", "removed", "replaced"] {
        cluster.exits(65, &["restore", &saved.path, "--prefix", prefix]);
    }
    assert_eq!(
        cluster.ok(&["restore", &saved.path, "--prefix", "s"]),
        b"stable\n"
    );
    let shown = cluster.ok(&["snapshot", "show", &saved.path]);
    let planned = cluster.ok(&["restore", &saved.path, "--dry-run"]);
    let restored = cluster.exits(0, &["restore", &saved.path]).stderr;
    for text in [saved.note.into_bytes(), shown, planned, restored] {
        let text = String::from_utf8(text).expect("text");
        assert!(
            text.contains("missing") && text.contains(r#""removed", "replaced""#),
            "{text}"
        );
    }
    assert_same(
        &contents(&cluster.client()),
        &[("stable".to_owned(), vec![1; SIZE as usize])].into(),
    );
}

#[test]
fn memory_that_a_late_server_has_not_zeroed_is_reported() {
    let cluster = setup(3, 1).breakable().start();
    let session = session(&cluster);
    session
        .cluster()
        .fill(2 * K, K, 9)
        .expect("the bytes of an earlier owner");
    filled(&session, spec_on_last_server("stable"), 1);
    let expected = contents(session.cluster());
    cluster
        .network()
        .split(&[&[0, 1], &[2]], Rule::LoseMetadata);
    allocate_without_await(&cluster, spec_on_last_server("late"));
    let saved = Saved::create(&cluster);
    assert_same(&saved.contents(&cluster), &expected);
    assert_eq!(saved.missing, ["late"]);
}

#[test]
fn a_dead_replica_loses_no_name() {
    let mut cluster = setup(3, 3).start();
    cluster.wait_until_serving();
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
    assert_eq!(saved.missing, [""; 0]);
}

const WRITERS: u64 = 8;
const NAMES_PER_WRITER: u64 = 4;

/// Replaces `name-N` by a new version, and then stores the version in word N of `versions`.
fn put(session: &Session, versions: &Allocation, number: u64, version: u64) {
    let allocation = session.allocate(spec(None)).expect("an allocation");
    let bytes = [number, version]
        .map(u64::to_le_bytes)
        .concat()
        .repeat(SIZE as usize / 16);
    session
        .cluster()
        .write_at(allocation.addr, &bytes)
        .expect("it is written");
    publish(session, &allocation, &format!("name-{number}"));
    session
        .cluster()
        .write_at(versions.addr + 8 * number, &version.to_le_bytes())
        .expect("it is written");
}

fn word(bytes: &[u8], at: u64) -> u64 {
    u64::from_le_bytes(bytes[8 * at as usize..][..8].try_into().expect("a word"))
}

/// Each name is whole and has the version of the cut, or is reported. The name that is never
/// replaced is saved.
fn check_versions(contents: &Contents, missing: &[String]) {
    assert!(contents.contains_key("versions"), "{missing:?}");
    for number in 0..WRITERS * NAMES_PER_WRITER {
        let name = format!("name-{number}");
        assert_ne!(
            contents.contains_key(&name),
            missing.contains(&name),
            "{name} is saved or missing"
        );
        let Some(bytes) = contents.get(&name) else {
            continue;
        };
        assert!(
            word(bytes, 0) == number && bytes.chunks(16).all(|pair| *pair == bytes[..16]),
            "{name} is mixed"
        );
        let (version, stored) = (word(bytes, 1), word(&contents["versions"], number));
        assert!(
            version == stored || version == stored + 1,
            "{name} has version {version} beside {stored}"
        );
    }
}

fn check_steady_replacement(setup: Setup) {
    let cluster = setup.start();
    let session = session(&cluster);
    let versions = filled(&session, spec(Some("versions")), 0);
    for number in 0..WRITERS * NAMES_PER_WRITER {
        put(&session, &versions, number, 0);
    }
    let (stop, puts) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = |writer: u64| {
        for version in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            for own in 0..NAMES_PER_WRITER {
                put(
                    &session,
                    &versions,
                    writer * NAMES_PER_WRITER + own,
                    version,
                )
            }
            puts.fetch_add(1, Ordering::Relaxed);
        }
    };
    let snapshots: Vec<Saved> = std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for writer in 0..WRITERS {
            drop(scope.spawn(move || write(writer)));
        }
        wait_until("the writers run", || {
            puts.load(Ordering::Relaxed) >= WRITERS
        });
        (0..scaled(6)).map(|_| Saved::create(&cluster)).collect()
    });
    for saved in snapshots {
        let file = SnapshotFile::open(&saved.path).expect("a snapshot");
        let missing: Vec<String> = file.missing().iter().map(ToString::to_string).collect();
        eprintln!("missing: {missing:?}");
        check_versions(&saved.contents(&cluster), &missing);
    }
}

#[test]
fn names_are_saved_under_steady_replacement() {
    check_steady_replacement(setup(2, 1));
}

#[test]
fn replicated_names_are_saved_under_steady_replacement() {
    check_steady_replacement(setup(3, 3));
}
