//! The file descriptors that shm_open(3) returns for shared objects in the cluster.
//!
//! Each one is an `O_PATH` descriptor for an empty, sealed memfd. This has three advantages:
//!
//! - Any call that the preloaded library doesn't intercept fails with `EBADF`, instead of silently
//!   working on a local copy.
//! - The memfd's name contains the object's ID. The program therefore needs no lookup table, and
//!   the descriptor survives dup(2) and execve(2).
//! - The kernel deletes the memfd when its last descriptor is closed, and the keeper learns about
//!   that through inotify(7).

use std::collections::HashMap;
use std::ffi::CStr;
use std::io;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::fs::{
    CWD, MemfdFlags, Mode, OFlags, SealFlags, fchmod, fcntl_add_seals, memfd_create, open,
    readlinkat_raw,
};
use rustix::io::Errno;

use crate::message::KeeperError;
use crate::objects::Object;

const PREFIX: &str = "mcomp-run";
const FOLDER: &str = "/proc/thread-self/fd";
/// Buffer size for a descriptor's path in /proc, and for the memfd name that the path links to.
const PATH_BYTES: usize = 64;

/// The shared object that a descriptor from shm_open(3) refers to, and its access mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectDescriptor {
    /// The object's ID.
    pub object: u64,
    /// Whether the object was opened for writing.
    pub is_writable: bool,
}

impl ObjectDescriptor {
    /// Looks up descriptor `number` in the calling thread's descriptor table. Returns `None` if it
    /// is closed or doesn't refer to a shared object. This function is async-signal-safe.
    pub fn of(number: RawFd) -> Option<ObjectDescriptor> {
        let mut path = [0; PATH_BYTES];
        let mut link = [0; PATH_BYTES];
        write!(&mut path[..], "{FOLDER}/{number}").ok()?;
        let len = readlinkat_raw(CWD, CStr::from_bytes_until_nul(&path).ok()?, &mut link).ok()?;
        let mut words = str::from_utf8(&link[..len])
            .ok()?
            .strip_prefix("/memfd:")?
            .strip_prefix(PREFIX)?
            .split_whitespace();
        Some(ObjectDescriptor {
            object: words.next()?.parse().ok()?,
            is_writable: words.next()?.parse().ok()?,
        })
    }

    /// Returns the path in /proc that links to the file behind descriptor `number`.
    pub fn path(number: RawFd) -> String {
        format!("{FOLDER}/{number}")
    }
}

/// Keeps each shared object alive for as long as some program has an open descriptor for it.
#[derive(Debug)]
pub(crate) struct Descriptors {
    inotify: OwnedFd,
    /// The object behind each open descriptor, by inotify watch ID. No other lock is acquired while
    /// this one is held.
    objects: Mutex<HashMap<i32, Arc<Object>>>,
}

impl Descriptors {
    pub(crate) fn new() -> Result<Descriptors, KeeperError> {
        let inotify = inotify::init(CreateFlags::CLOEXEC)
            .map_err(sysctl_error("fs.inotify.max_user_instances"))?;
        Ok(Descriptors {
            inotify,
            objects: Mutex::default(),
        })
    }

    /// Creates a descriptor for the object, and keeps the object alive until all copies of that
    /// descriptor are closed.
    pub(crate) fn open(
        &self,
        object: Arc<Object>,
        is_writable: bool,
    ) -> Result<OwnedFd, KeeperError> {
        let name = format!("{PREFIX} {} {is_writable}", object.id);
        let file = memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        fcntl_add_seals(&file, SealFlags::GROW)?;
        fchmod(&file, Mode::RUSR | Mode::WUSR)?;
        let path = ObjectDescriptor::path(file.as_raw_fd());
        let watch = inotify::add_watch(&self.inotify, &path, WatchFlags::DELETE_SELF);
        let watch = watch.map_err(sysctl_error("fs.inotify.max_user_watches"))?;
        self.objects.lock().insert(watch, object);
        Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Processes inotify events, and releases our reference to an object whenever its descriptor
    /// has been closed. Returns only on error.
    pub(crate) fn watch_for_closes(&self) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        loop {
            match events.next() {
                Ok(event) if event.events().contains(ReadFlags::IGNORED) => {
                    let object = self.objects.lock().remove(&event.wd());
                    drop(object);
                }
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Releases all objects. Call this once all of the programs' processes have exited.
    pub(crate) fn clear(&self) {
        let objects = std::mem::take(&mut *self.objects.lock());
        drop(objects);
    }
}

/// Converts an inotify failure into an error that names the sysctl to raise.
fn sysctl_error(setting: &str) -> impl Fn(Errno) -> KeeperError {
    move |errno| {
        KeeperError::new(
            Errno::NFILE,
            format!("cannot watch a descriptor ({errno}): raise the sysctl {setting}"),
        )
    }
}
