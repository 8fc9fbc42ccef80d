//! The master, which creates snapshots one at a time and prunes old ones.
//!
//! If the servers abort a cut because it took too long, the master immediately tries again, up to a
//! few times. It also retries a snapshot that was interrupted by a server restarting or moving. Any
//! other error aborts the snapshot: we remove its file and tell the servers, and the next snapshot
//! starts from scratch.
//!
//! The snapshot processes that share our folder write most of a large file themselves. If that
//! fails or hangs, or what they wrote doesn't read back, we start again and have them send us
//! everything.

mod check;
mod parent;
mod policy;

use std::collections::{BTreeSet, HashSet};
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::control::{Occasion, SnapshotCollect, SnapshotCreated, SnapshotProgress};
use mcomp_wire::lineage::{CompletedSnapshot, Position, SnapshotEvent, SnapshotRecords, Work};
use mcomp_wire::{Role, Status};
use parking_lot::Mutex;
use uuid::Uuid;

use self::check::{Checkers, Coverage};
use self::parent::Parents;
pub(crate) use self::policy::SnapshotRequest;
use self::policy::{SavePolicy, WritePauses};
use crate::SnapshotError;
use crate::connect::file_keys;
use crate::cut_coordinator::{CopySource, CutCoordinator, is_worth_retrying, report_failure};
use crate::deadline::{Deadline, SnapshotControl};
use crate::file::{
    BLOCK_BYTES, Chain, FileError, FileKeys, FinishedSnapshot, Folder, Lineage, MAX_NUMBER, Meta,
    Parent, STRIPE_BYTES, SavedAllocation, SealedSnapshot, ServerRecord, SnapshotEntry,
    SnapshotFile, SnapshotKey, SnapshotKind, SnapshotWriter, Timing, Unsigned, authenticate,
    io_error, is_stale, newest_lost, timing_of,
};
use crate::gather::{CopyStream, Sharing, StripeWriters, count_blocks, write_snapshot};
use crate::members::Members;
use crate::parallel::{BufferBudget, REPORT_EVERY};
use crate::resume::baseline::find_unchanged;
use crate::stats::{SnapshotQueue, SnapshotStats};

/// How many times we try the cut (the cluster-wide switch to a new snapshot epoch) if the servers
/// time out. It is also the minimum number of tries if we can't get a cut's allocation table.
const MAX_CUTS: u32 = 4;

/// Delay before retrying a snapshot that was interrupted by a server restart, or a cut whose
/// allocation table we couldn't get.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// For how long we write every byte ourselves, after the other processes have failed to.
const WRITE_ALONE_TIME: Duration = Duration::from_secs(3600);

/// What a running snapshot reports.
pub(crate) enum SnapshotUpdate {
    Progress(SnapshotProgress),
    /// A job's file is durable under its final name, although we still have to check and prune.
    /// `None` takes that back, because the check has failed.
    Published(Option<SnapshotCreated>),
}

type Observer<'a> = &'a mut (dyn FnMut(SnapshotUpdate) + Send);

/// What earlier snapshots have found out about the folder.
#[derive(Clone, Debug, Default)]
struct FolderFaults {
    /// When we last had to write a file alone, after the other processes had failed to.
    wrote_alone_at: Option<Instant>,
    /// The snapshots that have failed a check. They replace nothing, and nothing builds on them.
    damaged: HashSet<Uuid>,
    /// Messages for the user, which the next successful snapshot delivers.
    warnings: BTreeSet<String>,
}

/// Creates a cluster's snapshots, one at a time.
#[derive(Debug)]
pub(crate) struct Master {
    members: Members,
    queue: SnapshotQueue,
    time_limit: Duration,
    control: SnapshotControl,
    faults: Mutex<FolderFaults>,
    /// Whether the job has been told to end. Relaxed, because it guards no other data.
    is_job_ending: AtomicBool,
    pauses: Mutex<WritePauses>,
    is_scratch: bool,
}

impl Master {
    pub(crate) fn new(config: Config) -> Master {
        let members = Members::new(&config, Role::Node, &Cancellation::default());
        Master {
            members,
            queue: SnapshotQueue::default(),
            time_limit: config.snapshot().time_limit,
            control: SnapshotControl::default(),
            faults: Mutex::default(),
            is_job_ending: AtomicBool::new(false),
            pauses: Mutex::default(),
            is_scratch: config.is_scratch(),
        }
    }

    /// Returns the configuration, updated with the cluster's current server list.
    pub(crate) fn current_config(&self) -> Config {
        self.members.current_config()
    }

    /// Whether a process on another machine has taken over as server `id`. See
    /// [`Members::is_replaced`].
    pub(crate) fn is_replaced(&self, id: u32) -> bool {
        self.members.is_replaced(id)
    }

    /// Whether we are busy with snapshots, and have made progress within the time limit.
    pub(crate) fn is_advancing(&self) -> bool {
        let advanced_at = self.control.advanced_at();
        self.queue.len() > 0 && advanced_at.is_some_and(|at| at.elapsed() < self.time_limit)
    }

    pub(crate) fn control(&self) -> &SnapshotControl {
        &self.control
    }

