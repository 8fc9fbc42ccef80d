//! Loads the snapshot of an earlier job into a new, empty cluster, which can have another name,
//! secret and size.
//!
//! There are two ways to load it:
//!
//! - **By name.** Each name gets new addresses, so that split arrays use all of the new servers.
//! - **By address**, which is an ordinary restore. We do this if the cluster has the snapshot's
//!   size, if the names don't describe all of the data, or if it is the only way that fits.
//!
//! On-demand servers all have the same size, so there each machine's free memory decides too.
//!
//! Either way, allocations that would have ended with their program (leased and ephemeral ones) are
//! gone afterwards, and so are their children. All others belong to the cluster. That includes the
//! orphans of a killed program, because otherwise their survival would depend on whether its
//! session had already expired when the snapshot was taken.

pub(crate) mod baseline;
mod placement;
mod room;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mcomp_client::{Cluster, Options};
use mcomp_config::Config;
use mcomp_wire::control::Baseline;
use mcomp_wire::lineage::{Position, SnapshotEvent, Work};
use mcomp_wire::meta::{Allocation, is_ephemeral};
use mcomp_wire::{BLOCK_SIZE, Role, limits, shares};

use self::room::Room;
use crate::SnapshotError;
use crate::connect::file_keys;
use crate::file::{
    Chain, FileError, Folder, Meta, ProgressFn, SNAPSHOT_KEY_NAME, SUFFIX, SavedAllocation,
    SnapshotFile, SnapshotKey, Timing, Unsigned, ancestors_after_resume, choose_for_resume,
    io_error, is_stale, last_saver, newest_stale,
};
use crate::restore::reserve::addresses_of;
use crate::restore::{Installation, Restore, RestoreOptions};

const USE_ANOTHER: &str = "resume from another file, which `mcomp snapshot ls FOLDER` lists";

/// An authenticated snapshot from which a job can resume.
#[derive(Debug)]
pub struct Resume {
    path: PathBuf,
    meta: Meta,
    /// Identifies the files that we authenticated, so that [`Resume::run`] notices a replacement.
    fingerprint: String,
    passed_over: PassedOver,
    /// Whether the user has named the file, rather than its folder.
    is_named: bool,
    /// The ancestors of the new cluster's snapshots.
    ancestors: Vec<Position>,
    /// The ID of the cluster on whose behalf we prune the folder, if we do.
    last_saver: Option<u64>,
    /// The allocations that outlive their program, and their children, in address order.
    kept: Vec<Allocation>,
    /// Whether only a restore by address can reproduce the memory.
    needs_addresses: bool,
    /// The size of the address space that a restore by address needs.
    address_end: u64,
}

/// The snapshots that a resume hasn't chosen, but that the user might want instead. They have not
/// been authenticated.
#[derive(Debug, Default)]
pub struct PassedOver {
    /// The newest snapshot, if it might show the middle of a step.
    pub mid_step: Option<PathBuf>,
    /// A snapshot that an earlier run has saved after the job was restarted.
    pub stale: Option<PathBuf>,
}

/// The outcome of [`Resume::run`].
#[derive(Debug)]
pub struct Resumed {
    /// Lets the cluster skip its automatic snapshots for as long as nothing changes.
    pub baseline: Option<Baseline>,
    /// Tells the user about data that we have left out.
    pub warning: Option<String>,
}

impl Resume {
    /// Opens the snapshot file at `path`, or chooses the newest one from the folder at `path`,
    /// except for those in [`PassedOver`]. Returns `None` if the folder has no snapshot or
    /// doesn't exist. A missing path that is named like a snapshot is an error.
    ///
    /// The file must be signed with the key [`SNAPSHOT_KEY_NAME`] in its folder.
    ///
    /// # Errors
    ///
    /// Fails if the chosen file is damaged, isn't signed with that key, or lacks an allocation, and
    /// if we can't tell which file is the newest. We never fall back to an older snapshot. A
    /// folder with nothing but such exceptions fails with
    /// [`SnapshotError::OnlyPassedOver`].
    pub fn find(path: &Path) -> Result<Option<Resume>, SnapshotError> {
        let unreadable = |source| io_error("open", path)(source);
        let path = std::path::absolute(path).map_err(unreadable)?;
        // A dangling symlink does exist. It might lead to a file system that isn't mounted.
        let is_absent = path
            .symlink_metadata()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if is_absent && !path.to_string_lossy().ends_with(SUFFIX) {
            return Ok(None);
        }
        let is_named = !path.metadata().map_err(unreadable)?.is_dir();
        let choice = if is_named {
            Some((path, PassedOver::default()))
        } else {
            choose(&path)?
        };
        let Some((chosen, passed_over)) = choice else {
            return Ok(None);
        };
        match Resume::open(chosen.clone(), is_named, passed_over) {
            Ok(resume) => Ok(Some(resume)),
            Err(error) => Err(with_remedy(&chosen, error)),
        }
    }

