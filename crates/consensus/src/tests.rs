//! Tests of single nodes. Clusters are tested by `sim`, except for moved and added servers (`membership`).

mod membership;

use mcomp_wire::Space;
use mcomp_wire::meta::{Command, CommandRequest, CommandResult};
use uuid::Uuid;

use super::*;
use crate::message::{RaftMessage, kind};

fn config(id: u32, n: u32) -> NodeConfig {
    let space = Space::new(4096, n).unwrap();
    NodeConfig { id, space, spread: false, compaction: Compaction::default(), unix_ms: 0 }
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
        disk.entries.extend(ready.persist.entries);
        disk.hard_state = ready.persist.hard_state.unwrap_or(disk.hard_state);
        disk.joined |= ready.persist.joined;
        let mut batch = node.advance().unwrap();
        all.send.extend(ready.send.into_iter().chain(batch.send));
        all.replies.append(&mut batch.replies);
        all.effects.append(&mut batch.effects);
        all.readable.append(&mut batch.readable);
    }
    all
}

fn open() -> CommandRequest {
    let command = Command::OpenSession { token: Uuid::from_u128(9), ttl_ms: 1000 };
    CommandRequest::without_session(command)
}

#[test]
fn a_single_server_replies_at_once() {
    let (mut node, mut disk) = (node(config(0, 1), Recovered::default()), Recovered::default());
    run(&mut node, &mut disk);
    assert!(node.leads());
    node.submit(open());
    node.read(7);
    let batch = run(&mut node, &mut disk);
    assert!(matches!(batch.replies[0].1.as_ref().unwrap().result, CommandResult::Session { .. }));
    assert_eq!(batch.readable, [7]);
    assert!(disk.joined);
}

#[test]
fn kept_entries_do_not_trigger_compaction() {
    let compaction = Compaction { log_bytes: 100, kept_entries: 1000 };
    let mut node = node(NodeConfig { compaction, ..config(0, 1) }, Recovered::default());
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
    assert!((0..1000).take_while(&mut is_busy).count() < 1000, "the node does not become idle");
}

#[test]
fn a_restart_restores_the_state() {
    let (mut first, mut disk) = (node(config(0, 1), Recovered::default()), Recovered::default());
    run(&mut first, &mut disk);
    first.submit(open());
    run(&mut first, &mut disk);
    let mut second = node(config(0, 1), disk.clone());
    run(&mut second, &mut disk);
    assert_eq!(second.state().serial(), first.state().serial());
    assert_eq!(second.state().next_expiry_ms(), first.state().next_expiry_ms());
}

/// After a restart of all servers, the time continues from the log. The servers may not have written to it for long.
#[test]
fn the_time_in_the_log_advances_while_deadlines_exist() {
    let (mut node, mut disk) = (node(config(0, 1), Recovered::default()), Recovered::default());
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
    let command = Command::OpenSession { token: Uuid::from_u128(9), ttl_ms: 3_600_000 };
    node.submit(CommandRequest::without_session(command));
    let (opened_ms, opened) = pass(&mut node, 120..121);
    let (now_ms, index) = pass(&mut node, 121..721);
    assert!((590_000..=600_000).contains(&(now_ms - opened_ms)), "{opened_ms} to {now_ms}");
    assert!((55..=60).contains(&(index - opened)), "{} entries", index - opened);
}

/// Effects that were applied to the memory are valid again at once after a restart, even without a leader. For example,
/// a rejected fencing token is rejected again.
#[test]
fn applied_entries_are_applied_again_after_a_restart() {
    let (mut first, mut disk) = (node(config(0, 1), Recovered::default()), Recovered::default());
    run(&mut first, &mut disk);
    first.submit(open());
    run(&mut first, &mut disk);
    let applied = first.state().index();
    assert!(applied > 0);
    // The log now belongs to a server of three that is alone, and its commit index is lost.
    disk.hard_state.commit = 0;
    let alone = |recovered: Recovered| {
        let mut node = node(config(0, 3), recovered);
        run(&mut node, &mut Recovered::default());
        node.state().index()
    };
    let space = config(0, 3).space;
    assert_eq!(disk.log_id(space).unwrap(), first.state().log_id());
    assert_eq!(alone(disk.clone()), 0);
    disk.was_applied_up_to(applied);
    assert_eq!(alone(disk.clone()), applied);
    disk.was_applied_up_to(applied + 100);
    assert_eq!(disk.hard_state.commit, applied, "the commit index stays inside the log");
}

