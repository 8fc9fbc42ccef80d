//! Child allocations: their creation under races, and their fate in snapshots, restores and after
//! lost memory. The script `children.txt` of the `meta` crate covers the single commands.

use std::fs;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mcomp_client::array::{Array, ArraySpec, Placement};
use mcomp_client::meta::{Allocation, AllocationSpec, LOST, ParentId};
use mcomp_client::{Cluster as Client, Error, Status};
use mcomp_snapshot::file::Chain;
use serde_json::Value;

use crate::harness::{Cluster, Setup};

const BLOCK: u64 = 4096;

fn setup() -> Setup {
    Setup::new(2, "256KiB").with("[snapshot]\nhold_max = \"5s\"")
}

/// Allocates `grid` on server 0, and opens it.
fn create_parent(cluster: &Cluster) -> Client {
    cluster.ok(&["alloc", "4KiB", "--name", "grid", "--server", "0"]);
    cluster.client().open("grid").unwrap()
}

/// A child with a block on each server, and `text` as its label.
fn child_spec(text: &str) -> AllocationSpec {
    AllocationSpec {
        size: 2 * BLOCK,
        parts: vec![(1, BLOCK), (0, BLOCK)],
        labels: vec![("text".to_owned(), text.to_owned())],
        ..AllocationSpec::default()
    }
}

/// Adds a child, and writes `text` across the border between its servers.
fn add_child(parent: &Client, text: &str) -> Allocation {
    let after = parent.last_child().unwrap().map(|last| last.generation);
    parent.add_child(after, child_spec(text)).unwrap();
    let child = parent.last_child().unwrap().unwrap();
    let handle = parent.open_allocation(&child).unwrap();
    handle.write_at(BLOCK - 1, text.as_bytes()).unwrap();
    child
}

/// Checks that the children of `name` are those that [`add_child`] makes for `texts`.
fn assert_children(cluster: &Cluster, name: &str, texts: &[&str]) {
    let parent = cluster.client().open(name).unwrap();
    let children = parent.children().unwrap();
    assert_eq!(children.len(), texts.len());
    for (child, text) in children.iter().zip(texts) {
        assert_eq!(child.labels, child_spec(text).labels);
        let handle = parent.open_allocation(child).unwrap();
        let bytes = handle.read_vec(BLOCK - 1, text.len() as u64).unwrap();
        assert_eq!(bytes, text.as_bytes());
        let servers: Vec<u32> = handle.shards().iter().map(|shard| shard.server).collect();
        assert_eq!(servers, [1, 0]);
    }
}

fn snapshot(cluster: &Cluster, flags: &[&str]) -> String {
    let path = cluster.ok(&[&["snapshot", "create"], flags].concat());
    String::from_utf8(path).unwrap().trim().to_owned()
}

/// Restarts server 1 without its segment.
fn lose_memory(cluster: &mut Cluster) {
    cluster.stop_server(1);
    fs::remove_file(cluster.segment_path(1)).unwrap();
    cluster.start_server(1);
    cluster.exits(69, &["read", &(256 << 10).to_string(), "1"]);
}

fn json_of(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_slice(&cluster.ok(&[args, &["--json"]].concat())).unwrap()
}

fn is_not_found<T>(result: Result<T, Error>) -> bool {
    matches!(
        result,
        Err(Error::Metadata {
            status: Status::NotFound,
            ..
        })
    )
}

#[test]
fn racing_threads_add_one_child_which_ends_with_its_parent() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let parent = create_parent(&cluster);
    std::thread::scope(|scope| {
        for _ in 0..32 {
            scope.spawn(|| parent.add_child(None, child_spec("raced")).unwrap());
        }
    });
    assert_eq!(parent.children().unwrap().len(), 1);

    // These labels don't fit into one reply.
    let texts: Vec<String> = (0..20).map(|index| format!("{index:4000}")).collect();
    for text in &texts {
        add_child(&parent, text);
    }
    let children = parent.children().unwrap();
    let labels = children[1..].iter().map(|child| &child.labels[0].1);
    assert!(labels.eq(&texts));

    let listed = json_of(&cluster, &["ls"]);
    assert_eq!(listed["allocations"].as_array().unwrap().len(), 1);
    let space = parent.space_report().unwrap();
    assert_eq!((space.allocations, space.allocated), (1, 43 * BLOCK));

    let child = parent.open_allocation(&children[0]).unwrap();
    cluster.ok(&["free", "grid"]);
    assert!(is_not_found(parent.children()));
    assert!(is_not_found(child.read_vec(0, 1)));
    assert_eq!(parent.space_report().unwrap().allocated, 0);
}

#[test]
fn every_restore_brings_back_the_children_of_the_snapshot() {
    let cluster = setup().start();
    let parent = create_parent(&cluster);
    let forgotten = add_child(&parent, "forgotten");
    snapshot(&cluster, &[]);
    parent.free_children(forgotten.generation).unwrap();
    let texts = ["first", "second", "third"];
    for text in texts {
        add_child(&parent, text);
    }
    let path = snapshot(&cluster, &["--incremental"]);
    assert_eq!(Chain::open(Path::new(&path)).unwrap().files().len(), 2);
    add_child(&parent, "too late");

    cluster.ok(&["restore", &path, "--prefix", "grid", "--to", "copy"]);
    assert_children(&cluster, "copy", &texts);
    cluster.ok(&["restore", &path, "--prefix", "grid"]);
    assert_children(&cluster, "grid", &texts);
    assert_eq!(parent.space_report().unwrap().allocated, 2 * 7 * BLOCK);

    cluster.ok(&["restore", &path]);
    assert_children(&cluster, "grid", &texts);
    cluster.ok(&["free", "grid"]);
    assert_eq!(cluster.client().space_report().unwrap().allocated, 0);
}

