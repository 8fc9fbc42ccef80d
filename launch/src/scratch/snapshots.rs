//! The snapshot folder that the user gave a scratch cluster, and the snapshot it resumes from.

use std::env;
use std::fs::{DirBuilder, File, Metadata};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use mcomp_client::snapshot::RequestError;
use mcomp_config::{Config, Search, format_size};
use mcomp_monitor::phrases::shell_quoted;
use mcomp_net::own_user;
use mcomp_process::spawn_thread;
use mcomp_shm::{FileLock, lock_file};
use mcomp_snapshot::file::{Chain, Folder, SnapshotKind};
use mcomp_snapshot::{Resume, SNAPSHOT_KEY_NAME, SnapshotError, ensure_snapshot_key};
use mcomp_wire::Status;
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use super::options::ScratchOptions;
use crate::Error;
use crate::scratch_folder::ScratchFolder;

/// The name of the lock file in a snapshot folder. A scratch cluster's controller holds the lock
/// until it has saved the cluster's exit snapshot.
const LOCK_NAME: &str = ".mcomp.lock";
/// How long we wait for another job to release its lock on a snapshot folder, or for its cluster to
/// end. Even if that job has been killed, its controller might still be writing the exit snapshot.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// We advise pruning a folder only if that frees at least this much.
const MIN_ADVISED_BYTES: u64 = 64 << 20;

/// The variables with which a permanent cluster would keep data, each with the alternative for a
/// job. A scratch cluster's processes ignore all variables, so we refuse these.
const UNSUPPORTED_VARIABLES: [(&str, &str); 3] = [
    ("MCOMP_SNAPSHOT_BACKUP", "copy the job's folder yourself"),
    ("MCOMP_SNAPSHOT_DIR", "pass resume= (--resume)"),
    ("MCOMP_SNAPSHOT_EVERY", "pass every= (--every)"),
];

const USE_REMOTE_FOLDER: &str = "To use a folder that only the workers see, pass \
     remote_snapshots=True (--remote-snapshots)";

/// Where a scratch cluster saves its snapshots, and which snapshot it loads at startup.
#[derive(Default)]
pub(super) struct Snapshots {
    /// The user's snapshot folder, which outlives the cluster. `None` if the user gave no folder,
    /// in which case snapshots are deleted together with the cluster.
    pub(super) folder: Option<PathBuf>,
    /// The snapshot to load at startup.
    pub(super) resume: Option<Resume>,
    /// The fingerprint of the key file in `folder` that signs the snapshots. The machine that
    /// writes the snapshots checks that its key file at that path has the same fingerprint, which
    /// shows that both machines see the same folder. If they didn't, the results would end up on a
    /// worker's own disk, and the next job would silently start with an empty cluster.
    pub(super) shared_key: Option<String>,
    /// Whether the user has accepted a `folder` that we might not see.
    pub(super) is_remote: bool,
    /// Whether the cluster must [take](take_folder) the folder once it has started. A job that
    /// doesn't resume takes none, because several of them can share a folder.
    pub(super) takes_folder: bool,
    /// Messages about the snapshots, which we show to the user once the cluster has started.
    pub(super) notes: Vec<String>,
    /// The interval of periodic snapshots.
    pub(super) every: Option<Duration>,
    /// Whether the memory is a valid state at any instant, so that a resume takes the newest
    /// snapshot even after an interruption.
    pub(super) is_always_valid: bool,
    lock: Option<File>,
}

impl Snapshots {
    /// Interprets `--snapshots` and `--resume`, and chooses the snapshot to resume from.
    pub(super) fn find(options: &ScratchOptions) -> Result<Snapshots, Error> {
        refuse_unsupported(options)?;
        let folder = options.snapshots.as_deref().map(local_path).transpose()?;
        let mut source = options.resume.as_deref().map(local_path).transpose()?;
        // A file's key and its parents are next to the file itself, not next to a link to it.
        if let Some(link) = &source
            && link.is_symlink()
            && link.is_file()
            && let Ok(target) = link.canonicalize()
        {
            source = Some(target);
        }
        if let Some(own_folder) = folder.as_deref().or(source.as_deref().map(folder_of)) {
            wait_for_outer_cluster(options, own_folder)?;
        }
        let mut snapshots = match (source, folder) {
            (Some(source), folder) => Snapshots::resuming(&source, folder)?,
            (None, Some(folder)) => Snapshots::starting_empty(folder, options)?,
            (None, None) if options.every.is_some() => {
                return Err(Error::Usage(
                    "periodic snapshots need a folder that outlives the cluster: pass resume= \
                     (--resume) along with every= (--every)"
                        .into(),
                ));
            }
            (None, None) => Snapshots::default(),
        };
        snapshots.every = options.every;
        snapshots.is_always_valid = options.every.is_some() || options.name.is_some();
        snapshots.notes.extend(snapshots.describe_unreplaced());
        snapshots.notes.extend(snapshots.describe_leftovers());
        if let Some(outer_folder) = outer_folder(options) {
            snapshots.notes.push(format!(
                "this new cluster hides the job's scratch cluster, so its values will not be \
                 saved to {}",
                outer_folder.display()
            ));
        }
        Ok(snapshots)
    }

