//! Cuts are consistent: a snapshot that contains an operation also contains all operations before
//! it.
//!
//! Each writer owns a ring of blocks on one server. It fills block after block with its own count
//! and with the counts of the others that it knows, from their acknowledged writes or from their
//! memory. A snapshot is wrong if a block contains a count that its owner's ring lacks, or if a
//! ring lacks a write before its newest one. Meanwhile snapshot processes are killed and frozen at
//! random, and the writers must continue.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mcomp_client::Cluster as Client;
use mcomp_config::Config;
use mcomp_snapshot::file::{Chain, Folder, PruneScope, RangeContents};
use mcomp_snapshot::snapshotter_status;
use mcomp_wire::control::SnapshotCreated;
use rustix::process::Signal;

use crate::harness::{
    Cluster, Setup, StopOnDrop, freeze, has_mutants_or_skip, scaled, seed, wait_until,
};

const SERVERS: usize = 3;
const BLOCK: usize = 4096;
/// Blocks in the ring of a writer. The next block holds the newest count.
const RING: u64 = 8;
const K: u64 = 16 * BLOCK as u64;
/// Pause between two writes of a writer. A cut holds replies for longer.
const WRITE_PAUSE: Duration = Duration::from_micros(200);

/// The acknowledged writes of all writers.
#[derive(Default)]
struct Writers {
    acknowledged: [AtomicU64; SERVERS],
    stop: AtomicBool,
}

impl Writers {
    fn written(&self) -> u64 {
        self.acknowledged
            .iter()
            .map(|count| count.load(Ordering::SeqCst))
            .sum()
    }

    /// Waits for this number of further writes.
    fn wait_for(&self, writes: u64) {
        let until = self.written() + writes;
        wait_until("writers write", || self.written() >= until);
    }
}

fn address(server: usize, block: u64) -> u64 {
    server as u64 * K + block * BLOCK as u64
}

/// A writer. It fills its next block with repetitions of `(count, known count of 0, of 1, of 2)`.
fn run_writer(client: &Client, remote: &Client, me: usize, writers: &Writers) {
    let mut block = vec![0; BLOCK];
    for count in 1.. {
        if writers.stop.load(Ordering::Relaxed) {
            return;
        }
        let mut fields = [count, 0, 0, 0];
        for other in (0..SERVERS).filter(|&other| other != me) {
            fields[1 + other] = match count % 3 {
                // From the other thread, after its write was acknowledged.
                0 => writers.acknowledged[other].load(Ordering::SeqCst),
                // From the memory, through the server or the segment. This includes writes that
                // were not acknowledged yet.
                1 => newest_count(remote, other),
                _ => newest_count(client, other),
            };
        }
        let bytes = fields.map(u64::to_le_bytes).concat();
        for chunk in block.chunks_exact_mut(bytes.len()) {
            chunk.copy_from_slice(&bytes);
        }
        client
            .write_at(address(me, count % RING), &block)
            .expect("the ring is written");
        client
            .write_at(address(me, RING), &count.to_le_bytes())
            .expect("the head is written");
        writers.acknowledged[me].store(count, Ordering::SeqCst);
        // Without a pause, writers use most of both cores, and no more of their writes happen
        // during a cut.
        std::thread::sleep(WRITE_PAUSE);
    }
}

/// The newest count in the ring of a writer.
fn newest_count(client: &Client, of: usize) -> u64 {
    let mut counts = [[0; 8]; RING as usize];
    let starts: Vec<u64> = (0..RING).map(|block| address(of, block)).collect();
    client
        .gather(&starts, 8, counts.as_flattened_mut())
        .expect("the ring is read");
    counts
        .into_iter()
        .map(u64::from_le_bytes)
        .max()
        .expect("a ring has blocks")
}

fn image(path: &Path) -> Vec<u8> {
    let writers = Chain::open(path).expect("a published snapshot opens");
    let mut image = vec![0; SERVERS * K as usize];
    let mut cursor = writers.cursor();
    while let Some(range) = cursor.next_range().expect("a published snapshot reads") {
        if let RangeContents::Data(bytes) = range.contents {
            image[range.address as usize..][..bytes.len()].copy_from_slice(bytes);
        }
    }
    image
}

