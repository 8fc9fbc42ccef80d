//! Accumulations are checked before they change anything, need few requests, and count each operand
//! once.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{AccumulateOp, Cluster as Client, ElementType, Error, Options, Pattern};
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{Accumulation, Kind, Role, Source, Status, StridedRange};
use uuid::Uuid;

use crate::harness::{Cluster, Setup, has_mutants_or_skip, seed_or, wait_until};
use crate::raw::{self, Peer};

/// Sorted lists: what they select, and what a server rejects.
mod lists;
/// Resumable accumulations, whose progress is in a record that all sessions share.
mod resumable;
/// Sums of many clients, beside kills, restarts and broken connections, and without any fault.
mod sums;

const BLOCK: u64 = 4096;

fn connect(options: Options) -> Client {
    Client::with_options(options).expect("a client")
}

/// Adds `values` to the runs of `len` bytes at the offsets.
fn add(client: &Client, offsets: &[u64], len: usize, values: &[f64]) -> Result<(), Error> {
    let operands: Vec<u8> = values
        .iter()
        .flat_map(|value| value.to_le_bytes())
        .collect();
    let run = Pattern::new(len as u64, &[])?;
    client.accumulate_strided(
        AccumulateOp::Add,
        ElementType::F64,
        offsets,
        &run,
        operands[..].into(),
    )
}

fn floats(client: &Client) -> Vec<f64> {
    let bytes = client.read_vec(0, client.size()).expect("all memory");
    bytes
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(f64::from_le_bytes)
        .collect()
}

fn add_to(sums: &mut [f64], values: &[f64]) {
    for (sum, value) in sums.iter_mut().zip(values) {
        *sum += value;
    }
}

/// Number of accumulations that each server has counted.
fn requests(client: &Client) -> Vec<u64> {
    let counters = client
        .admin()
        .statuses()
        .into_iter()
        .map(|status| status.expect("a status").counters);
    counters
        .map(|counters| counters.ops.get("accumulate").copied().unwrap_or_default())
        .collect()
}

/// The roundings show that the operands of a repeated start are merged in the given order, and that
/// distinct starts are added in ascending order, also where a run crosses a block or a server.
#[test]
fn floats_are_added_in_one_order() {
    for replicas in [1, 3] {
        let cluster = Setup::new(3, "1200KiB")
            .replicated(replicas)
            .start_servers();
        cluster.wait_until_serving();
        let (client, mut random) = (
            connect(Options::from_config(&cluster.config())),
            fastrand::Rng::with_seed(seed_or(1)),
        );
        let mut expected = vec![0.0; client.size() as usize / 8];
        for (count, run, places) in [
            (40_000, 1, 700),
            (3_000, 50, expected.len() - 50),
            (2, 300_000, 9),
            (0, 1, 1),
        ] {
            let offsets: Vec<u64> = (0..count)
                .map(|_| 8 * random.usize(..places) as u64)
                .collect();
            let values: Vec<f64> = (0..count * run).map(|_| random.f64() - 0.5).collect();
            add(&client, &offsets, 8 * run, &values).expect("no fault");
            let mut merged = BTreeMap::new();
            for (offset, values) in offsets.iter().zip(values.chunks(run)) {
                add_to(
                    merged.entry(*offset).or_insert_with(|| vec![0.0; run]),
                    values,
                );
            }
            for (offset, values) in merged {
                add_to(&mut expected[offset as usize / 8..], &values);
            }
            assert!(
                floats(&client) == expected,
                "{count} runs of {run} floats with {replicas} replicas"
            );
        }
    }
}

#[test]
fn smoke_rows_and_scattered_elements_take_one_request_for_each_server() {
    let cluster = Setup::new(2, "1MiB").start_servers();
    let client = connect(Options::from_config(&cluster.config()));
    let rows: Vec<u64> = (0..1024).map(|row| row * 2048).collect();
    add(&client, &rows, 512, &vec![1.0; 1024 * 64]).expect("no fault");
    assert_eq!(requests(&client), [1, 1]);
    let elements: Vec<u64> = (0..2 * 16_384).map(|element| element * 64).collect();
    add(&client, &elements, 8, &vec![1.0; elements.len()]).expect("no fault");
    assert_eq!(requests(&client), [2, 2]);
}

