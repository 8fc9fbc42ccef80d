//! Cases that need loops or damaged bytes. Sequences of commands are scripts
//! (`crates/meta/tests/scripts`).

use mcomp_wire::meta::{LOST, ParentId, PastCommand, SessionOrigin};
use mcomp_wire::recover::LogReport;
use mcomp_wire::{BLOCK_SIZE, limits};

use super::*;
use crate::CorruptState;

/// 1000 threads of one session wait for a lock. Their commands arrive in reverse order, and the
/// replies get lost.
#[test]
fn many_waits_of_a_session_have_stored_replies() {
    let mut harness = Harness::new();
    let mut client = harness.open(60_000);
    let acquire = |number: u64| Command::Acquire {
        name: format!("l{}", number % 2),
        permits: 1,
        wait_ms: 50_000,
    };
    let mut send = |harness: &mut Harness, at: u64| {
        (client.number, client.session) = (FIRST_WAIT + at, client.session);
        client.repeat(harness, acquire(at))
    };
    let count = limits::MAX_WAITING as u64;
    let first: Vec<_> = (1..=count).rev().map(|at| send(&mut harness, at)).collect();
    assert_eq!(
        first.iter().flatten().filter(|reply| reply.is_ok()).count(),
        2,
        "two locks are free"
    );
    harness.wait(55_000);
    for at in (1..count - 1).rev() {
        assert_eq!(
            send(&mut harness, at).unwrap().unwrap_err().status,
            Status::Locked
        );
    }
    assert!(send(&mut harness, count).unwrap().is_ok());
}

#[test]
fn an_expired_session_still_tells_what_became_of_its_commands() {
    let outcome = |state: &MetadataState, key: CommandKey| {
        let CommandKey {
            session,
            number,
            nonce,
        } = key;
        match state.query(&Query::Outcome {
            session,
            number,
            nonce,
        }) {
            QueryResult::Outcome(outcome) => outcome,
            other => panic!("{other:?}"),
        }
    };
    let arrive = |parties| Command::Arrive {
        name: "step".into(),
        parties,
        wait_ms: 60_000,
    };
    let mut harness = Harness::new();
    let mut client = harness.open(1000);
    let mut commands = Vec::new();
    for command in [Command::FreeOrphans, arrive(1), arrive(2)] {
        let expected = match client.send(&mut harness, command) {
            Some(reply) => PastCommand::Done(Box::new(reply.unwrap())),
            None => PastCommand::NoEffect,
        };
        commands.push((client.key(), expected));
    }
    let (first, _) = commands[0];
    for number in [2, FIRST_WAIT + 9] {
        commands.push((CommandKey { number, ..first }, PastCommand::NoEffect));
    }
    commands.push((CommandKey { nonce: 7, ..first }, PastCommand::Forgotten));
    for (key, _) in &commands {
        let while_alive = outcome(&harness.state, *key);
        assert_eq!(while_alive, PastCommand::Forgotten, "it can still arrive");
    }
    harness.wait(2000);
    let restarted = MetadataState::decode(&harness.state.encode(), harness.state.space).unwrap();
    for (key, expected) in commands {
        assert_eq!(outcome(&harness.state, key), expected, "{key:?}");
        assert_eq!(outcome(&restarted, key), PastCommand::Forgotten);
    }
}

#[test]
fn a_wait_that_was_given_up_never_takes_the_lock() {
    let mut harness = Harness::new();
    let mut client = harness.open(60_000);
    let unlock = Command::Unlock {
        name: "l".into(),
        taken_by: FIRST_WAIT + 7,
    };
    assert_eq!(client.request(&mut harness, unlock), Err(Status::NotFound));
    client.number = 7;
    let late = client.repeat(
        &mut harness,
        Command::Acquire {
            name: "l".into(),
            permits: 1,
            wait_ms: 0,
        },
    );
    assert_eq!(late.unwrap().unwrap_err().status, Status::ResultLost);
    client.number = 8;
    assert!(
        client
            .request(
                &mut harness,
                Command::Acquire {
                    name: "l".into(),
                    permits: 1,
                    wait_ms: 0
                }
            )
            .is_ok()
    );
}

/// Applies a command without a check of all invariants, which would take too long in a large state.
fn apply(
    state: &mut MetadataState,
    session: Uuid,
    number: u64,
    command: Command,
) -> Result<CommandResult, Status> {
    let index = state.index() + 1;
    let stamp = Stamp {
        random: Uuid::from_u128(index.into()),
        ..Stamp::default()
    };
    let request = CommandRequest {
        session,
        number,
        acked_up_to: number.saturating_sub(1),
        command,
        nonce: 0,
    };
    let (_, reply) = state
        .apply(
            index,
            Entry {
                stamp,
                request: Some(request),
            },
        )
        .replies
        .remove(0);
    reply
        .map(|reply| reply.result)
        .map_err(|error| error.status)
}