    /// Passes our lock on the folder to the process at the other end of a Unix socket. The lock
    /// then lasts until both of us have exited, so a restarted job can't slip in before that
    /// process has had the memory saved. If this fails, such a job merely might not wait.
    pub(super) fn share_lock(&self, socket: impl AsFd) {
        let Some(lock) = &self.lock else { return };
        let files = [lock.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&files));
        let data = [IoSlice::new(&[0])];
        let _ = sendmsg(socket, &data, &mut ancillary, SendFlags::NOSIGNAL);
    }

    /// Returns the folder that the cluster must [take](take_folder), if any.
    pub(super) fn folder_to_take(&self) -> Option<PathBuf> {
        self.folder.clone().filter(|_| self.takes_folder)
    }

    /// Tells the user about the files in the folder that will stay forever, if they are large.
    fn describe_unreplaced(&self) -> Option<String> {
        let path = self.folder.as_ref()?;
        let resumed = self.resume.as_ref().map(Resume::meta);
        let files = Folder::open(path).ok()?.unreplaced(resumed).ok()?;
        // A large file has holes, whose deletion frees nothing.
        let on_disk = files.iter().filter_map(|file| file.path.metadata().ok());
        let bytes: u64 = on_disk.map(|metadata| metadata.blocks() * 512).sum();
        (bytes >= MIN_ADVISED_BYTES).then(|| {
            format!(
                "nothing will replace {} of older checkpoints and other runs' results: if you no \
                 longer need them, delete them after this job with \
                 `mcomp snapshot prune --all --unreplaced {}`",
                format_size(bytes.next_multiple_of(1 << 20)),
                shell_quoted(path)
            )
        })
    }

    /// Tells the user about the unfinished files that our saves won't delete, because they might
    /// still have a writer.
    fn describe_leftovers(&self) -> Option<String> {
        let path = self.folder.as_ref()?;
        let folder = Folder::open(path).ok()?;
        let names = folder.leftovers().ok()?.uncertain;
        if names.is_empty() {
            return None;
        }
        let paths: Vec<_> = names
            .iter()
            .map(|name| shell_quoted(&path.join(name)))
            .collect();
        Some(format!(
            "cannot lock the unfinished snapshots in {} to see whether their jobs were killed: \
             unless another job is saving there, delete them with `rm {}`",
            path.display(),
            paths.join(" ")
        ))
    }

    fn starting_empty(folder: PathBuf, options: &ScratchOptions) -> Result<Snapshots, Error> {
        // The machine that writes the snapshots reports errors.
        let _ = create_folder(&folder);
        let mut notes = Vec::new();
        if matches!(Resume::find(&folder), Ok(Some(_))) {
            notes.push(format!(
                "the cluster is empty, and a later resume will prefer its snapshots to the older \
                 ones in {}: to continue from those, use resume instead of snapshots",
                folder.display()
            ));
        }
        let lock = lock(&folder, FileLock::TryShared, LOCK_TIMEOUT)?;
        let has_other_machines = options.on.is_some() || !options.owner_machines.is_empty();
        let mut shared_key = None;
        if has_other_machines && !options.remote_snapshots {
            let advise = |error: Error| error.with_text(format!("{error}. {USE_REMOTE_FOLDER}"));
            shared_key = Some(prepare_folder(&folder).map_err(advise)?);
        }
        Ok(Snapshots {
            lock,
            shared_key,
            is_remote: options.remote_snapshots,
            folder: Some(folder),
            notes,
            ..Snapshots::default()
        })
    }

    fn resuming(source: &Path, folder: Option<PathBuf>) -> Result<Snapshots, Error> {
        // If `source` looks like a snapshot file but doesn't exist, `Resume::find` fails here,
        // before we would create a folder with the mistyped name.
        // A job with a folder of its own might be requeued, and no longer need that file.
        let is_beside = |own: &Path| {
            source
                .parent()
                .is_some_and(|parent| is_same_folder(own, parent))
        };
        if !source.exists() && folder.as_deref().is_none_or(is_beside) {
            Resume::find(source)?;
        }
        let source_folder = folder_of(source);
        let folder = folder.unwrap_or_else(|| source_folder.to_owned());
        create_folder(&folder)?;
        let lock = lock(&folder, FileLock::TryExclusive, LOCK_TIMEOUT)?;
        let mut notes = Vec::new();
        let resume = if is_same_folder(&folder, source_folder) {
            Resume::find(source)?
        } else if let Some(own) = find_in_own_folder(&folder, &mut notes)? {
            // The output folder already contains a snapshot, so this job has run before and was
            // requeued. It continues from its own snapshot rather than from `source` again.
            Some(own)
        } else if source.is_file() {
            Resume::find(source)?
        } else {
            find_in_other_folder(source)?
        };
        let note = match &resume {
            Some(resume) => describe(resume),
            None => format!(
                "found no snapshot in {}, so the cluster is empty",
                source.display()
            ),
        };
        notes.insert(0, note);
        Ok(Snapshots {
            // `prepare_folder` creates a signing key if there is none. We call it only after
            // choosing the snapshot, so that a lost key is reported instead of being replaced.
            shared_key: Some(prepare_folder(&folder)?),
            takes_folder: true,
            folder: Some(folder),
            resume,
            notes,
            lock,
            ..Snapshots::default()
        })
    }
}

