//! Authentication: peers without a key, with a wrong key or with replayed messages get no data,
//! change nothing and are counted.
//!
//! The same attacks also run against a server that does not check MACs, which test builds offer.
//! They must succeed there; otherwise the tests that expect them to fail prove nothing.

use std::io::{Read, Write};
use std::process::Stdio;

use mcomp_client::{Cluster as Client, Error, Options};
use mcomp_net::auth::{ClientProof, FrameSigner, FrameVerifier, Keyring, MAC_LEN};
use mcomp_net::{Endpoint, ReceiveBuffer, Stream};
use mcomp_wire::control::{self, Challenge, CutPrepare, Hello, Prove, RestoreBegin};
use mcomp_wire::{AtomicOp, HEADER_LEN, Header, Kind, Request, Role, Status, flags, limits};
use uuid::Uuid;

use crate::harness::{Cluster, Setup, TIMEOUT, is_root_or_skip, wait_until};
use crate::raw::{self, Peer, hello, tcp, unix};

const K: &str = "64KiB";

fn with_secret(keyring: &Keyring) -> Cluster {
    Setup::new(1, K).secret(keyring).start_servers()
}

/// How many connections the server has rejected for `cause`.
fn rejections(cluster: &Cluster, cause: &str) -> u64 {
    let status = cluster.client().status(0).expect("a status");
    status.counters.rejected.get(cause).copied().unwrap_or(0)
}

/// A client that does its handshake by hand, and records all bytes that it sends and receives.
struct Attacker {
    stream: Stream,
    sent: Vec<u8>,
    received: Vec<u8>,
}

impl Attacker {
    fn connect(endpoint: &Endpoint) -> Attacker {
        let stream = Stream::connect(endpoint, TIMEOUT).expect("the server listens");
        stream
            .set_timeout(Some(TIMEOUT))
            .expect("a socket has timeouts");
        Attacker {
            stream,
            sent: Vec::new(),
            received: Vec::new(),
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.sent.extend_from_slice(bytes);
        // A server that has closed the connection accepts no data.
        let _ = self.stream.write_all(bytes);
    }

    /// Receives `count` bytes, or fewer if the server closes the connection.
    fn receive(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        let mut have = 0;
        while have < count {
            match self.stream.read(&mut bytes[have..]) {
                Ok(0) | Err(_) => break,
                Ok(more) => have += more,
            }
        }
        bytes.truncate(have);
        self.received.extend_from_slice(&bytes);
        bytes
    }

    /// Receives one frame without a MAC; `None` if the server closes the connection.
    fn frame(&mut self) -> Option<(Header, Vec<u8>)> {
        let header = Header::parse(self.receive(HEADER_LEN).first_chunk()?).expect("a header");
        Some((header, self.receive(header.length as usize)))
    }

    /// Everything that arrives until the server closes the connection.
    fn rest(&mut self) -> Vec<u8> {
        self.receive(1 << 20)
    }
}

/// An authenticated connection whose frames are made by hand.
struct Authenticated {
    peer: Attacker,
    signer: FrameSigner,
    verifier: FrameVerifier,
    session: Uuid,
    epoch: u64,
}

impl Authenticated {
    fn open(cluster: &Cluster, keyring: &Keyring, role: Role) -> Authenticated {
        let mut peer = Attacker::connect(&tcp(cluster, 0));
        let session = Uuid::new_v4();
        let mut hello = Hello {
            session,
            ..hello(cluster, 0, role)
        };
        let mut prover = ClientProof::new(keyring, &mut hello).expect("random numbers");
        let body = control::encode(&hello);
        peer.send(&raw::frame(Kind::Hello as u8, 1, 0, &body));
        let header = Header {
            kind: Kind::Hello as u8,
            request_id: 1,
            ..Header::default()
        };
        prover.sent(&header.for_body(&body, false), &body);
        let (header, body) = peer.frame().expect("a challenge");
        assert_eq!(header.kind, Kind::Challenge as u8);
        let challenge: Challenge = control::decode(&body).expect("a challenge");
        let (prove, signer, verifier) = prover
            .prove(&header, &body, &challenge)
            .expect("a key that is known");
        peer.send(&raw::frame(
            Kind::Prove as u8,
            2,
            0,
            &control::encode(&prove),
        ));
        let mut connection = Authenticated {
            peer,
            signer,
            verifier,
            session,
            epoch: 0,
        };
        let (header, _) = connection.next().expect("a welcome");
        assert_eq!((header.kind, header.status), (Kind::Prove as u8, 0));
        connection.epoch = header.restore_epoch;
        connection
    }

