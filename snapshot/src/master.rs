//! The master: makes snapshots one at a time, and removes old ones.
//!
//! If servers were too slow to release a cut in time, the master tries another cut at once, a few
//! times. It also repeats a snapshot that has met the restart or the move of a server. Any other
//! error aborts the snapshot: its file is removed, the servers are informed, and the next snapshot
//! starts from the beginning.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_net::Cancellation;
use mcomp_wire::control::{ListedSnapshot, SnapshotCollect, SnapshotCreated, SnapshotProgress};
use mcomp_wire::lineage::{MadeSnapshot, Position, SnapshotEvent, SnapshotRecords};
use mcomp_wire::{Role, Status};
use uuid::Uuid;

use crate::SnapshotError;
use crate::connect::file_keys;
use crate::cut_coordinator::{
    CopySource, CutCoordinator, is_worth_retrying, report_failure, warn_without_allocations,
};
use crate::deadline::Deadline;
use crate::file::{
    Chain, FileError, FileKeys, FinishedSnapshot, Folder, Lineage, MAX_CHAIN_FILES, MAX_NUMBER,
    Mac, Meta, Parent, SavedTable, ServerRecord, SnapshotEntry, SnapshotFile, SnapshotState,
    SnapshotWriter, newest_lost,
};
use crate::gather::{CopyStream, write_snapshot};
use crate::members::Members;
use crate::peer_folder::own_folder;
use crate::stats::{SnapshotQueue, SnapshotStats};

/// Maximum number of cuts for one snapshot, if servers are too slow or too many allocations change.
const MAX_CUTS: u32 = 4;

/// Delay before a snapshot is repeated because a server restarts.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Size of the incremental files of a chain that never needs a new full file.
const MIN_CHAIN_BYTES: u64 = 16 << 20;

/// Maximum number of snapshots in a list for a peer.
const MAX_LISTED: usize = 100;

/// Maximum number of missing names in a reply, which must fit into a control body. The file has all
/// of them.
const MAX_MISSING: usize = 64;

/// Requested content of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotRequest {
    /// All blocks.
    Full,
    /// The blocks that have changed since the newest snapshot. It is a full one if there is none to
    /// build on.
    Incremental,
    /// As incremental, but rarely full, and removed by the schedule.
    Scheduled,
}

/// Master of the snapshots of a cluster.
#[derive(Debug)]
pub(crate) struct Master {
    members: Members,
    queue: SnapshotQueue,
    stopping: AtomicBool,
}

impl Master {
    pub(crate) fn new(config: Config) -> Master {
        let members = Members::new(&config, Role::Node, &Cancellation::default());
        Master {
            members,
            queue: SnapshotQueue::default(),
            stopping: AtomicBool::new(false),
        }
    }

    /// mcomp.cfg with the present servers.
    pub(crate) fn current_config(&self) -> Config {
        self.members.current_config()
    }

    /// Aborts the snapshot in progress.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Makes a snapshot when the earlier ones have ended, and counts it. If the queue is full, the
    /// request is rejected and not counted, because nothing was tried.
    pub(crate) fn create(
        &self,
        request: SnapshotRequest,
        stats: &SnapshotStats,
        progress: &mut (dyn FnMut(SnapshotProgress) + Send),
    ) -> Result<SnapshotCreated, SnapshotError> {
        let _guard = self.queue.take().ok_or_else(SnapshotError::queue_full)?;
        stats.began();
        let created = self.create_with_retries(request, progress);
        match &created {
            Ok(created) => {
                stats.published(created);
                tracing::info!(
                    name = created.name,
                    hold_us = created.hold_us,
                    took_us = created.took_us,
                    "snapshot"
                );
                if created.missing_count > 0 {
                    tracing::warn!(
                        name = created.name,
                        count = created.missing_count,
                        missing = ?created.missing,
                        "allocations changed during the cut, and are missing"
                    );
                }
                if created.poisoned_blocks > 0 {
                    tracing::warn!(
                        name = created.name,
                        poisoned_blocks = created.poisoned_blocks,
                        "blocks were torn or lost at the cut, and are poisoned"
                    );
                }
            }
            Err(error) => {
                stats.aborted_because(
                    &error.to_string(),
                    matches!(error, SnapshotError::File(FileError::Io { .. })),
                );
                tracing::warn!(%error, "snapshot aborted");
            }
        }
        created
    }

