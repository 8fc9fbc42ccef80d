//! The background thread that copies snapshots to the backup.
//!
//! The thread works in rounds. Each round scans the local folder and copies every snapshot that has
//! no receipt (the record of a verified copy). A round starts after each new snapshot, with backoff
//! after a failure, and otherwise once a minute. The master lists the backup even when no receipt
//! is missing, so that it notices lost copies.
//!
//! Manual snapshots are copied first, because someone is waiting for them or wants to keep them.
//! Scheduled snapshots follow, newest first. A snapshot whose copy has failed goes to the back of
//! the queue, so that it can't block the others.
//!
//! Several snapshot processes can share a folder. They lock the folder so that they don't all catch
//! up on the same missing copies.
//!
//! Until the backup holds a non-empty snapshot of this cluster, the master also checks in each
//! round for snapshots of an earlier cluster with the same name, so that `mcomp health` can suggest
//! restoring them.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mcomp_net::Cancellation;
use mcomp_wire::Role;
use mcomp_wire::control::SnapshotOrigin;

use super::{BackupState, Backups, CopyError};
use crate::file::{
    Chain, CopyObserver, Dir, FileError, Folder, Meta, RECEIPTS_FILE, Receipts, SnapshotState,
    io_error,
};
use crate::members::{Members, cluster_id, is_member, restore_epoch};
use crate::s3::{BACKOFF, MAX_OUTAGE_DELAY, SnapshotPath, is_in_object_store, is_outage};

/// Time between rounds when nothing is failing.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How often we read back the backup copies of the newest snapshot's chain.
const REREAD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// How long we wait before pruning again after the backup denied a removal. The denial may be
/// deliberate, and each attempt is expensive because it opens every copy.
const DENIED_INTERVAL: Duration = Duration::from_secs(3600);
/// The status message while copies are still missing but no attempt is currently failing.
const CATCHING_UP: &str = "missed copies are being made";

/// The private state of the copier thread.
pub(super) struct Copier {
    shared: Arc<Backups>,
    backup: SnapshotPath,
    /// The ID of the server that this snapshot process belongs to.
    id: u32,
    is_master: bool,
    /// Whether we have seen a non-empty snapshot of our own cluster in the backup.
    has_saved_memory: bool,
    /// Whether the last write of the receipts file failed, so that the receipts in memory are newer
    /// than the file.
    is_unsaved: Cell<bool>,
    /// When this process last compared each copy with its original, by file name. Copies listed
    /// here don't need to be read back again.
    compared: RefCell<HashMap<String, Instant>>,
    /// Number of failed attempts for each missing copy.
    failures: HashMap<String, u32>,
    /// When the backup last denied the removal of an old copy.
    removal_denied: Option<Instant>,
}

/// A complete snapshot in the local folder.
struct Original {
    /// The file name to use in the backup. It is derived from the header, because an operator may
    /// have renamed the local file.
    name: String,
    path: PathBuf,
    meta: Meta,
}

impl Copier {
    /// Creates the copier and scans for missing copies right away, so that even the first status
    /// reply reports them.
    pub(super) fn new(shared: Arc<Backups>, backup: SnapshotPath, id: u32) -> Copier {
        let is_master = shared.config.snapshot().master == id;
        let copier = Copier {
            shared,
            backup,
            id,
            is_master,
            has_saved_memory: false,
            is_unsaved: Cell::new(false),
            compared: RefCell::default(),
            failures: HashMap::new(),
            removal_denied: None,
        };
        // If the folder is unreadable, the first round will report that.
        let _ = copier.scan();
        copier.with_state(|state| {
            if !state.missing.is_empty() {
                state.error = Some(CATCHING_UP.to_owned());
            }
        });
        copier
    }

    pub(super) fn run(mut self) {
        let mut backoff = BACKOFF;
        loop {
            let delay = match self.round() {
                // The round was skipped because another process held the folder lock. That process
                // may have fixed our last failure, so check again soon.
                Ok(()) if self.with_state(|state| state.error.is_some()) => backoff.next_delay(),
                Ok(()) => {
                    backoff = BACKOFF;
                    CHECK_INTERVAL
                }
                Err(error) if is_in_outage(&error) => backoff.next_delay_up_to(MAX_OUTAGE_DELAY),
                Err(_) => backoff.next_delay(),
            };
            let mut state = self.shared.state.lock();
            state.busy_since = None;
            self.shared.changed.wait_while_for(
                &mut state,
                |state| !state.has_work && !state.is_stopped,
                delay,
            );
            if state.is_stopped {
                state.has_thread = false;
                self.shared.changed.notify_all();
                return;
            }
        }
    }