#[test]
fn a_server_without_a_log_starts_no_election() {
    let (mut node, mut disk) = (node(config(0, 3), Recovered::default()), Recovered::default());
    for _ in 0..100 {
        node.tick();
    }
    assert!(run(&mut node, &mut disk).send.is_empty());
    node.receive(RaftPeer::first(1), PeerMessage::Log(LogState::New)).unwrap();
    for _ in 0..100 {
        node.tick();
    }
    assert!(run(&mut node, &mut disk).send.is_empty(), "a majority is not enough");
    node.receive(RaftPeer::first(2), PeerMessage::Log(LogState::New)).unwrap();
    for _ in 0..100 {
        node.tick();
    }
    let sent = run(&mut node, &mut disk).send;
    assert!(sent.iter().any(|(_, message)| matches!(message, PeerMessage::Raft(_))), "it starts an election: {sent:?}");
}

/// The leader of a new cluster may die at once. By then, all others must be able to vote.
#[test]
fn a_new_cluster_elects_after_all_servers_joined() {
    let (mut node, mut disk) = (node(config(0, 3), Recovered::default()), Recovered::default());
    let others = [1, 2].map(RaftPeer::first);
    for peer in others {
        node.connected(peer);
        node.receive(peer, PeerMessage::Log(LogState::New)).unwrap();
    }
    let joined_messages =
        |batch: CommittedBatch| batch.send.into_iter().filter(|(_, message)| *message == PeerMessage::Joined);
    assert!(
        joined_messages(run(&mut node, &mut disk)).map(|(to, _)| to).eq(others),
        "the node joins and tells the others"
    );
    node.connected(others[1]);
    assert_eq!(
        joined_messages(run(&mut node, &mut disk)).count(),
        1,
        "the message is repeated, because it may be lost"
    );
    let mut starts_election = |node: &mut Node| {
        node.tick();
        run(node, &mut disk).send.iter().any(|(_, message)| matches!(message, PeerMessage::Raft(_)))
    };
    node.receive(others[0], PeerMessage::Joined).unwrap();
    assert!(!(0..5).any(|_| starts_election(&mut node)), "one server has not joined");
    node.receive(others[1], PeerMessage::Joined).unwrap();
    assert!(starts_election(&mut node));
}

#[test]
fn a_gap_in_the_log_is_rejected() {
    let entry = |index| LogEntry { index, term: 1, data: Vec::new(), change: None };
    let recovered = Recovered { entries: vec![entry(1), entry(3)], joined: true, ..Recovered::default() };
    let error = Node::new(config(0, 1), recovered, Box::new(|| 0)).unwrap_err();
    assert!(error.to_string().contains("entry 2 is missing before entry 3"), "{error}");
}

/// Each process counts its reads from the start. The index in a late reply may be older than a read with the same id.
#[test]
fn a_reply_to_the_read_of_an_earlier_process_is_ignored() {
    let (leader, mut disk) = (RaftPeer::first(1), Recovered { joined: true, ..Recovered::default() });
    let heartbeat = RaftMessage { kind: kind::HEARTBEAT, to: 1, from: 2, term: 5, ..RaftMessage::default() };
    let mut start_and_read = |random: u128| {
        let mut node = Node::new(config(0, 3), disk.clone(), Box::new(move || random)).unwrap();
        node.receive(leader, PeerMessage::Raft(Box::new(heartbeat.clone()))).unwrap();
        node.read(1);
        let entries = run(&mut node, &mut disk).send.into_iter().find_map(|(_, message)| match message {
            PeerMessage::Raft(message) if message.kind == kind::READ_INDEX => Some(message.entries),
            _ => None,
        });
        (node, RaftMessage { kind: kind::READ_INDEX_RESPONSE, entries: entries.unwrap(), ..heartbeat.clone() })
    };
    let ((_, late), (mut node, own)) = (start_and_read(1), start_and_read(2));
    for (reply, readable) in [(late, &[][..]), (own, &[1])] {
        node.receive(leader, PeerMessage::Raft(Box::new(reply))).unwrap();
        assert_eq!(run(&mut node, &mut disk).readable, readable);
    }
}

