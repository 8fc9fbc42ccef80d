//! The private folder that a scratch (temporary) cluster has on each machine, and the cleanup of
//! everything that the cluster leaves there.
//!
//! The folder is `/dev/shm/mcomp-CLUSTER`, and holds the configuration, the secret and links to the
//! metadata. Unlike `$TMPDIR`, that path is local on every machine, and any process that can see
//! the memory segments can see the folder too.
//!
//! Several node daemons of one cluster may share a machine. Each holds a shared lock on the file
//! `guards`. The kernel releases that lock even after SIGKILL, so a folder in which nobody
//! holds it is dead and can be removed. A second, exclusive lock on the folder itself stops a node
//! daemon from joining while the folder is being removed.
//!
//! With `RemoveIPC=yes`, systemd-logind deletes a user's files in /dev/shm when the user's last
//! login session ends, even if a batch job is still running. The servers keep their open segments,
//! and the node daemons write the folder and their links to anonymous files again.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use mcomp_config::{
    Config, SCRATCH_DIGITS, SCRATCH_LOCK_FILE, SCRATCH_PREFIX, is_scratch_name, own_scratch_names,
    scratch_folder, scratch_names,
};
use mcomp_net::auth::{Key, Keyring};
use mcomp_net::{AtomicFile, LostServers, own_user};
use mcomp_shm::{AnonymousFile, SegmentSpec, anonymous, segment_path};
use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_lock};
use rustix::process::{FlockType, Signal, fcntl_getlk, kill_process};
use serde::Serialize;

use crate::{Console, Error};

const SHM: &str = "/dev/shm";

const CONFIG: &str = "mcomp.cfg";
const SECRET: &str = "mcomp.secret";
/// The file on which each of the cluster's pagers (the processes that serve mapped memory) holds an
/// fcntl(2) lock. Querying the lock reveals the holder's PID, which is how the cleanup finds pagers
/// to kill.
const PAGERS: &str = "pagers";
/// The prefix of a file on which a node daemon holds an fcntl(2) lock while it has no connection to
/// its controller. Its PID follows, but readers take that from the lock, which ends with the
/// process and is right in their own PID namespace.
const UNATTENDED: &str = "unattended.";
/// A symlink to the cluster's temporary snapshot folder, which lives in `$TMPDIR` so that snapshots
/// go to disk instead of /dev/shm.
const SNAPSHOTS: &str = "snapshots";

/// The subfolder in which the servers store their metadata.
const METADATA: &str = "metadata";

/// How often a node daemon should call [`Presence::repair`].
pub(crate) const REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for acquiring the folder lock, and for killed pager processes to exit.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The location of a scratch cluster's folder, which may not exist yet.
#[derive(Clone, Debug)]
pub struct ScratchFolder {
    cluster: String,
    path: PathBuf,
}

/// A guard that marks the cluster's folder as in use by a node daemon. Dropping the last such guard
/// on a machine removes the cluster from that machine.
#[derive(Debug)]
pub(crate) struct Presence {
    folder: ScratchFolder,
    node_daemons: File,
    /// Every `pagers` file that the folder has had. A pager keeps its lock on the old file when the
    /// folder is deleted and written again.
    pagers: Vec<File>,
    /// The temporary snapshot folder, if this node daemon has created one.
    snapshots: Option<PathBuf>,
    /// The IDs of the servers that this node daemon runs.
    servers: Vec<u32>,
    /// The memory of those servers, if /dev/shm is too small for it.
    anonymous: Vec<AnonymousFile>,
    /// The metadata files of those servers.
    metadata: Vec<MetadataFiles>,
    has_controller: bool,
    /// Our [`UNATTENDED`] file, while we have locked it.
    unattended: Option<File>,
    spares_pagers: bool,
    /// Whether the latest repair has failed, which we report only once.
    is_broken: bool,
}

#[derive(Debug)]
struct MetadataFiles {
    journal: AnonymousFile,
    database: AnonymousFile,
}

/// One of this user's node daemons on this machine whose controller is silent or gone.
#[derive(Debug, Serialize)]
pub struct UnattendedDaemon {
    /// Its process ID. `None` if it is outside of our PID namespace.
    pub pid: Option<i32>,
    /// The name of its cluster, as in mcomp.cfg.
    pub cluster: String,
    /// The path of that mcomp.cfg.
    pub config: PathBuf,
}

