//! Peers that take as much as they can get, while other clients must not notice.
//!
//! SECURITY.md has a table of what each kind of peer can cost. Together with `limits`, these tests
//! try to exceed it.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use fastrand::Rng;
use mcomp_net::{Connection, Credentials, ReceiveBuffer, Stream, Timeouts};
use mcomp_test_support::fake::FakeServer;
use mcomp_test_support::scale::scaled;
use mcomp_test_support::stranger::as_stranger;
use mcomp_wire::control::{Hello, Identify, Welcome, encode, features};
use mcomp_wire::meta::{Command, CommandRequest, PeerFragment};
use mcomp_wire::recover::RecoverStep;
use mcomp_wire::replica::Envelope;
use mcomp_wire::{HEADER_LEN, Header, Kind, Role, Status, flags, limits};
use rustix::process::Signal;
use uuid::Uuid;

use crate::hardening::limits::during_valid_requests;
use crate::harness::{
    Cluster, Setup, TIMEOUT, is_root_or_skip, lines_of, send_signal, wait_for_exit, wait_until,
};
use crate::monitoring::metrics::{http, request, with_http};
use crate::raw::{Peer, hello, stream_from, tcp, unix};

/// Address of all hostile peers over TCP. The other clients of these tests use Unix sockets.
const HOSTILE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 66);

fn hostile_peers(address: &str, count: usize) -> Vec<Peer> {
    (0..count)
        .map(|_| Peer::connect_from(HOSTILE, address))
        .collect()
}

/// The deadlines are so long that only other limits can help.
#[test]
fn silent_strangers_make_room_for_others() {
    let lines = "[limits]\nmax_connections = 20\nhandshake_timeout = \"1h\"";
    let cluster = Setup::new(1, "1MiB").with(lines).start();
    let silent = hostile_peers(&cluster.address(0), 24);
    let mut others: Vec<Peer> = Vec::new();
    for _ in 0..10 {
        others.push(Peer::open(
            &unix(&cluster, 0),
            &hello(&cluster, 0, Role::Client),
        ));
    }
    cluster.ok(&["write", "0", "hello"]);
    // A snapshot process has 64 places, of which one address gets half.
    let at_snapshotter: Vec<Peer> = (0..4u8)
        .flat_map(|last| {
            let address = cluster.snapshot_address(0);
            (0..32).map(move |_| Peer::connect_from(Ipv4Addr::new(127, 0, 0, 66 + last), &address))
        })
        .collect();
    cluster.ok(&["snapshot", "create"]);
    drop((silent, at_snapshotter));
}

/// All users of the machine can connect from the master's address, and from each other one of
/// loopback.
#[test]
fn a_local_user_has_one_share_on_all_addresses() {
    if !is_root_or_skip("only root can act as another user") {
        return;
    }
    let cluster = Setup::new(1, "1MiB")
        .with("[limits]\nmax_connections = 20\nhandshake_timeout = \"1h\"")
        .start();
    let _silent = [cluster.address(0), cluster.snapshot_address(0)].map(|address| {
        let hosts = std::iter::repeat_n(1, 32).chain(2..66);
        as_stranger(|| {
            Vec::from_iter(
                hosts.map(|host| Peer::connect_from(Ipv4Addr::new(127, 0, 0, host), &address)),
            )
        })
    });
    Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client));
    cluster.ok(&["snapshot", "create"]);
}

#[test]
fn a_greedy_address_leaves_buffers_for_others() {
    let lines = "[limits]\nbuffer_budget = \"32MiB\"\nframe_timeout = \"1h\"";
    let cluster = Setup::new(1, "4MiB").with(lines).start_servers();
    let mut greedy = hostile_peers(&cluster.address(0), 40);
    let announced = Header {
        kind: Kind::Write as u8,
        length: limits::MAX_BODY as u32,
        ..Header::default()
    }
    .emit();
    for peer in &mut greedy {
        peer.handshake(&hello(&cluster, 0, Role::Client))
            .expect("it has access");
        peer.send(&announced);
        peer.send(&[0; HEADER_LEN]);
    }
    let client = cluster.client();
    let rejected = || {
        client
            .admin()
            .status(0)
            .expect("a status")
            .counters
            .rejected
    };
    wait_until("some are refused", || {
        rejected().contains_key("buffer_budget")
    });
    let data = vec![7; 4 << 20];
    for _ in 0..10 {
        client
            .write_at(0, &data)
            .expect("there is room for another user");
        assert!(client.read_vec(0, 4 << 20).expect("the same") == data);
    }
}

