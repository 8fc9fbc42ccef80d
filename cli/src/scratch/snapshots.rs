//! The snapshot folder that the user gave a scratch cluster, and the snapshot it resumes from.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_snapshot::{Resume, SNAPSHOT_KEY_NAME, ensure_snapshot_key};
use rustix::fs::Access;

use crate::exit::{CliError, Exit};
use crate::flags::ScratchArgs;

/// The file in a snapshot folder that a controller keeps locked until it has saved its cluster.
const LOCK_NAME: &str = ".mcomp.lock";
/// How long we wait for that lock. The controller of a killed job might still be saving.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The controller's view of the snapshot settings.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The folder that outlives the cluster, or `None` if snapshots are temporary.
    pub(super) folder: Option<PathBuf>,
    /// The snapshot to load at startup.
    pub(super) resume: Option<Resume>,
    /// The fingerprint of the folder's signing key, if the snapshot master must see the same folder
    /// as we do. Otherwise the next job would find no snapshot here, and silently start afresh.
    pub(super) shared_key: Option<String>,
    _lock: Option<File>,
}

impl Snapshots {
    /// Interprets `--snapshots` and `--resume`, and chooses the snapshot to resume from.
    pub(super) fn find(args: &ScratchArgs) -> anyhow::Result<Snapshots> {
        let folder = args.snapshots.as_deref().map(local_path).transpose()?;
        match (args.resume.as_deref(), folder) {
            (Some(source), folder) => Snapshots::resuming(&local_path(source)?, folder),
            (None, Some(folder)) => {
                // Only the snapshot master needs this folder, so it might not exist on our machine.
                let _ = fs::create_dir_all(&folder);
                Ok(Snapshots {
                    _lock: lock(&folder, File::try_lock_shared, LOCK_TIMEOUT)?,
                    folder: Some(folder),
                    ..Snapshots::default()
                })
            }
            (None, None) => Ok(Snapshots::default()),
        }
    }

    fn resuming(source: &Path, folder: Option<PathBuf>) -> anyhow::Result<Snapshots> {
        // This also rejects a mistyped file name before we create a folder with that name.
        let from_file = if source.is_dir() {
            None
        } else {
            Resume::find(source)?
        };
        let folder = match (folder, source.parent()) {
            (Some(folder), _) => folder,
            (None, Some(parent)) if from_file.is_some() => parent.to_owned(),
            (None, _) => source.to_owned(),
        };
        let shared_key = prepare_folder(&folder)?;
        let lock = lock(&folder, File::try_lock, LOCK_TIMEOUT)?;
        let resume = match from_file {
            Some(resume) => Some(resume),
            // A requeued job continues its own work, even if it began with another folder's.
            None => match Resume::find(&folder)? {
                Some(resume) => Some(resume),
                None => Resume::find(source)?,
            },
        };
        Ok(Snapshots {
            folder: Some(folder),
            resume,
            shared_key: Some(shared_key),
            _lock: lock,
        })
    }
}

/// Makes a snapshot path absolute. Rejects those that we would mistake for a new local folder.
fn local_path(path: &Path) -> Result<PathBuf, CliError> {
    let text = path.to_string_lossy();
    match std::path::absolute(path) {
        Ok(absolute) if !text.contains("://") && !text.starts_with("~/") => Ok(absolute),
        _ => Err(CliError::usage(format!(
            "cannot use {text:?} for snapshots: pass a path in the file system, without `~`"
        ))),
    }
}

/// Locks a snapshot folder until the returned file is closed. A job that resumes needs the folder
/// to itself: it would otherwise miss a snapshot that is still being written, and later supersede
/// that snapshot with its own.
///
/// Returns `None` if we can't lock files there, as on Lustre without the mount option `flock`.
fn lock(
    folder: &Path,
    try_lock: fn(&File) -> Result<(), TryLockError>,
    timeout: Duration,
) -> Result<Option<File>, CliError> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    let Ok(file) = options.open(folder.join(LOCK_NAME)) else {
        return Ok(None);
    };
    let deadline = Instant::now() + timeout;
    loop {
        match try_lock(&file) {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::Error(_)) => return Ok(None),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(POLL_INTERVAL)
            }
            Err(TryLockError::WouldBlock) => {
                let text = format!(
                    "another job is running or saving its last snapshot in {}: wait until it has \
                     ended, or give each job its own folder",
                    folder.display()
                );
                return Err(CliError::new(Exit::TRY_AGAIN, "busy", text));
            }
        }
    }
}

/// Creates a snapshot folder and its signing key if they are missing, and returns the key's
/// fingerprint. We do this at startup, so that a bad path fails the job before it has done any
/// work.
pub(super) fn prepare_folder(folder: &Path) -> anyhow::Result<String> {
    let created =
        fs::create_dir_all(folder).and_then(|()| Ok(rustix::fs::access(folder, Access::WRITE_OK)?));
    created.map_err(|error| {
        CliError::io(
            format_args!("use {} for snapshots", folder.display()),
            &error,
        )
    })?;
    Ok(ensure_snapshot_key(&folder.join(SNAPSHOT_KEY_NAME))?)
}

/// Tells the user which snapshot a job has resumed from, and what is special about it.
pub(super) fn describe(resume: &Resume) -> String {
    let mut text = format!("resumed from {}", resume.path().display());
    if resume.is_mid_step() {
        text += ", which was saved when a job ended, possibly in the middle of a step";
    }
    if let Some(newer) = resume.newer_exit_snapshot() {
        text += &format!(
            ", the last snapshot that the program took; to use the newer state from the end of \
             the job instead, resume from {}",
            newer.display()
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resuming_job_shares_its_folder_with_no_other_job() {
        let folder = tempfile::tempdir().unwrap();
        let lock = |how| lock(folder.path(), how, Duration::ZERO);
        let saving = [lock(File::try_lock_shared), lock(File::try_lock_shared)].map(Result::unwrap);
        assert!(lock(File::try_lock).is_err());
        drop(saving);
        // A process that another test has just forked can hold our closed files for a moment.
        let _resuming = super::lock(folder.path(), File::try_lock, LOCK_TIMEOUT).unwrap();
        assert!(lock(File::try_lock_shared).is_err());
    }
}
