//! Handles: each call uses the memory of its allocation, or fails.

use std::io::{Read, Seek, SeekFrom};
use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{AtomicOp, BatchOutcome, Cluster as Client, Error, IMMUTABLE, Session, Status};
use mcomp_wire::{Generation, Kind, Request, Role, flags};

use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};
use crate::raw::{Peer, hello, tcp};

const K: u64 = 2 << 20;
/// Sizes of a slot in a shared block, and of an allocation that needs several servers and frames.
const SIZES: [u64; 2] = [256, K + (1 << 20)];

type Call = (&'static str, fn(&Client) -> Result<(), Error>);

/// Every call for memory. Each one changes or reads the first and the last bytes of its handle.
const CALLS: &[Call] = &[
    ("read_vec", |handle| {
        handle.read_vec(0, handle.size()).map(drop)
    }),
    ("write_at", |handle| {
        handle.write_at(0, &vec![1; handle.size() as usize])
    }),
    ("fill", |handle| handle.fill(0, handle.size(), 1)),
    ("compare", |handle| handle.compare(0, &[1]).map(drop)),
    ("checksum", |handle| {
        handle.checksum(0, handle.size()).map(drop)
    }),
    ("copy", |handle| handle.copy(0, 64, 8)),
    ("copy onto itself", |handle| handle.copy(0, 0, 8)),
    ("copy to the end", |handle| {
        handle.copy(0, handle.size() - 8, 8)
    }),
    ("fetch_add", |handle| handle.fetch_add(0, 1).map(drop)),
    ("compare_exchange_16", |handle| {
        handle.compare_exchange_16(16, 0, 1).map(drop)
    }),
    ("gather", |handle| {
        handle.gather(&[0, handle.size() - 8], 8, &mut [0; 16])
    }),
    ("scatter", |handle| {
        handle.scatter(&[0, handle.size() - 8], 8, &[1; 16])
    }),
    ("batch read", |handle| {
        only_result(handle, |batch| batch.read(0, 8))
    }),
    ("batch write", |handle| {
        only_result(handle, |batch| batch.write(0, vec![1; 200]))
    }),
    ("wait", |handle| handle.wait(0, 0, Duration::ZERO).map(drop)),
    ("wait at a server", |handle| {
        handle.wait_at_least(0, 0, TIMEOUT).map(drop)
    }),
    ("write_and_signal", |handle| {
        handle.write_and_signal(
            0,
            &[1],
            mcomp_client::Signal {
                counters: handle,
                addr: 8,
            },
        )
    }),
    ("notify", |handle| handle.notify(0).map(drop)),
    ("barrier", |handle| {
        handle.barrier(32, 1)?.wait(TIMEOUT).map(drop)
    }),
    ("chunks", |handle| {
        handle
            .chunks(0, handle.size(), 1 << 20)?
            .try_for_each(|chunk| chunk.map(drop))
    }),
    ("copy_from", |handle| {
        handle.copy_from(&[1; 8][..], 0, 8, |_| {}).map(drop)
    }),
    ("map_copy_range", |handle| {
        handle.map_copy_range(0, 8).map(drop)
    }),
];

fn only_result<'a>(
    handle: &'a Client,
    add: impl for<'b> FnOnce(&'b mut mcomp_client::Batch<'a>) -> &'b mut mcomp_client::Batch<'a>,
) -> Result<(), Error> {
    let mut batch = handle.batch();
    add(&mut batch);
    batch.run().remove(0).map(drop)
}

fn servers(replicas: u32) -> Cluster {
    let cluster = Setup::new(3, &K.to_string())
        .replicated(replicas)
        .start_servers();
    cluster.wait_until_serving();
    cluster
}

fn allocate(session: &Session, name: &str, size: u64) -> Allocation {
    // The tests need the same address again, also if its server is slow for a moment.
    let avoid = if size <= K { vec![1, 2] } else { Vec::new() };
    let spec = AllocationSpec {
        size,
        name: Some(name.to_owned()),
        avoid,
        ..AllocationSpec::default()
    };
    session.allocate(spec).expect("an allocation")
}

/// Allocates memory that is filled with `byte`.
fn filled(session: &Session, name: &str, size: u64, byte: u8) -> Client {
    let handle = session
        .cluster()
        .open_allocation(&allocate(session, name, size))
        .expect("a handle");
    handle.fill(0, size, byte).expect("a fill");
    handle
}

fn free(session: &Session, handle: &Client) {
    session
        .free(
            handle.address_of(0),
            handle.allocation().map(|allocation| allocation.generation),
        )
        .expect("it exists");
}

