//! Snapshots of three servers with random data, which cannot be compressed. `mcomp up` starts the
//! cluster, and `mcomp snapshot create` and `mcomp restore` are measured as a user runs them.
//!
//! All files are in one folder on the disk, and are deleted after each measurement. A restore reads
//! its file from the page cache. Leaves out compressible memory and schedules.

mod incremental;
mod noise;
mod redis;
mod saver;
mod whole;
mod writers;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use mcomp_client::Cluster;
use mcomp_shm::BLOCK_BYTES;
use rustix::fs::FsWord;
use serde_json::Value;
use tempfile::TempDir;

use crate::bench::{Bench, free_bytes};
use crate::case::{Group, size_word};
use crate::mcomp;
use crate::measure::Sample;
use crate::peer::Transport;
use crate::placement::Placement;
use crate::result::{CaseResult, Row, Unit};
use crate::scratch::Scratch;
use crate::servers::Servers;
use crate::usage;
use noise::Noise;

pub(crate) use saver::COPY;

/// Number of servers.
const SERVERS: u32 = 3;

/// The memory has at most this fraction of the free disk space, because several files exist at a
/// time.
const SHARE_OF_DISK: u64 = 6;

/// Minimum size of a meaningful measurement.
const MIN_BYTES: u64 = 16 << 20;

/// Type of a file system in memory, from statfs(2).
const TMPFS_MAGIC: FsWord = 0x0102_1994;

/// A cluster, its data, and the folder of all files. The cluster must end first.
#[derive(Debug)]
struct Stage {
    servers: Servers,
    /// Process ids of the servers and the snapshot processes.
    pids: Vec<u32>,
    noise: Noise,
    folder: TempDir,
}

/// Cases of a group, and the function that measures them.
type Part = (
    &'static [&'static str],
    fn(&mut Bench, &Stage) -> anyhow::Result<()>,
);

/// Measures full snapshots, incremental ones, and writers during snapshots. A failure is recorded,
/// and the run continues.
pub(crate) fn run(bench: &mut Bench) -> anyhow::Result<()> {
    let is_ours = bench.wants_system(mcomp::NAME);
    let wants = |ids: &[&str]| ids.iter().any(|id| bench.wants(id));
    let mut parts: Vec<Part> = Vec::new();
    if wants(&whole::IDS) {
        parts.push((&whole::IDS, whole::run));
    }
    let ours: [Part; 2] = [
        (&incremental::IDS, incremental::run),
        (&writers::IDS, writers::run),
    ];
    parts.extend(ours.into_iter().filter(|(ids, _)| is_ours && wants(ids)));
    if parts.is_empty() {
        return Ok(());
    }
    match Stage::set(bench) {
        Ok(stage) => {
            for (ids, measure) in parts {
                let measured = measure(bench, &stage);
                bench.note_failure(ids[0], measured)?;
            }
            Ok(())
        }
        Err(error) => bench.note_failure("snapshots", Err(error)),
    }
}

impl Stage {
    /// Starts the cluster and writes its data.
    fn set(bench: &mut Bench) -> anyhow::Result<Stage> {
        let folder = Scratch::disk_folder()?;
        fit_to_disk(bench, &folder)?;
        bench.cores.enter_server(Placement::Free)?;
        let k_bytes = bench.settings.saved_bytes / u64::from(SERVERS) / BLOCK_BYTES as u64
            * BLOCK_BYTES as u64;
        let noise = Noise::make(bench, k_bytes * u64::from(SERVERS))?;
        let servers = Servers::up(&bench.scratch, SERVERS, k_bytes, folder.path())?;
        bench.cores.enter_client(Placement::Free)?;
        let pids = pids(&servers.command(bench, &["status"])?)?;
        let stage = Stage {
            servers,
            pids,
            noise,
            folder,
        };
        let cluster = stage.client()?;
        stage
            .noise
            .each_part(bench, |at, part| Ok(cluster.write_at(at, part)?))?;
        Ok(stage)
    }

    /// Makes a client over TCP. After a restore, earlier clients are stale.
    fn client(&self) -> anyhow::Result<Cluster> {
        self.servers.client(Transport::Tcp, 1)
    }