    fn open(
        path: PathBuf,
        is_named: bool,
        passed_over: PassedOver,
    ) -> Result<Resume, SnapshotError> {
        let chain = Chain::open(&path)?;
        let key_path = path.with_file_name(SNAPSHOT_KEY_NAME);
        let keys = SnapshotKey::load(&key_path)?.file_keys();
        match chain.authenticate(Some(&keys), Unsigned::Reject) {
            Err(FileError::Unauthenticated { path, .. }) => {
                let reason = format!(
                    "it is not signed with the key {}: put back the original key if your own job \
                     took it, or move the file out of the folder",
                    key_path.display()
                );
                return Err(SnapshotError::CannotResume { path, reason });
            }
            Err(error) => return Err(error.into()),
            Ok(_) => {}
        }
        let newest = chain.newest();
        let Some(table) = newest.allocation_table()? else {
            return Err(SnapshotError::NoTable { path });
        };
        let ended: BTreeSet<u64> = table
            .iter()
            .filter(|saved| ends_with_program(saved))
            .map(|saved| saved.addr)
            .collect();
        let kept: Vec<Allocation> = table
            .into_iter()
            .map(Allocation::from)
            .filter(|allocation| !ended.contains(&allocation.parent().unwrap_or(allocation.addr)))
            .collect();
        let data_end = chain.non_zero_end()?.max(chain.poisoned_blocks().end());
        let uses_raw_addresses = kept.is_empty() && data_end > 0 && !chain.meta().is_handle_only;
        let has_unnamed = kept
            .iter()
            .any(|allocation| allocation.name.is_none() && allocation.parent().is_none());
        // Only a restore by address can poison blocks.
        let needs_addresses = uses_raw_addresses || has_unnamed || has_poison(&chain, &kept);
        // Without the listing, we might forget an old ancestor, which then merely stays forever.
        let neighbors = Folder::open(path.with_file_name("."))
            .and_then(|folder| folder.job_snapshots(Some(&keys)))
            .unwrap_or_default();
        Ok(Resume {
            is_named,
            ancestors: ancestors_after_resume(chain.meta(), &neighbors),
            last_saver: last_saver(chain.meta(), &neighbors),
            meta: chain.meta().clone(),
            fingerprint: chain.fingerprint(),
            address_end: data_end.max(newest.allocations_end()),
            path,
            passed_over,
            kept,
            needs_addresses,
        })
    }

    /// Returns the absolute path of the snapshot file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Returns the folder's other snapshots that the user should hear about.
    pub fn passed_over(&self) -> &PassedOver {
        &self.passed_over
    }

    /// Returns the total memory of the cluster that the snapshot was taken from. If that took its
    /// memory on demand, this is twice what its allocations need, so that the job has room to work.
    pub fn total_bytes(&self) -> u64 {
        if self.meta.is_on_demand {
            2 * self.kept_bytes()
        } else {
            self.meta.space_bytes()
        }
    }

    fn kept_bytes(&self) -> u64 {
        self.kept.iter().map(|allocation| allocation.capacity).sum()
    }

    /// Checks that servers with a fixed size can take over the saved addresses.
    ///
    /// # Errors
    ///
    /// Fails if data of several on-demand servers must keep its addresses, which are terabytes
    /// apart.
    pub fn check_fixed_size(&self) -> Result<(), SnapshotError> {
        let is_far_apart = self.meta.is_on_demand && self.address_end > self.meta.k_bytes;
        if !self.needs_addresses || !is_far_apart {
            return Ok(());
        }
        Err(SnapshotError::CannotResume {
            path: self.path.clone(),
            reason: format!(
                "it has unnamed data or unreadable blocks, which must keep their addresses: \
                 resume with {}",
                self.saved_layout()
            ),
        })
    }

    /// Describes the options with which a resume keeps all addresses.
    fn saved_layout(&self) -> String {
        let servers = self.meta.n();
        if self.meta.is_on_demand {
            format!("servers={servers}, and no size or replicas")
        } else {
            format!("servers={servers} and size={}", self.meta.k_bytes)
        }
    }