/// Fails if the user has asked for snapshots that the cluster wouldn't take, or wouldn't find.
fn refuse_unsupported(options: &ScratchOptions) -> Result<(), Error> {
    // Without a folder, no snapshot is kept anyway.
    let has_folder = options.snapshots.is_some() || options.resume.is_some();
    for (name, alternative) in UNSUPPORTED_VARIABLES {
        let value = env::var_os(name).filter(|value| !value.is_empty() && value != "off");
        if has_folder && let Some(value) = value {
            return Err(Error::Usage(format!(
                "${name} is {value:?}, but it has no effect on a scratch cluster: unset it, and \
                 {alternative}"
            )));
        }
    }
    if options.remote_snapshots && (options.snapshots.is_none() || options.resume.is_some()) {
        return Err(Error::Usage(
            "remote_snapshots= (--remote-snapshots) needs snapshots= (--snapshots), and excludes \
             resume= (--resume), whose folder this machine has to read"
                .into(),
        ));
    }
    Ok(())
}

/// Prepares the user's snapshot folder on the machine that writes the snapshots. The other
/// arguments are the controller's [`Snapshots::shared_key`] and [`Snapshots::takes_folder`].
pub(super) fn prepare_for_master(
    path: &Path,
    shared_key: Option<&str>,
    takes_folder: bool,
) -> Result<(), Error> {
    let not_shared = |problem: String| {
        let advice = "choose a folder on a shared file system, or run a server on the machine \
                      that starts the job";
        if takes_folder {
            format!("{problem}: {advice}")
        } else {
            format!("{problem}: {advice}. {USE_REMOTE_FOLDER}")
        }
    };
    let key = prepare_folder(path).map_err(|error| match shared_key {
        Some(_) => error.with_text(not_shared(error.to_string())),
        None => error,
    })?;
    if shared_key.is_some_and(|shared| shared != key) {
        return Err(Error::Usage(not_shared(format!(
            "its {} is not the folder that the controller sees, so the snapshots would stay on \
             that machine",
            path.display()
        ))));
    }
    // If the job takes no folder, an earlier run's record would supersede its snapshots. We clear
    // that record here, because the controller might not see the folder.
    if !takes_folder {
        let cleared = Folder::open(path).and_then(|folder| folder.clear_run());
        cleared.map_err(SnapshotError::from)?;
    }
    Ok(())
}

/// Records in a snapshot folder that it now belongs to this cluster, so that an earlier run that is
/// still going can't replace our results. Returns a note for the user if we have to do without
/// that, as on a full disk.
pub(super) fn take_folder(path: &Path, cluster: &str) -> Result<Option<String>, SnapshotError> {
    let folder = Folder::open(path)?;
    let Err(error) = folder.record_run(cluster) else {
        return Ok(None);
    };
    // The previous run's record would supersede our own snapshots.
    folder.clear_run()?;
    Ok(Some(format!(
        "{error}; make sure that no earlier run of this job is still saving there, because it \
         could replace this run's results"
    )))
}

