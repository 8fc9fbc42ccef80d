//! Well-formed requests with random and extreme values, from clients, nodes and admins, to servers
//! with replicas.
//!
//! A lease protects the memory of the valid client. Leaves out requests by which an admin ends the
//! service on purpose: restores and changes of the servers.

use std::time::{Duration, Instant};

use mcomp_wire::control::{Abandoned, CutSync, encode};
use mcomp_wire::meta::{
    AllocationSpec, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT, Fence, Query,
};
use mcomp_wire::replica::RetryId;

use super::bodies::ranges;
use super::random_values::Values;
use super::*;
use crate::raw::Frame;

/// Maximum growth of a server's resident memory.
const MAX_GROWTH: u64 = 128 << 20;

/// One connection with one session.
struct Attacker {
    peer: Peer,
    role: Role,
    values: Values,
    session: Uuid,
    sent: u64,
}

impl Attacker {
    fn connect(cluster: &Cluster, role: Role, mut random: fastrand::Rng) -> Attacker {
        let server = random.u32(..cluster.n);
        let peer = Peer::open(&unix(cluster, server), &hello(cluster, server, role));
        let values = Values {
            random,
            numbers: Vec::new(),
            ids: Vec::new(),
        };
        let mut attacker = Attacker {
            peer,
            role,
            values,
            session: Uuid::nil(),
            sent: 1,
        };
        attacker.command(Command::OpenSession {
            token: Uuid::new_v4(),
            ttl_ms: 5000,
        });
        attacker
    }

    fn call(&mut self, kind: Kind, body: &[u8]) -> Frame {
        self.sent += 1;
        self.peer.call(kind as u8, self.sent, body)
    }

    fn step(&mut self) -> Frame {
        let values = &mut self.values;
        let (kind, body) = match values.random.u8(..24) {
            0 if values.random.bool() => (Kind::CutDrain, encode(&values.any::<CutPrepare>())),
            0 => (Kind::CutPrepare, encode(&values.any::<CutPrepare>())),
            1 if values.random.bool() => (Kind::CutPause, encode(&values.any::<CutPrepare>())),
            1 => (Kind::CutSwitch, encode(&values.any::<CutSwitch>())),
            2 => (Kind::CutSync, encode(&values.any::<CutSync>())),
            3 => (Kind::CutRelease, encode(&values.any::<CutRelease>())),
            4 => (Kind::CutEnd, encode(&values.any::<CutEnd>())),
            5 if values.random.bool() => {
                (Kind::RestorePoison, encode(&values.any::<RestorePoison>()))
            }
            5 => (Kind::RestoreEnd, encode(&values.any::<RestoreEnd>())),
            6 if values.random.bool() => (Kind::Settle, encode(&values.any::<Vec<Abandoned>>())),
            6 => (Kind::ConfirmIdentity, encode(&values.any::<Uuid>())),
            7 | 8 => (Kind::Query, encode(&values.any::<Query>())),
            9..16 => {
                let command = values.any();
                return self.command(command);
            }
            16..20 => data_request(values),
            _ => {
                let (kind, body) = data_request(values);
                self.sent += 1;
                let id = RetryId {
                    session: values.number(),
                    number: values.number(),
                };
                self.peer.request_named(kind as u8, self.sent, id, &body);
                return self.peer.next().expect("a reply");
            }
        };
        self.call(kind, &body)
    }

    fn command(&mut self, mut command: Command) -> Frame {
        match &mut command {
            Command::Move { .. }
            | Command::AddServer { .. }
            | Command::Upgrade { .. }
            | Command::ReplaceAllocations { .. }
                if self.role == Role::Admin =>
            {
                command = Command::KeepAlive
            }
            // Valid waits are short, so that the test continues.
            Command::Acquire { wait_ms, .. } | Command::Arrive { wait_ms, .. }
                if *wait_ms <= limits::MAX_WAIT_MS =>
            {
                *wait_ms %= 4
            }
            _ => {}
        }
        let (number, acked_up_to) = match self.values.random.u8(..16) {
            0 => self.values.any(),
            _ => (
                self.sent + if command.may_wait() { FIRST_WAIT } else { 0 },
                self.sent - 1,
            ),
        };
        let reply = self.call(
            Kind::Command,
            &encode(&CommandRequest {
                session: self.session,
                number,
                acked_up_to,
                command,
                nonce: 0,
            }),
        );
        let Values { numbers, ids, .. } = &mut self.values;
        match control::decode::<CommandReply>(&reply.body).map(|reply| reply.result) {
            Ok(CommandResult::Session { id, .. }) => {
                self.session = id;
                ids.push(id);
            }
            Ok(CommandResult::Allocation(allocation)) => {
                numbers.extend([allocation.addr, allocation.generation]);
                ids.extend(allocation.lease.map(|lease| lease.id));
            }
            Ok(CommandResult::Locked { .. }) => numbers.push(number),
            _ => numbers.push(reply.header.cut_epoch + 1),
        }
        reply
    }
}

