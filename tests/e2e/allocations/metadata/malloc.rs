//! The tests that every malloc should pass, on memory of several servers: allocations do not
//! overlap, none is lost, free memory does not shrink, and each invalid request has its own error.

use std::collections::BTreeMap;
use std::fs;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster as Client, Error, Session, Status};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::{json_of, number, rejection};
use crate::harness::{Cluster, Setup, scaled, seed};

/// Bytes in a page; larger allocations are rounded up to whole pages.
const PAGE: u64 = 4096;

/// An allocation, and the bytes that it should contain.
struct Block {
    allocation: Allocation,
    bytes: Vec<u8>,
}

fn allocate(session: &Session, size: u64) -> Result<Allocation, Error> {
    session.allocate(AllocationSpec {
        size,
        ..AllocationSpec::default()
    })
}

impl Block {
    /// Allocates memory, checks that it is zero, and fills it with random bytes.
    fn new(session: &Session, size: u64, random: &mut fastrand::Rng) -> Block {
        let allocation = allocate(session, size).expect("there is room");
        assert!(
            allocation.size == size && allocation.capacity >= size,
            "{allocation:?}"
        );
        let found = session
            .cluster()
            .read_vec(allocation.addr, allocation.capacity)
            .expect("it is read");
        assert!(
            found.iter().all(|byte| *byte == 0),
            "new memory is zero: {allocation:?}"
        );
        let bytes: Vec<u8> = (0..size).map(|_| random.u8(..)).collect();
        session
            .cluster()
            .write_at(allocation.addr, &bytes)
            .expect("it is written");
        Block { allocation, bytes }
    }

    fn check(&self, client: &Client) {
        let found = client
            .read_vec(self.allocation.addr, self.allocation.size)
            .expect("it is read");
        assert!(
            found == self.bytes,
            "{:?} has other bytes than were written",
            self.allocation
        );
    }

    /// Checks the contents and frees the allocation.
    fn free(self, session: &Session) {
        self.check(session.cluster());
        let freed = session
            .free(self.allocation.addr, Some(self.allocation.generation))
            .expect("it is there");
        assert_eq!(freed, self.allocation.size);
    }
}

/// Checks that no two allocations overlap, that the table lists exactly these, and that their
/// contents are right.
fn check_all(client: &Client, blocks: &[Block]) {
    let by_addr: BTreeMap<u64, &Allocation> = blocks
        .iter()
        .map(|block| (block.allocation.addr, &block.allocation))
        .collect();
    assert_eq!(by_addr.len(), blocks.len(), "two blocks at one address");
    for (before, after) in by_addr.values().zip(by_addr.values().skip(1)) {
        assert!(
            before.addr + before.capacity <= after.addr,
            "{before:?} overlaps {after:?}"
        );
    }
    let allocation_table = client.allocations().expect("the table");
    assert!(
        allocation_table
            .iter()
            .map(|allocation| (allocation.addr, allocation.generation, allocation.size))
            .eq(by_addr.values().map(|allocation| (
                allocation.addr,
                allocation.generation,
                allocation.size
            )))
    );
    for block in blocks.iter() {
        block.check(client);
    }
}

/// Runs `work` in as many threads, each with its own session, and returns all their results.
fn in_parallel(
    cluster: &Cluster,
    threads: u64,
    work: impl Fn(&Session, fastrand::Rng) -> Vec<Block> + Sync,
) -> Vec<Block> {
    let seed = seed();
    std::thread::scope(|scope| {
        let (work, client) = (&work, cluster.client());
        let one = |thread: u64| {
            let session = client.session().expect("a session");
            scope.spawn(move || {
                work(
                    &session,
                    fastrand::Rng::with_seed(seed.wrapping_add(thread)),
                )
            })
        };
        let threads: Vec<_> = (0..threads).map(one).collect();
        threads
            .into_iter()
            .flat_map(|thread| thread.join().expect("a thread that found nothing wrong"))
            .collect()
    })
}

/// Checks that `mcomp stat` reports all memory as free, in one range.
fn check_all_free(cluster: &Cluster) {
    let stat = json_of(cluster, 0, &["stat"]);
    for (field, value) in [
        ("allocated", 0),
        ("requested", 0),
        ("allocations", 0),
        ("retained", 0),
    ] {
        assert_eq!(number(&stat, field), value, "{stat}");
    }
    assert_eq!(stat["largest_free"], stat["size"], "{stat}");
}

