//! Replicas exchange what has changed, and whole blocks only with a replica that has fallen behind.
//! Zeroing a large allocation is cheap, and holds up no other allocation.

use std::time::Duration;

use mcomp_client::meta::AllocationSpec;
use mcomp_wire::control::{self, AwaitApplied};
use mcomp_wire::{Kind, ReadReplicaReply, Request, Role, Status};

use super::late_servers::{allocate_without_await, await_entry};
use super::{BLOCK, SERVERS};
use crate::harness::{Cluster, Rule, Setup, wait_until};
use crate::raw::{self, Peer};

const MIB: u64 = 1 << 20;

fn start(k: &str) -> Cluster {
    let cluster = Setup::new(SERVERS, k)
        .replicated(3)
        .breakable()
        .without_disk()
        .start_servers();
    cluster.wait_until_serving();
    cluster.allocate_and_free();
    cluster
}

/// Returns the number of bytes that the servers send each other during `change`.
fn traffic_of(cluster: &Cluster, change: impl FnOnce()) -> u64 {
    let before = cluster.network().received_bytes();
    change();
    cluster.network().received_bytes() - before
}

/// Returns the ballot and the contents that `server` stores for the block at `addr`. Unlike a read,
/// this doesn't update the replica.
fn stored_at(cluster: &Cluster, server: u32, addr: u64) -> (u64, Vec<u8>) {
    let hello = raw::hello(cluster, server, Role::Client);
    let mut peer = Peer::open(&raw::tcp(cluster, server), &hello);
    let request = Request::ReadReplica {
        addr,
        len: BLOCK,
        bytes: true,
    };
    let frame = peer.call(Kind::ReadReplica as u8, 2, &raw::body(&request));
    assert_eq!(frame.status(), Status::Ok);
    let reply = ReadReplicaReply::parse(&frame.body, addr, BLOCK).expect("a reply");
    let ballot = frame.body[8..16].try_into().expect("eight bytes");
    (u64::from_le_bytes(ballot), reply.bytes.to_vec())
}

/// A busy machine makes servers resend messages, so these tests repeat a measurement that is too
/// high. Whole blocks would exceed the bounds tenfold each time.
#[test]
fn a_word_costs_at_most_a_hundred_times_its_size() {
    let mut cluster = start("1MiB");
    let client = cluster.client();
    let mut expected = vec![7; MIB as usize];
    client.write_at(0, &expected).expect("all are there");
    let offsets: Vec<u64> = (0..MIB / BLOCK).map(|block| block * BLOCK + 40).collect();
    let mut word = 100_u8;
    let mut is_cheap = |cluster: &Cluster, expected: &mut [u8]| {
        word = word.wrapping_add(1);
        let words = vec![word; 8 * offsets.len()];
        for offset in &offsets {
            expected[*offset as usize..][..8].fill(word);
        }
        let scatter = || client.scatter(&offsets, 8, &words).expect("a majority");
        traffic_of(cluster, scatter) <= 100 * words.len() as u64
    };
    wait_until("words travel alone", || is_cheap(&cluster, &mut expected));

    // The next coordinator has to collect promises first, which carry no blocks either.
    let last = MIB - BLOCK;
    wait_until("both other replicas have the last change", || {
        (1..SERVERS).all(|server| stored_at(&cluster, server, last).1 == expected[last as usize..])
    });
    cluster.kill_server(0);
    let before = cluster.network().received_bytes();
    is_cheap(&cluster, &mut expected);
    let traffic = cluster.network().received_bytes() - before;
    assert!(traffic < MIB, "{traffic} bytes");
    assert!(client.read_vec(0, MIB).expect("two of three") == expected);
}

#[test]
fn zeroing_sends_no_zeros() {
    let cluster = start("2MiB");
    let client = cluster.client();
    let session = client.session().expect("all are there");
    wait_until("an allocation moves a small part of its size", || {
        client.fill(0, 2 * MIB, 7).expect("all are there");
        let spec = AllocationSpec {
            size: 2 * MIB,
            avoid: vec![1, 2],
            ..AllocationSpec::default()
        };
        let traffic = traffic_of(&cluster, || {
            assert_eq!(session.allocate(spec).expect("there is room").addr, 0);
        });
        let found = client.read_vec(0, 2 * MIB).expect("all are there");
        assert!(found.iter().all(|byte| *byte == 0));
        session.free(0, None).expect("it is there");
        traffic <= 2 * MIB / 8
    });
}

#[test]
fn timed_a_replica_that_has_missed_a_change_gets_the_whole_block() {
    let mut cluster = start("64KiB");
    let client = cluster.client();
    let mut expected = vec![7; BLOCK as usize];
    client.write_at(0, &expected).expect("all are there");
    let write = |expected: &mut [u8], at: usize, bytes: &[u8]| {
        client.write_at(at as u64, bytes).expect("a majority");
        expected[at..][..bytes.len()].copy_from_slice(bytes);
    };

    // The other two replicas complete the round without it. Only writes can update it here.
    cluster.kill_server(2);
    write(&mut expected, 100, b"while 2 was dead");
    cluster.start_server(2);
    cluster.wait_until_serving();
    wait_until("server 2 has caught up", || {
        write(&mut expected, 200, b"afterwards");
        stored_at(&cluster, 2, 0).1 == expected
    });

    // The round needs its vote.
    cluster.stop_server(1);
    write(&mut expected, 300, b"while 1 was stopped");
    cluster.start_server(1);
    cluster.wait_until_serving();
    cluster.kill_server(2);
    write(&mut expected, 400, b"with the vote of 1");
    assert!(stored_at(&cluster, 1, 0).1 == expected);
}

