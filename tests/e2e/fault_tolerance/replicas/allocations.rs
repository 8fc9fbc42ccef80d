//! Allocated memory is zeroed once for each owner, whatever happens to its servers.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mcomp_client::meta::{Allocation, AllocationSpec, Fence};
use mcomp_client::{Cluster as Client, Options, Outcome, Session};
use mcomp_wire::replica::RetryId;
use mcomp_wire::{Kind, Request, Role, Status};
use rustix::process::Signal;

use super::{BLOCK, SERVERS, lose_memory};
use crate::harness::{Setup, TIMEOUT, seed, wait_until};
use crate::raw::{self, Peer};

const K_KIB: u64 = 256;

/// An allocation, and its contents.
struct Allocated {
    allocation: Allocation,
    bytes: Vec<u8>,
}

impl Allocated {
    /// Allocates memory, checks that it is zero, and fills it.
    fn new(session: &Session, size: u64, random: &mut fastrand::Rng) -> Allocated {
        let allocation = session
            .allocate(AllocationSpec {
                size,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        let found = session
            .cluster()
            .read_vec(allocation.addr, allocation.capacity)
            .expect("a majority is there");
        assert!(
            found.iter().all(|byte| *byte == 0),
            "it has bytes of another owner: {allocation:?}"
        );
        let bytes: Vec<u8> = (0..size).map(|_| random.u8(1..)).collect();
        session
            .cluster()
            .write_at(allocation.addr, &bytes)
            .expect("a majority is there");
        Allocated { allocation, bytes }
    }

    fn check(&self, session: &Session, when: &str) {
        let found = session
            .cluster()
            .read_vec(self.allocation.addr, self.allocation.size)
            .expect("a majority is there");
        let at = found
            .iter()
            .zip(&self.bytes)
            .position(|(found, wrote)| found != wrote);
        assert_eq!(
            at, None,
            "{when}: other bytes than were written in {:?}",
            self.allocation
        );
    }
}

/// The returning server must not zero the memory again for its owner.
#[test]
fn timed_a_returning_home_server_does_not_zero_memory_again() {
    let mut cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let allocation = session
        .allocate(AllocationSpec {
            size: 5000,
            ..AllocationSpec::default()
        })
        .expect("there is room");
    client
        .write_at(allocation.addr, &[1; 5000])
        .expect("three of three");
    let home = (allocation.addr / (K_KIB << 10)) as u32;
    for is_killed in [true, false] {
        if is_killed {
            cluster.kill_server(home)
        } else {
            cluster.freeze_server(home)
        }
        let (before, size) = if is_killed {
            (5000, 10_000)
        } else {
            (10_000, 20_000)
        };
        let grown = session
            .resize(allocation.addr, size, None)
            .expect("two of three");
        assert_eq!(grown.addr, allocation.addr);
        let found = client.read_vec(grown.addr, size).expect("two of three");
        assert!(
            found[..before].iter().all(|byte| *byte != 0),
            "what was there before is kept"
        );
        assert!(
            found[before..].iter().all(|byte| *byte == 0),
            "and what is new is zero"
        );
        client
            .write_at(grown.addr, &vec![2; size as usize])
            .expect("two of three");
        assert!(
            client
                .allocation_at(grown.addr)
                .expect("two of three")
                .is_some(),
            "a query prepares the memory"
        );
        assert!(client.read_vec(grown.addr, size).expect("two of three") == vec![2; size as usize]);
        if is_killed {
            cluster.start_server(home)
        } else {
            cluster.signal_server(home, Signal::CONT)
        }
        cluster.wait_until_serving();
        // The server applies log entries in order.
        let next = session
            .allocate(AllocationSpec {
                size: K_KIB << 9,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        session.free(next.addr, None).expect("it is there");
        assert!(
            client.read_vec(grown.addr, size).expect("three of three") == vec![2; size as usize]
        );
    }
}

/// A block stores the last log entry for which it was zeroed. So the order of the requests and the
/// server that zeroes it do not matter.
#[test]
fn timed_allocations_are_zero_without_their_home_server() {
    let cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    for _ in 0..3 {
        let allocation = session
            .allocate(AllocationSpec {
                size: 8192,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        client
            .fill(allocation.addr, 8192, 7)
            .expect("three of three");
        session.free(allocation.addr, None).expect("it is there");
        let home = (allocation.addr / (K_KIB << 10)) as u32;
        cluster.freeze_server(home);
        let small = || {
            let allocation = session
                .allocate(AllocationSpec {
                    size: 250,
                    ..AllocationSpec::default()
                })
                .expect("there is room");
            let found = client
                .read_vec(allocation.addr, allocation.capacity)
                .expect("two of three");
            assert!(
                found.iter().all(|byte| *byte == 0),
                "bytes of before in {allocation:?}"
            );
            client
                .fill(allocation.addr, allocation.capacity, 9)
                .expect("two of three");
            allocation
        };
        let small: Vec<Allocation> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(small)).collect();
            threads
                .into_iter()
                .map(|thread| thread.join().expect("it was zero"))
                .collect()
        });
        cluster.signal_server(home, Signal::CONT);
        cluster.wait_until_serving();
        let next = session
            .allocate(AllocationSpec {
                size: K_KIB << 9,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        for Allocation { addr, capacity, .. } in small {
            let found = client.read_vec(addr, capacity).expect("three of three");
            assert!(
                found.iter().all(|byte| *byte == 9),
                "its home has zeroed it once more"
            );
            session.free(addr, None).expect("it is there");
        }
        session.free(next.addr, None).expect("it is there");
    }
}

/// Log entries and fences start at 1 again.
#[test]
fn memory_is_zeroed_for_new_owners_after_a_lost_log() {
    let mut cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    // More than half of the memory of each server.
    let allocate = |session: &Session| {
        [(); SERVERS as usize].map(|()| {
            session
                .allocate(AllocationSpec {
                    size: K_KIB * 600,
                    ..AllocationSpec::default()
                })
                .expect("there is room")
        })
    };
    let write = |client: &Client, addr: u64| {
        let session = client.session().expect("all are there");
        let lock = session.lock("door", TIMEOUT).expect("it is free");
        client
            .fenced(lock.fence())
            .write_at(addr, b"held")
            .expect("the lock is held");
        session.close().expect("all are there");
    };
    let client = cluster.client();
    for allocation in allocate(&client.session().expect("all are there")) {
        client
            .fill(allocation.addr, allocation.size, 7)
            .expect("three of three");
        for _ in 0..3 {
            write(&client, allocation.addr);
        }
    }
    // A server without memory starts another membership epoch, which the new log must exceed.
    lose_memory(&mut cluster, 1);
    cluster.wait_until_serving();
    for id in 0..SERVERS {
        cluster.stop_server(id);
    }
    std::fs::remove_dir_all(cluster.metadata_dir()).expect("it is there");
    for id in 0..SERVERS {
        cluster.start_server(id);
    }
    cluster.ok(&["member", "recover"]);
    cluster.wait_until_serving();
    let client = cluster.client();
    for allocation in allocate(&client.session().expect("all are there")) {
        let found = client
            .read_vec(allocation.addr, allocation.size)
            .expect("three of three");
        assert_eq!(
            found.iter().position(|byte| *byte != 0),
            None,
            "bytes of before in {allocation:?}"
        );
        write(&client, allocation.addr);
    }
}

#[test]
fn allocated_memory_survives_the_restart_of_any_server() {
    let seed = seed();
    let mut random = fastrand::Rng::with_seed(seed);
    // Some allocations share a block, others have several blocks.
    let any_size = |random: &mut fastrand::Rng| {
        if random.bool() {
            random.u64(1..700)
        } else {
            random.u64(1..9000)
        }
    };
    let mut cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let session = cluster.client().session().expect("all are there");
    // Each server has memory for one of these only.
    let mut allocated: Vec<Allocated> = (0..SERVERS)
        .map(|_| Allocated::new(&session, K_KIB * 600, &mut random))
        .collect();
    for victim in 0..SERVERS {
        for _ in 0..12 {
            let size = any_size(&mut random);
            allocated.push(Allocated::new(&session, size, &mut random));
        }
        cluster.kill_server(victim);
        cluster.start_server(victim);
        cluster.wait_until_serving();
        let check = |allocated: &[Allocated], when: &str| {
            for one in allocated.iter() {
                one.check(&session, &format!("server {victim} {when}, seed {seed}"))
            }
        };
        check(&allocated, "was restarted");
        lose_memory(&mut cluster, victim);
        cluster.wait_until_serving();
        check(&allocated, "had lost its memory");
        // Freed memory soon gets another owner, also on the server that has lost its memory.
        let (kept, freed) = allocated.into_iter().partition(|_| random.bool());
        allocated = kept;
        for Allocated { allocation, .. } in freed {
            session
                .free(allocation.addr, Some(allocation.generation))
                .expect("a majority is there");
            let size = any_size(&mut random);
            allocated.push(Allocated::new(&session, size, &mut random));
        }
        check(&allocated, "has given memory to others");
    }
}

/// Allocates `size` bytes in this block.
fn allocate_in(session: &Session, block: u64, size: u64) -> Allocation {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let allocation = session
            .allocate(AllocationSpec {
                size,
                ..AllocationSpec::default()
            })
            .expect("there is room");
        if allocation.addr / BLOCK == block {
            return allocation;
        }
        // The earlier lease may not have expired yet.
        assert!(
            Instant::now() < deadline,
            "{allocation:?} is not in block {block}"
        );
        session.free(allocation.addr, None).expect("it is there");
    }
}

/// The home server of the block was frozen with a write in its socket, and still knows the old
/// lease when it continues.
#[test]
fn timed_a_late_write_under_a_lease_misses_the_next_owner() {
    let cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let mut impatient = Options::from_config(&cluster.config());
    impatient.timeout = Duration::from_millis(300);
    let impatient = Client::with_options(impatient).expect("a client");
    let session = client.session().expect("all are there");
    let spec = AllocationSpec {
        size: BLOCK,
        lease_ms: Some(60_000),
        ..AllocationSpec::default()
    };
    let allocation = session.allocate(spec).expect("there is room");
    let lease = allocation.lease.clone().expect("it has one");
    let late = impatient.fenced(Fence {
        id: lease.id,
        number: lease.fence,
    });
    wait_until("the lease holder writes", || {
        late.write_at(allocation.addr, b"first").is_ok()
    });
    let home = (allocation.addr / (K_KIB << 10)) as u32;
    cluster.freeze_server(home);
    let error = late
        .write_at(allocation.addr, b"late.")
        .expect_err("its home does not answer");
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    session.release(lease.id).expect("two of three");
    let new = allocate_in(&session, allocation.addr / BLOCK, BLOCK);
    client.write_at(new.addr, b"next.").expect("two of three");
    cluster.signal_server(home, Signal::CONT);
    // The server executes the received requests before it replies to others.
    cluster.wait_until_serving();
    for _ in 0..200 {
        assert_eq!(
            client.read_vec(new.addr, 5).expect("three of three"),
            b"next."
        );
    }
}

/// Two servers zero memory of one block for two owners, while the clock of the block is ahead of
/// theirs.
#[test]
fn timed_each_owner_gets_zeros_whichever_server_writes_them() {
    let cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let allocation = session
        .allocate(AllocationSpec {
            size: BLOCK,
            ..AllocationSpec::default()
        })
        .expect("there is room");
    client
        .fill(allocation.addr, BLOCK, 7)
        .expect("three of three");
    let (home, block) = (
        (allocation.addr / (K_KIB << 10)) as u32,
        allocation.addr / BLOCK,
    );
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("after 1970");
    let in_an_hour = (since.as_micros() as u64 + 3_600_000_000) * 4096;
    let mut peer = Peer::open(
        &raw::tcp(&cluster, home),
        &raw::hello(&cluster, home, Role::Client),
    );
    for count in 0..20 {
        let write = raw::body(&Request::Write {
            addr: allocation.addr,
            data: b"7",
        });
        let name = RetryId {
            session: 7,
            number: in_an_hour + count,
        };
        assert_eq!(
            peer.call_named(Kind::Write as u8, name, &write).status(),
            Status::Ok
        );
    }
    session.free(allocation.addr, None).expect("it is there");
    for byte in 1..=4 {
        cluster.freeze_server(home);
        let new = allocate_in(&session, block, 250);
        let found = client
            .read_vec(new.addr, new.capacity)
            .expect("two of three");
        assert!(
            found.iter().all(|byte| *byte == 0),
            "owner {byte} has {found:?}"
        );
        client
            .fill(new.addr, new.capacity, byte)
            .expect("two of three");
        cluster.signal_server(home, Signal::CONT);
        cluster.wait_until_serving();
        for _ in 0..200 {
            let found = client
                .read_vec(new.addr, new.capacity)
                .expect("three of three");
            assert!(
                found.iter().all(|is| *is == byte),
                "what owner {byte} wrote became {found:?}"
            );
        }
    }
}

/// A lower fence of the same semaphore is still valid.
#[test]
fn holders_of_a_semaphore_can_write_to_the_same_block() {
    let cluster = Setup::new(SERVERS, &format!("{K_KIB}KiB"))
        .replicated(3)
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let sessions = [(); 2].map(|()| client.session().expect("all are there"));
    let permits = sessions
        .each_ref()
        .map(|session| session.acquire("pool", 2, TIMEOUT).expect("there are two"));
    for turn in 0..4 {
        for permit in &permits {
            client
                .fenced(permit.fence())
                .write_at(100, &[turn])
                .expect("it holds a permit");
        }
    }
    let [first, second] = permits;
    let fence = first.fence();
    first.unlock().expect("it was held");
    wait_until("the released permit is rejected", || {
        client.fenced(fence).write_at(100, b"x").is_err()
    });
    client
        .fenced(second.fence())
        .write_at(100, b"y")
        .expect("it holds one");
}