/// In each round, a thread adds a child, writes the round's number to it and then to the parent,
/// clears the parent, and frees the child. A parent with a number must have that round's child.
#[test]
fn a_snapshot_has_the_children_of_its_instant() {
    let cluster = setup().start();
    let parent = create_parent(&cluster);
    let is_done = AtomicBool::new(false);
    let check = |path: String| {
        let chain = Chain::open(Path::new(&path)).unwrap();
        let table = chain.newest().allocation_table().unwrap().unwrap();
        let word_at = |addr| {
            let mut word = [0; 8];
            chain.read_at(addr, &mut word).unwrap();
            u64::from_le_bytes(word)
        };
        let round = word_at(parent.allocation().unwrap().addr);
        let Some(child) = table.iter().find(|saved| saved.parent.is_some()) else {
            return assert_eq!(round, 0, "the child is missing");
        };
        let own: u64 = child.labels[0].1.parse().unwrap();
        let state = (round, word_at(child.addr));
        assert!(
            [(0, 0), (0, own), (own, own)].contains(&state),
            "{state:?} in round {own}"
        );
    };
    let result = std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in (1u64..).take_while(|_| !is_done.load(Relaxed)) {
                let child = add_child(&parent, &round.to_string());
                let handle = parent.open_allocation(&child).unwrap();
                handle.write_at(0, &round.to_le_bytes()).unwrap();
                // Repeat the write, so that a good share of the cuts falls into this phase.
                for _ in 0..50 {
                    parent.write_at(0, &round.to_le_bytes()).unwrap();
                }
                parent.write_at(0, &[0; 8]).unwrap();
                parent.free_children(child.generation).unwrap();
            }
        });
        // Stop the writer even if a snapshot or its check fails.
        let snapshots = scope.spawn(|| {
            for _ in 0..20 {
                check(snapshot(&cluster, &[]));
            }
        });
        let result = snapshots.join();
        is_done.store(true, Relaxed);
        result
    });
    result.unwrap();
}

#[test]
fn lost_memory_invalidates_children_unless_it_is_restored() {
    let mut cluster = setup().start();
    add_child(&create_parent(&cluster), "kept");
    let path = snapshot(&cluster, &[]);
    lose_memory(&mut cluster);
    cluster.ok(&["restore", &path]);
    assert_children(&cluster, "grid", &["kept"]);

    let before = cluster.client().open("grid").unwrap().children().unwrap();
    lose_memory(&mut cluster);
    cluster.ok(&["member", "accept-loss", "1"]);
    let parent = cluster.client().open("grid").unwrap();
    let stale = parent.open_allocation(&before[0]).unwrap();
    assert!(is_not_found(stale.read_vec(0, 1)));
    let child = parent.last_child().unwrap().unwrap();
    assert_eq!(child.labels, [(LOST.0.to_owned(), LOST.1.to_owned())]);
    parent.free_children(child.generation).unwrap();
    assert_eq!(parent.children().unwrap(), []);
}

/// Server 1 has the claims, so a new key would otherwise inherit the progress that an old one has
/// recorded on server 0, and add nothing there.
#[test]
fn an_array_refuses_keys_after_an_accepted_loss_until_it_forgets_them() {
    let mut cluster = setup().start_servers();
    cluster.wait_until_serving();
    let spec = ArraySpec {
        placement: Placement::Split(vec![1, 0]),
        ..ArraySpec::new(&[1024])
    };
    let add = |array: &Array<i64>| array.all()?.add_once(&[1i64; 1024], "file");
    add(&Array::create(&cluster.client(), "total", &spec).unwrap()).unwrap();
    lose_memory(&mut cluster);
    cluster.ok(&["member", "accept-loss", "1"]);

    let array = Array::attach(&cluster.client(), "total").unwrap();
    let error = add(&array).unwrap_err().to_string();
    assert!(error.contains("was lost"), "{error}");
    cluster.ok(&["ls"]);
    array.all().unwrap().write(&[0i64; 1024]).unwrap();
    array.forget().unwrap();
    add(&array).unwrap();
    assert_eq!(array.all().unwrap().to_vec().unwrap(), [1; 1024]);
}

#[test]
fn one_call_tells_which_of_many_allocations_have_children() {
    let cluster = setup().start();
    let handle = create_parent(&cluster);
    let child = add_child(&handle, "text");
    let id = |addr, generation| ParentId { addr, generation };
    let parent = handle.allocation().unwrap();
    let mut ids = vec![
        id(parent.addr, parent.generation),
        id(child.addr, child.generation),
        id(parent.addr, parent.generation + 1),
    ];
    // These have the longest encoding, and need several queries.
    ids.resize(5000, id(u64::MAX, u64::MAX));
    ids.push(ids[0]);

    let flags = handle.have_children(&ids, Duration::MAX).unwrap();

    let expected: Vec<bool> = ids.iter().map(|id| *id == ids[0]).collect();
    assert_eq!(flags, expected);
}
