//! Memory gets a new owner while its home server does not learn of it. The former owner must not write any more.

use mcomp_client::Session;
use mcomp_client::meta::{Allocation, AllocationSpec, Fence};
use mcomp_wire::{Kind, Request, Role, Status};

use super::{BLOCK, K, SERVERS};
use crate::harness::{Cluster, Rule, Setup, wait_until};
use crate::raw::{self, Peer};

fn lease(session: &Session) -> (Allocation, Fence) {
    let spec = AllocationSpec { size: 2 * BLOCK, lease_ms: Some(60_000), ..AllocationSpec::default() };
    let allocation = session.allocate(spec).expect("there is room");
    let lease = allocation.lease.clone().expect("it has one");
    (allocation, Fence { id: lease.id, number: lease.fence })
}

/// Sends writes to the home server with and without the fencing token. Returns whether one of them was executed.
fn can_write(cluster: &Cluster, home: u32, addr: u64, fence: Fence) -> bool {
    let mut peer = Peer::open(&raw::tcp(cluster, home), &raw::hello(cluster, home, Role::Client));
    // One block, and two of them.
    let writes = [(addr + 8, &b"former"[..]), (addr + BLOCK - 3, b"former")];
    writes.into_iter().any(|(addr, data)| {
        let (kind, body) = (Kind::Write as u8, raw::body(&Request::Write { addr, data }));
        let statuses = [peer.call_fenced(kind, fence, &body).status(), peer.call(kind, 0, &body).status()];
        statuses.contains(&Status::Ok) || statuses.contains(&Status::Unknown)
    })
}

#[test]
fn a_former_owner_cannot_write_through_a_late_server() {
    let cluster = Setup::new(SERVERS, K).replicated(3).breakable().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let [former, next] = [(); 2].map(|()| client.session().expect("all are there"));
    let (allocation, fence) = lease(&former);
    let home = (allocation.addr / (client.size() / u64::from(SERVERS))) as u32;
    assert!(can_write(&cluster, home, allocation.addr, fence), "the lease is valid");

    // The home server serves, and takes part in the replication of blocks.
    let cut = |rule| {
        for other in (0..SERVERS).filter(|other| *other != home) {
            cluster.network().set_rule(home, other, rule);
            cluster.network().set_rule(other, home, rule);
        }
    };
    cut(Rule::LoseMetadata);
    former.release(fence.id).expect("two of three");
    let (new, new_fence) = lease(&next);
    assert_eq!(new.addr, allocation.addr, "the same memory");
    assert!(!can_write(&cluster, home, new.addr, fence), "the former owner");
    let contents = client.fenced(new_fence).read_vec(new.addr, new.size).expect("two of three");
    assert!(contents.iter().all(|byte| *byte == 0), "the former owner has written");
    client.fenced(new_fence).write_at(new.addr, b"new").expect("other servers know the lease");
    cut(Rule::Pass);
    wait_until("the home server accepts the new owner", || can_write(&cluster, home, new.addr, new_fence));

    // The memory keeps its contents.
    cut(Rule::LoseMetadata);
    let transferred = next.transfer(new_fence.id, former.id()).expect("two of three");
    assert!(!can_write(&cluster, home, new.addr, new_fence), "the former holder of the lease");
    let holder = client.fenced(Fence { id: transferred.id, number: transferred.fence });
    assert_eq!(holder.read_vec(new.addr, 3).expect("two of three"), b"new");
}

#[test]
fn a_late_server_rejects_no_write_for_a_lease_that_has_ended() {
    let cluster = Setup::new(SERVERS, K).replicated(3).breakable().start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let session = client.session().expect("all are there");
    let (leased, fence) = lease(&session);
    let home = (leased.addr / client.space().k()) as u32;
    assert_eq!(client.write_at(leased.addr, b"early").expect_err("it is leased").kind(), "fenced");
    for other in (0..SERVERS).filter(|other| *other != home) {
        cluster.network().set_rule(other, home, Rule::LoseMetadata);
        cluster.network().set_rule(home, other, Rule::LoseMetadata);
    }
    session.release(fence.id).expect("two of three");
    let new =
        session.allocate(AllocationSpec { size: leased.size, ..AllocationSpec::default() }).expect("two of three");
    assert_eq!(new.addr, leased.addr, "the same memory");
    client.write_at(new.addr, b"new").expect("another replica knows the owner");
    client.write_at(new.addr, &vec![1; new.size as usize]).expect("also for several blocks");
}