    /// Waits for earlier requests to finish, creates a snapshot, and records the result in `stats`.
    /// If the queue is full, the request is rejected without counting as a failed snapshot, since
    /// nothing was attempted.
    pub(crate) fn create(
        &self,
        request: SnapshotRequest,
        stats: &SnapshotStats,
        observer: Observer<'_>,
    ) -> Result<SnapshotCreated, SnapshotError> {
        let policy = SavePolicy::of(request, self.is_scratch);
        if policy.is_urgent {
            self.control.cancel();
        }
        if policy.expects_kill {
            self.is_job_ending.store(true, Ordering::Relaxed);
        }
        let control = &self.control;
        let _hurry = control.expecting_kill.include_if(policy.expects_kill);
        let (_turn, created) = loop {
            let waiting = control.waiting_checkpoints.include_if(policy.is_checkpoint);
            let turn = self
                .queue
                .wait_for_turn()
                .ok_or_else(SnapshotError::queue_full)?;
            drop(waiting);
            let is_delayed = self.pauses.lock().delays(policy, Instant::now());
            if is_delayed && !control.is_stopping() {
                if control.take_cancellation() {
                    return Err(SnapshotError::cancelled());
                }
                // A checkpoint can go ahead meanwhile.
                drop(turn);
                control.advance();
                std::thread::sleep(REPORT_EVERY);
                continue;
            }
            stats.record_start();
            let limit = Deadline::new(control, self.time_limit).preemptible(policy.is_preemptible);
            let created = self.create_with_retries(request, policy, &limit, observer);
            // A preempted snapshot queues up again, in case the checkpoint fails.
            if created.is_ok() || !limit.is_preempted() {
                break (turn, created);
            }
        };
        match &created {
            Ok(created) => {
                stats.record_success(created);
                tracing::info!(
                    name = created.name,
                    hold_us = created.hold_us,
                    took_us = created.took_us,
                    "snapshot"
                );
                if created.poisoned_blocks > 0 {
                    tracing::warn!(
                        name = created.name,
                        poisoned_blocks = created.poisoned_blocks,
                        "blocks were torn or lost at the cut, and are poisoned"
                    );
                }
            }
            Err(error) => {
                stats.record_failure(
                    &error.to_string(),
                    matches!(error, SnapshotError::File(FileError::Io { .. })),
                );
                tracing::warn!(%error, "snapshot aborted");
            }
        }
        created
    }

    /// Creates a snapshot, retrying for up to the client timeout if a server restarts or the server
    /// list changes.
    fn create_with_retries(
        &self,
        request: SnapshotRequest,
        policy: SavePolicy,
        limit: &Deadline<'_>,
        observer: Observer<'_>,
    ) -> Result<SnapshotCreated, SnapshotError> {
        let mut restart_began = None;
        let mut shared_failure = None;
        let wrote_alone_at = self.faults.lock().wrote_alone_at;
        let can_share = wrote_alone_at.is_none_or(|at| at.elapsed() >= WRITE_ALONE_TIME);
        loop {
            limit.advance();
            let config = self.current_config();
            let attempt = SnapshotAttempt {
                shares_file: can_share && shared_failure.is_none() && config.k() >= STRIPE_BYTES,
                config,
                request,
                policy,
                limit,
                faults: &self.faults,
                pauses: &self.pauses,
                is_job_ending: &self.is_job_ending,
                depends_on_mounts: AtomicBool::new(false),
                was_taken_over: AtomicBool::new(false),
            };
            let error = match attempt.run(observer) {
                Ok(mut created) => {
                    if let Some(error) = &shared_failure {
                        self.keep_writing_alone(error);
                    }
                    if created.poisoned_blocks > 0 && matches!(request, SnapshotRequest::Job(..)) {
                        attempt.warn(format!(
                            "{} blocks are saved as unreadable, for example because a pager has \
                             not returned them: overwrite them after a resume",
                            created.poisoned_blocks
                        ));
                    }
                    let warnings = Vec::from_iter(std::mem::take(&mut self.faults.lock().warnings));
                    if !warnings.is_empty() {
                        created.warning = Some(warnings.join("; "));
                    }
                    return Ok(created);
                }
                Err(error) if self.control.is_stopping() => return Err(error),
                Err(error) => error,
            };
            if attempt.was_taken_over.load(Ordering::Relaxed) {
                continue;
            }
            if attempt.might_succeed_alone(&error) {
                shared_failure = Some(error);
                continue;
            }
            let is_leaving = matches!(error.status(), Status::Stopping | Status::Moved);
            let has_changed = || self.current_config().servers() != attempt.config.servers();
            let is_still_restarting = restart_began.is_some()
                && matches!(error.status(), Status::Unavailable | Status::Busy);
            let is_transient = is_leaving || is_still_restarting || has_changed();
            if !is_transient {
                return Err(error);
            }
            let began = restart_began.get_or_insert_with(Instant::now);
            if began.elapsed() >= attempt.config.client().command_timeout {
                return Err(error);
            }
            std::thread::sleep(RESTART_DELAY);
        }
    }

    /// Remembers that we could save alone after a shared file had failed with `error`, and warns
    /// the user the first time.
    fn keep_writing_alone(&self, error: &SnapshotError) {
        let previous = self.faults.lock().wrote_alone_at.replace(Instant::now());
        if previous.is_some() {
            return;
        }
        let warning = format!(
            "saving through the master, which is slower, because the machines could not write the \
             file together: {error}; check how they mount the snapshot folder"
        );
        tracing::warn!("{warning}");
        self.faults.lock().warnings.insert(warning);
    }
}

