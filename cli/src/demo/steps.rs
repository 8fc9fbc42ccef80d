//! The steps of the demo, in order. Each step checks its own result.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Instant;

use indicatif::BinaryBytes;
use mcomp_client::Cluster;
use mcomp_launch::TemporaryFolder;
use mcomp_launch::scratch::{ScratchCluster, ScratchOptions};
use mcomp_snapshot::create;
use mcomp_snapshot::file::Chain;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::input;
use super::job::{Job, Pool, TASKS, WORKERS};
use super::programs::{self, PROGRAMS};
use super::report::{DemoReport, StepResult, check_failed, rate};
use crate::exit::{CliError, Exit};
use crate::flags::DemoArgs;

/// The number of servers on which the job starts, and the number on which it resumes.
const SERVERS_BEFORE: u32 = 3;
const SERVERS_AFTER: u32 = 2;
const KILLED_SERVER: u32 = 1;

/// How many tasks finish before the snapshot, and how many more run while it is being taken. So the
/// snapshot catches the job about halfway, and always leaves some tasks for the resume.
const TASKS_BEFORE: u64 = 20;
const TASKS_DURING: u64 = 24;

/// Settings of both clusters. By default, the snapshot processes and pagers give up on a server
/// after a few seconds, and a busy machine can stall a process for that long.
const SECTIONS: &str = "[client]\ntimeout = \"30s\"\nconnect_timeout = \"30s\"\n";

/// How many bytes of the stored file we compare at a time.
const PART_BYTES: u64 = 1 << 20;

/// The inputs that all demo steps share.
pub(super) struct DemoSteps<'a> {
    /// The first signal that has asked the demo to stop.
    stop_signal: &'a OnceLock<i32>,
    /// The bytes whose pairs the job counts.
    file: Vec<u8>,
    uses_keys: bool,
}

/// One of the demo's two clusters, with its workers. The fields are dropped in this order, so no
/// client outlives the servers.
struct DemoCluster {
    pool: Pool,
    job: Job,
    cluster: Cluster,
    scratch: ScratchCluster,
}

impl DemoCluster {
    fn server_pid(&self, id: u32) -> anyhow::Result<Pid> {
        let pid = self.cluster.admin().status(id)?.pid;
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
        Ok(pid.ok_or_else(|| check_failed(format!("server {id} reports no process ID")))?)
    }

    /// Removes the cluster, checks that it is gone, and returns the paths that its segments had.
    fn remove(self) -> anyhow::Result<Vec<PathBuf>> {
        let config = self.scratch.config().clone();
        let segments = mcomp_shm::list(config.name())?;
        drop(self);
        for segment in &segments {
            check_removed(&segment.path)?;
        }
        check_removed(config.path())?;
        Ok(segments.into_iter().map(|segment| segment.path).collect())
    }
}

