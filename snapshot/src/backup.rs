//! Copies snapshots to the backup, the second folder or object store named by `snapshot.backup`.
//!
//! This works as a reconciliation loop. The desired state is that every complete snapshot in the
//! local folder has a verified copy, no matter which process made it or when. A single thread works
//! towards that state (`backup/copier.rs`), and this file holds the state it shares with other
//! threads.
//!
//! - A slow or failing backup never delays the creation of a snapshot. Only callers of
//!   [`Backups::copy`] wait for the copy, and stopping the thread takes at most [`STOP_TIMEOUT`].
//! - A copy counts only once it has been read back and compared (`file/copy.rs`). We record this in
//!   a *receipt*, which survives restarts (`file/receipts.rs`).
//! - A missing copy is reported until the copy exists or the original is removed.
//!
//! We don't scrub old copies. The only copies that get read again are the chain of a new manual
//! snapshot, and the chain of the newest snapshot at startup and once a day.

mod copier;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_config::{Config, format_duration};
use mcomp_wire::control::{BackupStatus, SnapshotCreated, SnapshotOrigin};
use mcomp_wire::limits;
use parking_lot::{Condvar, Mutex};

use crate::SnapshotError;
use crate::file::{Dir, FileError, Receipts, io_error};
use crate::s3::{SnapshotPath, Store};
use crate::stats::MAX_WAITING;
use copier::Copier;

/// How long a snapshot request keeps waiting for its backup copy when the copy makes no progress.
pub(crate) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(180);
/// How long shutdown waits for the copier thread to remove its unfinished file and exit.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// How often we check whether the client that is waiting for a copy is still there.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);
/// A copy that makes no progress for this long is reported as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Caps the list of missing copies, which would otherwise grow with every new snapshot while the
/// copier thread is stuck.
const MAX_MISSING: usize = 1000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// We attribute a timestamp to a wrong clock if it is more than this many microseconds in the
/// future.
const FUTURE_US: i64 = 600 * 1_000_000;

/// Manages the backup copies of one snapshot process.
#[derive(Debug)]
pub(crate) struct Backups {
    config: Config,
    /// Where the copies go, or `None` if no backup is configured.
    location: Option<SnapshotPath>,
    /// Held only briefly, and never together with another lock.
    state: Mutex<BackupState>,
    /// Signalled when there is new work, a waiting request has its result, or the process is
    /// stopping.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct BackupState {
    is_stopped: bool,
    has_thread: bool,
    /// Whether this process has created any snapshot since it started.
    has_created_snapshot: bool,
    /// Whether a snapshot was created since the copier thread began its last round.
    has_work: bool,
    receipts: Receipts,
    /// The snapshots that lack a verified copy, as (name in the backup, local path).
    missing: Vec<(String, PathBuf)>,
    /// Why a copy is missing or the backup is unusable. `None` while the first attempt is still
    /// running.
    error: Option<String>,
    /// Whether the backup itself couldn't be opened or listed, so that we report `error` even if no
    /// copy is missing. Only the master sets this.
    is_unusable: bool,
    /// The error from an unreadable file in the backup. Such a file prevents pruning of old copies.
    unreadable: Option<String>,
    /// The newest non-empty snapshot in the backup, if it might come from an earlier cluster with
    /// the same name. See [`BackupStatus::predecessor`].
    predecessor: Option<SnapshotOrigin>,
    /// When a copy last made progress.
    last_progress: Option<Instant>,
    /// When the copier thread began its current round of copying, or last verified a copy in that
    /// round. `None` while it is idle.
    busy_since: Option<Instant>,
    /// The names of the snapshots whose copy a client is waiting for. The copier thread fills in
    /// the result.
    requests: HashMap<String, Option<Result<(), CopyError>>>,
}

/// Why a request did not get the backup copy that it waited for.
#[derive(Clone, Debug, thiserror::Error)]
enum CopyError {
    #[error("the snapshot process was stopped")]
    Stopped,
    #[error("the snapshot was removed or damaged before its copy")]
    OriginalGone,
    #[error("the copy takes too long")]
    TooSlow,
    /// The last attempt failed. We keep only the message, because several requests can share one
    /// failure and an I/O error cannot be cloned.
    #[error("{message}")]
    Failed { message: String },
}