    /// The next reply, if there is one. Its MAC must be right.
    fn next(&mut self) -> Option<(Header, Vec<u8>)> {
        let (header, body) = self.peer.frame()?;
        assert_ne!(
            header.flags & flags::MAC,
            0,
            "a reply without a MAC: {header}"
        );
        let mac = self.peer.receive(MAC_LEN);
        let fits = self.verifier.open(
            &header.emit(),
            &body,
            mac.first_chunk().expect("a whole MAC"),
        );
        assert!(fits, "a wrong MAC: {header}");
        Some((header, body))
    }

    /// A request that adds one at `addr`, with its MAC.
    fn add(&mut self, id: u64, addr: u64) -> Vec<u8> {
        let request = Request::Atomic {
            addr,
            op: AtomicOp::Add,
            operand: 1,
            expected: 0,
        };
        self.request(Kind::Atomic, id, &raw::body(&request))
    }

    fn request(&mut self, kind: Kind, request_id: u64, body: &[u8]) -> Vec<u8> {
        let (restore_epoch, flags) = (self.epoch, flags::MAC);
        let header = Header {
            kind: kind as u8,
            request_id,
            restore_epoch,
            flags,
            ..Header::default()
        };
        let header = header.for_body(body, false).emit();
        let mac = self.signer.sign(&header, &[body]);
        [&header[..], body, &mac].concat()
    }
}

#[test]
fn only_clients_with_the_key_are_served() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let client = cluster.client();
    client.write_at(0, b"secret").unwrap();
    let options = |change: fn(&mut Options)| {
        let mut options = Options::from_config(&cluster.config());
        change(&mut options);
        options
    };
    for unix in [true, false] {
        let client = Client::with_options(Options {
            unix,
            segment: false,
            ..options(|_| {})
        })
        .unwrap();
        assert_eq!(client.read_vec(0, 6).unwrap(), b"secret");
        let large = vec![7; 3 * 4096 + 5];
        client.write_at(100, &large).unwrap();
        assert!(client.read_vec(100, large.len() as u64).unwrap() == large);
        assert_eq!(
            client.fetch_add(64, 0).unwrap(),
            client.fetch_add(64, 0).unwrap()
        );

        let no_key = Client::with_options(Options {
            unix,
            ..options(|options| options.secret_file = None)
        })
        .unwrap();
        let error = no_key.read_vec(0, 6).unwrap_err();
        assert_eq!((error.kind(), error.exit_code()), ("denied", 77), "{error}");
        assert!(
            error.to_string().contains("set security.secret_file"),
            "no solution is named: {error}"
        );
    }
    let without = rejections(&cluster, "no_proof");
    assert!(without >= 2, "{without}");
    // A valid key of another secret.
    let elsewhere = cluster.dir.path().join("other.secret");
    Keyring::random()
        .unwrap()
        .store(&elsewhere, "", false)
        .unwrap();
    let other = Client::with_options(Options {
        secret_file: Some(elsewhere),
        ..options(|_| {})
    })
    .unwrap();
    let error = other.write_at(0, b"mine").unwrap_err();
    assert_eq!((error.kind(), error.exit_code()), ("denied", 77), "{error}");
    client.write_at(0, b"secret").unwrap();
    wait_until("a wrong key is counted too", || {
        rejections(&cluster, "no_proof") > without
    });
}

