//! Targets for the metadata: requests of clients, messages between servers, log entries, and whole
//! states.
//!
//! Servers append the command of a client to the log unchanged, and apply it. So no command may
//! break an invariant of the state.

use std::collections::BTreeMap;

use mcomp_consensus::wal::{decode_records, encode_record};
use mcomp_consensus::{
    Compaction, Disk, HardState, LogEntry, Node, NodeConfig, PeerMessage, PersistBatch, RaftPeer,
    Recovered,
};
use mcomp_meta::{Entry, MetadataState, Stamp};
use mcomp_wire::control::{AwaitApplied, decode, encode};
use mcomp_wire::members::{ListPosition, ServerLocation, VersionRange};
use mcomp_wire::meta::{
    Allocation, AllocationSpec, Command, CommandReply, CommandRequest, CommandResult, FIRST_WAIT,
    Fence, OnLoss, Owner, PeerFragment, Publication, Query, QueryResult, Replaces,
};
use mcomp_wire::recover::{LogReport, RecoverStep};
use mcomp_wire::{ClusterSize, Space};
use uuid::Uuid;

use crate::Seed;
use crate::control::check;

/// The address space of all states: three servers of 64 KiB.
pub(crate) fn space() -> Space {
    Space::new(64 << 10, 3).expect("a small space")
}

/// The member of Raft for a server.
pub(crate) fn peer(server: u32) -> RaftPeer {
    RaftPeer { server, disk: 1 }
}

/// The servers of all states.
pub(crate) fn listed() -> Vec<ServerLocation> {
    (0..3)
        .map(|server| ServerLocation::at(&format!("host{server}:7001")))
        .collect()
}

fn reports() -> Vec<LogReport> {
    let report = |(server, location)| LogReport {
        server,
        location,
        disk: 1,
        ..LogReport::default()
    };
    (0..).zip(listed()).map(report).collect()
}

/// The state with which a log of these servers begins.
pub(crate) fn first_state() -> MetadataState {
    let mut state = MetadataState::new(space());
    state
        .bootstrap(
            ListPosition {
                log_number: 1,
                index: 1,
            },
            Stamp::default(),
            &listed(),
            &reports(),
        )
        .expect("all servers are listed");
    state
}

/// A disk without a log.
pub(crate) fn empty_disk() -> Recovered {
    Recovered {
        disk: Disk {
            id: 1,
            ..Disk::default()
        },
        ..Recovered::default()
    }
}

/// A command, a query, or a reply. The first byte selects the type, and the body follows.
pub fn metadata_message(data: &[u8]) {
    const CHECKS: &[fn(&[u8])] = &[
        |body| _ = check::<CommandRequest>(body),
        |body| _ = check::<CommandReply>(body),
        |body| _ = check::<Query>(body),
        |body| _ = check::<QueryResult>(body),
        |body| _ = check::<AwaitApplied>(body),
        |body| _ = check::<RecoverStep>(body),
    ];
    let Some((which, body)) = data.split_first() else {
        return;
    };
    CHECKS[usize::from(*which) % CHECKS.len()](body);
}

/// The seeds of [`metadata_message`].
pub fn metadata_message_seeds() -> Vec<Seed> {
    let word = |which: u8, body: Vec<u8>| [&[which][..], &body].concat();
    let state = a_state();
    let questions = [
        ("allocations", Query::Allocations { from: 0 }),
        (
            "named",
            Query::Named {
                name: "table".into(),
            },
        ),
        (
            "names",
            Query::Names {
                prefix: "ta".into(),
                from: "tab".into(),
            },
        ),
        (
            "changes",
            Query::Changes {
                from: (1, 0),
                all_until: 3,
            },
        ),
        ("space", Query::Space),
        (
            "locks",
            Query::Locks {
                from: String::new(),
            },
        ),
        ("consensus", Query::Consensus),
        ("members", Query::Members),
        ("snapshots", Query::Snapshots),
        ("local_members", Query::LocalMembers),
    ];
    let mut seeds: Vec<Seed> = questions
        .iter()
        .map(|(name, query)| (*name, word(3, encode(&state.query(query)))))
        .collect();
    seeds.extend(
        a_story()
            .into_iter()
            .filter_map(|(name, entry)| Some((name, word(0, encode(&entry.request?))))),
    );
    seeds.push((
        "told",
        word(
            1,
            encode(&CommandReply {
                index: 300,
                result: CommandResult::Locked {
                    id: id(1),
                    fence: 9,
                },
                ended_on: vec![0, 1],
            }),
        ),
    ));
    seeds.push(("query", word(2, encode(&Query::Leased { lease: id(4) }))));
    seeds.push((
        "await",
        word(
            4,
            encode(&AwaitApplied {
                index: 300,
                home: Some(2),
                within: Some(vec![16..32, 4096..8192]),
            }),
        ),
    ));
    seeds.push((
        "recover",
        word(5, encode(&RecoverStep::Bootstrap(reports()))),
    ));
    seeds
}