    /// Makes one pass over the local folder, copying and verifying whatever the backup lacks.
    fn round(&mut self) -> Result<(), FileError> {
        let has_work = self.with_state(|state| std::mem::take(&mut state.has_work));
        let requested: Vec<String> =
            self.with_state(|state| state.requests.keys().cloned().collect());
        let originals = self
            .scan()
            .inspect_err(|error| self.report(error, &requested))?;
        let has_missing = self.with_state(|state| !state.missing.is_empty());
        let has_unreadable = self.with_state(|state| state.unreadable.is_some());
        let should_check_copies = has_work || has_missing || self.is_master;
        let has_nothing_to_copy = originals.is_empty() || !should_check_copies;
        if has_nothing_to_copy && !has_unreadable {
            if let Err(error) = self.find_predecessor() {
                self.shared.state.lock().is_unusable = true;
                self.report(&error, &requested);
                return Err(error);
            }
            self.report_success(&requested);
            return Ok(());
        }
        if self.is_outsider() {
            return Ok(());
        }
        // If another process holds the folder lock, we leave the catching up to it, unless we have
        // created snapshots ourselves.
        let lock = Dir::open(&self.shared.config.snapshot().dir).and_then(Dir::try_lock);
        let is_alone = !matches!(lock, Ok(None));
        if !is_alone && !self.with_state(|state| state.has_created_snapshot) {
            return Ok(());
        }
        self.shared.state.lock().busy_since = Some(Instant::now());
        let folder = match self.open_backup(&originals) {
            Ok(folder) => folder,
            Err(error) => {
                self.shared.state.lock().is_unusable = self.is_master;
                self.report(&error, &requested);
                return Err(error);
            }
        };
        self.shared.state.lock().is_unusable = false;
        if has_unreadable {
            self.find_unreadable(&folder);
        }
        if is_alone {
            self.abort_uploads(folder.dir());
        }
        let copied = self.copy_missing(&folder);
        if is_alone && copied.as_ref().is_err_and(|error| !is_in_outage(error)) {
            self.abort_uploads(folder.dir());
        }
        if !copied.as_ref().is_err_and(is_in_outage) {
            // Ignore errors here. Listing the backup worked a moment ago, so a failure is probably
            // transient, and the next round tries again.
            let _ = self.find_predecessor();
        }
        copied?;
        self.report_success(&requested);
        Ok(())
    }

    /// Whether our server is not a member of the cluster, for example because this machine was
    /// replaced and has now booted again. In that case we must not modify the backup.
    ///
    /// There are two exceptions, for which we return false. If this process has created snapshots,
    /// it must still copy them even after its server has moved away. And if it can't reach any
    /// server, it might hold the last snapshot of a lost cluster, so it copies its snapshots but
    /// never prunes.
    fn is_outsider(&self) -> bool {
        if self.with_state(|state| state.has_created_snapshot) {
            return false;
        }
        let config = &self.shared.config;
        let current = Members::new(config, Role::Node, &Cancellation::default()).current_config();
        !is_member(config, &current, self.id)
    }

    /// Looks in the backup for snapshots of an earlier cluster with the same name, and records the
    /// newest non-empty one in [`BackupState::predecessor`].
    fn find_predecessor(&mut self) -> Result<(), FileError> {
        if !self.is_master || self.has_saved_memory {
            return Ok(());
        }
        let config = &self.shared.config;
        let entries = match Folder::open(self.backup.clone()) {
            // A backup folder doesn't exist until the first copy is made.
            Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Vec::new(),
            opened => opened?.into_backup().list()?,
        };
        let with_memory: Vec<Meta> = entries
            .into_iter()
            .filter(|entry| entry.has_memory)
            .filter_map(|entry| entry.meta)
            .filter(|meta| meta.cluster == config.name())
            .collect();
        if !with_memory.is_empty()
            && let Some(own) = cluster_id(config, self.id)
        {
            self.has_saved_memory = with_memory.iter().any(|meta| meta.belongs_to(own));
        }
        let newest = with_memory.last().filter(|_| !self.has_saved_memory);
        self.shared.state.lock().predecessor = newest.map(|meta| SnapshotOrigin {
            cluster_id: meta.cluster_id,
            created_us: meta.created_us,
        });
        Ok(())
    }