/// The user has to fix the secret, not start a server, so the exit code is that of "permission
/// denied".
#[test]
fn status_with_a_wrong_secret_is_denied() {
    let cluster = with_secret(&Keyring::random().unwrap());
    cluster.ok(&["status"]);
    Keyring::random()
        .unwrap()
        .store(&cluster.secret_path(), "", true)
        .unwrap();
    let output = cluster.run(&["status", "--json"]);
    assert_eq!(output.status.code(), Some(77), "{output:?}");
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(status["servers"][0]["kind"], "denied", "{status}");
    assert_eq!(cluster.run(&["read", "0", "1"]).status.code(), Some(77));
}

#[test]
fn a_client_with_a_secret_rejects_a_server_without_one() {
    let cluster = Setup::new(1, K).start_servers();
    let keys = cluster.dir.path().join("keys");
    Keyring::random().unwrap().store(&keys, "", false).unwrap();
    let options = Options {
        secret_file: Some(keys),
        ..Options::from_config(&cluster.config())
    };
    let error = Client::with_options(options)
        .unwrap()
        .write_at(0, b"rejected")
        .unwrap_err();
    assert_eq!((error.kind(), error.exit_code()), ("denied", 77), "{error}");
    assert_eq!(cluster.client().read_vec(0, 8).unwrap(), [0; 8]);
}

/// A program that has only the client key can use the memory, but can neither take nor restore a
/// snapshot.
#[test]
fn a_client_key_gives_no_other_role() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let client_only = keyring.only(&[Role::Client]).unwrap();
    let path = cluster.dir.path().join("client.secret");
    client_only.store(&path, "", false).unwrap();
    let as_role = |role| {
        let options = Options {
            secret_file: Some(path.clone()),
            role,
            ..Options::from_config(&cluster.config())
        };
        Client::with_options(options).unwrap().write_at(0, b"x")
    };
    as_role(Role::Client).unwrap();
    for role in [Role::Node, Role::Admin] {
        assert!(
            matches!(as_role(role), Err(ref error) if error.exit_code() == 77),
            "{role}"
        );
        // The client key under the id of the other role's key, with a proof made by hand.
        let mut peer = Attacker::connect(&tcp(&cluster, 0));
        let mut hello = hello(&cluster, 0, role);
        let _ = ClientProof::new(&client_only, &mut hello).unwrap();
        peer.send(&raw::frame(
            Kind::Hello as u8,
            1,
            0,
            &control::encode(&hello),
        ));
        let (_, body) = peer.frame().expect("a challenge");
        let challenge: Challenge = control::decode(&body).unwrap();
        let prove = Prove {
            key: challenge.keys[0],
            proof: [0x5a; 32],
        };
        peer.send(&raw::frame(
            Kind::Prove as u8,
            2,
            0,
            &control::encode(&prove),
        ));
        let (header, _) = peer.frame().expect("a reply");
        assert_eq!(Status::from_wire(header.status), Status::Denied);
        assert!(peer.rest().is_empty());
    }
    assert_eq!(rejections(&cluster, "bad_proof"), 2);

    let cut = Uuid::from_bytes([7; 16]);
    let orders = [
        (Kind::CutDrain, control::encode(&CutPrepare { cut })),
        (Kind::CutPrepare, control::encode(&CutPrepare { cut })),
        (
            Kind::RestoreBegin,
            control::encode(&RestoreBegin { restore: cut }),
        ),
    ];
    let mut connection = Authenticated::open(&cluster, &client_only, Role::Client);
    for (id, (kind, body)) in (3..).zip(orders) {
        let request = connection.request(kind, id, &body);
        connection.peer.send(&request);
        let (header, _) = connection.next().expect("a reply");
        assert_eq!(Status::from_wire(header.status), Status::Denied, "{kind}");
    }
}