    /// Repeats a snapshot that has met the restart of a server or a change of the list, for up to
    /// the timeout of a client.
    fn create_with_retries(
        &self,
        request: SnapshotRequest,
        progress: &mut (dyn FnMut(SnapshotProgress) + Send),
    ) -> Result<SnapshotCreated, SnapshotError> {
        let mut restart_began = None;
        loop {
            let attempt = SnapshotAttempt {
                config: self.current_config(),
                request,
                stopping: &self.stopping,
            };
            let error = match attempt.run(progress) {
                Err(error) if !self.stopping.load(Ordering::Relaxed) => error,
                ended => return ended,
            };
            let is_leaving = matches!(error.status(), Status::Stopping | Status::Moved);
            let has_changed = || self.current_config().servers() != attempt.config.servers();
            let is_still_away = restart_began.is_some()
                && matches!(error.status(), Status::Unavailable | Status::Busy);
            let is_transient = is_leaving || is_still_away || has_changed();
            if !is_transient {
                return Err(error);
            }
            let began = restart_began.get_or_insert_with(Instant::now);
            if began.elapsed() >= attempt.config.client().timeout {
                return Err(error);
            }
            std::thread::sleep(RESTART_DELAY);
        }
    }
}

/// The newest snapshots of the cluster in the folder of this machine, the newest first, and the
/// error of a file that cannot be read.
pub(crate) fn newest_snapshots(
    config: &Config,
) -> Result<(Vec<ListedSnapshot>, Option<FileError>), SnapshotError> {
    let Some(folder) = own_folder(config)? else {
        return Ok((Vec::new(), None));
    };
    let (entries, unread) = folder.scan()?;
    let listed = |entry: SnapshotEntry| {
        let meta = entry.meta.filter(|meta| meta.cluster == config.name())?;
        Some(ListedSnapshot {
            name: entry.name,
            created_us: meta.created_us,
            file_bytes: entry.size_bytes,
            full: meta.parent.is_none(),
            complete: entry.state == SnapshotState::Complete,
            poisoned_blocks: entry.poisoned_blocks.unwrap_or(0),
        })
    };
    let newest_first = entries.into_iter().rev().filter_map(listed);
    Ok((newest_first.take(MAX_LISTED).collect(), unread))
}

/// One snapshot of the servers that the cluster has now.
struct SnapshotAttempt<'a> {
    /// mcomp.cfg with the present servers.
    config: Config,
    request: SnapshotRequest,
    stopping: &'a AtomicBool,
}

