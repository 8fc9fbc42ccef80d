//! Memory gets a new owner while its home server does not learn of it. The former owner must not
//! write any more, and no handle may read bytes of another owner.

use std::time::Duration;

use mcomp_client::meta::{Allocation, AllocationSpec, Fence};
use mcomp_client::{Cluster as Client, Error, Options, Session};
use mcomp_wire::control::{self, AwaitApplied};
use mcomp_wire::meta::{Command, CommandReply, CommandRequest, CommandResult};
use mcomp_wire::{Kind, Request, Role, Status};
use uuid::Uuid;

use super::{BLOCK, K, SERVERS};
use crate::harness::{Cluster, Rule, Setup, has_mutants_or_skip, wait_until};
use crate::raw::{self, Peer};

fn lease(session: &Session) -> (Allocation, Fence) {
    let spec = AllocationSpec {
        size: 2 * BLOCK,
        lease_ms: Some(60_000),
        ..AllocationSpec::default()
    };
    let allocation = session.allocate(spec).expect("there is room");
    let lease = allocation.lease.clone().expect("it has one");
    (
        allocation,
        Fence {
            id: lease.id,
            number: lease.fence,
        },
    )
}

/// Sends writes to the home server with and without the fencing token. Returns whether one of them
/// was executed.
fn can_write(cluster: &Cluster, home: u32, addr: u64, fence: Fence) -> bool {
    let mut peer = Peer::open(
        &raw::tcp(cluster, home),
        &raw::hello(cluster, home, Role::Client),
    );
    // One block, and two of them.
    let writes = [(addr + 8, &b"former"[..]), (addr + BLOCK - 3, b"former")];
    writes.into_iter().any(|(addr, data)| {
        let (kind, body) = (Kind::Write as u8, raw::body(&Request::Write { addr, data }));
        let statuses = [
            peer.call_fenced(kind, fence, &body).status(),
            peer.call(kind, 0, &body).status(),
        ];
        statuses.contains(&Status::Ok) || statuses.contains(&Status::Unknown)
    })
}

#[test]
fn timed_a_former_owner_cannot_write_through_a_late_server() {
    let cluster = Setup::new(SERVERS, K)
        .replicated(3)
        .breakable()
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let [former, next] = [(); 2].map(|()| client.session().expect("all are there"));
    let (allocation, fence) = lease(&former);
    let home = (allocation.addr / (client.size() / u64::from(SERVERS))) as u32;
    assert!(
        can_write(&cluster, home, allocation.addr, fence),
        "the lease is valid"
    );

    make_late(&cluster, home);
    former.release(fence.id).expect("two of three");
    let (new, new_fence) = lease(&next);
    assert_eq!(new.addr, allocation.addr, "the same memory");
    assert!(
        !can_write(&cluster, home, new.addr, fence),
        "the former owner"
    );
    let contents = client
        .fenced(new_fence)
        .read_vec(new.addr, new.size)
        .expect("two of three");
    assert!(
        contents.iter().all(|byte| *byte == 0),
        "the former owner has written"
    );
    client
        .fenced(new_fence)
        .write_at(new.addr, b"new")
        .expect("other servers know the lease");
    cluster.network().heal();
    wait_until("the home server accepts the new owner", || {
        can_write(&cluster, home, new.addr, new_fence)
    });

    // The memory keeps its contents.
    make_late(&cluster, home);
    let transferred = next
        .transfer(new_fence.id, former.id())
        .expect("two of three");
    assert!(
        !can_write(&cluster, home, new.addr, new_fence),
        "the former holder of the lease"
    );
    let holder = client.fenced(Fence {
        id: transferred.id,
        number: transferred.fence,
    });
    assert_eq!(holder.read_vec(new.addr, 3).expect("two of three"), b"new");
}

#[test]
fn a_late_server_rejects_no_write_for_a_lease_that_has_ended() {
    let cluster = Setup::new(SERVERS, K)
        .replicated(3)
        .breakable()
        .start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let (leased, fence) = lease(&session);
    let home = (leased.addr / client.space().k()) as u32;
    assert_eq!(
        client
            .write_at(leased.addr, b"early")
            .expect_err("it is leased")
            .kind(),
        "fenced"
    );
    make_late(&cluster, home);
    session.release(fence.id).expect("two of three");
    let new = session
        .allocate(AllocationSpec {
            size: leased.size,
            ..AllocationSpec::default()
        })
        .expect("two of three");
    assert_eq!(new.addr, leased.addr, "the same memory");
    client
        .write_at(new.addr, b"new")
        .expect("another replica knows the owner");
    client
        .write_at(new.addr, &vec![1; new.size as usize])
        .expect("also for several blocks");
}

/// Lets a server miss all further entries of the log. It still takes part in the replication of
/// blocks.
fn make_late(cluster: &Cluster, server: u32) {
    for other in (0..cluster.n).filter(|other| *other != server) {
        cluster
            .network()
            .set_rule(server, other, Rule::LoseMetadata);
        cluster
            .network()
            .set_rule(other, server, Rule::LoseMetadata);
    }
}

