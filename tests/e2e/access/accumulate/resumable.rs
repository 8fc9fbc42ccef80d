//! A resumable accumulation adds each operand once, whoever repeats it and however it is framed,
//! and a rejected one changes nothing.

use std::fs::File;
use std::os::unix::fs::FileExt;

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{AccumulateOp, ElementType};
use mcomp_wire::control::features;
use mcomp_wire::meta::Allocation;
use mcomp_wire::{
    Accumulation, BatchItems, Header, Kind, Ranges, Request, Resume, Role, Status, emit_item, flags,
};

use super::{BLOCK, open_session};
use crate::harness::{Cluster, Setup, has_mutants_or_skip, wait_until};
use crate::raw::{self, Peer};

const ACCUMULATE: u8 = Kind::Accumulate as u8;

/// Allocates eight blocks of data and a table of records.
fn allocate(cluster: &Cluster) -> [Allocation; 2] {
    let session = cluster.client().session().expect("a session");
    [("data", 8 * BLOCK), ("table", BLOCK)].map(|(name, size)| {
        let spec = AllocationSpec {
            size,
            name: Some(name.to_owned()),
            ..AllocationSpec::default()
        };
        session.allocate(spec).expect("space")
    })
}

/// Names the first record of `table`.
fn at(table: &Allocation, position: u64) -> Resume {
    Resume {
        record: table.addr,
        generation: table.generation,
        position,
    }
}

/// Encodes a request that adds 1 to each `u64` of the range.
fn add_ones(resume: Resume, addr: u64, len: u64) -> Vec<u8> {
    let accumulation = Accumulation {
        op: AccumulateOp::Add,
        element: ElementType::U64,
    };
    let mut body = Vec::new();
    accumulation.emit_resumable(&resume, &mut body);
    Ranges::emit(&[(addr, len)], &mut body);
    body.extend(1u64.to_le_bytes().repeat(len as usize / 8));
    body
}

fn words(cluster: &Cluster, addr: u64, len: u64) -> Vec<u64> {
    let bytes = cluster.client().read_vec(addr, len).expect("a read");
    let (words, _) = bytes.as_chunks();
    words.iter().copied().map(u64::from_le_bytes).collect()
}

fn peer(cluster: &Cluster) -> Peer {
    Peer::open(&raw::tcp(cluster, 0), &raw::hello(cluster, 0, Role::Client))
}

/// Sends the bodies as the items of one batch, and returns their statuses.
fn send_batch(peer: &mut Peer, id: u64, bodies: &[Vec<u8>]) -> Vec<Status> {
    let mut batch = Vec::new();
    for body in bodies {
        let request = Request::parse(ACCUMULATE, body).expect("well formed");
        emit_item(&request, &mut batch);
    }
    let reply = peer.call(Kind::Batch as u8, id, &batch);
    assert_eq!(reply.status(), Status::Ok);
    let items = BatchItems::parse_reply(&reply.body).expect("a reply");
    let statuses = items.items().map(|item| Status::from_wire(item.status));
    statuses.collect()
}

#[test]
fn concurrent_attempts_with_different_requests_add_once() {
    const RECORDS: u64 = 20;
    let cluster = Setup::new(1, "64KiB").start_servers();
    let [data, table] = allocate(&cluster);
    let attempt = |step: u64| {
        let mut peer = peer(&cluster);
        let mut id = 1;
        for record in 0..RECORDS {
            for position in (0..data.size).step_by(step as usize) {
                let resume = Resume {
                    record: table.addr + 8 * record,
                    ..at(&table, position)
                };
                let body = add_ones(resume, data.addr + position, step.min(data.size - position));
                id += 1;
                assert_eq!(peer.call(ACCUMULATE, id, &body).status(), Status::Ok);
            }
        }
    };
    std::thread::scope(|scope| {
        for step in [1000, 5000, 3 * BLOCK + 8] {
            scope.spawn(move || attempt(step));
        }
    });
    assert_eq!(words(&cluster, data.addr, data.size), [RECORDS; 4096]);
    let records = words(&cluster, table.addr, 8 * RECORDS);
    assert_eq!(records, [data.size; RECORDS as usize]);
}

