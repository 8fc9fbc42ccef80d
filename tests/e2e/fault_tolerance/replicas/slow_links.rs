//! A slow link between replicas is not a dead one: requests wait for as long as its bytes move.

use std::time::Duration;

use mcomp_client::{Cluster as Client, Options};

use super::SERVERS;
use crate::harness::{Cluster, Rule, Setup, TIMEOUT, wait_until};

/// Copying this many bytes takes four seconds, which is longer than the client's timeout.
const LEN: usize = 1 << 20;
const SLOW: Rule = Rule::Slow(LEN / 4);

fn slow_cluster() -> Cluster {
    let setup = Setup::new(SERVERS, "4MiB").replicated(3).breakable();
    let cluster = setup.start_servers();
    cluster.wait_until_serving();
    cluster.network().split(&[&[0], &[1], &[2]], SLOW);
    cluster
}

fn impatient_client(cluster: &Cluster) -> Client {
    let options = Options {
        timeout: Duration::from_secs(3),
        ..Options::from_config(&cluster.config())
    };
    Client::with_options(options).expect("a client")
}

fn data(len: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(1);
    std::iter::repeat_with(|| random.u8(..)).take(len).collect()
}

#[test]
fn timed_large_and_small_requests_outlast_the_timeout_on_a_slow_link() {
    let cluster = slow_cluster();
    // The server doesn't read the second megabyte while it copies the first.
    let data = data(2 * LEN);
    let offsets: Vec<u64> = (0..data.len() as u64).step_by(4096).collect();
    let counter = data.len() as u64;
    let before = cluster.network().received_bytes();
    std::thread::scope(|scope| {
        let large = scope.spawn(|| impatient_client(&cluster).scatter(&offsets, 4096, &data));
        wait_until("the links are full", || {
            cluster.network().received_bytes() > before + LEN as u64 / 4
        });
        for _ in 0..8 {
            scope.spawn(|| {
                let added = impatient_client(&cluster).fetch_add(counter, 1);
                added.expect("it waits behind the large write");
            });
        }
        // Each change of a lock has to wait for the server's running requests.
        let session = cluster.client().session().expect("a session");
        while !large.is_finished() {
            drop(session.lock("busy", TIMEOUT).expect("a lock"));
        }
        large.join().expect("no panic").expect("its bytes move");
    });
    cluster.network().heal();
    let client = cluster.client();
    assert!(client.read_vec(0, counter).expect("a read") == data);
    assert_eq!(client.fetch_add(counter, 0).expect("a read"), 8);
}

#[test]
fn timed_a_write_fails_over_once_a_slow_link_stops_in_one_direction() {
    let cluster = slow_cluster();
    let network = cluster.network();
    let data = data(LEN);
    let before = network.received_bytes();
    std::thread::scope(|scope| {
        let write = scope.spawn(|| cluster.client().write_at(0, &data));
        wait_until("the server is waiting for its links", || {
            network.received_bytes() > before + 3 * LEN as u64 / 4
        });
        network.set_rule(0, 1, Rule::Hold);
        network.set_rule(0, 2, Rule::Hold);
        write.join().expect("no panic").expect("two of three");
    });
    network.heal();
    assert!(cluster.client().read_vec(0, LEN as u64).expect("a read") == data);
}
