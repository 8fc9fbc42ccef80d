//! Copies of snapshots in `snapshot.backup`, with the retention of [`Folder::prune_shared`].
//!
//! A slow or failing backup never delays a snapshot. Each copy includes the ancestors that the backup lacks, so the first
//! success after an outage makes it complete again.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_config::Config;
use mcomp_wire::limits;
use parking_lot::Mutex;

use crate::SnapshotError;
use crate::cut_coordinator::report_failure;
use crate::deadline::Deadline;
use crate::file::{Chain, Folder};
use crate::stats::SnapshotQueue;

/// The copies that one snapshot process makes.
#[derive(Debug)]
pub(crate) struct Backups {
    config: Config,
    queue: SnapshotQueue,
    /// Whether a thread copies a scheduled snapshot. Relaxed, like `stopping`: it guards no data.
    has_thread: AtomicBool,
    stopping: AtomicBool,
    /// Reason why the last copy failed, or empty. Taken alone, for a string copy.
    last_error: Mutex<String>,
}

impl Backups {
    pub(crate) fn new(config: Config) -> Arc<Backups> {
        let (queue, has_thread, stopping, last_error) = Default::default();
        Arc::new(Backups { config, queue, has_thread, stopping, last_error })
    }

    /// Aborts the copy in progress.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn last_error(&self) -> String {
        self.last_error.lock().clone()
    }

    pub(crate) fn forget_error(&self) {
        self.last_error.lock().clear();
    }

    /// Copies the snapshot at `path`, if there is a backup, and removes old copies. Logs and records an error.
    pub(crate) fn copy(&self, path: &str) -> Result<(), SnapshotError> {
        let Some(backup) = &self.config.snapshot().backup else { return Ok(()) };
        let copied = self.copy_to(path, backup).map_err(|error| {
            tracing::warn!(%error, path, "backup failed");
            let reason = format!("{error}; the snapshot is only in {path}");
            SnapshotError::Unavailable { name: "the backup".to_owned(), reason }
        });
        if let Err(error) = &copied
            && !self.stopping.load(Ordering::Relaxed)
        {
            report_failure(&self.config, error);
        }
        let error = copied.as_ref().err().map(ToString::to_string).unwrap_or_default();
        limits::cut_message(&error).clone_into(&mut self.last_error.lock());
        copied
    }

    /// Like [`Backups::copy`], on another thread. Skips the snapshot while an earlier one is being copied.
    pub(crate) fn copy_in_background(self: &Arc<Self>, path: String) {
        if self.config.snapshot().backup.is_none() || self.has_thread.swap(true, Ordering::Relaxed) {
            return;
        }
        let backups = Arc::clone(self);
        let spawned = std::thread::Builder::new().name("backup".to_owned()).spawn(move || {
            let _ = backups.copy(&path);
            backups.has_thread.store(false, Ordering::Relaxed);
        });
        if let Err(error) = spawned {
            *self.last_error.lock() = format!("the backup {}", SnapshotError::Thread(error));
            self.has_thread.store(false, Ordering::Relaxed);
        }
    }

    fn copy_to(&self, path: &str, backup: &Path) -> Result<(), SnapshotError> {
        // Open files stay readable if the master removes them meanwhile.
        let chain = Chain::open(path)?;
        let _turn = self.queue.take().ok_or_else(SnapshotError::queue_full)?;
        let limit = Deadline::new(&self.stopping, self.config.snapshot().time_limit);
        let folder = Folder::open_or_create(backup)?.into_backup();
        folder.sweep()?;
        chain.copy_to(folder.dir(), &|| limit.check().map_err(io::Error::other))?;
        tracing::info!(path, backup = %backup.display(), "backup");
        // The credentials may allow no removal on purpose.
        if let Err(error) = folder.prune_shared(chain.meta(), self.config.snapshot().keep as usize) {
            tracing::warn!(%error, "old backups could not be removed");
        }
        Ok(())
    }
}