fn has_ended<T>(result: &Result<T, Error>) -> bool {
    matches!(
        result,
        Err(Error::Metadata {
            status: Status::NotFound,
            ..
        })
    )
}

/// A replica that is slow to reply may have executed a write, for all that its client knows.
fn has_failed<T>(result: &Result<T, Error>, replicas: u32) -> bool {
    has_ended(result) || replicas > 1 && matches!(result, Err(Error::Unknown(_)))
}

fn contains_only(handle: &Client, byte: u8) -> bool {
    handle
        .read_vec(0, handle.size())
        .expect("a read")
        .iter()
        .all(|found| *found == byte)
}

#[test]
fn no_call_of_a_split_handle_reaches_the_next_owner() {
    for replicas in [1, 3] {
        let cluster = servers(replicas);
        let session = cluster.client().session().expect("a session");
        let parts = vec![(2, 8192), (0, 4104)];
        let spec = AllocationSpec {
            size: 12_296,
            parts,
            ..AllocationSpec::default()
        };
        for client in [cluster.client(), cluster.remote_client()] {
            let open = || {
                client
                    .open_allocation(&session.allocate(spec.clone()).expect("room"))
                    .expect("a handle")
            };
            let old = open();
            for (name, call) in CALLS.iter() {
                call(&old).unwrap_or_else(|error| panic!("{name}: {error}"))
            }
            free(&session, &old);
            let next = open();
            assert!(contains_only(&next, 0));
            for (name, call) in CALLS {
                assert!(has_failed(&call(&old), replicas), "{name}");
            }
            assert!(
                has_ended(&old.read_vec(8192, 8)) && has_failed(&old.fill(8192, 8, 1), replicas)
            );
            assert!(contains_only(&next, 0));
            free(&session, &next);
        }
    }
}

#[test]
fn no_call_of_an_old_handle_reaches_the_next_owner() {
    for replicas in [1, 3] {
        let cluster = servers(replicas);
        let session = cluster.client().session().expect("a session");
        for (client, size) in [cluster.client(), cluster.remote_client()]
            .iter()
            .flat_map(|c| SIZES.map(|size| (c, size)))
        {
            allocate(&session, "old", size);
            let old = client.open("old").expect("a handle");
            for (name, call) in CALLS.iter() {
                call(&old).unwrap_or_else(|error| panic!("{name}: {error}"))
            }
            free(&session, &old);
            let next = filled(&session, "next", size, 7);
            assert_eq!(next.address_of(0), old.address_of(0));
            for (name, call) in CALLS {
                let result = call(&old);
                assert!(
                    has_failed(&result, replicas),
                    "{name}, {size} bytes, {replicas} replicas: {result:?}"
                );
            }
            let mut buffer = vec![9; size as usize];
            assert!(has_ended(&old.read_at(0, &mut buffer)));
            assert!(
                buffer.iter().all(|byte| *byte == 0),
                "a rejected read leaves no bytes"
            );
            assert!(contains_only(&next, 7));
            free(&session, &next);
        }
    }
}

#[test]
fn smoke_addresses_of_a_handle_are_offsets() {
    let cluster = Setup::new(3, &K.to_string()).start_servers();
    let (client, size) = (cluster.client(), K + 8);
    let session = client.session_with_ttl(TIMEOUT).expect("a session");
    let [_, handle] = ["first", "second"].map(|name| filled(&session, name, size, 0));
    assert_eq!((handle.size(), handle.address_of(0) > 0), (size, true));
    handle.write_at(size - 8, b"the last").expect("a write");
    assert_eq!(
        client
            .read_vec(handle.address_of(0) + size - 8, 8)
            .expect("a read"),
        b"the last"
    );
    assert_eq!(
        handle.compare(size - 8, b"the lost").expect("a comparison"),
        Some(size - 3)
    );
    let last = handle
        .chunks(8, size - 8, K - 8)
        .expect("a range")
        .last()
        .expect("two chunks");
    assert_eq!(last.expect("a read"), (size - 8, b"the last".to_vec()));
    let (mut file, mut text) = (handle.range(8, size - 8).expect("a range"), String::new());
    file.seek(SeekFrom::End(-4))
        .and_then(|_| file.read_to_string(&mut text))
        .expect("a read");
    assert_eq!(text, "last");
    let mapping = handle.map_range(size - 8, 8).expect("a mapping");
    assert_eq!(
        mapping.view::<u64>().expect("a view").get(0).to_le_bytes(),
        *b"the last"
    );
    for (addr, len) in [(size, 1), (1, size), (u64::MAX, 2)] {
        assert!(
            matches!(handle.fill(addr, len, 1), Err(Error::OutOfRange { size: found, .. }) if found == size)
        );
    }
    assert!(matches!(handle.admin().dedicated(0), Err(Error::Usage(_))));
    // The mapping keeps the memory, but the handle has ended.
    free(&session, &handle);
    assert!(has_ended(&handle.map_range(0, 8)));
}