    /// Returns the `cluster.k` for this many on-demand servers, which would otherwise get `usual`.
    ///
    /// # Errors
    ///
    /// Fails if we have to look at the snapshot's data, and can't read it.
    pub fn on_demand_k(&self, servers: u32, usual: u64) -> Result<u64, SnapshotError> {
        let is_same_n = servers as usize == self.meta.n();
        // With a larger k, data that keeps its addresses would all land on the first server.
        if servers > 1 && is_same_n && self.meta.k_bytes != usual {
            let keeps_addresses = Chain::open(&self.path)
                .and_then(|chain| Ok(self.needs_addresses || has_plain_data(&chain)?))
                .map_err(|error| with_remedy(&self.path, error.into()))?;
            if keeps_addresses {
                return Ok(self.meta.k_bytes);
            }
        } else if servers > 1 && self.needs_addresses && !self.meta.is_on_demand {
            let share = self.meta.space_bytes().div_ceil(servers.into());
            return Ok(share.next_multiple_of(BLOCK_SIZE));
        }
        Ok(self.min_server_bytes(servers).next_multiple_of(usual))
    }

    /// Returns the smallest `cluster.k` with which [`Resume::run`] succeeds on this many servers.
    /// Every larger one works too.
    pub fn min_server_bytes(&self, servers: u32) -> u64 {
        let servers = servers.clamp(1, limits::MAX_SERVERS);
        let blocks = self.address_end.div_ceil(BLOCK_SIZE);
        let by_address = blocks.div_ceil(servers.into()).max(1) * BLOCK_SIZE;
        if self.needs_addresses {
            return by_address;
        }
        by_address.min(placement::min_server_bytes(&self.kept, servers))
    }

    /// Loads the snapshot into the cluster that `config` describes, which must be new and idle.
    /// Clients that were already connected have to reconnect afterwards. If the snapshot was chosen
    /// from the cluster's own folder, we then prune that folder.
    ///
    /// # Errors
    ///
    /// Fails if the servers are smaller than [`Resume::min_server_bytes`], or their machines lack
    /// the memory. After an error, the cluster might hold a part of the snapshot and must be
    /// discarded.
    pub fn run(&self, config: &Config, progress: ProgressFn<'_>) -> Result<Resumed, SnapshotError> {
        let config = &config.with_program_timeout();
        if matches!(self.path.try_exists(), Ok(false)) {
            return Err(SnapshotError::CannotResume {
                path: self.path.clone(),
                reason: "it was deleted while the cluster started: stop any earlier run of this \
                         job that still saves there, and try again"
                    .to_owned(),
            });
        }
        let chain = Chain::open(&self.path)?;
        if chain.fingerprint() != self.fingerprint {
            return Err(SnapshotError::CannotResume {
                path: self.path.clone(),
                reason: "it was replaced while the cluster started: try again".to_owned(),
            });
        }
        let cluster = Cluster::with_options(Options {
            role: Role::Admin,
            ..Options::from_config(config)
        })?;
        let mut warning = None;
        let loaded = match self.relocate(&chain, config, &cluster) {
            Ok(Some(moved)) => {
                // A damaged chunk that no name needs must not stop the resume.
                if has_plain_data(&chain).unwrap_or(true) {
                    warning = Some(format!(
                        "only the named values were loaded: if the job needs bytes that it wrote \
                         by plain address, resume from {} with {}",
                        self.path.display(),
                        self.saved_layout()
                    ));
                }
                self.load_by_name(chain, config, moved, progress)
            }
            Ok(None) => self.load_by_address(chain, config, &cluster, progress),
            Err(error) => Err(error),
        };
        loaded.map_err(|error| with_remedy(&self.path, error))?;
        self.record_descent(config, &cluster)?;
        if self.continues_branch(config)
            && let Err(error) = self.prune(config, progress)
        {
            tracing::warn!(%error, "old snapshots could not be removed");
        }
        // Naming a file rolls the work back to it, or settles a tie. Only a new file can record
        // that, and that the named one must stay.
        let baseline = if self.is_named {
            None
        } else {
            baseline::take(config, &cluster, self.meta.cut)
        };
        Ok(Resumed { baseline, warning })
    }