    /// Creates a snapshot.
    fn save(&self, bench: &Bench, is_incremental: bool) -> anyhow::Result<Saved> {
        let words = ["snapshot", "create", "--incremental"];
        let cpu_ns = || {
            self.pids
                .iter()
                .map(|pid| usage::cpu_ns(*pid))
                .sum::<anyhow::Result<u64>>()
        };
        let (cpu_before, memory_before) = (cpu_ns()?, self.segment_bytes()?);
        let is_saved = AtomicBool::new(false);
        let (reply, peak_bytes) = thread::scope(|scope| {
            let watching = scope.spawn(|| self.peak_until(&is_saved));
            // This must run in this thread, because a process ends with the thread that has started
            // it.
            let reply = self
                .servers
                .command(bench, if is_incremental { &words } else { &words[..2] });
            is_saved.store(true, Ordering::Relaxed);
            (reply, watching.join())
        });
        let (reply, cpu) = (reply?, cpu_ns()? - cpu_before);
        let peak_bytes =
            peak_bytes.map_err(|_| anyhow::anyhow!("a measuring thread panicked"))??;
        let count = |name: &str| {
            reply[name]
                .as_u64()
                .with_context(|| format!("`mcomp snapshot create` gave no {name}: {reply}"))
        };
        anyhow::ensure!(
            reply["full"] == !is_incremental,
            "the snapshot is not of the kind that was asked for: {reply}"
        );
        Ok(Saved {
            path: reply["path"]
                .as_str()
                .context("a snapshot has a path")?
                .to_owned(),
            file_bytes: count("file_bytes")?,
            hold_us: count("hold_us")?,
            cpu_ms: cpu as f64 / 1e6,
            extra_bytes: peak_bytes.saturating_sub(memory_before),
        })
    }

    /// Returns the maximum memory of all segments until the flag is set.
    fn peak_until(&self, is_saved: &AtomicBool) -> anyhow::Result<u64> {
        let mut peak_bytes = 0;
        while !is_saved.load(Ordering::Relaxed) {
            peak_bytes = self.segment_bytes()?.max(peak_bytes);
            thread::sleep(Duration::from_millis(1));
        }
        Ok(peak_bytes)
    }

    /// Returns the allocated bytes of all segments.
    fn segment_bytes(&self) -> anyhow::Result<u64> {
        let allocated = |path: PathBuf| {
            Ok(fs::metadata(path)
                .context("cannot read a segment")?
                .blocks()
                * 512)
        };
        self.servers.segments().map(allocated).sum()
    }
}

/// Returns the process ids in the output of `mcomp status`.
fn pids(status: &Value) -> anyhow::Result<Vec<u32>> {
    let processes = ["servers", "snapshotters"]
        .into_iter()
        .filter_map(|kind| status[kind].as_array())
        .flatten();
    let pid = |process: &Value| {
        process["pid"]
            .as_u64()
            .with_context(|| format!("a process without a pid: {process}"))
    };
    processes.map(|process| Ok(pid(process)? as u32)).collect()
}

/// A snapshot with its cost.
#[derive(Debug)]
struct Saved {
    path: String,
    file_bytes: u64,
    /// Duration of the hold.
    hold_us: u64,
    /// Processor time of all servers and snapshot processes.
    cpu_ms: f64,
    /// Additional memory of the segments.
    extra_bytes: u64,
}

impl Saved {
    /// Deletes the file.
    fn remove(self) -> anyhow::Result<()> {
        std::fs::remove_file(&self.path).with_context(|| format!("cannot remove {}", self.path))
    }
}

/// Reduces the memory if the disk is small, and adds a note if the folder is in memory.
fn fit_to_disk(bench: &mut Bench, folder: &TempDir) -> anyhow::Result<()> {
    let free = free_bytes(folder.path())?;
    let fitting = (free / SHARE_OF_DISK) >> 20 << 20;
    if fitting.min(bench.settings.saved_bytes) < MIN_BYTES {
        bail!(
            "there is room for less than {} MiB of memory: {} MiB are free in the folder of the \
             files, and TMPDIR names another one",
            MIN_BYTES >> 20,
            free >> 20
        );
    }
    if bench.settings.saved_bytes > fitting {
        bench.settings.saved_bytes = fitting;
        let (free, word) = (free >> 20, size_word(fitting as usize));
        bench.notes.push(format!(
            "the disk has {free} MiB free: {word} of memory are saved; TMPDIR names another folder"
        ));
    }
    let file_system = rustix::fs::statfs(folder.path())
        .context("cannot ask which file system the folder is on")?;
    if file_system.f_type == TMPFS_MAGIC {
        bench.notes.push(
            "snapshots were written to memory (tmpfs): TMPDIR names a folder on a disk".to_owned(),
        );
    }
    Ok(())
}

/// Makes the result of a case that was not measured by [`Bench`].
fn result(
    group: Group,
    id: &str,
    title: String,
    unit: Unit,
    systems: &[(&str, &[f64])],
) -> CaseResult {
    let rows = systems
        .iter()
        .filter(|(_, values)| !values.is_empty())
        .map(|(name, values)| {
            let samples: Vec<Sample> = values
                .iter()
                .map(|&value| Sample {
                    value,
                    ..Sample::default()
                })
                .collect();
            Row::of((*name).to_owned(), &samples)
        });
    let rows = rows.collect();
    CaseResult {
        group,
        id: id.to_owned(),
        title,
        placement: Placement::Free,
        unit,
        rows,
    }
}