impl UnattendedDaemon {
    /// Returns all of them, sorted by process ID. A node daemon must not call this, because closing
    /// its file would release its own lock.
    pub fn all() -> Result<Vec<UnattendedDaemon>, Error> {
        let failure = |error| Error::system("search /dev/shm for node daemons", error);
        let mut daemons = Vec::new();
        for cluster in own_scratch_names().map_err(failure)? {
            let folder = ScratchFolder::named(&cluster)?;
            // The cluster can end while we look.
            ignore_missing(folder.find_unattended(&mut daemons)).map_err(failure)?;
        }
        daemons.sort_by_key(|daemon| daemon.pid);
        Ok(daemons)
    }
}

impl ScratchFolder {
    /// Picks the folder for a new cluster, with a name that other users cannot guess.
    pub(crate) fn random() -> io::Result<ScratchFolder> {
        let cluster = format!("{SCRATCH_PREFIX}{}", random_digits()?);
        Ok(ScratchFolder::of(&cluster).expect("the name has the form of a scratch cluster"))
    }

    /// Returns the folder for `cluster`, or `None` if that is not a scratch cluster's name.
    pub fn of(cluster: &str) -> Option<ScratchFolder> {
        let path = scratch_folder(cluster);
        is_scratch_name(cluster).then(|| ScratchFolder {
            cluster: cluster.to_owned(),
            path,
        })
    }

    /// Like [`ScratchFolder::of`], for a name that must belong to a scratch cluster.
    pub(crate) fn named(cluster: &str) -> Result<ScratchFolder, Error> {
        ScratchFolder::of(cluster)
            .ok_or_else(|| Error::Usage(format!("{cluster:?} is not a valid cluster name")))
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The path of the folder itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The path of the cluster's mcomp.cfg.
    pub(crate) fn config(&self) -> PathBuf {
        self.path.join(CONFIG)
    }

    /// The list in which the programs on this machine look for lost servers.
    pub(crate) fn lost_servers(&self) -> LostServers {
        LostServers::beside(&self.config())
    }

    /// The path of the cluster's secret file.
    pub(crate) fn secret(&self) -> PathBuf {
        self.path.join(SECRET)
    }

    /// The path for temporary snapshots, which are deleted with the cluster.
    pub(crate) fn snapshots(&self) -> PathBuf {
        self.path.join(SNAPSHOTS)
    }

    /// Returns how much memory the cluster's segments and its copies of objects take on this
    /// machine. Returns `None` if we see no segment, because there is no server here, its file was
    /// deleted, or it is held in another PID namespace.
    pub fn memory_bytes(&self) -> Option<u64> {
        let mut bytes = 0;
        let mut has_segment = false;
        for path in self.memory_files().ok()? {
            if let Ok(file) = anonymous::metadata(&path) {
                bytes += file.blocks() * 512;
                let id = path.extension().and_then(|id| id.to_str()?.parse().ok());
                has_segment |= id.is_some_and(|id| path == segment_path(&self.cluster, id));
            }
        }
        has_segment.then_some(bytes)
    }

    fn find_unattended(&self, daemons: &mut Vec<UnattendedDaemon>) -> io::Result<()> {
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if !entry.file_name().to_string_lossy().starts_with(UNATTENDED) {
                continue;
            }
            let file = File::open(entry.path())?;
            if let Some(lock) = fcntl_getlk(&file, &FlockType::WriteLock.into())? {
                daemons.push(UnattendedDaemon {
                    pid: lock.pid.map(|pid| pid.as_raw_pid()),
                    cluster: self.cluster.clone(),
                    config: self.config(),
                });
            }
        }
        Ok(())
    }

    /// Registers the calling node daemon as a user of the folder. Creates the folder, unless
    /// another of this user's node daemons already has.
    pub(crate) fn enter(&self) -> Result<Presence, Error> {
        let (node_daemons, pagers) = self.create().map_err(|error| {
            Error::system(format_args!("create {}", self.path.display()), error)
        })?;
        Ok(Presence {
            folder: self.clone(),
            node_daemons,
            pagers: vec![pagers],
            snapshots: None,
            servers: Vec::new(),
            anonymous: Vec::new(),
            metadata: Vec::new(),
            has_controller: true,
            unattended: None,
            spares_pagers: false,
            is_broken: false,
        })
    }