/// Two programs create a name, or open it if it exists, and both write to the memory at once.
#[test]
fn opening_a_name_does_not_zero_its_memory_again() {
    for setup in [
        Setup::new(2, "4MiB").without_disk(),
        Setup::new(3, "4MiB").without_disk().replicated(3),
    ] {
        let cluster = setup.start_servers();
        cluster.wait_until_serving();
        cluster.allocate_and_free();
        cluster.client().fill(0, 8 << 20, 7).expect("all are there");
        let own = |place: u64| {
            let client = cluster.client();
            let session = client.session().expect("a session");
            for round in 0..60 {
                let (name, size) = (format!("both{round}"), 64 << 10);
                let made = session.allocate(AllocationSpec {
                    size,
                    name: Some(name.clone()),
                    ..AllocationSpec::default()
                });
                let allocation = match made {
                    Ok(allocation) => allocation,
                    Err(Error::Metadata {
                        status: Status::Exists,
                        ..
                    }) => client
                        .allocation_named(&name)
                        .expect("a reply")
                        .expect("it exists"),
                    Err(error) => panic!("{error}"),
                };
                client
                    .write_at(allocation.addr + place, b"precious")
                    .expect("it is written");
            }
        };
        std::thread::scope(|scope| {
            for place in [0, 8] {
                drop(scope.spawn(move || own(place)));
            }
        });
        for allocation in cluster.client().allocations().expect("the table") {
            let found = cluster
                .client()
                .read_vec(allocation.addr, 20)
                .expect("it is read");
            assert_eq!(found, b"preciousprecious\0\0\0\0", "{allocation:?}");
        }
    }
}

#[test]
fn many_allocations_exist_at_the_same_time() {
    let cluster = Setup::new(2, "2MiB").without_disk().start_servers();
    let blocks = in_parallel(&cluster, 32, |session, mut random| {
        let mut any = || {
            let size = random.u64(1..1500);
            Block::new(session, size, &mut random)
        };
        (0..128).map(|_| any()).collect()
    });
    assert_eq!(blocks.len(), 4096);
    check_all(&cluster.client(), &blocks);
    let stat = json_of(&cluster, 0, &["stat"]);
    let requested: u64 = blocks.iter().map(|block| block.allocation.size).sum();
    assert_eq!(
        (number(&stat, "allocations"), number(&stat, "requested")),
        (4096, requested)
    );
    let session = cluster.client().session().expect("a session");
    let mut threads: Vec<Vec<Block>> = (0..32).map(|_| Vec::new()).collect();
    for (number, block) in blocks.into_iter().enumerate() {
        threads[number % 32].push(block);
    }
    std::thread::scope(|scope| {
        for blocks in threads {
            let session = &session;
            scope.spawn(move || {
                for block in blocks {
                    block.free(session);
                }
            });
        }
    });
    check_all_free(&cluster);
}

#[test]
fn freed_memory_is_used_again() {
    let cluster = Setup::new(1, "128KiB").start_servers();
    let session = cluster.client().session().expect("a session");
    let kept = allocate(&session, 100).expect("there is room");
    let before = json_of(&cluster, 0, &["stat"]);
    for round in 0..scaled(100) {
        for size in [4096, 8193, 1] {
            let allocation = allocate(&session, size).expect("there is room");
            assert!(
                allocation.generation > kept.generation && allocation.addr != kept.addr,
                "round {round}: {allocation:?}"
            );
            session
                .free(allocation.addr, Some(allocation.generation))
                .expect("it is there");
        }
    }
    let after = json_of(&cluster, 0, &["stat"]);
    for field in [
        "allocated",
        "requested",
        "allocations",
        "free",
        "largest_free",
    ] {
        assert_eq!(after[field], before[field], "{field} before and after");
    }
}

