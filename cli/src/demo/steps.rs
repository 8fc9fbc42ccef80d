//! The steps of the demo, in order. Each step checks its own result.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use indicatif::BinaryBytes;
use mcomp_client::Cluster;
use mcomp_launch::TemporaryFolder;
use mcomp_launch::scratch::{ScratchCluster, ScratchOptions};
use mcomp_shm::SegmentInfo;
use mcomp_snapshot::file::Chain;
use mcomp_snapshot::{Restore, create};
use serde_json::json;

use super::layout::{Layout, SERVERS_AFTER, SERVERS_BEFORE};
use super::programs::{self, NUMBERS_EACH, PROGRAMS};
use super::report::{DemoReport, StepResult};
use super::writers::{Counts, WRITERS, Writers, check_consistent_cut, check_failed, read_counts};
use crate::exit::{CliError, Exit};

/// How long the writer threads run before the snapshot, and again after it.
const WRITING: Duration = Duration::from_millis(300);

/// How many bytes of the stored file we compare at a time.
const PART_BYTES: u64 = 1 << 20;

/// The inputs that all demo steps share.
#[derive(Debug)]
pub(super) struct DemoSteps<'a> {
    /// The first signal that has asked the demo to stop.
    stop_signal: &'a OnceLock<i32>,
    /// Our own executable, which serves as the demo's sample data. We keep it open, so that its
    /// contents stay the same even if a new version is installed meanwhile.
    file: File,
    layout: Layout,
}

/// One of the demo's two clusters, and a client for it.
struct DemoCluster {
    cluster: Cluster,
    scratch: ScratchCluster,
}

impl DemoCluster {
    /// Starts `n` servers with `k_bytes` of memory each, and their snapshot processes.
    fn start(n: u32, k_bytes: u64, snapshots: &TemporaryFolder) -> anyhow::Result<DemoCluster> {
        let scratch = ScratchCluster::start(&ScratchOptions {
            servers: Some(n),
            size: Some(k_bytes),
            snapshots: Some(snapshots.path().to_owned()),
            ..ScratchOptions::default()
        })?;
        let cluster = Cluster::for_command(scratch.config())?;
        Ok(DemoCluster { cluster, scratch })
    }

    /// Returns the number of servers and snapshot processes.
    fn processes(&self) -> u32 {
        2 * self.scratch.config().n()
    }

    /// Removes the cluster, checks that it is gone, and returns the segments that it had.
    fn remove(self) -> anyhow::Result<Vec<SegmentInfo>> {
        let config = self.scratch.config().clone();
        let segments = mcomp_shm::list(config.name())?;
        drop(self);
        for segment in &segments {
            check_removed(&segment.path)?;
        }
        check_removed(config.path())?;
        Ok(segments)
    }
}

/// The snapshot that the demo took, and what we need to check it after the restore.
struct TakenSnapshot {
    path: PathBuf,
    /// The counter values just before and just after the snapshot. The restored values must lie in
    /// between.
    before: Counts,
    after: Counts,
}