/// One message with the highest term would end all elections for ever.
#[test]
fn messages_with_impossible_numbers_have_no_effect() {
    let mut disk = Recovered { joined: true, ..Recovered::default() };
    let mut node = node(config(0, 3), disk.clone());
    let sender = RaftPeer::first(1);
    let valid = RaftMessage { kind: kind::HEARTBEAT, to: 1, from: 2, term: 5, ..RaftMessage::default() };
    let entry = LogEntry { index: 1, term: 6, data: Vec::new(), change: None };
    let append = RaftMessage { kind: kind::APPEND, ..valid.clone() };
    for invalid in [
        RaftMessage { term: u64::MAX, ..valid.clone() },
        RaftMessage { term: 0, ..valid.clone() },
        RaftMessage { commit: u64::MAX, ..valid.clone() },
        RaftMessage { priority: -1, ..valid.clone() },
        RaftMessage { kind: kind::SNAPSHOT, ..valid.clone() },
        RaftMessage { kind: kind::READ_INDEX, term: 0, ..valid.clone() },
        RaftMessage { log_term: 7, ..append.clone() },
        RaftMessage { entries: vec![entry.clone()], ..append.clone() },
        RaftMessage { entries: vec![LogEntry { term: 5, data: vec![1], ..entry }], ..append },
    ] {
        let received = node.receive(sender, PeerMessage::Raft(Box::new(invalid.clone())));
        assert!(matches!(received, Err(ReceiveError::Invalid(_))), "{invalid:?}");
    }
    run(&mut node, &mut disk);
    assert_eq!(disk.hard_state.term, 0);
    node.receive(sender, PeerMessage::Raft(Box::new(valid))).unwrap();
    run(&mut node, &mut disk);
    assert_eq!(disk.hard_state.term, 5);
}

#[test]
fn sender_and_receiver_of_a_message_are_checked() {
    let (mut node, mut disk) = (node(config(0, 3), Recovered::default()), Recovered::default());
    for peer in [1, 2] {
        node.receive(RaftPeer::first(peer), PeerMessage::Log(LogState::New)).unwrap();
    }
    for _ in 0..20 {
        node.tick();
    }
    let is_for_two =
        |(to, message): &(RaftPeer, PeerMessage)| to.server == 2 && matches!(message, PeerMessage::Raft(_));
    let (to, message) = run(&mut node, &mut disk).send.into_iter().find(is_for_two).unwrap();
    let bytes = message.encode();
    assert_eq!(PeerMessage::decode(&bytes, RaftPeer::first(0), to.server).unwrap(), message);
    assert!(PeerMessage::decode(&bytes, RaftPeer::first(1), to.server).is_err(), "another sender");
    let moved = RaftPeer { server: 0, address_version: 1 };
    assert!(PeerMessage::decode(&bytes, moved, to.server).is_err(), "another address version of the sender");
    assert!(PeerMessage::decode(&bytes, RaftPeer::first(0), 1).is_err(), "another receiver");
    for at in 0..bytes.len() {
        // Damage gives an error or another message, but no panic.
        let mut damaged = bytes.clone();
        damaged[at] ^= 0xff;
        let _ = PeerMessage::decode(&damaged, RaftPeer::first(0), to.server);
        assert!(PeerMessage::decode(&bytes[..at], RaftPeer::first(0), to.server).is_err());
    }
}