/// Data before a body: a fencing token, or the fields of a message fragment. Each value has one
/// encoding.
pub fn fence(data: &[u8]) {
    if let Ok((fence, rest)) = Fence::parse(data) {
        assert_eq!([&fence.emit()[..], rest].concat(), data);
    }
    if let Ok((generation, rest)) = mcomp_wire::Generation::parse(data) {
        assert_eq!([&generation.emit()[..], rest].concat(), data);
    }
    if let Ok(part) = PeerFragment::parse(data) {
        let mut emitted = Vec::new();
        part.emit(&mut emitted);
        assert_eq!(emitted, data);
    }
}

/// The seeds of [`fence`].
pub fn fence_seeds() -> Vec<Seed> {
    let mut part = Vec::new();
    PeerFragment {
        from: 2,
        more: true,
        bytes: b"a part",
    }
    .emit(&mut part);
    let fence = Fence {
        id: id(1),
        number: 772,
    }
    .emit();
    vec![
        ("fence", [&fence[..], &[0; 8], b"hi"].concat()),
        ("fence_alone", fence.to_vec()),
        ("part", part),
    ]
}

/// A message between servers: the sender with its disk, the receiver, then the message.
pub fn peer_message(data: &[u8]) {
    let &[from, to, ref bytes @ ..] = data else {
        return;
    };
    let from = RaftPeer {
        server: (from & 0x0f).into(),
        disk: 1 + u64::from(from >> 4),
    };
    let Ok(message) = PeerMessage::decode(bytes, from, to.into()) else {
        return;
    };
    let again = message.encode();
    assert!(
        again.len() <= bytes.len(),
        "{} bytes became {}",
        bytes.len(),
        again.len()
    );
    assert_eq!(PeerMessage::decode(&again, from, to.into()), Ok(message));
}

/// The seeds of [`peer_message`]: one message of each kind.
pub fn peer_message_seeds() -> Vec<Seed> {
    const NAMES: [&str; 13] = [
        "other",
        "append",
        "appended",
        "vote",
        "voted",
        "image",
        "heartbeat",
        "heard",
        "read",
        "readable",
        "pre_vote",
        "pre_voted",
        "time_out",
    ];
    let request = CommandRequest {
        session: id(1),
        number: 2,
        acked_up_to: 1,
        command: Command::FreeOrphans,
        nonce: 0,
    };
    let mut said = BTreeMap::from([(
        "forward",
        [&[1, 0][..], &PeerMessage::Forward(request).encode()].concat(),
    )]);
    for (from, to, message) in a_conversation() {
        let bytes = message.encode();
        let name = match bytes[0] {
            0 => NAMES[usize::from(bytes[1])],
            2 => "has_log",
            _ => "elapsed",
        };
        said.entry(name)
            .or_insert_with(|| [&[from as u8, to as u8][..], &bytes].concat());
    }
    said.into_iter().collect()
}