#[test]
fn a_rejected_request_changes_nothing() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let [data, table] = allocate(&cluster);
    let mut peer = peer(&cluster);
    let first = add_ones(at(&table, 0), data.addr, 16);
    let after_gap = add_ones(at(&table, 24), data.addr + 24, 8);
    let statuses = send_batch(&mut peer, 2, &[first.clone(), after_gap, first]);
    assert_eq!(statuses, [Status::Ok, Status::Invalid, Status::Ok]);

    let with_record = |record| Resume {
        record,
        ..at(&table, 0)
    };
    let mistakes = [
        (at(&table, 24), Status::Invalid),
        (at(&table, 12), Status::Invalid),
        (with_record(table.addr + 4), Status::Unaligned),
        (with_record(64 << 10), Status::OutOfRange),
        (with_record(u64::MAX - 7), Status::OutOfRange),
    ];
    for (id, (resume, status)) in (3..).zip(mistakes) {
        let reply = peer.call(ACCUMULATE, id, &add_ones(resume, data.addr, 32));
        assert_eq!(reply.status(), status, "{resume:?}");
    }
    assert_eq!(words(&cluster, table.addr, 8), [16]);

    let session = cluster.client().session().expect("a session");
    let freed = session.free(table.addr, Some(table.generation));
    freed.expect("it exists");
    let empty = add_ones(at(&table, 0), data.addr, 0);
    let mut id = 10;
    wait_until("the server has ended the table", || {
        id += 1;
        peer.call(ACCUMULATE, id, &empty).status() == Status::NotFound
    });
    let late = add_ones(at(&table, 0), data.addr, 32);
    assert_eq!(send_batch(&mut peer, id + 1, &[late]), [Status::NotFound]);
    assert_eq!(words(&cluster, data.addr, 32), [1, 1, 0, 0]);
}

/// Such a request is meaningless, but must not make a thread wait for its own lock.
#[test]
fn a_record_among_the_elements_blocks_no_thread() {
    let cluster = Setup::new(1, "64KiB").start_servers();
    let [_, table] = allocate(&cluster);
    let body = add_ones(at(&table, 0), table.addr, 16);
    let reply = peer(&cluster).call(ACCUMULATE, 2, &body);
    assert_eq!(reply.status(), Status::Ok);
    assert_eq!(words(&cluster, table.addr, 16), [16, 1]);
}

#[test]
fn replicas_reject_a_record() {
    let cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let [data, table] = allocate(&cluster);
    let mut peer = peer(&cluster);
    let body = add_ones(at(&table, 0), data.addr, 8);
    assert_eq!(peer.call(ACCUMULATE, 2, &body).status(), Status::Malformed);
    assert_eq!(send_batch(&mut peer, 3, &[body]), [Status::Malformed]);
    assert_eq!(words(&cluster, data.addr, 8), [0]);
}

#[test]
fn a_killed_server_leaves_an_exact_record_and_an_intact_chain() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = Setup::new(1, "64KiB").start_servers();
    let [data, table] = allocate(&cluster);
    cluster.stop_server(0);
    cluster.start_server_with_prefix(&["env", "MCOMP_STRETCH_COPY_US=1000000"], 0);
    cluster.wait_until_serving();
    let segment = File::open(cluster.segment_path(0)).expect("it is there");
    let (mut peer, _) = open_session(&cluster, features::PROGRESS | features::NEW_PROGRESS);
    let head = add_ones(at(&table, 0), data.addr, 7 * BLOCK);
    peer.request(ACCUMULATE, 2, &head);
    // The data follows the header and one page of block table: docs/internals/segment.md.
    let second_block = 2 * BLOCK + data.addr + BLOCK;
    wait_until("the second block is half written", || {
        let mut first = [0; 8];
        segment.read_exact_at(&mut first, second_block).is_ok() && first != [0; 8]
    });
    cluster.kill_server(0);
    cluster.start_server(0);
    cluster.wait_until_serving();

    let record = words(&cluster, table.addr, 8)[0];
    assert!((2 * BLOCK..7 * BLOCK).contains(&record), "{record}");
    let mut expected = vec![0; 4096];
    expected[..record as usize / 8].fill(1);
    assert_eq!(words(&cluster, data.addr, data.size), expected);

    let (mut peer, _) = open_session(&cluster, features::PROGRESS);
    assert_eq!(peer.call(ACCUMULATE, 2, &head).status(), Status::Ok);
    let tail = add_ones(at(&table, 7 * BLOCK), data.addr + 7 * BLOCK, BLOCK);
    let follower = [&2u64.to_le_bytes()[..], &tail].concat();
    let header = Header {
        kind: ACCUMULATE,
        flags: flags::FOLLOWS,
        request_id: 3,
        restore_epoch: peer.epoch(),
        ..Header::default()
    };
    peer.send(&[&header.for_body(&follower, false).emit(), &follower[..]].concat());
    assert_eq!(peer.next().expect("a reply").status(), Status::Ok);
    assert_eq!(words(&cluster, data.addr, data.size), [1; 4096]);
    assert_eq!(words(&cluster, table.addr, 8), [data.size]);
}