    /// Returns the kept allocations at their new addresses, or `None` if we load by address.
    fn relocate(
        &self,
        chain: &Chain,
        config: &Config,
        cluster: &Cluster,
    ) -> Result<Option<Vec<Allocation>>, SnapshotError> {
        if self.needs_addresses {
            return Ok(None);
        }
        let k = config.k();
        let room = if config.is_on_demand() {
            Room::of(cluster)?
        } else {
            None
        };
        if config.n() as usize == self.meta.n() && self.address_end <= config.space() {
            let headroom = shares::headroom(cluster.space(), u64::MAX);
            let holds_all = |room: &Room| {
                let addresses = addresses_of(&self.kept).chain(chain.data_ranges());
                room.holds(&addresses.collect(), headroom)
            };
            let is_same_layout =
                k == self.meta.k_bytes || (config.n() == 1 && config.is_on_demand());
            if is_same_layout && room.as_ref().is_none_or(holds_all) {
                return Ok(None);
            }
            // A user who hasn't chosen both sizes had no way to make them equal.
            if (config.is_on_demand() || self.meta.is_on_demand) && has_plain_data(chain)? {
                return Ok(None);
            }
        }
        let place = |budget: &[u64]| placement::relocate(&self.kept, self.meta.k_bytes, k, budget);
        let mut budgets = room.iter().flat_map(Room::budgets);
        if let Some(moved) = budgets.find_map(|budget| place(&budget)) {
            return Ok(Some(moved));
        }
        // Servers on one machine have equal budgets, but one of them can take more than that.
        let moved = place(&vec![k; config.n() as usize]);
        if let (Some(room), Some(moved)) = (&room, &moved)
            && !room.holds(&addresses_of(moved).collect(), 0)
        {
            return Err(room.refusal(self.kept_bytes()).into());
        }
        Ok(moved)
    }

    /// Whether the cluster saves to the folder from which we have chosen the snapshot.
    fn continues_branch(&self, config: &Config) -> bool {
        let real_path = |path: &Path| path.canonicalize().ok();
        let is_own_folder =
            self.path.parent().and_then(real_path) == real_path(&config.snapshot().dir);
        is_own_folder && !self.is_named
    }

    /// Prunes on behalf of the earlier runs. A save only prunes after reading its file back, so a
    /// job whose grace period always ends before that would otherwise fill the disk.
    fn prune(&self, config: &Config, progress: ProgressFn<'_>) -> Result<(), SnapshotError> {
        let Some(last_saver) = self.last_saver else {
            return Ok(());
        };
        // Loading has verified all that a job needs of our own file. That doesn't hold for the
        // files that it builds on, whose overwritten chunks we have skipped.
        let verify = &mut |file: &SnapshotFile| {
            if file.path().file_name() == self.path.file_name() {
                return Ok(());
            }
            file.verify(progress)
        };
        let keys = file_keys(config)?;
        let folder = Folder::open(&config.snapshot().dir)?;
        // Our own `keep` might be a mere default, and looking at results must not thin them out.
        let entries = folder.job_snapshots(keys.as_ref())?;
        let metas = entries.iter().flat_map(|entry| &entry.meta);
        let of_branch = metas.filter(|meta| meta.work.branch == self.meta.work.branch);
        let earlier_keep = of_branch.rev().find_map(|meta| meta.keep);
        let keep = earlier_keep
            .map_or(u32::MAX, u32::from)
            .max(config.snapshot().keep);
        folder.prune_job(last_saver, keep as usize, keys.as_ref(), verify)?;
        Ok(())
    }

    /// Records in the metadata what the cluster's snapshots inherit from ours.
    fn record_descent(&self, config: &Config, cluster: &Cluster) -> Result<(), SnapshotError> {
        let admin = cluster.admin();
        admin.record(SnapshotEvent::Continues(Work {
            branch: if self.continues_branch(config) {
                self.meta.work.branch
            } else {
                0
            },
            has_checkpoint: self.meta.work.has_checkpoint,
        }))?;
        admin.record(SnapshotEvent::Restored {
            timeline: admin.log_index()?,
            ancestors: self.ancestors.clone(),
            rollback: None,
        })?;
        Ok(())
    }