#[test]
fn items_of_a_batch_and_both_sides_of_a_copy_are_checked() {
    for replicas in [1, 3] {
        let cluster = servers(replicas);
        let client = cluster.client();
        let session = client.session().expect("a session");
        let [old, kept] =
            [("old", 1), ("kept", 2)].map(|(name, byte)| filled(&session, name, 8192, byte));
        old.copy_into(0, &kept, 8, 8).expect("a copy");
        assert_eq!(kept.read_vec(7, 2).expect("a read"), [2, 1]);
        free(&session, &old);
        let next = filled(&session, "next", 8192, 7);
        assert_eq!(next.address_of(0), old.address_of(0));
        assert!(
            [(&old, &kept), (&kept, &old)]
                .iter()
                .all(|(from, to)| has_failed(&from.copy_into(0, to, 0, 8), replicas))
        );
        assert!(
            has_ended(&old.copy_into(0, &next, 0, 8)),
            "the same address"
        );

        let (mut batch, mut buffer, large) = (client.batch(), [9; 8], vec![3; 5000]);
        batch
            .on(&kept)
            .read(0, 1)
            .on(&old)
            .read_into(0, &mut buffer)
            .write(0, &large[..])
            .atomic(0, AtomicOp::Add, 1);
        batch
            .on(&kept)
            .write(16, &large[..])
            .read(5015, 2)
            .on(&client)
            .read(next.address_of(0), 1);
        batch.on(&cluster.client()).read(0, 1);
        let results = batch.run();
        let bytes = |bytes: &[u8]| Some(BatchOutcome::Bytes(bytes.to_vec()));
        let expected = [
            bytes(&[2]),
            None,
            None,
            None,
            Some(BatchOutcome::Done),
            bytes(&[3, 2]),
            bytes(&[7]),
            None,
        ];
        assert_eq!(
            results
                .iter()
                .map(|result| result.clone().ok())
                .collect::<Vec<_>>(),
            expected
        );
        assert!(
            results[1..4]
                .iter()
                .all(|result| has_failed(result, replicas)),
            "{results:?}"
        );
        assert!(matches!(results[7], Err(Error::Usage(_))), "{results:?}");
        assert!(buffer == [0; 8] && contains_only(&next, 7));
    }
}

#[test]
fn smoke_local_reads_need_one_request_after_each_free() {
    let cluster = Setup::new(1, "1MiB").start_servers();
    let client = cluster.client();
    let session = client.session_with_ttl(TIMEOUT).expect("a session");
    let handles: Vec<Client> = (0..20)
        .map(|byte| filled(&session, &format!("n{byte}"), 8, byte))
        .collect();
    let executed = |kind: &str| {
        client
            .admin()
            .status(0)
            .expect("a status")
            .counters
            .ops
            .get(kind)
            .copied()
            .unwrap_or(0)
    };
    let read_all = || {
        let mut batch = client.batch();
        for handle in handles.iter() {
            _ = batch.on(handle).read(0, 1);
        }
        let bytes = batch
            .run()
            .into_iter()
            .map(|result| result.expect("a read"));
        assert!(bytes.eq((0..20).map(|byte| BatchOutcome::Bytes(vec![byte]))));
    };
    for round in 1..=2 {
        free(&session, &filled(&session, "other", 8, 0));
        for _ in 0..3 {
            read_all();
        }
        assert!(contains_only(&handles[7], 7));
        assert_eq!((executed("batch"), executed("read")), (round, 20 * round));
    }
    free(&session, &filled(&session, "other", 8, 0));
    assert!(contains_only(&handles[7], 7) && contains_only(&handles[7], 7));
    assert_eq!(executed("read"), 41);
}

#[test]
fn a_handle_survives_growth_and_its_neighbours_but_no_shrinking() {
    for replicas in [1, 3] {
        let cluster = servers(replicas);
        let session = cluster.client().session().expect("a session");
        let [small, large] =
            [("small", 16), ("large", 8192)].map(|(name, size)| filled(&session, name, size, 1));
        for _ in 0..3 {
            free(&session, &filled(&session, "neighbour", 16, 2));
            assert!(contains_only(&small, 1));
        }
        assert_eq!(
            session
                .resize(large.address_of(0), 16384, None)
                .expect("room behind it")
                .addr,
            large.address_of(0)
        );
        assert!(contains_only(&large, 1) && large.size() == 8192);
        session
            .resize(large.address_of(0), 4096, None)
            .expect("it shrinks");
        wait_until("the handle has ended", || has_ended(&large.read_vec(0, 1)));
        assert!(contains_only(&small.open("large").expect("a handle"), 1));
        session
            .resize(small.address_of(0), 100_000, None)
            .expect("it moves");
        wait_until("the handle has ended", || has_ended(&small.read_vec(0, 1)));
    }
}

