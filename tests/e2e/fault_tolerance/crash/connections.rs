//! Connections that break at any byte, while the server runs: every add is executed exactly once.
//!
//! A proxy between the clients and a server closes each connection after a random number of bytes,
//! in either direction. So it breaks during the handshake, before a request has arrived, between a
//! request and its reply, and within either. The session can be resumed, so no outcome may be
//! unknown.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use mcomp_client::{AtomicOp, BatchOutcome, Cluster as Client, Error, Options, Outcome, Signal};

use crate::harness::{Setup, TIMEOUT, scaled, seed};

#[test]
fn every_add_is_executed_once_when_connections_break() {
    const ADDERS: usize = 8;
    let adds = scaled(250).max(50);
    let seed = seed();
    let cluster = Setup::new(1, "16KiB").start_servers();
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port for the proxy");
    let proxy_address = proxy.local_addr().expect("its address");
    let options = Options {
        servers: vec![proxy_address.to_string()],
        // Otherwise the client can learn the real address, and bypass the proxy.
        has_fixed_servers: true,
        unix: false,
        timeout: TIMEOUT,
        ..Options::from_config(&cluster.config())
    };
    let (stop, broken) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut previous_values = std::thread::scope(|scope| {
        let (server, stop, broken) = (cluster.address(0), &stop, &broken);
        scope.spawn(move || run_proxy(&proxy, &server, 4_000, seed, stop, broken));
        let _stop = StopProxy {
            stop,
            proxy_address,
        };
        let client = Client::with_options(options).expect("a client");
        let add = |adder: usize| {
            let client = client.clone();
            let adds_by = if adder < ADDERS / 2 {
                add_one_by_one
            } else {
                add_in_batches
            };
            scope.spawn(move || adds_by(&client, adds))
        };
        let adders: Vec<_> = (0..ADDERS).map(add).collect();
        adders
            .into_iter()
            .flat_map(|adder| adder.join().expect("an adder"))
            .collect::<Vec<u64>>()
    });
    let (total, broken) = (previous_values.len() as u64, broken.load(Ordering::Relaxed));
    previous_values.sort_unstable();
    assert!(
        previous_values.into_iter().eq(0..total),
        "every value was there before exactly one add"
    );
    assert_eq!(
        cluster
            .client()
            .fetch_add(0, 0)
            .expect("the counter is read"),
        total,
        "done as often as acknowledged"
    );
    eprintln!("{total} adds over {broken} broken connections");
    assert!(
        total == ADDERS as u64 * adds && broken * 40 >= total.min(1600),
        "only {broken} connections broke"
    );
}

#[test]
fn every_signal_is_given_once_when_connections_break() {
    const ROUNDS: u64 = 300;
    let (seed, cluster) = (seed(), Setup::new(1, "16KiB").start_servers());
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port for the proxy");
    let proxy_address = proxy.local_addr().expect("its address");
    let (direct, servers) = (cluster.client(), vec![proxy_address.to_string()]);
    let options = Options {
        servers,
        // Otherwise the client can learn the real address, and bypass the proxy.
        has_fixed_servers: true,
        unix: false,
        timeout: TIMEOUT,
        ..Options::from_config(&cluster.config())
    };
    let (stop, broken) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let (server, stop, broken) = (cluster.address(0), &stop, &broken);
        scope.spawn(move || run_proxy(&proxy, &server, 4_000, seed, stop, broken));
        let _stop = StopProxy {
            stop,
            proxy_address,
        };
        let client = Client::with_options(options).expect("a client");
        for round in 1..=ROUNDS {
            let (data, signal) = (
                round.to_le_bytes(),
                Signal {
                    counters: &client,
                    addr: 0,
                },
            );
            while completed(client.write_and_signal(8, &data, signal)).is_none() {}
            assert_eq!(
                direct.read_vec(0, 16).expect("a read"),
                [data, data].concat()
            );
        }
    });
    assert!(broken.into_inner() > 0, "no connection broke");
}

/// Stops the proxy, also after a panic of an adder.
pub(crate) struct StopProxy<'a> {
    pub(crate) stop: &'a AtomicBool,
    pub(crate) proxy_address: SocketAddr,
}

impl Drop for StopProxy<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The proxy waits in `accept`, and checks the flag after the next connection.
        let _ = TcpStream::connect(self.proxy_address);
    }
}

/// Adds one at a time, and returns the previous value of each add. An add without effect is
/// repeated. An unknown outcome is a failure, because the session can be resumed.
fn add_one_by_one(client: &Client, adds: u64) -> Vec<u64> {
    let repeat_until_done = |_| {
        let done = std::iter::repeat_with(|| completed(client.fetch_add(0, 1)));
        done.flatten().next().expect("it repeats for ever")
    };
    (0..adds).map(repeat_until_done).collect()
}

/// The same with up to forty adds in one frame.
fn add_in_batches(client: &Client, adds: u64) -> Vec<u64> {
    let mut previous_values = Vec::new();
    while (previous_values.len() as u64) < adds {
        let mut batch = client.batch();
        let left = adds - previous_values.len() as u64;
        for _ in 0..left.min(40) {
            batch.atomic(0, AtomicOp::Add, 1);
        }
        let previous = |outcome| match outcome {
            BatchOutcome::Previous(previous) => previous,
            other => panic!("an add returns {other:?}"),
        };
        previous_values.extend(batch.run().into_iter().filter_map(completed).map(previous));
    }
    previous_values
}

/// The result, or `None` if the operation certainly had no effect.
fn completed<T>(result: Result<T, Error>) -> Option<T> {
    result
        .map_err(|error| {
            assert_eq!(
                error.outcome(),
                Outcome::Fail,
                "the session can be resumed: {error}"
            )
        })
        .ok()
}

/// Forwards bytes between clients and the server, and breaks each connection after a random number
/// of bytes in either direction. Those of requests are below `max`.
pub(crate) fn run_proxy(
    proxy: &TcpListener,
    server: &str,
    max: u64,
    seed: u64,
    stop: &AtomicBool,
    broken: &AtomicU64,
) {
    let mut random = fastrand::Rng::with_seed(seed);
    std::thread::scope(|scope| {
        while let Ok((client, _)) = proxy.accept() {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            let Ok(server) = TcpStream::connect(server) else {
                continue;
            };
            for socket in [&client, &server] {
                socket.set_nodelay(true).expect("an option of a socket");
            }
            // The limits of both directions differ, so that every combination occurs.
            let (requests, replies) = (random.u64(100..max), random.u64(100..4_000));
            let (to_client, to_server) = (
                client.try_clone().expect("a handle"),
                server.try_clone().expect("a handle"),
            );
            scope.spawn(move || forward(client, to_server, requests, broken));
            scope.spawn(move || forward(server, to_client, replies, broken));
        }
    });
}

/// Forwards at most `max` bytes, then closes both sides.
fn forward(mut from: TcpStream, mut to: TcpStream, max: u64, broken: &AtomicU64) {
    let (mut left, mut bytes) = (max, [0; 4096]);
    while left > 0 {
        let room = left.min(bytes.len() as u64) as usize;
        let count = from.read(&mut bytes[..room]).unwrap_or(0);
        if count == 0 || to.write_all(&bytes[..count]).is_err() {
            break;
        }
        left -= count as u64;
    }
    if left == 0 {
        broken.fetch_add(1, Ordering::Relaxed);
    }
    for socket in [from, to] {
        // The thread of the other direction may have closed it already.
        let _ = socket.shutdown(Shutdown::Both);
    }
}
