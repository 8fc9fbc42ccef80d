//! Snapshots during the run. Each name in each of them must have the bytes that its labels
//! describe.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mcomp_config::Config;
use mcomp_snapshot::file::{Chain, SavedAllocation};

use super::contents::Contents;
use super::tally::{Event, Report, Tally};

/// Pause between two snapshots.
const INTERVAL: Duration = Duration::from_millis(200);
/// Snapshots in a chain: a full one, and incremental ones.
const CHAIN_LEN: usize = 4;

/// Takes and compares snapshots until `stop` is set.
pub(super) fn take_and_compare(config: &Config, tally: &Tally, stop: &AtomicBool) {
    let mut paths = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(INTERVAL);
        let is_incremental = !paths.is_empty();
        let Ok(created) = mcomp_snapshot::create(config, is_incremental, &mut |_| {}) else {
            tally.add(Ok(Event::SnapshotFailed));
            continue;
        };
        tally.add(Ok(Event::SnapshotTaken));
        compare(
            &Chain::open(&created.path).expect("a published snapshot opens"),
            tally,
        );
        paths.push(created.path);
        if paths.len() == CHAIN_LEN {
            for path in paths.drain(..) {
                fs::remove_file(path).expect("a snapshot can be removed");
            }
        }
    }
}

fn compare(snapshot: &Chain, tally: &Tally) {
    let mut memory = Vec::new();
    snapshot
        .export_stream(&mut memory, Path::new("memory"), &mut |_, _| {})
        .expect("a published snapshot reads");
    // A snapshot has no table if the metadata had no leader.
    let table = snapshot
        .newest()
        .allocation_table()
        .expect("a published table reads")
        .unwrap_or_default();
    for array in table.iter().filter(|allocation| allocation.name.is_some()) {
        tally.add(compare_array(array, &memory));
    }
}

fn compare_array(array: &SavedAllocation, memory: &[u8]) -> Report {
    let bytes = &memory[array.addr as usize..][..array.size as usize];
    Contents::from_labels(&array.labels).check(0, bytes, || format!("a snapshot of {array:?}"))?;
    Ok(Event::SavedArrayCompared)
}
