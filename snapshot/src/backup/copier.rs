//! The thread that copies snapshots to the backup, in rounds.
//!
//! A round lists the backup, and copies each snapshot of the folder that has no receipt. It begins
//! after a new snapshot, with a back-off after a failure, and otherwise once a minute. Manual
//! snapshots come first, because a person waits for them or keeps them. Then comes the newest
//! scheduled one. A snapshot whose copy has failed comes last, so it blocks no other.
//!
//! Several snapshot processes may share a folder. A lock on it keeps them from making up the same
//! copy.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{BackupState, Backups, CopyError};
use crate::file::{
    Chain, CopyObserver, Dir, FileError, Folder, Meta, RECEIPTS_FILE, Receipts, SnapshotState,
};
use crate::s3::{Backoff, is_in_object_store, is_outage};

/// Time between rounds without a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time after which the chain of the newest snapshot is read back again.
const REREAD_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Longest delay after a failure that needs an operator.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Time between attempts to prune a backup that denies removals, perhaps on purpose. Each attempt
/// opens all copies.
const DENIED_INTERVAL: Duration = Duration::from_secs(3600);
/// Reason for copies that were missed earlier, while no attempt fails.
const CATCHING_UP: &str = "missed copies are being made";

/// State of the thread.
pub(super) struct Copier {
    shared: Arc<Backups>,
    backup: PathBuf,
    is_master: bool,
    /// Whether the receipts in memory are newer than their file, which could not be written.
    is_unsaved: Cell<bool>,
    /// Names of the copies that need not be read back, with the time at which this process has read
    /// them.
    compared: RefCell<HashMap<String, Instant>>,
    /// Number of failed attempts for each missing copy.
    failures: HashMap<String, u32>,
    /// Time at which the backup last denied a removal.
    removal_denied: Option<Instant>,
}

/// A complete snapshot in the folder of this machine.
struct Original {
    /// Name of its copy. A person may have renamed the original.
    name: String,
    path: PathBuf,
    meta: Meta,
}

impl Copier {
    /// Finds the missing copies, so that the first status of the process reports them.
    pub(super) fn new(shared: Arc<Backups>, backup: PathBuf, is_master: bool) -> Copier {
        let copier = Copier {
            shared,
            backup,
            is_master,
            is_unsaved: Cell::new(false),
            compared: RefCell::default(),
            failures: HashMap::new(),
            removal_denied: None,
        };
        // The first round reports a folder that cannot be read.
        let _ = copier.scan();
        copier.with_state(|state| {
            if !state.missing.is_empty() {
                state.error = Some(CATCHING_UP.to_owned());
            }
        });
        copier
    }