/// One attempt to create a snapshot, with a fixed list of servers.
struct SnapshotAttempt<'a> {
    /// The configuration, with the server list as of the start of the attempt.
    config: Config,
    request: SnapshotRequest,
    policy: SavePolicy,
    limit: &'a Deadline<'a>,
    faults: &'a Mutex<FolderFaults>,
    pauses: &'a Mutex<WritePauses>,
    is_job_ending: &'a AtomicBool,
    /// Whether we let the snapshot processes write to the file.
    shares_file: bool,
    /// Whether one of them has been given a stripe. Relaxed, because we read it after joining the
    /// thread that sets it.
    depends_on_mounts: AtomicBool,
    /// Whether a later run has taken the folder while we were writing. Relaxed likewise.
    was_taken_over: AtomicBool,
}

/// A snapshot whose cut has been made.
struct PlannedSnapshot<'a> {
    meta: Meta,
    /// For a finished job's complete file: the snapshot on which its changes could build instead.
    fallback_parent: Option<Meta>,
    table: Option<&'a [SavedAllocation]>,
    keys: Option<FileKeys>,
    folder: &'a Folder,
    hold_us: u64,
    /// Whether a resume will pass over the file, because of another run's work.
    is_stale: bool,
}

impl SnapshotAttempt<'_> {
    fn run(&self, observer: Observer<'_>) -> Result<SnapshotCreated, SnapshotError> {
        let limit = self.limit;
        limit.check()?;
        let begin = || {
            let folder = Folder::open_or_create(&self.config.snapshot().dir)?;
            if self.may_delete_in(&folder) {
                folder.sweep()?;
            }
            let copiers = CopyStream::connect_all(&self.config)?;
            let options = Options {
                role: Role::Node,
                segment: false,
                ..Options::for_command(&self.config)
            };
            let metadata = Cluster::with_options(options)?;
            let (cut, table) = self.cut_with_allocations(limit, &copiers, &metadata)?;
            Ok((cut, table, copiers, folder, metadata))
        };
        let (mut cut, table, mut copiers, folder, metadata) =
            begin().inspect_err(|error| report_failure(&self.config, error))?;
        let records = cut
            .position()
            .and_then(|_| metadata.admin().snapshot_records().ok());
        if let Some(created) = self.unchanged(&cut, table.as_deref(), records.as_ref(), &folder) {
            cut.end(None);
            return Ok(created);
        }
        let save = || {
            let plan = self.plan(&cut, table.as_deref(), records.as_ref(), &folder)?;
            // After a slow cut, the snapshot processes are about to close our idle connections.
            if limit.elapsed() >= limit.time_limit() / 2 {
                copiers.clear();
            }
            limit.advance();
            let mut copiers = CopyStream::for_sources(&self.config, copiers, cut.sources())?;
            let break_even = self.break_even_blocks(&plan, &cut, &mut copiers)?;
            if let Some(blocks) = break_even {
                limit.allow_cancelling_for(blocks.saturating_mul(BLOCK_BYTES));
            }
            let (sealed, sharing) =
                cut.renew_during(limit, || self.write(&plan, copiers, observer))?;
            if break_even.is_some() {
                limit.allow_cancelling(false);
            }
            Ok((plan, sealed, sharing))
        };
        let (plan, sealed, sharing) = match save() {
            Ok(saved) => saved,
            Err(error) => return Err(self.abort(cut, error)),
        };
        let conclude = |mut created: SnapshotCreated| {
            if let Some(records) = &records {
                record(&metadata, records, &plan.meta);
            }
            if plan.meta.timing == Timing::Superseded {
                let consequence = if plan.is_stale {
                    "a resume loads it only by name, and no older file is deleted"
                } else {
                    "it counts only as long as that run saves nothing"
                };
                self.warn(format!(
                    "a later run of the job has taken over {}, so this snapshot is superseded: \
                     {consequence}. Stop one of the runs, or give each job its own folder",
                    folder.dir().path().display()
                ));
            }
            // The snapshot is saved, so pruning can make way, and its errors are only logged.
            limit.allow_cancelling(true);
            if let Err(error) = self.prune(&plan, &sharing) {
                tracing::warn!(%error, "old snapshots could not be removed");
            }
            created.took_us = limit.elapsed().as_micros() as u64;
            created
        };
        if sharing.writers.is_empty() {
            limit.advance();
            return match cut.renew_during(limit, || self.publish(&plan, sealed, observer)) {
                Ok(created) => Ok(self.end_during(cut, || conclude(created))),
                Err(error) => Err(self.abort(cut, error)),
            };
        }
        // The check takes long, and the servers needn't keep old blocks for it.
        let checked = self.end_during(cut, || {
            let created = self.check_and_publish(&plan, sealed, &sharing, observer)?;
            Ok(conclude(created))
        });
        checked.inspect_err(|error| report_failure(&self.config, error))
    }

    /// Ends the cut of a snapshot that has failed with `error`, and returns the error to report.
    fn abort(&self, cut: CutCoordinator, error: SnapshotError) -> SnapshotError {
        let ended = cut.end(Some(&error.to_string()));
        self.pauses.lock().record(ended.paused, Instant::now());
        if ended.abort_cause.is_some() && !self.limit.has_expired() {
            // A server has aborted the cut, so we don't blame the shared folder. An immediate retry
            // in which we write alone would only pause the writers again.
            self.depends_on_mounts.store(false, Ordering::Relaxed);
        }
        ended.abort_cause.unwrap_or(error)
    }

    /// Ends a cut whose memory has been copied. The servers need about 0.1 s per GiB of old blocks
    /// to free them, so we run `work` meanwhile.
    fn end_during<T>(&self, cut: CutCoordinator, work: impl FnOnce() -> T) -> T {
        let mut cut = Some(cut);
        let mut end = || {
            let Some(cut) = cut.take() else { return };
            let paused = cut.end(None).paused;
            self.pauses.lock().record(paused, Instant::now());
            let warning = self.pauses.lock().warning_for(paused);
            if let Some(warning) = warning {
                self.warn(warning);
            }
        };
        let result = std::thread::scope(|scope| {
            let _ = std::thread::Builder::new()
                .name("end-cut".into())
                .spawn_scoped(scope, &mut end);
            work()
        });
        // The thread might not have started.
        end();
        result
    }

    /// If a more urgent snapshot of the job could replace this one, returns the number of written
    /// blocks from which on it is better to finish than to start over.
    fn break_even_blocks(
        &self,
        plan: &PlannedSnapshot<'_>,
        cut: &CutCoordinator,
        copiers: &mut [CopyStream],
    ) -> Result<Option<u64>, SnapshotError> {
        if let Some(parent) = &plan.fallback_parent {
            // From there on, the rest of the complete file is smaller than the changes.
            return Ok(Some(
                count_blocks(copiers, cut, parent.cut_epoch, true)?.unchanged,
            ));
        }
        if self.policy.is_preemptible {
            // The exit snapshot can build on us, but the job might overwrite everything first.
            let since = plan.meta.parent.map_or(0, |parent| parent.epoch);
            return Ok(Some(count_blocks(copiers, cut, since, true)?.changed / 2));
        }
        Ok(None)
    }

    /// Whether `error` might be due to the way in which the other machines mount our folder.
    fn might_succeed_alone(&self, error: &SnapshotError) -> bool {
        let is_bad_file = matches!(error.status(), Status::LocalIo | Status::BadData);
        self.depends_on_mounts.load(Ordering::Relaxed) && (is_bad_file || self.limit.has_expired())
    }

    fn warn(&self, warning: String) {
        self.faults.lock().warnings.insert(warning);
    }

    /// Whether we save for a job whose folder a later run has taken.
    fn is_superseded_in(&self, folder: &Folder) -> bool {
        self.policy.is_for_job && folder.is_taken_from(self.config.name())
    }

    /// Whether we can assume that no other run needs the files that we would delete. We look anew
    /// each time, because a run can take the folder while we save.
    fn may_delete_in(&self, folder: &Folder) -> bool {
        !self.policy.is_late && !self.is_superseded_in(folder)
    }

    fn signing_keys(&self) -> Result<Option<FileKeys>, SnapshotError> {
        match &self.config.snapshot().key_file {
            Some(path) if self.policy.is_for_job => {
                let key = SnapshotKey::for_saving(path, |warning| self.warn(warning))?;
                Ok(Some(key.file_keys()))
            }
            _ => file_keys(&self.config),
        }
    }

    /// Describes an existing snapshot, if it certainly makes a new one unnecessary.
    fn unchanged(
        &self,
        cut: &CutCoordinator,
        table: Option<&[SavedAllocation]>,
        records: Option<&SnapshotRecords>,
        folder: &Folder,
    ) -> Option<SnapshotCreated> {
        let SnapshotRequest::Job(occasion, Some(baseline)) = self.request else {
            return None;
        };
        let config = &self.config;
        let loaded = records?.ancestors.first()?;
        let found = find_unchanged(config, &baseline, loaded, cut, table?, folder, occasion);
        let chain = found.ok()??;
        Some(SnapshotCreated {
            // This tells the controller that its baseline still holds, even if another run has
            // replaced that file.
            cut: baseline.cut,
            ..describe_existing(&chain, cut.hold().as_micros() as u64, self.limit)
        })
    }

    /// Returns the work that the new snapshot belongs to. `previous` is this cluster's newest
    /// snapshot in the folder, which the metadata might have failed to record.
    fn work(
        &self,
        cut: &CutCoordinator,
        records: Option<&SnapshotRecords>,
        previous: Option<&Meta>,
    ) -> Result<Work, SnapshotError> {
        if !self.policy.is_for_job {
            return Ok(Work::default());
        }
        let unknown = || {
            let reason = "no server returned it: check that a majority of them run";
            SnapshotError::unavailable("the job's history", reason)
        };
        let mut work = records.ok_or_else(unknown)?.work;
        if work.branch == 0 {
            work.branch = cut.cluster_ids().next().ok_or_else(unknown)?;
        }
        work.has_checkpoint |= previous.is_some_and(|meta| meta.work.has_checkpoint);
        work.has_checkpoint |= self.request.kind(work).is_checkpoint();
        Ok(work)
    }

    /// Performs the cut on all servers and reconstructs the allocation table at that instant.
    ///
    /// If we can't get the exact table, we cut again, and fail once the client timeout has passed.
    /// The exception is a cluster whose metadata is unavailable from the start, and might be lost
    /// for good. We then return `None` for the table, so that at least the memory is saved. We
    /// never do that for a job, whose successor would choose the file and fail to resume from it.
    fn cut_with_allocations(
        &self,
        limit: &Deadline<'_>,
        copiers: &[Option<CopyStream>],
        metadata: &Cluster,
    ) -> Result<(CutCoordinator, Option<Vec<SavedAllocation>>), SnapshotError> {
        let unavailable =
            |reason: String| SnapshotError::unavailable("the allocation table", reason);
        let deadline = Instant::now() + self.config.client().command_timeout;
        let mut attempts = 1;
        loop {
            let cut = self.cut(limit, copiers, metadata)?;
            let reason = match cut.position() {
                Some(position) => match position.read_table(metadata) {
                    Ok(table) => return Ok((cut, Some(table))),
                    Err(error) => error.to_string(),
                },
                None if attempts == 1 && !self.policy.is_for_job => {
                    tracing::warn!("saving a snapshot without the allocations");
                    return Ok((cut, None));
                }
                None => {
                    let reason = "no server returned it: check that a majority of them run";
                    cut.end(Some(reason));
                    return Err(unavailable(reason.to_owned()));
                }
            };
            cut.end(Some(&reason));
            if attempts >= MAX_CUTS && Instant::now() >= deadline {
                return Err(unavailable(reason));
            }
            attempts += 1;
            std::thread::sleep(RESTART_DELAY);
            limit.check()?;
        }
    }

    /// Performs the cut on all servers. We retry if they time out, because that only costs clients
    /// another brief pause.
    ///
    /// While a replica is down, the pause includes a query of the metadata, which can be slow for a
    /// while. So with replicas we go on until the client timeout, with a delay between attempts.
    fn cut(
        &self,
        limit: &Deadline<'_>,
        copiers: &[Option<CopyStream>],
        metadata: &Cluster,
    ) -> Result<CutCoordinator, SnapshotError> {
        let can_copy = |server: u32| copiers.get(server as usize).is_some_and(Option::is_some);
        let deadline = Instant::now() + self.config.client().command_timeout;
        let mut attempts = 1;
        loop {
            let is_job_ending = self.is_job_ending.load(Ordering::Relaxed);
            let on_shortage = self.policy.on_shortage(is_job_ending);
            let made = CutCoordinator::make(&self.config, metadata, limit, on_shortage, can_copy);
            let error = match made {
                Err(error) if is_worth_retrying(&error) => error,
                made => return made,
            };
            if attempts >= MAX_CUTS {
                if self.config.replicas() == 1 || Instant::now() >= deadline {
                    return Err(error);
                }
                std::thread::sleep(RESTART_DELAY);
            }
            attempts += 1;
            limit.check()?;
        }
    }

    /// Determines the new file's header from the cut and from the files in the folder.
    fn plan<'a>(
        &self,
        cut: &CutCoordinator,
        table: Option<&'a [SavedAllocation]>,
        records: Option<&SnapshotRecords>,
        folder: &'a Folder,
    ) -> Result<PlannedSnapshot<'a>, SnapshotError> {
        let entries = folder.list()?;
        // A run takes the folder before it saves. By looking after the listing, we can't number our
        // file above one of its files without noticing that run. A late save has its own rule.
        let is_superseded = !self.policy.is_late && self.is_superseded_in(folder);
        let is_ours = |meta: &Meta| meta.cluster == self.config.name();
        let ours = entries
            .iter()
            .filter(|entry| entry.complete_meta().is_some_and(is_ours));
        let keys = self.signing_keys()?;
        let damaged = self.faults.lock().damaged.clone();
        let parents = Parents {
            config: &self.config,
            cut,
            dir: folder.dir(),
            oldest_first: &entries,
            keys: keys.as_ref(),
            damaged: &damaged,
            is_superseded,
        };
        // If the cluster's newest snapshot isn't in our folder, another process has been standing
        // in for us. The backup may be about to prune our old chain, so a scheduled snapshot must
        // not build on it.
        let is_elsewhere =
            |made: &CompletedSnapshot| entries.iter().all(|entry| entry.name != made.name);
        let had_stand_in = records
            .and_then(|records| records.newest.as_ref())
            .is_some_and(is_elsewhere);
        let parent = if had_stand_in && self.request == SnapshotRequest::Scheduled {
            None
        } else {
            parents.choose(self.request)
        };
        // An interruption that has nothing else to build on is better off waiting for us.
        if matches!(self.request, SnapshotRequest::Job(Occasion::Periodic, _)) && parents.exist() {
            self.limit.allow_cancelling(true);
        }
        let mut fallback_parent = None;
        if matches!(self.request, SnapshotRequest::Job(Occasion::Finished, _)) {
            fallback_parent = parents.choose(SnapshotRequest::Job(Occasion::FinalChanges, None));
        }
        let number = next_number(&entries, keys.as_ref());
        let previous = ours
            .clone()
            .next_back()
            .and_then(SnapshotEntry::complete_meta);
        let lineage = lineage(cut, records, previous);
        let work = self.work(cut, records, previous)?;
        let mut meta = self.meta(cut, number, parent.as_ref(), lineage, work);
        if is_superseded {
            meta.timing = Timing::Superseded;
        } else if self.policy.is_late && folder.recorded_run().as_ref() == Some(&meta.cluster) {
            // We are the newest run, so any file that we don't know comes from an older one.
            meta.timing = Timing::Late;
        } else if let SnapshotRequest::Job(occasion, _) = self.request {
            meta.timing = timing_of(occasion, meta.cluster_id, &entries);
        }
        let is_stale = is_stale(&meta, &entries);
        // Nothing would delete these files, so they would fill the disk that the new run needs.
        if is_stale && self.policy.is_periodic {
            return Err(SnapshotError::taken_over(folder.dir().path()));
        }
        if let Some(previous) = previous {
            self.warn_if_memory_lost(&entries, previous, &meta);
        }
        // We leave the newest files in the page cache to speed up a restore. A full snapshot makes
        // the earlier ones obsolete.
        if parent.is_none() {
            for entry in ours {
                folder.evict_from_page_cache(&entry.name);
            }
        }
        Ok(PlannedSnapshot {
            meta,
            fallback_parent,
            table,
            keys,
            folder,
            hold_us: cut.hold().as_micros() as u64,
            is_stale,
        })
    }

    /// Copies the memory into a new temporary file.
    fn write(
        &self,
        plan: &PlannedSnapshot<'_>,
        copiers: Vec<CopyStream>,
        observer: Observer<'_>,
    ) -> Result<(SealedSnapshot, Sharing), SnapshotError> {
        self.limit.check()?;
        let mut writer = SnapshotWriter::begin(
            plan.folder.dir(),
            plan.meta.clone(),
            plan.keys.as_ref(),
            plan.table,
        )?;
        let file = if self.shares_file {
            Some(writer.share()?)
        } else {
            None
        };
        let collect = |(home, server): (u32, &ServerRecord)| SnapshotCollect {
            home,
            cut: plan.meta.cut,
            epoch: server.cut_epoch,
            segment: server.segment,
            since: server.change_from_epoch,
            level: self.config.snapshot().level,
            is_signed: writer.is_signed(),
            is_urgent: self.policy.is_urgent,
            file: file.clone(),
            is_dry_run: false,
        };
        let requests: Vec<SnapshotCollect> = (0..).zip(&plan.meta.servers).map(collect).collect();
        let progress = &mut |progress| observer(SnapshotUpdate::Progress(progress));
        let sharing = write_snapshot(
            copiers,
            &plan.meta,
            &requests,
            &mut writer,
            BufferBudget::measure(&self.config, self.policy.is_urgent),
            self.limit,
            progress,
        );
        self.depends_on_mounts
            .store(writer.has_stripes(), Ordering::Relaxed);
        let sharing = sharing?;
        Ok((writer.seal()?, sharing))
    }

    /// Gives the file its final name.
    fn publish(
        &self,
        plan: &PlannedSnapshot<'_>,
        sealed: SealedSnapshot,
        observer: Observer<'_>,
    ) -> Result<SnapshotCreated, SnapshotError> {
        // Our header lacks the mark, and the new run might have used our number. So we start over.
        if plan.meta.timing == Timing::InTime && self.is_superseded_in(plan.folder) {
            self.was_taken_over.store(true, Ordering::Relaxed);
            return Err(SnapshotError::taken_over(plan.folder.dir().path()));
        }
        let created = plan.describe(&sealed.publish()?);
        if self.policy.is_urgent {
            observer(SnapshotUpdate::Published(Some(created.clone())));
        }
        Ok(created)
    }

    /// Checks what the snapshot processes have written, and publishes the file.
    ///
    /// An interrupted job might be killed at any moment. So we publish its file after checking only
    /// the ends of each stripe, and check the rest afterwards.
    fn check_and_publish(
        &self,
        plan: &PlannedSnapshot<'_>,
        sealed: SealedSnapshot,
        sharing: &Sharing,
        observer: Observer<'_>,
    ) -> Result<SnapshotCreated, SnapshotError> {
        let dir = plan.folder.dir();
        let check = |file: Result<SnapshotFile, FileError>, coverage| {
            self.checkers(plan.folder, sharing)
                .check(&file?, &sharing.writers, coverage)
        };
        if !self.policy.expects_kill {
            // The job can also be interrupted during this check.
            let could_be_cancelled = self.limit.allow_cancelling(true);
            let checked = check(sealed.open(), Coverage::Stripes);
            self.limit.allow_cancelling(could_be_cancelled);
            match checked {
                Ok(()) => return self.publish(plan, sealed, observer),
                Err(_) if self.limit.is_cancelled() => {}
                Err(error) => return Err(error),
            }
        }

        check(sealed.open(), Coverage::StripeEnds)?;
        let created = self.publish(plan, sealed, observer)?;
        let Err(error) = check(SnapshotFile::open_in(dir, &created.name), Coverage::Stripes) else {
            return Ok(created);
        };
        self.faults.lock().damaged.insert(created.cut);
        // Unless we have seen the damage ourselves, the file is still the job's best chance.
        if matches!(error, SnapshotError::File(FileError::Bad { .. })) {
            observer(SnapshotUpdate::Published(None));
            dir.remove(&created.name)?;
            return Err(error);
        }
        self.warn(format!(
            "{} is saved, but was not read back in full: {error}; check it with `mcomp snapshot \
             verify`",
            created.path
        ));
        Ok(created)
    }

    fn checkers<'a>(&'a self, folder: &'a Folder, sharing: &'a Sharing) -> Checkers<'a> {
        Checkers {
            config: &self.config,
            dir: folder.dir(),
            limit: self.limit,
            processes: &sharing.processes,
            is_urgent: self.policy.is_urgent || self.limit.is_cancelled(),
        }
    }

    /// Warns if memory was lost between the snapshot `previous` and the new snapshot `meta`. This
    /// fires only once, because the next snapshot will have the same segments as the new one.
    fn warn_if_memory_lost(&self, entries: &[SnapshotEntry], previous: &Meta, meta: &Meta) {
        if meta.supersedes(previous) || meta.has_only_shrunk_since(previous) {
            return;
        }
        // With replication, new segments don't imply data loss. After a rolling reboot every
        // segment is new, but each was rebuilt from the other replicas.
        let is_same_cluster =
            meta.shares_memory(previous) || meta.cluster_id == previous.cluster_id;
        if self.config.replicas() > 1 && is_same_cluster {
            return;
        }
        // Name the newest snapshot of lost memory that isn't empty, which can be older than
        // `previous`.
        if let Some(lost) = newest_lost(entries, meta) {
            let path = lost.path.display();
            tracing::warn!(
                %path,
                "memory was lost since this snapshot: a restore of it would discard all later \
                 writes"
            );
        }
    }

    fn meta(
        &self,
        cut: &CutCoordinator,
        number: u64,
        parent: Option<&Meta>,
        lineage: Lineage,
        work: Work,
    ) -> Meta {
        let record = |source: &CopySource| ServerRecord {
            segment: source.prepared.segment,
            change_from_epoch: parent.map_or(0, |parent| parent.cut_epoch),
            cut_epoch: cut.epoch(),
        };
        let kind = match self.request {
            SnapshotRequest::Job(Occasion::FinalChanges, _) if parent.is_none() => {
                SnapshotKind::Finished
            }
            request => request.kind(work),
        };
        let keep = match self.request {
            SnapshotRequest::Job(..) => NonZeroU32::new(self.config.snapshot().keep),
            _ => None,
        };
        Meta {
            cluster: self.config.name().to_owned(),
            cluster_id: cut.cluster_ids().next().unwrap_or(0),
            k_bytes: self.config.k(),
            is_on_demand: self.config.is_on_demand(),
            // A permanent cluster's memory might stem from a version that didn't track this.
            is_handle_only: cut.is_handle_only() && self.config.is_scratch(),
            servers: cut.sources().iter().map(record).collect(),
            cut: cut.id(),
            parent: parent.map(|parent| Parent {
                cut: parent.cut,
                epoch: parent.cut_epoch,
            }),
            cut_epoch: cut.epoch(),
            restore_epoch: cut
                .sources()
                .iter()
                .map(|source| source.prepared.restore_epoch)
                .max()
                .unwrap_or(0),
            created_us: Timestamp::now().as_microsecond(),
            number,
            kind,
            timing: Timing::InTime,
            keep,
            work,
            lineage,
        }
    }

    fn prune(&self, plan: &PlannedSnapshot<'_>, sharing: &Sharing) -> Result<(), SnapshotError> {
        let folder = plan.folder;
        let new = &plan.meta;
        let is_damaged = self.faults.lock().damaged.contains(&new.cut);
        let may_delete = match new.timing {
            // Such a file replaces only our other superseded ones.
            Timing::Superseded => !plan.is_stale && !self.policy.is_late,
            Timing::InTime | Timing::Late => self.may_delete_in(folder),
        };
        if is_damaged || !may_delete {
            return Ok(());
        }
        let keep = self.config.snapshot().keep as usize;
        let verify = &mut |file: &SnapshotFile| {
            let verified = self.verify(file, folder, new, sharing);
            if matches!(verified, Err(FileError::Bad { .. })) {
                self.faults.lock().damaged.insert(file.meta().cut);
            }
            verified
        };
        let pruned = if new.is_of_job() {
            folder.prune_job(new.cluster_id, keep, plan.keys.as_ref(), verify)?
        } else {
            folder.prune_with(self.config.name(), keep, verify)?
        };
        for SnapshotEntry { name, state, .. } in pruned.broken {
            tracing::warn!(
                name,
                ?state,
                "a snapshot is broken: see `mcomp snapshot ls`"
            );
        }
        Ok(())
    }

    /// Reads a file back before it replaces others. We skip the stripes of the `new` snapshot,
    /// which have only just been checked.
    fn verify(
        &self,
        file: &SnapshotFile,
        folder: &Folder,
        new: &Meta,
        sharing: &Sharing,
    ) -> Result<(), FileError> {
        if file.file_bytes() < STRIPE_BYTES {
            return file.verify(&mut |_, _| self.limit.advance());
        }
        let is_new = file.path().ends_with(new.name().as_str());
        let checked = if is_new {
            &sharing.writers
        } else {
            &StripeWriters::new()
        };
        match self
            .checkers(folder, sharing)
            .check(file, checked, Coverage::Rest)
        {
            Ok(()) => Ok(()),
            Err(SnapshotError::File(error)) => Err(error),
            Err(error) => Err(io_error("verify", file.path())(std::io::Error::other(
                error,
            ))),
        }
    }
}