/// Returns the lock that [`Snapshots::share_lock`] has already sent to `socket`, if any.
pub(super) fn receive_lock(socket: impl AsFd) -> Option<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let mut data = [IoSliceMut::new(&mut byte)];
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    recvmsg(socket, &mut data, &mut ancillary, flags).ok()?;
    match ancillary.drain().next()? {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    }
}

/// Takes a folder's lock as soon as its holder lets go, and keeps it until the result is dropped.
/// A blocked request gets the lock before the next job, which only polls.
pub(super) fn queue_for_lock(folder: PathBuf) -> Sender<()> {
    let (is_wanted, ended) = mpsc::channel();
    let hold = move || {
        if let Some(file) = open_lock_file(&folder)
            && lock_file(&file, FileLock::WaitForShared).is_ok()
        {
            let _ = ended.recv();
        }
    };
    // If this fails, the next job merely might not wait for us.
    let _ = spawn_thread("lock", hold);
    is_wanted
}

/// Whether a save has failed because the memory is lost or half restored, which no retry can mend.
pub(super) fn is_memory_unusable(error: &SnapshotError) -> bool {
    matches!(
        error,
        SnapshotError::Request(RequestError::Rejected {
            status: Status::MemoryLost | Status::Restoring,
            ..
        })
    )
}

/// Deletes the files in a job's folder that its next run neither needs nor replaces, and returns
/// their names. Fails if a job is using the folder.
pub fn prune_folder(path: &Path) -> Result<Vec<String>, Error> {
    let folder = Folder::open(path).map_err(SnapshotError::from)?;
    let _lock = lock(path, FileLock::TryExclusive, Duration::ZERO).map_err(|error| {
        error.with_text(format!(
            "a job is using {}, so nothing was deleted: wait until it has ended",
            path.display()
        ))
    })?;
    let Some(resume) = Resume::find(path)? else {
        return Ok(Vec::new());
    };
    let removed = Chain::open(resume.path())
        .and_then(|chain| folder.remove_unreplaced(&chain))
        .map_err(SnapshotError::from)?;
    Ok(removed.into_iter().map(|entry| entry.name).collect())
}

/// Returns the snapshot folder of the scratch cluster that our parent process uses, if there is
/// such a cluster and it saves snapshots.
fn outer_folder(options: &ScratchOptions) -> Option<PathBuf> {
    let inherited = || env::var_os("MCOMP_CONFIG").map(PathBuf::from);
    let path = options.owner_config.clone().or_else(inherited)?;
    // The variable might name a cluster that was killed, and whose files are still there.
    ScratchFolder::remove_all_dead();
    let outer = Config::load(&Search::of_process(Some(path))).ok()?;
    outer.job_folder().map(Path::to_owned)
}