    pub(super) fn run(mut self) {
        let mut backoff = Backoff::default();
        loop {
            let delay = match self.round() {
                // Another process with the same folder was copying, so the last failure may be
                // over.
                Ok(()) if self.with_state(|state| state.error.is_some()) => {
                    backoff.next_delay(MAX_RETRY_DELAY)
                }
                Ok(()) => {
                    backoff = Backoff::default();
                    CHECK_INTERVAL
                }
                Err(error) if is_in_outage(&error) => backoff.next_delay(Backoff::OUTAGE),
                Err(_) => backoff.next_delay(MAX_RETRY_DELAY),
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
            self.report_success(&requested);
            return Ok(());
        }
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
        copied?;
        self.report_success(&requested);
        Ok(())
    }

    /// The complete snapshots of the cluster in the folder, the oldest first. Records the ones
    /// without a receipt.
    fn scan(&self) -> Result<Vec<Original>, FileError> {
        let config = &self.shared.config;
        let entries = match Folder::open(&config.snapshot().dir) {
            // The first snapshot creates the folder.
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

    /// Opens and lists the backup, and drops the receipts that it contradicts.
    fn open_backup(&self, originals: &[Original]) -> Result<Folder, FileError> {
        let mount = mount_point(&self.backup);
        self.check_disk(mount.as_deref())?;
        self.check_folder()?;
        let folder = Folder::open_or_create(&self.backup)?.into_backup();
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

    /// Fails if the backup, which is now below the mount point `present`, was on a disk that is no
    /// longer mounted. New copies would fill the disk underneath, and would disappear at the next
    /// mount.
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
        Err(FileError::Io {
            doing: "use",
            path: self.backup.clone(),
            source: io::Error::other(why),
        })
    }

    /// Fails if a folder that had copies is gone. It may be on its way back, and a new one would
    /// hide them from a restore.
    fn check_folder(&self) -> Result<(), FileError> {
        let is_gone = !is_in_object_store(&self.backup)
            && self.backup.try_exists().is_ok_and(|exists| !exists);
        if !is_gone || self.with_state(|state| state.receipts.verified.is_empty()) {
            return Ok(());
        }
        let why = "the folder had copies, and is gone: mount its disk, or create the folder for \
                   new copies";
        Err(FileError::Io {
            doing: "use",
            path: self.backup.clone(),
            source: io::Error::other(why),
        })
    }

    /// Copies until no copy is missing, or the remaining ones would probably fail. The error is the
    /// last one.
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
                // The schedule has removed the snapshot meanwhile.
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

    /// The next snapshot to copy. The master also checks the chain of its newest one, unless the
    /// backup has pruned it.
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
                original.meta.is_scheduled,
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

    /// Verifies or makes the copies of a snapshot and its ancestors. Parents come first, so that
    /// each copy can be restored at once. Returns whether the snapshot had no receipt before.
    fn copy_chain(&self, original: &Original, backup: &Dir) -> Result<bool, FileError> {
        // Open files stay readable if the master removes them meanwhile.
        let chain = Chain::open(&original.path)?;
        let is_new = self.with_state(|state| !state.receipts.verified.contains_key(&original.name));
        let observer = ChainCopy {
            copier: self,
            chain: &chain,
        };
        // A person gets a proof of the whole chain. The schedule cannot afford that for each small
        // snapshot.
        if is_new && !original.meta.is_scheduled && !self.failures.contains_key(&original.name) {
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

    /// Removes old copies after that of `newest` was verified. A process that only makes up old
    /// copies removes none.
    fn prune(&mut self, backup: &Folder, newest: &Meta) {
        let was_denied = self
            .removal_denied
            .is_some_and(|at| at.elapsed() < DENIED_INTERVAL);
        if was_denied || !self.with_state(|state| state.has_created_snapshot) {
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

    /// Records a file of the backup that cannot be read, and returns whether there is one.
    fn find_unreadable(&self, backup: &Folder) -> bool {
        let Ok((_, unread)) = backup.scan() else {
            return false;
        };
        let unreadable = unread
            .filter(|error| !is_in_outage(error))
            .map(|error| error.to_string());
        self.with_state(|state| state.unreadable.clone_from(&unreadable));
        unreadable.is_some()
    }

    /// Aborts the uploads that have failed, also those of a killed process.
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

    /// Fails when the process stops.
    fn check_continue(&self) -> io::Result<()> {
        if self.with_state(|state| state.is_stopped) {
            return Err(io::Error::other("the snapshot process was stopped"));
        }
        Ok(())
    }

    /// Records a failure. Unless it is an outage, it ends the requests for these snapshots.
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

    /// Ends a round without a failure. A request from before it that is still open has lost its
    /// snapshot.
    fn report_success(&self, requested: &[String]) {
        self.with_state(|state| {
            state.error = None;
            state.is_unusable = false;
        });
        self.reply(requested, &Err(CopyError::OriginalGone));
    }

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

    /// Takes the receipts from their file, which another process with the same folder may have
    /// changed.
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

    /// Reads or changes the shared state.
    fn with_state<T>(&self, access: impl FnOnce(&mut BackupState) -> T) -> T {
        access(&mut self.shared.state.lock())
    }
}

/// Observer of the copies of one chain.
struct ChainCopy<'a> {
    copier: &'a Copier,
    chain: &'a Chain,
}

impl CopyObserver for ChainCopy<'_> {
    fn check_continue(&self) -> io::Result<()> {
        self.copier.shared.state.lock().last_progress = Some(Instant::now());
        self.copier.check_continue()
    }

    /// The snapshots that build on the file lose their receipts too.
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
        // A failure of the scan is reported by the next one.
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

/// Drops the receipts of copies that the backup has lost, and of snapshots that exist nowhere.
///
/// A copy that was pruned keeps its receipt, because it must not be made again. Pruning leaves the
/// newest copy, or a later one. Without either, the backup was emptied or replaced.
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

/// Mount point of the file system on which a folder is, or would be created. None in an object
/// store.
fn mount_point(folder: &Path) -> Option<PathBuf> {
    if is_in_object_store(folder) {
        return None;
    }
    // The folder is read, because that makes an automounter mount it.
    let is_missing = |path: &&Path| {
        path.read_dir()
            .is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    let existing = folder
        .ancestors()
        .find(|path| !is_missing(path))?
        .canonicalize()
        .ok()?;
    let device = |path: &Path| path.metadata().map(|facts| facts.dev()).ok();
    existing
        .ancestors()
        .take_while(|path| device(path) == device(&existing))
        .last()
        .map(Path::to_owned)
}

fn is_in_outage(error: &FileError) -> bool {
    matches!(error, FileError::Io { source, .. } if is_outage(source))
}
