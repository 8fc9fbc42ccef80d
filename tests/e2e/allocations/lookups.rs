//! What a lookup costs a worker, and when the worker has to ask again whether the memory is ready.

use mcomp_client::meta::AllocationSpec;
use mcomp_client::{Cluster as Client, Options};
use mcomp_wire::Kind;

use crate::harness::{Cluster, Network, Rule, Setup, TIMEOUT, wait_until};

const BLOCK: u64 = 4096;

/// Starts three servers, and a worker whose requests pass through the returned network.
fn start() -> (Cluster, Network, Client) {
    let cluster = Setup::new(3, "64KiB").without_disk().start_servers();
    cluster.wait_until_serving();
    let network = Network::before(&cluster);
    let options = Options {
        timeout: TIMEOUT,
        ..network.client_options(&cluster)
    };
    let worker = Client::with_options(options).expect("valid options");
    (cluster, network, worker)
}

/// Allocates "table" with a block on each of `servers`, and returns its address.
fn allocate(cluster: &Cluster, servers: &[u32]) -> u64 {
    let spec = AllocationSpec {
        size: BLOCK * servers.len() as u64,
        name: Some("table".to_owned()),
        parts: servers.iter().map(|server| (*server, BLOCK)).collect(),
        ..AllocationSpec::default()
    };
    let session = cluster.client().session().expect("a session");
    session.allocate(spec).expect("there is room").addr
}

/// Waits until servers 1 and 2 have `count` connections each, apart from the one that asks.
fn await_connections(cluster: &Cluster, count: u64) {
    let client = cluster.client();
    for server in [1, 2] {
        wait_until("the server has the expected connections", || {
            client.admin().status(server).expect("it runs").connections == count + 1
        });
    }
}

#[test]
fn a_worker_asks_all_servers_at_once_and_keeps_one_connection_to_each() {
    let (cluster, network, worker) = start();
    allocate(&cluster, &[0, 1, 2]);
    await_connections(&cluster, 0);
    network.set_rule(cluster.n, 0, Rule::HoldKind(Kind::Await));
    let table = std::thread::scope(|scope| {
        let lookup = scope.spawn(|| worker.open("table"));
        await_connections(&cluster, 1);
        network.heal();
        lookup.join().expect("no panic").expect("it exists")
    });
    table.fill(0, table.size(), 7).expect("all servers run");
    await_connections(&cluster, 1);
}

#[test]
fn a_worker_asks_again_only_if_the_memory_might_have_changed() {
    let (cluster, network, worker) = start();
    let lookup_asks = || {
        wait_until("earlier requests have passed", || network.held() == 0);
        network.set_rule_for_requests(Rule::HoldKind(Kind::Await));
        std::thread::scope(|scope| {
            let lookup = scope.spawn(|| worker.open("table").expect("it exists"));
            wait_until("the lookup ends or asks", || {
                lookup.is_finished() || network.held() > 0
            });
            let has_asked = network.held() > 0;
            network.heal();
            has_asked
        })
    };
    let check_asks_after = |event: &str| {
        assert!(lookup_asks(), "after {event}");
        // On a busy machine, a reply can come too late to be remembered.
        wait_until("the worker remembers the reply", || !lookup_asks());
    };
    let addr = allocate(&cluster, &[1]);
    check_asks_after("the allocation");

    let session = cluster.client().session().expect("a session");
    session
        .resize(addr, 2 * BLOCK, None)
        .expect("there is room");
    check_asks_after("growing in place");

    session.free_named("table").expect("it exists");
    assert!(worker.open("table").is_err());
    assert_eq!(allocate(&cluster, &[1]), addr);
    check_asks_after("a new allocation at the same address");

    worker.reconnect();
    check_asks_after("a reconnect");
}
