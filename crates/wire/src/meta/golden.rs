//! Golden tests that pin the encoding of the metadata's commands, queries and results. These bytes
//! are specified in `docs/internals/protocol.md` and stored in existing logs on disk, so they must
//! not change.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::{
    Allocation, AllocationChange, AllocationSpec, ChangesReport, ChildrenPage, Command,
    CommandReply, CommandRequest, CommandResult, ConsensusReport, Extent, Lease, LockReport,
    Member, MembersReport, OnLoss, Owner, ParentId, PastCommand, Publication, Query, QueryResult,
    Replaces, SessionOrigin, SessionReport, SpaceReport,
};
use crate::control::{decode, encode};
use crate::lineage::SnapshotRecords;
use crate::members::{
    ListPosition, RemovalCheck, RemovedServer, ServerLocation, ServerMove, ServerRecord,
    VersionRange,
};
use crate::{ClusterSize, Malformed};

/// The UUID used throughout these tests. `ID_BYTES` is its encoding.
const ID: Uuid = Uuid::from_bytes([7; 16]);
const ID_BYTES: &[u8] = &[16, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7];

/// Asserts that `value` encodes to the concatenation of `parts`, that those bytes decode back to
/// `value`, and that every truncation of them is rejected.
fn same<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, parts: &[&[u8]]) {
    let bytes = parts.concat();
    assert_eq!(encode(value), bytes, "{value:?}");
    assert_eq!(decode::<T>(&bytes).as_ref(), Ok(value));
    for len in 0..bytes.len() {
        let truncated = decode::<T>(&bytes[..len]);
        assert_eq!(truncated, Err(Malformed::Short), "{len} bytes of {value:?}");
    }
}

fn a_lease() -> Lease {
    Lease {
        id: ID,
        fence: 300,
        deadline_ms: 2000,
        remaining_ms: 5,
        shared: true,
    }
}

const LEASE_BYTES: &[&[u8]] = &[ID_BYTES, &[0xac, 2], &[0xd0, 0x0f], &[5], &[1]];

fn an_allocation() -> Allocation {
    Allocation {
        addr: 4096,
        size: 100,
        capacity: 112,
        generation: 9,
        name: Some("a".into()),
        owner: Owner::Session(ID),
        lease: Some(a_lease()),
        labels: vec![("k".into(), "v".into())],
        created_ms: 3,
        ready_at: 4,
        extents: vec![Extent { addr: 5, size: 300 }],
    }
}

fn allocation_bytes() -> Vec<u8> {
    let head: &[&[u8]] = &[
        &[0x80, 0x20],
        &[100],
        &[112],
        &[9],
        &[1, 1, b'a'],
        &[0],
        ID_BYTES,
        &[1],
    ];
    let tail: &[&[u8]] = &[&[1, 1, b'k', 1, b'v'], &[3], &[4], &[1, 5, 0xac, 2]];
    [head.concat(), LEASE_BYTES.concat(), tail.concat()].concat()
}

#[test]
fn golden_ask() {
    let ask = CommandRequest {
        session: ID,
        number: 300,
        acked_up_to: 2,
        command: Command::KeepAlive,
        nonce: 9,
    };
    same(&ask, &[ID_BYTES, &[0xac, 2], &[2], &[1], &[9]]);
}