#[test]
fn a_kept_staging_buffer_has_no_memory() {
    let cluster = Setup::new(1, "1MiB").start_servers();
    let timeouts = Timeouts {
        connect: TIMEOUT,
        request: TIMEOUT,
    };
    let hello = Hello {
        features: features::STAGING,
        ..hello(&cluster, 0, Role::Client)
    };
    let stage = || -> File {
        let connection =
            Connection::open(&unix(&cluster, 0), &hello, timeouts, Credentials::default());
        let mut connection = connection.expect("a connection");
        connection.start(Kind::Stage, &[]).expect("it is sent");
        let (_, file) = connection
            .receive_with_file(Instant::now() + TIMEOUT)
            .expect("a reply");
        file.expect("a buffer").into()
    };
    let kept: Vec<File> = (0..20).map(|_| stage()).collect();
    let blocks = |file: &File| {
        std::os::unix::fs::MetadataExt::blocks(&file.metadata().expect("an open file"))
    };
    wait_until("the server has freed the memory", || {
        kept.iter().all(|file| blocks(file) == 0)
    });
}

/// The peer has the role of a node, but is no server.
#[test]
fn only_servers_send_messages_of_servers() {
    let cluster = Setup::new(3, "64KiB").replicated(3).start_servers();
    cluster.wait_until_serving();
    cluster.allocate_and_free();
    let node = hello(&cluster, 0, Role::Node);
    let mut fragment = Vec::new();
    PeerFragment {
        from: 1,
        more: true,
        bytes: &[0; 1000],
    }
    .emit(&mut fragment);
    let mut messages = Vec::new();
    Envelope {
        from: 1,
        epoch: 0,
        restore_epoch: 1,
        cut_epoch: 0,
        is_paused: false,
        can_read_segment: false,
        hears_receiver: false,
    }
    .emit(&mut messages);
    let claim = |server| {
        encode(&Identify {
            server,
            token: Uuid::from_u128(1),
            disk: 1,
        })
    };
    during_valid_requests(&cluster, |_| {
        for (kind, body, status) in [
            (Kind::Peer, fragment, Status::Denied),
            (Kind::Replicas, messages, Status::Denied),
            (Kind::Identify, claim(1), Status::Denied),
            (Kind::Identify, claim(0), Status::Unavailable),
            (Kind::Identify, claim(3), Status::Unavailable),
            (
                Kind::ConfirmIdentity,
                encode(&Uuid::from_u128(1)),
                Status::Denied,
            ),
        ] {
            let mut peer = Peer::open(&tcp(&cluster, 0), &node);
            let reply = peer.call(kind as u8, 2, &body);
            assert_eq!(
                reply.status(),
                status,
                "{kind}: {}",
                String::from_utf8_lossy(&reply.body)
            );
        }
    });
    cluster.ok(&["alloc", "100"]);
}

/// Accepts connections at the address of a server that does not run, and confirms every claim to be
/// that server.
fn stand_in_for_server(address: &str) {
    let listener = TcpListener::bind(address).expect("the server does not run");
    let welcome = Welcome {
        server: 1,
        block_size: 4096,
        restore_epoch: 1,
        incarnation: 1,
        segment: Uuid::nil(),
        features: 0,
        resumed: false,
        cluster: Vec::new(),
    };
    let serve = move |socket| {
        let (mut stream, mut input) = (Stream::from(socket), ReceiveBuffer::new(limits::MAX_HELLO));
        while let Ok(frame) = input.take() {
            let Some(frame) = frame else {
                if matches!(input.fill(&mut stream), Ok(1..)) {
                    continue;
                } else {
                    return;
                }
            };
            let body = if frame.kind() == Some(Kind::Hello) {
                encode(&welcome)
            } else {
                Vec::new()
            };
            let reply = Header {
                flags: flags::REPLY,
                ..frame.header
            }
            .for_body(&body, false);
            if stream
                .write_all(&[&reply.emit(), &body[..]].concat())
                .is_err()
            {
                return;
            }
        }
    };
    std::thread::spawn(move || {
        while let Ok((socket, _)) = listener.accept() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(socket));
        }
    });
}

/// An entry of the log: its index, its term, its data, and no change of the voters.
type ForgedEntry = (u64, u64, Vec<u8>, Option<()>);

/// The fields of a Raft message that a [`Forger`] chooses.
#[derive(Default)]
struct Forged {
    kind: u8,
    term: u64,
    log_term: u64,
    index: u64,
    entries: Vec<ForgedEntry>,
    commit: u64,
    commit_term: u64,
    reject: bool,
    reject_hint: u64,
    context: Vec<u8>,
    log_number: u64,
    stored_change: u64,
}

