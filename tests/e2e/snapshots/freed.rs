//! Snapshots omit freed allocations, but nothing that was written by plain address.

use std::time::Instant;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Options};
use mcomp_shm::SegmentReader;
use mcomp_wire::control::{
    AwaitApplied, CutPrepare, CutPrepared, CutRelease, CutReleased, CutSwitch,
};
use mcomp_wire::{Kind, Role};
use serde_json::Value;
use uuid::Uuid;

use crate::harness::{Cluster, Rule, Setup, TIMEOUT, wait_until};

const BLOCK: u64 = 4096;

fn setup(replicas: u32) -> Setup {
    Setup::new(3, "128KiB")
        .replicated(replicas)
        .without_disk()
        .with("[snapshot]\nhold_max = '10s'\n[client]\ntimeout = '30s'")
}

/// Allocates two blocks on `server`, fills them with sevens through a handle, and returns their
/// address.
fn sevens(client: &Client, name: &str, server: u32) -> u64 {
    let spec = AllocationSpec {
        size: 2 * BLOCK,
        name: Some(name.to_owned()),
        avoid: (0..3).filter(|other| *other != server).collect(),
        ..AllocationSpec::default()
    };
    let session = client.session().expect("a session");
    let allocation = session.allocate(spec).expect("an allocation");
    let handle = client.open_allocation(&allocation).expect("a handle");
    handle.fill(0, 2 * BLOCK, 7).expect("a write");
    allocation.addr
}

/// Takes a snapshot, which is incremental if possible, and returns its description.
fn snapshot(cluster: &Cluster) -> Value {
    let created = cluster.ok(&["snapshot", "create", "--incremental", "--json"]);
    serde_json::from_slice(&created).expect("JSON")
}

fn restore(cluster: &Cluster, snapshot: &Value) {
    cluster.ok(&["restore", snapshot["path"].as_str().expect("a path")]);
}

/// Returns the first byte of each of the two blocks at `addr`.
fn first_bytes(cluster: &Cluster, addr: u64) -> [u8; 2] {
    let bytes = cluster.client().read_vec(addr, 2 * BLOCK).expect("a read");
    [bytes[0], bytes[BLOCK as usize]]
}

#[test]
fn only_the_bytes_of_freed_allocations_are_omitted() {
    for replicas in [1, 3] {
        let mut cluster = setup(replicas).start();
        cluster.wait_until_serving();
        let client = cluster.client();
        let [kept, freed, shrunk, before, after] =
            ["kept", "freed", "shrunk", "before", "after"].map(|name| sevens(&client, name, 0));
        snapshot(&cluster);
        client.write_at(before, &[1]).expect("a write");
        let session = client.session().expect("a session");
        session.resize(shrunk, BLOCK, None).expect("it shrinks");
        for name in ["freed", "before", "after"] {
            session.free_named(name).expect("a free");
        }
        assert_eq!(snapshot(&cluster)["full"], false);
        client.write_at(after, &[2]).expect("a write");
        cluster.kill_server(0);
        cluster.start_server(0);
        cluster.wait_until_serving();
        restore(&cluster, &snapshot(&cluster));
        let found = || [kept, freed, shrunk, before, after].map(|addr| first_bytes(&cluster, addr));
        assert_eq!(
            found(),
            [[7, 7], [0, 0], [7, 0], [1, 0], [2, 0]],
            "{replicas} replicas"
        );

        // The restore has written the allocations and the plain bytes in the same way.
        cluster.ok(&["free", "kept"]);
        restore(&cluster, &snapshot(&cluster));
        assert_eq!(
            found(),
            [[0, 0], [0, 0], [7, 0], [1, 0], [2, 0]],
            "{replicas} replicas"
        );
    }
}

#[test]
fn timed_a_plain_write_that_overtakes_the_free_is_saved() {
    for replicas in [1, 3] {
        let cluster = setup(replicas).breakable().start();
        cluster.wait_until_serving();
        let client = cluster.client();
        let addr = sevens(&client, "freed", 2);
        cluster
            .network()
            .split(&[&[0, 1], &[2]], Rule::LoseMetadata);
        cluster.ok(&["free", "freed"]);
        client.write_at(addr, &[1]).expect("a write");
        cluster.network().heal();
        let request = AwaitApplied {
            index: client.admin().log_index().expect("an index"),
            home: None,
            within: None,
        };
        let mut late = client.admin().dedicated(2).expect("a connection");
        wait_until("the server has applied the free", || {
            late.call::<_, ()>(Kind::Await, &request).is_ok()
        });
        restore(&cluster, &snapshot(&cluster));
        assert_eq!(first_bytes(&cluster, addr), [1, 0], "{replicas} replicas");
    }
}

#[test]
fn memory_that_was_mapped_by_address_is_saved() {
    let cluster = setup(1).start();
    let client = cluster.client();
    let early = client.map_range(0, BLOCK).expect("a mapping");
    let addrs = ["early", "late", "named"].map(|name| sevens(&client, name, 0));
    drop(early);
    drop(client.map_range(addrs[1], BLOCK).expect("a mapping"));
    drop(client.map("named").expect("a mapping"));
    for name in ["early", "late", "named"] {
        cluster.ok(&["free", name]);
    }
    restore(&cluster, &snapshot(&cluster));
    assert_eq!(
        addrs.map(|addr| first_bytes(&cluster, addr)),
        [[7, 0], [7, 0], [0, 0]]
    );
}

#[test]
fn a_cut_ignores_later_frees_and_writes() {
    let cluster = setup(1).start();
    let client = cluster.client();
    let [early, late] = ["early", "late"].map(|name| sevens(&client, name, 0));
    cluster.ok(&["free", "early"]);
    snapshot(&cluster);

    let node = Client::with_options(Options {
        role: Role::Node,
        ..Options::from_config(&cluster.config())
    })
    .expect("a client");
    let mut server = node.admin().dedicated(0).expect("a connection");
    let cut = Uuid::new_v4();
    let prepared: CutPrepared = server
        .call(Kind::CutPrepare, &CutPrepare { cut })
        .expect("prepared");
    let epoch = prepared.epoch + 1;
    let () = server
        .call(Kind::CutSwitch, &CutSwitch { cut, epoch })
        .expect("switched");
    let _: CutReleased = server
        .call(Kind::CutRelease, &CutRelease { cut })
        .expect("released");

    client.write_at(early, &[1]).expect("a write");
    cluster.ok(&["free", "late"]);
    let segment = SegmentReader::open(&cluster.name, 0).expect("a segment");
    for (addr, expected) in [(early, 0), (late, 7)] {
        let mut bytes = [9; BLOCK as usize];
        segment
            .cut_block(addr / BLOCK, epoch, &mut bytes, Instant::now() + TIMEOUT)
            .expect("a block");
        assert!(bytes == [expected; BLOCK as usize], "at {addr}");
    }
}