#[test]
fn a_block_grows_byte_by_byte_and_shrinks_again() {
    const MAX: u64 = 1024;
    let cluster = Setup::new(1, "128KiB").start_servers();
    let session = cluster.client().session().expect("a session");
    let client = session.cluster();
    let neighbours =
        [100, 600].map(|size| Block::new(&session, size, &mut fastrand::Rng::with_seed(size)));
    let mut allocation = allocate(&session, 1).expect("there is room");
    let byte = |at: u64| (at % 251 + 1) as u8;
    for (size, again) in (2..=MAX)
        .map(|size| (size, false))
        .chain((1..MAX).rev().map(|size| (size, false)))
        .chain([(MAX, true)])
    {
        let before = allocation.size;
        let whole: Vec<u8> = (0..before).map(byte).collect();
        if size > before && !again {
            client
                .write_at(allocation.addr, &whole)
                .expect("it is written");
        }
        allocation = session
            .resize(allocation.addr, size, None)
            .expect("there is room");
        assert_eq!(allocation.size, size);
        let found = client.read_vec(allocation.addr, size).expect("it is read");
        let kept = before.min(size) as usize;
        assert!(
            found[..kept] == whole[..kept],
            "from {before} bytes to {size}: others than before"
        );
        assert!(
            found[kept..].iter().all(|byte| *byte == 0),
            "from {before} bytes to {size}: new ones are no zeros"
        );
    }
    for block in neighbours.iter() {
        block.check(client);
    }
    session.free(allocation.addr, None).expect("it is there");
    for block in neighbours {
        block.free(&session);
    }
    check_all_free(&cluster);
}

#[test]
fn holes_are_filled_by_allocations_of_their_size() {
    let cluster = Setup::new(1, "512KiB").start_servers();
    let session = cluster.client().session().expect("a session");
    let mut random = fastrand::Rng::with_seed(seed());
    // Whole pages, so that the memory is full, and each hole is exactly as large as the allocation
    // that was there.
    let pages = 512 * 1024 / PAGE;
    let mut blocks: Vec<Block> = (0..pages)
        .map(|_| Block::new(&session, PAGE, &mut random))
        .collect();
    assert!(matches!(
        allocate(&session, 1),
        Err(Error::Metadata {
            status: Status::Full,
            ..
        })
    ));
    let odd: Vec<Block> = (0..blocks.len() / 2)
        .map(|at| blocks.remove(at + 1))
        .collect();
    for block in blocks {
        block.free(&session);
    }
    let two = allocate(&session, PAGE + 1).expect_err("no hole has two pages");
    assert!(
        matches!(
            two,
            Error::Metadata {
                status: Status::Full,
                ..
            }
        ),
        "{two}"
    );
    let mut all: Vec<Block> = (0..pages / 2)
        .map(|_| Block::new(&session, PAGE, &mut random))
        .collect();
    all.extend(odd);
    check_all(session.cluster(), &all);
    for block in all {
        block.free(&session);
    }
    check_all_free(&cluster);
}

#[test]
fn many_threads_allocate_at_random() {
    let each = scaled(24).clamp(12, 256);
    // Two of three allocations remain, with 6 KiB on average: the memory is twice as large as
    // needed.
    let cluster = Setup::new(2, &format!("{}KiB", 32 * 6 * each))
        .without_disk()
        .start_servers();
    let left = in_parallel(&cluster, 32, |session, mut random| {
        let mut blocks: Vec<Block> = Vec::new();
        for _ in 0..each {
            let size = if random.bool() {
                random.u64(1..200)
            } else {
                random.u64(1..20_000)
            };
            blocks.push(Block::new(session, size, &mut random));
            if random.u8(..3) == 0 {
                blocks
                    .swap_remove(random.usize(..blocks.len()))
                    .free(session);
            }
        }
        blocks
    });
    check_all(&cluster.client(), &left);
    let session = cluster.client().session().expect("a session");
    for block in left {
        block.free(&session);
    }
    check_all_free(&cluster);
}

#[test]
fn allocations_can_fill_the_memory_exactly() {
    // Two servers of 117 pages each: 234 pages, split into 200 and 34.
    let cluster = Setup::new(2, "468KiB").without_disk().start_servers();
    let pages = |count: u64| (count * PAGE).to_string();
    let all = json_of(&cluster, 0, &["alloc", &pages(234)]);
    assert_eq!(
        (number(&all, "addr"), number(&all, "capacity")),
        (0, 234 * PAGE)
    );
    let message = rejection(&cluster, 73, "full", &["alloc", "1"]);
    assert!(message.contains('0'), "how much is free: {message}");
    cluster.ok(&["free", "0"]);
    check_all_free(&cluster);

    let first = json_of(&cluster, 0, &["alloc", &pages(200), "--name", "first"]);
    assert_eq!(number(&first, "addr"), 0, "it lies on both servers");
    let message = rejection(
        &cluster,
        73,
        "full",
        &["alloc", &(34 * PAGE + 1).to_string()],
    );
    assert!(message.contains(&pages(34)), "how much there is: {message}");
    let second = json_of(&cluster, 0, &["alloc", &pages(34), "--name", "second"]);
    assert_eq!(number(&second, "addr"), 200 * PAGE);
    rejection(&cluster, 73, "full", &["alloc", "1"]);
    cluster.ok(&["write", "first+819190", "0123456789"]);
    cluster.ok(&["write", "second", "abcdefghij"]);
    assert_eq!(
        cluster.ok(&["read", &(200 * PAGE - 10).to_string(), "20"]),
        b"0123456789abcdefghij"
    );
    cluster.ok(&["free", "first"]);
    cluster.ok(&["free", "second"]);
    check_all_free(&cluster);
}

