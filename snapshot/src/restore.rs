//! Writes a snapshot back into a cluster's memory. The cluster can have a different number or size
//! of servers, as long as the data fits.
//!
//! 1. Verify every file in the snapshot's chain, and check that the data fits. Nothing has changed
//!    yet. A job that resumes has nothing to lose, and verifies each chunk only as it loads it.
//! 2. Connect to all servers, and then have each of them close its memory to other clients. If some
//!    memory has lost a majority of its replicas, tell the servers to stop waiting for those
//!    replicas. On-demand servers reserve the memory that we will need (`reserve.rs`).
//! 3. Stage the allocation table in the metadata, without activating it.
//! 4. Revoke all mappings. The servers wait for the leases of dead pagers to expire, all in
//!    parallel.
//! 5. Write the whole memory (`load.rs`), zeroing whatever the snapshot doesn't contain. Blocks
//!    that are poisoned in the snapshot become poisoned on the servers.
//! 6. Record in the metadata which snapshot the memory now descends from, and activate the
//!    allocation table. This ends all sessions, leases and locks.
//! 7. Reopen the memory with a new restore epoch, so that the servers reject clients that were
//!    using the old memory.
//!
//! If we fail before the first write, the servers reopen their memory unchanged. After the first
//! write, the memory stays closed until a restore succeeds. Clients therefore never see a mixture
//! of old and new memory.

pub(crate) mod load;
pub(crate) mod reserve;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mcomp_client::admin::DedicatedConnection;
use mcomp_client::{Cluster, Error};
use mcomp_config::Config;
use mcomp_wire::control::{
    LoadRange, RestoreAbort, RestoreBegin, RestoreEnd, RestorePoison, ServerStatus,
};
use mcomp_wire::lineage::{Rollback, SnapshotEvent};
use mcomp_wire::meta::Allocation;
use mcomp_wire::{Kind, ProblemKind, Role, Space, limits};
use uuid::Uuid;

use self::load::{Loader, connect_for_restore};
use self::reserve::{Demand, reserved_parts};
use crate::SnapshotError;
use crate::cut_coordinator::next_epoch;
use crate::file::{Chain, Mac, Meta, PoisonedBlocks, SavedAllocation, Unsigned};
use crate::members::current_config;
use crate::s3::SnapshotPath;
use crate::trust::{check_origin, keys_for_file};

/// How often we poll a server while waiting for it to join its replicas or finish rebuilding.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A prepared restore: a verified snapshot that is known to fit into the target cluster.
#[derive(Debug)]
pub struct Restore {
    chain: Chain,
    plan: RestorePlan,
    config: Config,
}

/// Everything that a restore puts into a cluster.
pub(crate) struct Installation<'a> {
    pub(crate) config: &'a Config,
    pub(crate) chain: &'a Chain,
    pub(crate) allocations: Vec<Allocation>,
    pub(crate) ranges: Vec<LoadRange>,
    /// Whether `ranges` copy the whole memory to its old addresses, and not just the allocations.
    pub(crate) keeps_addresses: bool,
    /// Whether the cluster is new. Its memory is zero then, and a failure spoils nothing.
    pub(crate) is_new: bool,
}

/// Opt-ins for restoring snapshots that would otherwise be rejected, or be only partly readable
/// afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Whether to accept files that aren't signed with the cluster's secret.
    pub unsigned: Unsigned,
    /// Whether to restore poisoned blocks as ordinary, readable blocks, even though their saved
    /// bytes may be stale or torn.
    pub accepts_loss: bool,
}

impl RestoreOptions {
    /// Rejects unsigned files, and keeps poisoned blocks poisoned.
    pub(crate) const STRICT: RestoreOptions = RestoreOptions {
        unsigned: Unsigned::Reject,
        accepts_loss: false,
    };
}

