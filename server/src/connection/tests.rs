//! Tests of a connection against a running server.

use mcomp_net::{CallError, begin_frame};
use mcomp_test_support::wait::{TIMEOUT, wait_until};
use mcomp_wire::control::{RestoreAbort, RestoreBegin};
use mcomp_wire::meta::{AllocationSpec, Command, CommandReply, CommandRequest, Query};
use mcomp_wire::timeouts::LOG_TIMEOUT;
use mcomp_wire::{Ranges, Request, control};

use super::*;
use crate::server::STOP_TIMEOUT;
use crate::session::buffers::SMALL;
use crate::session::deferred_reply::METADATA_TIMEOUT;
use crate::test_support::{K_BYTES, Running};

/// A connection keeps the buffer of the last request and the buffer for replies at the same time.
#[test]
fn the_budget_counts_both_buffers_of_a_connection() {
    let running = Running::start();
    let mut client = running.connect(Uuid::nil()).unwrap();
    let ranges: Vec<(u64, u64)> = vec![(0, K_BYTES); limits::MAX_PAYLOAD / K_BYTES as usize];
    let mut body = Vec::new();
    Ranges::emit(&ranges, &mut body);
    let mut with_data = body.clone();
    with_data.resize(body.len() + limits::MAX_PAYLOAD, 7);
    for _ in 0..4 {
        client.call_raw(Kind::ReadV, &body).unwrap();
        client.call_raw(Kind::WriteV, &with_data).unwrap();
        let taken = running.server.context.budget.taken();
        let one_buffer = limits::MAX_PAYLOAD - SMALL..=limits::MAX_BODY + SMALL;
        assert!(
            (2 * one_buffer.start()..=2 * one_buffer.end()).contains(&taken),
            "{taken} bytes"
        );
    }
}

#[test]
fn a_returning_client_does_not_wait_for_a_cut() {
    let running = Running::start();
    let session = Uuid::from_u128(7);
    let first = running.connect(session).unwrap();
    let busy = running.server.context.cuts.keep_busy();
    drop(first);
    wait_until("the first connection has ended", || {
        running.server.context.connections.count() == 0
    });
    let second = running
        .connect(session)
        .expect("the broken connection has returned the session");
    assert!(second.handshake().welcome.resumed);
    drop(busy);
}

#[test]
fn only_a_restore_that_wrote_leaves_the_memory_closed() {
    let running = Running::start();
    let write = |connection: &mut mcomp_net::Connection| {
        let mut body = Vec::new();
        Request::Write {
            addr: 0,
            data: b"x",
        }
        .emit(&mut body);
        match connection.call_raw(Kind::Write, &body) {
            Ok(_) => Status::Ok,
            Err(CallError::Rejected { status, .. }) => status,
            Err(error) => panic!("{error}"),
        }
    };
    let mut client = running.connect(Uuid::nil()).unwrap();
    let mut admin = running.connect_as(Role::Admin, Uuid::nil()).unwrap();
    let restore = Uuid::from_u128(1);
    admin
        .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
        .unwrap();
    assert_eq!(write(&mut client), Status::Restoring);
    admin
        .call::<_, ()>(Kind::RestoreAbort, &RestoreAbort { restore })
        .unwrap();
    assert_eq!(write(&mut client), Status::Ok, "the epoch is unchanged");
    admin
        .call::<_, ()>(Kind::RestoreBegin, &RestoreBegin { restore })
        .unwrap();
    assert_eq!(write(&mut admin), Status::Ok);
    admin
        .call::<_, ()>(Kind::RestoreAbort, &RestoreAbort { restore })
        .unwrap_err();
    assert_eq!(write(&mut client), Status::Restoring);
}

#[test]
fn no_connection_keeps_the_segment_of_a_stopped_server() {
    for round in 0..50 {
        let mut running = Running::start();
        let clients: Vec<_> = (0..4)
            .map(|_| running.connect(Uuid::nil()).unwrap())
            .collect();
        let began = Instant::now();
        if !running.server.stop() {
            // A stop gives up on threads that get no processor, but only after several seconds.
            assert!(began.elapsed() >= STOP_TIMEOUT.get());
            assert!(running.server.wait_for_requests(TIMEOUT));
        }
        assert_eq!(
            Arc::strong_count(&running.server.context),
            1,
            "round {round}"
        );
        drop(clients);
    }
}

/// These bodies end in zeros, so a decoder that filled in missing fields would accept some of their
/// truncations.
#[test]
fn every_truncation_of_a_metadata_request_is_rejected() {
    let running = Running::start();
    let mut client = running.connect(Uuid::nil()).unwrap();
    let allocate = CommandRequest::without_session(Command::Allocate(AllocationSpec {
        size: 1,
        ..AllocationSpec::default()
    }));
    for (kind, body) in [
        (Kind::Command, control::encode(&open_session(1))),
        (Kind::Command, control::encode(&allocate)),
        (
            Kind::Query,
            control::encode(&Query::Allocations { from: 0 }),
        ),
    ] {
        for len in 0..body.len() {
            let status = match client.call_raw(kind, &body[..len]) {
                Ok(_) => Status::Ok,
                Err(CallError::Rejected { status, .. }) => status,
                Err(error) => panic!("{error}"),
            };
            assert_eq!(status, Status::Malformed, "{len} bytes of {kind} {body:?}");
        }
    }
}

/// Another thread replies to a command, as soon as its result is known.
#[test]
fn replies_leave_in_the_order_of_the_requests() {
    let running = Running::start();
    let mut client = running.connect(Uuid::nil()).unwrap();
    for round in 1..20 {
        let command = control::encode(&open_session(round));
        let mut frames = Vec::new();
        for (id, kind, body) in [
            (1, Kind::Command, command.as_slice()),
            (2, Kind::Status, &[]),
        ] {
            let at = begin_frame(&mut frames);
            frames.extend_from_slice(body);
            let header = client.header(kind, id);
            client.finish_frame(&mut frames, at, header);
        }
        let sent_at = Instant::now();
        client.send_frames(&frames).unwrap();
        assert_eq!(
            [1, 2].map(|_| receive_reply(&mut client, sent_at).header.request_id),
            [1, 2]
        );
    }
}

#[test]
fn a_half_closed_connection_gets_its_last_reply() {
    let running = Running::start();
    for round in 1..20 {
        let mut client = running.connect(Uuid::nil()).unwrap();
        let sent_at = Instant::now();
        client
            .start(Kind::Command, &control::encode(&open_session(round)))
            .unwrap();
        client.stream().handle().finish_writing();
        let reply = receive_reply(&mut client, sent_at);
        if reply.header.status == Status::Ok as u16 {
            control::decode::<CommandReply>(client.body(&reply)).unwrap();
        }
    }
}

/// Receives the next reply, which must report success unless the server has really waited in vain
/// for its metadata log. That happens when a disk takes seconds to sync.
fn receive_reply(client: &mut mcomp_net::Connection, sent_at: Instant) -> ReceivedFrame {
    let reply = client
        .receive_any(Instant::now() + TIMEOUT)
        .expect("a reply");
    let status = Status::from_wire(reply.header.status);
    // The server measures the wait with a coarser clock, so we don't insist on all of it.
    let has_timed_out =
        status == METADATA_TIMEOUT.status && sent_at.elapsed() > LOG_TIMEOUT.get() / 2;
    assert!(status == Status::Ok || has_timed_out, "{status:?}");
    reply
}

fn open_session(token: u128) -> CommandRequest {
    let command = Command::OpenSession {
        token: Uuid::from_u128(token),
        ttl_ms: 10_000,
    };
    CommandRequest::without_session(command)
}
