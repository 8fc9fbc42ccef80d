//! Targets for control bodies: the handshake, and all other messages. A number has several
//! encodings. So a message is compared after decoding, and its encoding must not be longer than the
//! input.

use std::fmt::Debug;

use mcomp_wire::control::{
    Abandoned, Activity, ByteCounters, Counters, CutEnd, CutPrepare, CutPrepared, CutProtect,
    CutRelease, CutReleased, CutSwitch, CutSync, CutSynced, FileSpan, GetActivity, Hello, Identify,
    Introduction, ListedSnapshot, LoadRange, Notify, PauseWrites, RestoreAbort, RestoreBegin,
    RestoreEnd, RestorePoison, RestoreReserve, ServerStatus, SnapshotCheck, SnapshotCollect,
    SnapshotCollected, SnapshotCounters, SnapshotCreate, SnapshotCreated, SnapshotLoad,
    SnapshotPoison, SnapshotProgress, SnapshotRead, SnapshotterStatus, SocketUsers, Until, Wait,
    Welcome, WritesPaused, decode, encode, features,
};
use mcomp_wire::mapping::{Attach, Attached, BusyBlock, MappingsReport, PagerReport, PagerState};
use mcomp_wire::meta::MembersReport;
use mcomp_wire::moves::{CopiedBlock, CopyPart, CopyRequest, HeldRange};
use mcomp_wire::recover::LogReport;
use mcomp_wire::replica::RetryId;
use mcomp_wire::{BLOCK_SIZE, Generation, Problem, ProblemKind, Remedy, Role, Supervision, limits};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::Seed;

/// The first body that a server receives.
pub fn hello(data: &[u8]) {
    let Some(hello) = check::<Hello>(data) else {
        return;
    };
    assert!(hello.cluster.len() <= data.len());
}

/// The seeds of [`hello`].
pub fn hello_seeds() -> Vec<Seed> {
    let longest = Hello {
        cluster: "x".repeat(limits::MAX_CLUSTER_NAME),
        socket_users: Some(SocketUsers {
            client: u32::MAX,
            listener: u32::MAX,
        }),
        ..a_hello()
    };
    let admin = Hello {
        role: Role::Admin,
        session: Uuid::nil(),
        features: 0,
        ..a_hello()
    };
    vec![
        ("client", encode(&a_hello())),
        ("admin", encode(&admin)),
        ("longest", encode(&longest)),
    ]
}

/// The first body that a client receives.
pub fn welcome(data: &[u8]) {
    let Some(welcome) = check::<Welcome>(data) else {
        return;
    };
    assert!(welcome.cluster.len() <= data.len());
}

/// The seeds of [`welcome`].
pub fn welcome_seeds() -> Vec<Seed> {
    let again = Welcome {
        resumed: true,
        cluster: vec![0x5a; 8],
        ..a_welcome()
    };
    vec![
        ("welcome", encode(&a_welcome())),
        ("resumed", encode(&again)),
    ]
}

macro_rules! messages {
    ($($word:literal $message:ty = $sample:expr,)*) => {
        /// Any other message. The first byte selects the type, and the body follows.
        pub fn message(data: &[u8]) {
            const CHECKS: &[fn(&[u8])] = &[$(|body| _ = check::<$message>(body),)*];
            let Some((which, body)) = data.split_first() else { return };
            CHECKS[usize::from(*which) % CHECKS.len()](body);
        }

        /// The seeds of [`message`]: one of each type.
        pub fn message_seeds() -> Vec<Seed> {
            let samples: Vec<Seed> = vec![$(($word, encode::<$message>(&$sample)),)*];
            (0..).zip(samples).map(|(which, (word, body))| (word, [&[which][..], &body].concat())).collect()
        }
    };
}