/// Writes through server 0, without the retries of a client.
fn write_once(cluster: &Cluster, data: &[u8]) -> Status {
    let hello = raw::hello(cluster, 0, Role::Client);
    let mut peer = Peer::open(&raw::tcp(cluster, 0), &hello);
    let body = raw::body(&Request::Write { addr: 0, data });
    peer.call(Kind::Write as u8, 2, &body).status()
}

/// Writes until server 0 can skip the prepare phase, so that its next message has the blocks.
fn prepare_blocks(cluster: &Cluster, len: usize) {
    wait_until("a write succeeds", || {
        write_once(cluster, &vec![1; len]) == Status::Ok
    });
}

#[test]
fn timed_blocks_are_not_resent_while_their_replies_are_queued() {
    let cluster = start("1MiB");
    let data = vec![2; MIB as usize / 4];
    prepare_blocks(&cluster, data.len());
    for server in [1, 2] {
        cluster
            .network()
            .set_rule(server, 0, Rule::HoldKind(Kind::Replicas));
    }
    let traffic = traffic_of(&cluster, || {
        assert_eq!(write_once(&cluster, &data), Status::Unknown)
    });
    // Two copies, the probes, and perhaps a late copy of the first write.
    assert!(traffic < 5 * data.len() as u64, "{traffic} bytes");
}

#[test]
fn a_lost_block_is_resent() {
    let cluster = start("1MiB");
    let data = vec![2; BLOCK as usize];
    // On a busy machine, the write might time out before we heal the network.
    wait_until("a write outlasts the loss", || {
        prepare_blocks(&cluster, data.len());
        cluster.network().split(&[&[0], &[1, 2]], Rule::LoseBlocks);
        let before = cluster.network().lost_bytes();
        std::thread::scope(|scope| {
            let write = scope.spawn(|| write_once(&cluster, &data));
            wait_until("both copies are lost", || {
                cluster.network().lost_bytes() - before > 2 * BLOCK
            });
            cluster.network().heal();
            write.join().expect("a reply") == Status::Ok
        })
    });
}

/// Ranges are zeroed from back to front, so the ballot of a range's first block changes last.
#[test]
fn a_small_allocation_overtakes_a_large_one() {
    let cluster = start("64MiB");
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let slow = Rule::Delay(Duration::from_millis(2));
    cluster.network().split(&[&[0], &[1], &[2]], slow);
    wait_until("the small allocation is ready first", || {
        let large = allocate_without_await(&cluster, 1, 63 * MIB);
        let first_ballot = || stored_at(&cluster, 0, large.addr).0;
        let before = first_ballot();
        let spec = AllocationSpec {
            size: 5000,
            avoid: vec![1, 2],
            ..AllocationSpec::default()
        };
        let small = session.allocate(spec).expect("there is room");
        let meanwhile = first_ballot();
        client.write_at(small.addr, b"kept").expect("all are there");
        await_entry(&cluster, 0, small.ready_at.max(large.ready_at));
        let has_overtaken = meanwhile == before && first_ballot() != before;
        assert_eq!(client.read_vec(small.addr, 4).expect("all"), b"kept");
        for addr in [small.addr, large.addr] {
            session.free(addr, None).expect("it is there");
        }
        has_overtaken
    });
}

#[test]
fn timed_slow_zeroing_reports_progress_and_continues() {
    let mut cluster = start("64MiB");
    let client = cluster.client();
    let words: Vec<u64> = (0..64).map(|mib| mib * MIB).collect();
    client.scatter(&words, 8, &[7; 512]).expect("all are there");
    let slow = Rule::Delay(Duration::from_millis(40));
    cluster.network().split(&[&[0], &[1], &[2]], slow);
    let large = allocate_without_await(&cluster, 1, 64 * MIB);
    let await_progress = |cluster: &Cluster, server, home| {
        let addresses = std::iter::once(0..large.size).collect();
        let request = control::encode(&AwaitApplied {
            home,
            ..AwaitApplied::within(large.ready_at, addresses)
        });
        let hello = raw::hello(cluster, server, Role::Client);
        wait_until("the server reports progress", || {
            let mut peer = Peer::open(&raw::tcp(cluster, server), &hello);
            peer.call(Kind::Await as u8, 2, &request).status() == Status::Busy
        });
    };
    await_progress(&cluster, 0, None);
    cluster.kill_server(0);
    await_progress(&cluster, 1, Some(0));
    cluster.network().heal();
    client.allocation_at(large.addr).expect("two of three");
    for addr in words {
        assert_eq!(client.read_vec(addr, 8).expect("two of three"), [0; 8]);
    }
}

/// A replica that stands in for a home server zeroes only the memory that the client waits for. The
/// earlier allocation must still get its zeros, although a later one has them already.
#[test]
fn allocations_are_zeroed_in_any_order_without_their_home_server() {
    let mut cluster = start("1MiB");
    let client = cluster.client();
    client.fill(0, MIB, 7).expect("all are there");
    cluster.kill_server(0);
    // The last two share a block, so they have to be zeroed in log order.
    let [large, first, second] =
        [MIB / 2, 100, 100].map(|size| allocate_without_await(&cluster, 1, size));
    assert_eq!(first.addr / BLOCK, second.addr / BLOCK);
    let is_zero =
        |addr, len| client.read_vec(addr, len).expect("two of three") == vec![0; len as usize];
    let await_memory = |addr| client.allocation_at(addr).expect("two of three");
    await_memory(second.addr);
    assert!(is_zero(first.addr, 100) && is_zero(second.addr, 100));
    assert!(!is_zero(large.addr, 1), "nobody has asked for it");
    await_memory(large.addr);
    assert!(is_zero(large.addr, large.size));
}
