//! Writes a snapshot back into the memory of a cluster. N and k may differ, as long as the memory
//! fits.
//!
//! 1. Validate the whole chain of files, and check that it fits. Until then nothing is changed.
//! 2. Connect to all servers. Then each of them closes its memory to other clients. If most
//!    replicas of some memory are lost, the servers give up waiting for them.
//! 3. Send the allocation table, which takes effect later.
//! 4. End all mappings. The servers wait for the leases of dead pagers, all at the same time.
//! 5. Write the whole memory. Bytes that the snapshot does not contain become zero. Poisoned blocks
//!    become lost.
//! 6. Record the new timeline in the metadata, and activate the allocation table. All sessions,
//!    leases and locks end.
//! 7. Open the memory with a new restore epoch. The servers reject clients of the old memory.
//!
//! An error before the first write makes the servers open their memory unchanged. After the first
//! write, the memory stays closed until a restore succeeds. So clients never see a mixture of old
//! and new memory.

use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use mcomp_client::{Cluster, DedicatedConnection, Error, Options};
use mcomp_config::Config;
use mcomp_wire::control::{RestoreAbort, RestoreBegin, RestoreEnd, RestorePoison, ServerStatus};
use mcomp_wire::lineage::{Rollback, SnapshotEvent};
use mcomp_wire::meta::Allocation;
use mcomp_wire::{Kind, ProblemKind, Role, Space, limits};
use uuid::Uuid;

use crate::SnapshotError;
use crate::connect::file_keys;
use crate::cut_coordinator::next_epoch;
use crate::file::{Chain, FileError, Mac, MemoryRun, PoisonedBlocks, RunContents, Unsigned};
use crate::members::current_config;

/// Runs of memory that are read ahead of the one being sent. Each has at most 1 MiB.
const AHEAD: usize = 2;

/// Time between two requests to a server that is joining or rebuilding.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A validated snapshot, and the cluster into which it fits.
#[derive(Debug)]
pub struct Restore {
    chain: Chain,
    plan: RestorePlan,
    config: Config,
}

/// Kinds of snapshots that a restore accepts only on request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Treatment of files that are not signed with the secret.
    pub unsigned: Unsigned,
    /// Whether poisoned blocks are restored as ordinary ones, with their saved bytes.
    pub accepts_loss: bool,
}

impl RestoreOptions {
    /// Accepts neither kind.
    pub(crate) const STRICT: RestoreOptions = RestoreOptions {
        unsigned: Unsigned::Reject,
        accepts_loss: false,
    };
}

/// Effect of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorePlan {
    /// Name of the cluster from which the snapshot comes.
    pub cluster: String,
    /// Id of the cut.
    pub cut: Uuid,
    /// Time of the cut, in microseconds since 1970.
    pub created_us: i64,
    /// Number of files in the chain.
    pub files: usize,
    /// Bytes of memory in the newest file.
    pub memory_bytes: u64,
    /// Size of the address space of the snapshot.
    pub space_bytes: u64,
    /// Address after the last byte that is not zero.
    pub non_zero_end: u64,
    /// Number of allocations in the newest file. None if it has no allocation table. Then there are
    /// no allocations after the restore.
    pub allocations: Option<u64>,
    /// Text of each allocation that the snapshot lacks; see
    /// [`SavedTable::missing`](crate::file::SavedTable::missing).
    pub missing: Vec<String>,
    /// Number of blocks that are lost after the restore, because they were torn or lost at the cut.
    pub poisoned_blocks: u64,
    /// With poisoned blocks: the newest snapshot without any, if one was found.
    pub newest_unpoisoned: Option<PathBuf>,
    /// Address after the last allocated byte.
    pub allocations_end: u64,
    /// Size of the address space of the cluster.
    pub target_bytes: u64,
    /// Result of the MAC check of each file, the newest first.
    pub macs: Vec<Mac>,
}