impl PlannedSnapshot<'_> {
    fn describe(&self, finished: &FinishedSnapshot) -> SnapshotCreated {
        SnapshotCreated {
            cut: self.meta.cut,
            name: finished.name.to_string(),
            path: finished.path.display().to_string(),
            full: self.meta.is_full(),
            memory_bytes: finished.memory_bytes,
            file_bytes: finished.file_bytes,
            hold_us: self.hold_us,
            took_us: 0,
            allocations: self.table.map(|table| {
                let listed = table.iter().filter(|saved| saved.parent.is_none());
                listed.count() as u64
            }),
            poisoned_blocks: finished.poisoned_blocks,
            warning: None,
        }
    }
}

/// Builds the reply to a request that an existing snapshot has made unnecessary.
fn describe_existing(chain: &Chain, hold_us: u64, limit: &Deadline<'_>) -> SnapshotCreated {
    let file = chain.newest();
    SnapshotCreated {
        cut: file.meta().cut,
        name: file.meta().name().to_string(),
        path: file.path().display().to_string(),
        full: file.meta().is_full(),
        memory_bytes: file.memory_bytes(),
        file_bytes: file.file_bytes(),
        hold_us,
        took_us: limit.elapsed().as_micros() as u64,
        allocations: file.allocation_count(),
        poisoned_blocks: chain.poisoned_blocks().count(),
        warning: None,
    }
}