#[test]
fn golden_commands() {
    same(
        &Command::OpenSession {
            token: ID,
            ttl_ms: 10_000,
        },
        &[&[0], ID_BYTES, &[0x90, 0x4e]],
    );
    same(&Command::KeepAlive, &[&[1]]);
    same(&Command::CloseSession, &[&[2]]);
    same(
        &Command::Allocate(AllocationSpec {
            size: 300,
            ..AllocationSpec::default()
        }),
        &[&[3], &[0xac, 2], &[0; 7]],
    );
    let labels = vec![("k".into(), "v".into())];
    let name = Some("ab".into());
    let avoid = vec![1, 300];
    let full = AllocationSpec {
        size: 1,
        name,
        lease_ms: Some(500),
        shared: true,
        labels,
        avoid,
        parts: vec![(2, 1)],
        flexible: true,
    };
    same(
        &Command::Allocate(full),
        &[
            &[3],
            &[1],
            &[1, 2, b'a', b'b'],
            &[1, 0xf4, 3],
            &[1],
            &[1, 1, b'k', 1, b'v'],
            &[2, 1, 0xac, 2],
            &[1, 2, 1],
            &[1],
        ],
    );
    same(
        &Command::Free {
            addr: 4096,
            generation: None,
        },
        &[&[4], &[0x80, 0x20], &[0]],
    );
    same(
        &Command::Free {
            addr: 16,
            generation: Some(9),
        },
        &[&[4], &[16], &[1, 9]],
    );
    same(
        &Command::Resize {
            addr: 16,
            size: 200,
            generation: Some(9),
        },
        &[&[5], &[16], &[0xc8, 1], &[1, 9]],
    );
    same(
        &Command::Replace {
            from: 16,
            to: 32,
            generation: 9,
        },
        &[&[6], &[16], &[32], &[9]],
    );
    same(
        &Command::Renew {
            lease: ID,
            lease_ms: 500,
        },
        &[&[7], ID_BYTES, &[0xf4, 3]],
    );
    same(&Command::Release { lease: ID }, &[&[8], ID_BYTES]);
    same(
        &Command::Transfer { lease: ID, to: ID },
        &[&[9], ID_BYTES, ID_BYTES],
    );
    same(
        &Command::Acquire {
            name: "l".into(),
            permits: 2,
            wait_ms: 500,
        },
        &[&[10], &[1, b'l'], &[2], &[0xf4, 3]],
    );
    same(
        &Command::Unlock {
            name: "l".into(),
            taken_by: 300,
        },
        &[&[11], &[1, b'l'], &[0xac, 2]],
    );
    same(
        &Command::Arrive {
            name: "b".into(),
            parties: 3,
            wait_ms: 0,
        },
        &[&[12], &[1, b'b'], &[3], &[0]],
    );
    same(&Command::FreeOrphans, &[&[13]]);
    same(&Command::Reclaim, &[&[39]]);
    let origin = SessionOrigin::Address([10, 0, 0, 9].into());
    same(
        &Command::OpenSessionFrom {
            token: ID,
            ttl_ms: 500,
            origin,
        },
        &[&[19], ID_BYTES, &[0xf4, 3], &[0, 0, 10, 0, 0, 9]],
    );
    same(&Command::EndSession { session: ID }, &[&[20], ID_BYTES]);
    let labels = vec![("k".into(), "v".into())];
    let replaces = Replaces::Generation(7);
    same(
        &Command::Publish(vec![Publication {
            addr: 300,
            generation: 9,
            name: "ab".into(),
            labels,
            replaces,
        }]),
        &[
            &[22, 1],
            &[0xac, 2],
            &[9],
            &[2, b'a', b'b'],
            &[1, 1, b'k', 1, b'v'],
            &[2, 7],
        ],
    );
    same(&Replaces::Nothing, &[&[0]]);
    same(&Replaces::Anything, &[&[1]]);
    same(
        &Command::Retain {
            addr: 300,
            generation: 9,
            size: 7,
        },
        &[&[23], &[0xac, 2], &[9], &[7]],
    );
    same(
        &Command::Record(crate::lineage::SnapshotEvent::Recovering(true)),
        &[&[29], &[2, 1]],
    );
    same(&Command::Unretain { taken_by: 300 }, &[&[24], &[0xac, 2]]);
    same(
        &Command::RetainSoftly { name: "a".into() },
        &[&[36], &[1, b'a']],
    );
    same(&Command::ReportCopy, &[&[25]]);
    same(
        &Command::Rename {
            from: "a".into(),
            to: "b".into(),
        },
        &[&[26], &[1, b'a'], &[1, b'b']],
    );
    same(
        &Command::FreeNamed { name: "a".into() },
        &[&[27], &[1, b'a']],
    );
    same(
        &Command::Discard {
            label: ("k".into(), "v".into()),
        },
        &[&[28], &[1, b'k'], &[1, b'v']],
    );
    let part = Command::ReplaceAllocations {
        part: 7,
        last: true,
        above: 300,
        allocations: vec![an_allocation()],
    };
    same(
        &part,
        &[&[14], &[7], &[1], &[0xac, 2], &[1], &allocation_bytes()],
    );
    let join = Command::Join {
        server: 2,
        memory: ID,
        disk: 300,
        epoch: 5,
    };
    same(&join, &[&[15], &[2], ID_BYTES, &[0xac, 2], &[5]]);
    let location = ServerLocation::at("h:1");
    let at = b"\x03h:1\x00\x01h";
    same(
        &Command::Move {
            server: 2,
            location: None,
        },
        &[&[16], &[2], &[0]],
    );
    same(
        &Command::Move {
            server: 2,
            location: Some(location.clone()),
        },
        &[&[16], &[2], &[1], at],
    );
    let versions = VersionRange { min: 3, max: 4 };
    let add = Command::AddServer {
        server: 3,
        location: location.clone(),
        versions,
        replicas: 5,
        epoch: 300,
    };
    same(&add, &[&[17], &[3], at, &[3, 4], &[5, 0xac, 2]]);
    let describe = Command::Describe {
        server: 2,
        disk: 7,
        location,
        versions,
    };
    same(&describe, &[&[30], &[2, 7], at, &[3, 4]]);
    same(
        &Command::DecideMove {
            server: 2,
            attempt: 9,
            switches: true,
        },
        &[&[34], &[2, 9, 1]],
    );
    same(
        &Command::AdmitDisk {
            server: 2,
            address: "h:1".into(),
            disk: 7,
        },
        &[&[31], &[2, 3], b"h:1", &[7]],
    );
    same(&Command::Upgrade { version: 300 }, &[&[35], &[0xac, 2]]);
    let received = Command::CopiesReceived {
        server: 3,
        memory: ID,
        shape: ClusterSize { n: 300, step: 1 },
        replicas: 5,
        epoch: 300,
    };
    same(
        &received,
        &[&[18], &[3], ID_BYTES, &[0xac, 2, 1, 5, 0xac, 2]],
    );
    let remove = Command::RemoveServer {
        server: 3,
        replicas: 5,
        discard: true,
        epoch: 300,
    };
    same(&remove, &[&[32], &[3, 5, 1], &[0xac, 2]]);
    same(
        &Command::RemovalChecked {
            server: 3,
            epoch: 5,
            written: Some(300),
        },
        &[&[33], &[3, 5], &[1, 0xac, 2]],
    );
    same(
        &Command::ReportMemory {
            server: 300,
            memory: ID,
            on_loss: OnLoss::Accept,
        },
        &[&[21, 0xac, 2], ID_BYTES, &[2]],
    );
}

