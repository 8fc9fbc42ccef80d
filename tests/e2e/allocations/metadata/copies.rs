//! A process that was copied with its virtual machine has the session of the original, and goes on
//! with the same numbers.
//!
//! Commands made by hand stand for the other copy.

use std::time::Duration;

use mcomp_client::meta::{AllocationSpec, Command, CommandRequest, FIRST_WAIT};
use mcomp_client::{Error, Outcome, Session};
use mcomp_wire::{Kind, Role, Status, control};

use crate::harness::{Cluster, Setup, TIMEOUT, wait_until};
use crate::raw::{Peer, hello, tcp};

/// Time to live of a session that sends no heartbeat during a test.
const LONG: Duration = Duration::from_secs(3600);

fn start() -> Cluster {
    let cluster = Setup::new(3, "64KiB").without_disk().start_servers();
    cluster.wait_until_serving();
    cluster
}

/// Sends a command as the other copy, which has the replies to all of its earlier commands.
fn send_as_copy(cluster: &Cluster, session: &Session, number: u64, command: Command) -> Status {
    let acked_up_to = if number < FIRST_WAIT { number - 1 } else { 0 };
    let request = CommandRequest {
        session: session.id(),
        number,
        acked_up_to,
        command,
        nonce: 7,
    };
    let mut peer = Peer::open(&tcp(cluster, 0), &hello(cluster, 0, Role::Client));
    peer.call(Kind::Command as u8, 1, &control::encode(&request))
        .status()
}

fn spec() -> AllocationSpec {
    AllocationSpec {
        size: 100,
        ..AllocationSpec::default()
    }
}

fn is_no_session(error: &Error) -> bool {
    matches!(
        error,
        Error::Metadata {
            status: Status::NoSession,
            ..
        }
    )
}

#[test]
fn two_copies_get_neither_the_same_allocation_nor_the_same_lock() {
    let cluster = start();
    let client = cluster.client();
    let session = client.session_with_ttl(LONG).expect("a session");
    assert_eq!(
        send_as_copy(&cluster, &session, 1, Command::Allocate(spec())),
        Status::Ok
    );
    let error = session
        .allocate(spec())
        .expect_err("the stored reply is that of the other copy");
    assert!(
        is_no_session(&error) && error.to_string().contains("two copies"),
        "{error}"
    );
    assert!(session.is_lost());
    assert_eq!(
        client.allocations().expect("a list").len(),
        1,
        "the other copy keeps its allocation"
    );

    let session = client.session_with_ttl(LONG).expect("a session");
    let acquire = Command::Acquire {
        name: "job".to_owned(),
        permits: 1,
        wait_ms: 0,
    };
    assert_eq!(
        send_as_copy(&cluster, &session, FIRST_WAIT, acquire),
        Status::Ok
    );
    assert!(is_no_session(
        &session
            .lock("job", TIMEOUT)
            .expect_err("the other copy holds it")
    ));
    assert_eq!(
        send_as_copy(&cluster, &session, 1, Command::KeepAlive),
        Status::NoSession
    );
}

/// The other copy has run for a while, so the replies to the next numbers are no longer stored.
#[test]
fn a_copy_that_starts_late_ends_the_session_for_both() {
    let cluster = start();
    let client = cluster.client();
    let session = client.session_with_ttl(LONG).expect("a session");
    for number in 1..=3 {
        assert_eq!(
            send_as_copy(&cluster, &session, number, Command::KeepAlive),
            Status::Ok
        )
    }
    let error = session.allocate(spec()).expect_err("the number is used");
    assert!(
        error.outcome() == Outcome::Unknown && error.to_string().contains("two copies"),
        "{error}"
    );
    assert!(session.is_lost());
    assert_eq!(
        send_as_copy(&cluster, &session, 4, Command::KeepAlive),
        Status::NoSession
    );
    assert_eq!(client.allocations().expect("a list"), []);
}

#[test]
fn heartbeats_reveal_a_copy() {
    let cluster = start();
    let client = cluster.client();
    let session = client
        .session_with_ttl(Duration::from_secs(3))
        .expect("a session");
    let lock = session.lock("job", TIMEOUT).expect("a free lock");
    assert_eq!(
        send_as_copy(&cluster, &session, 1000, Command::KeepAlive),
        Status::Ok
    );
    wait_until("the session is lost", || session.is_lost());
    // Heartbeats of the other copy do not keep the session alive.
    wait_until("the lock has ended", || {
        send_as_copy(&cluster, &session, 1001, Command::KeepAlive);
        client.fenced(lock.fence()).write_at(0, b"x").is_err()
    });
}
