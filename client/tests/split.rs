//! Handles of split allocations behave like one vector, whatever the order of their extents.

use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster, Error, Options, Place, Shard};
use proptest::test_runner::{Config, TestRunner};

use crate::memory::{apply, ops, pattern};
use crate::real::TestCluster;

const BLOCK: u64 = 4096;

fn allocate(cluster: &Cluster, name: &str, parts: &[(u32, u64)]) -> Cluster {
    let size = parts.iter().map(|(_, bytes)| bytes).sum();
    let spec = AllocationSpec {
        size,
        name: Some(name.to_owned()),
        parts: parts.to_vec(),
        ..AllocationSpec::default()
    };
    cluster.session().unwrap().allocate(spec).unwrap();
    cluster.open(name).unwrap()
}

#[test]
fn all_calls_behave_like_a_vector() {
    let servers = TestCluster::start(16 * BLOCK, 3, "");
    let cluster = servers.client();
    allocate(
        &cluster,
        "split",
        &[(2, BLOCK), (0, 2 * BLOCK), (2, BLOCK), (1, BLOCK + 40)],
    );
    let remote = Cluster::with_options(Options {
        segment: false,
        ..Options::from_config(&servers.config)
    })
    .unwrap();
    for handle in [
        cluster.open("split").unwrap(),
        remote.open("split").unwrap(),
    ] {
        let config = Config {
            cases: 30,
            failure_persistence: None,
            ..Config::default()
        };
        let mut runner = TestRunner::new_with_rng(config, TestRunner::deterministic().new_rng());
        let run = runner.run(&ops(handle.size()), |ops| {
            handle.fill(0, handle.size(), 0).unwrap();
            let mut model = vec![0; handle.size() as usize];
            for (op, seed) in ops.iter().zip(1..) {
                apply(&handle, &mut model, op, seed);
            }
            // The bytes are in the extents, and nowhere else.
            let mut memory = cluster.read_vec(0, cluster.size()).unwrap();
            let mut found = Vec::new();
            for (addr, len) in handle.allocation().unwrap().ranges() {
                found.extend(
                    memory.splice(addr as usize..(addr + len) as usize, vec![0; len as usize]),
                );
            }
            assert!(found == model && memory.iter().all(|byte| *byte == 0));
            Ok(())
        });
        run.unwrap();
    }
}

#[test]
fn offsets_are_checked_and_reported() {
    let servers = TestCluster::start(4 * BLOCK, 3, "");
    let cluster = servers.client();
    let handle = allocate(&cluster, "split", &[(2, BLOCK), (2, BLOCK), (0, 12)]);
    let size = 2 * BLOCK + 12;
    let shards = [
        Shard {
            server: 2,
            bytes: 0..2 * BLOCK,
        },
        Shard {
            server: 0,
            bytes: 2 * BLOCK..size,
        },
    ];
    assert_eq!(handle.shards(), shards);
    assert_eq!(cluster.local_server().unwrap(), Some(0));

    assert!(handle.read_vec(size, 0).unwrap().is_empty());
    for (addr, len) in [(size, 1), (size + 1, 0), (0, size + 1), (u64::MAX, 2)] {
        assert!(matches!(
            handle.fill(addr, len, 1),
            Err(Error::OutOfRange { size: found, .. }) if found == size
        ));
    }
    assert!(matches!(
        handle.fetch_add(BLOCK - 4, 1),
        Err(Error::Unaligned { .. })
    ));

    let last = Place::parse("split+8200")
        .unwrap()
        .open(&cluster, None)
        .unwrap();
    last.padded_memory()
        .unwrap()
        .fetch_add(last.offset, 7)
        .unwrap();
    assert_eq!(
        cluster
            .read_vec(last.memory.address_of(last.offset), 1)
            .unwrap(),
        [7]
    );
    handle.swap(2 * BLOCK, 5).unwrap();
    assert_eq!(handle.wait(2 * BLOCK, 0, Duration::ZERO).unwrap(), Some(5));

    let forged = Allocation {
        size: size + 1,
        ..handle.allocation().unwrap().clone()
    };
    assert_eq!(
        cluster.open_allocation(&forged).unwrap_err().kind(),
        "usage"
    );
}

#[test]
fn copies_join_different_extents() {
    let servers = TestCluster::start(16 * BLOCK, 3, "");
    let cluster = servers.client();
    let source = allocate(&cluster, "source", &[(1, 2 * BLOCK), (0, 3 * BLOCK)]);
    let target = allocate(
        &cluster,
        "target",
        &[(0, BLOCK), (1, 2 * BLOCK), (2, 2 * BLOCK)],
    );
    let data = pattern(5 * BLOCK as usize, 1);
    source.write_at(0, &data).unwrap();
    source.copy_into(100, &target, 7, 5 * BLOCK - 100).unwrap();
    assert!(target.read_vec(7, 5 * BLOCK - 100).unwrap() == data[100..]);

    let error = source
        .copy_into(0, &cluster, source.address_of(2 * BLOCK), 5 * BLOCK)
        .unwrap_err();
    assert_eq!(error.kind(), "usage");
    assert!(source.read_vec(0, 5 * BLOCK).unwrap() == data);
}