/// Describes what a restore will do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// The name of the cluster that the snapshot was taken from.
    pub cluster: String,
    /// The cut ID, which uniquely identifies the snapshot.
    pub cut: Uuid,
    /// When the snapshot was taken, in microseconds since the Unix epoch.
    pub created_us: i64,
    /// The number of files to restore from: a full snapshot and its increments.
    pub files: usize,
    /// The uncompressed size of the memory stored in the newest file, in bytes.
    pub memory_bytes: u64,
    /// The size of the snapshot's address space in bytes.
    pub space_bytes: u64,
    /// The address just past the last non-zero byte.
    pub non_zero_end: u64,
    /// The number of allocations to restore. `None` if the snapshot has no allocation table, in
    /// which case the cluster will have no allocations afterwards.
    pub allocations: Option<u64>,
    /// The number of blocks that will be unreadable after the restore, because they were torn or
    /// lost when the snapshot was taken.
    pub poisoned_blocks: u64,
    /// If the snapshot has poisoned blocks, the newest snapshot we found that has none.
    pub newest_unpoisoned: Option<PathBuf>,
    /// The address just past the last allocated byte.
    pub allocations_end: u64,
    /// The size of the target cluster's address space in bytes.
    pub target_bytes: u64,
    /// The result of checking each file's MAC, newest file first.
    pub macs: Vec<Mac>,
}

/// The result of a successful restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The number of bytes written, including zeros.
    pub memory_bytes: u64,
    /// The cluster's new restore epoch. Servers reject requests from earlier epochs.
    pub restore_epoch: u64,
    /// How long the restore took, in microseconds.
    pub took_us: u64,
}

