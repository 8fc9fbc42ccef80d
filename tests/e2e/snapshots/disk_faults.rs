//! Disk faults during snapshots: one fault before the n-th disk access of the master, for every n
//! until a snapshot completes without meeting it.
//!
//! The fault kills the snapshot process, makes the call fail with EIO or ENOSPC, or shortens a
//! write. In every case:
//! - Each file with the name of a snapshot is complete, and contains the memory as of its cut.
//! - The command reports what happened, and no server remains in a cut.
//! - The next snapshot succeeds, and removes unfinished files.
//!
//! These tests need the feature `mutants`. They leave out data that a disk loses in a power failure.

mod commands;
mod folder;

use std::collections::BTreeMap;
use std::process::Output;

use mcomp_snapshot::create;

use crate::harness::{has_mutants_or_skip, scaled, seed};
use folder::{FaultyCluster, FolderState};

/// Each kind of call with its faults. Killing the process before a read would test nothing new.
const FAULTS: &[(&str, &[&str])] = &[
    ("open", &["kill", "eio", "enospc"]),
    ("mkdir", &["kill", "eio", "enospc"]),
    ("list", &["kill", "eio"]),
    ("read", &["eio"]),
    ("write", &["kill", "eio", "enospc", "short"]),
    ("sync", &["kill", "eio", "enospc"]),
    ("rename", &["kill", "eio", "enospc"]),
    ("unlink", &["kill", "eio"]),
    ("lock", &["kill", "eio"]),
];

/// No snapshot makes this many calls of a kind.
const MAX_CALLS: u32 = 500;

/// Kinds of calls that a snapshot cannot do without.
const NEEDED: &[&str] = &["mkdir", "write", "rename"];

/// Kinds of calls that remove old files. After a fault, a file may remain until the next snapshot.
const REMOVING: &[&str] = &["open", "list", "lock", "unlink"];

/// Tests a fault at every call of a snapshot that begins in this state. Returns how many calls of
/// each kind there were.
fn test_every_fault(
    cluster: &mut FaultyCluster,
    state: FolderState,
) -> BTreeMap<&'static str, u32> {
    let mut hits = BTreeMap::new();
    for &(kind, effects) in FAULTS {
        for &effect in effects {
            let nth = (1..)
                .find(|&nth| !test_fault(cluster, state, kind, nth, effect))
                .expect("it ends");
            assert!(nth < MAX_CALLS, "a fault at every {kind} is always met");
            *hits.entry(kind).or_insert(0) += nth - 1;
        }
    }
    eprintln!("faults met by a snapshot that begins with {state:?}: {hits:?}");
    hits
}

/// Takes a snapshot with one fault, and one without. Returns false if the snapshot did not meet the
/// fault.
fn test_fault(
    cluster: &mut FaultyCluster,
    state: FolderState,
    kind: &str,
    nth: u32,
    effect: &str,
) -> bool {
    let fault = format!("{kind}:{nth}:{effect}");
    let before = cluster.begin(state, &fault);
    let output = cluster.create(state);
    let log = cluster.log();
    let was_met = log.contains("simulated fault");
    match effect {
        _ if !was_met => check_created(cluster, &output, &fault),
        "kill" => check_killed(cluster, &output, &fault),
        "short" => check_created(cluster, &output, &fault),
        _ if output.status.success() => {
            let excused =
                !NEEDED.contains(&kind) && (kind != "sync" || log.contains("could not be removed"));
            assert!(excused, "{fault}: a snapshot in spite of it: {output:?}");
            check_created(cluster, &output, &fault);
        }
        _ => {
            check_failed(cluster, &output, &fault, effect);
            assert_eq!(cluster.names(), before, "{fault}: other files than before");
        }
    }
    let leftovers = cluster.leftovers();
    let excused = was_met && (effect == "kill" || REMOVING.contains(&kind));
    assert!(
        leftovers.is_empty() || excused,
        "{fault}: {leftovers:?} were left"
    );
    cluster.check(&fault);
    // The next snapshot would meet a fault that is still pending.
    check_recovery(cluster, state, &fault, !was_met || effect == "kill");
    was_met
}

/// Checks that there is one more file, with the printed path.
fn check_created(cluster: &FaultyCluster, output: &Output, fault: &str) {
    assert_eq!(output.status.code(), Some(0), "{fault}: {output:?}");
    let path = String::from_utf8_lossy(&output.stdout);
    let newest = cluster.names().pop().expect("a snapshot");
    assert_eq!(
        path.trim(),
        cluster
            .folder()
            .join(newest)
            .to_str()
            .expect("a plain path"),
        "{fault}"
    );
}

fn check_killed(cluster: &FaultyCluster, output: &Output, fault: &str) {
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(69), "{fault}: {output:?}");
    assert!(
        message.contains(&format!("snapshot process 0 ({})", cluster.master())),
        "{fault}: {message}"
    );
    assert!(
        output.stdout.is_empty(),
        "{fault}: a path is promised: {output:?}"
    );
}