impl<'a> DemoSteps<'a> {
    /// Reads the input file.
    pub(super) fn new(
        args: &DemoArgs,
        stop_signal: &'a OnceLock<i32>,
    ) -> anyhow::Result<DemoSteps<'a>> {
        Ok(DemoSteps {
            stop_signal,
            file: input::read(args.file.as_deref(), SERVERS_BEFORE)?,
            uses_keys: !args.no_keys,
        })
    }

    /// Runs all demo steps. Must be called from the main thread, because child processes die with
    /// the thread that started them.
    pub(super) fn run(&self, report: &mut DemoReport) -> anyhow::Result<()> {
        let folder = TemporaryFolder::create()?;
        let mut first = self.step_with_value(report, "start", || self.start(&folder))?;
        self.step(report, "store", || self.store(&first.job))?;
        self.step(report, "count", || self.count(&mut first))?;
        let saved = self.step_with_value(report, "snapshot", || snapshot(&mut first))?;
        self.step(report, "stop", || stop(first))?;
        let mut second = self.step_with_value(report, "resume", || self.resume(&folder, saved))?;
        self.step(report, "finish", || self.finish(&mut second))?;
        self.step(report, "share", || share(&second))?;
        self.step(report, "clean up", || clean_up(second, folder))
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

    /// Starts a cluster and its workers. The job's arrays are new, unless we resume from a file.
    fn start_cluster(
        &self,
        servers: u32,
        folder: &TemporaryFolder,
        resume: Option<PathBuf>,
    ) -> anyhow::Result<DemoCluster> {
        let file_bytes = self.file.len() as u64;
        let options = ScratchOptions {
            servers: Some(servers),
            size: Some(input::server_bytes(file_bytes, servers)),
            snapshots: Some(folder.path().to_owned()),
            resume,
            sections: SECTIONS.to_owned(),
            ..ScratchOptions::default()
        };
        let scratch = ScratchCluster::start(&options)?;
        let cluster = Cluster::connect(scratch.config())?;
        let job = match options.resume {
            Some(_) => Job::attach(&cluster)?,
            None => Job::create(&cluster, file_bytes)?,
        };
        Ok(DemoCluster {
            pool: Pool::start(scratch.config(), self.uses_keys)?,
            job,
            cluster,
            scratch,
        })
    }

    fn start(&self, folder: &TemporaryFolder) -> anyhow::Result<(StepResult, DemoCluster)> {
        let started = self.start_cluster(SERVERS_BEFORE, folder, None)?;
        let text =
            format!("{SERVERS_BEFORE} servers, their snapshot processes, and {WORKERS} workers");
        let name = started.scratch.config().name();
        let figures = json!({ "cluster": name, "n": SERVERS_BEFORE, "workers": WORKERS });
        Ok((StepResult::new(text, figures), started))
    }

    fn store(&self, job: &Job) -> anyhow::Result<StepResult> {
        let file_bytes = self.file.len() as u64;
        let began = Instant::now();
        job.input.all()?.write(&self.file)?;
        let mut text = format!("a file of {} in one array", BinaryBytes(file_bytes));
        if let Some(rate) = rate(file_bytes, began) {
            text += &format!(", at {rate}");
        }
        self.check_stored_file(job, text)
    }

    fn count(&self, running: &mut DemoCluster) -> anyhow::Result<StepResult> {
        let server = running.server_pid(KILLED_SERVER)?;
        running.pool.submit(0..TASKS_BEFORE)?;
        let resubmitted = running.pool.kill_worker()?;
        // The scratch cluster restarts the server, and the workers' calls wait for that.
        kill_process(server, Signal::KILL)
            .map_err(|error| CliError::io("kill a server", &error.into()))?;
        running.pool.wait()?;
        // The workers might have finished before the kill, and a snapshot fails without the server.
        running.job.await_servers()?;
        let pairs = running.job.check(&self.file, TASKS_BEFORE)?;

        let text = format!("its byte pairs into a shared array: {TASKS_BEFORE} of {TASKS} tasks");
        let figures = json!({ "tasks": TASKS_BEFORE, "resubmitted": resubmitted, "pairs": pairs });
        let mut result = StepResult::new(text, figures);
        result.details = vec![
            format!("killed a worker: its {resubmitted} tasks were rerun, and each counted once"),
            format!("killed server {KILLED_SERVER}: it restarted, and no addition was lost"),
        ];
        Ok(result)
    }

    fn resume(
        &self,
        folder: &TemporaryFolder,
        saved: PathBuf,
    ) -> anyhow::Result<(StepResult, DemoCluster)> {
        let started = self.start_cluster(SERVERS_AFTER, folder, Some(saved))?;
        let text = format!("from the snapshot, on {SERVERS_AFTER} servers");
        Ok((self.check_stored_file(&started.job, text)?, started))
    }

    fn finish(&self, running: &mut DemoCluster) -> anyhow::Result<StepResult> {
        let pending = running.job.pending()?;
        if let Some(task) = pending.iter().find(|task| **task < TASKS_BEFORE) {
            let text = format!("task {task} is pending, but had finished before the snapshot");
            return Err(check_failed(text).into());
        }
        let tasks = pending.len() as u64;
        running.pool.submit(pending)?;
        running.pool.wait()?;
        let pairs = running.job.check(&self.file, TASKS)?;

        let skipped = TASKS - tasks;
        let text = format!("skipped {skipped} tasks that the snapshot has, and ran {tasks}");
        let figures = json!({ "skipped": skipped, "tasks": tasks, "pairs": pairs });
        let mut result = StepResult::new(text, figures);
        result.details = vec![format!(
            "the counts of all {pairs} pairs equal a serial count"
        )];
        Ok(result)
    }

    /// Reads the file back from the cluster and compares it with the original, and has the servers
    /// confirm its CRC-32. Returns a result with the summary `text` and each server's share.
    fn check_stored_file(&self, job: &Job, text: String) -> anyhow::Result<StepResult> {
        let file_bytes = self.file.len() as u64;
        let stored = job.input.handle();
        for chunk in stored.chunks(0, file_bytes, PART_BYTES)? {
            let (offset, bytes) = chunk?;
            if !self.file[offset as usize..].starts_with(&bytes) {
                let text = format!("the stored bytes after offset {offset} differ from the file");
                return Err(check_failed(text).into());
            }
        }
        let ours = crc32fast::hash(&self.file);
        let theirs = stored.checksum(0, file_bytes)?;
        if ours != theirs {
            let text = format!("the CRC-32 is {ours:08x} here and {theirs:08x} on the servers");
            return Err(check_failed(text).into());
        }

        let mut per_server = Vec::new();
        let mut shares = Vec::new();
        for (server, range) in job.input.shards()? {
            let bytes = range.end - range.start;
            per_server.push(json!({ "server": server, "bytes": bytes }));
            shares.push(format!("server {server}: {}", BinaryBytes(bytes)));
        }
        let figures = json!({ "bytes": file_bytes, "crc32": ours, "per_server": per_server });
        let mut result = StepResult::new(text, figures);
        result.details = vec![
            shares.join(", "),
            "every byte that is read back equals the input".to_owned(),
        ];
        Ok(result)
    }
}

