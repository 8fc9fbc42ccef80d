//! Copies of snapshots in `snapshot.backup`.
//!
//! The goal is a state: each complete snapshot in the folder of this machine has a verified copy.
//! One thread works towards it (`backup/copier.rs`), whichever process made the snapshot, and
//! however long ago. This file has the state that the thread shares with the others.
//!
//! Promises:
//! - A slow or failing backup never delays a snapshot, and delays a stop by at most
//!   [`STOP_TIMEOUT`].
//! - A copy counts when it was read back (`file/copy.rs`). The record of that survives restarts
//!   (`file/receipts.rs`).
//! - A missing copy is reported until it exists, or its snapshot is removed.
//!
//! Leaves out: reading old copies again, apart from the chain of a new manual snapshot, and that of
//! the newest one after a start and once a day.

mod copier;

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mcomp_config::{Config, format_duration};
use mcomp_wire::control::{BackupStatus, SnapshotCreated};
use mcomp_wire::limits;
use parking_lot::{Condvar, Mutex};

use crate::SnapshotError;
use crate::file::{Dir, FileError, Receipts};
use crate::s3::{Store, is_in_object_store};
use crate::stats::MAX_WAITING;
use copier::Copier;

/// Time without progress for which a request waits for its copy during an outage.
pub(crate) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(180);
/// Time in which a stopped copy can remove its unfinished file.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a waiting request is asked whether it still waits.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a step after which a copy is reported.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of missing copies that are counted while the thread hangs.
const MAX_MISSING: usize = 1000;
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// A date that is this far ahead comes from a wrong clock.
const FUTURE_US: i64 = 600 * 1_000_000;

/// The copies that one snapshot process makes.
#[derive(Debug)]
pub(crate) struct Backups {
    config: Config,
    store: Arc<Store>,
    /// Taken alone, for a copy of names.
    state: Mutex<BackupState>,
    /// Signalled when there is new work, a result for a request, or a stop.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct BackupState {
    is_stopped: bool,
    has_thread: bool,
    /// Whether this process has made a snapshot at all, and since the last round began.
    has_created_snapshot: bool,
    has_work: bool,
    receipts: Receipts,
    /// The snapshots without a verified copy: the name of the copy, and the path of the original.
    missing: Vec<(String, PathBuf)>,
    /// Reason why a copy is missing or the backup cannot be used. None while the first attempts are
    /// in progress.
    error: Option<String>,
    /// Whether the error is one of the backup as a whole.
    is_unusable: bool,
    /// Error of a file in the backup that cannot be read, and has stopped the removal of old
    /// copies.
    unreadable: Option<String>,
    /// Time of the last step of a copy.
    last_progress: Option<Instant>,
    /// Start of the present round, or the time of its last verified copy. None between rounds.
    busy_since: Option<Instant>,
    /// The snapshots for whose copy a request waits, with the result.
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
    /// Makes the store of mcomp.cfg that of this process, and starts the thread if there is a
    /// backup.
    pub(crate) fn start(config: Config, id: u32) -> io::Result<Arc<Backups>> {
        let store = Store::install(config.snapshot());
        let backups = Arc::new(Backups {
            config,
            store,
            state: Mutex::default(),
            changed: Condvar::new(),
        });
        if let Some(backup) = &backups.config.snapshot().backup {
            let copier = Copier::new(
                Arc::clone(&backups),
                backup.clone(),
                backups.config.snapshot().master == id,
            );
            backups.state.lock().has_thread = true;
            std::thread::Builder::new()
                .name("backup".to_owned())
                .spawn(move || copier.run())?;
        }
        Ok(backups)
    }

    /// Aborts the copy in progress, and all waits for the object store. A thread that hangs in a
    /// file server is left behind.
    pub(crate) fn stop(&self) {
        self.store.stop();
        let mut state = self.state.lock();
        state.is_stopped = true;
        self.changed.notify_all();
        self.changed
            .wait_while_for(&mut state, |state| state.has_thread, STOP_TIMEOUT);
    }