/// Returns the number for a new file in a folder with these `entries`.
///
/// We count the files of other clusters and damaged files too. Successive jobs share a folder but
/// not a cluster name, and the next job has to know which file is the newest. But one forged file
/// must not use up the numbers, so the upper half of the range counts only in authentic files.
fn next_number(entries: &[SnapshotEntry], keys: Option<&FileKeys>) -> u64 {
    let is_authentic = |path: &Path| {
        SnapshotFile::open(path)
            .is_ok_and(|file| authenticate(&file, keys, Unsigned::Reject).is_ok())
    };
    let numbers = entries.iter().filter_map(|entry| {
        let number = entry.meta.as_ref()?.number;
        (number <= MAX_NUMBER / 2 || is_authentic(&entry.path)).then_some(number)
    });
    numbers.max().unwrap_or(0).min(MAX_NUMBER - 1) + 1
}

/// Determines a new snapshot's position in the cluster's history: its log index, and the restored
/// snapshots it descends from. `newest` is the previous snapshot in the local folder.
fn lineage(
    cut: &CutCoordinator,
    records: Option<&SnapshotRecords>,
    newest: Option<&Meta>,
) -> Lineage {
    // A log index is meaningless unless we know which cluster's log it refers to.
    let Some(cluster_id) = cut.cluster_ids().next() else {
        return Lineage::default();
    };
    // The records were read after the cut, so ignore them if they describe a restore that happened
    // since.
    let records = records.filter(|records| records.timeline <= cut.log_index());
    // The log index can go backwards if all servers' log files were replaced by older copies. Raise
    // it as needed, so that the new snapshot still sorts after every snapshot we know of.
    let recorded = records.and_then(|records| Some(records.newest.as_ref()?.position));
    let made = newest.map(Meta::position).into_iter().chain(recorded);
    let restored = records.and_then(|records| records.ancestors.first().copied());
    let is_ours = |earlier: &Position| earlier.cluster_id == cluster_id;
    let after = |earlier: Position| {
        earlier
            .log_index
            .saturating_add(u64::from(cut.epoch() <= earlier.cut_epoch))
    };
    let after_restored = restored
        .filter(is_ours)
        .map(|restored| restored.log_index.saturating_add(1));
    let log_index = made
        .filter(is_ours)
        .map(after)
        .chain(after_restored)
        .fold(cut.log_index(), u64::max);
    match records {
        Some(records) => Lineage {
            log_index,
            timeline: records.timeline,
            ancestors: records.ancestors.clone(),
        },
        // We don't know which snapshots this one descends from, so start a new timeline (a branch
        // of the history) without ancestors.
        None => Lineage {
            log_index,
            timeline: log_index,
            ancestors: Vec::new(),
        },
    }
}