/// Takes a snapshot while more tasks are running, so it can catch them halfway through an addition.
/// Returns the snapshot's path.
fn snapshot(running: &mut DemoCluster) -> anyhow::Result<(StepResult, PathBuf)> {
    running
        .pool
        .submit(TASKS_BEFORE..TASKS_BEFORE + TASKS_DURING)?;
    let created = create(running.scratch.config(), false, &mut |_| {})?;
    running.pool.wait()?;
    let path = PathBuf::from(&created.path);
    Chain::open(&path)?.verify(&mut |_, _| {})?;
    let text = "all servers at one instant, while the workers go on".to_owned();
    let figures = json!({ "file_bytes": created.file_bytes, "hold_us": created.hold_us });
    Ok((StepResult::new(text, figures), path))
}

fn stop(running: DemoCluster) -> anyhow::Result<StepResult> {
    let segments = running.remove()?;
    let text = "all memory is gone: only the snapshot file is left".to_owned();
    Ok(StepResult::new(text, json!({ "segments": segments })))
}

fn share(running: &DemoCluster) -> anyhow::Result<StepResult> {
    if let Some(reason) = programs::blocker() {
        let text = "skipped: programs can't use pointers here".to_owned();
        let mut result = StepResult::new(text, json!({ "skipped": reason }));
        result.details = vec![reason];
        return Ok(result);
    }
    let sums = programs::run_all(running.scratch.config(), &running.cluster)?;
    let (pagers, way) = if programs::can_use_pagers() {
        (PROGRAMS, "each has its own pager, as on different machines")
    } else {
        (
            0,
            "both map it in place, because userfaultfd is not available",
        )
    };
    let text = format!("{PROGRAMS} programs fill and sum an array through pointers");
    let figures = json!({ "programs": PROGRAMS, "pagers": pagers, "sums": sums });
    let mut result = StepResult::new(text, figures);
    result.details = vec![way.to_owned()];
    Ok(result)
}

fn clean_up(running: DemoCluster, snapshots: TemporaryFolder) -> anyhow::Result<StepResult> {
    running.remove()?;
    let folder = snapshots.path().to_owned();
    drop(snapshots);
    check_removed(&folder)?;
    let text = "no process, segment or file is left".to_owned();
    Ok(StepResult::new(text, json!({ "folder": folder })))
}

fn check_removed(path: &Path) -> anyhow::Result<()> {
    if path.try_exists()? {
        return Err(check_failed(format!("{} was not removed", path.display())).into());
    }
    Ok(())
}