#[test]
fn a_rejected_call_changes_nothing() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let client = connect(Options::from_config(&cluster.config()));
    let session = client.session().expect("a session");
    let allocation = session
        .allocate(AllocationSpec {
            size: BLOCK,
            ..AllocationSpec::default()
        })
        .expect("space");
    let handle = client.open_allocation(&allocation).expect("a handle");
    let kind = |client, offsets: &[u64], len| {
        add(client, offsets, len, &[1.0; 2])
            .expect_err("a mistake")
            .kind()
    };
    assert_eq!(kind(&handle, &[0, 4], 8), "unaligned");
    assert_eq!(kind(&handle, &[0, 8, 16, 24], 4), "usage");
    assert_eq!(kind(&handle, &[0], 8), "usage");
    assert_eq!(kind(&handle, &[0, BLOCK], 8), "out_of_range");
    session
        .free(allocation.addr, Some(allocation.generation))
        .expect("it exists");
    wait_until("the server has ended the allocation", || {
        handle.checksum(0, 8).is_err()
    });
    assert_eq!(kind(&handle, &[0, 8], 8), "not_found");
    drop(session);
    assert!(floats(&client).iter().all(|sum| *sum == 0.0));

    cluster.stop_server(0);
    let segment = File::options()
        .write(true)
        .open(cluster.segment_path(0))
        .expect("it is there");
    // The flags of block 9: docs/internals/segment.md.
    segment
        .write_all_at(&[1], BLOCK + 9 * 64 + 56)
        .expect("a torn block");
    cluster.start_server(0);
    let client = connect(Options::from_config(&cluster.config()));
    let error = add(
        &client,
        &[8 * BLOCK, 9 * BLOCK],
        BLOCK as usize,
        &[1.0; 1024],
    )
    .expect_err("a torn block");
    assert_eq!(error.kind(), "torn");
    assert_eq!(
        client.read_vec(8 * BLOCK, BLOCK).expect("a whole block"),
        [0; BLOCK as usize]
    );
}

/// Connects with session 1. Returns whether the session has a progress record.
fn open_session(cluster: &Cluster, wanted: u32) -> (Peer, bool) {
    let hello = Hello {
        session: Uuid::from_u128(1),
        features: wanted,
        ..raw::hello(cluster, 0, Role::Client)
    };
    let peer = Peer::open(&raw::tcp(cluster, 0), &hello);
    let has_record = peer.features & features::PROGRESS != 0;
    (peer, has_record)
}

/// Adds 1 to each byte of the ranges, as elements of two bytes.
fn send(peer: &mut Peer, id: u64, ranges: &[(u64, u64)]) -> Status {
    let accumulation = Accumulation {
        op: AccumulateOp::Add,
        element: ElementType::U16,
    };
    let mut body = accumulation.emit().to_vec();
    mcomp_wire::Ranges::emit(ranges, &mut body);
    body.extend(ranges.iter().flat_map(|(_, len)| vec![1; *len as usize]));
    peer.call(Kind::Accumulate as u8, id, &body).status()
}

#[test]
fn later_servers_know_the_progress_of_a_session() {
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    assert!(
        !open_session(&cluster, features::PROGRESS).1,
        "only a new session gets a record"
    );
    let (mut peer, has_record) =
        open_session(&cluster, features::PROGRESS | features::NEW_PROGRESS);
    assert!(has_record);
    assert_eq!(send(&mut peer, 2, &[(0, 2), (3, 2)]), Status::Unaligned);
    assert_eq!(send(&mut peer, 3, &[(0, 2), (4, 3)]), Status::Unaligned);
    assert_eq!(
        send(&mut peer, 4, &[(0, 2), (64 << 10, 2)]),
        Status::OutOfRange
    );
    assert_eq!(send(&mut peer, 5, &[(0, 4), (2, 2)]), Status::Ok);
    let kill = |cluster: &mut Cluster| {
        cluster.kill_server(0);
        cluster.start_server(0);
    };
    let restarts: [&dyn Fn(&mut Cluster); 2] = [&kill, &|cluster| drop(cluster.restart_server(0))];
    for restart in restarts {
        restart(&mut cluster);
        cluster.wait_until_serving();
        let (mut peer, has_record) = open_session(&cluster, features::PROGRESS);
        assert!(has_record);
        assert_eq!(send(&mut peer, 4, &[(0, 2)]), Status::ResultLost);
        assert_eq!(send(&mut peer, 5, &[(0, 4), (2, 2)]), Status::Ok);
        assert_eq!(send(&mut peer, 1 << 48, &[(0, 2)]), Status::Malformed);
    }
    assert_eq!(
        cluster.client().read_vec(0, 6).expect("a read"),
        [1, 1, 2, 2, 0, 0]
    );
}

/// The server is killed in the second part of a call, and its segment is changed by `damage`.
/// Returns the result of the call.
fn interrupted_call(damage: impl FnOnce(&File)) -> (Result<(), Error>, Vec<f64>) {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    cluster.start_server_with_prefix(&["env", "MCOMP_STRETCH_COPY_US=1000000"], 0);
    cluster.wait_until_serving();
    let (client, path) = (
        connect(Options::from_config(&cluster.config())),
        cluster.segment_path(0),
    );
    let segment = File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("it is there");
    let result = std::thread::scope(|scope| {
        // Further parts leave time for the kill on a loaded machine.
        let call = scope.spawn(|| {
            add(
                &client,
                &[0, 1, 2, 3, 4, 5, 6, 7].map(|block| block * BLOCK),
                8,
                &[1.0; 8],
            )
        });
        let mut seq = [0];
        wait_until("block 1 changes", || {
            segment.read_exact_at(&mut seq, BLOCK + 64 + 8).is_ok() && seq != [0]
        });
        cluster.kill_server(0);
        damage(&segment);
        cluster.start_server(0);
        call.join().expect("no panic")
    });
    cluster.wait_until_serving();
    let sums = floats(&connect(Options::from_config(&cluster.config())));
    let first_of_blocks = sums.into_iter().step_by(BLOCK as usize / 8);
    (result, first_of_blocks.take(8).collect())
}