impl SnapshotAttempt<'_> {
    fn run(
        &self,
        progress: &mut (dyn FnMut(SnapshotProgress) + Send),
    ) -> Result<SnapshotCreated, SnapshotError> {
        let limit = Deadline::new(self.stopping, self.config.snapshot().time_limit);
        limit.check()?;
        let begin = || {
            let folder = Folder::open_or_create(&self.config.snapshot().dir)?;
            folder.sweep()?;
            let copiers = CopyStream::connect_all(&self.config)?;
            let options = Options {
                role: Role::Node,
                segment: false,
                ..Options::from_config(&self.config)
            };
            let metadata = Cluster::with_options(options)?;
            let (cut, table) = self.cut_with_allocations(&limit, &copiers, &metadata)?;
            Ok((cut, table, copiers, folder, metadata))
        };
        let (cut, table, copiers, folder, metadata) =
            begin().inspect_err(|error| report_failure(&self.config, error))?;
        let records = cut.window().and_then(|_| metadata.snapshot_records().ok());
        let cut_id = cut.id();
        let hold_us = cut.hold().as_micros() as u64;
        match self.save(
            (&cut, table.as_ref(), records.as_ref()),
            copiers,
            &folder,
            &limit,
            progress,
        ) {
            Ok((finished, meta)) => {
                if records.is_some() {
                    record(&metadata, &meta);
                }
                self.end_and_prune(cut, &folder);
                let missing = table.as_ref().map_or(&[][..], |table| &table.missing);
                Ok(SnapshotCreated {
                    cut: cut_id,
                    name: finished.name.to_string(),
                    path: finished.path.display().to_string(),
                    full: meta.is_full(),
                    memory_bytes: finished.memory_bytes,
                    file_bytes: finished.file_bytes,
                    hold_us,
                    took_us: limit.elapsed().as_micros() as u64,
                    allocations: table.as_ref().map(|table| table.allocations.len() as u64),
                    missing_count: missing.len() as u64,
                    missing: missing
                        .iter()
                        .take(MAX_MISSING)
                        .map(ToString::to_string)
                        .collect(),
                    poisoned_blocks: finished.poisoned_blocks,
                })
            }
            Err(error) => Err(cut.end(Some(&error.to_string())).unwrap_or(error)),
        }
    }

    /// Cuts all servers, and finds the allocation table of the cut. If the servers have dropped
    /// changes since the cut, this makes another one. The memory is saved even without a table.
    fn cut_with_allocations(
        &self,
        limit: &Deadline<'_>,
        copiers: &[Option<CopyStream>],
        metadata: &Cluster,
    ) -> Result<(CutCoordinator, Option<SavedTable>), SnapshotError> {
        const TOO_MANY_CHANGES: &str = "too many allocations changed while their table was read";
        let mut attempts = 1;
        loop {
            let cut = self.cut(limit, copiers, metadata)?;
            let Some(window) = cut.window() else {
                return Ok((cut, None));
            };
            match metadata.allocation_history(window.first..=window.last) {
                Ok(Some(history)) => {
                    let table = window.table(history);
                    return Ok((cut, Some(table)));
                }
                Ok(None) if attempts < MAX_CUTS => {
                    cut.end(Some(TOO_MANY_CHANGES));
                    attempts += 1;
                    continue;
                }
                Ok(None) => {
                    tracing::warn!("saving a snapshot without the allocations: {TOO_MANY_CHANGES}");
                }
                Err(error) => warn_without_allocations(&error),
            }
            return Ok((cut, None));
        }
    }

    /// Cuts all servers, and tries again if they were too slow, because that costs only another
    /// hold. A failed copy is not repeated, because it would probably fail again.
    fn cut(
        &self,
        limit: &Deadline<'_>,
        copiers: &[Option<CopyStream>],
        metadata: &Cluster,
    ) -> Result<CutCoordinator, SnapshotError> {
        let can_copy = |server: u32| copiers.get(server as usize).is_some_and(Option::is_some);
        let mut attempts = 1;
        loop {
            match CutCoordinator::make(&self.config, Uuid::new_v4(), metadata, limit, can_copy) {
                Err(error) if is_worth_retrying(&error) && attempts < MAX_CUTS => attempts += 1,
                made => return made,
            }
            limit.check()?;
        }
    }

    /// Copies the memory, and writes the file. After `Ok` it is published.
    fn save(
        &self,
        (cut, table, records): (
            &CutCoordinator,
            Option<&SavedTable>,
            Option<&SnapshotRecords>,
        ),
        copiers: Vec<Option<CopyStream>>,
        folder: &Folder,
        limit: &Deadline<'_>,
        progress: &mut (dyn FnMut(SnapshotProgress) + Send),
    ) -> Result<(FinishedSnapshot, Meta), SnapshotError> {
        let entries = folder.list()?;
        let complete = |entry: &SnapshotEntry| {
            let meta = entry.complete_meta()?;
            (meta.cluster == self.config.name()).then(|| (entry.path.clone(), meta.clone()))
        };
        let mut newest_first = entries.iter().rev().filter_map(complete).peekable();
        let newest = newest_first.peek().cloned();
        let keys = file_keys(&self.config)?;
        // A person may remove the other snapshots at any time, so the schedule builds only on its
        // own.
        let is_parent = |(_, meta): &(PathBuf, Meta)| {
            self.request != SnapshotRequest::Scheduled || meta.is_scheduled
        };
        // After another process was in charge, the backup may be about to lose the old chain of
        // this one.
        let is_elsewhere =
            |made: &MadeSnapshot| entries.iter().all(|entry| entry.name != made.name);
        let was_away = records
            .and_then(|records| records.newest.as_ref())
            .is_some_and(is_elsewhere);
        let parent = if was_away && self.request == SnapshotRequest::Scheduled {
            None
        } else {
            newest_first.find(is_parent)
        };
        let parent = self.parent(
            cut,
            parent.as_ref().map(|(path, _)| path.as_path()),
            keys.as_ref(),
        )?;
        let number = newest
            .as_ref()
            .map_or(0, |(_, meta)| meta.number.min(MAX_NUMBER - 1))
            + 1;
        let lineage = lineage(cut, records, newest.as_ref().map(|(_, meta)| meta));
        let meta = self.meta(cut, number, parent.as_ref(), lineage);
        // Replicas pass their memory on, so after a rolling reboot all segments are new and nothing
        // is lost.
        let is_rebuilt =
            |before: &Meta| meta.shares_memory(before) || meta.cluster_id == before.cluster_id;
        let is_lost = |before: &Meta| {
            !meta.is_rest_of(before) && (self.config.replicas() == 1 || !is_rebuilt(before))
        };
        // This is logged once, because the next snapshot has the same memory as this one. Memory
        // that was lost earlier may be more valuable.
        if let Some((_, before)) = &newest
            && !meta.replaces(before)
            && is_lost(before)
            && let Some(lost) = newest_lost(&entries, &meta)
        {
            let path = lost.path.display();
            tracing::warn!(
                %path,
                "memory was lost since this snapshot: a restore of it would discard all later \
                 writes"
            );
        }
        let level = self.config.snapshot().level;
        let collect = |(home, server): (u32, &ServerRecord)| SnapshotCollect {
            home,
            cut: cut.id(),
            epoch: server.cut_epoch,
            segment: server.segment,
            since: server.change_from_epoch,
            level,
        };
        let requests: Vec<SnapshotCollect> = (0..).zip(&meta.servers).map(collect).collect();
        let copiers = CopyStream::for_sources(&self.config, copiers, cut.sources())?;
        limit.check()?;
        let mut writer = SnapshotWriter::begin(folder.dir(), meta.clone(), keys.as_ref(), table)?;
        write_snapshot(
            copiers,
            self.config.k(),
            &requests,
            &mut writer,
            limit,
            progress,
        )?;
        let finished = writer.finish()?;
        if parent.is_none() {
            // A restore is fastest from the page cache, so the newest files stay there. A full
            // snapshot needs none of the earlier files.
            if let Some((path, _)) = newest
                && let Ok(previous) = Chain::open(path)
            {
                previous.leave_cache();
            }
        }
        Ok((finished, meta))
    }

    fn meta(
        &self,
        cut: &CutCoordinator,
        number: u64,
        parent: Option<&Meta>,
        lineage: Lineage,
    ) -> Meta {
        let record = |source: &CopySource| ServerRecord {
            segment: source.prepared.segment,
            change_from_epoch: parent.map_or(0, |parent| parent.cut_epoch),
            cut_epoch: cut.epoch(),
        };
        Meta {
            cluster: self.config.name().to_owned(),
            cluster_id: cut.cluster_ids().next().unwrap_or(0),
            k_bytes: self.config.k(),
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
            is_scheduled: self.request == SnapshotRequest::Scheduled,
            lineage,
        }
    }

    /// Chooses the parent of an incremental snapshot, if that is requested and possible. It is the
    /// newest complete snapshot of the same segments. Its chain must have space for another file,
    /// and must be signed if there is a secret. The schedule also limits the sizes, see
    /// [`is_short`].
    fn parent(
        &self,
        cut: &CutCoordinator,
        newest: Option<&Path>,
        keys: Option<&FileKeys>,
    ) -> Result<Option<Meta>, SnapshotError> {
        let max_files = match self.request {
            SnapshotRequest::Full => return Ok(None),
            SnapshotRequest::Incremental => MAX_CHAIN_FILES - 1,
            SnapshotRequest::Scheduled => {
                (self.config.snapshot().full_every as usize - 1).min(MAX_CHAIN_FILES - 1)
            }
        };
        let Some(newest) = newest else {
            return Ok(None);
        };
        if max_files == 0 {
            return Ok(None);
        }
        let chain = Chain::open(newest)?;
        let has_too_many_files = chain.files().len() > max_files;
        let is_too_large = self.request == SnapshotRequest::Scheduled && !is_short(&chain);
        if has_too_many_files || is_too_large || !self.is_parent(chain.meta(), cut) {
            return Ok(None);
        }
        Ok(is_signed_with_current_key(&chain, keys).then(|| chain.meta().clone()))
    }

    /// Whether every block that has changed since the cut of `meta` has a change epoch that shows
    /// this.
    fn is_parent(&self, meta: &Meta, cut: &CutCoordinator) -> bool {
        let segments = cut.sources().iter().map(|source| source.prepared.segment);
        let parent_segments = meta.servers.iter().map(|server| server.segment);
        meta.k_bytes == self.config.k()
            && meta.cut_epoch < cut.epoch()
            && segments.eq(parent_segments)
    }

    /// Ends the cut and removes old snapshots at the same time, because each takes a tenth of a
    /// second per GiB.
    fn end_and_prune(&self, cut: CutCoordinator, folder: &Folder) {
        std::thread::scope(|scope| {
            let prune = || self.prune(folder);
            let pruning = std::thread::Builder::new()
                .name("prune".to_owned())
                .spawn_scoped(scope, prune);
            cut.end(None);
            if pruning.is_err() {
                prune();
            }
        });
    }

    fn prune(&self, folder: &Folder) {
        // The snapshot is published, so an error here is only logged.
        match folder.prune(self.config.name(), self.config.snapshot().keep as usize) {
            Ok(pruned) => {
                for SnapshotEntry { name, state, .. } in pruned.broken {
                    tracing::warn!(
                        name,
                        ?state,
                        "a snapshot is broken: see `mcomp snapshot ls`"
                    );
                }
            }
            Err(error) => tracing::warn!(%error, "old snapshots could not be removed"),
        }
    }
}