    /// Lists this cluster's complete snapshots in the local folder, oldest first, and updates the
    /// shared list of those that lack a verified copy.
    fn scan(&self) -> Result<Vec<Original>, FileError> {
        let config = &self.shared.config;
        let entries = match Folder::open(&config.snapshot().dir) {
            // The folder doesn't exist until the first snapshot is made.
            Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Vec::new(),
            opened => opened?.list()?,
        };
        let mut originals = Vec::new();
        for entry in entries {
            if entry.state == SnapshotState::Complete
                && let Some(meta) = entry.meta
                && meta.cluster == config.name()
            {
                originals.push(Original {
                    name: meta.name().to_string(),
                    path: entry.path,
                    meta,
                });
            }
        }
        self.reload_receipts();
        self.with_state(|state| {
            let missing = originals
                .iter()
                .filter(|original| !state.receipts.verified.contains_key(&original.name));
            state.missing = missing
                .map(|original| (original.name.clone(), original.path.clone()))
                .collect();
        });
        Ok(originals)
    }

    /// Opens and lists the backup, and forgets the receipts for copies that it has lost.
    fn open_backup(&self, originals: &[Original]) -> Result<Folder, FileError> {
        let mount = mount_point(&self.backup);
        self.check_disk(mount.as_deref())?;
        self.check_folder()?;
        let folder = Folder::open_or_create(self.backup.clone())?.into_backup();
        if !folder.dir().is_remote() {
            folder.sweep()?;
        }
        let listed: HashSet<String> = folder.dir().names()?.into_iter().collect();
        self.update_receipts(|receipts| {
            reconcile(receipts, originals, &listed);
            receipts.mount = mount.or(receipts.mount.take());
        });
        self.compared
            .borrow_mut()
            .retain(|name, at| listed.contains(name) && at.elapsed() < REREAD_INTERVAL);
        Ok(folder)
    }

    /// Fails if the disk that held the backup is no longer mounted. `current` is the mount point of
    /// the file system that contains the backup path now. Without this check, new copies would fill
    /// the underlying disk and be hidden by the next mount.
    fn check_disk(&self, current: Option<&Path>) -> Result<(), FileError> {
        let is_gone = |mount: &PathBuf| {
            current.is_some_and(|current| mount != current && mount.starts_with(current))
        };
        let Some(mount) = self
            .with_state(|state| state.receipts.mount.clone())
            .filter(is_gone)
        else {
            return Ok(());
        };
        let why = format!(
            "its disk is no longer mounted at {}: mount it, or remove {} and restart the snapshot \
             process",
            mount.display(),
            self.shared
                .config
                .snapshot()
                .dir
                .join(RECEIPTS_FILE)
                .display()
        );
        Err(io_error("use", &self.backup)(io::Error::other(why)))
    }

    /// Fails if the backup folder used to contain copies but no longer exists. Its disk may come
    /// back, and if we created an empty folder meanwhile, a restore would overlook those copies.
    fn check_folder(&self) -> Result<(), FileError> {
        let is_gone = !is_in_object_store(&self.backup)
            && self.backup.try_exists().is_ok_and(|exists| !exists);
        if !is_gone || self.with_state(|state| state.receipts.verified.is_empty()) {
            return Ok(());
        }
        let why = "the folder had copies, and is gone: mount its disk, or create the folder for \
                   new copies";
        Err(io_error("use", &self.backup)(io::Error::other(why)))
    }

