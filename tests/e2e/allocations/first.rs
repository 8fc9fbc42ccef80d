//! The cluster's first allocation doesn't erase data that was written by plain address.

use std::thread;

use mcomp_client::meta::{Allocation, AllocationSpec};
use mcomp_client::{Cluster as Client, Error};
use mcomp_wire::Status;

use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};

const K: u64 = 64 << 10;
const BLOCK: u64 = 4096;

fn setup(n: u32) -> Setup {
    Setup::new(n, "64KiB").without_disk()
}

fn allocate(client: &Client) -> Result<Allocation, Error> {
    let spec = AllocationSpec {
        size: 64,
        ..AllocationSpec::default()
    };
    client.session().expect("a session").allocate(spec)
}

/// Asserts that allocations fail, and waits until they advise to clear these bytes. That can take a
/// moment, because a write returns before the slowest replica has it.
fn assert_refused(client: &Client, addr: u64, len: u64) {
    let advice = format!("`mcomp fill {addr} {len} 0`");
    wait_until(&advice, || {
        let error = allocate(client).expect_err("there is plain data");
        assert!(error.is_metadata(Status::Invalid), "{error}");
        error.to_string().contains(&advice)
    });
}

fn clear(cluster: &Cluster, addr: u64, len: u64) {
    cluster.ok(&["fill", &addr.to_string(), &len.to_string(), "0"]);
}

#[test]
fn plain_data_on_any_server_is_kept_until_it_is_cleared() {
    // With replicas, server 0 gets the commands but stores none of server 1's blocks.
    for setup in [setup(3), setup(4).replicated(3)] {
        let cluster = setup.start_servers();
        cluster.wait_until_serving();
        let client = cluster.client();
        let addresses = [K + BLOCK + 5, K + 3 * BLOCK, 3 * K - 4];
        for addr in addresses {
            client.write_at(addr, b"mine").expect("a write");
        }
        assert_refused(&client, K + BLOCK, 3 * BLOCK);
        cluster.exits(64, &["alloc", "64KiB", "--name", "notes"]);
        assert_eq!(client.allocations().expect("a list"), []);
        for addr in addresses {
            assert_eq!(client.read_vec(addr, 4).expect("a read"), b"mine");
        }
        clear(&cluster, K + BLOCK, 3 * BLOCK);
        assert_refused(&client, 3 * K - BLOCK, BLOCK);
        clear(&cluster, 3 * K - BLOCK, BLOCK);
        wait_until("no replica has the data", || allocate(&client).is_ok());
    }
}

#[test]
fn a_lock_and_a_restart_do_not_end_the_protection() {
    let mut cluster = setup(1).start_servers();
    cluster.ok(&["write", "0", "mine"]);
    let session = cluster.client().session().expect("a session");
    drop(session.lock("any", TIMEOUT).expect("a lock"));
    drop(session);
    cluster.kill_server(0);
    cluster.start_server(0);
    assert_refused(&cluster.client(), 0, BLOCK);
}

#[test]
fn stores_through_a_mapping_count() {
    let cluster = setup(1).start_servers();
    cluster.wait_until_serving();
    let client = cluster.client();
    let mapping = client.map_range(0, 4 * BLOCK).expect("a mapping");
    // SAFETY: the byte lies within the mapping, and nothing else accesses it meanwhile.
    #[expect(unsafe_code, reason = "a program stores through a pointer")]
    unsafe {
        mapping.as_ptr().add(BLOCK as usize).write_volatile(7)
    };
    assert_refused(&client, BLOCK, BLOCK);
    drop(mapping);
    assert_refused(&client, BLOCK, BLOCK);
}

#[test]
fn unallocated_memory_belongs_to_the_allocator_afterwards() {
    let mut cluster = setup(1).start_servers();
    cluster.ok(&["alloc", "64", "--name", "first"]);
    cluster.ok(&["free", "first"]);
    cluster.ok(&["write", "8192", "not protected"]);
    cluster.kill_server(0);
    cluster.start_server(0);
    allocate(&cluster.client()).expect("it isn't the first");
}

#[test]
fn only_a_restored_table_with_allocations_ends_the_protection() {
    for has_allocation in [false, true] {
        let mut cluster = Setup::new(1, "64KiB").start();
        if has_allocation {
            cluster.ok(&["alloc", "64", "--name", "saved"]);
        }
        cluster.ok(&["write", "8192", "mine"]);
        let path = String::from_utf8(cluster.ok(&["snapshot", "create", "-q"])).expect("a path");
        cluster.reset(Setup::new(1, "64KiB"));
        cluster.start_all_servers();
        cluster.ok(&["restore", path.trim()]);
        if has_allocation {
            cluster.ok(&["free", "saved"]);
            allocate(&cluster.client()).expect("it isn't the first");
        } else {
            assert_refused(&cluster.client(), 8192, BLOCK);
        }
    }
}

#[test]
fn a_dead_server_does_not_stop_the_first_allocation() {
    let mut cluster = setup(3).start_servers();
    cluster.wait_until_serving();
    cluster.ok(&["write", &K.to_string(), "mine"]);
    cluster.kill_server(2);
    let client = cluster.client();
    assert_refused(&client, K, BLOCK);
    clear(&cluster, K, BLOCK);
    allocate(&client).expect("a majority is enough");
}

/// A late check must not mistake the bytes of an earlier allocation for plain data.
#[test]
fn many_workers_begin_at_once() {
    let cluster = setup(3).start_servers();
    cluster.wait_until_serving();
    let clients = Vec::from_iter((0..32).map(|_| cluster.client()));
    thread::scope(|scope| {
        for client in &clients {
            scope.spawn(move || {
                let addr = allocate(client).expect("there is no plain data").addr;
                client.write_at(addr, b"mine").expect("a write");
            });
        }
    });
}