/// The first inconsistency in a snapshot.
fn violation(image: &[u8]) -> Option<String> {
    let word = |at: usize| u64::from_le_bytes(image[at..at + 8].try_into().expect("eight bytes"));
    let mut newest_count = [0; SERVERS];
    let mut seen = [0; SERVERS];
    for (server, newest_count) in newest_count.iter_mut().enumerate() {
        for block in 0..RING {
            let at = address(server, block) as usize;
            let bytes = &image[at..at + BLOCK];
            if bytes
                .as_chunks::<32>()
                .0
                .iter()
                .any(|chunk| chunk != &bytes[..32])
            {
                return Some(format!("block {block} of server {server} is mixed"));
            }
            *newest_count = word(at).max(*newest_count);
            for (other, newest) in seen.iter_mut().enumerate() {
                *newest = (*newest).max(word(at + 8 + 8 * other));
            }
        }
    }
    for server in 0..SERVERS {
        let max = newest_count[server];
        for block in 0..RING {
            let found = word(address(server, block) as usize);
            // The last count up to the newest that belongs in this block.
            let wanted = (0..RING)
                .filter_map(|back| max.checked_sub(back))
                .find(|count| count % RING == block);
            if found != wanted.unwrap_or(0) {
                return Some(format!(
                    "server {server} has {found} in block {block} and {max} in another"
                ));
            }
        }
        let head = word(address(server, RING) as usize);
        if head > max || head + 1 < max {
            return Some(format!("server {server} has head {head} and ring {max}"));
        }
        if seen[server] > max {
            return Some(format!(
                "a writer knows count {} of server {server}, which has {max}",
                seen[server]
            ));
        }
    }
    None
}

fn create(
    config: &Config,
    incremental: bool,
) -> Result<SnapshotCreated, mcomp_snapshot::SnapshotError> {
    mcomp_snapshot::create(config, incremental, &mut |_| {})
}

/// Runs `body` during writes. The writers stop when it returns or panics.
fn during_writes<T>(cluster: &mut Cluster, body: impl FnOnce(&mut Cluster, &Writers) -> T) -> T {
    let writers = Writers::default();
    let (client, remote) = (cluster.client(), cluster.remote_client());
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&writers.stop);
        for me in 0..SERVERS {
            let (client, remote, writers) = (&client, &remote, &writers);
            scope.spawn(move || run_writer(client, remote, me, writers));
        }
        body(cluster, &writers)
    })
}

/// Counts consistent and failed snapshots, and panics for an inconsistent one.
fn check_snapshot(
    created: Result<SnapshotCreated, mcomp_snapshot::SnapshotError>,
    exact: &mut u64,
    failed: &mut u64,
) {
    match created {
        Ok(created) => {
            let wrong = violation(&image(Path::new(&created.path)));
            assert_eq!(wrong, None, "after {exact} exact cuts: {created:?}");
            *exact += 1;
            if exact.is_multiple_of(20) {
                remove_old_snapshots(Path::new(&created.path));
            }
        }
        Err(error) => {
            *failed += 1;
            assert!(
                *failed <= 100 + *exact,
                "most snapshots fail, lastly: {error}"
            );
        }
    }
}

/// Removes all snapshots on which the newest one does not build.
fn remove_old_snapshots(newest: &Path) {
    let cluster = Chain::open(newest)
        .expect("a snapshot")
        .meta()
        .cluster
        .clone();
    let folder = Folder::open(newest.parent().expect("it is in a folder")).expect("the folder");
    folder
        .prune_verified(&cluster, 1, PruneScope::All, None, &mut |_, _| {})
        .expect("old files can be removed");
}

fn setup() -> Setup {
    Setup::new(SERVERS as u32, "64KiB").with("[snapshot]\ntime_limit = \"10s\"")
}