#[test]
fn an_origin_leaves_sessions_to_others() {
    let mut state = MetadataState::new(Space::new(K_BYTES, 3).unwrap());
    let mut open = |id: u32| {
        let origin = SessionOrigin::User { server: 0, id };
        let command = Command::OpenSessionFrom {
            token: Uuid::nil(),
            ttl_ms: 60_000,
            origin,
        };
        apply(&mut state, Uuid::nil(), 0, command)
    };
    let counts = [1, 2, 3].map(|origin| {
        (0..limits::MAX_SESSIONS)
            .take_while(|_| open(origin).is_ok())
            .count()
    });
    assert_eq!(open(1), Err(Status::Busy));
    assert!(
        counts.iter().all(|count| (4000..8000).contains(count)),
        "{counts:?}"
    );
    state.assert_invariants();
    let QueryResult::Sessions { sessions, next } =
        state.query(&Query::Sessions { from: Uuid::nil() })
    else {
        panic!()
    };
    assert!(next.is_some_and(|next| next > sessions.last().unwrap().id));
    let ended = Command::EndSession {
        session: sessions[0].id,
    };
    assert_eq!(
        apply(&mut state, Uuid::nil(), 0, ended.clone()),
        Ok(CommandResult::Done)
    );
    assert_eq!(
        apply(&mut state, Uuid::nil(), 0, ended),
        Err(Status::NotFound)
    );
}

/// One origin takes locks, leaves replies unacknowledged, or skips numbers, until it gets no
/// further session.
#[test]
fn an_origin_leaves_locks_and_memory_to_others() {
    let lock = |name: String| Command::Acquire {
        name,
        permits: 1,
        wait_ms: 0,
    };
    let unlock = |taken_by| Command::Unlock {
        name: "n".repeat(limits::MAX_NAME),
        taken_by,
    };
    for attack in ["locks", "replies", "numbers"] {
        let mut state = MetadataState::new(Space::new(K_BYTES, 3).unwrap());
        let open = |state: &mut MetadataState, id| {
            let origin = SessionOrigin::User { server: 0, id };
            match apply(
                state,
                Uuid::nil(),
                0,
                Command::OpenSessionFrom {
                    token: Uuid::nil(),
                    ttl_ms: 60_000,
                    origin,
                },
            ) {
                Ok(CommandResult::Session { id, .. }) => Some(id),
                _ => None,
            }
        };
        while let Some(session) = open(&mut state, 1) {
            for at in 1..=if attack == "numbers" { 1 } else { 20 } {
                let (number, command) = match attack {
                    "locks" => (FIRST_WAIT + at, lock(format!("l{session}-{at}"))),
                    "replies" => (FIRST_WAIT + at, lock("n".repeat(limits::MAX_NAME))),
                    _ => (at, unlock(FIRST_WAIT + 5000)),
                };
                assert_ne!(
                    apply(&mut state, session, number, command),
                    Err(Status::Full),
                    "{attack}"
                );
            }
        }
        state.assert_invariants();
        let (bytes, max) = (state.bytes(), limits::MAX_METADATA_BYTES);
        assert!(
            (max / 4..max / 2).contains(&bytes),
            "{attack}: {bytes} bytes"
        );
        let other = open(&mut state, 2).expect(attack);
        apply(&mut state, other, FIRST_WAIT, lock("mine".into())).expect(attack);
        apply(
            &mut state,
            other,
            1,
            Command::Allocate(AllocationSpec {
                size: 1,
                ..AllocationSpec::default()
            }),
        )
        .expect(attack);
    }
}

#[test]
fn a_full_state_rejects_allocations_and_recovers() {
    let mut state = MetadataState::new(Space::new(64 << 20, 1).unwrap());
    let open = Command::OpenSession {
        token: Uuid::nil(),
        ttl_ms: 60_000,
    };
    let Ok(CommandResult::Session { id, .. }) = apply(&mut state, Uuid::nil(), 0, open) else {
        panic!()
    };
    let labels: Vec<_> = (10..10 + limits::MAX_LABELS)
        .map(|key| (key.to_string(), "v".repeat(254)))
        .collect();
    let allocate = || {
        Command::Allocate(AllocationSpec {
            size: 1,
            labels: labels.clone(),
            ..AllocationSpec::default()
        })
    };
    let mut number = 0;
    let mut next = |state: &mut MetadataState, command: Command| {
        number += 1;
        apply(state, id, number, command)
    };
    while next(&mut state, allocate()).is_ok() {}
    assert_eq!(next(&mut state, allocate()), Err(Status::Full));
    assert!(
        (limits::MAX_METADATA_BYTES / 8 * 7..limits::MAX_METADATA_BYTES).contains(&state.bytes())
    );
    let decoded = MetadataState::decode(&state.encode(), state.space()).unwrap();
    assert_eq!(decoded.bytes(), state.bytes());
    for addr in [0, 16] {
        assert!(
            next(
                &mut state,
                Command::Free {
                    addr,
                    generation: None
                }
            )
            .is_ok()
        );
    }
    assert!(next(&mut state, allocate()).is_ok());
}