/// Result of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Bytes of memory written, zeros included.
    pub memory_bytes: u64,
    /// The new restore epoch.
    pub restore_epoch: u64,
    /// Microseconds from the first message to the last.
    pub took_us: u64,
}

impl Restore {
    /// Opens the snapshot at `path` and its ancestors, validates every byte, and checks that the
    /// memory fits into the cluster of `config`. If the cluster has a secret, each file must be
    /// signed with it. This needs no running server. `progress` gets the bytes read so far, and in
    /// total.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::File`] when a file is invalid or not signed, or has marks for replicated
    /// memory. [`SnapshotError::DoesNotFit`] or [`SnapshotError::NoRoom`] when the address space of
    /// the cluster is too small for a byte that is not zero, a poisoned block, or an allocation.
    pub fn prepare(
        config: &Config,
        path: &Path,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restore, SnapshotError> {
        Restore::prepare_with(config, path, RestoreOptions::STRICT, progress)
    }

    /// Like [`Restore::prepare`], with options that accept more files.
    ///
    /// # Errors
    ///
    /// The errors of [`Restore::prepare`].
    pub fn prepare_with(
        config: &Config,
        path: &Path,
        options: RestoreOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restore, SnapshotError> {
        let chain = Chain::open(path)?;
        chain.authenticate(file_keys(config)?.as_ref(), options.unsigned)?;
        chain.verify(progress)?;
        // This is only advice, so a folder that cannot be listed is no error.
        Restore::of_verified(&current_config(config), chain, options, |chain| {
            chain.newest().newest_unpoisoned().ok().flatten()
        })
    }

    /// Like [`Restore::prepare_with`], for a chain whose chunks are verified. `find_unpoisoned` is
    /// called if it has marks.
    pub(crate) fn of_verified(
        config: &Config,
        mut chain: Chain,
        options: RestoreOptions,
        find_unpoisoned: impl FnOnce(&Chain) -> Option<PathBuf>,
    ) -> Result<Restore, SnapshotError> {
        let macs = chain.authenticate(file_keys(config)?.as_ref(), options.unsigned)?;
        if options.accepts_loss {
            chain.accept_loss();
        }
        if config.replicas() > 1 {
            chain.reject_poisoned("replicated memory")?;
        }
        let meta = chain.meta();
        let poisoned_blocks = chain.poison().blocks();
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
            allocations: chain.newest().allocations(),
            missing: chain
                .newest()
                .missing()
                .iter()
                .map(ToString::to_string)
                .collect(),
            poisoned_blocks,
            newest_unpoisoned,
            allocations_end: chain.newest().allocations_end(),
            target_bytes: config.space(),
            macs,
        };
        let end = plan.non_zero_end.max(chain.poison().end());
        if end > plan.target_bytes {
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

    /// Effect of [`Restore::run`].
    pub fn plan(&self) -> &RestorePlan {
        &self.plan
    }

    /// The files of the snapshot.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Gives up the restore, and returns the files of the snapshot.
    pub fn into_chain(self) -> Chain {
        self.chain
    }

    /// Runs the restore. `progress` gets the bytes of memory written so far, and in total.
    ///
    /// # Errors
    ///
    /// [`SnapshotError::CutOff`] when the memory was closed and could not be opened again. After
    /// any other error, the memory is unchanged, but its mappings may have ended.
    pub fn run(self, progress: &mut dyn FnMut(u64, u64)) -> Result<Restored, SnapshotError> {
        self.run_if(|_| Ok(()), None, progress)
    }

    /// Like [`Restore::run`], if `check` accepts the status of all servers. No other restore can
    /// complete between the check and this one, because the servers would reject the restore epoch
    /// of the connections. `rollback` is recorded for an automatic restore.
    pub(crate) fn run_if(
        self,
        check: impl FnOnce(&[ServerStatus]) -> Result<(), SnapshotError>,
        rollback: Option<Rollback>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Restored, SnapshotError> {
        let began = Instant::now();
        // The plan is for these servers. If the cluster has another number by now, they reject the
        // restore.
        let options = Options {
            role: Role::Admin,
            has_fixed_servers: true,
            ..Options::from_config(&self.config)
        };
        let cluster = Cluster::with_options(options)?;
        let allocations = self
            .chain
            .newest()
            .allocation_table()?
            .unwrap_or_default()
            .into_iter()
            .map(Allocation::from)
            .collect();
        let restore = RestoreBegin {
            restore: Uuid::new_v4(),
        };
        // All connections come first, so that a server that is down is found before any memory is
        // closed.
        let connect = |id| connect_when_joined(&cluster, id, began + self.config.client().timeout);
        let links: Vec<DedicatedConnection> = (0..self.config.n())
            .map(connect)
            .collect::<Result<_, _>>()?;
        check_one_cluster(&links)?;
        // This also finds out whether a majority of the voters can accept another allocation table.
        cluster.snapshot_records().map_err(no_majority)?;
        let mut target = RestoreTarget {
            space: cluster.space(),
            links,
            done: 0,
            is_unchanged: true,
            was_open: true,
        };
        let statuses = target.statuses()?;
        target.was_open = count_with(&statuses, ProblemKind::Restoring) == 0;
        check(&statuses)?;
        let is_lost = count_with(&statuses, ProblemKind::MemoryLost) > 0;
        target.begin(&restore)?;
        let failed_closed = |reason: SnapshotError| SnapshotError::CutOff {
            reason: reason.to_string(),
        };
        if is_lost && self.config.replicas() > 1 {
            target
                .accept_lost_replicas(self.config.snapshot().time_limit)
                .map_err(failed_closed)?;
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
        let reset = match cluster.restore_allocations(allocations) {
            Ok(mut reset) => {
                // The snapshot comes from other segments, so the metadata of that time may be lost.
                // Clients may have seen its fencing tokens, so new ones must be higher.
                if !is_same_memory {
                    reset.raise_fences();
                }
                reset
            }
            Err(error) => {
                return Err(target.open_again(target.links.len(), &restore, error.into()));
            }
        };
        if let Err(error) = target.revoke(&cluster, &restore) {
            return Err(target.open_again(target.links.len(), &restore, error.into()));
        }
        match target.write_all(&self.chain, progress) {
            Err(error) if target.is_unchanged => {
                return Err(target.open_again(target.links.len(), &restore, error));
            }
            written => written.map_err(failed_closed)?,
        }
        target
            .poison(&restore, self.chain.poison())
            .map_err(|error| failed_closed(error.into()))?;
        begin_timeline(&cluster, &self.chain, rollback)
            .map_err(|error| failed_closed(error.into()))?;
        let index = reset
            .commit()
            .map_err(|error| failed_closed(error.into()))?;
        // The servers may have lost their epoch with their memory, while clients still have it. The
        // index is at least as high as every earlier epoch, because each restore adds entries to
        // the log.
        let was_restoring = count_with(&statuses, ProblemKind::Restoring) > 0;
        let may_have_lost_epoch = is_lost || (was_restoring && !is_same_memory);
        let restore_epoch = target
            .end(&restore, if may_have_lost_epoch { index } else { 0 })
            .map_err(|error| failed_closed(error.into()))?;
        let took_us = began.elapsed().as_micros() as u64;
        Ok(Restored {
            memory_bytes: target.done,
            restore_epoch,
            took_us,
        })
    }
}

/// Records from which snapshot the memory continues. The memory is still closed, so each later
/// snapshot knows its descent.
fn begin_timeline(
    cluster: &Cluster,
    chain: &Chain,
    rollback: Option<Rollback>,
) -> Result<(), Error> {
    let timeline = cluster.log_index()?;
    let ancestors = chain.meta().ancestors_after_restore();
    cluster.record(SnapshotEvent::Restored {
        timeline,
        ancestors,
        rollback,
    })
}

/// Number of servers with a problem of this kind.
pub(crate) fn count_with(statuses: &[ServerStatus], kind: ProblemKind) -> usize {
    statuses
        .iter()
        .filter(|status| status.problems.iter().any(|problem| problem.kind == kind))
        .count()
}

/// Fails if mcomp.cfg lists servers of two clusters.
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
    Err(SnapshotError::Unavailable {
        name: format!("server {other}"),
        reason,
    })
}

/// Connects to a server. A replica with new memory has no restore epoch until it has joined, so
/// this waits for it.
fn connect_when_joined(
    cluster: &Cluster,
    id: u32,
    deadline: Instant,
) -> Result<DedicatedConnection, SnapshotError> {
    loop {
        let link = cluster.dedicated(id)?;
        if link.welcome().restore_epoch > 0 {
            return Ok(link);
        }
        if Instant::now() >= deadline {
            let reason = "it has not joined the replicas: start all servers, and see `mcomp \
                          health`"
                .to_owned();
            return Err(SnapshotError::Unavailable {
                name: format!("server {id}"),
                reason,
            });
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Explains an error of the metadata when too few servers respond.
pub(crate) fn no_majority(error: Error) -> SnapshotError {
    match error {
        Error::Unavailable { .. } | Error::Timeout { .. } => {
            let reason = format!(
                "a majority of the voters must accept the allocations, but {error}; nothing was \
                 changed. If most servers have lost their metadata: stop all servers, run `mcomp \
                 purge` on each machine, start them, and restore"
            );
            SnapshotError::Unavailable {
                name: "the metadata".to_owned(),
                reason,
            }
        }
        error => error.into(),
    }
}

/// Connections to the servers that are being restored.
struct RestoreTarget {
    space: Space,
    links: Vec<DedicatedConnection>,
    /// Bytes written so far, which is also the next address, because the memory is written in
    /// order.
    done: u64,
    /// Whether nothing was changed yet, so that the restore can be undone.
    is_unchanged: bool,
    /// Whether no earlier restore had left the memory closed.
    was_open: bool,
}

impl RestoreTarget {
    fn statuses(&mut self) -> Result<Vec<ServerStatus>, Error> {
        self.links
            .iter_mut()
            .map(|link| link.call(Kind::Status, &()))
            .collect()
    }

    /// Makes all replicas vote again, with any contents. The restore cannot be undone afterwards.
    fn accept_lost_replicas(&mut self, time_limit: Duration) -> Result<(), SnapshotError> {
        let deadline = Instant::now() + time_limit;
        self.zero_until(0)?;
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
            std::thread::sleep(POLL_INTERVAL);
        }
        let reason = format!("its rebuild took longer than {time_limit:?} (snapshot.time_limit)");
        Err(SnapshotError::Unavailable {
            name: "a replica".to_owned(),
            reason,
        })
    }

    /// Closes the memory of all servers, or of none.
    fn begin(&mut self, restore: &RestoreBegin) -> Result<(), SnapshotError> {
        for closed in 0..self.links.len() {
            if let Err(error) = self.links[closed].call::<_, ()>(Kind::RestoreBegin, restore) {
                return Err(self.open_again(closed, restore, error.into()));
            }
        }
        Ok(())
    }

    /// Ends all mappings on all servers. The memory stays unchanged.
    fn revoke(&mut self, cluster: &Cluster, restore: &RestoreBegin) -> Result<(), Error> {
        for (server, link) in (0..).zip(&mut self.links) {
            link.extend_timeout(cluster.revocation_time(server)?);
            link.start(Kind::RestoreRevoke, restore)?;
        }
        // All replies are received, so that the connections can be used to open the memory again.
        let replies: Vec<_> = self
            .links
            .iter_mut()
            .map(DedicatedConnection::finish)
            .collect();
        replies.into_iter().collect()
    }

    /// Makes the poisoned blocks lost. Their bytes are written already.
    fn poison(&mut self, restore: &RestoreBegin, poison: &PoisonedBlocks) -> Result<(), Error> {
        for range in poison.runs() {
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

    /// Opens the memory of the first `closed` servers unchanged, because of `error`. A server that
    /// gets no such request opens its memory when the connection closes, or when it starts again.
    fn open_again(
        &mut self,
        closed: usize,
        restore: &RestoreBegin,
        error: SnapshotError,
    ) -> SnapshotError {
        let abort = RestoreAbort {
            restore: restore.restore,
        };
        let mut left_closed = None;
        for link in &mut self.links[..closed] {
            if let Err(failure) = link.call::<_, ()>(Kind::RestoreAbort, &abort) {
                left_closed.get_or_insert(failure);
            }
        }
        match left_closed {
            Some(failure) if !(self.is_unchanged && self.was_open) => SnapshotError::CutOff {
                reason: format!("{error}; and {failure}"),
            },
            _ => error,
        }
    }

    /// Writes the memory of `chain`. A thread reads the next chunks meanwhile.
    fn write_all(
        &mut self,
        chain: &Chain,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let runs = || {
            let mut runs = chain.runs();
            std::iter::from_fn(move || runs.next_run().transpose())
        };
        std::thread::scope(|scope| {
            let (ready, read) = sync_channel(AHEAD);
            let ahead = move || {
                for run in runs() {
                    if ready.send(run).is_err() {
                        break;
                    }
                }
            };
            match std::thread::Builder::new()
                .name("restore-read".into())
                .spawn_scoped(scope, ahead)
            {
                Ok(_) => self.write_runs(read, progress),
                Err(_) => self.write_runs(runs(), progress),
            }
        })
    }

    fn write_runs(
        &mut self,
        runs: impl IntoIterator<Item = Result<MemoryRun, FileError>>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), SnapshotError> {
        let total = self.space.size();
        for run in runs {
            let run = run?;
            self.zero_until(run.address.min(total))?;
            match run.contents {
                RunContents::Zero(_) => {}
                RunContents::Data(bytes) => {
                    // Bytes beyond the address space are zero, as [`Restore::prepare`] has checked.
                    let fitting = bytes.len().min((total - self.done) as usize);
                    self.write(&bytes[..fitting])?;
                }
            }
            progress(self.done, total);
        }
        self.zero_until(total)?;
        self.finish_all()?;
        progress(total, total);
        Ok(())
    }

    /// Sends each server a FILL of length 0, so that all know that their memory is incomplete from
    /// now on. With replicated memory, a server may get its writes only through other replicas.
    /// Without this, it would open its memory if this process died.
    fn announce(&mut self) -> Result<(), Error> {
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

    fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let start = self.done;
        let range = self.space.check(start, bytes.len() as u64)?;
        for piece in range.pieces(self.space.k()) {
            let from = (piece.addr - start) as usize;
            self.links[piece.server as usize]
                .write(piece.addr, &bytes[from..from + piece.len as usize])?;
        }
        self.done += bytes.len() as u64;
        Ok(())
    }

    /// Writes zeros up to `end`. This comes before every other write, and after the last one.
    fn zero_until(&mut self, end: u64) -> Result<(), Error> {
        if self.is_unchanged {
            // A server may have died during the wait for pagers and for the file. The others can
            // still open again.
            self.statuses()?;
            self.is_unchanged = false;
            self.announce()?;
        }
        let len = end.saturating_sub(self.done);
        for piece in self.space.check(self.done, len)?.pieces(self.space.k()) {
            self.links[piece.server as usize].fill(piece.addr, piece.len, 0)?;
        }
        self.done += len;
        Ok(())
    }

    /// Opens the memory of all servers with one new restore epoch above `used`, and returns it. If
    /// one server fails, the others still open.
    fn end(&mut self, restore: &RestoreBegin, used: u64) -> Result<u64, Error> {
        let restore_epoch = next_epoch(
            self.links
                .iter()
                .map(|link| link.welcome().restore_epoch)
                .chain([used]),
        );
        let request = RestoreEnd {
            restore: restore.restore,
            restore_epoch,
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
