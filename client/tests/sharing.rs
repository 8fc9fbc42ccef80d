//! Many threads that share one cluster and its connections.
//!
//! In a debug build a pool counts its connections when it is dropped, so each test also checks that
//! none was lost.

use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mcomp_client::Cluster;
use mcomp_test_support::stop::StopOnDrop;

use crate::fake::{Act, Connect, FakeServer};

#[test]
fn more_threads_than_connections_all_make_progress() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.max_connections = 3;
    let cluster = Cluster::with_options(options).unwrap();
    let start = Barrier::new(24);
    let call = || {
        start.wait();
        for _ in 0..100 {
            cluster.fetch_add(0, 1).unwrap();
        }
    };
    thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(call);
        }
    });
    assert_eq!(cluster.fetch_add(0, 0).unwrap(), 24 * 100);
    assert!(
        fake.state.handshakes.load(Ordering::Relaxed) <= 3,
        "max_connections is the limit"
    );
}

#[test]
fn a_waiting_thread_is_served_before_busy_ones() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.max_connections = 1;
    let cluster = Cluster::with_options(options).unwrap();
    // Two busy threads share the only connection with a third one, whose calls would time out if
    // the others could always take the connection first.
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&done);
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    cluster.fetch_add(0, 1).unwrap();
                }
            });
        }
        for _ in 0..300 {
            cluster.read_vec(0, 8).unwrap();
        }
    });
    assert_eq!(fake.state.handshakes.load(Ordering::Relaxed), 1);
}

#[test]
fn later_threads_reuse_the_connection() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    for before in 0..80 {
        let add = || cluster.fetch_add(0, 1).unwrap();
        let previous = thread::scope(|scope| scope.spawn(add).join().unwrap());
        assert_eq!(previous, before);
    }
    assert_eq!(
        fake.state.handshakes.load(Ordering::Relaxed),
        1,
        "wherever the previous thread left it"
    );
}

#[test]
fn a_reconnect_replaces_all_idle_connections() {
    let fake = FakeServer::start(1);
    let cluster = fake.client();
    let pause = Barrier::new(9);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut errors = Vec::new();
                for _ in 0..20 {
                    pause.wait();
                    // The server would reject a connection from before the reconnect.
                    errors.extend(cluster.fetch_add(0, 1).err());
                    pause.wait();
                }
                // The check comes last, because a panic would leave the other threads at the
                // barrier.
                assert!(errors.is_empty(), "{errors:?}");
            });
        }
        for epoch in 2..22 {
            pause.wait();
            pause.wait();
            fake.state.restore_epoch.store(epoch, Ordering::Relaxed);
            cluster.reconnect();
        }
    });
    assert_eq!(cluster.fetch_add(0, 0).unwrap(), 8 * 20);
}

#[test]
fn connections_are_counted_during_reconnects_and_faults() {
    let fake = FakeServer::start(1);
    let mut options = fake.options();
    options.max_connections = 2;
    let cluster = Cluster::with_options(options).unwrap();
    let mut count = 0;
    fake.script(move |_| {
        count += 1;
        if count % 13 == 7 {
            Act::CloseBefore
        } else {
            Act::Serve
        }
    });
    let start = Barrier::new(7);
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                start.wait();
                for _ in 0..100 {
                    // A reconnect may interrupt a call, but no call may time out.
                    if let Err(error) = cluster.read_vec(0, 8) {
                        assert_eq!(error.kind(), "stale_epoch", "{error}");
                    }
                }
            });
        }
        start.wait();
        for _ in 0..50 {
            cluster.reconnect();
            thread::yield_now();
        }
    });
    assert_eq!(cluster.read_vec(0, 8).unwrap(), [0; 8]);
}
