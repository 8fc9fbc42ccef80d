//! Rules of the pool, tested in one thread. The server only performs handshakes.

use std::thread::JoinHandle;

use mcomp_net::{Endpoint, Listener, ReceiveBuffer, Stream, begin_frame, finish_frame};
use mcomp_test_support::wait::TIMEOUT;
use mcomp_wire::control::{self, Hello, Welcome};
use mcomp_wire::{BLOCK_SIZE, Header, Space, flags, limits};

use super::*;
use crate::transport::connector::Connector;

/// Server that accepts each handshake and nothing else. Stops when it is dropped.
struct HandshakeServer {
    listener: Arc<Listener>,
    thread: Option<JoinHandle<()>>,
}

impl HandshakeServer {
    fn start() -> (HandshakeServer, Options) {
        let listener = Arc::new(Listener::bind(&Endpoint::Tcp("127.0.0.1:0".into())).unwrap());
        let address = listener.tcp_address().unwrap().to_string();
        let thread_listener = Arc::clone(&listener);
        let thread = std::thread::spawn(move || {
            let mut streams = Vec::new();
            while let Ok(stream) = thread_listener.accept() {
                streams.push(shake_hands(stream));
            }
        });
        let mut options = Options::new("handshakes", Space::new(BLOCK_SIZE, 1).unwrap(), [address]);
        (options.unix, options.segment) = (false, false);
        (
            HandshakeServer {
                listener,
                thread: Some(thread),
            },
            options,
        )
    }
}

impl Drop for HandshakeServer {
    fn drop(&mut self) {
        self.listener.close();
        self.thread.take().unwrap().join().unwrap();
    }
}

fn shake_hands(mut stream: Stream) -> Stream {
    let mut received = ReceiveBuffer::new(limits::MAX_BODY);
    let frame = loop {
        if let Some(frame) = received.take().unwrap() {
            break frame;
        }
        received.fill(&mut stream).unwrap();
    };
    let hello: Hello = control::decode(received.body(&frame)).unwrap();
    let welcome = Welcome {
        server: hello.server,
        block_size: BLOCK_SIZE as u32,
        restore_epoch: 1,
        incarnation: 1,
        segment: Uuid::nil(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    };
    let mut out = Vec::new();
    let at = begin_frame(&mut out);
    out.extend_from_slice(&control::encode(&welcome));
    finish_frame(
        &mut out,
        at,
        Header {
            flags: flags::REPLY,
            body_crc: 0,
            ..frame.header
        },
        false,
    );
    std::io::Write::write_all(&mut stream, &out).unwrap();
    stream
}

/// A pool of at most `max` connections, and its server.
fn pool(max: usize) -> (HandshakeServer, Pool) {
    let (server, mut options) = HandshakeServer::start();
    options.max_connections = max;
    options.timeout = TIMEOUT;
    options.connect_timeout = TIMEOUT;
    (
        server,
        Pool::new(
            0,
            Arc::new(ServerList::new(Connector::new(options).unwrap())),
        ),
    )
}

/// Number of connections in the list, and of all open ones.
fn counts(pool: &Pool) -> (usize, usize) {
    let state = pool.state.lock();
    (state.idle.len(), state.open)
}

#[test]
fn a_thread_finds_its_connection_without_the_lock() {
    let (_server, pool) = pool(4);
    let session = pool.checkout(0).unwrap().session();
    assert_eq!(counts(&pool), (0, 1));
    let locked = pool.state.lock();
    let connection = pool.checkout(0).unwrap();
    assert_eq!(connection.session(), session);
    drop(connection);
    drop(locked);
    assert_eq!(counts(&pool), (0, 1));
}

#[test]
fn a_second_connection_of_a_thread_goes_to_the_list() {
    let (_server, pool) = pool(2);
    let both = [pool.checkout(0).unwrap(), pool.checkout(0).unwrap()];
    drop(both);
    assert_eq!(counts(&pool), (1, 2));
    let _both = [pool.checkout(0).unwrap(), pool.checkout(0).unwrap()];
    assert_eq!(counts(&pool), (0, 2));
}

#[test]
fn a_reconnect_closes_all_older_connections() {
    let (_server, pool) = pool(4);
    let in_use = pool.checkout(0).unwrap();
    drop(pool.checkout(0).unwrap());
    assert_eq!(counts(&pool), (0, 2));
    pool.advance_to(1);
    assert_eq!(counts(&pool), (0, 1), "the idle one was closed");
    drop(in_use);
    assert_eq!(
        counts(&pool),
        (0, 0),
        "the other one was closed when it was returned"
    );
    // As if a thread had cached an old connection just after the cache was emptied.
    let mut late = pool.checkout(1).unwrap();
    late.inner.as_mut().unwrap().reconnect_epoch = 0;
    assert!(pool.thread_cache.put(late.inner.take().unwrap()).is_none());
    // Dropping it would count it as discarded.
    std::mem::forget(late);
    let fresh = pool.checkout(1).unwrap();
    assert_eq!(
        (
            fresh.reconnect_epoch,
            fresh.inner.as_ref().unwrap().reconnect_epoch
        ),
        (1, 1)
    );
    assert_eq!(counts(&pool), (0, 1), "the old one is not counted any more");
}

#[test]
fn a_call_from_before_a_reconnect_takes_no_new_connection() {
    let (_server, pool) = pool(4);
    let session = pool.checkout(1).unwrap().session();
    assert!(matches!(pool.checkout(0), Err(Error::Reconnected)));
    assert_eq!(pool.checkout(1).unwrap().session(), session);
    assert_eq!(counts(&pool).1, 1);
}

#[test]
fn no_connection_is_cached_while_a_thread_waits() {
    let (_server, mut pool) = pool(1);
    let connection = pool.checkout(0).unwrap();
    pool.waiters.fetch_add(1, Ordering::Relaxed);
    drop(connection);
    assert!(pool.thread_cache.take().is_none());
    assert_eq!((counts(&pool), pool.state.lock().reserved), ((1, 1), 1));
    // A later call waits as well, and gets the reserved connection only because no other thread
    // takes it. Nothing wakes that call, so it looks for the connection when its wait expires.
    pool.timeout = Duration::from_millis(1);
    let connection = pool.checkout(0).unwrap();
    assert_eq!((counts(&pool), pool.state.lock().reserved), ((0, 1), 0));
    pool.waiters.fetch_sub(1, Ordering::Relaxed);
    drop(connection);
    assert_eq!(
        counts(&pool),
        (0, 1),
        "it is cached again when no thread waits"
    );
}

#[test]
fn the_permit_of_a_broken_connection_is_reserved_too() {
    let (_server, pool) = pool(1);
    let mut connection = pool.checkout(0).unwrap();
    pool.waiters.fetch_add(1, Ordering::Relaxed);
    connection.mark_broken();
    drop(connection);
    assert_eq!((counts(&pool), pool.state.lock().reserved), ((0, 0), 1));
}