/// Before authentication the server never sends more bytes than it received, so it cannot amplify
/// an attack.
#[test]
fn replies_before_authentication_are_not_larger() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let short = Hello {
        cluster: "x".into(),
        k: 1,
        ..hello(&cluster, 0, Role::Client)
    };
    let nonce = Hello {
        auth: vec![5; 32],
        ..short.clone()
    };
    let first = [
        raw::frame(Kind::Hello as u8, 1, 0, &control::encode(&short)),
        raw::frame(Kind::Hello as u8, 1, 0, &control::encode(&nonce)),
        raw::frame(
            Kind::Hello as u8,
            1,
            0,
            &control::encode(&Hello {
                server: 9,
                ..nonce.clone()
            }),
        ),
        raw::frame(
            Kind::Hello as u8,
            1,
            0,
            &control::encode(&hello(&cluster, 0, Role::Admin)),
        ),
        raw::frame(Kind::Hello as u8, 1, 0, b""),
        raw::frame(Kind::Hello as u8, 1, 0, &[0xff; 60]),
        raw::frame(Kind::Status as u8, 1, 0, b""),
        raw::frame(Kind::Read as u8, 1, 0, &[0; 16]),
        raw::frame(Kind::Prove as u8, 1, 0, &[0; 40]),
        raw::frame(0x77, 1, 0, b""),
        raw::frame(Kind::Hello as u8, 1, 0, &[0; limits::MAX_HELLO + 1]),
        vec![b'G'; HEADER_LEN],
        b"GET / HTTP/1.1\r\nHost: a\r\nAccept: text/html; and so on\r\n\r\n".to_vec(),
    ];
    for endpoint in [tcp(&cluster, 0), unix(&cluster, 0)] {
        for bytes in &first {
            for second in [
                &b""[..],
                &raw::frame(Kind::Prove as u8, 2, 0, &[1; 40]),
                &[0xee; 100],
            ] {
                let mut peer = Attacker::connect(&endpoint);
                peer.send(bytes);
                peer.send(second);
                peer.stream.finish_writing();
                peer.rest();
                let (sent, received) = (peer.sent.len(), peer.received.len());
                assert!(
                    received <= sent,
                    "{received} bytes were sent for {sent}: {bytes:02x?}"
                );
            }
        }
    }
    cluster
        .client()
        .write_at(0, b"served all the same")
        .unwrap();
}

/// The same when the server stops. An unauthenticated peer has no requests whose outcome it must
/// learn.
#[test]
fn a_stopping_server_sends_no_more_before_authentication() {
    let keyring = Keyring::random().unwrap();
    let mut cluster = with_secret(&keyring);
    let mut peers = [(); 3].map(|()| Attacker::connect(&tcp(&cluster, 0)));
    let asks = Hello {
        auth: vec![5; 32],
        ..hello(&cluster, 0, Role::Client)
    };
    let asks = raw::frame(Kind::Hello as u8, 1, 0, &control::encode(&asks));
    peers[1].send(&asks[..20]);
    peers[2].send(&asks);
    peers[2].frame().expect("a challenge");
    let client = cluster.client();
    wait_until("all are there", || {
        client.status(0).expect("a status").connections > peers.len() as u64
    });
    cluster.stop_server(0);
    for peer in &mut peers {
        peer.rest();
        let (sent, received) = (peer.sent.len(), peer.received.len());
        assert!(received <= sent, "{received} bytes were sent for {sent}");
    }
}

/// All bytes of a valid connection, sent again on another one.
#[test]
fn a_replayed_handshake_is_rejected() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let mut good = Authenticated::open(&cluster, &keyring, Role::Client);
    let add = good.add(3, 8);
    good.peer.send(&add);
    assert_eq!(good.next().expect("a reply").0.status, 0);
    let sent = good.peer.sent.clone();
    drop(good);
    for _ in 0..3 {
        let mut again = Attacker::connect(&tcp(&cluster, 0));
        again.send(&sent);
        again.stream.finish_writing();
        again.rest();
    }
    assert_eq!(rejections(&cluster, "bad_proof"), 3);
    assert_eq!(
        cluster.client().fetch_add(8, 0).unwrap(),
        1,
        "the replayed add was done"
    );
}