/// If the scratch cluster named by `$MCOMP_CONFIG` or `--owner-config` saves to `own_folder`, waits
/// until it has ended. That is the normal case for a job that has submitted itself again. If the
/// cluster keeps running, we fail, because its exit snapshot would supersede ours.
///
/// We can see that cluster only from its own machines. Elsewhere, we rely on the folder's [`lock`].
fn wait_for_outer_cluster(options: &ScratchOptions, own_folder: &Path) -> Result<(), Error> {
    let mut wait = WaitForOtherJob::new(own_folder, LOCK_TIMEOUT);
    while outer_folder(options).is_some_and(|outer| is_same_folder(own_folder, &outer)) {
        if !wait.try_extend() {
            let text = format!(
                "this job already has a scratch cluster that saves to {}, whose exit snapshot \
                 would supersede ours: use that cluster, close it first, or wait for its end",
                own_folder.display()
            );
            return Err(Error::Busy(text));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Keeps touching a folder's lock file until the result is dropped, so that the next job waits for
/// our exit snapshot however large it is.
pub(super) fn ask_successor_to_wait(folder: PathBuf) -> Sender<()> {
    let (is_saving, ended) = mpsc::channel();
    let touch = move || {
        while ended.recv_timeout(LOCK_TIMEOUT / 4) == Err(RecvTimeoutError::Timeout) {
            if let Some(file) = open_lock_file(&folder) {
                let _ = file.set_modified(SystemTime::now());
            }
        }
    };
    // If this fails, the next job merely gives up sooner.
    let _ = spawn_thread("touch", touch);
    is_saving
}

/// The time limit for another job to leave a folder. It starts over if that job has
/// [asked us to wait](ask_successor_to_wait).
struct WaitForOtherJob<'a> {
    folder: &'a Path,
    timeout: Duration,
    began: Instant,
    touched_at: Option<SystemTime>,
}

impl<'a> WaitForOtherJob<'a> {
    fn new(folder: &'a Path, timeout: Duration) -> Self {
        // NFS only refreshes a file's attributes when it is opened.
        let metadata = open_lock_file(folder).and_then(|file| file.metadata().ok());
        WaitForOtherJob {
            folder,
            timeout,
            began: Instant::now(),
            touched_at: metadata.and_then(|metadata| metadata.modified().ok()),
        }
    }

    /// Returns whether we should go on waiting, after starting over if necessary.
    fn try_extend(&mut self) -> bool {
        if self.began.elapsed() < self.timeout {
            return true;
        }
        let before = self.touched_at;
        *self = WaitForOtherJob::new(self.folder, self.timeout);
        self.touched_at != before
    }
}

fn open_lock_file(folder: &Path) -> Option<File> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(folder.join(LOCK_NAME), flags, Mode::empty());
    opened.ok().map(File::from)
}

/// Returns the folder of a `--resume` path, which names either a snapshot file or a folder.
fn folder_of(source: &Path) -> &Path {
    let parent = source.parent().filter(|_| source.is_file());
    parent.unwrap_or(source)
}

/// Compares two absolute paths. A folder might exist only on the machine that writes the snapshots,
/// in which case we can't resolve its symbolic links.
pub(super) fn is_same_folder(first: &Path, second: &Path) -> bool {
    match (first.canonicalize(), second.canonicalize()) {
        (Ok(first), Ok(second)) => first == second,
        _ => first == second,
    }
}

/// Chooses a snapshot from the folder of a job that began with another job's snapshot. If it was
/// interrupted before its own first checkpoint, it has to begin there again.
fn find_in_own_folder(folder: &Path, notes: &mut Vec<String>) -> Result<Option<Resume>, Error> {
    match Resume::find(folder) {
        Err(SnapshotError::OnlyPassedOver(newer)) => {
            notes.push(mention_mid_step(&newer));
            Ok(None)
        }
        found => Ok(found?),
    }
}

/// Chooses a snapshot from a folder that belongs to another job. We first wait for the folder's
/// lock, because that job might still be saving. If the wait times out, we use the snapshots that
/// exist so far. If there are none yet, we fail rather than start with an empty cluster.
fn find_in_other_folder(folder: &Path) -> Result<Option<Resume>, Error> {
    let has_ended = lock(folder, FileLock::TryExclusive, LOCK_TIMEOUT).map(drop);
    let resume = Resume::find(folder)?;
    if resume.is_none() {
        has_ended?;
    }
    Ok(resume)
}

/// Makes a snapshot path absolute. Rejects URLs and paths with an unexpanded `~/`, which we would
/// otherwise treat as relative paths and create as local folders.
pub(super) fn local_path(path: &Path) -> Result<PathBuf, Error> {
    let text = path.to_string_lossy();
    match std::path::absolute(path) {
        Ok(absolute) if !text.contains("://") && !text.starts_with("~/") => Ok(absolute),
        _ => Err(Error::Usage(format!(
            "cannot use {text:?} for snapshots: pass a path in the file system, without `~`"
        ))),
    }
}

/// Locks a snapshot folder until the returned file is closed. A job that resumes needs an exclusive
/// lock. Without it, the job could miss a snapshot that another job is still writing, and later
/// supersede that snapshot with its own.
///
/// Returns `None`, and the job runs without a lock, if we can't lock files in the folder, as on
/// Lustre without the mount option `flock`. We also return `None` if the lock file belongs to
/// another user or is accessible to others, who could hold the lock to keep our jobs from starting.
fn lock(folder: &Path, how: FileLock, timeout: Duration) -> Result<Option<File>, Error> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(folder.join(LOCK_NAME), flags, Mode::RUSR | Mode::WUSR);
    let Ok(file) = opened.map(File::from) else {
        return Ok(None);
    };
    let is_private = |found: Metadata| found.uid() == own_user() && found.mode() & 0o077 == 0;
    if !file.metadata().is_ok_and(is_private) {
        return Ok(None);
    }
    let mut wait = WaitForOtherJob::new(folder, timeout);
    loop {
        match lock_file(&file, how) {
            Ok(()) => return Ok(Some(file)),
            Err(Errno::WOULDBLOCK) if wait.try_extend() => thread::sleep(POLL_INTERVAL),
            Err(Errno::WOULDBLOCK) => {
                let text = format!(
                    "another scratch cluster is using the snapshot folder {}: wait until it has \
                     saved its exit snapshot, for which the disk needs room, or give each job its \
                     own folder. If this job has started that cluster itself, don't start a second \
                     one. To join it from a second notebook, call mcomp.ls(), which says how",
                    folder.display()
                );
                return Err(Error::Busy(text));
            }
            Err(_) => return Ok(None),
        }
    }
}