    fn load_by_address(
        &self,
        chain: Chain,
        config: &Config,
        cluster: &Cluster,
        progress: ProgressFn<'_>,
    ) -> Result<(), SnapshotError> {
        let mut table = chain.newest().allocation_table()?.unwrap_or_default();
        for saved in &mut table {
            saved.is_orphan = ends_with_program(saved);
        }
        let options = RestoreOptions {
            // `find` has authenticated the files, and this cluster might sign with another key.
            unsigned: Unsigned::Accept,
            // Poison in memory that nobody will read again must not stop a replicated cluster.
            accepts_loss: !self.kept.is_empty() && !has_poison(&chain, &self.kept),
        };
        // We skip the separate pass that verifies the chunks. Each is verified as it is read, and
        // the cluster has no memory that a failure could spoil.
        let restore = Restore::of_verified(config, chain, options, |_| None)?;
        let installation = Installation {
            is_new: true,
            ..restore.installation(table)
        };
        installation.run_if(|_| Ok(()), None, progress)?;
        let session = cluster.session()?;
        session.free_orphans()?;
        Ok(session.close()?)
    }

    fn load_by_name(
        &self,
        mut chain: Chain,
        config: &Config,
        mut moved: Vec<Allocation>,
        progress: ProgressFn<'_>,
    ) -> Result<(), SnapshotError> {
        // No allocation that we keep has a poisoned block.
        chain.accept_loss();
        let pairs = self.kept.iter().zip(&moved);
        let ranges = pairs
            .flat_map(|(old, new)| placement::copies(old, new))
            .collect();
        moved.sort_by_key(|allocation| allocation.addr);
        let installation = Installation {
            config,
            chain: &chain,
            allocations: moved,
            ranges,
            keeps_addresses: false,
            is_new: true,
        };
        installation.run_if(|_| Ok(()), None, progress)?;
        Ok(())
    }
}

/// Chooses a snapshot from a folder by the headers of its files.
fn choose(folder: &Path) -> Result<Option<(PathBuf, PassedOver)>, SnapshotError> {
    let oldest_first = Folder::open(folder)?.list()?;
    let choice = choose_for_resume(&oldest_first).map_err(|error| SnapshotError::CannotResume {
        path: folder.to_owned(),
        reason: error.to_string(),
    })?;
    let mut passed_over = PassedOver {
        mid_step: None,
        stale: newest_stale(&oldest_first).map(Path::to_owned),
    };
    if let Some(newest) = oldest_first.last()
        && let Some(meta) = &newest.meta
        && meta.is_mid_step()
        && (meta.timing != Timing::Superseded || !is_stale(meta, &oldest_first))
        && choice.is_none_or(|(_, chosen)| meta.number > chosen.number)
    {
        passed_over.mid_step = Some(newest.path.clone());
    }
    match (choice, oldest_first.last()) {
        (Some((path, _)), _) => Ok(Some((path.to_owned(), passed_over))),
        (None, Some(newest)) => Err(SnapshotError::OnlyPassedOver(newest.path.clone())),
        (None, None) => Ok(None),
    }
}

fn ends_with_program(saved: &SavedAllocation) -> bool {
    saved.is_leased || (saved.is_orphan && is_ephemeral(&saved.labels))
}

/// Whether the snapshot has data in blocks without an allocation. We ignore the rest of a block
/// that small allocations share, because it usually holds the bytes of freed ones.
fn has_plain_data(chain: &Chain) -> Result<bool, FileError> {
    let table = chain.newest().allocation_table()?.unwrap_or_default();
    let allocations = Vec::from_iter(table.into_iter().map(Allocation::from));
    let allocated = addresses_of(&allocations)
        .map(|bytes| bytes.start - bytes.start % BLOCK_SIZE..bytes.end.next_multiple_of(BLOCK_SIZE))
        .collect();
    Ok(!chain.plain_data(&allocated)?.is_empty())
}

fn has_poison(chain: &Chain, allocations: &[Allocation]) -> bool {
    let poison = chain.poisoned_blocks();
    let mut ranges = allocations.iter().flat_map(Allocation::ranges);
    ranges.any(|(addr, size)| poison.within(addr..addr + size).count() > 0)
}

/// Returns the snapshot that a resume would have chosen before the file at `path` was written.
fn previous_choice(path: &Path) -> Option<PathBuf> {
    let entries = Folder::open(path.parent()?).ok()?.list().ok()?;
    let index = entries.iter().position(|entry| entry.path == path)?;
    let (previous, _) = choose_for_resume(&entries[..index]).ok()??;
    Some(previous.to_owned())
}