/// Messages of the server are useless as requests, and as the challenge of another connection.
#[test]
fn reflected_messages_are_rejected() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let mut good = Authenticated::open(&cluster, &keyring, Role::Client);
    let add = good.add(3, 8);
    good.peer.send(&add);
    good.next().expect("a reply");
    // Frames of the server with their MACs, as if they were requests of this connection.
    let welcome_at = good.peer.received.len() - (HEADER_LEN + 16 + MAC_LEN);
    let frames = good.peer.received[welcome_at..].to_vec();
    good.peer.send(&frames);
    good.peer.rest();

    // Its challenge, used as the nonce of a second connection. The challenge of the second
    // connection is then sent as the proof on the first.
    let mut first = Attacker::connect(&tcp(&cluster, 0));
    let mut hello = hello(&cluster, 0, Role::Client);
    hello.auth = vec![3; 32];
    first.send(&raw::frame(
        Kind::Hello as u8,
        1,
        0,
        &control::encode(&hello),
    ));
    let challenge: Challenge = control::decode(&first.frame().expect("a challenge").1).unwrap();
    let mut second = Attacker::connect(&tcp(&cluster, 0));
    hello.auth = challenge.nonce.to_vec();
    second.send(&raw::frame(
        Kind::Hello as u8,
        1,
        0,
        &control::encode(&hello),
    ));
    let reflected: Challenge = control::decode(&second.frame().expect("a challenge").1).unwrap();
    let prove = Prove {
        key: challenge.keys[0],
        proof: reflected.nonce,
    };
    first.send(&raw::frame(
        Kind::Prove as u8,
        2,
        0,
        &control::encode(&prove),
    ));
    assert_eq!(
        Status::from_wire(first.frame().expect("a reply").0.status),
        Status::Denied
    );
    assert_eq!(cluster.client().fetch_add(8, 0).unwrap(), 1);
}

/// Attacks the frames of authenticated connections, and returns how many attacks changed the
/// memory.
fn attack_frames(cluster: &Cluster, keyring: &Keyring) -> u64 {
    let client = cluster.client();
    let open = || Authenticated::open(cluster, keyring, Role::Client);
    let mut changed = 0;
    let mut attempt = |attack: &mut dyn FnMut(&mut Authenticated)| {
        let before = client.read_vec(0, 64 << 10).unwrap();
        let mut connection = open();
        attack(&mut connection);
        connection.peer.stream.finish_writing();
        connection.peer.rest();
        changed += u64::from(client.read_vec(0, 64 << 10).unwrap() != before);
    };
    let len = open().add(3, 0).len();
    // One bit of the body or of the MAC; the header has its own checksum.
    for bit in (HEADER_LEN * 8..len * 8).step_by(5) {
        attempt(&mut |connection| {
            let mut add = connection.add(3, 0);
            add[bit / 8] ^= 1 << (bit % 8);
            connection.peer.send(&add);
        });
    }
    // Another request with the same body, and a right header checksum.
    attempt(&mut |connection| {
        let mut add = connection.add(3, 0);
        let mut header = Header::parse(add.first_chunk().unwrap()).unwrap();
        header.request_id += 1;
        add[..HEADER_LEN].copy_from_slice(&header.emit());
        connection.peer.send(&add);
    });
    // A missing frame.
    attempt(&mut |connection| {
        connection.add(3, 0);
        let second = connection.add(4, 8);
        connection.peer.send(&second);
    });
    // A frame without a MAC.
    attempt(&mut |connection| {
        let request = Request::Atomic {
            addr: 0,
            op: AtomicOp::Add,
            operand: 1,
            expected: 0,
        };
        let bytes = raw::frame(
            Kind::Atomic as u8,
            3,
            connection.epoch,
            &raw::body(&request),
        );
        connection.peer.send(&bytes);
    });
    changed
}