/// The random numbers of forged messages are below this one, or far above the end of the log.
const SMALL: u64 = 40;
/// The servers that run beside a forger.
const HONEST: [u32; 2] = [0, 2];

impl Forged {
    const HEARTBEAT: u8 = 6;
    const READ_INDEX: u8 = 8;

    /// A message of a valid form for a server in about this term. It has no later log number,
    /// because a server leaves its log for that.
    fn random(rng: &mut Rng, term: u64) -> Forged {
        let number = |rng: &mut Rng| match rng.usize(..20) {
            huge @ 0..5 => [1 << 31, 1 << 40, 1 << 63, u64::MAX - 1, u64::MAX][huge],
            5..15 => rng.u64(..9),
            _ => rng.u64(..SMALL),
        };
        let bytes = |rng: &mut Rng| {
            Vec::from_iter((0..[0, 0, 16, rng.usize(..40)][rng.usize(..4)]).map(|_| rng.u8(..)))
        };
        let (kind, index) = (rng.u8(1..=12), number(rng));
        let term = match rng.u32(..4) {
            0 => number(rng),
            _ if kind == Forged::READ_INDEX => 0,
            _ => term + rng.u64(..3) - 1,
        };
        let indices = (1..=[0, 0, 1, 3][rng.usize(..4)]).filter_map(|next| index.checked_add(next));
        Forged {
            kind,
            term,
            log_term: number(rng),
            index,
            entries: indices
                .map(|index| {
                    (
                        index,
                        if rng.bool() { term } else { number(rng) },
                        bytes(rng),
                        None,
                    )
                })
                .collect(),
            commit: number(rng),
            commit_term: number(rng),
            reject: rng.bool(),
            reject_hint: number(rng),
            context: bytes(rng),
            log_number: u64::from(rng.u32(..8) > 0),
            stored_change: number(rng),
        }
    }
}

/// A connection from a process that has the address of the dead server 1, and names its disk.
struct Forger {
    peer: Peer,
    receiver: u32,
    /// Raft ids of the receiver and of the sender.
    ends: (u64, u64),
}

impl Forger {
    /// Kills server 1 of three, and connects to the others in its name.
    fn replace_server(cluster: &mut Cluster) -> [Forger; 2] {
        let records = cluster
            .client()
            .admin()
            .members()
            .expect("a leader")
            .servers;
        let disk = |server: u32| records[server as usize].disk.expect("a member");
        let raft_id = |server: u32| (disk(server) << 16) | u64::from(server);
        cluster.kill_server(1);
        stand_in_for_server(&cluster.address(1));
        HONEST.map(|receiver| {
            let mut peer = Peer::open(
                &tcp(cluster, receiver),
                &hello(cluster, receiver, Role::Node),
            );
            let claim = encode(&Identify {
                server: 1,
                token: Uuid::from_u128(1),
                disk: disk(1),
            });
            assert_eq!(
                peer.call(Kind::Identify as u8, 2, &claim).status(),
                Status::Ok
            );
            Forger {
                peer,
                receiver,
                ends: (raft_id(receiver), raft_id(1)),
            }
        })
    }

    fn term(&self, cluster: &Cluster) -> u64 {
        cluster
            .client()
            .admin()
            .consensus(self.receiver)
            .expect("a report")
            .term
    }

    fn send(&mut self, messages: impl IntoIterator<Item = Forged>) {
        for forged in messages {
            let (variant, snapshot) = (0_u8, None::<()>);
            let head = (
                variant,
                forged.kind,
                self.ends,
                forged.term,
                forged.log_term,
                forged.index,
                forged.entries,
            );
            let middle = (
                forged.commit,
                forged.commit_term,
                snapshot,
                forged.reject,
                forged.reject_hint,
            );
            let message = encode(&(
                head,
                middle,
                forged.context,
                forged.log_number,
                forged.stored_change,
            ));
            let mut body = Vec::new();
            PeerFragment {
                from: 1,
                more: false,
                bytes: &message,
            }
            .emit(&mut body);
            self.peer.request(Kind::Peer as u8, 0, &body);
        }
        assert_eq!(
            self.peer.call(Kind::Status as u8, 3, &[]).status(),
            Status::Ok,
            "the messages have a valid form"
        );
    }
}

