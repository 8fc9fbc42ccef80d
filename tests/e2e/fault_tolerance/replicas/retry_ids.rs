//! Requests with retry ids: each is executed once, as a whole or not at all.

use mcomp_client::meta::AllocationSpec;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{BatchItem, Kind, Ranges, Request, Role, Status, emit_item, flags};

use super::{BLOCK, SERVERS, setup};
use crate::harness::{Cluster, Setup, wait_until};
use crate::raw::{self, Frame, Peer};

/// A connection to server 0.
fn peer(cluster: &Cluster) -> Peer {
    Peer::open(&raw::tcp(cluster, 0), &raw::hello(cluster, 0, Role::Client))
}

/// A retry id of today. A new cluster has not expired any of them.
fn today(cluster: &Cluster) -> u64 {
    cluster.client().write_at(0, b"-").expect("three of three");
    current_number()
}

/// Returns the retry ID number that a client would choose now.
fn current_number() -> u64 {
    let since = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .expect("after 1970");
    since.as_micros() as u64 * 4096
}

fn call(peer: &mut Peer, request: &Request<'_>, today: u64) -> Frame {
    peer.call_named(
        request.kind() as u8,
        RetryId {
            session: 7,
            number: today,
        },
        &raw::body(request),
    )
}

/// The ranges in the body of a WRITEV request.
fn ranges(list: &[(u64, u64)]) -> Vec<u8> {
    let head = (list.len() as u64).to_le_bytes();
    let entries = list
        .iter()
        .flat_map(|(addr, len)| [addr.to_le_bytes(), len.to_le_bytes()]);
    head.into_iter().chain(entries.flatten()).collect()
}

#[test]
fn batch_items_after_many_ranges_have_their_own_ids() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let today = today(&cluster);
    let list = ranges(&[(0, 1), (BLOCK - 1, 2), (2, 1), (0, 1)]);
    let (ranges, _) = Ranges::parse(&list).expect("a list");
    let mut body = Vec::new();
    emit_item(&Request::WriteV(ranges, b"abcde"), &mut body);
    for addr in 10..14 {
        emit_item(&Request::Write { addr, data: b"x" }, &mut body);
    }
    let mut peer = peer(&cluster);
    for _ in 0..2 {
        let reply = peer.call_named(
            Kind::Batch as u8,
            RetryId {
                session: 7,
                number: today,
            },
            &body,
        );
        let items = mcomp_wire::BatchItems::parse_reply(&reply.body).expect("an answer for each");
        let statuses: Vec<_> = items
            .items()
            .map(|item: BatchItem<'_>| Status::from_wire(item.status))
            .collect();
        assert_eq!(statuses, [Status::Ok; 5]);
    }
    let client = cluster.client();
    assert_eq!(
        client.read_vec(0, 14).expect("three of three"),
        b"e\0d\0\0\0\0\0\0\0xxxx"
    );
    assert_eq!(
        client.read_vec(BLOCK - 1, 2).expect("three of three"),
        b"bc"
    );
}

/// The clock of one client is ahead, and one block has dropped older results because of it.
#[test]
fn a_retry_that_expired_for_one_block_changes_none() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let today = today(&cluster);
    let mut peer = peer(&cluster);
    let later = today + (60 << 32);
    // A first attempt is looked up among the last 2,000 operations.
    let last = 2500;
    for count in 0..=last {
        let write = Request::Write {
            addr: BLOCK,
            data: &[19],
        };
        assert_eq!(call(&mut peer, &write, later + count).status(), Status::Ok);
    }
    let both = Request::Write {
        addr: BLOCK - 1,
        data: b"no",
    };
    let reply = call(&mut peer, &both, today);
    assert_eq!(reply.status(), Status::RetryExpired, "{reply:?}");
    let clock = u64::from_le_bytes(reply.body[..8].try_into().expect("a clock"));
    assert_eq!(clock, later + last);
    let client = cluster.client();
    assert_eq!(
        client.read_vec(BLOCK - 1, 2).expect("three of three"),
        [0, 19]
    );
    assert_eq!(call(&mut peer, &both, clock + 1).status(), Status::Ok);
    // A request without a retry id gets no error about one.
    let fill = raw::body(&Request::Fill {
        addr: 0,
        len: 20 * BLOCK,
        byte: 5,
    });
    assert_eq!(peer.call(Kind::Fill as u8, 1, &fill).status(), Status::Ok);
    assert_eq!(
        client.read_vec(BLOCK - 1, 2).expect("three of three"),
        [5, 5]
    );
}