#[test]
fn modified_frames_have_no_effect() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    assert_eq!(attack_frames(&cluster, &keyring), 0);
    wait_until("all are counted", || rejections(&cluster, "bad_mac") > 80);
    let mut connection = Authenticated::open(&cluster, &keyring, Role::Client);
    let add = connection.add(3, 0);
    // A frame sent twice is executed once, and the repetition ends the connection.
    connection.peer.send(&add);
    connection.peer.send(&add);
    assert_eq!(connection.next().expect("a reply").0.status, 0);
    let (header, _) = connection.next().expect("the last words");
    assert_eq!(Status::from_wire(header.status), Status::Denied);
    assert!(connection.peer.rest().is_empty());
    assert_eq!(cluster.client().fetch_add(0, 0).unwrap(), 1);
}

/// A server that does not check MACs. The attacks above must succeed, or they prove nothing.
#[test]
fn missing_mac_checks_are_detected() {
    let keyring = Keyring::random().unwrap();
    let cluster = Setup::new(1, K)
        .secret(&keyring)
        .env("MCOMP_MUTANT", "no-mac")
        .start_servers();
    let changed = attack_frames(&cluster, &keyring);
    assert!(changed > 10, "only {changed} attacks got through");
}

/// An unauthenticated peer does not even learn whether a session exists.
#[test]
fn an_unauthenticated_peer_cannot_take_over_a_session() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    let mut owner = Authenticated::open(&cluster, &keyring, Role::Client);
    for _ in 0..5 {
        let mut attacker = Attacker::connect(&tcp(&cluster, 0));
        let hello = Hello {
            session: owner.session,
            auth: vec![1; 32],
            ..hello(&cluster, 0, Role::Client)
        };
        attacker.send(&raw::frame(
            Kind::Hello as u8,
            1,
            0,
            &control::encode(&hello),
        ));
        attacker.frame().expect("a challenge");
        attacker.send(&raw::frame(Kind::Prove as u8, 2, 0, &[0; 40]));
        attacker.rest();
    }
    let add = owner.add(3, 16);
    owner.peer.send(&add);
    assert_eq!(owner.next().expect("the owner is still served").0.status, 0);
}

/// Snapshot processes require the same authentication from clients and from each other.
#[test]
fn snapshot_processes_authenticate_each_other() {
    let keyring = Keyring::random().unwrap();
    let cluster = Setup::new(2, K).secret(&keyring).start();
    cluster.client().write_at(60_000, &[7; 10_000]).unwrap();
    let config = cluster.config();
    mcomp_snapshot::create(&config, false, &mut |_| {}).expect("a snapshot");
    let endpoint = Endpoint::Tcp(cluster.snapshot_address(0));
    let reply = Peer::try_open(&endpoint, &hello(&cluster, 0, Role::Admin)).expect_err("no key");
    assert_eq!(reply.expect("a rejection").status(), Status::Denied);
    let mut guess = Attacker::connect(&endpoint);
    let hello = Hello {
        auth: vec![1; 32],
        ..hello(&cluster, 0, Role::Admin)
    };
    guess.send(&raw::frame(
        Kind::Hello as u8,
        1,
        0,
        &control::encode(&hello),
    ));
    guess.frame().expect("a challenge");
    guess.send(&raw::frame(Kind::Prove as u8, 2, 0, &[0; 40]));
    let (header, _) = guess.frame().expect("a rejection");
    let (kind, id, status) = (Kind::Prove as u8, 2, Status::Denied as u16);
    assert_eq!(
        (header.kind, header.request_id, header.status),
        (kind, id, status),
        "of the frame with the proof"
    );

    keyring
        .only(&[Role::Client])
        .unwrap()
        .store(&cluster.secret_path(), "", true)
        .unwrap();
    let error = mcomp_snapshot::create(&config, false, &mut |_| {})
        .expect_err("a client's key is not an admin's");
    assert_eq!(error.exit_code(), 77, "{error}");
}