#[test]
fn a_damaged_state_is_rejected_or_consistent() {
    let mut harness = Harness::new();
    let mut client = harness.open(10_000);
    client.allocate(&mut harness, bytes(5000)).unwrap();
    let encoded = harness.state.encode();
    let space = harness.state.space();
    for at in 0..encoded.len() {
        for bit in 0..8 {
            let mut damaged = encoded.clone();
            damaged[at] ^= 1 << bit;
            // Some damage gives another valid state: the files that store states have checksums.
            if let Ok(state) = MetadataState::decode(&damaged, space) {
                state.assert_invariants();
            }
        }
        assert!(MetadataState::decode(&encoded[..at], space).is_err());
    }
}

#[test]
fn mcomp_cfg_may_list_other_servers_but_not_another_k() {
    let encoded = MetadataState::new(Space::new(K_BYTES, 3).unwrap()).encode();
    for n in [1, 3, 4] {
        let decoded = MetadataState::decode(&encoded, Space::new(K_BYTES, n).unwrap()).unwrap();
        assert_eq!(
            (decoded.space().n(), decoded.encode()),
            (3, encoded.clone()),
            "mcomp.cfg has {n} servers"
        );
    }
    let error = MetadataState::decode(&encoded, Space::new(2 * K_BYTES, 3).unwrap()).unwrap_err();
    assert!(
        matches!(
            error,
            CorruptState::Space {
                their_k: K_BYTES,
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn names_are_listed_by_prefix() {
    let mut state = MetadataState::new(Space::new(64 << 20, 1).unwrap());
    let open = Command::OpenSession {
        token: Uuid::nil(),
        ttl_ms: 60_000,
    };
    let Ok(CommandResult::Session { id, .. }) = apply(&mut state, Uuid::nil(), 0, open) else {
        panic!()
    };
    // The labels are so long that a reply has room for few allocations.
    let labels = vec![("k".to_owned(), "v".repeat(limits::MAX_LABEL - 1))];
    let names = (0..40).map(|number| format!("a/{number:02}")).chain([
        "a".into(),
        "b/1".into(),
        "0/\u{e9}".into(),
    ]);
    for (number, name) in (1..).zip(names) {
        let spec = AllocationSpec {
            size: 1,
            name: Some(name),
            labels: labels.clone(),
            ..AllocationSpec::default()
        };
        apply(&mut state, id, number, Command::Allocate(spec)).unwrap();
    }
    let mut found = Vec::new();
    let mut from = Some(String::new());
    while let Some(next) = from {
        let reply = state.query(&Query::Names {
            prefix: "a/".into(),
            from: next,
        });
        assert!(mcomp_wire::control::encode(&reply).len() <= limits::MAX_CONTROL);
        let QueryResult::Names { allocations, next } = reply else {
            panic!()
        };
        found.extend(
            allocations
                .into_iter()
                .filter_map(|allocation| allocation.name),
        );
        from = next;
    }
    assert_eq!(
        found,
        (0..40)
            .map(|number| format!("a/{number:02}"))
            .collect::<Vec<_>>()
    );
}

/// The largest allocations there are: all extents, at long addresses, with the longest name and
/// labels.
#[test]
fn replies_with_the_most_extents_fit() {
    let mut state = MetadataState::new(Space::new(1 << 52, limits::MAX_SERVERS).unwrap());
    let open = Command::OpenSession {
        token: Uuid::nil(),
        ttl_ms: 60_000,
    };
    let Ok(CommandResult::Session { id, .. }) = apply(&mut state, Uuid::nil(), 0, open) else {
        panic!()
    };
    let label = |key: usize| {
        (
            format!("{key:02}"),
            "v".repeat(limits::MAX_LABEL_BYTES / limits::MAX_LABELS - 2),
        )
    };
    let spec = |number: u64, count: usize| AllocationSpec {
        size: (count as u64) << 44,
        name: Some(format!("{number:a<0$}", limits::MAX_NAME)),
        labels: (0..limits::MAX_LABELS).map(label).collect(),
        parts: (0..count as u32)
            .map(|part| (part % limits::MAX_SERVERS, 1 << 44))
            .collect(),
        ..AllocationSpec::default()
    };
    for number in 1..=12 {
        apply(
            &mut state,
            id,
            number,
            Command::Allocate(spec(number, limits::MAX_EXTENTS)),
        )
        .unwrap();
    }
    assert_eq!(
        apply(
            &mut state,
            id,
            13,
            Command::Allocate(spec(13, limits::MAX_EXTENTS + 1))
        ),
        Err(Status::Invalid)
    );
    for number in 14..=25 {
        let name = spec(number - 13, 0).name.unwrap();
        apply(
            &mut state,
            id,
            number,
            Command::Rename {
                from: name,
                to: spec(number, 0).name.unwrap(),
            },
        )
        .unwrap();
    }
    let names = Query::Names {
        prefix: String::new(),
        from: String::new(),
    };
    for query in [
        Query::Allocations { from: 0 },
        names,
        Query::Changes {
            from: (1, 0),
            all_until: u64::MAX,
        },
    ] {
        let bytes = mcomp_wire::control::encode(&state.query(&query)).len();
        assert!(
            (limits::MAX_CONTROL / 2..=limits::MAX_CONTROL).contains(&bytes),
            "{query:?}: {bytes} bytes"
        );
    }
    state.assert_invariants();
}

#[test]
fn a_soft_reference_counts_with_its_size_against_its_origin() {
    let mut harness = Harness::new();
    let mut client = harness.open(60_000);
    let spec = AllocationSpec {
        size: 100,
        name: Some("value".into()),
        ..AllocationSpec::default()
    };
    let reply = client.send(&mut harness, Command::Allocate(spec));
    assert!(matches!(reply, Some(Ok(_))));
    let total = harness.state.bytes();
    let own = harness.state.bytes_of(None);
    for _ in 0..100 {
        let name = "value".into();
        let reply = client.send(&mut harness, Command::RetainSoftly { name });
        assert!(matches!(reply, Some(Ok(_))));
    }
    let added = harness.state.bytes() - total;
    assert_eq!(harness.state.bytes_of(None) - own, added);
    assert!((30_000..100_000).contains(&added), "{added}");
    let decoded = MetadataState::decode(&harness.state.encode(), harness.state.space()).unwrap();
    assert_eq!(decoded.bytes(), harness.state.bytes());
}

/// Readers hold 75 isolated blocks, and then two pairs of adjacent blocks. A writer needs a pair.
#[test]
fn reclaiming_stops_at_the_first_fit_and_examines_only_64_readers() {
    let mut harness = Harness::new();
    harness.state = MetadataState::new(Space::new(256 * BLOCK_SIZE, 1).unwrap());
    // A session can have only a few unacknowledged commands, so each command gets its own.
    let mut run = |command: Command| {
        let mut client = harness.open(60_000);
        client.request(&mut harness, command).unwrap();
    };
    let allocate = |blocks: u64, name: String| {
        Command::Allocate(AllocationSpec {
            size: blocks * BLOCK_SIZE,
            name: Some(name),
            ..AllocationSpec::default()
        })
    };
    for block in 0..256 {
        run(allocate(1, format!("v{block}")));
    }
    for block in (0..150).step_by(2).chain([152, 153, 156, 157]) {
        let name = format!("v{block}");
        run(Command::RetainSoftly { name: name.clone() });
        run(Command::FreeNamed { name });
    }

    run(allocate(2, "pair".into()));
    let spared: Vec<u64> = harness
        .state
        .withheld()
        .map(|run| run.addr / BLOCK_SIZE)
        .collect();
    let expected: Vec<u64> = (26..150).step_by(2).chain([156, 157]).collect();
    assert_eq!(spared, expected);
}

#[test]
fn a_recovery_invalidates_children_only_if_it_loses_entries() {
    let mut harness = Harness::new();
    let mut client = harness.open(1000);
    let Allocation {
        addr, generation, ..
    } = client.allocate(&mut harness, bytes(8)).unwrap();
    let add_child = Command::AddChild {
        parent: ParentId { addr, generation },
        version: 0,
        spec: bytes(8),
    };
    client.request(&mut harness, add_child).unwrap();
    for (lost_entries, labels) in [(0, vec![]), (1, vec![LOST.0])] {
        // The log ends with a new leader's empty entry.
        let mut report = LogReport::default();
        report.end.index = harness.state.index() + 1;
        report.memory.applied = report.end.index + lost_entries;
        let state = harness.state.clone().recovered(0, &[report]);
        let child = state.children_of(addr, 0).next().unwrap();
        let found = state.allocations[&child].labels.iter();
        assert_eq!(Vec::from_iter(found.map(|(key, _)| key.as_str())), labels);
    }
}