/// Whether a server commits a command. A client would also talk to the forger.
fn commits(cluster: &Cluster, id: u32) -> bool {
    let open = encode(&CommandRequest::without_session(Command::OpenSession {
        token: Uuid::max(),
        ttl_ms: 1000,
    }));
    let mut client = Peer::open(&tcp(cluster, id), &hello(cluster, id, Role::Client));
    client.call(Kind::Command as u8, 2, &open).status() == Status::Ok
}

fn assert_agreement(cluster: &Cluster) {
    for id in HONEST {
        wait_until("the others agree", || commits(cluster, id));
        assert!(!cluster.log("server", id).contains("panicked"));
    }
}

/// Each kind of message comes with impossible numbers. One with the highest term would end all
/// elections for ever.
#[test]
fn forged_raft_messages_end_nothing() {
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    for mut forger in Forger::replace_server(&mut cluster) {
        let term = forger.term(&cluster);
        for (kind, huge) in
            (1..=12).flat_map(|kind| [1 << 54, 1 << 63, u64::MAX].map(|huge| (kind, huge)))
        {
            for (log_number, stored_change) in [(1, 0), (1, huge), (0, huge)] {
                let numbers = [
                    [huge, 1, 1, 0],
                    [term, huge, huge, 0],
                    [term, 1, 1, huge],
                    [0, 0, huge, huge],
                ];
                forger.send(numbers.map(|[term, log_term, index, commit]| Forged {
                    kind,
                    term,
                    log_term,
                    index,
                    commit,
                    log_number,
                    stored_change,
                    ..Forged::default()
                }));
            }
        }
        wait_until("they were checked", || {
            cluster
                .log("server", forger.receiver)
                .contains("is too far above")
        });
    }
    assert_agreement(&cluster);
}

/// The messages depose leaders, grant votes and contradict committed entries. They do not continue
/// the log, because Raft must believe a voter that does so. The fuzz target `raft_node` has such
/// messages.
#[test]
fn servers_agree_after_random_raft_messages() {
    let mut cluster = Setup::new(3, "64KiB").start_servers();
    for id in HONEST {
        let has_long_log = || {
            cluster
                .client()
                .admin()
                .consensus(id)
                .expect("a report")
                .applied
                > SMALL + 3
        };
        wait_until("the small indices are committed", || {
            (0..10).all(|_| commits(&cluster, id)) && has_long_log()
        });
    }
    let mut forgers = Forger::replace_server(&mut cluster);
    for forger in &mut forgers {
        // Before its first heartbeat, a server takes a high commit index as proof that its log is
        // an old copy.
        let term = forger.term(&cluster) + 10;
        forger.send([Forged {
            kind: Forged::HEARTBEAT,
            term,
            log_number: 1,
            ..Forged::default()
        }]);
        wait_until("the server believes the forger", || {
            forger.term(&cluster) >= term
        });
    }
    let mut rng = Rng::with_seed(1);
    for round in 0..scaled(100) {
        let forger = &mut forgers[round as usize % 2];
        let term = forger.term(&cluster);
        forger.send((0..40).map(|_| Forged::random(&mut rng, term)));
    }
    assert_agreement(&cluster);
}

/// The peer has the role of a node. It names its address in each request that has room for one.
#[test]
fn a_server_without_a_log_asks_no_node_that_calls_it() {
    for has_memory in [true, false] {
        let mut cluster = Setup::new(2, "64KiB").start_servers();
        let client = cluster.client();
        client.write_at(0, b"kept").expect("a write");
        let mut list = client.admin().members().expect("a leader");
        let id = client
            .admin()
            .dedicated(0)
            .expect("a connection")
            .welcome()
            .cluster_id()
            .expect("an id");
        for id in 0..2 {
            cluster.kill_server(id);
        }
        let log = cluster.config().metadata_file(0);
        let files = [log.with_extension("journal"), log, cluster.segment_path(0)];
        for file in files[..3 - usize::from(has_memory)].iter() {
            std::fs::remove_file(file).expect("it exists");
        }
        cluster.start_server(0);

        let node = FakeServer::start(16);
        list.position.index += 9;
        list.servers[1]
            .location
            .address
            .clone_from(&node.state.address);
        let claim = Identify {
            server: 1,
            token: Uuid::from_u128(1),
            disk: 1,
        };
        let follow = RecoverStep::Follow {
            server: 1,
            address: node.state.address.clone(),
        };
        let call = |kind: Kind, body: Vec<u8>| {
            Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Node))
                .call(kind as u8, 2, &body)
                .status()
        };
        call(Kind::MoveInvite, encode(&(id, list)));
        assert_eq!(call(Kind::Recover, encode(&follow)), Status::Denied);
        assert_eq!(
            call(Kind::Identify, encode(&(&claim, &node.state.address))),
            Status::Malformed
        );
        assert_eq!(call(Kind::Identify, encode(&claim)), Status::Denied);

        cluster.start_server(1);
        wait_until("the recovery succeeds", || {
            cluster.run(&["member", "recover"]).status.success()
        });
        assert_eq!(
            node.state.handshakes.load(Relaxed),
            0,
            "with memory: {has_memory}"
        );
        if has_memory {
            assert_eq!(cluster.ok(&["read", "0", "4"]), b"kept");
        }
    }
}

