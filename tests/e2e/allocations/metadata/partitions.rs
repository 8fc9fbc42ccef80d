//! Network partitions: the side with a majority continues under one leader. Other sides commit
//! nothing. After the partition all servers agree again.
//!
//! Each client reaches the servers of one side only.

use std::time::{Duration, Instant};

use mcomp_client::meta::{AllocationSpec, Command, CommandRequest};
use mcomp_client::{Cluster as Client, Error, Options, Session};
use mcomp_wire::{Kind, Role, Status, control};
use uuid::Uuid;

use super::leader::{leader_of, min_duration, one_leader, stable_leader};
use super::{allocation_table, session_of};
use crate::harness::{Cluster, Rule, Setup, TIMEOUT, pause_between_polls, wait_until};
use crate::raw::{Frame, Peer, hello, tcp};

const K: u64 = 64 << 10;

/// How long a client waits for a reply that should not arrive.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// What happens to messages between the sides.
const PARTINGS: [Rule; 3] = [Rule::Hold, Rule::Lose, Rule::Refuse];

/// A client that reaches only these servers.
pub(super) fn client_of(cluster: &Cluster, servers: &[u32], timeout: Duration) -> Client {
    let mut options = Options::from_config(&cluster.config());
    for id in (0..cluster.n).filter(|id| !servers.contains(id)) {
        let ip = cluster
            .address(id)
            .rsplit_once(':')
            .expect("an address has a port")
            .0
            .to_owned();
        options.servers[id as usize] = format!("{ip}:1");
    }
    (options.unix, options.segment, options.timeout) = (false, false, timeout);
    options.has_fixed_servers = true;
    Client::with_options(options).expect("a client")
}

fn spec(name: &str) -> AllocationSpec {
    AllocationSpec {
        size: 10,
        name: Some(name.to_owned()),
        ..AllocationSpec::default()
    }
}

/// Checks that queries get no reply and that no command succeeds.
fn check_that_nothing_commits(session: &Session) {
    let client = session.cluster();
    for error in [
        client.allocations().expect_err("there is no majority"),
        client.locks().map(drop).expect_err("there is no majority"),
    ] {
        assert!(
            matches!(error, Error::Unavailable { .. } | Error::Timeout { .. }),
            "{error:?}"
        );
    }
    let rejection = [
        session.allocate(spec("doubtful")).map(drop),
        // Nothing is allocated there, because a command without a reply may still be executed
        // later.
        session.free(K - 16, None).map(drop),
        session.lock("doubtful", Duration::ZERO).map(drop),
        client.session().map(drop),
    ];
    for error in rejection.map(|outcome| outcome.expect_err("there is no majority")) {
        assert_eq!(error.kind(), "unknown", "{error}");
    }
}

/// Checks that all servers have the same allocations: exactly these names.
fn all_agree(cluster: &Cluster, names: &[&str]) {
    let all: Vec<u32> = (0..cluster.n).collect();
    wait_until("all servers follow one leader", || {
        leader_of(&cluster.client(), &all).is_some()
    });
    // Each server replies from its own state, once that is up to date.
    let tables = all.iter().map(|id| {
        client_of(cluster, &[*id], TIMEOUT)
            .allocations()
            .expect("a reply")
    });
    let known: Vec<Vec<String>> = tables
        .map(|allocations| {
            let mut names: Vec<String> = allocations
                .into_iter()
                .filter_map(|allocation| allocation.name)
                .collect();
            // The command with the unknown outcome may have been executed, at most once.
            assert!(
                names.iter().filter(|name| *name == "doubtful").count() <= 1,
                "{names:?}"
            );
            names.retain(|name| name != "doubtful");
            names.sort_unstable();
            names
        })
        .collect();
    assert!(
        known.iter().all(|found| found == names),
        "{known:?}, and not {names:?}"
    );
}