/// Records a new snapshot in the cluster's metadata, so that a later restore can notice if the
/// snapshot is missing from every listing. A job's first checkpoint must also be remembered if its
/// file is moved away.
fn record(metadata: &Cluster, records: &SnapshotRecords, meta: &Meta) {
    let made = CompletedSnapshot {
        name: meta.name().to_string(),
        position: meta.position(),
    };
    let mut events = vec![SnapshotEvent::Made(made)];
    if meta.work.has_checkpoint && !records.work.has_checkpoint {
        events.push(SnapshotEvent::Continues(meta.work));
    }
    for event in events {
        if let Err(error) = metadata.admin().record(event) {
            tracing::warn!(%error, "the snapshot is saved, but the metadata has no record of it");
        }
    }
}

#[cfg(test)]
mod tests {
    use mcomp_config::Overrides;

    use super::*;
    use crate::stats::MAX_WAITING;

    /// A master in `dir` whose servers do not run.
    fn master(dir: &Path) -> Master {
        let server = "[[server]]\naddress = \"127.0.0.1:1\"\nsnapshot = \"127.0.0.1:2\"\n";
        let text = format!("[cluster]\nname = \"stopped\"\nk = 4096\nn = 1\n{server}");
        let config = Config::parse(&text, &dir.join("mcomp.cfg"), &Overrides::default()).unwrap();
        Master::new(config)
    }