fn check_failed(cluster: &FaultyCluster, output: &Output, fault: &str, effect: &str) {
    let message = String::from_utf8_lossy(&output.stderr);
    let reason = if effect == "eio" {
        "Input/output error"
    } else {
        "No space left on device"
    };
    // The path in the error may be that of the parent folder, when the snapshot folder is created.
    let above = cluster.folder().parent().expect("it has one").to_owned();
    assert_eq!(output.status.code(), Some(74), "{fault}: {output:?}");
    assert!(
        message.contains("cannot ") && message.contains(reason),
        "{fault}: {message}"
    );
    assert!(
        message.contains(above.to_str().expect("a plain path")),
        "{fault}: {message}"
    );
    assert!(
        output.stdout.is_empty(),
        "{fault}: a path is promised: {output:?}"
    );
}

/// Checks that the next snapshot succeeds and removes unfinished files. `restart` replaces the
/// snapshot process first.
fn check_recovery(cluster: &mut FaultyCluster, state: FolderState, fault: &str, restart: bool) {
    if restart {
        cluster.restart();
    }
    cluster.change();
    let created = create(&cluster.config(), state == FolderState::Chain, &mut |_| {});
    let created =
        created.unwrap_or_else(|error| panic!("{fault}: the next snapshot fails: {error}"));
    assert_eq!(
        cluster.names().last(),
        Some(&created.name),
        "{fault}: it is not the newest"
    );
    assert!(
        cluster.leftovers().is_empty(),
        "{fault}: {:?} are still there",
        cluster.leftovers()
    );
    cluster.check(fault);
    cluster.stop();
}

/// Checks that all kinds of faults were met except `unused`.
fn check_met(hits: &BTreeMap<&str, u32>, unused: &[&str]) {
    for (kind, count) in hits {
        assert_eq!(
            *count == 0,
            unused.contains(kind),
            "{count} faults at {kind}: {hits:?}"
        );
    }
}

#[test]
fn the_first_snapshot_survives_a_fault_at_every_call() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let hits = test_every_fault(&mut cluster, FolderState::NoFolder);
    check_met(&hits, &["unlink"]);
    cluster.check_restore();
}

#[test]
fn a_full_snapshot_survives_a_fault_at_every_call() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let hits = test_every_fault(&mut cluster, FolderState::Full);
    check_met(&hits, &["mkdir"]);
    cluster.check_restore();
}

#[test]
fn an_incremental_snapshot_survives_a_fault_at_every_call() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    let hits = test_every_fault(&mut cluster, FolderState::Chain);
    check_met(&hits, &["mkdir"]);
    cluster.check_restore();
}

/// The tests cannot take the power away, but they can check the order of the calls.
#[test]
fn files_are_synced_before_the_rename_and_folders_after() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    cluster.begin_traced(FolderState::Full);
    check_created(&cluster, &cluster.create(FolderState::Full), "no fault");
    let log = cluster.log();
    let calls = log
        .lines()
        .filter_map(|line| line.split_once("disk call="))
        .map(|(_, call)| call);
    let mut changes: Vec<&str> = calls
        .filter(|call| ["Write", "Sync", "Rename", "Unlink"].contains(call))
        .collect();
    // The file is written in several steps.
    changes.dedup_by(|call, before| *call == "Write" && *before == "Write");
    // First an unfinished file is removed, at the end those that are too old.
    assert_eq!(
        changes,
        [
            "Unlink", "Write", "Sync", "Rename", "Sync", "Unlink", "Unlink", "Sync"
        ]
    );
    cluster.stop();
}

/// The code that handles one fault may meet another.
#[test]
fn a_snapshot_survives_two_faults() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut random = fastrand::Rng::with_seed(seed());
    let mut cluster = FaultyCluster::start();
    let mut codes = BTreeMap::new();
    for _ in 0..scaled(20) {
        let state = [FolderState::Full, FolderState::Chain][random.usize(..2)];
        let mut one = |kinds: &[(&str, &[&str])]| {
            let (kind, effects) = kinds[random.usize(..kinds.len())];
            format!(
                "{kind}:{}:{}",
                random.u32(1..6),
                effects[random.usize(..effects.len())]
            )
        };
        let fault = format!("{},{}", one(FAULTS), one(FAULTS));
        cluster.begin(state, &fault);
        let output = cluster.create(state);
        let code = output.status.code().expect("it ends by itself");
        assert!([0, 69, 74].contains(&code), "{fault}: {output:?}");
        *codes.entry(code).or_insert(0) += 1;
        cluster.check(&fault);
        // The second fault may be pending.
        check_recovery(&mut cluster, state, &fault, true);
    }
    eprintln!("snapshots with two faults by exit code: {codes:?}");
    cluster.check_restore();
}

/// The snapshot process of another machine only copies and sends, and does not use its disk.
#[test]
fn only_the_master_uses_its_disk() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = FaultyCluster::start();
    cluster.start_other("any:1:kill");
    cluster.begin(FolderState::Full, "any:1000000:kill");
    check_created(
        &cluster,
        &cluster.create(FolderState::Full),
        "any:1:kill at another process",
    );
    cluster.check("any:1:kill at another process");
    cluster.stop();
    cluster.stop_other();
}