/// Rewords the errors whose usual advice is missing or refers to `mcomp restore`.
fn with_remedy(path: &Path, error: SnapshotError) -> SnapshotError {
    let reason = match error {
        SnapshotError::File(FileError::Bad {
            path: damaged,
            part,
            why,
        }) => {
            let mut reason = if damaged == path {
                "it".to_owned()
            } else {
                format!("it builds on {}, which", damaged.display())
            };
            reason += &format!(" is damaged ({part}: {why}): {USE_ANOTHER}");
            if let Some(previous) = previous_choice(&damaged) {
                reason += &format!("; the one before is {}", previous.display());
            }
            reason
        }
        SnapshotError::File(FileError::Poisoned { blocks, .. }) => format!(
            "{blocks} of its blocks were torn or lost, and replicated memory cannot mark them as \
             unreadable: resume without replicas, or {USE_ANOTHER}"
        ),
        SnapshotError::LeftClosed { reason } => format!("{reason}; try again, or {USE_ANOTHER}"),
        error => return error,
    };
    SnapshotError::CannotResume {
        path: path.to_owned(),
        reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::fixture::full;
    use crate::file::{Dir, SnapshotWriter};

    fn write(folder: &Path, meta: Meta, table: Option<&[SavedAllocation]>) -> PathBuf {
        begin(folder, meta, table).finish().unwrap().path
    }

    fn begin(folder: &Path, meta: Meta, table: Option<&[SavedAllocation]>) -> SnapshotWriter {
        let key = SnapshotKey::load_or_create(&folder.join(SNAPSHOT_KEY_NAME)).unwrap();
        let dir = Dir::open(folder).unwrap();
        SnapshotWriter::begin(&dir, meta, Some(&key.file_keys()), table).unwrap()
    }

    fn refusal(path: &Path) -> String {
        Resume::find(path).unwrap_err().to_string()
    }

    #[test]
    fn numbers_decide_and_a_tie_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let table = [];
        // `full` derives the cut, the epoch and the time from its first argument.
        let numbered = |cut, number| Meta {
            number,
            ..full(cut, 8)
        };
        write(folder.path(), numbered(9, 1), Some(&table));
        let newest = write(folder.path(), numbered(3, 2), Some(&table));
        std::fs::copy(&newest, folder.path().join("a-copy.mcs")).unwrap();
        std::os::unix::fs::symlink(&newest, folder.path().join("latest.mcs")).unwrap();
        assert_eq!(Resume::find(folder.path()).unwrap().unwrap().path(), newest);
        write(folder.path(), numbered(4, 2), Some(&table));
        assert!(refusal(folder.path()).contains("have the same number"));
    }

    #[test]
    fn a_snapshot_that_lacks_allocations_is_not_passed_over() {
        let folder = tempfile::tempdir().unwrap();
        let table = [];
        write(folder.path(), full(1, 8), Some(&table));
        write(folder.path(), full(2, 8), None);
        assert!(refusal(folder.path()).contains("has no names"));
    }

    #[test]
    fn only_poison_in_a_kept_allocation_requires_the_old_addresses_and_no_replicas() {
        let folder = tempfile::tempdir().unwrap();
        let allocation = SavedAllocation {
            addr: 7 * BLOCK_SIZE,
            size: BLOCK_SIZE,
            capacity: BLOCK_SIZE,
            created_ms: 0,
            name: Some("grid".to_owned()),
            labels: Vec::new(),
            is_orphan: false,
            is_leased: false,
            extents: Vec::new(),
            parent: None,
        };
        let table = [allocation];
        for (poisoned, needed) in [(6, 1), (7, 8)] {
            let mut writer = begin(folder.path(), full(poisoned as u8, 8), Some(&table));
            let range = poisoned * BLOCK_SIZE..(poisoned + 1) * BLOCK_SIZE;
            writer.poison(&[range]);
            let path = writer.finish().unwrap().path;
            let resume = Resume::find(&path).unwrap().unwrap();
            assert_eq!(resume.min_server_bytes(1), needed * BLOCK_SIZE);
        }
        // The refusal comes before we contact a server.
        let mut text = "[cluster]\nname = 'next'\nk = 65536\nn = 3\nreplicas = 3\n".to_owned();
        for port in 1..=3 {
            text += &format!("[[server]]\naddress = '127.0.0.1:{port}'\n");
        }
        let path = folder.path().join("mcomp.cfg");
        let replicated = Config::parse(&text, &path, &Default::default()).unwrap();
        let resume = Resume::find(folder.path()).unwrap().unwrap();
        let refused = resume
            .run(&replicated, &mut |_, _| {})
            .unwrap_err()
            .to_string();
        assert!(refused.contains("resume without replicas"), "{refused}");
    }
}