    /// Copies snapshots until none is missing or the remaining ones are likely to fail too. Returns
    /// the last error, if any.
    fn copy_missing(&mut self, backup: &Folder) -> Result<(), FileError> {
        let mut result = Ok(());
        let mut tried = HashSet::new();
        loop {
            let originals = self.scan().inspect_err(|error| self.report(error, &[]))?;
            let exists = |name: &String| originals.iter().any(|original| original.name == *name);
            self.failures.retain(|name, _| exists(name));
            tried.retain(exists);
            let Some(next) = self.choose(&originals, &tried, backup.dir()) else {
                return result;
            };
            if result.is_err() && self.failures.contains_key(&next.name) {
                return result;
            }
            tried.insert(next.name.clone());
            match self.copy_chain(next, backup.dir()) {
                Ok(is_new) => {
                    self.failures.remove(&next.name);
                    self.report_copy(&next.name);
                    let is_newest = originals
                        .last()
                        .is_some_and(|newest| newest.name == next.name);
                    if is_new && is_newest {
                        self.prune(backup, &next.meta);
                    }
                }
                // The original was pruned in the meantime, so it no longer needs a copy.
                Err(_) if !next.path.exists() => {}
                Err(error) => {
                    *self.failures.entry(next.name.clone()).or_default() += 1;
                    self.report(&error, std::slice::from_ref(&next.name));
                    if is_in_outage(&error) || self.check_continue().is_err() {
                        return Err(error);
                    }
                    result = Err(error);
                }
            }
        }
    }

