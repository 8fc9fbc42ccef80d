//! Large writes through the staging buffer, which client and server share, and requests for a
//! buffer where none is possible.

use std::time::Instant;

use mcomp_net::{CallError, Connection, Credentials, Endpoint, Timeouts};
use mcomp_shm::Staging;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{Kind, Request, Role, Status, limits};

use crate::harness::{Cluster, Setup, TIMEOUT, seed, wait_until};
use crate::raw::{body, hello, tcp, unix};

const K: u64 = 4 << 20;

fn connect(cluster: &Cluster, endpoint: &Endpoint) -> Connection {
    let hello = Hello {
        features: features::STAGING,
        ..hello(cluster, 0, Role::Client)
    };
    let timeouts = Timeouts {
        connect: TIMEOUT,
        request: TIMEOUT,
    };
    Connection::open(endpoint, &hello, timeouts, Credentials::default()).expect("a connection")
}

fn status(reply: Result<(mcomp_wire::Header, &[u8]), CallError>) -> Status {
    match reply {
        Ok(_) => Status::Ok,
        Err(CallError::Rejected { status, .. }) => status,
        Err(error) => panic!("{error}"),
    }
}

/// Whether the server has a staging buffer at the moment.
fn has_buffer(cluster: &Cluster) -> bool {
    let maps = format!("/proc/{}/maps", cluster.server_pid(0));
    std::fs::read_to_string(maps)
        .expect("a process has maps")
        .contains("mcomp-staging")
}

#[test]
fn ranges_outside_of_the_buffer_are_rejected() {
    let cluster = Setup::new(1, "4MiB").start_servers();
    let mut connection = connect(&cluster, &unix(&cluster, 0));
    let staged = |addr, len, at| body(&Request::WriteStaged { addr, len, at });
    assert_eq!(
        status(connection.call_raw(Kind::WriteStaged, &staged(0, 1, 0))),
        Status::Malformed,
        "it has none"
    );
    connection.start(Kind::Stage, &[]).expect("it is sent");
    let (reply, file) = connection
        .receive_with_file(Instant::now() + TIMEOUT)
        .expect("a reply");
    assert_eq!(Status::from_wire(reply.header.status), Status::Ok);
    let file = file.expect("a file comes with it");
    let copy = file.try_clone().expect("another handle");
    Staging::open(copy, limits::STAGING_BYTES - 1)
        .expect_err("longer than expected: it would all be allocated");
    let buffer = Staging::open(file, limits::STAGING_BYTES).expect("a buffer");
    assert_eq!(
        status(connection.call_raw(Kind::Stage, &[])),
        Status::Malformed,
        "a connection has one buffer"
    );
    let end = buffer.len_bytes() as u64;
    buffer.put(buffer.len_bytes() - 5, b"bytes");
    for (addr, len, at, wanted) in [
        (7, 5, end - 5, Status::Ok),
        (7, 5, end - 4, Status::Malformed),
        (7, 5, u64::MAX, Status::Malformed),
        (7, 0, end, Status::Ok),
        (K, 1, 0, Status::OutOfRange),
        (u64::MAX, 1, 0, Status::OutOfRange),
        (0, 2 << 20, 0, Status::TooLarge),
    ] {
        let reply = connection.call_raw(Kind::WriteStaged, &staged(addr, len, at));
        assert_eq!(status(reply), wanted, "{len} bytes from {at} on to {addr}");
    }
    assert_eq!(
        cluster.client().read_vec(6, 7).expect("it is there"),
        b"\0bytes\0"
    );
}

#[test]
fn remote_and_replicated_clients_get_no_buffer() {
    let cluster = Setup::new(1, "4MiB").start_servers();
    let replicated = Setup::new(3, "64KiB").replicated(3).start_servers();
    for (cluster, endpoint) in [
        (&cluster, tcp(&cluster, 0)),
        (&replicated, unix(&replicated, 0)),
    ] {
        let mut connection = connect(cluster, &endpoint);
        assert_eq!(connection.handshake().welcome.features, 0);
        assert_eq!(
            status(connection.call_raw(Kind::Stage, &[])),
            Status::Malformed
        );
        connection.call_raw(Kind::Status, &[]).expect("it goes on");
    }
}

#[test]
fn buffers_use_at_most_half_of_the_budget() {
    let cluster = Setup::new(1, "4MiB")
        .with("[limits]\nbuffer_budget = \"3MiB\"")
        .start_servers();
    let mut stage = |connection: &mut Connection| {
        // After another request, whose reply must be sent first.
        connection.start(Kind::Status, &[]).expect("it is sent");
        connection.start(Kind::Stage, &[]).expect("it is sent");
        connection.next_reply().expect("a reply");
        status(connection.next_reply())
    };
    let mut connections = [0; 4].map(|_| connect(&cluster, &unix(&cluster, 0)));
    let statuses = connections.each_mut().map(&mut stage);
    assert_eq!(
        statuses,
        [Status::Ok, Status::Busy, Status::Busy, Status::Busy]
    );
    let [first, ..] = connections;
    drop(first);
    let mut next = connect(&cluster, &unix(&cluster, 0));
    wait_until("its buffer is free", || stage(&mut next) == Status::Ok);
    // The other clients can write nevertheless.
    let client = cluster.client();
    let data = vec![7; 3 << 20];
    client.write_at(0, &data).expect("through the socket");
    assert!(client.read_vec(0, 3 << 20).expect("it is there") == data);
}

#[test]
fn writes_use_the_buffer_and_survive_a_killed_server() {
    let mut cluster = Setup::new(1, "4MiB").start_servers();
    let client = cluster.client();
    let seed = seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let mut memory = vec![0; K as usize];
    for round in 0..40 {
        for _ in 0..20 {
            let at = random.usize(..memory.len());
            let len = random.usize(..=(1 << 20)).min(memory.len() - at);
            let data: Vec<u8> = (0..len).map(|at| (at / 100) as u8 ^ round).collect();
            client.write_at(at as u64, &data).expect("it is written");
            memory[at..at + len].copy_from_slice(&data);
        }
        assert!(
            client.read_vec(0, K).expect("it is read") == memory,
            "round {round}, seed {seed}"
        );
        if round % 10 == 5 {
            assert!(has_buffer(&cluster), "large writes use a buffer");
            cluster.kill_server(0);
            cluster.start_server(0);
            assert!(!has_buffer(&cluster), "the new server has no buffer");
            // An operation without an effect notices that the connection has ended.
            client.checksum(0, 8).expect("it is sent again");
        }
    }
    drop(client);
    wait_until("the buffer is freed with its connection", || {
        !has_buffer(&cluster)
    });
}
