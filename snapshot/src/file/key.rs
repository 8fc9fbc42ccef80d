//! Creates and loads a *snapshot key*, which signs snapshot files and grants no access to any
//! cluster. It lets a later cluster authenticate the files even though its own secret is different.
//!
//! The key often lies next to the snapshots, in a folder that other users might be able to write
//! to. We therefore trust it only if it is a regular file that belongs to this user and that nobody
//! else can access. We check this on the open file, and never follow a symlink to it.
//!
//! Those checks protect whoever loads a snapshot. Signing with a doubtful key harms nobody, so they
//! don't keep a job from saving.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use mcomp_net::auth::{Key, Keyring};
use mcomp_net::private::UnsafeFile;
use mcomp_wire::Role;
use uuid::Uuid;

use super::dir::parent_of;
use super::error::io_error;
use super::temp::{Publish, TempFile, check_rename};
use super::{Dir, FileError, FileKeys, calls};

/// The file name of the key that signs snapshots, when it is stored in the snapshot folder so that
/// later jobs can resume from there.
pub const SNAPSHOT_KEY_NAME: &str = "mcomp.snapshot-key";

/// The most bytes that we read from a key file. A valid file contains 64 hexadecimal digits and a
/// newline. We read more than that, so that we can reject a file with trailing garbage.
const MAX_BYTES: u64 = 128;

/// The key that signs snapshot files. We wrap it in a [`Keyring`], as the only key and under
/// [`Role::Node`], so that we can reuse the code that derives file keys from a cluster's keyring.
#[derive(Debug)]
pub(crate) struct SnapshotKey(Keyring);

impl SnapshotKey {
    pub(crate) fn load(path: &Path) -> Result<SnapshotKey, FileError> {
        let file = open(path)?;
        check_private(&file, path)?;
        SnapshotKey::read(&file, path)
    }

    fn read(file: &File, path: &Path) -> Result<SnapshotKey, FileError> {
        let mut bytes = Vec::new();
        let read = file.take(MAX_BYTES).read_to_end(&mut bytes);
        read.map_err(io_error("read", path))?;
        let text = String::from_utf8_lossy(&bytes);
        let digits = text.trim();
        match Keyring::parse(&format!("node {digits}")) {
            Ok(keyring) if digits.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                Ok(SnapshotKey(keyring))
            }
            _ => Err(unusable(
                path,
                "it does not consist of 64 hexadecimal digits: put the original file back",
            )),
        }
    }

    /// Returns a key with which a job can sign its snapshot, whatever has happened to the key file
    /// since its start, and tells `warn` about that. Only a failing disk is an error.
    pub(crate) fn for_saving(
        path: &Path,
        mut warn: impl FnMut(String),
    ) -> Result<SnapshotKey, FileError> {
        let dir = Dir::open(parent_of(path))?;
        match open(path).and_then(|file| SnapshotKey::read(&file, path)) {
            Ok(_) => {}
            Err(error) if error.is_denied() || matches!(error, FileError::Key { .. }) => {
                warn(replace(&dir, path)?);
            }
            Err(error) => return Err(error),
        }
        let file = open(path)?;
        if let Err(error) = check_private(&file, path) {
            warn(format!("the snapshot is saved, but a resume {error}"));
        }
        SnapshotKey::read(&file, path)
    }

    /// Loads the key, first creating it and its folder if necessary. If several processes race to
    /// create the key file, one of them wins, and they all load the winner's key.
    ///
    /// A job calls this at its start, so we also check that the file system can hold its snapshots.
    pub(crate) fn load_or_create(path: &Path) -> Result<SnapshotKey, FileError> {
        let dir = Dir::open_or_create(parent_of(path))?;
        check_rename(&dir)?;
        if path.symlink_metadata().is_err() {
            check_modes_work(path)?;
            create(&dir, path)?;
        }
        SnapshotKey::load(path)
    }

    pub(crate) fn file_keys(&self) -> FileKeys {
        FileKeys::of(&self.0)
    }

    /// Returns a short hash that identifies the key without revealing it.
    pub(crate) fn fingerprint(&self) -> String {
        self.0.of(Role::Node).map(Key::fingerprint).collect()
    }
}

fn open(path: &Path) -> Result<File, FileError> {
    let file = match Dir::open(parent_of(path))?.open_file(name_of(path)?) {
        Ok(file) => file,
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {
            let why = "it does not exist: copy it from the folder in which the snapshots were \
                       taken, if you trust everyone who has access to it there";
            return Err(unusable(path, why));
        }
        Err(FileError::Bad { .. }) => return Err(unusable(path, UnsafeFile::NotAFile)),
        Err(error) => return Err(error),
    };
    if !file.metadata().map_err(io_error("stat", path))?.is_file() {
        return Err(unusable(path, UnsafeFile::NotAFile));
    }
    Ok(file)
}