    /// Creates the folder if necessary, and returns its node daemons' file, with a shared lock, and
    /// its pagers' file.
    fn create(&self) -> io::Result<(File, File)> {
        loop {
            ignore_existing(DirBuilder::new().mode(0o700).create(&self.path))?;
            // Until we hold the lock, the new folder looks abandoned, and another cluster's node
            // daemon may clean it up. If that happens, create it again.
            let Some(_folder_lock) = self.lock(TIMEOUT)? else {
                continue;
            };
            let node_daemons = self.open(SCRATCH_LOCK_FILE)?;
            node_daemons.lock_shared()?;
            // We also take an fcntl(2) lock, which programs query to list the running clusters.
            // They could only test the flock by taking it, which would make a cleanup give up.
            fcntl_lock(&node_daemons, FlockOperation::LockShared)?;
            return Ok((node_daemons, self.open(PAGERS)?));
        }
    }

    /// Registers the calling process as one of the cluster's pagers, so that it is killed when the
    /// cluster is removed. The registration lasts while the returned file is open.
    pub fn register_pager(&self) -> io::Result<File> {
        let _folder_lock = self.lock(TIMEOUT)?.ok_or(io::ErrorKind::NotFound)?;
        let pagers = self.open(PAGERS)?;
        fcntl_lock(&pagers, FlockOperation::NonBlockingLockShared)?;
        Ok(pagers)
    }

    /// Removes the cluster from this machine, unless one of its node daemons is still running here.
    /// Errors are ignored, because the next node daemon to start on this machine retries the
    /// cleanup.
    pub(crate) fn remove_if_dead(&self) {
        let _ = self.try_remove(TIMEOUT, || kill_pagers(&self.open(PAGERS)?));
    }

    /// Removes all of this user's scratch clusters that no longer have a node daemon on this
    /// machine.
    pub(crate) fn remove_all_dead() {
        for name in scratch_names() {
            if let Some(folder) = ScratchFolder::of(&name) {
                // A failure to clean up some other cluster should not stop ours from starting.
                let _ = folder.try_remove(Duration::ZERO, || kill_pagers(&folder.open(PAGERS)?));
            }
        }
    }

    /// Calls `stop_pagers`, and removes the cluster's memory, snapshots and folder. Fails instead
    /// if a node daemon still uses the folder. The folder goes last, so that if we are interrupted,
    /// a later cleanup can still find the cluster.
    fn try_remove(
        &self,
        timeout: Duration,
        stop_pagers: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(_folder_lock) = self.lock(timeout)? else {
            return Ok(());
        };
        self.open(SCRATCH_LOCK_FILE)?.try_lock()?;
        stop_pagers()?;
        self.remove_memory()?;
        if let Ok(snapshots) = fs::read_link(self.snapshots()) {
            ignore_missing(fs::remove_dir_all(snapshots))?;
        }
        fs::remove_dir_all(&self.path)
    }

    /// Deletes the cluster's files in /dev/shm. Unlike `mcomp purge`, this includes files that
    /// programs still have mapped.
    fn remove_memory(&self) -> io::Result<()> {
        for path in self.memory_files()? {
            ignore_missing(fs::remove_file(path))?;
        }
        Ok(())
    }