#[test]
fn cuts_are_consistent_while_snapshot_processes_fail() {
    if !has_mutants_or_skip() {
        return;
    }
    let cuts = scaled(500);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut cluster = setup().env("MCOMP_STRETCH_SWITCH_US", "200").start();
    let config = cluster.config();
    let (exact, failed) = during_writes(&mut cluster, |cluster, writers| {
        let (mut exact, mut failed) = (0, 0);
        while exact < cuts {
            let incremental = random.bool();
            let created = match random.u32(..40) {
                0 => create_with_a_kill(cluster, &config, &mut random, incremental, writers),
                1 => create_with_a_freeze(cluster, &config, &mut random, writers),
                _ => create(&config, incremental),
            };
            check_snapshot(created, &mut exact, &mut failed);
        }
        (exact, failed)
    });
    eprintln!("{exact} exact cuts, {failed} snapshots given up");
}

/// One replica is down at a time and gets the missed writes after its restart. Snapshot processes
/// are killed at random.
#[test]
fn cuts_are_consistent_while_a_replica_is_down() {
    if !has_mutants_or_skip() {
        return;
    }
    let cuts = scaled(150);
    let mut random = fastrand::Rng::with_seed(seed());
    let mut cluster = setup()
        .replicated(3)
        .env("MCOMP_STRETCH_SWITCH_US", "200")
        .start();
    cluster.wait_until_serving();
    let config = cluster.config();
    let (exact, failed) = during_writes(&mut cluster, |cluster, writers| {
        let (mut exact, mut failed, mut down) = (0, 0, None);
        while exact < cuts {
            match (random.u32(..12), down) {
                (0, None) => {
                    // The master's snapshot process finds out which servers are down; its own
                    // server may be one of them.
                    let victim = random.u32(..SERVERS as u32);
                    cluster.kill_server(victim);
                    down = Some(victim);
                }
                (0..6, Some(victim)) => {
                    cluster.start_server(victim);
                    down = None;
                }
                _ => {}
            }
            let incremental = random.bool();
            let created = match random.u32(..20) {
                0 => create_with_a_kill(cluster, &config, &mut random, incremental, writers),
                _ => create(&config, incremental),
            };
            check_snapshot(created, &mut exact, &mut failed);
        }
        (exact, failed)
    });
    eprintln!("{exact} exact cuts, {failed} snapshots given up");
}

#[test]
fn a_replicated_cut_without_a_hold_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    check_detection_in(setup().replicated(3), "colour-only");
}

/// A server that was down lacks writes until its copy is brought up to date.
#[test]
fn a_snapshot_of_a_stale_replica_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    let mut cluster = setup()
        .replicated(3)
        .env("MCOMP_MUTANT", "unsettled")
        .start();
    let (client, config, mut count) = (cluster.client(), cluster.config(), 0);
    wait_until("a snapshot lacks an acknowledged write", || {
        count += 1;
        cluster.kill_server(1);
        client.fill(K, K, count).expect("two of three replicas");
        cluster.start_server(1);
        let is_stale = |memory: &[u8]| {
            memory[K as usize..][..K as usize]
                .iter()
                .any(|byte| *byte != count)
        };
        create(&config, false).is_ok_and(|created| is_stale(&image(Path::new(&created.path))))
    });
}

/// Kills and restarts a snapshot process during a snapshot.
fn create_with_a_kill(
    cluster: &mut Cluster,
    config: &Config,
    random: &mut fastrand::Rng,
    incremental: bool,
    writers: &Writers,
) -> Result<SnapshotCreated, mcomp_snapshot::SnapshotError> {
    let victim = random.u32(..SERVERS as u32);
    let writes = random.u64(..200);
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| create(config, incremental));
        writers.wait_for(writes);
        cluster.kill_snapshotter(victim);
        cluster.start_snapshotter(victim);
        creating.join().expect("the snapshot ends")
    })
}

/// Freezes a snapshot process during a snapshot, until each writer has many more acknowledged
/// writes, so none of them waits for it.
fn create_with_a_freeze(
    cluster: &Cluster,
    config: &Config,
    random: &mut fastrand::Rng,
    writers: &Writers,
) -> Result<SnapshotCreated, mcomp_snapshot::SnapshotError> {
    let victim = random.u32(..SERVERS as u32);
    let writes = random.u64(..200);
    std::thread::scope(|scope| {
        let creating = scope.spawn(|| create(config, false));
        writers.wait_for(writes);
        freeze(cluster.snapshotter_pid(victim));
        for acknowledged in &writers.acknowledged {
            let before = acknowledged.load(Ordering::SeqCst);
            wait_until("writers go on beside a frozen snapshot process", || {
                acknowledged.load(Ordering::SeqCst) >= before + 50
            });
        }
        cluster.signal_snapshotter(victim, Signal::CONT);
        creating.join().expect("the snapshot ends")
    })
}