/// Checks the example of an allocation request and its reply in `docs/internals/protocol.md`.
#[test]
fn golden_example() {
    let command = Command::Allocate(AllocationSpec {
        size: 300,
        ..AllocationSpec::default()
    });
    let ask = CommandRequest {
        session: ID,
        number: 1,
        acked_up_to: 0,
        command,
        nonce: 0,
    };
    same(
        &ask,
        &[ID_BYTES, &[1, 0, 3, 0xac, 2, 0, 0, 0, 0, 0, 0, 0, 0]],
    );
    let name = None;
    let lease = None;
    let labels = Vec::new();
    let size = 300;
    let capacity = 304;
    let owner = Owner::Session(ID);
    let allocation = Allocation {
        addr: 0,
        size,
        capacity,
        generation: 1,
        name,
        owner,
        lease,
        labels,
        created_ms: 100,
        ready_at: 3,
        extents: Vec::new(),
    };
    let told = CommandReply {
        index: 3,
        result: CommandResult::Allocation(Box::new(allocation)),
        ended_on: Vec::new(),
    };
    same(
        &told,
        &[
            &[3, 2, 0, 0xac, 2, 0xb0, 2, 1],
            &[0, 0],
            ID_BYTES,
            &[0, 0, 0x64, 3, 0, 0],
        ],
    );
}

#[test]
fn golden_owners() {
    same(&Owner::Session(ID), &[&[0], ID_BYTES]);
    same(&Owner::Cluster, &[&[1]]);
    same(&Owner::Orphaned, &[&[2]]);
    same(
        &Owner::Parent {
            addr: 300,
            position: 1,
        },
        &[&[3], &[0xac, 2], &[1]],
    );
}

#[test]
fn golden_children() {
    let parent = ParentId {
        addr: 300,
        generation: 9,
    };
    let spec = AllocationSpec {
        size: 5,
        ..AllocationSpec::default()
    };
    same(
        &Command::AddChild {
            parent,
            version: 4,
            spec,
        },
        &[&[37], &[0xac, 2, 9], &[4], &[5, 0, 0, 0, 0, 0, 0, 0]],
    );
    same(
        &Command::FreeChildren { parent, first: 10 },
        &[&[38], &[0xac, 2, 9], &[10]],
    );
    same(
        &Query::Children { parent, from: 2 },
        &[&[14], &[0xac, 2, 9], &[2]],
    );
    let page = ChildrenPage {
        version: 4,
        children: vec![an_allocation()],
        is_last: true,
    };
    same(
        &QueryResult::Children(Some(page)),
        &[&[10], &[1], &[4], &[1], &allocation_bytes(), &[1]],
    );
    same(&QueryResult::Children(None), &[&[10], &[0]]);
    let parents = vec![parent];
    same(
        &Query::HaveChildren { parents },
        &[&[15], &[1], &[0xac, 2, 9]],
    );
    same(
        &QueryResult::HaveChildren(vec![true, false]),
        &[&[11], &[2], &[1, 0]],
    );
}