    /// Lists the cluster's files and links in /dev/shm, apart from the folder.
    fn memory_files(&self) -> io::Result<Vec<PathBuf>> {
        let prefix = format!("mcomp.{}.", self.cluster);
        let mut paths = Vec::new();
        for name in names_in_shm()?
            .iter()
            .filter(|name| name.starts_with(&prefix))
        {
            let path = Path::new(SHM).join(name);
            if path
                .symlink_metadata()
                .is_ok_and(|file| !file.is_dir() && file.uid() == own_user())
            {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Locks the folder exclusively until the returned file is closed. Returns `None` if the folder
    /// does not exist, and fails if another user owns it or has access to it.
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
        // The folder may have been deleted while we were waiting for the lock.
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

    /// Records which servers this node daemon runs, so that their segments are deleted when it
    /// leaves, even if other node daemons stay on the machine. We hold segments like `spec` as
    /// anonymous files if /dev/shm is too small for them. We always do so for on-demand segments,
    /// because touching one of their holes would raise SIGBUS while /dev/shm is full.
    pub(crate) fn set_servers(&mut self, ids: &[u32], spec: &SegmentSpec) -> Result<(), Error> {
        self.servers = ids.to_vec();
        let total_bytes = spec.sizes()?.start_bytes.saturating_mul(ids.len() as u64);
        if spec.is_on_demand || AnonymousFile::is_needed(total_bytes) {
            for id in ids {
                let path = segment_path(&self.folder.cluster, *id);
                self.anonymous.push(AnonymousFile::hold(path)?);
            }
        }
        Ok(())
    }

    /// Holds our servers' metadata as anonymous files, so that it can be written and can grow
    /// while another program keeps /dev/shm full. On a system that doesn't support that, the
    /// servers create ordinary files.
    pub(crate) fn hold_metadata(&mut self, config: &Config) -> Result<(), Error> {
        if !AnonymousFile::is_supported() {
            return Ok(());
        }
        self.create_metadata_folder()?;
        for id in &self.servers {
            let database = config.metadata_file(*id);
            self.metadata.push(MetadataFiles {
                journal: AnonymousFile::hold(database.with_extension("journal"))?,
                database: AnonymousFile::hold(database)?,
            });
        }
        Ok(())
    }

    fn create_metadata_folder(&self) -> io::Result<()> {
        if self.servers.is_empty() {
            return Ok(());
        }
        let path = self.folder.path.join(METADATA);
        ignore_existing(DirBuilder::new().mode(0o700).create(path))
    }

    /// Returns how much memory our servers have allocated so far.
    pub(crate) fn allocated_bytes(&self) -> u64 {
        let paths = self
            .servers
            .iter()
            .map(|id| segment_path(&self.folder.cluster, *id));
        let files = paths.filter_map(|path| path.metadata().ok());
        files.map(|file| file.blocks() * 512).sum()
    }

    /// Makes sure that the kernel frees our servers' memory as soon as all our processes are
    /// killed. The servers and their snapshots go on working.
    pub(crate) fn prepare_for_sigkill(&self) {
        if self.anonymous.is_empty() {
            self.unlink_segments();
        }
    }

    fn unlink_segments(&self) {
        for id in &self.servers {
            let _ = fs::remove_file(segment_path(&self.folder.cluster, *id));
        }
    }

    /// Lets the machine's pagers live on when we leave, because the cluster is still running. They
    /// might have dirty pages to write back, and they exit by themselves once they are idle.
    pub(crate) fn spare_pagers(&mut self) {
        self.spares_pagers = true;
    }

    /// Records whether we are connected to our controller. If not, we are an [`UnattendedDaemon`]
    /// from the next repair on.
    pub(crate) fn set_has_controller(&mut self, has_controller: bool) {
        self.has_controller = has_controller;
        if has_controller {
            self.unattended = None;
        }
    }

    /// Writes the secret and mcomp.cfg into the folder, unless they are already there.
    pub(crate) fn configure(&self, keyring: &Keyring, config: &str) -> Result<(), Error> {
        let _folder_lock = self
            .folder
            .lock(TIMEOUT)?
            .ok_or(io::Error::from(io::ErrorKind::NotFound))?;
        if !self.folder.secret().exists() {
            keyring.store(
                &self.folder.secret(),
                "Keys of a scratch cluster of mcomp.",
                true,
            )?;
        }
        if !self.folder.config().exists() {
            // Programs take no lock, so they must never see a partial file.
            let new = AtomicFile::create_as_sole_writer(&self.folder.config(), "tmp", 0o666)?;
            new.file().write_all(config.as_bytes())?;
            new.commit()?;
        }
        Ok(())
    }

    /// Writes the folder again if something has deleted it or its files. A failure is reported on
    /// stderr, and the next call tries again.
    pub(crate) fn repair(&mut self, console: &dyn Console, keyring: &Keyring, config: &str) {
        let repaired = self.try_repair(keyring, config);
        if let Err(error) = &repaired
            && !self.is_broken
        {
            console.warn(&format!(
                "cannot restore the deleted folder {}: {error}: new programs on this machine will \
                 not find the cluster",
                self.folder.path.display()
            ));
        }
        self.is_broken = repaired.is_err();
    }

    fn try_repair(&mut self, keyring: &Keyring, config: &str) -> Result<(), Error> {
        if self.node_daemons.metadata()?.nlink() == 0 {
            let (node_daemons, pagers) = self.folder.create()?;
            self.node_daemons = node_daemons;
            self.pagers.push(pagers);
        }
        // This checks that the folder is still ours, so it must precede the other changes.
        drop(self.folder.lock(TIMEOUT)?);
        // A program that finds the configuration should find the segments too, or it would map a
        // second copy of the memory. But the configuration matters more, if only one can return.
        let linked = self.restore_links();
        self.configure(keyring, config)?;
        for segment in &mut self.anonymous {
            segment.renew_if_retired()?;
        }
        if let Some(snapshots) = &self.snapshots {
            ignore_existing(symlink(snapshots, self.folder.snapshots()))?;
        }
        if !self.has_controller {
            self.mark_unattended()?;
        }
        Ok(linked?)
    }

    /// Restores the deleted links to the anonymous files that our servers are using. A server must
    /// never restart with its segment but without its database, nor with its database but without
    /// its journal, so the links return in the opposite order.
    fn restore_links(&self) -> io::Result<()> {
        self.create_metadata_folder()?;
        for (index, MetadataFiles { journal, database }) in self.metadata.iter().enumerate() {
            let is_log_open = || database.is_locked_as_database();
            journal.restore_link(is_log_open)?;
            database.restore_link(is_log_open)?;
            if let Some(segment) = self.anonymous.get(index)
                && database.is_path_taken()
            {
                segment.restore_link(|| segment.has_flock())?;
            }
        }
        Ok(())
    }

    fn mark_unattended(&mut self) -> io::Result<()> {
        if let Some(file) = &self.unattended
            && file.metadata()?.nlink() > 0
        {
            return Ok(());
        }
        let name = format!("{UNATTENDED}{}", std::process::id());
        let file = self.folder.open(&name)?;
        fcntl_lock(&file, FlockOperation::NonBlockingLockShared)?;
        self.unattended = Some(file);
        Ok(())
    }

    /// Creates a temporary snapshot folder in `$TMPDIR`, and links to it from the cluster's folder
    /// so that the cleanup can find it. Returns its path.
    pub(crate) fn create_snapshots(&mut self) -> Result<PathBuf, Error> {
        let name = format!("mcomp-snapshots-{}", random_digits()?);
        let parent = std::env::var_os("TMPDIR").filter(|parent| !parent.is_empty());
        let parent = PathBuf::from(parent.unwrap_or("/tmp".into()));
        let action = format!("create a folder in $TMPDIR ({})", parent.display());
        let failure = |error| Error::system(&action, error);
        let path = std::path::absolute(parent.join(name)).map_err(failure)?;
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(failure)?;
        self.snapshots = Some(path.clone());
        symlink(&path, self.folder.snapshots()).map_err(failure)?;
        Ok(path)
    }
}

/// A private folder in `$TMPDIR`, for snapshots that must outlive one scratch cluster. Dropping
/// this deletes the folder. It is registered like the snapshot folder of a cluster without servers,
/// so if we are killed, this user's next scratch cluster on the machine deletes it.
#[derive(Debug)]
pub struct TemporaryFolder {
    path: PathBuf,
    _presence: Presence,
}

impl TemporaryFolder {
    /// Creates an empty folder with a random name.
    pub fn create() -> Result<TemporaryFolder, Error> {
        let mut presence = ScratchFolder::random()?.enter()?;
        Ok(TemporaryFolder {
            path: presence.create_snapshots()?,
            _presence: presence,
        })
    }

    /// The folder's absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        // We ignore errors, because the next node daemon on this machine retries the cleanup.
        for id in &self.servers {
            let _ = mcomp_shm::free_pages(&self.folder.cluster, *id);
        }
        self.unlink_segments();
        // Release our lock first, or the cluster would still look alive. If the folder was deleted
        // since the last repair, we create it again so that the cleanup below runs.
        if let Ok((node_daemons, _)) = self.folder.create() {
            // Closing isn't enough, because the child of a concurrent fork shares the lock.
            let _ = node_daemons.unlock();
        }
        let _ = self.node_daemons.unlock();
        let _ = self.folder.try_remove(TIMEOUT, || {
            if !self.spares_pagers {
                for pagers in &self.pagers {
                    kill_pagers(pagers)?;
                }
                kill_pagers(&self.folder.open(PAGERS)?)?;
            }
            Ok(())
        });
        if let Some(snapshots) = &self.snapshots {
            let _ = fs::remove_dir_all(snapshots);
        }
    }
}

/// Kills the pager processes that hold a lock on the file `pagers`. They would otherwise keep
/// waiting for the vanished servers as long as any program that maps memory through them is
/// running.
fn kill_pagers(pagers: &File) -> io::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while let Some(pid) =
        fcntl_getlk(pagers, &FlockType::WriteLock.into())?.and_then(|lock| lock.pid)
    {
        if kill_process(pid, Signal::KILL).is_err() || Instant::now() >= deadline {
            break;
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn random_digits() -> io::Result<String> {
    Ok(Key::random()?.to_hex()[..SCRATCH_DIGITS].to_owned())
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

fn ignore_existing(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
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
        let mut second = folder.enter().unwrap();
        second.create_snapshots().unwrap();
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
