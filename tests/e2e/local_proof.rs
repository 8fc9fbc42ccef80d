//! With a secret, a direct connection over a Unix socket has no MACs and keeps its fast paths. A
//! relay, and TCP, get no connection without MACs.

use std::io;
use std::thread;

use mcomp_net::auth::Keyring;
use mcomp_net::{
    ConnectError, Connection, Credentials, Dialer, Endpoint, Listener, PeerAddress, Sockets,
    Stream, Timeouts,
};
use mcomp_test_support::stranger;
use mcomp_wire::control::{Hello, features};
use mcomp_wire::{Kind, Role};
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;

use crate::harness::{Cluster, Setup, TIMEOUT, is_root_or_skip};
use crate::raw::{hello, tcp, unix};

const STRANGER: u32 = 54321;
const TIMEOUTS: Timeouts = Timeouts {
    connect: TIMEOUT,
    request: TIMEOUT,
};
const FAST: u32 = features::STAGING | features::CORRECTIONS;

fn start() -> Cluster {
    Setup::new(1, "4MiB")
        .secret(&Keyring::random().expect("random numbers"))
        .start_servers()
}

/// Connects like a client that takes the stranger for the owner of the segment.
fn open(cluster: &Cluster, endpoint: &Endpoint) -> Result<Connection, ConnectError> {
    let keyring = Keyring::load(&cluster.secret_path()).expect("a secret");
    let hello = Hello {
        features: FAST | features::NO_MAC,
        ..hello(cluster, 0, Role::Client)
    };
    let credentials = Credentials {
        keyring: Some(&keyring),
        tls: None,
        server_users: &[STRANGER],
    };
    Connection::open(endpoint, &hello, TIMEOUTS, credentials)
}

fn has_macs(mut connection: Connection) -> bool {
    let (reply, _) = connection.call_raw(Kind::Status, &[]).expect("a status");
    reply.flags & mcomp_wire::flags::MAC != 0
}

/// Whether a connection has MACs if a thread of `user` relays it from a Unix socket to `target`.
fn has_macs_through_relay(
    cluster: &Cluster,
    user: Option<u32>,
    target: &Endpoint,
) -> Result<bool, ConnectError> {
    let name = Endpoint::Unix(
        format!("{}.relay.{target}", cluster.name)
            .chars()
            .take(100)
            .collect(),
    );
    let sockets = || {
        if let Some(user) = user.map(Uid::from_raw) {
            set_thread_res_uid(user, user, user).expect("root can change its user");
        }
        (
            Listener::bind(&name).expect("a free name"),
            Stream::connect(target, TIMEOUT).expect("the server listens"),
        )
    };
    let (listener, far) = thread::scope(|scope| scope.spawn(sockets).join().expect("two sockets"));
    thread::scope(|scope| {
        let client = scope.spawn(|| open(cluster, &name).map(has_macs));
        relay(&listener, far);
        client.join().expect("the client ends")
    })
}

/// Passes the bytes of one connection to `far` and back.
fn relay(listener: &Listener, far: Stream) {
    let copy = |mut from: Stream, mut to: Stream| {
        let _ = io::copy(&mut from, &mut to);
        to.shutdown();
    };
    let near = listener.accept().expect("the client connects");
    let (from, to) = (near.handle(), far.handle());
    thread::scope(|scope| {
        scope.spawn(move || copy(from, to));
        copy(far, near);
    });
}

#[test]
fn only_the_unix_socket_omits_macs() {
    let cluster = start();
    let local = open(&cluster, &unix(&cluster, 0)).expect("a connection");
    assert_eq!(local.handshake().welcome.features, FAST | features::NO_MAC);
    assert!(!has_macs(local));
    let remote = open(&cluster, &tcp(&cluster, 0)).expect("a connection");
    assert_eq!(remote.handshake().welcome.features, 0);
    assert!(has_macs(remote));

    let options = mcomp_client::Options {
        segment: false,
        ..mcomp_client::Options::from_config(&cluster.config())
    };
    let client = mcomp_client::Cluster::with_options(options).expect("a client");
    for round in 1..4 {
        let data = vec![round; 4 << 20];
        client.write_at(0, &data).expect("a large write");
        assert!(client.read_vec(0, 4 << 20).expect("a large read") == data);
    }
}

#[test]
fn a_relay_gets_no_connection_without_macs() {
    let cluster = start();
    assert!(
        has_macs_through_relay(&cluster, None, &tcp(&cluster, 0)).expect("this user is trusted")
    );
    if is_root_or_skip("only root can act as another user") {
        for target in [unix(&cluster, 0), tcp(&cluster, 0)] {
            let error = has_macs_through_relay(&cluster, Some(STRANGER), &target)
                .expect_err("a stranger relays");
            assert!(
                error.has_no_listener() && error.to_string().contains("relay"),
                "{error}"
            );
        }
    }
}

#[test]
fn a_client_passes_a_relay_on_the_name_of_the_server() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let mut cluster = Setup::new(1, "64KiB")
        .secret(&Keyring::random().expect("random numbers"))
        .prepare();
    let listener =
        stranger::as_stranger(|| Listener::bind(&unix(&cluster, 0))).expect("a free name");
    cluster.start_all_servers();
    let keyring = Keyring::load(&cluster.secret_path()).expect("a secret");
    let credentials = Credentials {
        keyring: Some(&keyring),
        tls: None,
        server_users: &[stranger::STRANGER],
    };
    let dialer = Dialer::new(hello(&cluster, 0, Role::Client), credentials, TIMEOUTS);
    let dialer = Dialer {
        sockets: Sockets::UnixIfLocal,
        ..dialer
    };
    let far = Stream::connect(&tcp(&cluster, 0), TIMEOUT).expect("the server listens");
    thread::scope(|scope| {
        scope.spawn(|| relay(&listener, far));
        let opened = dialer.open(&PeerAddress::new(cluster.address(0)));
        listener.close();
        assert!(has_macs(opened.expect("TCP works")));
    });
}