messages! {
    "nothing" () = (),
    "server_status" ServerStatus = a_status(),
    "cut_prepare" CutPrepare = CutPrepare { cut: ID },
    "cut_prepared" CutPrepared = CutPrepared { epoch: 4, segment: ID, restore_epoch: 300, has_all_blocks: true },
    "cut_protect" CutProtect = CutProtect { cut: ID, may_be_last: true },
    "pause_writes" PauseWrites = PauseWrites { keep_secs: 30, is_for_other_host: true },
    "writes_paused" WritesPaused = WritesPaused { number: 3, has_unseen_stores: true, is_first: true, is_saved: false, expects_stop: true },
    "cut_switch" CutSwitch = CutSwitch { cut: ID, epoch: 5 },
    "cut_settle" CutSync = CutSync { cut: ID, homes: vec![0, 300] },
    "cut_synced" CutSynced = CutSynced { zeroed: 7, applied: 300 },
    "cut_release" CutRelease = CutRelease { cut: ID },
    "cut_released" CutReleased = CutReleased { held_us: 1234, is_handle_only: true },
    "cut_end" CutEnd = CutEnd { cut: ID, failure: Some("the disk is full".into()) },
    "restore_begin" RestoreBegin = RestoreBegin { restore: ID },
    "restore_end" RestoreEnd =
        RestoreEnd { restore: ID, restore_epoch: 300, is_handle_only: false },
    "restore_poison" RestorePoison = RestorePoison { restore: ID, addr: 4096, len: 8192 },
    "restore_reserve" RestoreReserve = RestoreReserve { restore: ID, ranges: vec![0..8, 4096..1 << 40], is_plain: true },
    "restore_abort" RestoreAbort = RestoreAbort { restore: ID },
    "snapshot_create" SnapshotCreate = SnapshotCreate::Incremental,
    "snapshot_progress" SnapshotProgress = SnapshotProgress { done: 1 << 20, total: 1 << 30 },
    "snapshot_created" SnapshotCreated = a_snapshot(),
    "snapshot_collect" SnapshotCollect = SnapshotCollect { cut: ID, epoch: 5, segment: ID, since: 3, level: -7, home: 1, is_signed: true, is_urgent: false, file: Some("a".into()), is_dry_run: false },
    "snapshot_collected" SnapshotCollected = SnapshotCollected { chunks: 1000, poisoned_blocks: 3, shares_folder: true, changed_blocks: 9, unchanged_blocks: 2 },
    "snapshot_check" SnapshotCheck = SnapshotCheck { spans: vec![FileSpan { range: 9..300, entries: vec![1] }], ..Default::default() },
    "snapshot_load" SnapshotLoad = SnapshotLoad { ranges: vec![LoadRange { from: 1, to: 300, len: 8 }], ..Default::default() },
    "snapshot_poison" SnapshotPoison = SnapshotPoison { ranges: vec![0..4096, 8192..16384] },
    "snapshotter_status" SnapshotterStatus = a_snapshotter(),
    "snapshot_read" SnapshotRead = SnapshotRead { name: a_snapshot().name, offset: 300, len: 512 },
    "get_activity" GetActivity = GetActivity { slices: 300 },
    "activity" Activity = Activity { durations: vec![0, 300], changes: [(1, vec![7, 0])].into(), ..Default::default() },
    "snapshot_list" Vec<ListedSnapshot> = vec![ListedSnapshot { name: a_snapshot().name, ..Default::default() }],
    "pager_attach" Attach = Attach { token: 300, resumes: true, machine: "left".into() },
    "pager_attached" Attached = Attached { lease_ms: 5000, expel_after_ms: 600_000, pager_state: PagerState::LeaseBroken },
    "mappings" MappingsReport = MappingsReport {
        busy_blocks: vec![BusyBlock { moves_per_second: 300, accesses: [("left".into(), 8), ("right".into(), 16)] }],
        pagers: vec![a_pager(), PagerReport::default()],
        ..Default::default()
    },
    "copy_request" CopyRequest = CopyRequest::Begin { attempt: 300, token: ID },
    "copy_part" CopyPart = CopyPart { scanned: 0..300, blocks: vec![CopiedBlock::default()], held: Vec::new() },
    "settle" Vec<Abandoned> = vec![Abandoned::Session(ID), Abandoned::Change { retry_id: RetryId { session: 7, number: 300 }, block: 5 }],
    "wait" Wait = Wait { addr: 8, until: Until::AtLeast(3), timeout_ms: 300, generation: Generation::new(7), fence: None },
    "notify" Notify = Notify { addr: 8, generation: Generation::new(7) },
    "identify" Identify = Identify { server: 1, token: ID, disk: 300 },
    "introduction" Introduction = Introduction { cluster: "demo".into(), k: 4096, replicas: 1, address: "a:1".into() },
    "move_invite" (u64, MembersReport) = (300, MembersReport::default()),
    "log_report" LogReport = LogReport::default(),
    "snapshot_names" Vec<String> = vec![a_snapshot().name],
}