impl<'a> DemoSteps<'a> {
    /// Opens our own executable as the sample data. Fails if /dev/shm is too small to store it.
    pub(super) fn new(stop_signal: &'a OnceLock<i32>) -> anyhow::Result<DemoSteps<'a>> {
        let path = mcomp_launch::arguments::executable()
            .map_err(|error| CliError::io("find this executable", &error))?;
        let unreadable = |error| CliError::io(format_args!("read {}", path.display()), &error);
        let file = File::open(&path).map_err(unreadable)?;
        let file_bytes = file.metadata().map_err(unreadable)?.len();
        let layout = Layout::of(file_bytes);
        check_free_memory(&layout)?;
        Ok(DemoSteps {
            stop_signal,
            file,
            layout,
        })
    }

    /// Runs all demo steps. Must be called from the main thread, because child processes die with
    /// the thread that started them.
    pub(super) fn run(&self, report: &mut DemoReport) -> anyhow::Result<()> {
        let folder = TemporaryFolder::create()?;
        let mut first = self.step_with_value(report, "start", || self.start(&folder))?;
        self.step(report, "store", || self.store(&first.cluster))?;
        let crc32 = self.step_with_value(report, "read", || self.read_back(&first.cluster))?;
        let snapshot = self.step_with_value(report, "snapshot", || self.snapshot(&mut first))?;
        self.step(report, "stop", || self.stop(first))?;
        let second =
            self.step_with_value(report, "restore", || self.restore(&snapshot, &folder))?;
        self.step(report, "compare", || {
            self.compare(&second.cluster, crc32, &snapshot)
        })?;
        self.step(report, "share", || self.share(&second))?;
        self.step(report, "clean up", || self.clean_up(second, folder))
    }

    /// Runs one step, unless a signal has asked the demo to stop.
    fn step(
        &self,
        report: &mut DemoReport,
        name: &'static str,
        work: impl FnOnce() -> anyhow::Result<StepResult>,
    ) -> anyhow::Result<()> {
        self.step_with_value(report, name, || Ok((work()?, ())))
    }

    /// Like [`DemoSteps::step`], for a step that produces a value for later steps.
    fn step_with_value<T>(
        &self,
        report: &mut DemoReport,
        name: &'static str,
        work: impl FnOnce() -> anyhow::Result<(StepResult, T)>,
    ) -> anyhow::Result<T> {
        if self.stop_signal.get().is_some() {
            return Err(
                CliError::new(Exit::TRY_AGAIN, "interrupted", "stopped by a signal").into(),
            );
        }
        report.step(name, work)
    }

    fn start(&self, folder: &TemporaryFolder) -> anyhow::Result<(StepResult, DemoCluster)> {
        let k_bytes = self.layout.k_bytes;
        let started = DemoCluster::start(SERVERS_BEFORE, k_bytes, folder)?;
        let name = started.scratch.config().name();
        let processes = started.processes();
        let text = format!(
            "{SERVERS_BEFORE} memory servers and {SERVERS_BEFORE} snapshot processes: {} of \
             memory, {} on each server",
            BinaryBytes(u64::from(SERVERS_BEFORE) * k_bytes),
            BinaryBytes(k_bytes)
        );
        let figures =
            json!({ "cluster": name, "n": SERVERS_BEFORE, "k": k_bytes, "processes": processes });
        Ok((StepResult::new(text, figures), started))
    }

    fn store(&self, cluster: &Cluster) -> anyhow::Result<StepResult> {
        let Layout {
            file_addr,
            file_bytes,
            ..
        } = self.layout;
        let began = Instant::now();
        let stored = cluster.copy_from(&self.file, file_addr, file_bytes, |_| {})?;
        if stored != file_bytes {
            return Err(check_failed(format!("{stored} of {file_bytes} bytes were stored")).into());
        }
        let text = format!(
            "the mcomp executable, {} at {}",
            BinaryBytes(file_bytes),
            rate(file_bytes, began)
        );
        let shares: Vec<(u32, u64)> = self.layout.shares().collect();
        let mut result = StepResult::new(text, json!({ "addr": file_addr, "bytes": file_bytes }));
        result.details = shares
            .iter()
            .map(|(id, bytes)| format!("server {id} stores {}", BinaryBytes(*bytes)))
            .collect();
        result.figures["per_server"] = shares.into_iter().map(|(_, bytes)| bytes).collect();
        Ok(result)
    }

    /// Compares the stored file with the original, and returns its CRC-32.
    fn read_back(&self, cluster: &Cluster) -> anyhow::Result<(StepResult, u32)> {
        let began = Instant::now();
        let crc32 = self.compare_file(cluster)?;
        let text = format!(
            "all bytes are equal, read at {}; the servers computed the same CRC-32, {crc32:08x}",
            rate(self.layout.file_bytes, began)
        );
        let figures = json!({ "bytes": self.layout.file_bytes, "crc32": crc32 });
        Ok((StepResult::new(text, figures), crc32))
    }

    fn snapshot(&self, running: &mut DemoCluster) -> anyhow::Result<(StepResult, TakenSnapshot)> {
        let cluster = running.cluster.clone();
        let started = Writers::start(&cluster, self.layout.counters);
        let writers = started.map_err(|error| CliError::io("start a writer", &error))?;
        running.scratch.watch(WRITING)?;
        let before = read_counts(&cluster, &self.layout.counters)?;
        let increments = writers.increments();
        let created = create(running.scratch.config(), false, &mut |_| {})?;
        let during = writers.increments() - increments;
        let after = read_counts(&cluster, &self.layout.counters)?;
        running.scratch.watch(WRITING)?;
        let rounds = writers.stop()?;
        let total = check_counters(&cluster, &self.layout, rounds)?;
        let path = PathBuf::from(&created.path);
        let chain = Chain::open(&path)?;
        chain.verify(&mut |_, _| {})?;
        let taken = TakenSnapshot {
            path,
            before,
            after,
        };
        let text = format!(
            "all servers at the same instant, in {:.1?}; all bytes of the file ({}) verified",
            Duration::from_micros(created.took_us),
            BinaryBytes(created.file_bytes)
        );
        let figures = json!({
            "bytes": created.memory_bytes,
            "file_bytes": created.file_bytes,
            "hold_us": created.hold_us,
            "took_us": created.took_us,
            "writers": WRITERS,
            "increments_during": during,
            "increments": total,
        });
        let mut result = StepResult::new(text, figures);
        result.details = vec![
            format!(
                "{WRITERS} writers continued: {during} increments during the snapshot, {total} in \
                 total, none lost"
            ),
            format!(
                "their replies were held once, for {:.1?}",
                Duration::from_micros(created.hold_us)
            ),
        ];
        Ok((result, taken))
    }

    fn stop(&self, running: DemoCluster) -> anyhow::Result<StepResult> {
        let processes = running.processes();
        let mut paths = Vec::new();
        let mut bytes = 0;
        for segment in running.remove()? {
            paths.push(segment.path.display().to_string());
            bytes += segment.allocated_bytes;
        }
        let text = format!(
            "{processes} processes stopped, {} segments ({}) removed: only the snapshot file is \
             left",
            paths.len(),
            BinaryBytes(bytes)
        );
        let mut result = StepResult::new(
            text,
            json!({ "processes": processes, "segments": paths, "bytes": bytes }),
        );
        result.details = paths;
        Ok(result)
    }

    fn restore(
        &self,
        taken: &TakenSnapshot,
        folder: &TemporaryFolder,
    ) -> anyhow::Result<(StepResult, DemoCluster)> {
        let k_bytes = self.layout.k_after_bytes;
        let started = DemoCluster::start(SERVERS_AFTER, k_bytes, folder)?;
        let restore = Restore::prepare(started.scratch.config(), &taken.path, &mut |_, _| {})?;
        let restored = restore.run(&mut |_, _| {})?;
        let text = format!(
            "the file was checked, then {} restored in {:.1?} to {SERVERS_AFTER} servers with {} \
             each",
            BinaryBytes(restored.memory_bytes),
            Duration::from_micros(restored.took_us),
            BinaryBytes(k_bytes)
        );
        let figures = json!({
            "n": SERVERS_AFTER,
            "k": k_bytes,
            "bytes": restored.memory_bytes,
            "took_us": restored.took_us,
            "restore_epoch": restored.restore_epoch,
        });
        Ok((StepResult::new(text, figures), started))
    }

    fn compare(
        &self,
        cluster: &Cluster,
        crc32: u32,
        taken: &TakenSnapshot,
    ) -> anyhow::Result<StepResult> {
        let restored_crc32 = self.compare_file(cluster)?;
        if restored_crc32 != crc32 {
            return Err(check_failed(format!(
                "the CRC-32 was {crc32:08x} and is {restored_crc32:08x}"
            ))
            .into());
        }
        let counts = read_counts(cluster, &self.layout.counters)?;
        check_consistent_cut(&counts)?;
        check_between(taken, &counts)?;
        let text = "the file is equal, and the counters are a consistent cut".to_owned();
        let mut result = StepResult::new(text, json!({ "crc32": crc32, "counters": counts }));
        result.details = vec![
            format!(
                "counters {counts:?}: each writer increments them in this order, on two servers,"
            ),
            format!(
                "so each is at least the next one, and the first is at most {WRITERS} above the \
                 last"
            ),
        ];
        Ok(result)
    }

    fn share(&self, running: &DemoCluster) -> anyhow::Result<StepResult> {
        let sums = programs::run_all(running.scratch.config(), &running.cluster)?;
        let (pagers, way) = if programs::can_use_pagers() {
            (
                PROGRAMS,
                format!("on {PROGRAMS} pagers, as on {PROGRAMS} machines,"),
            )
        } else {
            (
                0,
                "without pagers, because userfaultfd is not available,".to_owned(),
            )
        };
        let text = format!("{PROGRAMS} programs {way} shared an array through pointers");
        let mut result = StepResult::new(
            text,
            json!({ "programs": PROGRAMS, "pagers": pagers, "sums": sums }),
        );
        result.details = vec![format!(
            "each stored {NUMBERS_EACH} squares, and found the right sum of the other's: {sums:?}"
        )];
        Ok(result)
    }

    fn clean_up(
        &self,
        running: DemoCluster,
        snapshots: TemporaryFolder,
    ) -> anyhow::Result<StepResult> {
        let processes = running.processes();
        running.remove()?;
        let folder = snapshots.path().to_owned();
        drop(snapshots);
        check_removed(&folder)?;
        let text = "no process, segment or file is left".to_owned();
        Ok(StepResult::new(
            text,
            json!({ "processes": processes, "folder": folder }),
        ))
    }

    /// Reads the file back from the cluster and compares it with the original. Also checks that the
    /// servers compute the same CRC-32 as we do, and returns that checksum.
    fn compare_file(&self, cluster: &Cluster) -> anyhow::Result<u32> {
        let Layout {
            file_addr,
            file_bytes,
            ..
        } = self.layout;
        let mut original = vec![0; PART_BYTES as usize];
        let mut crc32 = crc32fast::Hasher::new();
        for chunk in cluster.chunks(file_addr, file_bytes, PART_BYTES)? {
            let (addr, stored) = chunk?;
            let original = &mut original[..stored.len()];
            let read = self.file.read_exact_at(original, addr - file_addr);
            read.map_err(|error| CliError::io("read the mcomp executable again", &error))?;
            if let Some(at) = stored.iter().zip(original.iter()).position(|(a, b)| a != b) {
                return Err(check_failed(format!(
                    "the byte at address {} differs from the file",
                    addr + at as u64
                ))
                .into());
            }
            crc32.update(original);
        }
        let ours = crc32.finalize();
        let theirs = cluster.checksum(file_addr, file_bytes)?;
        if ours == theirs {
            Ok(ours)
        } else {
            Err(check_failed(format!(
                "the CRC-32 is {ours:08x} here and {theirs:08x} on the servers"
            ))
            .into())
        }
    }
}

fn check_removed(path: &Path) -> anyhow::Result<()> {
    if path.try_exists()? {
        return Err(check_failed(format!("{} was not removed", path.display())).into());
    }
    Ok(())
}

/// Checks that no increment was lost: after the writers have stopped, every counter must equal
/// their total number of `rounds`. Returns the sum of the counters.
fn check_counters(cluster: &Cluster, layout: &Layout, rounds: u64) -> anyhow::Result<u64> {
    let counts = read_counts(cluster, &layout.counters)?;
    if counts.iter().all(|count| *count == rounds) {
        Ok(counts.iter().sum())
    } else {
        Err(check_failed(format!(
            "the writers did {rounds} rounds, and the counters are {counts:?}"
        ))
        .into())
    }
}

/// Checks that each restored counter lies between its values just before and just after the
/// snapshot.
fn check_between(taken: &TakenSnapshot, counts: &Counts) -> Result<(), CliError> {
    let TakenSnapshot { before, after, .. } = taken;
    let is_between = |i: usize| (before[i]..=after[i]).contains(&counts[i]);
    if (0..counts.len()).all(is_between) {
        Ok(())
    } else {
        Err(check_failed(format!(
            "the counters of the snapshot are {counts:?}, but they were {before:?} before it and \
             {after:?} after it"
        )))
    }
}

/// Fails if /dev/shm has too little space for the demo.
fn check_free_memory(layout: &Layout) -> Result<(), CliError> {
    let folder = Path::new("/dev/shm");
    let stat = rustix::fs::statvfs(folder)
        .map_err(|error| CliError::io("examine /dev/shm", &error.into()))?;
    let needed = layout.shared_memory_bytes();
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    // A tmpfs without a size limit reports a total of 0 blocks.
    if stat.f_blocks == 0 || needed <= free {
        return Ok(());
    }
    let text = format!(
        "the demo stores its executable ({}), and needs {needed} bytes ({}) in /dev/shm, which \
         has {free} ({}) free: run `mount -o remount,size=... /dev/shm`, or use a release build, \
         which is smaller",
        BinaryBytes(layout.file_bytes),
        BinaryBytes(needed),
        BinaryBytes(free)
    );
    Err(CliError::new(Exit::FULL, "full", text))
}

/// Formats the throughput of transferring `bytes` in the time since `began`.
fn rate(bytes: u64, began: Instant) -> String {
    let seconds = began.elapsed().as_secs_f64().max(1e-6);
    format!("{}/s", BinaryBytes((bytes as f64 / seconds) as u64))
}
