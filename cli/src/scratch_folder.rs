//! The private folder of a scratch cluster on one machine, and the removal of all that the cluster
//! has there.
//!
//! The folder is `/dev/shm/mcomp-CLUSTER`. That path is local on every machine, unlike `$TMPDIR`,
//! and a process that sees the segments sees the folder too. It holds the configuration, the secret
//! and the metadata.
//!
//! Several node daemons of one cluster may share a machine. Each holds a shared lock on the file
//! `node_daemons`, so a folder without that lock is dead, also after SIGKILL. A lock on the folder
//! itself keeps a node daemon that enters apart from a removal.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_net::auth::{Key, Keyring};
use mcomp_net::own_user;
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock};
use rustix::process::{FlockType, Signal, fcntl_getlk, kill_process};

use crate::secret_file;

const SHM: &str = "/dev/shm";
const FOLDER_PREFIX: &str = "mcomp-";
/// The name of a cluster is this prefix and random hexadecimal digits.
const CLUSTER_PREFIX: &str = "scratch-";
const DIGITS: usize = 12;

const CONFIG: &str = "mcomp.cfg";
const NODE_DAEMONS: &str = "node_daemons";
/// File on which each pager of the cluster holds a lock of fcntl(2), which reveals its process id.
const PAGERS: &str = "pagers";
/// Link to the temporary folder of the snapshots, which is on a disk.
const SNAPSHOTS: &str = "snapshots";

/// Time limit for the lock of a folder, and for the end of its pagers.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The folder of a cluster. It need not exist.
#[derive(Clone, Debug)]
pub(crate) struct ScratchFolder {
    cluster: String,
    path: PathBuf,
}

/// A node daemon's claim to the folder. Dropping the last one removes the cluster from this
/// machine.
#[derive(Debug)]
pub(crate) struct Presence {
    folder: ScratchFolder,
    node_daemons: File,
}

impl ScratchFolder {
    /// The folder of a new cluster, whose name cannot be guessed.
    pub(crate) fn random() -> io::Result<ScratchFolder> {
        let cluster = format!("{CLUSTER_PREFIX}{}", random_digits()?);
        Ok(ScratchFolder::of(&cluster).expect("the name has the form of a scratch cluster"))
    }

    /// Returns `None` if the name is not that of a scratch cluster.
    pub(crate) fn of(cluster: &str) -> Option<ScratchFolder> {
        let digits = cluster.strip_prefix(CLUSTER_PREFIX)?;
        let is_random =
            digits.len() == DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        let path = Path::new(SHM).join(format!("{FOLDER_PREFIX}{cluster}"));
        is_random.then(|| ScratchFolder {
            cluster: cluster.to_owned(),
            path,
        })
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Path of mcomp.cfg.
    pub(crate) fn config(&self) -> PathBuf {
        self.path.join(CONFIG)
    }

    /// Path of the secret.
    pub(crate) fn secret(&self) -> PathBuf {
        self.path.join(secret_file::NAME)
    }

    /// Path of the snapshots that end with the cluster.
    pub(crate) fn snapshots(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Creates the folder, unless another node daemon of this user has done so.
    pub(crate) fn enter(&self) -> io::Result<Presence> {
        loop {
            if let Err(error) = DirBuilder::new().mode(0o700).create(&self.path)
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                return Err(error);
            }
            // A node daemon of another cluster removes a new folder that has no lock yet.
            let Some(_folder_lock) = self.lock(TIMEOUT)? else {
                continue;
            };
            let node_daemons = self.open(NODE_DAEMONS)?;
            node_daemons.lock_shared()?;
            return Ok(Presence {
                folder: self.clone(),
                node_daemons,
            });
        }
    }

    /// Lets the removal of the cluster end this pager, as long as the returned file is open.
    pub(crate) fn register_pager(&self) -> io::Result<File> {
        let _folder_lock = self.lock(TIMEOUT)?.ok_or(io::ErrorKind::NotFound)?;
        let pagers = self.open(PAGERS)?;
        fcntl_lock(&pagers, FlockOperation::NonBlockingLockShared)?;
        Ok(pagers)
    }

    /// Removes the cluster from this machine if it has no node daemon here. The next node daemon
    /// tries again after an error.
    pub(crate) fn remove_if_dead(&self) {
        let _ = self.try_remove(TIMEOUT);
    }

    /// Removes the dead scratch clusters of this user from this machine.
    pub(crate) fn remove_all_dead() {
        for name in names_in_shm().unwrap_or_default() {
            if let Some(folder) = name.strip_prefix(FOLDER_PREFIX).and_then(ScratchFolder::of) {
                // An error concerns another cluster.
                let _ = folder.try_remove(Duration::ZERO);
            }
        }
    }

    /// Removes the folder last, because the next node daemon finds a dead cluster by it.
    fn try_remove(&self, timeout: Duration) -> io::Result<()> {
        let Some(_folder_lock) = self.lock(timeout)? else {
            return Ok(());
        };
        self.open(NODE_DAEMONS)?.try_lock()?;
        self.kill_pagers()?;
        self.remove_memory()?;
        if let Ok(snapshots) = fs::read_link(self.snapshots()) {
            ignore_missing(fs::remove_dir_all(snapshots))?;
        }
        fs::remove_dir_all(&self.path)
    }

    /// A pager would wait for the servers as long as one of its programs runs.
    fn kill_pagers(&self) -> io::Result<()> {
        let pagers = self.open(PAGERS)?;
        let deadline = Instant::now() + TIMEOUT;
        while let Some(pid) =
            fcntl_getlk(&pagers, &FlockType::WriteLock.into())?.and_then(|lock| lock.pid)
        {
            if kill_process(pid, Signal::KILL).is_err() || Instant::now() >= deadline {
                break;
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Unlike `mcomp purge`, this also removes files that programs still map.
    fn remove_memory(&self) -> io::Result<()> {
        let prefix = format!("mcomp.{}.", self.cluster);
        for name in names_in_shm()?
            .iter()
            .filter(|name| name.starts_with(&prefix))
        {
            let path = Path::new(SHM).join(name);
            if path
                .symlink_metadata()
                .is_ok_and(|file| file.is_file() && file.uid() == own_user())
            {
                ignore_missing(fs::remove_file(path))?;
            }
        }
        Ok(())
    }

    /// Locks the folder until the returned file is closed. Returns `None` if it does not exist, and
    /// fails if it is not private.
    fn lock(&self, timeout: Duration) -> io::Result<Option<File>> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let folder = match rustix::fs::open(&self.path, flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => return Ok(None),
            opened => File::from(opened?),
        };
        let found = folder.metadata()?;
        if found.uid() != own_user() || found.mode() & 0o077 != 0 {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "another user controls it",
            ));
        }
        let deadline = Instant::now() + timeout;
        while let Err(error) = folder.try_lock() {
            match error {
                TryLockError::WouldBlock if Instant::now() < deadline => {
                    thread::sleep(POLL_INTERVAL)
                }
                error => return Err(error.into()),
            }
        }
        Ok((folder.metadata()?.nlink() > 0).then_some(folder))
    }

    fn open(&self, name: &str) -> io::Result<File> {
        File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path.join(name))
    }
}

