//! `map_copy`: many writers of one page, with and without replicas.

use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};

use mcomp_client::meta::{AllocationSpec, Fence};
use mcomp_client::{Array, ArraySpec, Error, Outcome, Status};

use crate::harness::{Cluster, Setup, TIMEOUT, seed, wait_until};

/// Three servers, and the allocation `grid`.
fn with_grid(replicas: u32, bytes: usize) -> Cluster {
    start_with_grid(setup(replicas), bytes)
}

fn setup(replicas: u32) -> Setup {
    let lines = "[client]\ntimeout = \"30s\"\n[snapshot]\nhold_max = \"2s\"";
    Setup::new(3, "1MiB")
        .replicated(replicas)
        .with(lines)
        .without_disk()
}

fn start_with_grid(setup: Setup, bytes: usize) -> Cluster {
    let cluster = setup.start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["alloc", &bytes.to_string(), "--name", "grid"]);
    cluster
}

fn in_threads(count: usize, work: impl Fn(usize) + Sync) {
    std::thread::scope(|scope| {
        for thread in 0..count {
            let work = &work;
            scope.spawn(move || work(thread));
        }
    });
}

/// Each writer has every 32nd byte, so all of them share each page, and eight share each word.
#[test]
fn writers_of_neighbouring_bytes_meet_at_barriers() {
    const WRITERS: usize = 32;
    for replicas in [1, 3] {
        let cluster = with_grid(replicas, 10_000);
        in_threads(WRITERS, |writer| {
            let client = if writer % 2 == 0 {
                cluster.client()
            } else {
                cluster.remote_client()
            };
            let barrier = client.barrier(1 << 20, WRITERS as u32).expect("a barrier");
            let mut grid = client.map_copy("grid[3:9001]").expect("a mapping");
            for round in 1..=4 {
                // The bytes pass to the next writer in each round.
                for byte in grid
                    .iter_mut()
                    .skip((writer + round) % WRITERS)
                    .step_by(WRITERS)
                {
                    *byte += 1;
                }
                grid.barrier(&barrier, TIMEOUT).expect("all arrive");
                assert!(
                    grid.iter().all(|byte| usize::from(*byte) == round),
                    "round {round}"
                );
                barrier.wait(TIMEOUT).expect("all have read");
            }
        });
        let expected = [vec![0; 3], vec![4; 8998], vec![0; 999]].concat();
        assert!(cluster.ok(&["read", "grid", "10000"]) == expected);
    }
}

/// Four counters share a page, and each has its own lock.
#[test]
fn smoke_counters_under_locks_are_exact() {
    for replicas in [1, 3] {
        let cluster = start_with_grid(setup(replicas), 32);
        let client = cluster.client();
        let session = client.session_with_ttl(TIMEOUT).expect("a session");
        in_threads(16, |thread| {
            let mut grid = client.map_copy("grid").expect("a mapping");
            for counter in (thread..thread + 8).map(|step| step % 4) {
                let mut locked = grid
                    .lock(&session, &format!("lock{counter}"), TIMEOUT)
                    .expect("the lock");
                locked.values_mut::<u64>()[counter] += 100;
                locked.unlock().expect("the stores arrive");
            }
        });
        assert_eq!(
            client.map_copy("grid").expect("a mapping").values::<u64>(),
            [3200; 4]
        );
    }
}

/// Each writer changes another byte of every element, so a mix would have several bits set.
#[test]
fn writers_of_one_element_leave_a_value_that_one_has_stored() {
    const WRITERS: usize = 8;
    let cluster = with_grid(1, 8000);
    let client = cluster.client();
    Array::<u64>::create(&client, "array", &ArraySpec::new(&[1000])).expect("an array");
    for name in ["array", "grid"] {
        let all_fetched = std::sync::Barrier::new(WRITERS);
        in_threads(WRITERS, |writer| {
            let mut copy = client.map_copy(name).expect("a mapping");
            all_fetched.wait();
            if name == "array" {
                for element in copy.chunks_mut(8) {
                    element[writer] = 1;
                }
            } else {
                copy.values_mut::<u64>().fill(1 << (8 * writer));
            }
            copy.acquire().expect("an acquire");
            assert_eq!(copy.values::<u64>(), [1 << (8 * writer); 1000]);
            assert_eq!(copy.release().expect("a release"), 8000);
        });
        let copy = client.map_copy(name).expect("a mapping");
        assert!(
            copy.values::<u64>()
                .iter()
                .all(|value| value.is_power_of_two())
        );
    }
}

#[test]
fn a_part_of_an_array_sends_no_byte_outside_itself() {
    let cluster = with_grid(1, 1);
    let client = cluster.client();
    let array = Array::<u32>::create(&client, "array", &ArraySpec::new(&[3])).expect("an array");
    let mut copy = client.map_copy("array[2:9]").expect("a mapping");
    array.handle().fill(0, 12, 1).expect("another writer");
    copy[1] = 2;
    copy[6] = 3;
    assert_eq!(copy.release().expect("a release"), 3);
    let expected = [1, 1, 0, 2, 1, 1, 1, 1, 3, 1, 1, 1];
    assert_eq!(array.handle().read_vec(0, 12).expect("a read"), expected);
}