    /// If the master contacted its servers first, the error would be another one.
    #[test]
    fn a_stopped_master_starts_no_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let master = master(dir.path());
        master.control.stop();
        let rejected = master
            .create(
                SnapshotRequest::Full,
                &SnapshotStats::default(),
                &mut |_| {},
            )
            .unwrap_err();
        assert!(
            rejected.to_string().contains("it was stopped"),
            "{rejected}"
        );
        assert!(!dir.path().join("snapshots").exists());
    }

    /// Each waiting request holds a connection to this process, and the process needs one itself.
    #[test]
    fn a_request_is_rejected_when_the_queue_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let master = master(dir.path());
        let stats = SnapshotStats::default();
        let create = || {
            master
                .create(SnapshotRequest::Full, &stats, &mut |_| {})
                .unwrap_err()
                .kind()
        };
        let first = master.queue.wait_for_turn().expect("the queue is empty");
        std::thread::scope(|scope| {
            let waiters: Vec<_> = (0..MAX_WAITING).map(|_| scope.spawn(create)).collect();
            while master.queue.len() <= MAX_WAITING
                && !waiters.iter().any(|waiter| waiter.is_finished())
            {
                std::thread::yield_now();
            }
            assert_eq!(
                (create(), stats.counts().aborted),
                ("busy", 0),
                "nothing was tried"
            );
            drop(first);
            assert!(
                waiters
                    .into_iter()
                    .all(|waiter| waiter.join().unwrap() == "unavailable"),
                "no server listens"
            );
        });
        assert_eq!(stats.counts().aborted, MAX_WAITING as u64);
    }
}