impl Presence {
    pub(crate) fn folder(&self) -> &ScratchFolder {
        &self.folder
    }

    /// Writes the secret and the configuration, unless another node daemon has done so.
    pub(crate) fn configure(&self, keyring: &Keyring, config: &str) -> anyhow::Result<()> {
        let _folder_lock = self.folder.lock(TIMEOUT)?;
        if !self.folder.config().exists() {
            secret_file::write(keyring, &self.folder.secret(), true)?;
            fs::write(self.folder.config(), config)?;
        }
        Ok(())
    }

    /// Creates the folder for the snapshots that end with the cluster.
    pub(crate) fn create_snapshots(&self) -> io::Result<()> {
        let name = format!("{FOLDER_PREFIX}snapshots-{}", random_digits()?);
        let path = Path::new("/").join(std::env::temp_dir()).join(name);
        DirBuilder::new().mode(0o700).create(&path)?;
        let linked = symlink(&path, self.folder.snapshots());
        if linked.is_err() {
            let _ = fs::remove_dir(&path);
        }
        linked
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        // After an error, the lock ends with this process, and the next node daemon removes the
        // cluster.
        let _ = self.node_daemons.unlock();
        self.folder.remove_if_dead();
    }
}

fn random_digits() -> io::Result<String> {
    Ok(Key::random()?.to_hex()[..DIGITS].to_owned())
}

fn names_in_shm() -> io::Result<Vec<String>> {
    let entries = fs::read_dir(SHM)?.flatten();
    Ok(entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect())
}

fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_node_daemon_removes_the_cluster() {
        let folder = ScratchFolder::random().unwrap();
        let first = folder.enter().unwrap();
        let second = folder.enter().unwrap();
        first.create_snapshots().unwrap();
        let segment = Path::new(SHM).join(format!("mcomp.{}.0", folder.cluster()));
        fs::write(&segment, "").unwrap();
        let files = [
            segment,
            folder.snapshots().canonicalize().unwrap(),
            folder.path.clone(),
        ];
        drop(first);
        folder.remove_if_dead();
        assert!(files.iter().all(|file| file.exists()));
        drop(second);
        assert!(!files.iter().any(|file| file.exists()));
    }

    #[test]
    fn a_planted_link_is_neither_entered_nor_removed() {
        let folder = ScratchFolder::random().unwrap();
        let target = tempfile::tempdir().unwrap();
        symlink(target.path(), folder.path()).unwrap();
        let entered = folder.enter();
        folder.remove_if_dead();
        fs::remove_file(folder.path()).unwrap();
        assert!(entered.is_err());
        assert_eq!(target.path().read_dir().unwrap().count(), 0);
    }
}