#[test]
fn replicas_reject_a_broadcast_that_would_take_much_memory() {
    let cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let (mut peer, _) = open_session(&cluster, 0);
    let mut send = |id, count: usize| {
        let layout = Pattern::new(1, &[(count as u64 * BLOCK, 0)]).expect("a pattern");
        let ranges = std::iter::repeat_n(StridedRange::contiguous(0, BLOCK), count);
        let mut body = Vec::new();
        mcomp_wire::Ranges::emit_strided(ranges, Source::broadcast(b"x", &layout), &mut body);
        peer.call(Kind::WriteV as u8, id, &body).status()
    };
    assert_eq!([send(2, 256), send(3, 257)], [Status::Ok, Status::TooLarge]);
}

#[test]
fn a_batch_with_an_accumulation_waits_for_the_server_of_a_read() {
    let mut cluster = Setup::new(2, "64KiB").start_servers();
    let client = connect(Options::from_config(&cluster.config()));
    cluster.kill_server(1);
    std::thread::scope(|scope| {
        let call = scope.spawn(|| {
            let byte = Pattern::new(1, &[]).expect("a pattern");
            let mut batch = client.batch();
            let (add, element) = (AccumulateOp::Add, ElementType::U8);
            batch.accumulate_strided(add, element, &[0], &byte, [1][..].into());
            batch.read(64 << 10, 1);
            batch.run()
        });
        cluster.start_server(1);
        let results = call.join().expect("no panic");
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    });
}

/// A program without userfaultfd can store to the gaps of a strided request at any time, even while
/// its server is dead. We do that through the segment's file.
#[test]
fn an_interrupted_strided_request_and_its_recovery_leave_the_gaps_alone() {
    if !has_mutants_or_skip() {
        return;
    }
    let pattern = Pattern::new(8, &[(8, BLOCK), (2, 16)]).expect("a pattern");
    check_gaps(&[0], &pattern);
}

#[test]
fn an_interrupted_list_and_its_recovery_leave_the_gaps_alone() {
    if !has_mutants_or_skip() {
        return;
    }
    let starts: Vec<u64> = (0..16).map(|at| at % 8 * BLOCK + at / 8 * 16).collect();
    check_gaps(&starts, &Pattern::new(8, &[]).expect("a pattern"));
}

/// Kills the server while it adds 1 to the first and third float of eight blocks.
fn check_gaps(starts: &[u64], pattern: &Pattern) {
    let mut cluster = Setup::new(1, "64KiB").prepare();
    cluster.start_server_with_prefix(&["env", "MCOMP_STRETCH_COPY_US=1000000"], 0);
    cluster.wait_until_serving();
    let client = connect(Options::from_config(&cluster.config()));
    let segment = File::options()
        .read(true)
        .write(true)
        .open(cluster.segment_path(0));
    let segment = segment.expect("it is there");
    // The data follows the header and one page of block table: docs/internals/segment.md.
    let data = 2 * BLOCK;
    std::thread::scope(|scope| {
        let call = scope.spawn(|| {
            let ones = [1f64.to_le_bytes(); 16];
            let (add, element) = (AccumulateOp::Add, ElementType::F64);
            client.accumulate_strided(add, element, starts, pattern, ones.as_flattened().into())
        });
        let mut first = [0; 8];
        wait_until("the first element changes", || {
            segment.read_exact_at(&mut first, data).is_ok() && first != [0; 8]
        });
        cluster.kill_server(0);
        segment
            .write_all_at(&7f64.to_le_bytes(), data + 8)
            .expect("a store");
        cluster.start_server(0);
        call.join().expect("no panic").expect("the call continues");
    });
    let sums = floats(&connect(Options::from_config(&cluster.config())));
    assert_eq!(sums[..4], [1.0, 7.0, 1.0, 0.0]);
    assert_eq!(sums.iter().sum::<f64>(), 16.0 + 7.0);
}

#[test]
fn an_interrupted_call_continues_only_with_its_record() {
    if !has_mutants_or_skip() {
        return;
    }
    let (result, sums) = interrupted_call(|_| {});
    assert!(result.is_ok() && sums == [1.0; 8], "{result:?}, {sums:?}");
    // The records lie before the shadow area: docs/internals/segment.md.
    let (result, sums) = interrupted_call(|segment| {
        let (end, records) = (
            segment.metadata().expect("a size").len() - (64 << 10),
            vec![0; 4096 * 64],
        );
        segment
            .write_all_at(&records, end - records.len() as u64)
            .expect("no records");
    });
    assert!(
        matches!(result, Err(Error::Unknown(_))) && sums[..2] == [1.0, 1.0],
        "{result:?}, {sums:?}"
    );
}