fn data_request(values: &mut Values) -> (Kind, Vec<u8>) {
    let data = vec![values.random.u8(..); values.number() as usize % 9000];
    let (addr, other, len) = values.any();
    let op = AtomicOp::ALL[values.random.usize(..AtomicOp::ALL.len())];
    let mut requests = [
        Request::Read { addr, len },
        Request::Write { addr, data: &data },
        Request::Fill { addr, len, byte: 1 },
        Request::Copy {
            from: other,
            to: addr,
            len,
            source: None,
        },
        Request::Compare { addr, data: &data },
        Request::Checksum { addr, len },
        Request::Atomic {
            addr,
            op,
            operand: other,
            expected: 0,
        },
        Request::Cas16 {
            addr,
            expected: 0,
            new: other.into(),
        },
        Request::ReadReplica {
            addr,
            len,
            bytes: values.any(),
        },
    ];
    values.random.shuffle(&mut requests);
    match values.random.u8(..8) {
        0 => (Kind::ReadV, ranges(2, &[(addr, len), (other, 1)])),
        1 => (
            Kind::WriteV,
            [ranges(2, &[(addr, data.len() as u64), (other, 0)]), data].concat(),
        ),
        2 => {
            let mut batch = Vec::new();
            for request in requests[..3].iter() {
                mcomp_wire::emit_item(request, &mut batch);
            }
            (Kind::Batch, batch)
        }
        _ => (requests[0].kind(), body(&requests[0])),
    }
}

/// Sends requests until `end`, at least those of one connection.
fn attack(cluster: &Cluster, role: Role, mut random: fastrand::Rng, end: Instant) {
    let (mut sent, mut accepted) = (0, 0);
    while sent == 0 || Instant::now() < end {
        let mut attacker = Attacker::connect(cluster, role, random.fork());
        for _ in 0..200 {
            let reply = attacker.step();
            assert_ne!(
                reply.status(),
                Status::Internal,
                "{}",
                String::from_utf8_lossy(&reply.body)
            );
            sent += 1;
            accepted += u64::from(reply.status() == Status::Ok);
        }
    }
    eprintln!("{role}: {accepted} of {sent} requests were accepted");
    assert!((1..sent).contains(&accepted));
}

#[test]
fn timed_random_requests_of_all_roles_do_no_lasting_harm() {
    let cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .without_disk()
        .with("[client]\ntimeout = \"30s\"")
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client
        .session_with_ttl(Duration::from_secs(600))
        .expect("a session");
    let of_size = |size| AllocationSpec {
        size,
        ..AllocationSpec::default()
    };
    let own = session
        .allocate(AllocationSpec {
            lease_ms: Some(86_400_000),
            avoid: vec![1, 2],
            ..of_size(K)
        })
        .expect("memory");
    assert_eq!(own.addr, 0);
    let lease = own.lease.expect("a lease");
    let valid = client.fenced(Fence {
        id: lease.id,
        number: lease.fence,
    });
    let guarded = vec![0xa5; (GUARD.end - GUARD.start) as usize];
    valid.write_at(GUARD.start, &guarded).expect("a write");
    let resident = || {
        (0..cluster.n)
            .map(|id| cluster.resident_bytes_of_server(id))
            .max()
            .expect("a server")
    };
    let (processes, before) = (process_ids_and_epochs(&client), resident());

    let mut random = fastrand::Rng::with_seed(seed());
    let end = Instant::now() + seconds("MCOMP_TEST_ATTACK_SECONDS", 4);
    during_valid_requests(&valid, || {
        std::thread::scope(|scope| {
            for &role in Role::ALL {
                let (cluster, random) = (&cluster, random.fork());
                scope.spawn(move || attack(cluster, role, random, end));
            }
        });
    });

    eprintln!("resident: {before} bytes, then {}", resident());
    assert!(resident() < before + MAX_GROWTH);
    assert_eq!(process_ids_and_epochs(&client), processes);
    assert!(
        client
            .read_vec(GUARD.start, guarded.len() as u64)
            .expect("a read")
            == guarded,
        "leased memory changed"
    );
    for log in (0..cluster.n).map(|id| cluster.log("server", id)) {
        assert!(
            !log.contains("panicked") && !log.contains("a bug in mcomp"),
            "{log}"
        );
    }
    wait_until("all memory can be allocated", || {
        for allocation in client.allocations().expect("a list") {
            // A lease may expire meanwhile.
            let _ = allocation.lease.map_or_else(
                || session.free(allocation.addr, None),
                |lease| session.release(lease.id),
            );
        }
        session.allocate(of_size(client.size())).is_ok()
    });
    client
        .fill(0, client.size(), 7)
        .expect("all blocks accept writes");
}