#[test]
fn an_unfinished_message_of_a_server_has_a_deadline() {
    let mut cluster = Setup::new(3, "64KiB")
        .with("[limits]\nframe_timeout = \"300ms\"")
        .prepare();
    cluster.start_server(0);
    stand_in_for_server(&cluster.address(1));
    let fragment = |more, len| {
        let mut fragment = Vec::new();
        PeerFragment {
            from: 1,
            more,
            bytes: &vec![0; len],
        }
        .emit(&mut fragment);
        fragment
    };
    let open = || {
        let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Node));
        let claim = encode(&Identify {
            server: 1,
            token: Uuid::from_u128(1),
            disk: 1,
        });
        assert_eq!(
            peer.call(Kind::Identify as u8, 2, &claim).status(),
            Status::Ok
        );
        peer
    };
    let mut short = open();
    assert_eq!(
        short.call(Kind::Peer as u8, 3, &fragment(true, 1)).status(),
        Status::Malformed,
        "it could take for ever"
    );
    let mut silent = open();
    silent.request(Kind::Peer as u8, 3, &fragment(true, limits::MAX_PEER_PART));
    assert!(silent.next().is_none(), "closed without a reply");
    let client = cluster.client();
    wait_until("it is counted", || {
        client
            .admin()
            .status(0)
            .expect("a status")
            .counters
            .rejected
            .get("frame_timeout")
            == Some(&1)
    });
}

#[test]
fn silent_monitors_make_room_for_others() {
    let mut cluster =
        with_http(Setup::new(1, "64KiB").with("[limits]\nhandshake_timeout = \"1h\""));
    cluster.start_server(0);
    // The server evicts the oldest connection of the address that has the most connections. The
    // requests below can pile up, so the slow monitor must not share their address.
    let mut slow = stream_from(Ipv4Addr::new(127, 0, 0, 67), &http(&cluster, 0));
    let _silent = hostile_peers(&http(&cluster, 0), 50);
    for _ in 0..10 {
        assert_eq!(
            request(&http(&cluster, 0), "GET", "/healthz").0,
            "HTTP/1.1 200 OK"
        );
    }
    // The oldest connection is from another address, so it is still open.
    slow.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .expect("a request");
    let mut response = String::new();
    slow.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
}

#[test]
fn a_monitor_that_sends_without_end_is_closed() {
    let mut cluster = with_http(Setup::new(1, "64KiB"));
    cluster.start_server(0);
    let mut endless = TcpStream::connect(http(&cluster, 0)).expect("a connection");
    endless
        .write_all(b"GET /healthz HTTP/1.0\r\n\r\n")
        .expect("a request");
    let flood = std::thread::spawn(move || while endless.write_all(&[0; 64 << 10]).is_ok() {});
    assert_eq!(
        request(&http(&cluster, 0), "GET", "/healthz").0,
        "HTTP/1.1 200 OK"
    );
    wait_until("the connection is closed", || flood.is_finished());
}

/// No thread reads the pipe, which has room for 64 KiB.
#[test]
fn a_server_runs_and_stops_with_a_full_stderr() {
    let cluster = Setup::new(1, "64KiB").prepare();
    let mut command = cluster.command(&["-vv", "server", "--id", "0"]);
    let mut server = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it starts");
    let ready = lines_of(server.stdout.take().expect("a pipe")).recv_timeout(TIMEOUT);
    assert!(ready.expect("a line").contains("ready"));
    // Each connection that is lost causes a line.
    for _ in 0..1500 {
        drop(Peer::open(
            &tcp(&cluster, 0),
            &hello(&cluster, 0, Role::Client),
        ));
    }
    let client = cluster.client();
    wait_until("all connections have ended", || {
        client.admin().status(0).expect("a status").connections < 5
    });
    send_signal(server.id(), Signal::TERM);
    let stopped = wait_for_exit(&mut server);
    assert!(
        stopped.is_some_and(|status| status.success()),
        "{stopped:?}"
    );
}