fn check_private(file: &File, path: &Path) -> Result<(), FileError> {
    let metadata = file.metadata().map_err(io_error("stat", path))?;
    let owner = metadata.uid();
    let ours = rustix::process::geteuid().as_raw();
    let mode = metadata.mode() & 0o7777;
    let is_exposed = mode & 0o077 != 0;
    // A file system that ignores modes usually dictates the owner too, so this comes first.
    if is_exposed {
        check_modes_work(path)?;
    }
    if owner != ours {
        let why = format!(
            "it belongs to user {owner}, but this process runs as user {ours}: use a folder of \
             your own, and copy the snapshots and the key there if you trust that user"
        );
        return Err(unusable(path, why));
    }
    if is_exposed {
        let why = format!(
            "it has mode {mode:04o}, so other users can have forged the snapshots next to it: run \
             `chmod 600` on it only if you trust them all, and otherwise start in a new folder"
        );
        return Err(unusable(path, why));
    }
    Ok(())
}

/// Fails if a file that we create with mode 0600 next to the key at `path` isn't private, as on
/// many mounted buckets and SMB shares. We skip the check if we can't create a file there.
fn check_modes_work(path: &Path) -> Result<(), FileError> {
    let Ok(temp) = Dir::open(parent_of(path)).and_then(|dir| TempFile::create(&dir)) else {
        return Ok(());
    };
    let metadata = temp.file().metadata();
    let mode = metadata.map_err(io_error("stat", &temp.path()))?.mode() & 0o7777;
    if mode & 0o077 != 0 {
        let why = format!(
            "its file system ignores modes, and gives a new file {mode:04o} instead of 0600, so \
             the key cannot be private there: save on a local disk or NFS, without inherited ACLs"
        );
        return Err(unusable(path, why));
    }
    Ok(())
}

/// Writes a random key to `path` in `dir`, unless another process is faster.
fn create(dir: &Dir, path: &Path) -> Result<(), FileError> {
    let key = Key::random().map_err(io_error("generate", path))?;
    let temp = TempFile::create(dir)?;
    let line = format!("{}\n", key.to_hex());
    calls::write_all_at(temp.file(), line.as_bytes(), 0).map_err(io_error("write", path))?;
    match temp.publish(name_of(path)?, Publish::New) {
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::AlreadyExists => Ok(()),
        published => published,
    }
}

/// Creates a key in place of a missing or unreadable one, and returns a warning for the user. We
/// keep the old file under another name, because the earlier snapshots might still need it.
fn replace(dir: &Dir, path: &Path) -> Result<String, FileError> {
    let name = name_of(path)?;
    let backup = format!("{name}.{}", Uuid::new_v4().simple());
    let folder = dir.path().display();
    let warning = match dir.rename_over(name, &backup) {
        Ok(()) => format!(
            "the snapshot key could not be read, so {folder} has a new key: to use an earlier \
             snapshot, repair the old key, which is now called {backup}, unless another user can \
             have written it"
        ),
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => format!(
            "the snapshot folder or its key has disappeared during the job, so {folder} has a new \
             key: if a file system was unmounted, move that folder away before you mount it, and \
             resume from there"
        ),
        Err(error) => return Err(error),
    };
    create(dir, path)?;
    Ok(warning)
}

fn unusable(path: &Path, why: impl ToString) -> FileError {
    FileError::Key {
        path: path.to_owned(),
        why: why.to_string(),
    }
}

fn name_of(path: &Path) -> Result<&str, FileError> {
    let name = path.file_name().and_then(|name| name.to_str());
    name.ok_or_else(|| io_error("open", path)(ErrorKind::InvalidFilename))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::sync::Barrier;

    use super::*;
    use crate::file::Folder;

    #[test]
    fn racing_creators_agree_on_one_key() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/key");
        let start = Barrier::new(8);
        let create = || {
            start.wait();
            SnapshotKey::load_or_create(&path).unwrap().fingerprint()
        };
        let fingerprints: Vec<String> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8).map(|_| scope.spawn(create)).collect();
            let joined = threads.into_iter().map(|thread| thread.join().unwrap());
            joined.collect()
        });
        let stored = SnapshotKey::load(&path).unwrap().fingerprint();
        assert_eq!(fingerprints, vec![stored; 8]);
        let folder = Folder::open(parent_of(&path)).unwrap();
        assert_eq!(folder.dir().names().unwrap(), [".", "..", "key"]);
        assert_eq!(folder.list().unwrap(), []);
    }

    #[test]
    fn an_unsafe_key_is_neither_used_nor_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        let refusal = |path: &Path| SnapshotKey::load_or_create(path).unwrap_err().to_string();
        SnapshotKey::load_or_create(&path).unwrap();
        let link = folder.path().join("link");
        symlink(&path, &link).unwrap();
        assert!(refusal(&link).contains("not a regular file"));
        assert!(refusal(folder.path()).contains("not a regular file"));
        fs::write(&path, "").unwrap();
        assert!(refusal(&path).contains("64 hexadecimal digits"));
        fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        assert!(refusal(&path).contains("mode 0640"));
    }
}