#[test]
fn outcomes_have_their_documented_bytes() {
    let query = Query::Outcome {
        session: ID,
        number: 3,
        nonce: 4,
    };
    same(&query, &[&[16], ID_BYTES, &[3, 4]]);
    same(&QueryResult::Outcome(PastCommand::Forgotten), &[&[12, 0]]);
    same(&QueryResult::Outcome(PastCommand::NoEffect), &[&[12, 1]]);
    let reply = CommandReply {
        index: 3,
        result: CommandResult::Done,
        ended_on: Vec::new(),
    };
    same(
        &QueryResult::Outcome(PastCommand::Done(Box::new(reply))),
        &[&[12, 2], &[3, 0, 0]],
    );
}

#[test]
fn golden_replies() {
    same(
        &CommandReply {
            index: 300,
            result: CommandResult::Done,
            ended_on: vec![1, 4],
        },
        &[&[0xac, 2], &[0], &[2, 1, 4]],
    );
    same(&CommandResult::Done, &[&[0]]);
    same(
        &CommandResult::Session {
            id: ID,
            ttl_ms: 500,
        },
        &[&[1], ID_BYTES, &[0xf4, 3]],
    );
    same(
        &CommandResult::Allocation(Box::new(an_allocation())),
        &[&[2], &allocation_bytes()],
    );
    same(
        &CommandResult::Lease(a_lease()),
        &[&[3], &LEASE_BYTES.concat()],
    );
    same(
        &CommandResult::Freed {
            allocations: 1,
            bytes: 300,
        },
        &[&[4], &[1], &[0xac, 2]],
    );
    same(
        &CommandResult::Locked { id: ID, fence: 300 },
        &[&[5], ID_BYTES, &[0xac, 2]],
    );
    same(&CommandResult::Passed { round: 300 }, &[&[6], &[0xac, 2]]);
    let member = Member {
        memory: ID,
        incarnation: 300,
        lost_memory: true,
        previous_memory: None,
    };
    same(
        &CommandResult::Joined(member),
        &[&[7], ID_BYTES, &[0xac, 2, 1, 0]],
    );
    same(&CommandResult::MemoryReported { is_lost: true }, &[&[8, 1]]);
    same(
        &CommandResult::RetainedSoftly {
            allocation: Box::new(an_allocation()),
            generation: 300,
        },
        &[&[9], &allocation_bytes(), &[0xac, 2]],
    );
}

#[test]
fn golden_queries() {
    same(&Query::Allocations { from: 300 }, &[&[0], &[0xac, 2]]);
    same(&Query::At { addr: 300 }, &[&[1], &[0xac, 2]]);
    same(&Query::Named { name: "a".into() }, &[&[2], &[1, b'a']]);
    same(&Query::Leased { lease: ID }, &[&[3], ID_BYTES]);
    same(&Query::Space, &[&[4]]);
    same(
        &Query::Locks {
            from: String::new(),
        },
        &[&[5], &[0]],
    );
    same(&Query::Consensus, &[&[6]]);
    same(&Query::Members, &[&[7]]);
    same(&Query::LocalMembers, &[&[8]]);
    same(&Query::Snapshots, &[&[12]]);
    same(
        &Query::SoftReference {
            session: ID,
            taken_by: 2,
        },
        &[&[13], ID_BYTES, &[2]],
    );
    same(&Query::Sessions { from: ID }, &[&[9], ID_BYTES]);
    same(
        &Query::Names {
            prefix: "a".into(),
            from: "ab".into(),
        },
        &[&[10], &[1, b'a'], &[2, b'a', b'b']],
    );
    same(
        &Query::Changes {
            from: (1, 300),
            all_until: 2,
        },
        &[&[11], &[1, 0xac, 2], &[2]],
    );
}

