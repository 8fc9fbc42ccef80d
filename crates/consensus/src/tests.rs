//! Tests of single nodes. Clusters are tested by `sim`.

use mcomp_wire::Space;
use mcomp_wire::members::ServerLocation;
use mcomp_wire::meta::{Command, CommandRequest, CommandResult};
use uuid::Uuid;

use super::*;
use crate::message::{RaftMessage, kind};

fn config(id: u32, n: u32) -> NodeConfig {
    let space = Space::new(4096, n).unwrap();
    let listed = (0..n)
        .map(|server| ServerLocation::at(&format!("h{server}:1")))
        .collect();
    NodeConfig {
        id,
        space,
        listed,
        replicas: 1,
        spread: false,
        compaction: Compaction::DEFAULT,
        unix_ms: 0,
    }
}

fn node(config: NodeConfig, recovered: Recovered) -> Node {
    let mut number = 0;
    let random = Box::new(move || {
        number += 1;
        number
    });
    Node::new(config, recovered, random).unwrap()
}

/// Runs all batches, and stores their changes.
fn run(node: &mut Node, disk: &mut Recovered) -> CommittedBatch {
    let mut all = CommittedBatch::default();
    while let Some(ready) = node.ready() {
        disk.snapshot = ready.persist.snapshot.or(disk.snapshot.take());
        disk.entries.extend(ready.persist.entries);
        let forgotten = ready.persist.forget_up_to.unwrap_or(0);
        disk.entries.retain(|entry| entry.index > forgotten);
        disk.hard_state = ready.persist.hard_state.unwrap_or(disk.hard_state);
        disk.disk = ready.persist.disk.unwrap_or(disk.disk);
        let mut batch = node.advance().unwrap();
        all.send.extend(ready.send.into_iter().chain(batch.send));
        all.replies.append(&mut batch.replies);
        all.effects.append(&mut batch.effects);
        all.readable.append(&mut batch.readable);
    }
    all
}

/// The other servers of a cluster of three.
const OTHERS: [RaftPeer; 2] = [
    RaftPeer {
        server: 1,
        disk: 11,
    },
    RaftPeer {
        server: 2,
        disk: 12,
    },
];

/// Lets a server tell the node that it never had a log.
fn reply_as_new(node: &mut Node, peer: RaftPeer) {
    node.connected(&format!("h{}:1", peer.server), peer);
    node.receive(peer, PeerMessage::Log(LogState::New)).unwrap();
}

/// The disk of server 0 after it has founded a cluster of three, and the messages that it has sent.
fn founded() -> (Recovered, Vec<(RaftPeer, PeerMessage)>) {
    let (mut node, mut disk) = (
        node(config(0, 3), Recovered::default()),
        Recovered::default(),
    );
    for peer in OTHERS {
        reply_as_new(&mut node, peer);
    }
    let sent = run(&mut node, &mut disk).send;
    (disk, sent)
}

/// A heartbeat of server 1 in term 5 for server 0 with this disk.
fn heartbeat(disk: &Recovered) -> RaftMessage {
    let (to, from) = (
        RaftPeer {
            server: 0,
            disk: disk.disk.id,
        }
        .raft_id(),
        OTHERS[0].raft_id(),
    );
    RaftMessage {
        kind: kind::HEARTBEAT,
        to,
        from,
        term: 5,
        log_number: 1,
        ..RaftMessage::default()
    }
}

fn open() -> CommandRequest {
    let command = Command::OpenSession {
        token: Uuid::from_u128(9),
        ttl_ms: 1000,
    };
    CommandRequest::without_session(command)
}

#[test]
fn a_single_server_replies_at_once() {
    let (mut node, mut disk) = (
        node(config(0, 1), Recovered::default()),
        Recovered::default(),
    );
    run(&mut node, &mut disk);
    assert!(node.leads());
    node.submit(open());
    node.read(7);
    let batch = run(&mut node, &mut disk);
    assert!(matches!(
        batch.replies[0].1.as_ref().unwrap().result,
        CommandResult::Session { .. }
    ));
    assert_eq!(batch.readable, [7]);
    assert!(node.is_ready());
}

#[test]
fn kept_entries_do_not_trigger_compaction() {
    let compaction = Compaction {
        log_bytes: 100,
        kept_entries: 1000,
    };
    let mut node = node(
        NodeConfig {
            compaction,
            ..config(0, 1)
        },
        Recovered::default(),
    );
    run(&mut node, &mut Recovered::default());
    for number in 1..=100 {
        node.submit(CommandRequest {
            session: Uuid::nil(),
            number,
            acked_up_to: 0,
            command: Command::FreeOrphans,
            nonce: 0,
        });
    }
    let mut is_busy = |_: &u32| node.ready().map(|_| node.advance().unwrap()).is_some();
    assert!(
        (0..1000).take_while(&mut is_busy).count() < 1000,
        "the node does not become idle"
    );
}