/// Frees an allocation while its home server is late, and fills its memory with ones for the next
/// owner.
fn reuse_behind_a_late_home(setup: Setup) -> (Cluster, Allocation) {
    let cluster = setup.replicated(3).breakable().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let allocate = || {
        session
            .allocate(AllocationSpec {
                size: BLOCK,
                ..AllocationSpec::default()
            })
            .expect("a majority")
    };
    let old = allocate();
    let home = (old.addr / client.space().k()) as u32;
    // Another replica may have zeroed the memory in place of a slow home server.
    let listed = client.allocations().expect("all are there").remove(0);
    await_entry(&cluster, home, listed.ready_at);
    make_late(&cluster, home);
    session.free(old.addr, None).expect("two of three");
    assert_eq!(allocate().addr, old.addr, "the same memory");
    client.fill(old.addr, BLOCK, 1).expect("two of three");
    (cluster, old)
}

/// Compares an allocation with ones. A new client sends that to the home server first.
fn compare_at_home(cluster: &Cluster, allocation: &Allocation) -> Result<Option<u64>, Error> {
    cluster
        .client()
        .open_allocation(allocation)?
        .compare(0, &[1; 8])
}

#[test]
fn an_old_handle_cannot_read_through_a_late_server() {
    let (cluster, old) = reuse_behind_a_late_home(Setup::new(SERVERS, K));
    let compared = compare_at_home(&cluster, &old);
    assert!(
        matches!(
            compared,
            Err(Error::Metadata {
                status: Status::NotFound,
                ..
            })
        ),
        "{compared:?}"
    );
}

#[test]
fn reads_that_ignore_the_entry_of_a_block_are_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    let (cluster, old) =
        reuse_behind_a_late_home(Setup::new(SERVERS, K).env("MCOMP_MUTANT", "late-read"));
    wait_until("the old handle finds the next owner's bytes", || {
        matches!(compare_at_home(&cluster, &old), Ok(None))
    });
}

/// Sends a control request until it succeeds, and returns the body of the reply.
fn call_until_done(cluster: &Cluster, server: u32, kind: Kind, body: &[u8]) -> Vec<u8> {
    let mut peer = Peer::open(
        &raw::tcp(cluster, server),
        &raw::hello(cluster, server, Role::Client),
    );
    let mut reply = None;
    wait_until("the request succeeds", || {
        reply.insert(peer.call(kind as u8, 2, body)).status() == Status::Ok
    });
    reply.expect("a reply").body
}

pub(super) fn await_entry(cluster: &Cluster, server: u32, index: u64) {
    call_until_done(
        cluster,
        server,
        Kind::Await,
        &control::encode(&AwaitApplied {
            index,
            home: None,
            within: None,
        }),
    );
}

/// Allocates `size` bytes on server 0 through `server`, without the wait for its memory.
pub(super) fn allocate_without_await(cluster: &Cluster, server: u32, size: u64) -> Allocation {
    let run = |request| {
        let reply = call_until_done(cluster, server, Kind::Command, &control::encode(&request));
        control::decode::<CommandReply>(&reply)
            .expect("a reply")
            .result
    };
    let opened = run(CommandRequest::without_session(Command::OpenSession {
        token: Uuid::new_v4(),
        ttl_ms: 600_000,
    }));
    let CommandResult::Session { id: session, .. } = opened else {
        panic!("no session: {opened:?}")
    };
    let avoid = (1..cluster.n).collect();
    let command = Command::Allocate(AllocationSpec {
        size,
        avoid,
        ..AllocationSpec::default()
    });
    match run(CommandRequest {
        session,
        number: 1,
        acked_up_to: 0,
        command,
        nonce: 0,
    }) {
        CommandResult::Allocation(allocation) => *allocation,
        other => panic!("no allocation: {other:?}"),
    }
}

/// The three replicas of a block differ: the home server lacks an allocation, one knows its end,
/// and one only its start.
#[test]
fn timed_an_allocation_that_ends_before_its_zeroing_shows_no_bytes() {
    let (home, current, late, elsewhere) = (0, 1, 2, 3);
    let mut cluster = Setup::new(5, K).replicated(3).breakable().start_servers();
    cluster.wait_until_serving();
    cluster.allocate_and_free();
    cluster
        .client()
        .write_at(0, b"previous owner")
        .expect("all are there");
    make_late(&cluster, home);
    let allocation = allocate_without_await(&cluster, elsewhere, BLOCK);
    assert_eq!(allocation.addr, 0);
    await_entry(&cluster, late, allocation.ready_at);
    make_late(&cluster, late);
    cluster
        .client()
        .session()
        .and_then(|session| session.free(0, None))
        .expect("three of five");

    let options = Options {
        timeout: Duration::from_secs(2),
        ..Options::from_config(&cluster.config())
    };
    let handle = Client::with_options(options)
        .and_then(|client| client.open_allocation(&allocation))
        .expect("a handle");
    let finds_previous_owner = || matches!(handle.compare(0, b"previous owner"), Ok(None));
    assert!(!finds_previous_owner());
    cluster.kill_server(current);
    assert!(
        !finds_previous_owner(),
        "the late replica accepts the generation"
    );
}