#[test]
fn golden_found() {
    let changes = vec![AllocationChange {
        index: 3,
        addr: 4,
        before: Some(an_allocation()),
    }];
    let report = ChangesReport {
        index: 5,
        complete_after: 2,
        changes,
        next: (6, 0),
    };
    same(
        &QueryResult::Changes(report),
        &[&[8], &[5, 2], &[1, 3, 4, 1], &allocation_bytes(), &[6, 0]],
    );
    let allocations = QueryResult::Allocations {
        allocations: vec![an_allocation()],
        next: Some(300),
    };
    same(
        &allocations,
        &[&[0], &[1], &allocation_bytes(), &[1, 0xac, 2]],
    );
    same(
        &QueryResult::Allocation(Some(Box::new(an_allocation()))),
        &[&[1], &[1], &allocation_bytes()],
    );
    same(&QueryResult::Allocation(None), &[&[1], &[0]]);
    same(
        &QueryResult::Snapshots(SnapshotRecords::default()),
        &[&[9], &[0; 7]],
    );
    let names = QueryResult::Names {
        allocations: vec![an_allocation()],
        next: Some("b".into()),
    };
    same(&names, &[&[7], &[1], &allocation_bytes(), &[1, 1, b'b']]);
    let space = SpaceReport {
        size: 300,
        requested: 1,
        allocated: 2,
        retained: 3,
        largest_free: 4,
        allocations: 5,
        leases: 6,
        sessions: 7,
        servers: vec![(8, 9), (300, 10)],
    };
    same(
        &QueryResult::Space(space),
        &[
            &[2],
            &[0xac, 2],
            &[1, 2, 3, 4, 5, 6, 7],
            &[2, 8, 9, 0xac, 2, 10],
        ],
    );
    let lock = LockReport {
        name: "l".into(),
        permits: 2,
        barrier: true,
        holders: vec![(ID, 300)],
        waiting: 4,
    };
    let locks = QueryResult::Locks {
        locks: vec![lock],
        next: Some("m".into()),
    };
    same(
        &locks,
        &[
            &[3],
            &[1],
            &[1, b'l'],
            &[2],
            &[1],
            &[1],
            ID_BYTES,
            &[0xac, 2],
            &[4],
            &[1, 1, b'm'],
        ],
    );
    let origin = Some(SessionOrigin::User { server: 1, id: 300 });
    let session = SessionReport {
        id: ID,
        origin,
        ttl_ms: 300,
        remaining_ms: 2,
        allocations: 3,
        locks: 4,
    };
    let sessions = QueryResult::Sessions {
        sessions: vec![session],
        next: None,
    };
    same(
        &sessions,
        &[
            &[6],
            &[1],
            ID_BYTES,
            &[1, 1, 1, 0xac, 2],
            &[0xac, 2, 2, 3, 4],
            &[0],
        ],
    );
    let member = Member {
        memory: ID,
        incarnation: 300,
        lost_memory: true,
        previous_memory: None,
    };
    let record = ServerRecord {
        location: ServerLocation::at("h:1"),
        disk: Some(9),
        versions: None,
        switched: 8,
    };
    let members = MembersReport {
        epoch: 4,
        members: [(2, member)].into(),
        shape: ClusterSize { n: 300, step: 1 },
        first_servers: 3,
        position: ListPosition {
            log_number: 5,
            index: 6,
        },
        version: 1,
        servers: vec![record.clone()],
        moving: Some(ServerMove {
            server: 7,
            attempt: 8,
            target: record.clone(),
        }),
        leaving: vec![(2, record)],
        removal: Some(RemovalCheck {
            server: 1,
            replicas: 3,
            epoch: 4,
            unwritten_on: vec![5],
            written: Some(6),
        }),
        removals: 7,
        removed: vec![RemovedServer {
            server: 8,
            disk: Some(9),
            memory: None,
        }],
    };
    let record = b"\x03h:1\x00\x01h\x01\x09\x00\x08";
    let removals = [1, 1, 3, 4, 1, 5, 1, 6, 7, 1, 8, 1, 9, 0];
    let numbers = [0xac, 2, 1, 3, 5, 6, 1];
    same(
        &QueryResult::Members(members),
        &[
            &[5, 4],
            &[1, 2],
            ID_BYTES,
            &[0xac, 2, 1, 0],
            &numbers,
            &[1],
            record,
            &[1, 7, 8],
            record,
            &[1, 2],
            record,
            &removals,
        ],
    );
    let voters = vec![0, 1, 2];
    let learners = vec![3];
    let report = ConsensusReport {
        leader: Some(1),
        term: 2,
        committed: 300,
        applied: 4,
        now_ms: 5,
        voters,
        learners,
        is_ready: true,
    };
    same(
        &QueryResult::Consensus(report),
        &[
            &[4],
            &[1, 1],
            &[2],
            &[0xac, 2],
            &[4],
            &[5],
            &[3, 0, 1, 2],
            &[1, 3],
            &[1],
        ],
    );
}