#[test]
fn a_slow_log_holds_only_the_last_two_minutes() {
    let mut node = node(config(0, 1), Recovered::default());
    let mut disk = Recovered::default();
    run(&mut node, &mut disk);
    let mut lengths = Vec::new();
    for _second in 0..600 {
        for _ in 0..1000 / crate::TICK_MS {
            node.tick();
        }
        node.submit(open());
        run(&mut node, &mut disk);
        lengths.push(disk.entries.len());
    }
    let settled = &lengths[120..];
    assert_eq!(settled.iter().min(), Some(&60));
    assert_eq!(settled.iter().max(), Some(&119));
}

#[test]
fn a_restart_restores_the_state() {
    let (mut first, mut disk) = (
        node(config(0, 1), Recovered::default()),
        Recovered::default(),
    );
    run(&mut first, &mut disk);
    first.submit(open());
    run(&mut first, &mut disk);
    let mut second = node(config(0, 1), disk.clone());
    run(&mut second, &mut disk);
    assert_eq!(second.state().serial(), first.state().serial());
    assert_eq!(
        second.state().next_expiry_ms(),
        first.state().next_expiry_ms()
    );
}

/// After a restart of all servers, the time continues from the log. The servers may not have
/// written to it for long.
#[test]
fn the_time_in_the_log_advances_while_deadlines_exist() {
    let (mut node, mut disk) = (
        node(config(0, 1), Recovered::default()),
        Recovered::default(),
    );
    let mut pass = |node: &mut Node, seconds: std::ops::Range<u64>| {
        for second in seconds {
            node.set_time(second * 1000);
            node.tick();
            run(node, &mut disk);
        }
        (node.state().now_ms(), node.state().index())
    };
    let (_, idle) = pass(&mut node, 0..60);
    assert_eq!(pass(&mut node, 60..120).1, idle, "there are no deadlines");
    let command = Command::OpenSession {
        token: Uuid::from_u128(9),
        ttl_ms: 3_600_000,
    };
    node.submit(CommandRequest::without_session(command));
    let (opened_ms, opened) = pass(&mut node, 120..121);
    let (now_ms, index) = pass(&mut node, 121..721);
    assert!(
        (590_000..=600_000).contains(&(now_ms - opened_ms)),
        "{opened_ms} to {now_ms}"
    );
    assert!(
        (55..=60).contains(&(index - opened)),
        "{} entries",
        index - opened
    );
}

/// Effects that were applied to the memory are valid again at once after a restart, even without a
/// leader. For example, a rejected fencing token is rejected again.
#[test]
fn applied_entries_are_applied_again_after_a_restart() {
    let (mut disk, _) = founded();
    disk.entries = (2..=3)
        .map(|index| LogEntry {
            index,
            term: 1,
            data: Vec::new(),
            change: None,
        })
        .collect();
    let alone = |recovered: Recovered| {
        let mut node = node(config(0, 3), recovered);
        run(&mut node, &mut Recovered::default());
        node.state().index()
    };
    assert_eq!(alone(disk.clone()), 1);
    disk.was_applied_up_to(3);
    assert_eq!(alone(disk.clone()), 3);
    disk.was_applied_up_to(100);
    assert_eq!(
        disk.hard_state.commit, 3,
        "the commit index stays inside the log"
    );
}

#[test]
fn only_server_0_founds_and_only_with_all_replies() {
    for (id, replies, founds) in [
        (0, &OTHERS[..1], false),
        (0, &OTHERS, true),
        (1, &[RaftPeer { server: 0, disk: 9 }, OTHERS[1]], false),
    ] {
        let mut node = node(config(id, 3), Recovered::default());
        for peer in replies {
            reply_as_new(&mut node, *peer);
        }
        for _ in 0..100 {
            node.tick();
        }
        let sent = run(&mut node, &mut Recovered::default()).send;
        assert_eq!(
            sent.iter()
                .any(|(_, message)| matches!(message, PeerMessage::Raft(_))),
            founds,
            "{sent:?}"
        );
    }
}

#[test]
fn a_gap_in_the_log_is_rejected() {
    let entry = |index| LogEntry {
        index,
        term: 1,
        data: Vec::new(),
        change: None,
    };
    let recovered = Recovered {
        entries: vec![entry(2), entry(4)],
        ..founded().0
    };
    let error = Node::new(config(0, 3), recovered, Box::new(|| 0)).unwrap_err();
    assert!(
        error
            .to_string()
            .contains("entry 3 is missing before entry 4"),
        "{error}"
    );
}