#[test]
fn invalid_requests_fail_with_a_reason() {
    let cluster = Setup::new(1, "128KiB").start_servers();
    let allocation = json_of(&cluster, 0, &["alloc", "300", "--name", "one"]);
    let (addr, generation) = (
        number(&allocation, "addr").to_string(),
        number(&allocation, "generation"),
    );
    let check_rejection = |code: i32, kind: &str, args: &[&str], part: &str| {
        let message = rejection(&cluster, code, kind, args);
        assert!(message.contains(part), "mcomp {args:?}: {message}");
    };
    check_rejection(64, "usage", &["alloc", "0"], "0 bytes");
    check_rejection(73, "full", &["alloc", "128KiB"], "131072");
    check_rejection(73, "full", &["alloc", "131073"], "131073");
    check_rejection(1, "exists", &["alloc", "1", "--name", "one"], "\"one\"");
    check_rejection(
        64,
        "usage",
        &["free", &(addr.parse::<u64>().unwrap() + 16).to_string()],
        &format!("allocation at {addr}"),
    );
    check_rejection(1, "not_found", &["free", "65536"], "no allocation at 65536");
    check_rejection(64, "out_of_range", &["free", "131072"], "131072 bytes");
    check_rejection(64, "usage", &["free", "one+16"], "whole");
    check_rejection(1, "not_found", &["stat", "two"], "mcomp ls");
    for args in [
        &["read", "two", "1"][..],
        &["write", "two", "x"],
        &["add", "two+8", "1"],
    ] {
        check_rejection(1, "not_found", args, "mcomp ls");
    }
    check_rejection(1, "not_found", &["realloc", "65536", "5"], "65536");
    check_rejection(64, "usage", &["realloc", "one", "0"], "0 bytes");
    check_rejection(64, "out_of_range", &["read", "one", "301"], "300");
    check_rejection(64, "out_of_range", &["write", "one+299", "ab"], "1");

    cluster.ok(&["free", &addr, "--generation", &generation.to_string()]);
    check_rejection(1, "not_found", &["free", &addr], "no allocation");
    let next = json_of(&cluster, 0, &["alloc", "300"]);
    assert_eq!(
        (&next["addr"], number(&next, "generation") > generation),
        (&allocation["addr"], true)
    );
    check_rejection(
        75,
        "fenced",
        &["free", &addr, "--generation", &generation.to_string()],
        &format!("not {generation}"),
    );
    cluster.ok(&["free", &addr]);
    check_all_free(&cluster);
}

#[test]
fn smoke_a_file_across_two_servers_is_read_back_unchanged() {
    let cluster = Setup::new(2, "64KiB").without_disk().start_servers();
    let mut random = fastrand::Rng::with_seed(seed());
    let bytes: Vec<u8> = (0..100_001).map(|_| random.u8(..)).collect();
    let (put, got) = (
        cluster.dir.path().join("in.bin"),
        cluster.dir.path().join("out.bin"),
    );
    fs::write(&put, &bytes).expect("a scratch file is written");
    let allocation = json_of(&cluster, 0, &["alloc", "100001", "--name", "file"]);
    assert_eq!(
        (&allocation["addr"], &allocation["size"]),
        (&json!(0), &json!(100_001))
    );
    cluster.ok(&["write", "file", "--file", put.to_str().expect("text")]);
    cluster.ok(&["read", "file", "100001", "-o", got.to_str().expect("text")]);
    let hash = |path| Sha256::digest(fs::read(path).expect("a file"));
    assert_eq!(hash(put), hash(got));
    let report = cluster.client().space_report().expect("a report");
    assert!(
        report.servers.iter().all(|(free, _)| *free < 64 << 10),
        "it lies on both: {report:?}"
    );
}