/// Creates a snapshot folder and its signing key if they are missing, and returns the key's
/// fingerprint. We do this at startup, so that a bad path or an unsuitable file system fails the
/// job before it has done any work.
fn prepare_folder(folder: &Path) -> Result<String, Error> {
    create_folder(folder)?;
    Ok(ensure_snapshot_key(&folder.join(SNAPSHOT_KEY_NAME))?)
}

/// A new folder is private whatever the umask, because anyone who can write to it can delete a
/// job's results. An existing folder keeps its mode.
fn create_folder(folder: &Path) -> Result<(), Error> {
    let created = match DirBuilder::new().recursive(true).mode(0o700).create(folder) {
        Ok(()) => rustix::fs::access(folder, Access::WRITE_OK).map_err(io::Error::from),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(ErrorKind::NotADirectory.into())
        }
        Err(error) => Err(error),
    };
    created.map_err(|error| {
        Error::system(
            format_args!("use {} for snapshots", folder.display()),
            error,
        )
    })
}

/// Builds the message that tells the user which snapshot the job has resumed from. It warns if the
/// snapshot might have caught the program mid-computation, or if a newer snapshot was passed over.
fn describe(resume: &Resume) -> String {
    let mut text = format!("resumed from {}", resume.path().display());
    text += match resume.meta().kind {
        SnapshotKind::Checkpoint | SnapshotKind::Rotating(_) => ", a checkpoint of the program",
        SnapshotKind::Scheduled => ", a periodic snapshot",
        SnapshotKind::Finished => ", which was saved when a job had finished",
        SnapshotKind::Interrupted => ", which was saved when a job was interrupted",
        SnapshotKind::MidStep => ", which might show the middle of a step",
    };
    let passed_over = resume.passed_over();
    if let Some(newer) = &passed_over.mid_step {
        text += &format!("; {}", mention_mid_step(newer));
    }
    if let Some(late) = &passed_over.stale {
        text += &format!(
            "; an earlier run has saved after the job had been restarted: to use that state \
             instead, and only for the next start, resume from {}",
            late.display()
        );
    }
    text
}

fn mention_mid_step(path: &Path) -> String {
    format!(
        "an interrupted job has left a newer state, which might show half a step: to use that \
         instead, and only for the next start, resume from {}",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use mcomp_test_support::wait::{TIMEOUT, wait_until};

    use super::*;

    #[test]
    fn a_resuming_job_shares_its_folder_with_no_other_job() {
        let folder = tempfile::tempdir().unwrap();
        let lock = |how| lock(folder.path(), how, Duration::ZERO);
        let saving = [lock(FileLock::TryShared), lock(FileLock::TryShared)].map(Result::unwrap);
        assert!(lock(FileLock::TryExclusive).is_err());
        drop(saving);
        // A process that another test has just forked can hold our closed files for a moment.
        let _resuming = super::lock(folder.path(), FileLock::TryExclusive, TIMEOUT).unwrap();
        assert!(lock(FileLock::TryShared).is_err());

        // The holder might be another user if the file isn't private.
        let exposed = std::os::unix::fs::PermissionsExt::from_mode(0o644);
        std::fs::set_permissions(folder.path().join(LOCK_NAME), exposed).unwrap();
        assert!(lock(FileLock::TryExclusive).unwrap().is_none());
    }

    #[test]
    fn a_queued_lock_keeps_the_next_job_out_until_it_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let resume = |timeout| lock(folder.path(), FileLock::TryExclusive, timeout);
        let controller = resume(Duration::ZERO).unwrap();
        let queued = queue_for_lock(folder.path().to_owned());
        drop(controller);
        wait_until("the queued lock", || resume(Duration::ZERO).is_err());
        drop(queued);
        assert!(resume(TIMEOUT).unwrap().is_some());
    }
}