    /// Tells the thread that this process has made a snapshot.
    pub(crate) fn copy_in_background(&self, created: &SnapshotCreated) {
        let mut state = self.state.lock();
        // The thread may hang, so the copy counts as missing from now on.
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

    /// Waits for the copy of a new snapshot, if there is a backup. The wait ends with a failure
    /// that is no outage, after `timeout` without progress, or when `is_wanted` returns false. The
    /// thread continues in any case.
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
        // Each waiting request holds a connection.
        let timeout = if waiting > MAX_WAITING {
            Duration::ZERO
        } else {
            timeout
        };
        let copied = self.wait_for(&created.name, timeout, is_wanted);
        self.state.lock().requests.remove(&created.name);
        copied.map_err(|why| SnapshotError::Unavailable {
            name: "the backup".to_owned(),
            reason: format!(
                "{why}; the snapshot is only in {}, and will be copied later",
                created.path
            ),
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
            let is_open =
                |state: &mut BackupState| state.requests[name].is_none() && !state.is_stopped;
            self.changed
                .wait_while_for(&mut state, is_open, WAIT_INTERVAL);
            if let Some(result) = state.requests[name].clone() {
                return result;
            }
            if state.is_stopped {
                return Err(CopyError::Stopped);
            }
            let is_stalled = state.idle_since(began) >= timeout;
            let error = state.error.clone();
            drop(state);
            if is_stalled || began.elapsed() >= self.config.snapshot().time_limit || !is_wanted() {
                return Err(match self.store.ongoing_failure().or(error) {
                    Some(message) => CopyError::Failed { message },
                    None => CopyError::TooSlow,
                });
            }
        }
    }

    /// State of the copies. None without a backup.
    pub(crate) fn status(&self) -> Option<BackupStatus> {
        self.config.snapshot().backup.as_ref()?;
        let state = self.state.lock();
        let mut missing = state.missing.clone();
        let is_unusable = state.is_unusable;
        let mut verified_us = newest(&state.receipts);
        let error = state
            .error
            .clone()
            .or_else(|| state.slowness(self.config.snapshot().time_limit));
        drop(state);
        if !missing.is_empty() {
            // Another process with the same folder may have made the copies, and a person may have
            // removed snapshots.
            let saved = self.load_receipts().unwrap_or_default();
            missing.retain(|(name, path)| !saved.verified.contains_key(name) && path.exists());
            verified_us = verified_us.max(newest(&saved));
        }
        let error = if is_unusable || !missing.is_empty() {
            self.store.ongoing_failure().or(error)
        } else {
            None
        };
        let error = limits::cut_message(&error.unwrap_or_default()).to_owned();
        Some(BackupStatus {
            verified_us,
            missing: missing.len() as u64,
            error,
        })
    }

    /// Error of a file in the backup that stops the removal of old copies.
    pub(crate) fn unreadable(&self) -> Option<String> {
        self.state.lock().unreadable.clone()
    }

    fn load_receipts(&self) -> Result<Receipts, FileError> {
        Receipts::load(&Dir::open(&self.config.snapshot().dir)?, &self.place())
    }

    /// Name of the backup in the receipts.
    fn place(&self) -> String {
        match &self.config.snapshot().backup {
            Some(path) if is_in_object_store(path) => {
                format!("{} {}", path.display(), self.store.url())
            }
            Some(path) => path.display().to_string(),
            None => String::new(),
        }
    }
}

impl BackupState {
    /// Description of a copy that hangs, or takes longer than a snapshot may.
    fn slowness(&self, time_limit: Duration) -> Option<String> {
        let since = self.busy_since?;
        if self.idle_since(since) > STALL_TIMEOUT {
            return Some(format!(
                "the backup has not replied for over {}",
                format_duration(STALL_TIMEOUT)
            ));
        }
        (since.elapsed() > time_limit)
            .then(|| format!("a copy takes longer than {}", format_duration(time_limit)))
    }

    /// Time without a step of a copy, counted from `began` at the earliest.
    fn idle_since(&self, began: Instant) -> Duration {
        self.last_progress
            .map_or(began, |last_progress| last_progress.max(began))
            .elapsed()
    }
}

/// Time of the newest snapshot with a verified copy. Dates in the future count only if there is no
/// other.
fn newest(receipts: &Receipts) -> Option<i64> {
    let latest_us = Timestamp::now().as_microsecond() + FUTURE_US;
    receipts
        .verified
        .values()
        .copied()
        .max_by_key(|created_us| (*created_us <= latest_us, *created_us))
}

/// Whether this machine has a record of verified copies in the folder `backup`. If so, no process
/// creates that folder again.
pub fn had_copies(config: &Config, backup: &Path) -> bool {
    let place = backup.display().to_string();
    let receipts = Dir::open(&config.snapshot().dir).and_then(|dir| Receipts::load(&dir, &place));
    receipts.is_ok_and(|receipts| !receipts.verified.is_empty())
}

/// Tries a backup that exists: lists it, and writes, reads and removes a small file. Returns within
/// 15 s. The inner result is that of the removal, without which only old copies stay.
///
/// # Errors
///
/// [`FileError::Io`] with the step that has failed.
pub fn probe_backup(config: &Config, backup: &Path) -> Result<Result<(), FileError>, FileError> {
    let store = Store::install(config.snapshot());
    let failed = |source| FileError::Io {
        doing: "use",
        path: backup.to_owned(),
        source,
    };
    let path = backup.to_owned();
    let (sender, receiver) = channel();
    let probe = move || drop(sender.send(Dir::open(path).and_then(|dir| dir.probe())));
    std::thread::Builder::new()
        .name("probe".to_owned())
        .spawn(probe)
        .map_err(failed)?;
    receiver.recv_timeout(PROBE_TIMEOUT).unwrap_or_else(|_| {
        let why = store
            .ongoing_failure()
            .unwrap_or_else(|| format!("it does not reply within {PROBE_TIMEOUT:?}"));
        store.stop();
        Err(failed(io::Error::new(io::ErrorKind::TimedOut, why)))
    })
}