/// A part of a moving server's memory. It makes progress, names only blocks that were asked for,
/// and has the bytes that it announces.
pub fn copy_part(data: &[u8]) {
    let remaining = 2..100;
    let Ok((part, bytes)) = CopyPart::parse(data, remaining.clone()) else {
        return;
    };
    assert!(part.scanned.start == remaining.start && remaining.contains(&(part.scanned.end - 1)));
    let copied = part.blocks.iter().map(|copied| copied.block);
    let held = part.held.iter().flat_map(|held| held.blocks.clone());
    assert!(copied.chain(held).all(|block| remaining.contains(&block)));
    let with_bytes = part.blocks.iter().filter(|copied| copied.has_bytes);
    assert_eq!(bytes.len(), with_bytes.count() * BLOCK_SIZE as usize);
}

/// The seeds of [`copy_part`].
pub fn copy_part_seeds() -> Vec<Seed> {
    let part = |has_bytes| {
        encode(&CopyPart {
            scanned: 2..50,
            blocks: vec![CopiedBlock {
                block: 3,
                change_epoch: 1,
                has_bytes,
                ..CopiedBlock::default()
            }],
            held: vec![HeldRange {
                blocks: 4..9,
                pagers: 2,
                is_exclusive: true,
            }],
        })
    };
    vec![
        ("zero", part(false)),
        ("bytes", [part(true), vec![7; BLOCK_SIZE as usize]].concat()),
    ]
}

const ID: Uuid = Uuid::from_u128(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);

/// Decodes a body, and checks it if it is valid.
pub(crate) fn check<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &[u8]) -> Option<T> {
    let message: T = decode(body).ok()?;
    let again = encode(&message);
    assert!(
        again.len() <= body.len(),
        "{} bytes became {}: {message:?}",
        body.len(),
        again.len()
    );
    assert_eq!(decode::<T>(&again).as_ref(), Ok(&message));
    Some(message)
}

pub(crate) fn a_hello() -> Hello {
    Hello {
        cluster: "demo".into(),
        role: Role::Client,
        server: 1,
        k: 64 << 20,
        n: 3,
        session: ID,
        features: features::CHECKSUM,
        socket_users: None,
    }
}

pub(crate) fn a_welcome() -> Welcome {
    Welcome {
        server: 1,
        block_size: BLOCK_SIZE as u32,
        restore_epoch: 1,
        incarnation: 1_800_000_000_000,
        segment: ID,
        features: features::CHECKSUM,
        resumed: false,
        cluster: Vec::new(),
    }
}

pub(crate) fn a_status() -> ServerStatus {
    let counts = |pairs: &[(&str, u64)]| {
        pairs
            .iter()
            .map(|(word, count)| ((*word).into(), *count))
            .collect()
    };
    let counters = Counters {
        ops: counts(&[("read", 5), ("write", 300)]),
        bytes: ByteCounters {
            read: 1 << 40,
            written: 1,
        },
        rejected: counts(&[("malformed", 2)]),
        snapshot: SnapshotCounters {
            ok: 1,
            aborted: 1,
            last_error: "the hold ran out".into(),
        },
        repaired_blocks: 0,
        torn_blocks: 1,
    };
    ServerStatus {
        id: 1,
        state: mcomp_wire::control::ServerState::Serving,
        pid: 4711,
        k: 64 << 20,
        counters,
        problems: vec![Problem::new(
            ProblemKind::SegmentUnlinked,
            "its file is gone",
            Remedy::NameSegment(Supervision::Systemd("mcomp-server".into()), 4711),
        )],
        ..Default::default()
    }
}

fn a_pager() -> PagerReport {
    PagerReport {
        machine: "left".into(),
        is_expired: true,
        quiet_ms: 7000,
        expel_in_ms: 593_000,
        oldest_store_ms: Some(8000),
        poisoned_blocks: 300,
    }
}

fn a_snapshotter() -> SnapshotterStatus {
    SnapshotterStatus {
        id: 1,
        master: true,
        ok: 9,
        rejected: [("bad_frame".to_owned(), 3)].into(),
        ..Default::default()
    }
}

fn a_snapshot() -> SnapshotCreated {
    SnapshotCreated {
        cut: ID,
        name: "demo-20260102T030405.678Z-full-01020304.mcs".into(),
        path: "/var/lib/mcomp/demo-20260102T030405.678Z-full-01020304.mcs".into(),
        full: true,
        memory_bytes: 1 << 30,
        file_bytes: 1 << 20,
        hold_us: 900,
        took_us: 3_000_000,
        allocations: Some(20),
        poisoned_blocks: 3,
        warning: None,
    }
}