/// Invalid frames end an authenticated connection like any other.
#[test]
fn invalid_frames_end_an_authenticated_connection() {
    let keyring = Keyring::random().unwrap();
    let cluster = with_secret(&keyring);
    for garbage in [
        &[0; 200][..],
        b"GET / HTTP/1.1\r\n\r\n this is no frame at all, not in the least",
    ] {
        let mut connection = Authenticated::open(&cluster, &keyring, Role::Client);
        connection.peer.send(garbage);
        let (header, _) = connection.next().expect("the last words");
        assert_eq!(Status::from_wire(header.status), Status::Malformed);
        assert!(connection.peer.rest().is_empty());
    }
    // A receive buffer without keys rejects a frame with a MAC.
    let mut connection = Authenticated::open(&cluster, &keyring, Role::Client);
    let add = connection.add(3, 0);
    let mut input = ReceiveBuffer::new(limits::MAX_BODY);
    input.fill(&mut &add[..]).unwrap();
    assert!(input.take().is_err());
}

#[test]
fn processes_reject_a_secret_that_others_can_read() {
    use std::os::unix::fs::PermissionsExt;
    let keyring = Keyring::random().unwrap();
    let cluster = Setup::new(1, K).secret(&keyring).prepare();
    std::fs::set_permissions(
        cluster.secret_path(),
        std::fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    for command in [["server", "--id", "0"], ["snapshotter", "--id", "0"]] {
        let output = cluster.run(&command);
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(78), "{message}");
        assert!(message.contains("0644"), "{message}");
    }
    let error = Client::connect(&cluster.config()).map(drop).unwrap_err();
    assert!(matches!(error, Error::Options(_)), "{error}");
}

/// Another user of the machine cannot open the segment, and uses the socket. Only root can run a
/// command as another user; otherwise the test checks only that reads by the same user need no
/// request.
#[test]
fn another_user_of_the_machine_reads_through_the_socket() {
    use std::os::unix::fs::{MetadataExt, PermissionsExt};
    use std::os::unix::process::CommandExt;
    let cluster = Setup::new(1, K).start_servers();
    cluster.client().write_at(0, b"for all").unwrap();
    let segment = std::path::PathBuf::from(format!("/dev/shm/mcomp.{}.0", cluster.name));
    assert_eq!(segment.metadata().unwrap().mode() & 0o7777, 0o600);
    let reads = || {
        cluster
            .client()
            .status(0)
            .unwrap()
            .counters
            .ops
            .get("read")
            .copied()
            .unwrap_or(0)
    };
    // Ten reads of one process, because the first one always needs a request.
    let read_as = |user: Option<u32>| {
        let before = reads();
        let mut command = cluster.command(&["shell"]);
        if let Some(user) = user {
            command.uid(user).gid(user);
        }
        let mut shell = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("mcomp runs");
        let lines = "{\"op\":\"read\",\"addr\":0,\"len\":7}\n".repeat(10);
        shell
            .stdin
            .take()
            .expect("a pipe")
            .write_all(lines.as_bytes())
            .expect("the shell reads");
        let output = shell.wait_with_output().expect("the shell ends");
        let output = String::from_utf8(output.stdout).expect("lines");
        assert_eq!(output.matches("Zm9yIGFsbA==").count(), 10, "{output}");
        reads() - before
    };
    let ours = read_as(None);
    if is_root_or_skip("only root can run a command as another user") {
        for path in [cluster.dir.path(), cluster.config_path()] {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        assert_eq!(
            read_as(Some(54321)),
            10,
            "another user has read without a request"
        );
    }
    assert!(ours < 10, "{ours} of ten reads needed a request");
}