/// Known bugs must be detected, or the tests above prove nothing.
fn check_detection(mutant: &str) {
    check_detection_in(setup(), mutant);
}

/// The same with another cluster.
fn check_detection_in(setup: Setup, mutant: &str) {
    let mut cluster = setup
        .env("MCOMP_MUTANT", mutant)
        .env("MCOMP_STRETCH_SWITCH_US", "2000")
        .start();
    cluster.wait_until_serving();
    let config = cluster.config();
    let found = during_writes(&mut cluster, |_, _| {
        (0..2_000).find_map(|_| {
            let created = create(&config, false).ok()?;
            let found = violation(&image(Path::new(&created.path)));
            std::fs::remove_file(&created.path).expect("our own snapshot");
            found
        })
    });
    let found = found.unwrap_or_else(|| panic!("{mutant} went unnoticed in 2,000 cuts"));
    eprintln!("{mutant}: {found}");
}

/// The machine of the master dies, and comes back.
#[test]
fn another_process_makes_snapshots_without_the_master() {
    let mut cluster = Setup::new(3, "64KiB")
        .replicated(3)
        .with("[snapshot]\nevery = \"200ms\"")
        .start();
    cluster.wait_until_serving();
    let made = |cluster: &Cluster, id| {
        snapshotter_status(&cluster.config(), id).map_or(0, |status| status.ok)
    };
    wait_until("the master makes snapshots", || made(&cluster, 0) > 0);
    cluster.kill_snapshotter(0);
    cluster.kill_server(0);
    let before = made(&cluster, 1);
    wait_until("the next process continues", || made(&cluster, 1) > before);
    let created = create(&cluster.config(), false).expect("a snapshot without the master");
    Chain::open(created.path)
        .expect("it is complete")
        .verify(&mut |_, _| {})
        .expect("it is valid");
    cluster.start_server(0);
    cluster.start_snapshotter(0);
    wait_until("the master is back", || made(&cluster, 0) > 0);
}

/// Without replicas, the next process fails while the master's machine is away.
#[test]
fn the_errors_of_a_substitute_end_with_the_return_of_the_master() {
    let mut cluster = Setup::new(2, "64KiB")
        .with("[snapshot]\nevery = \"200ms\"")
        .start();
    let has_error = |cluster: &Cluster| {
        !snapshotter_status(&cluster.config(), 1)
            .expect("a status")
            .last_error
            .is_empty()
    };
    cluster.kill_snapshotter(0);
    wait_until("the next process has failed", || has_error(&cluster));
    cluster.start_snapshotter(0);
    wait_until("all is well", || {
        !has_error(&cluster) && cluster.run(&["health"]).status.success()
    });
}

#[test]
fn copying_live_blocks_is_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    check_detection("naive-copy");
}

#[test]
fn replies_during_a_cut_are_detected() {
    if !has_mutants_or_skip() {
        return;
    }
    check_detection("colour-only");
}

/// This bug is in the client, so the test runs itself again as a process that has it.
#[test]
fn segment_reads_that_ignore_the_hold_are_detected() {
    const MUTANT: &str = "MCOMP_MUTANT";
    if !has_mutants_or_skip() {
        return;
    }
    let is_child = std::env::var_os(MUTANT).is_some();
    if is_child {
        return check_detection("none");
    }
    let this = std::env::current_exe().expect("the path of the test");
    let name = "snapshots::cut::segment_reads_that_ignore_the_hold_are_detected";
    let ran = Command::new(this)
        .args(["--exact", name, "--nocapture"])
        .env(MUTANT, "held-read")
        .output();
    let ran = ran.expect("the test runs again");
    let stderr = String::from_utf8_lossy(&ran.stderr);
    assert!(
        ran.status.success() && stderr.contains("a writer knows count"),
        "{ran:?}"
    );
}
