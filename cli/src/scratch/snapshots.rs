//! The snapshot folder that the user gave a scratch cluster, and the snapshot it resumes from.

use std::fs;
use std::path::{Path, PathBuf};

use mcomp_snapshot::{Resume, SNAPSHOT_KEY_NAME, ensure_snapshot_key};
use rustix::fs::Access;

use crate::exit::CliError;
use crate::flags::ScratchArgs;

/// The extension of snapshot files.
const EXTENSION: &str = "mcs";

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
}

impl Snapshots {
    /// Interprets `--snapshots` and `--resume`, and chooses the snapshot to resume from.
    pub(super) fn find(args: &ScratchArgs) -> anyhow::Result<Snapshots> {
        let Some(source) = &args.resume else {
            return Ok(Snapshots {
                folder: args.snapshots.clone(),
                ..Snapshots::default()
            });
        };
        let source = std::path::absolute(source)
            .map_err(|error| CliError::usage(format!("resume: {source:?} is no path: {error}")))?;
        let is_file =
            source.is_file() || source.extension() == Some(EXTENSION.as_ref()) && !source.is_dir();
        let resume = Resume::find(&source)?;
        if is_file && resume.is_none() {
            let text = format!(
                "resume: {} does not exist: pass a snapshot file, or a folder",
                source.display()
            );
            return Err(CliError::usage(text).into());
        }
        let folder = match (&args.snapshots, source.parent()) {
            (Some(folder), _) => folder.clone(),
            (None, Some(parent)) if is_file => parent.to_owned(),
            (None, _) => source,
        };
        Ok(Snapshots {
            shared_key: Some(prepare_folder(&folder)?),
            folder: Some(folder),
            resume,
        })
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