#[test]
fn a_handle_ends_with_its_lease_and_with_a_reconnect() {
    let cluster = servers(1);
    let client = cluster.client();
    let session = client.session().expect("a session");
    let spec = AllocationSpec {
        size: 8,
        lease_ms: Some(600_000),
        ..AllocationSpec::default()
    };
    let allocation = session.allocate(spec).expect("a lease");
    let leased = client.open_allocation(&allocation).expect("a handle");
    assert!(contains_only(&leased, 0));
    session
        .renew(allocation.lease.expect("a lease").id, 1)
        .expect("it lives");
    wait_until("the lease has ended", || has_ended(&leased.read_vec(0, 8)));
    let handle = filled(&session, "kept", 8, 1);
    client.reconnect();
    assert!(matches!(handle.read_vec(0, 8), Err(Error::Reconnected)));
    assert!(contains_only(&handle.open("kept").expect("a handle"), 1));
}

#[test]
fn a_restarted_server_needs_no_majority_to_judge_handles() {
    let mut cluster = servers(1);
    let clients = [cluster.client(), cluster.remote_client()];
    let session = cluster.client().session().expect("a session");
    let [old, _] = ["old", "kept"].map(|name| filled(&session, name, 8192, 1));
    let open = |name| {
        clients
            .each_ref()
            .map(|client| client.open(name).expect("a handle"))
    };
    let (old_handles, kept_handles) = (open("old"), open("kept"));
    // A handle from a listing has not awaited its memory yet.
    let listed = clients[1]
        .open_allocation(&clients[1].allocations().expect("a list")[1])
        .expect("a handle");
    free(&session, &old);
    session.close().expect("a majority");
    for id in 0..3 {
        cluster.kill_server(id);
    }
    cluster.start_server((old.address_of(0) / K) as u32);
    for handle in kept_handles.iter().chain([&listed]) {
        wait_until("the client has connected again", || {
            handle.read_vec(0, 1).is_ok()
        });
        handle.write_at(0, &[1]).expect("a write");
        assert!(contains_only(handle, 1));
    }
    assert!(
        old_handles
            .iter()
            .all(|old| has_ended(&old.read_vec(0, 8)) && has_ended(&old.write_at(0, &[2])))
    );
}

#[test]
fn timed_the_server_checks_the_generation_of_a_frame() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let allocation = allocate(&cluster.client().session().expect("a session"), "a", 8);
    let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client));
    let mut status = |kind: Kind, generation: &[u8]| {
        let mut body = generation.to_vec();
        Request::Read {
            addr: allocation.addr,
            len: 8,
        }
        .emit(&mut body);
        peer.call_with_flags(kind as u8, flags::OWNED, &body)
            .status()
    };
    let live = Generation::new(allocation.generation)
        .expect("above 0")
        .emit();
    assert_eq!(status(Kind::Read, &live), Status::Ok);
    assert_eq!(status(Kind::Read, &1u64.to_le_bytes()), Status::NotFound);
    assert_eq!(
        status(Kind::Read, &u64::MAX.to_le_bytes()),
        Status::Busy,
        "the server may be late"
    );
    assert_eq!(status(Kind::Read, &[0; 8]), Status::Malformed);
    assert_eq!(status(Kind::Status, &live), Status::Malformed);
}

#[test]
fn an_immutable_allocation_keeps_its_size() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let client = cluster.client();
    let session = client.session().expect("a session");
    let labels = vec![(IMMUTABLE.0.to_owned(), IMMUTABLE.1.to_owned())];
    let spec = AllocationSpec {
        size: 256,
        labels,
        ..AllocationSpec::default()
    };
    let Allocation {
        addr, generation, ..
    } = session.allocate(spec).expect("space");
    for (size, generation) in [(8, None), (8192, Some(generation))] {
        assert_eq!(
            session
                .resize(addr, size, generation)
                .expect_err("it is immutable")
                .kind(),
            "usage"
        );
    }
    assert_eq!(
        client
            .allocation_at(addr)
            .expect("no fault")
            .map(|found| found.size),
        Some(256)
    );
}