    /// Picks the next snapshot to copy. If nothing is missing, the master picks its newest snapshot
    /// once per round to recheck that copy, unless the backup has already pruned it.
    fn choose<'a>(
        &self,
        originals: &'a [Original],
        tried: &HashSet<String>,
        backup: &Dir,
    ) -> Option<&'a Original> {
        let is_wanted = |state: &BackupState, name: &String| {
            !state.receipts.verified.contains_key(name)
                || state.requests.get(name).is_some_and(Option::is_none)
        };
        let untried = originals
            .iter()
            .enumerate()
            .filter(|(_, original)| !tried.contains(&original.name));
        let rank = |(age, original): &(usize, &Original)| {
            (
                self.failures.get(&original.name).copied(),
                original.meta.is_scheduled(),
                Reverse(*age),
            )
        };
        let wanted = self.with_state(|state| {
            untried
                .filter(|(_, one)| is_wanted(state, &one.name))
                .min_by_key(rank)
        });
        if let Some((_, original)) = wanted {
            return Some(original);
        }
        if !self.is_master || !tried.is_empty() {
            return None;
        }
        originals
            .last()
            .filter(|newest| backup.has(&newest.name).unwrap_or(false))
    }

    /// Ensures that the backup has verified copies of a snapshot and the files it builds on. We
    /// copy parents first, so that each copy is restorable as soon as it exists. Returns true if
    /// the snapshot had no verified copy before.
    fn copy_chain(&self, original: &Original, backup: &Dir) -> Result<bool, FileError> {
        // Open all files up front, so that they stay readable even if the master prunes them
        // meanwhile.
        let chain = Chain::open(&original.path)?;
        let is_new = self.with_state(|state| !state.receipts.verified.contains_key(&original.name));
        let observer = ChainCopy {
            copier: self,
            chain: &chain,
        };
        // For a new manual snapshot, we read back the copies of its whole chain. That would
        // be too expensive to do for every small scheduled snapshot.
        if is_new && !original.meta.is_scheduled() && !self.failures.contains_key(&original.name) {
            for file in chain.files() {
                self.compared
                    .borrow_mut()
                    .remove(file.meta().name().as_str());
            }
        }
        for file in chain.files().iter().rev() {
            let name = file.meta().name().to_string();
            let was_compared = self.compared.borrow().contains_key(&name);
            if !was_compared || file.open_copy(backup)?.is_none() {
                file.copy_to(backup, &observer)?;
                tracing::info!(name, backup = %self.backup.display(), "a copy is verified");
                self.compared
                    .borrow_mut()
                    .insert(name.clone(), Instant::now());
            }
            self.update_receipts(|receipts| {
                receipts.verified.insert(name, file.meta().created_us);
            });
        }
        Ok(is_new)
    }

    /// Prunes old copies from the backup, now that the copy of `newest` is verified. A process that
    /// has created no snapshots itself, and is only catching up on old copies, never prunes.
    fn prune(&mut self, backup: &Folder, newest: &Meta) {
        let was_denied = self
            .removal_denied
            .is_some_and(|at| at.elapsed() < DENIED_INTERVAL);
        if was_denied || !self.with_state(|state| state.has_created_snapshot) {
            return;
        }
        // A copy can be late. If the cluster has been restored since it made `newest`, it might
        // depend on one of the older copies.
        if restore_epoch(&self.shared.config, self.id) != Some(newest.restore_epoch) {
            return;
        }
        let Err(error) = backup.prune_shared(newest, self.shared.config.snapshot().keep as usize)
        else {
            return;
        };
        tracing::warn!(%error, "old backups could not be removed");
        let has_unreadable = !is_in_outage(&error) && self.find_unreadable(backup);
        if error.is_denied() && !has_unreadable {
            self.removal_denied = Some(Instant::now());
        }
    }

    /// Looks for an unreadable file in the backup and records its error for the status. Returns
    /// whether it found one.
    fn find_unreadable(&self, backup: &Folder) -> bool {
        let Ok((_, read_error)) = backup.scan() else {
            return false;
        };
        let unreadable = read_error
            .filter(|error| !is_in_outage(error))
            .map(|error| error.to_string());
        self.with_state(|state| state.unreadable.clone_from(&unreadable));
        unreadable.is_some()
    }

    /// Aborts unfinished multipart uploads, including those left behind by a killed process.
    fn abort_uploads(&self, backup: &Dir) {
        for (name, id) in self.with_state(|state| state.receipts.uploads.clone()) {
            match backup.abort_upload(&name, &id) {
                Err(error) if is_in_outage(&error) || self.check_continue().is_err() => return,
                Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot abort an upload: its parts stay until the bucket removes them"
                    );
                }
                Ok(()) => {}
            }
            self.update_receipts(|receipts| {
                receipts.uploads.remove(&name);
            });
        }
    }

    /// Fails once the process is shutting down.
    fn check_continue(&self) -> io::Result<()> {
        if self.with_state(|state| state.is_stopped) {
            return Err(io::Error::other("the snapshot process was stopped"));
        }
        Ok(())
    }

    /// Records a failure and logs it unless it is the same as the last one. Clients waiting for the
    /// snapshots in `names` receive the error, except during an object store outage, which they
    /// wait out.
    fn report(&self, error: &FileError, names: &[String]) {
        let message = error.to_string();
        let should_log = self.with_state(|state| {
            let previous = state.error.replace(message.clone());
            previous.as_ref() != Some(&message) && !state.is_stopped
        });
        if should_log {
            tracing::warn!(%error, "a copy to the backup has failed, and will be retried");
        }
        if !is_in_outage(error) {
            self.reply(names, &Err(CopyError::Failed { message }));
        }
    }

    fn report_copy(&self, name: &str) {
        self.with_state(|state| {
            state.busy_since = Some(Instant::now());
            state
                .missing
                .retain(|(missing, _)| !state.receipts.verified.contains_key(missing));
            if state.missing.is_empty() {
                state.error = None;
            } else if state.error.is_some() && self.failures.is_empty() {
                state.error = Some(CATCHING_UP.to_owned());
            }
        });
        self.reply(&[name.to_owned()], &Ok(()));
    }

    /// Finishes a successful round. `requested` lists the snapshots that clients were waiting for
    /// when the round began. If any of those still has no result, its local file must be gone or
    /// damaged.
    fn report_success(&self, requested: &[String]) {
        self.with_state(|state| {
            state.error = None;
            state.is_unusable = false;
        });
        self.reply(requested, &Err(CopyError::OriginalGone));
    }

    /// Delivers `result` to the clients that are still waiting for copies of these snapshots.
    fn reply(&self, names: &[String], result: &Result<(), CopyError>) {
        self.with_state(|state| {
            for (name, outcome) in &mut state.requests {
                if names.contains(name) && outcome.is_none() {
                    *outcome = Some(result.clone());
                }
            }
        });
        self.shared.changed.notify_all();
    }

    /// Reloads the receipts from disk, because another process that shares the folder may have
    /// updated them.
    fn reload_receipts(&self) {
        if !self.is_unsaved.get()
            && let Ok(receipts) = self.shared.load_receipts()
        {
            self.shared.state.lock().receipts = receipts;
        }
    }

    fn update_receipts(&self, change: impl FnOnce(&mut Receipts)) {
        self.reload_receipts();
        let mut receipts = self.with_state(|state| state.receipts.clone());
        change(&mut receipts);
        if self.is_unsaved.get() || self.with_state(|state| state.receipts != receipts) {
            let dir = Dir::open(&self.shared.config.snapshot().dir);
            let saved = dir.and_then(|dir| receipts.save(&dir, &self.shared.place()));
            if let Err(error) = &saved {
                tracing::warn!(%error, "the record of the copies cannot be saved");
            }
            self.is_unsaved.set(saved.is_err());
            self.shared.state.lock().receipts = receipts;
        }
    }

    /// Runs `access` with the shared backup state locked.
    fn with_state<T>(&self, access: impl FnOnce(&mut BackupState) -> T) -> T {
        access(&mut self.shared.state.lock())
    }
}