impl Backups {
    /// Starts the copier thread if a backup is configured.
    pub(crate) fn start(config: Config, id: u32) -> io::Result<Arc<Backups>> {
        let location = SnapshotPath::of_backup(&config);
        let backups = Arc::new(Backups {
            config,
            location,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        if let Some(backup) = &backups.location {
            let copier = Copier::new(Arc::clone(&backups), backup.clone(), id);
            backups.state.lock().has_thread = true;
            mcomp_process::spawn_thread("backup", move || copier.run())?;
        }
        Ok(backups)
    }

    pub(crate) fn location(&self) -> Option<&SnapshotPath> {
        self.location.as_ref()
    }

    fn store(&self) -> Option<&Store> {
        Some(self.location()?.store()?)
    }

    /// Returns the error of an object store request that is still being retried, if any.
    fn ongoing_failure(&self) -> Option<String> {
        self.store()?.ongoing_failure()
    }

    /// Aborts the copy in progress and all retries against the object store. If the copier thread
    /// is stuck, for example on an unresponsive file server, we abandon it after a timeout.
    pub(crate) fn stop(&self) {
        if let Some(store) = self.store() {
            store.stop();
        }
        let mut state = self.state.lock();
        state.is_stopped = true;
        self.changed.notify_all();
        self.changed
            .wait_while_for(&mut state, |state| state.has_thread, STOP_TIMEOUT);
    }

    /// Tells the copier thread about a new snapshot, without waiting for the copy.
    pub(crate) fn copy_in_background(&self, created: &SnapshotCreated) {
        let mut state = self.state.lock();
        // Report the copy as missing right away, because the copier thread might be stuck and never
        // notice the new file.
        if state.has_thread && state.missing.iter().all(|(name, _)| *name != created.name) {
            let excess = state.missing.len().saturating_sub(MAX_MISSING);
            state.missing.drain(..excess);
            state
                .missing
                .push((created.name.clone(), PathBuf::from(&created.path)));
        }
        state.has_created_snapshot = true;
        state.has_work = true;
        self.changed.notify_all();
    }

    /// Copies a new snapshot to the backup, if one is configured, and waits for the result.
    ///
    /// We stop waiting if the copy fails for a reason other than an object store outage, makes no
    /// progress for `timeout`, or exceeds the snapshot time limit, or if `is_wanted` returns false.
    /// The copier thread keeps trying in any case.
    pub(crate) fn copy(
        &self,
        created: &SnapshotCreated,
        timeout: Duration,
        is_wanted: &mut dyn FnMut() -> bool,
    ) -> Result<(), SnapshotError> {
        if self.config.snapshot().backup.is_none() {
            return Ok(());
        }
        let waiting = {
            let requests = &mut self.state.lock().requests;
            requests.insert(created.name.clone(), None);
            requests.len()
        };
        self.copy_in_background(created);
        // Each waiting request ties up one of our few connections, so give up early if too many are
        // waiting.
        let timeout = if waiting > MAX_WAITING {
            Duration::ZERO
        } else {
            timeout
        };
        let copied = self.wait_for(&created.name, timeout, is_wanted);
        self.state.lock().requests.remove(&created.name);
        copied.map_err(|why| {
            SnapshotError::unavailable(
                "the backup",
                format!(
                    "{why}; the snapshot is only in {}, and will be copied later",
                    created.path
                ),
            )
        })
    }

    fn wait_for(
        &self,
        name: &str,
        timeout: Duration,
        is_wanted: &mut dyn FnMut() -> bool,
    ) -> Result<(), CopyError> {
        let began = Instant::now();
        loop {
            let mut state = self.state.lock();
            // Another thread that was waiting for the same copy might have removed the entry.
            let result = |state: &mut BackupState| {
                state.requests.entry(name.to_owned()).or_default().clone()
            };
            let is_open = |state: &mut BackupState| result(state).is_none() && !state.is_stopped;
            self.changed
                .wait_while_for(&mut state, is_open, WAIT_INTERVAL);
            if let Some(result) = result(&mut state) {
                return result;
            }
            if state.is_stopped {
                return Err(CopyError::Stopped);
            }
            let is_stalled = state.idle_since(began) >= timeout;
            let error = state.error.clone();
            drop(state);
            if is_stalled || !is_wanted() {
                return Err(match self.ongoing_failure().or(error) {
                    Some(message) => CopyError::Failed { message },
                    None => CopyError::TooSlow,
                });
            }
        }
    }

    /// Returns the backup status, or `None` if no backup is configured.
    pub(crate) fn status(&self) -> Option<BackupStatus> {
        self.config.snapshot().backup.as_ref()?;
        let state = self.state.lock();
        let mut missing = state.missing.clone();
        let is_unusable = state.is_unusable;
        let predecessor = state.predecessor;
        let mut verified_us = newest(&state.receipts);
        let error = state.error.clone().or_else(|| state.slowness());
        drop(state);
        if !missing.is_empty() {
            // Our list may be out of date: another process that shares the folder may have made the
            // copies, or an operator may have removed the snapshots.
            let saved = self.load_receipts().unwrap_or_default();
            missing.retain(|(name, path)| !saved.verified.contains_key(name) && path.exists());
            verified_us = verified_us.max(newest(&saved));
        }
        let error = if is_unusable || !missing.is_empty() {
            self.ongoing_failure().or(error)
        } else {
            None
        };
        let error = limits::truncate_message(&error.unwrap_or_default()).to_owned();
        Some(BackupStatus {
            verified_us,
            missing: missing.len() as u64,
            error,
            predecessor,
        })
    }

    /// Returns the error from an unreadable file in the backup, if one is preventing pruning.
    pub(crate) fn unreadable(&self) -> Option<String> {
        self.state.lock().unreadable.clone()
    }

    fn load_receipts(&self) -> Result<Receipts, FileError> {
        Receipts::load(&Dir::open(&self.config.snapshot().dir)?, &self.place())
    }

    /// Identifies the backup location in the receipts file, so that we ignore receipts that were
    /// written for a different backup.
    fn place(&self) -> String {
        match (self.location(), self.store()) {
            (Some(path), Some(store)) => format!("{} {}", path.display(), store.url()),
            (Some(path), None) => path.display().to_string(),
            (None, _) => String::new(),
        }
    }
}

impl BackupState {
    /// Returns an error message if the current copy has stalled.
    fn slowness(&self) -> Option<String> {
        let has_stalled = self.idle_since(self.busy_since?) > STALL_TIMEOUT;
        has_stalled.then(|| {
            format!(
                "the backup has not replied for over {}",
                format_duration(STALL_TIMEOUT)
            )
        })
    }

    /// Returns the time since a copy last made progress, or since `began` if that is more recent.
    fn idle_since(&self, began: Instant) -> Duration {
        self.last_progress
            .map_or(began, |last_progress| last_progress.max(began))
            .elapsed()
    }
}

/// Returns the creation time of the newest snapshot with a verified copy. Timestamps far in the
/// future come from a wrong clock, so we use them only if there are no others.
fn newest(receipts: &Receipts) -> Option<i64> {
    let latest_us = Timestamp::now().as_microsecond() + FUTURE_US;
    receipts
        .verified
        .values()
        .copied()
        .max_by_key(|created_us| (*created_us <= latest_us, *created_us))
}

/// Whether this machine has recorded any verified copies in the folder `backup`. If so, snapshot
/// processes won't recreate that folder when it goes missing, since its disk may just be unmounted.
pub fn had_copies(config: &Config, backup: &Path) -> bool {
    let place = backup.display().to_string();
    let receipts = Dir::open(&config.snapshot().dir).and_then(|dir| Receipts::load(&dir, &place));
    receipts.is_ok_and(|receipts| !receipts.verified.is_empty())
}

/// Tests an existing backup by listing it and then writing, reading and removing a small file.
/// Returns within 15 s.
///
/// The inner result is the outcome of the removal. A backup that denies removals still works, but
/// its old copies are never pruned.
///
/// # Errors
///
/// [`FileError::Io`], naming the step that failed.
pub fn probe_backup(config: &Config, backup: &Path) -> Result<Result<(), FileError>, FileError> {
    let path = SnapshotPath::new(config, backup);
    let store = path.store().cloned();
    let failed = |source| io_error("use", backup)(source);
    let (sender, receiver) = channel();
    let probe = move || drop(sender.send(Dir::open(path).and_then(|dir| dir.probe())));
    mcomp_process::spawn_thread("probe", probe).map_err(failed)?;
    receiver.recv_timeout(PROBE_TIMEOUT).unwrap_or_else(|_| {
        let mut why = format!("it does not reply within {PROBE_TIMEOUT:?}");
        if let Some(store) = store {
            why = store.ongoing_failure().unwrap_or(why);
            store.stop();
        }
        Err(failed(io::Error::new(io::ErrorKind::TimedOut, why)))
    })
}