#[test]
fn exactly_the_changed_bytes_are_sent() {
    const LEN: usize = (2 << 20) + 5001;
    let cluster = with_grid(1, LEN);
    let client = cluster.client();
    let mut grid = client.map_copy("grid").expect("a mapping");
    let (mut random, mut expected) = (fastrand::Rng::with_seed(seed()), vec![1; LEN]);
    let starts = (0..200).map(|_| random.usize(..LEN - 70)).chain([
        0,
        (1 << 20) - 9,
        (2 << 20) - 9,
        LEN - 70,
    ]);
    for start in starts {
        grid[start..start + 70].fill(2);
        expected[start..start + 70].fill(2);
    }
    client.fill(0, LEN as u64, 1).expect("another writer");
    grid.acquire().expect("an acquire");
    assert!(
        *grid == *expected,
        "an acquire keeps the stores of the program"
    );
    let written = || {
        client
            .admin()
            .statuses()
            .iter()
            .flatten()
            .map(|status| status.counters.bytes.written)
            .sum::<u64>()
    };
    let (before, changed) = (
        written(),
        expected.iter().filter(|byte| **byte == 2).count(),
    );
    assert_eq!(grid.release().expect("a release"), changed);
    assert_eq!(written() - before, changed as u64);
    assert!(client.read_vec(0, LEN as u64).expect("a read") == expected);
    grid[0] = 2;
    assert_eq!(
        grid.release().expect("a release"),
        0,
        "the same value is no change"
    );
}

#[test]
fn stores_under_a_lost_lock_or_before_a_panic_never_arrive() {
    let cluster = with_grid(1, 2);
    let client = cluster.client();
    let session = client.session_with_ttl(TIMEOUT).expect("a session");
    let mut grid = client.map_copy("grid").expect("a mapping");
    grid.lock(&session, "lock", TIMEOUT).expect("the lock")[0] = 1;
    let panicked = catch_unwind(AssertUnwindSafe(|| {
        let mut locked = grid.lock(&session, "lock", TIMEOUT).expect("the lock");
        locked[1] = 2;
        panic!("in the middle of a change");
    }));
    assert!(panicked.is_err());
    let mut locked = grid.lock(&session, "lock", TIMEOUT).expect("the lock");
    locked[0] = 3;
    session.abandon().expect("the session ends");
    wait_until("the server knows it", || locked.acquire().is_err());
    assert_eq!(
        locked.unlock().expect_err("the lock is lost").outcome(),
        Outcome::Fail
    );
    assert_eq!(grid.release().expect("a release"), 0);
    assert_eq!(cluster.ok(&["read", "grid", "2"]), [1, 0]);
}

#[test]
fn a_mapping_survives_a_killed_server_but_not_its_memory() {
    let mut cluster = with_grid(1, 1);
    let client = cluster.client();
    let mut named = client.map_copy("grid").expect("a mapping");
    let mut range = client.map_copy_range(0, 1).expect("a mapping");
    cluster.ok(&["free", "grid"]);
    cluster.ok(&["alloc", "1", "--name", "grid"]);
    named[0] = 1;
    assert!(matches!(
        named.release(),
        Err(Error::Metadata {
            status: Status::NotFound,
            ..
        })
    ));

    range[0] = 2;
    cluster.kill_server(0);
    range.release().expect_err("the server is dead");
    cluster.start_server(0);
    wait_until("the store is sent again", || range.release().is_ok());

    for id in 0..3 {
        cluster.start_snapshotter(id);
    }
    let snapshot = String::from_utf8(cluster.ok(&["snapshot", "create"])).expect("a path");
    cluster.ok(&["restore", snapshot.trim()]);
    range[0] = 3;
    assert!(matches!(range.release(), Err(Error::StaleEpoch(_))));
    client.reconnect();
    assert!(matches!(range.release(), Err(Error::Reconnected)));
    assert_eq!(client.read_vec(0, 1).expect("a read"), [2]);
}

/// `map_copy` sends requests, which carry the token. Plain loads and stores can't.
#[test]
fn only_map_copy_maps_through_a_lock() {
    let cluster = with_grid(1, 4096);
    let client = cluster.client();
    let session = client.session().expect("a session");
    let first = session.lock("grid", TIMEOUT).expect("a lock");
    let former = client.fenced(first.fence());
    let handle = former.open("grid").expect("a handle");
    let start = NonZeroUsize::new(0x6000_0000_0000).expect("not zero");
    for attempt in [
        former.map("grid"),
        former.map_at("grid", start),
        former.map_read_only("grid"),
        former.map_range(0, 8),
        handle.map_range(0, 8),
        handle.map_range_read_only(0, 8),
    ] {
        let error = attempt.expect_err("stores would not be fenced");
        assert_eq!(error.kind(), "usage", "{error}");
        assert!(error.to_string().contains("through a lock"), "{error}");
    }

    let mut copy = former.map_copy("grid").expect("a private copy");
    copy[0] = 1;
    first.unlock().expect("it was held");
    let second = session.lock("grid", TIMEOUT).expect("a lock");
    let next = client
        .fenced(second.fence())
        .open("grid")
        .expect("a handle");
    next.write_at(0, &[100]).expect("a write");
    assert_eq!(copy.release().expect_err("it is late").kind(), "fenced");
    assert_eq!(next.read_vec(0, 1).expect("a read"), [100]);
}

#[test]
fn a_lease_is_mapped_with_its_token() {
    let cluster = with_grid(1, 4096);
    let client = cluster.client();
    let session = client.session().expect("a session");
    let spec = AllocationSpec {
        size: 4096,
        lease_ms: Some(600_000),
        ..AllocationSpec::default()
    };
    let leased = session.allocate(spec).expect("an allocation");
    let lease = leased.lease.expect("a lease");
    let holder = client.fenced(Fence {
        id: lease.id,
        number: lease.fence,
    });
    let mapping = holder.map_range(leased.addr, 8).expect("a mapping");
    mapping.view::<u8>().expect("bytes").set(0, 7);
    assert_eq!(client.read_vec(leased.addr, 1).expect("a read"), [7]);
}