/// Tracks progress and keeps the receipts up to date while a snapshot's chain is copied.
struct ChainCopy<'a> {
    copier: &'a Copier,
    chain: &'a Chain,
}

impl CopyObserver for ChainCopy<'_> {
    fn check_continue(&self) -> io::Result<()> {
        self.copier.shared.state.lock().last_progress = Some(Instant::now());
        self.copier.check_continue()
    }

    /// Forgets that the copy of `name` was verified. We do the same for the incremental snapshots
    /// that build on it, since they can't be restored without it.
    fn on_missing_copy(&self, name: &str) {
        let names = self
            .chain
            .files()
            .iter()
            .map(|file| file.meta().name().to_string());
        let children: Vec<String> = names.take_while(|child| child != name).collect();
        self.copier.compared.borrow_mut().remove(name);
        self.copier.update_receipts(|receipts| {
            receipts
                .verified
                .retain(|verified, _| verified != name && !children.contains(verified));
        });
        // Refresh the list of missing copies. If this fails, the next scan will report the error.
        let _ = self.copier.scan();
    }

    fn on_upload(&self, name: &str, id: Option<&str>) {
        self.copier.update_receipts(|receipts| {
            match id {
                Some(id) => receipts.uploads.insert(name.to_owned(), id.to_owned()),
                None => receipts.uploads.remove(name),
            };
        });
    }
}

/// Drops the receipts (records of verified copies) for copies that the backup has lost, and for
/// snapshots that no longer exist anywhere.
///
/// A copy that was deliberately pruned keeps its receipt, or we would copy it again. We can tell
/// the two cases apart because pruning always leaves our newest verified copy or a later one. If
/// the backup lists neither, it has been emptied or replaced.
fn reconcile(receipts: &mut Receipts, originals: &[Original], listed: &HashSet<String>) {
    let newest = originals
        .iter()
        .rev()
        .find(|original| receipts.verified.contains_key(&original.name));
    let is_intact = newest.is_some_and(|newest| {
        let prefix = format!("{}-", newest.meta.cluster);
        listed
            .iter()
            .any(|name| name.starts_with(&prefix) && *name >= newest.name)
    });
    let local: HashSet<&String> = originals.iter().map(|original| &original.name).collect();
    receipts
        .verified
        .retain(|name, _| listed.contains(name) || (is_intact && local.contains(name)));
}

/// Returns the mount point of the file system that contains `folder`, or would contain it once
/// created. Returns `None` for an object store path.
fn mount_point(folder: &Path) -> Option<PathBuf> {
    if is_in_object_store(folder) {
        return None;
    }
    // Use `read_dir` rather than `stat`, because reading the folder triggers an automounter.
    let is_missing = |path: &&Path| {
        path.read_dir()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    let existing = folder
        .ancestors()
        .find(|path| !is_missing(path))?
        .canonicalize()
        .ok()?;
    let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
    existing
        .ancestors()
        .take_while(|path| device(path) == device(&existing))
        .last()
        .map(Path::to_owned)
}

fn is_in_outage(error: &FileError) -> bool {
    matches!(error, FileError::Io { source, .. } if is_outage(source))
}
