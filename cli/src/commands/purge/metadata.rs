//! Deletes a cluster's files from the metadata folder, except those that a running server has open.
//! Besides the metadata databases, this covers *saved memory*: a copy of a server's memory, written
//! to disk at shutdown if it couldn't stay in /dev/shm.
//!
//! We match whole file names, so purging the cluster `demo` leaves the files of `demo2` alone. A
//! running server holds a lock on its file, and we acquire that lock before deleting the file.

use std::fs::{File, TryLockError};
use std::io;
use std::path::PathBuf;

use mcomp_config::Config;
use mcomp_server::try_lock_log;
use mcomp_shm::{SavedMemory, anonymous};
use serde::Serialize;

use crate::exit::{CliError, ErrorReport, Exit};

/// The extensions of complete and partial files in which a server has saved its memory to disk.
const SAVED: [&str; 2] = [SavedMemory::EXTENSION, SavedMemory::PART_EXTENSION];

/// A server's file in the metadata folder: its database, an orphaned write-ahead log, or memory
/// that it saved to disk.
#[derive(Debug, Serialize)]
pub(super) struct MetadataFile {
    /// The ID of the server that the file belongs to.
    pub(super) id: u32,
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

impl MetadataFile {
    /// Whether the file contains memory that a server saved to disk, rather than metadata.
    pub(super) fn is_memory(&self) -> bool {
        self.path
            .extension()
            .is_some_and(|extension| SAVED.iter().any(|saved| extension == *saved))
    }
}

/// The files that were deleted, and those that weren't, each with the reason.
type Purged = (Vec<MetadataFile>, Vec<(MetadataFile, ErrorReport)>);

/// Deletes the chosen servers' files from the metadata folder.
pub(super) fn purge(config: &Config, is_chosen: impl Fn(u32) -> bool) -> Result<Purged, CliError> {
    let mut removed = Vec::new();
    let mut rejected: Vec<(MetadataFile, ErrorReport)> = Vec::new();
    for file in list(config)?.into_iter().filter(|file| is_chosen(file.id)) {
        // Saved memory is listed before the database. If we couldn't delete a server's saved
        // memory, we keep its metadata too.
        if rejected.iter().any(|(left, _)| left.id == file.id) {
            continue;
        }
        match remove(&file) {
            Ok(()) => removed.push(file),
            Err(error) => rejected.push((file, ErrorReport::of(&error.into()))),
        }
    }
    Ok((removed, rejected))
}

/// Lists the cluster's files in the metadata folder, sorted by server ID. If a server has saved its
/// memory to disk, that file comes before its database.
pub(super) fn list(config: &Config) -> Result<Vec<MetadataFile>, CliError> {
    let dir = &config.metadata().dir;
    let unreadable = |error| CliError::io(format_args!("list {}", dir.display()), &error);
    let entries = match dir.read_dir() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(unreadable)?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.map_err(unreadable)?.path();
        // A write-ahead log is normally deleted along with its database, but we have to list an
        // orphaned one separately. If it stayed, the next server would conclude that the cluster
        // isn't new.
        let is_orphan =
            path.extension() == Some("journal".as_ref()) && !path.with_extension("redb").exists();
        let database = if is_orphan {
            path.with_extension("redb")
        } else {
            path.clone()
        };
        let id = database
            .file_name()
            .and_then(|name| id_of(name.to_str()?, config.name()));
        // Skip symlinks except a node daemon's, because their targets may not be ours.
        if let (Some(id), Ok(stat)) = (id, anonymous::metadata(&path))
            && stat.is_file()
        {
            found.push(MetadataFile {
                id,
                path,
                bytes: stat.len(),
            });
        }
    }
    found.sort_by_key(|file| (file.id, !file.is_memory()));
    Ok(found)
}

/// Extracts the server ID from a file name of the form `CLUSTER.ID.EXTENSION`. We don't check the
/// ID against mcomp.cfg, which may no longer list that server.
fn id_of(name: &str, cluster: &str) -> Option<u32> {
    let (id, extension) = name
        .strip_prefix(cluster)?
        .strip_prefix('.')?
        .split_once('.')?;
    let is_known = extension == "redb" || SAVED.contains(&extension);
    id.parse()
        .ok()
        .filter(|number: &u32| is_known && number.to_string() == id)
}

fn remove(metadata: &MetadataFile) -> Result<(), CliError> {
    let path = metadata.path.display();
    let failed = |error| CliError::io(format_args!("delete {path}"), &error);
    let file = File::options()
        .read(true)
        .write(true)
        .open(&metadata.path)
        .map_err(failed)?;
    let not_locked = |error| match error {
        TryLockError::WouldBlock => {
            let text = format!(
                "{path} is open in server {}: stop that server first",
                metadata.id
            );
            CliError::new(Exit::TRY_AGAIN, "busy", text)
        }
        TryLockError::Error(error) => failed(error),
    };
    if metadata.is_memory() {
        file.try_lock().map_err(not_locked)?;
        return std::fs::remove_file(&metadata.path).map_err(failed);
    }
    let _lock = try_lock_log(file).map_err(not_locked)?;
    std::fs::remove_file(&metadata.path).map_err(failed)?;
    // The journal and history files are useless without the database. Ignore errors, because the
    // server may never have created them.
    let _ = std::fs::remove_file(metadata.path.with_extension("journal"));
    let _ = std::fs::remove_file(metadata.path.with_extension("history"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use mcomp_config::Overrides;

    use super::*;

    #[test]
    fn only_unused_files_of_the_cluster_are_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let text =
            "cluster = { name = 'demo', k = '4KiB', n = 1 }\n[[server]]\naddress = '127.0.0.1:1'\n";
        let config = Config::parse(
            text,
            &folder.path().join("mcomp.cfg"),
            &Overrides::default(),
        )
        .unwrap();
        assert!(
            purge(&config, |_| true).unwrap().0.is_empty(),
            "there is no folder"
        );
        let dir = &config.metadata().dir;
        std::fs::create_dir(dir).unwrap();
        let names = [
            "demo.0.redb",
            "demo.1.redb",
            "demo.2.redb",
            "demo.01.redb",
            "demo2.0.redb",
            "demo.0.redb.old",
        ];
        for name in &names {
            std::fs::write(dir.join(name), "bytes").unwrap();
        }
        std::os::unix::fs::symlink(dir.join("demo2.0.redb"), dir.join("demo.7.redb")).unwrap();
        std::fs::write(dir.join("demo.0.journal"), "new").unwrap();
        std::fs::write(dir.join("demo.3.journal"), "old").unwrap();
        let served = File::options().write(true).open(dir.join("demo.1.redb"));
        let _lock = try_lock_log(served.unwrap()).unwrap();
        let (removed, rejected) = purge(&config, |id| id != 2).unwrap();
        let of = |files: &[&MetadataFile]| {
            files
                .iter()
                .map(|file| (file.id, file.bytes))
                .collect::<Vec<_>>()
        };
        assert_eq!(of(&removed.iter().collect::<Vec<_>>()), [(0, 5), (3, 3)]);
        assert_eq!(
            of(&rejected.iter().map(|(file, _)| file).collect::<Vec<_>>()),
            [(1, 5)]
        );
        assert_eq!(rejected[0].1.exit, Exit::TRY_AGAIN);
        assert!(!dir.join("demo.0.redb").exists() && !dir.join("demo.0.journal").exists());
        assert!(names[1..].iter().all(|name| dir.join(name).exists()));
    }
}