/// Place of a cut in the history of its cluster. `newest` is the last snapshot of this folder.
fn lineage(
    cut: &CutCoordinator,
    records: Option<&SnapshotRecords>,
    newest: Option<&Meta>,
) -> Lineage {
    // An index has no meaning without the id of its log.
    let Some(cluster_id) = cut.cluster_ids().next() else {
        return Lineage::default();
    };
    // The records were read after the cut, so they may be those of a later restore.
    let records = records.filter(|records| records.timeline <= cut.log_index());
    // The log may be behind, if the files of all servers were put back. The cut must still follow
    // all known ones.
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
        // A cut of unknown descent begins a timeline of its own.
        None => Lineage {
            log_index,
            timeline: log_index,
            ancestors: Vec::new(),
        },
    }
}

/// Records a published snapshot, so that a recovery notices when no place shows it.
fn record(metadata: &Cluster, meta: &Meta) {
    let made = MadeSnapshot {
        name: meta.name().to_string(),
        position: meta.position(),
    };
    if let Err(error) = metadata.record(SnapshotEvent::Made(made)) {
        tracing::warn!(%error, "the snapshot is saved, but the metadata has no record of it");
    }
}

/// Whether an incremental snapshot on this chain can be restored without `--unsigned`, also after
/// the old key is retired. If not, this logs the reason.
fn is_signed_with_current_key(chain: &Chain, keys: Option<&FileKeys>) -> bool {
    let current = keys.map(FileKeys::current);
    let keys = current.as_ref();
    let unproved = chain
        .files()
        .iter()
        .find(|file| keys.is_some() && file.mac(keys) != Mac::Fits);
    if let Some(file) = unproved {
        let path = file.path().display();
        tracing::warn!(
            %path,
            "making a full snapshot instead of an incremental one: the parent is not signed with \
             the current key"
        );
    }
    unproved.is_none()
}

/// Whether the incremental files of a chain are together smaller than its full file. So a restore
/// reads at most twice as much as from a full snapshot. Below [`MIN_CHAIN_BYTES`] the size does not
/// matter.
fn is_short(chain: &Chain) -> bool {
    let full_bytes = chain.files().last().map_or(0, SnapshotFile::file_bytes);
    chain.file_bytes() - full_bytes < full_bytes.max(MIN_CHAIN_BYTES)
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
        master.stop();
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
        let first = master.queue.take().expect("the queue is empty");
        std::thread::scope(|scope| {
            let waiters: Vec<_> = (0..MAX_WAITING).map(|_| scope.spawn(create)).collect();
            while master.queue.waiting() < MAX_WAITING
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