/// Each process counts its reads from the start. The index in a late reply may be older than a read
/// with the same id.
#[test]
fn a_reply_to_the_read_of_an_earlier_process_is_ignored() {
    let (leader, mut disk) = (OTHERS[0], founded().0);
    let heartbeat = heartbeat(&disk);
    let mut start_and_read = |random: u128| {
        let mut node = Node::new(config(0, 3), disk.clone(), Box::new(move || random)).unwrap();
        node.receive(leader, PeerMessage::Raft(Box::new(heartbeat.clone())))
            .unwrap();
        node.read(1);
        let entries = run(&mut node, &mut disk)
            .send
            .into_iter()
            .find_map(|(_, message)| match message {
                PeerMessage::Raft(message) if message.kind == kind::READ_INDEX => {
                    Some(message.entries)
                }
                _ => None,
            });
        (
            node,
            RaftMessage {
                kind: kind::READ_INDEX_RESPONSE,
                entries: entries.unwrap(),
                ..heartbeat.clone()
            },
        )
    };
    let ((_, late), (mut node, own)) = (start_and_read(1), start_and_read(2));
    for (reply, readable) in [(late, &[][..]), (own, &[1])] {
        node.receive(leader, PeerMessage::Raft(Box::new(reply)))
            .unwrap();
        assert_eq!(run(&mut node, &mut disk).readable, readable);
    }
}

/// One message with the highest term would end all elections for ever.
#[test]
fn messages_with_impossible_numbers_have_no_effect() {
    let (sender, mut disk) = (OTHERS[0], founded().0);
    let mut node = node(config(0, 3), disk.clone());
    let valid = heartbeat(&disk);
    node.receive(
        sender,
        PeerMessage::Raft(Box::new(RaftMessage {
            term: 4,
            ..valid.clone()
        })),
    )
    .unwrap();
    let entry = LogEntry {
        index: 2,
        term: 6,
        data: Vec::new(),
        change: None,
    };
    let append = RaftMessage {
        kind: kind::APPEND,
        index: 1,
        log_term: 1,
        ..valid.clone()
    };
    for invalid in [
        RaftMessage {
            term: u64::MAX,
            ..valid.clone()
        },
        RaftMessage {
            term: 0,
            ..valid.clone()
        },
        RaftMessage {
            commit: u64::MAX,
            ..valid.clone()
        },
        RaftMessage {
            commit: 2,
            ..valid.clone()
        },
        RaftMessage {
            kind: kind::SNAPSHOT,
            ..valid.clone()
        },
        RaftMessage {
            kind: kind::READ_INDEX,
            term: 0,
            ..valid.clone()
        },
        RaftMessage {
            log_term: 0,
            ..append.clone()
        },
        RaftMessage {
            entries: vec![entry.clone()],
            ..append.clone()
        },
        RaftMessage {
            entries: vec![LogEntry {
                term: 5,
                data: vec![1],
                ..entry
            }],
            ..append
        },
    ] {
        let received = node.receive(sender, PeerMessage::Raft(Box::new(invalid.clone())));
        assert!(received.is_err(), "{invalid:?}");
    }
    for ignored in [
        RaftMessage {
            log_number: 2,
            ..valid.clone()
        },
        RaftMessage {
            to: valid.to + (1 << 16),
            ..valid.clone()
        },
    ] {
        node.receive(sender, PeerMessage::Raft(Box::new(ignored)))
            .unwrap();
    }
    run(&mut node, &mut disk);
    assert_eq!(disk.hard_state.term, 4);
    node.receive(sender, PeerMessage::Raft(Box::new(valid)))
        .unwrap();
    run(&mut node, &mut disk);
    assert_eq!(disk.hard_state.term, 5);
}

#[test]
fn a_heartbeat_of_an_earlier_term_proves_no_old_copy() {
    let mut disk = founded().0;
    disk.hard_state.term = 5;
    for (term, is_old_copy) in [(4, false), (5, true)] {
        let mut node = Node::new(config(0, 3), disk.clone(), Box::new(|| 77)).unwrap();
        let message = RaftMessage {
            term,
            commit: 2,
            ..heartbeat(&disk)
        };
        assert_eq!(
            node.receive(OTHERS[0], PeerMessage::Raft(Box::new(message)))
                .is_ok(),
            is_old_copy
        );
        assert_eq!(node.has_log(), !is_old_copy);
    }
}

#[test]
fn sender_and_receiver_of_a_message_are_checked() {
    let (disk, sent) = founded();
    let own = RaftPeer {
        server: 0,
        disk: disk.disk.id,
    };
    let is_for_two = |(to, message): &(RaftPeer, PeerMessage)| {
        to.server == 2 && matches!(message, PeerMessage::Raft(_))
    };
    let (to, message) = sent.into_iter().find(is_for_two).unwrap();
    let bytes = message.encode();
    assert_eq!(
        PeerMessage::decode(&bytes, own, to.server).unwrap(),
        message
    );
    assert!(
        PeerMessage::decode(&bytes, OTHERS[0], to.server).is_err(),
        "another sender"
    );
    let successor = RaftPeer {
        disk: own.disk + 1,
        ..own
    };
    assert!(
        PeerMessage::decode(&bytes, successor, to.server).is_err(),
        "another disk of the sender"
    );
    assert!(
        PeerMessage::decode(&bytes, own, 1).is_err(),
        "another receiver"
    );
    for at in 0..bytes.len() {
        // Damage gives an error or another message, but no panic.
        let mut damaged = bytes.clone();
        damaged[at] ^= 0xff;
        let _ = PeerMessage::decode(&damaged, own, to.server);
        assert!(PeerMessage::decode(&bytes[..at], own, to.server).is_err());
    }
}