/// Messages of three servers until one leads, has committed an entry, and has sent a Raft snapshot
/// to a late server.
fn a_conversation() -> Vec<(u32, u32, PeerMessage)> {
    let compaction = Compaction {
        log_bytes: 200,
        kept_entries: 0,
    };
    let node = |id: u32| {
        let settings = NodeConfig {
            id,
            space: space(),
            listed: listed(),
            replicas: 1,
            spread: false,
            compaction,
            unix_ms: 0,
        };
        let mut random = fastrand::Rng::with_seed(id.into());
        Node::new(settings, empty_disk(), Box::new(move || random.u128(..))).expect("a node")
    };
    let mut nodes: Vec<Node> = (0..3).map(node).collect();
    let (mut said, mut on_the_way) = (Vec::new(), Vec::new());
    for (from, to) in (0..3)
        .flat_map(|from| (0..3).map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
    {
        nodes[from as usize].connected(&listed()[to as usize].address, peer(to));
    }
    for round in 0..200u64 {
        for node in &mut nodes {
            node.set_time(round * 100);
            node.tick();
            node.read(round);
            let command = Command::OpenSession {
                token: Uuid::from_u128(round.into()),
                ttl_ms: 10_000,
            };
            node.submit(CommandRequest::without_session(command));
        }
        for (from, node) in (0..).zip(&mut nodes) {
            while let Some(ready) = node.ready() {
                let advanced = node.advance().expect("its own bytes");
                on_the_way.extend(
                    ready
                        .send
                        .into_iter()
                        .chain(advanced.send)
                        .map(|(to, message)| (from, to.server, message)),
                );
            }
        }
        for (from, to, message) in on_the_way.drain(..) {
            // One server is disconnected for some time, and then needs a Raft snapshot.
            let is_disconnected = (30..100).contains(&round) && (from == 2 || to == 2);
            if !is_disconnected {
                nodes[to as usize]
                    .receive(peer(from), message.clone())
                    .expect("its own bytes");
            }
            said.push((from, to, message));
        }
    }
    said
}

/// Log entries. After each one, the invariants hold, and the state can be encoded and decoded.
pub fn metadata_entries(data: &[u8]) {
    let Ok(entries) = decode::<Vec<Entry>>(data) else {
        return;
    };
    let mut state = first_state();
    for (index, entry) in (2..).zip(entries.into_iter().take(64)) {
        state.apply(index, entry);
        state.assert_invariants();
    }
    let image = state.encode();
    let again = MetadataState::decode(&image, space()).expect("an image of our own");
    assert_eq!(again.encode(), image);
}

/// The seeds of [`metadata_entries`]: every command once, in a meaningful order.
pub fn metadata_entries_seeds() -> Vec<Seed> {
    let entries: Vec<Entry> = a_story().into_iter().map(|(_, entry)| entry).collect();
    let beginning = encode(&entries[..4].to_vec());
    vec![
        ("story", encode(&entries)),
        ("beginning", beginning),
        ("nothing", encode(&Vec::<Entry>::new())),
    ]
}

/// Lap of the seeds of [`metadata_wal`].
const LAP: u64 = 8;

/// The write-ahead log: the records of a lap have the same contents after they are written again.
pub fn metadata_wal(data: &[u8]) {
    let Some((corrected, journal)) = data.split_first() else {
        return;
    };
    let mut journal = journal.to_vec();
    if corrected & 1 != 0 {
        correct_pieces(&mut journal);
    }
    let found: Vec<PersistBatch> = decode_records(&journal, LAP).collect();
    let again: Vec<u8> = (0..)
        .zip(&found)
        .flat_map(|(number, persist)| encode_record(1, number, persist))
        .collect();
    assert_eq!(decode_records(&again, 1).collect::<Vec<_>>(), found);
}

/// Corrects the checksum of each record.
fn correct_pieces(mut journal: &mut [u8]) {
    while let Some((head, rest)) = journal.split_first_chunk_mut::<8>() {
        let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let Some(body) = rest.get(..length) else {
            return;
        };
        head[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
        journal = journal
            .get_mut((8 + length).next_multiple_of(4096)..)
            .unwrap_or_default();
    }
}

/// The seeds of [`metadata_wal`]: a complete lap, a lap that another one has partly overwritten,
/// and a lap with wrong checksums.
pub fn metadata_wal_seeds() -> Vec<Seed> {
    let entry = |index| LogEntry {
        index,
        term: 3,
        data: vec![7; 100],
        change: None,
    };
    let hard_state = Some(HardState {
        term: 3,
        vote: 1,
        commit: 1,
    });
    let batches = [
        PersistBatch {
            entries: vec![entry(1), entry(2)],
            hard_state,
            ..PersistBatch::default()
        },
        PersistBatch {
            disk: Some(empty_disk().disk),
            ..PersistBatch::default()
        },
        PersistBatch {
            entries: vec![entry(2)],
            ..PersistBatch::default()
        },
    ];
    let bytes = |lap| {
        (0..)
            .zip(&batches)
            .map(|(number, persist)| encode_record(lap, number, persist))
            .collect::<Vec<_>>()
    };
    let next = [&bytes(LAP)[..1], &bytes(LAP - 1)[1..]].concat().concat();
    let mut wrong_checksum = bytes(LAP).concat();
    wrong_checksum[4] ^= 1;
    let seed = |corrected: u8, journal: Vec<u8>| [&[corrected][..], &journal].concat();
    vec![
        ("lap", seed(0, bytes(LAP).concat())),
        ("next_lap", seed(0, next)),
        ("wrong_checksum", seed(1, wrong_checksum)),
    ]
}

/// An encoded state. If it is accepted, its invariants hold, it has one encoding, and everything in
/// it can expire.
pub fn metadata_state(data: &[u8]) {
    let Ok(mut state) = MetadataState::decode(data, space()) else {
        return;
    };
    state.assert_invariants();
    let image = state.encode();
    assert_eq!(
        MetadataState::decode(&image, space())
            .expect("an image of our own")
            .encode(),
        image
    );
    // No real log reaches the end of these counters.
    if state.index() < u64::MAX - 1 && state.serial() < u64::MAX / 2 {
        let stamp = Stamp {
            now_ms: u64::MAX,
            ..Stamp::default()
        };
        state.apply(
            state.index() + 1,
            Entry {
                stamp,
                request: None,
            },
        );
        state.assert_invariants();
        assert_eq!(state.next_expiry_ms(), None);
    }
}

/// The seeds of [`metadata_state`].
pub fn metadata_state_seeds() -> Vec<Seed> {
    vec![
        ("new", MetadataState::new(space()).encode()),
        ("used", a_state().encode()),
    ]
}

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

/// A state with one item of each kind.
pub(crate) fn a_state() -> MetadataState {
    let mut state = first_state();
    let entries = a_story().into_iter().map(|(_, entry)| entry);
    for (index, entry) in (2..).zip(entries.take(11)) {
        state.apply(index, entry);
    }
    state
}

/// Entries with names. The random bits of each entry are its number.
fn a_story() -> Vec<(&'static str, Entry)> {
    let plain = |size| AllocationSpec {
        size,
        ..AllocationSpec::default()
    };
    let labels = vec![("owner".to_owned(), "fuzz".to_owned())];
    let named = AllocationSpec {
        size: 5000,
        name: Some("table".into()),
        labels: labels.clone(),
        ..AllocationSpec::default()
    };
    let leased = AllocationSpec {
        size: 100,
        lease_ms: Some(900),
        shared: true,
        ..AllocationSpec::default()
    };
    let flexible = || {
        Command::Allocate(AllocationSpec {
            name: Some("model".into()),
            parts: vec![(0, 72 << 10), (1, 72 << 10)],
            flexible: true,
            ..plain(144 << 10)
        })
    };
    let lock = |wait_ms| Command::Acquire {
        name: "lock".into(),
        permits: 1,
        wait_ms,
    };
    let replaces = Replaces::Anything;
    let publication = Publication {
        addr: 8192,
        generation: 6,
        name: "results".into(),
        labels: Vec::new(),
        replaces,
    };
    let publish = Command::Publish(vec![publication]);
    let allocation = Allocation {
        addr: 4096,
        size: 100,
        capacity: 112,
        generation: 9,
        name: Some("table".into()),
        owner: Owner::Cluster,
        lease: None,
        labels,
        created_ms: 3,
        ready_at: 0,
        extents: Vec::new(),
    };
    let added = ServerLocation::at("10.0.0.10:7001");
    // The first two entries open sessions 1 and 2. Entry 4 grants the lease, and entry 5 makes an
    // allocation without one.
    let story = [
        (
            "open_session",
            0,
            Command::OpenSession {
                token: id(8),
                ttl_ms: 1000,
            },
        ),
        (
            "open_another",
            0,
            Command::OpenSession {
                token: id(9),
                ttl_ms: 60_000,
            },
        ),
        ("allocate_named", 1, Command::Allocate(named)),
        ("allocate_leased", 1, Command::Allocate(leased)),
        ("allocate", 1, Command::Allocate(plain(9000))),
        ("allocate_another", 1, Command::Allocate(plain(9000))),
        ("lock", 1, lock(0)),
        ("lock_later", 2, lock(500)),
        (
            "arrive",
            2,
            Command::Arrive {
                name: "barrier".into(),
                parties: 2,
                wait_ms: 500,
            },
        ),
        (
            "transfer",
            1,
            Command::Transfer {
                lease: id(4),
                to: id(2),
            },
        ),
        ("keep_alive", 1, Command::KeepAlive),
        (
            "renew",
            2,
            Command::Renew {
                lease: id(4),
                lease_ms: 500,
            },
        ),
        (
            "resize",
            1,
            Command::Resize {
                addr: 0,
                size: 300,
                generation: None,
            },
        ),
        (
            "replace",
            1,
            Command::Replace {
                from: 0,
                to: 8192,
                generation: 2,
            },
        ),
        (
            "free",
            1,
            Command::Free {
                addr: 8192,
                generation: None,
            },
        ),
        ("allocate_unnamed", 1, Command::Allocate(plain(9000))),
        (
            "retain",
            1,
            Command::Retain {
                addr: 8192,
                generation: 2,
                size: 1,
            },
        ),
        ("unretain", 2, Command::Unretain { taken_by: 1 }),
        ("publish", 1, publish),
        (
            "rename",
            2,
            Command::Rename {
                from: "results".into(),
                to: "table".into(),
            },
        ),
        (
            "free_named",
            2,
            Command::FreeNamed {
                name: "table".into(),
            },
        ),
        (
            "discard",
            1,
            Command::Discard {
                label: ("owner".into(), "fuzz".into()),
            },
        ),
        (
            "unlock",
            1,
            Command::Unlock {
                name: "lock".into(),
                taken_by: FIRST_WAIT + 7,
            },
        ),
        ("release", 2, Command::Release { lease: id(4) }),
        ("close_session", 1, Command::CloseSession),
        ("free_orphans", 2, Command::FreeOrphans),
        (
            "reset_begins",
            2,
            Command::ReplaceAllocations {
                part: 0,
                last: false,
                above: 0,
                allocations: vec![allocation],
            },
        ),
        (
            "reset_ends",
            2,
            Command::ReplaceAllocations {
                part: 1,
                last: true,
                above: 1000,
                allocations: Vec::new(),
            },
        ),
        (
            "join",
            0,
            Command::Join {
                server: 1,
                memory: id(77),
                disk: 1,
                epoch: 0,
            },
        ),
        (
            "report_memory",
            0,
            Command::ReportMemory {
                server: 1,
                memory: id(80),
                on_loss: OnLoss::Wait,
            },
        ),
        (
            "open_again",
            0,
            Command::OpenSession {
                token: id(10),
                ttl_ms: 60_000,
            },
        ),
        (
            "move",
            31,
            Command::Move {
                server: 1,
                location: Some(ServerLocation::at("10.0.0.9:7001")),
            },
        ),
        ("upgrade", 31, Command::Upgrade { version: 1 }),
        (
            "admit_target",
            0,
            Command::AdmitDisk {
                server: 1,
                address: "10.0.0.9:7001".into(),
                disk: 2,
            },
        ),
        (
            "cancel_other_attempt",
            0,
            Command::DecideMove {
                server: 1,
                attempt: 1,
                switches: false,
            },
        ),
        (
            "join_moved",
            0,
            Command::Join {
                server: 1,
                memory: id(78),
                disk: 2,
                epoch: 0,
            },
        ),
        (
            "add_server",
            31,
            Command::AddServer {
                server: 3,
                location: added.clone(),
                versions: Default::default(),
                replicas: 3,
                epoch: 2,
            },
        ),
        (
            "admit_added",
            0,
            Command::AdmitDisk {
                server: 3,
                address: added.address.clone(),
                disk: 1,
            },
        ),
        (
            "describe",
            0,
            Command::Describe {
                server: 3,
                disk: 1,
                location: added,
                versions: VersionRange::OWN,
            },
        ),
        (
            "join_added",
            0,
            Command::Join {
                server: 3,
                memory: id(79),
                disk: 1,
                epoch: 0,
            },
        ),
        (
            "copies_received",
            0,
            Command::CopiesReceived {
                server: 3,
                memory: id(79),
                shape: ClusterSize { n: 3, step: 1 },
                replicas: 3,
                epoch: 4,
            },
        ),
        (
            "allocate_split",
            31,
            Command::Allocate(AllocationSpec {
                parts: vec![(2, 8192), (0, 808)],
                ..plain(9000)
            }),
        ),
        // Neither part fits on its server. The second such allocation needs the first one's memory.
        ("allocate_flexible", 31, flexible()),
        (
            "retain_softly",
            31,
            Command::RetainSoftly {
                name: "model".into(),
            },
        ),
        (
            "free_retained",
            31,
            Command::FreeNamed {
                name: "model".into(),
            },
        ),
        ("reclaim", 31, flexible()),
    ];
    let entries = (1..).zip(story).map(|(at, (name, session, command))| {
        let stamp = Stamp {
            now_ms: at * 50,
            random: id(at.into()),
            spread: at % 2 == 0,
        };
        let number = if command.may_wait() {
            FIRST_WAIT + at
        } else {
            at
        };
        let request = Some(CommandRequest {
            session: id(session),
            number,
            acked_up_to: at - 1,
            command,
            nonce: 0,
        });
        (name, Entry { stamp, request })
    });
    entries.collect()
}