/// A write that is in doubt must keep its retry ID. If it expired because another allocation in the
/// same block got a new owner, the client could only report an unknown outcome.
#[test]
fn a_new_owner_expires_retries_only_on_its_own_memory() {
    let cluster = setup().start_servers();
    cluster.wait_until_serving();
    let session = cluster.client().session().expect("three of three");
    let allocate = |lease_ms| {
        let spec = AllocationSpec {
            size: 16,
            lease_ms,
            ..AllocationSpec::default()
        };
        session.allocate(spec).expect("there is room")
    };
    let leased = allocate(Some(60_000));
    let unchanged = allocate(None);
    let before_the_new_owners = current_number();
    let zeroed = allocate(None);
    assert_eq!(unchanged.addr, leased.addr + 16);
    assert_eq!(zeroed.addr, unchanged.addr + 16);
    let lease = leased.lease.expect("it was asked for").id;
    session.transfer(lease, session.id()).expect("a transfer");
    // Otherwise the write below would be rejected for its missing fencing token.
    session.release(lease).expect("a release");

    let mut peer = peer(&cluster);
    let mut retry = |addr| {
        let id = RetryId {
            session: addr,
            number: before_the_new_owners,
        };
        let data = &[7; 16];
        let body = [&id.emit()[..], &raw::body(&Request::Write { addr, data })].concat();
        let flags = flags::RETRY_ID | flags::REPEATED;
        let reply = peer.call_with_flags(Kind::Write as u8, flags, &body);
        reply.status()
    };
    // Server 0 might not have applied the latest log entries yet, so we retry as a client would.
    wait_until("the retry is executed", || {
        retry(unchanged.addr) == Status::Ok
    });
    for addr in [leased.addr, zeroed.addr] {
        wait_until("the retry is rejected", || {
            let status = retry(addr);
            assert_ne!(status, Status::Ok, "at address {addr}");
            status == Status::RetryExpired
        });
    }
}

/// A long copy is split into parts with one retry id.
#[test]
fn long_copies_may_overlap_in_both_directions() {
    let cluster = Setup::new(SERVERS, "4MiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    let (client, mut peer) = (cluster.client(), peer(&cluster));
    let mut expected = vec![0; 4 << 20];
    fastrand::Rng::with_seed(5).fill(&mut expected);
    client.write_at(0, &expected).expect("three of three");
    let mut today = today(&cluster);
    expected[0] = b'-';
    for (from, to, len) in [
        (5, 700_001, 2_500_000),
        (1_000_000, 3, 3_000_000),
        (1, 8192, 1 << 20),
    ] {
        today += 1;
        let copy = Request::Copy {
            from,
            to,
            len,
            source: None,
        };
        assert_eq!(call(&mut peer, &copy, today).status(), Status::Ok);
        expected.copy_within(from as usize..(from + len) as usize, to as usize);
        assert!(
            client.read_vec(0, 4 << 20).expect("three of three") == expected,
            "{copy:?}"
        );
        client.copy(from + 9, to, len).expect("three of three");
        expected.copy_within(from as usize + 9..(from + 9 + len) as usize, to as usize);
        assert!(
            client.read_vec(0, 4 << 20).expect("three of three") == expected,
            "{copy:?}, by the library"
        );
    }
}