impl Restore {
    /// Opens the snapshot at `path` and the files it builds on, verifies every byte, and checks
    /// that the data fits into the cluster described by `config`. If the cluster has a secret,
    /// every file must be signed with it.
    ///
    /// This works without any running server, unless the file might predate a server's removal.
    /// `progress` receives the number of bytes read so far and the total.
    ///
    /// # Errors
    ///
    /// - [`SnapshotError::File`] if a file is invalid or unsigned, or if the snapshot has poisoned
    ///   blocks and the cluster is replicated.
    /// - [`SnapshotError::DoesNotFit`] if a non-zero byte or a poisoned block lies beyond the
    ///   cluster's address space, unless the removal of a server has just given it up.
    /// - [`SnapshotError::NoRoom`] if an allocation does.
    pub fn prepare(
        config: &Config,
        path: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restore, SnapshotError> {
        Restore::prepare_with(config, path, RestoreOptions::STRICT, progress)
    }

    /// Like [`Restore::prepare`], but `options` can allow unsigned files or accept the contents of
    /// poisoned blocks.
    ///
    /// # Errors
    ///
    /// The same as for [`Restore::prepare`].
    pub fn prepare_with(
        config: &Config,
        path: &Path,
        options: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restore, SnapshotError> {
        let chain = Chain::open(SnapshotPath::new(config, path))?;
        let keys = keys_for_file(Some(config), chain.newest())?;
        check_origin(Some(config), &chain, keys.as_ref(), options.unsigned)?;
        chain.verify(progress)?;
        // The snapshot without poisoned blocks is only a suggestion for the operator, so ignore
        // errors while looking for it.
        Restore::of_verified(&current_config(config), chain, options, |chain| {
            chain.newest().newest_unpoisoned().ok().flatten()
        })
    }

    /// Like [`Restore::prepare_with`], for files whose chunks have already been verified. If the
    /// snapshot has poisoned blocks, we call `find_unpoisoned` to suggest an alternative.
    pub(crate) fn of_verified(
        config: &Config,
        mut chain: Chain,
        options: RestoreOptions,
        find_unpoisoned: impl FnOnce(&Chain) -> Option<PathBuf>,
    ) -> Result<Restore, SnapshotError> {
        let keys = keys_for_file(Some(config), chain.newest())?;
        let macs = chain.authenticate(keys.as_ref(), options.unsigned)?;
        if options.accepts_loss {
            chain.accept_loss();
        }
        if config.replicas() > 1 {
            chain.reject_poisoned("replicated memory")?;
        }
        let meta = chain.meta();
        let poisoned_blocks = chain.poisoned_blocks().within(0..config.space()).count();
        let newest_unpoisoned = if poisoned_blocks > 0 {
            find_unpoisoned(&chain)
        } else {
            None
        };
        let plan = RestorePlan {
            cluster: meta.cluster.clone(),
            cut: meta.cut,
            created_us: meta.created_us,
            files: chain.files().len(),
            memory_bytes: chain.newest().memory_bytes(),
            space_bytes: meta.space_bytes(),
            non_zero_end: chain.non_zero_end()?,
            allocations: chain.newest().allocation_count(),
            poisoned_blocks,
            newest_unpoisoned,
            allocations_end: chain.newest().allocations_end(),
            target_bytes: config.space(),
            macs,
        };
        let end = plan.non_zero_end.max(chain.poisoned_blocks().end());
        if end > plan.target_bytes && !is_last_before_removal(config, meta)? {
            return Err(SnapshotError::DoesNotFit {
                end,
                space: plan.target_bytes,
            });
        }
        if plan.allocations_end > plan.target_bytes {
            return Err(SnapshotError::NoRoom {
                end: plan.allocations_end,
                space: plan.target_bytes,
            });
        }
        Ok(Restore {
            chain,
            plan,
            config: config.clone(),
        })
    }

    /// Describes what [`Restore::run`] will do.
    pub fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// Returns the snapshot's files.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Abandons the restore and returns the snapshot's files.
    pub fn into_chain(self) -> Chain {
        self.chain
    }

    /// Runs the restore. `progress` receives the number of bytes written so far and the total.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::LeftClosed`] if the memory was closed to clients and couldn't be reopened.
    /// After any other error the memory is unchanged, although programs' mappings of it may have
    /// been revoked.
    pub fn run(self, progress: &mut dyn FnMut(u64, u64)) -> Result<Restored, SnapshotError> {
        self.run_if(|_| Ok(()), None, progress)
    }

    /// Returns the installation that keeps all addresses, with the allocations in `table`.
    pub(crate) fn installation(&self, table: Vec<SavedAllocation>) -> Installation<'_> {
        let k = self.config.k();
        // [`Restore::prepare`] has checked that we can drop any bytes beyond the last server.
        let starts = (0..self.config.n()).map(|server| u64::from(server) * k);
        Installation {
            config: &self.config,
            chain: &self.chain,
            allocations: table.into_iter().map(Allocation::from).collect(),
            ranges: starts
                .map(|at| LoadRange {
                    from: at,
                    to: at,
                    len: k,
                })
                .collect(),
            keeps_addresses: true,
            is_new: false,
        }
    }

    /// Like [`Restore::run`], but first passes all servers' statuses to `check`, and aborts if that
    /// fails. No other restore can complete between the check and ours, because the servers would
    /// then reject our connections for their outdated restore epoch.
    ///
    /// An automatic restore passes `rollback`, which is recorded in the metadata for health
    /// reports.
    pub(crate) fn run_if(
        self,
        check: impl FnOnce(&[ServerStatus]) -> Result<(), SnapshotError>,
        rollback: Option<Rollback>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, SnapshotError> {
        let table = self.chain.newest().allocation_table()?.unwrap_or_default();
        self.installation(table).run_if(check, rollback, progress)
    }
}

impl Installation<'_> {
    /// Returns what the servers must reserve, or `None` if they have all their memory already.
    fn demand(&self) -> Result<Option<Demand>, SnapshotError> {
        Ok(if !self.config.is_on_demand() {
            None
        } else if self.keeps_addresses {
            Some(Demand::of_chain(self.chain, &self.allocations)?)
        } else {
            Some(Demand::of_allocations(&self.allocations))
        })
    }

    /// See [`Restore::run_if`].
    pub(crate) fn run_if(
        mut self,
        check: impl FnOnce(&[ServerStatus]) -> Result<(), SnapshotError>,
        rollback: Option<Rollback>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, SnapshotError> {
        let demand = self.demand()?;
        let began = Instant::now();
        let cluster = connect_for_restore(self.config, Role::Admin)?;
        let restore = RestoreBegin {
            restore: Uuid::new_v4(),
        };
        // Connect to all servers first, so that we notice a dead one before closing any memory.
        let connect =
            |id| connect_when_joined(&cluster, id, began + self.config.client().command_timeout);
        let links: Vec<DedicatedConnection> = (0..self.config.n())
            .map(connect)
            .collect::<Result<_, _>>()?;
        check_one_cluster(&links)?;
        // We don't need the records. The query just checks that a Raft majority is available to
        // accept the new allocation table.
        cluster.admin().snapshot_records().map_err(no_majority)?;
        let mut target = RestoreTarget {
            space: cluster.space(),
            links,
            is_unchanged: true,
            was_open: true,
        };
        let statuses = target.statuses()?;
        target.was_open = count_with(&statuses, ProblemKind::Restoring) == 0;
        check(&statuses)?;
        let is_lost = count_with(&statuses, ProblemKind::MemoryLost) > 0;
        target.begin(&restore)?;
        if is_lost && self.config.replicas() > 1 {
            target
                .accept_lost_replicas(self.config.snapshot().time_limit)
                .map_err(left_closed)?;
        }
        if let Some(demand) = &demand
            && let Err(error) = demand.reserve(&mut target.links, self.config.k(), restore.restore)
        {
            return Err(target.abort_and_reopen(target.links.len(), &restore, error.into()));
        }
        let segments = target.links.iter().map(|link| link.welcome().segment);
        let saved_segments = self
            .chain
            .newest()
            .meta()
            .servers
            .iter()
            .map(|server| server.segment);
        let is_same_memory = segments.eq(saved_segments);
        let reset = match cluster.admin().restore_allocations(self.allocations) {
            Ok(mut reset) => {
                // The snapshot was taken from different segments, so the metadata from that time
                // may be lost too. Clients may still hold fencing tokens from back then, so new
                // tokens must be higher.
                if !is_same_memory {
                    reset.raise_fences();
                }
                reset
            }
            Err(error) => {
                return Err(target.abort_and_reopen(target.links.len(), &restore, error.into()));
            }
        };
        if let Err(error) = target.revoke(&restore) {
            return Err(target.abort_and_reopen(target.links.len(), &restore, error.into()));
        }
        match target.announce().map_err(SnapshotError::from) {
            Err(error) if target.is_unchanged => {
                return Err(target.abort_and_reopen(target.links.len(), &restore, error));
            }
            announced => announced.map_err(left_closed)?,
        }
        if demand.is_some() {
            self.ranges = reserved_parts(&mut target.links, &self.ranges).map_err(left_closed)?;
        }
        let loader = Loader {
            chain: self.chain,
            cluster: &cluster,
            restore: restore.restore,
            // A replicated block learns from our write that it belongs to an allocation, and can be
            // left out of snapshots once that is freed.
            is_zeroed: self.is_new && self.config.replicas() == 1,
        };
        match loader.load_everywhere(self.config, &self.ranges, progress) {
            Err(error @ SnapshotError::File(_)) if self.is_new => return Err(error),
            loaded => loaded.map_err(left_closed)?,
        }
        let poisoned = self.chain.poisoned_blocks().within(0..self.config.space());
        target.poison(&restore, &poisoned).map_err(left_closed)?;
        begin_timeline(&cluster, self.chain, rollback).map_err(left_closed)?;
        let index = reset.commit().map_err(left_closed)?;
        // The servers may have lost their restore epoch along with their memory, while clients
        // still remember it. In that case we pick an epoch above the log index. That is higher than
        // every earlier epoch, because each restore adds entries to the log.
        let was_restoring = count_with(&statuses, ProblemKind::Restoring) > 0;
        let may_have_lost_epoch = is_lost || (was_restoring && !is_same_memory);
        let used_epoch = if may_have_lost_epoch { index } else { 0 };
        let is_handle_only = !self.keeps_addresses || self.chain.meta().is_handle_only;
        let restore_epoch = target
            .end(&restore, used_epoch, is_handle_only)
            .map_err(left_closed)?;
        let took_us = began.elapsed().as_micros() as u64;
        Ok(Restored {
            memory_bytes: self.ranges.iter().map(|range| range.len).sum(),
            restore_epoch,
            took_us,
        })
    }
}

/// Whether a snapshot with more addresses than the cluster is still its recovery point. `mcomp
/// member remove` has then taken it, and the servers have found that the unallocated bytes in the
/// removed range were freed, or were told to discard them. We don't know that of an older snapshot.
fn is_last_before_removal(config: &Config, meta: &Meta) -> Result<bool, SnapshotError> {
    if meta.cluster != config.name() || meta.k_bytes != config.k() {
        return Ok(false);
    }
    let records = connect_for_restore(config, Role::Admin)
        .and_then(|cluster| cluster.admin().snapshot_records())?;
    Ok(records.recovery_point() == Some(meta.position()))
}

/// Builds the error for a restore that failed after it had become irreversible, so that the memory
/// stays closed to clients.
fn left_closed(error: impl Into<SnapshotError>) -> SnapshotError {
    SnapshotError::LeftClosed {
        reason: error.into().to_string(),
    }
}

/// Records in the metadata which snapshot was restored. We do this while the memory is still
/// closed, so that every later snapshot knows what it descends from.
fn begin_timeline(
    cluster: &Cluster,
    chain: &Chain,
    rollback: Option<Rollback>,
) -> Result<(), Error> {
    let timeline = cluster.admin().log_index()?;
    let ancestors = chain.meta().ancestors_after_restore();
    cluster.admin().record(SnapshotEvent::Restored {
        timeline,
        ancestors,
        rollback,
    })
}

/// Counts the servers that report a problem of this kind.
pub(crate) fn count_with(statuses: &[ServerStatus], kind: ProblemKind) -> usize {
    statuses
        .iter()
        .filter(|status| status.problems.iter().any(|problem| problem.kind == kind))
        .count()
}

/// Fails if the servers listed in mcomp.cfg belong to different clusters.
fn check_one_cluster(links: &[DedicatedConnection]) -> Result<(), SnapshotError> {
    let mut ids = (0..)
        .zip(links)
        .filter_map(|(server, link)| Some((server, link.welcome().cluster_id()?)));
    let Some((first, id)) = ids.next() else {
        return Ok(());
    };
    let Some((other, _)) = ids.find(|(_, other)| *other != id) else {
        return Ok(());
    };
    let reason = format!(
        "it is of another cluster with the same name as server {first}: correct the addresses in \
         mcomp.cfg"
    );
    Err(SnapshotError::unavailable(
        format!("server {other}"),
        reason,
    ))
}

/// Connects to server `id`, retrying until it has a restore epoch. A server that started with empty
/// memory has none until it has joined the other replicas.
fn connect_when_joined(
    cluster: &Cluster,
    id: u32,
    deadline: Instant,
) -> Result<DedicatedConnection, SnapshotError> {
    loop {
        let link = cluster.admin().dedicated(id)?;
        if link.welcome().restore_epoch > 0 {
            return Ok(link);
        }
        if Instant::now() >= deadline {
            let reason = "it has not joined the replicas: start all servers, and see `mcomp \
                          health`";
            return Err(SnapshotError::unavailable(format!("server {id}"), reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Adds advice to a metadata error if it means that no Raft majority is reachable.
pub(crate) fn no_majority(error: Error) -> SnapshotError {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } => {
            let reason = format!(
                "a majority of the voters must accept the allocations, but {error}; nothing was \
                 changed. If most servers have lost their metadata: stop all servers, run `mcomp \
                 purge` on each machine, start them, and restore"
            );
            SnapshotError::unavailable("the metadata", reason)
        }
        error => error.into(),
    }
}

/// The servers being restored, and how far the restore has progressed.
struct RestoreTarget {
    space: Space,
    links: Vec<DedicatedConnection>,
    /// True until we first modify the memory. Up to then, the restore can still be aborted cleanly.
    is_unchanged: bool,
    /// Whether the memory was open to clients when we started, rather than left closed by an
    /// earlier failed restore.
    was_open: bool,
}

impl RestoreTarget {
    fn statuses(&mut self) -> Result<Vec<ServerStatus>, Error> {
        self.links
            .iter_mut()
            .map(|link| link.call(Kind::Status, &()))
            .collect()
    }

    /// Tells the servers to accept that replicas were lost, and waits until all replicas take part
    /// in quorums again. Their contents don't matter, since we will overwrite them. The restore
    /// can't be undone after this.
    fn accept_lost_replicas(&mut self, time_limit: Duration) -> Result<(), SnapshotError> {
        let mut deadline = Instant::now() + time_limit;
        let mut rebuilt = 0;
        self.announce()?;
        for link in &mut self.links {
            link.call::<_, ()>(Kind::AcceptLoss, &())?;
        }
        while Instant::now() < deadline {
            let statuses = self.statuses()?;
            let incomplete = [
                ProblemKind::MemoryLost,
                ProblemKind::Joining,
                ProblemKind::Rebuilding,
            ];
            if incomplete
                .into_iter()
                .all(|kind| count_with(&statuses, kind) == 0)
            {
                return Ok(());
            }
            let percents = statuses
                .iter()
                .filter_map(|status| status.state.rebuilt_percent());
            let percents = percents.fold(0, u64::saturating_add);
            if percents != rebuilt {
                rebuilt = percents;
                deadline = Instant::now() + time_limit;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let reason = format!("its rebuild has stalled for {time_limit:?} (snapshot.time_limit)");
        Err(SnapshotError::unavailable("a replica", reason))
    }

    /// Closes the memory to other clients on all servers. If one server fails, we reopen those
    /// already closed.
    fn begin(&mut self, restore: &RestoreBegin) -> Result<(), SnapshotError> {
        for closed in 0..self.links.len() {
            if let Err(error) = self.links[closed].call::<_, ()>(Kind::RestoreBegin, restore) {
                return Err(self.abort_and_reopen(closed, restore, error.into()));
            }
        }
        Ok(())
    }

    /// Revokes all programs' mappings on all servers in parallel. The memory itself is not
    /// modified.
    fn revoke(&mut self, restore: &RestoreBegin) -> Result<(), Error> {
        for link in &mut self.links {
            // The server might have to wait for dead pagers.
            let millis: u64 = link.call(Kind::RevocationTime, &())?;
            link.extend_timeout(Duration::from_millis(millis.min(limits::MAX_WAIT_MS)));
            link.start(Kind::RestoreRevoke, restore)?;
        }
        // Receive all replies even after an error, so that we can still use the connections to
        // reopen the memory.
        let replies: Vec<_> = self
            .links
            .iter_mut()
            .map(DedicatedConnection::finish)
            .collect();
        replies.into_iter().collect()
    }

    /// Poisons the blocks that are poisoned in the snapshot, so that reading them fails. Their
    /// saved bytes must already have been written.
    fn poison(&mut self, restore: &RestoreBegin, poison: &PoisonedBlocks) -> Result<(), Error> {
        for range in poison.ranges() {
            let range = self.space.check(range.start, range.end - range.start)?;
            for part in range.pieces(self.space.k()) {
                let on_server = self.space.check(part.addr, part.len)?;
                for piece in on_server.pieces(limits::MAX_SPAN) {
                    let request = RestorePoison {
                        restore: restore.restore,
                        addr: piece.addr,
                        len: piece.len,
                    };
                    self.links[part.server as usize].start(Kind::RestorePoison, &request)?;
                }
            }
        }
        self.finish_all()
    }

    /// Aborts the restore because of `error`, reopening the memory on the first `closed` servers.
    /// Returns the error to report.
    ///
    /// A server that misses the request still reopens unmodified memory when our connection closes
    /// or when it restarts.
    fn abort_and_reopen(
        &mut self,
        closed: usize,
        restore: &RestoreBegin,
        error: SnapshotError,
    ) -> SnapshotError {
        let abort = RestoreAbort {
            restore: restore.restore,
        };
        let mut first_failure = None;
        for link in &mut self.links[..closed] {
            if let Err(failure) = link.call::<_, ()>(Kind::RestoreAbort, &abort) {
                first_failure.get_or_insert(failure);
            }
        }
        match first_failure {
            Some(failure) if !(self.is_unchanged && self.was_open) => SnapshotError::LeftClosed {
                reason: format!("{error}; and {failure}"),
            },
            _ => error,
        }
    }

    /// Sends every server a zero-length FILL, so that each knows its memory is inconsistent from
    /// now on. With replication, a server might otherwise receive our writes only through other
    /// replicas, and would wrongly reopen its memory if we crashed. This is where the restore
    /// becomes irreversible.
    fn announce(&mut self) -> Result<(), Error> {
        // Check once more that all servers are alive, while we can still abort cleanly. One may
        // have died while we waited for pagers.
        self.statuses()?;
        self.is_unchanged = false;
        for link in &mut self.links {
            link.change_nothing()?;
        }
        self.finish_all()
    }

    /// Waits for the replies to all pipelined requests.
    fn finish_all(&mut self) -> Result<(), Error> {
        for link in &mut self.links {
            link.finish()?;
        }
        Ok(())
    }

    /// Reopens the memory on all servers with a new restore epoch, which is higher than `used` and
    /// than every server's current epoch. Returns the new epoch. If one server fails, we still
    /// reopen the others.
    fn end(
        &mut self,
        restore: &RestoreBegin,
        used: u64,
        is_handle_only: bool,
    ) -> Result<u64, Error> {
        let restore_epoch = next_epoch(
            self.links
                .iter()
                .map(|link| link.welcome().restore_epoch)
                .chain([used]),
        );
        let request = RestoreEnd {
            restore: restore.restore,
            restore_epoch,
            is_handle_only,
        };
        let ended = self
            .links
            .iter_mut()
            .map(|link| link.call::<_, ()>(Kind::RestoreEnd, &request));
        let ended: Vec<Result<(), Error>> = ended.collect();
        ended.into_iter().collect::<Result<(), Error>>()?;
        Ok(restore_epoch)
    }
}