#[test]
fn sides_without_a_majority_have_no_leader_and_commit_nothing() {
    for rule in PARTINGS {
        let cluster = Setup::new(4, &K.to_string())
            .without_disk()
            .breakable()
            .start_servers();
        let client = cluster.client();
        one_leader(&client, &[0, 1, 2, 3]);
        // Each side has one of the three voters.
        let sides: [&[u32]; 3] = [&[0, 3], &[1], &[2]];
        let sessions = sides.map(|side| session_of(&client_of(&cluster, side, REQUEST_TIMEOUT)));
        cluster.ok(&["alloc", "10", "--name", "before"]);
        cluster.ok(&["write", "before", "kept"]);

        cluster.network().split(&sides, rule);
        let no_leader = || {
            (0..4).all(|id| {
                client
                    .admin()
                    .consensus(id)
                    .is_ok_and(|report| report.leader.is_none())
            })
        };
        wait_until("no server leads", no_leader);
        std::thread::scope(|scope| {
            for session in sessions.iter() {
                drop(scope.spawn(|| check_that_nothing_commits(session)));
            }
        });
        let begun = Instant::now();
        while begun.elapsed() < min_duration() {
            for id in 0..4 {
                let report = client
                    .admin()
                    .consensus(id)
                    .expect("a server that is there answers");
                assert_eq!(
                    report.leader, None,
                    "server {id}, under {rule:?}: {report:?}"
                );
            }
            pause_between_polls();
        }
        let addr = 3 * K + 100;
        client
            .write_at(addr, b"memory")
            .expect("memory is written to as before");
        assert_eq!(client.read_vec(addr, 6).expect("and read from"), b"memory");

        cluster.network().heal();
        stable_leader(&client, &[0, 1, 2, 3]);
        all_agree(&cluster, &["before"]);
        assert_eq!(cluster.ok(&["read", "before", "4"]), b"kept");
        for session in sessions {
            wait_until("the session works again", || session.free_orphans().is_ok());
        }
    }
}

/// Separates the leader from the other three with `part`, and heals the network.
fn check_three_continue(part: impl Fn(&Cluster, u32)) {
    let cluster = Setup::new(4, &K.to_string())
        .without_disk()
        .breakable()
        .start_servers();
    let client = cluster.client();
    let all = [0, 1, 2, 3];
    let (first, first_term) = one_leader(&client, &all);
    let three: Vec<u32> = all.into_iter().filter(|id| *id != first).collect();
    let alone = session_of(&client_of(&cluster, &[first], REQUEST_TIMEOUT));
    let together = client_of(&cluster, &three, TIMEOUT)
        .session()
        .expect("a session");
    together.allocate(spec("before")).expect("there is room");

    part(&cluster, first);
    let (second, second_term) = stable_leader(&client, &three);
    assert!(
        second != first && second_term > first_term,
        "{second} in {second_term}, {first} in {first_term}"
    );
    let leads = || client.admin().consensus(first).expect("it answers").leader == Some(first);
    wait_until("the old leader steps down", || !leads());
    check_that_nothing_commits(&alone);
    let during = together
        .allocate(spec("during"))
        .expect("three of four agree");
    assert!(
        during.addr / K != u64::from(first),
        "{first} is not there to make its memory ready: {during:?}"
    );
    assert_eq!(
        leader_of(&client, &three),
        Some((second, second_term)),
        "{first} does not disturb the leader"
    );

    cluster.network().heal();
    wait_until("the separated server follows the leader", || {
        leader_of(&client, &all) == Some((second, second_term))
    });
    all_agree(&cluster, &["before", "during"]);
    assert_eq!(
        stable_leader(&client, &all),
        (second, second_term),
        "the leader remains when all is well"
    );
    together
        .free(during.addr, Some(during.generation))
        .expect("it is there");
    assert_eq!(
        allocation_table(&cluster)
            .iter()
            .filter(|allocation| allocation["name"] == "during")
            .count(),
        0
    );
}

#[test]
fn timed_three_of_four_continue_without_an_isolated_leader() {
    for rule in PARTINGS {
        check_three_continue(|cluster, first| {
            let three: Vec<u32> = (0..4).filter(|id| *id != first).collect();
            cluster.network().split(&[&[first], &three], rule);
        });
    }
}

#[test]
fn timed_a_leader_that_receives_nothing_steps_down() {
    for rule in [Rule::Hold, Rule::Lose] {
        check_three_continue(|cluster, first| {
            for id in (0..4).filter(|id| *id != first) {
                cluster.network().set_rule(id, first, rule);
            }
        });
    }
}

#[test]
fn timed_a_leader_that_cannot_send_is_replaced() {
    for rule in [Rule::Hold, Rule::Lose] {
        check_three_continue(|cluster, first| {
            for id in (0..4).filter(|id| *id != first) {
                cluster.network().set_rule(first, id, rule);
            }
        });
    }
}

/// The server only starts to wait for the command's result when it reads the end of the requests.
#[test]
fn timed_a_half_closed_connection_learns_that_its_command_timed_out() {
    let cluster = Setup::new(3, "64KiB").start_servers();
    cluster.wait_until_serving();
    let mut peer = Peer::open(&tcp(&cluster, 0), &hello(&cluster, 0, Role::Client));
    cluster.freeze_server(1);
    cluster.freeze_server(2);
    let command = CommandRequest::without_session(Command::OpenSession {
        token: Uuid::new_v4(),
        ttl_ms: 10_000,
    });
    peer.request(Kind::Command as u8, 2, &control::encode(&command));
    let statuses: Vec<Status> = peer.finish().iter().map(Frame::status).collect();
    assert_eq!(statuses, [Status::Unavailable]);
}
