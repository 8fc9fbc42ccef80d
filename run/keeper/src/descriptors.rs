//! The descriptors that shm_open(3) returns.
//!
//! Each is an `O_PATH` descriptor of an empty, sealed memfd. So a call that the preloaded library
//! does not replace fails with `EBADF`, and never works on a local copy. The name of the memfd has
//! the id of the object. So the descriptor needs no table in the program, and survives dup(2) and
//! execve(2). The kernel deletes the memfd with its last descriptor, and inotify(7) reports that.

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
/// Room for the path of a descriptor, and for the name of its file.
const PATH_BYTES: usize = 64;

/// The meaning of a descriptor of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObjectDescriptor {
    /// Id of the object.
    pub object: u64,
    /// Whether it was opened for writing.
    pub is_writable: bool,
}

impl ObjectDescriptor {
    /// `None` if the calling thread has another file with this number, or none. A signal handler
    /// may call this.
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

    /// The path that leads to the file of a descriptor.
    pub fn path(number: RawFd) -> String {
        format!("{FOLDER}/{number}")
    }
}

/// The objects that have open descriptors.
#[derive(Debug)]
pub(crate) struct Descriptors {
    inotify: OwnedFd,
    /// By the number of the watch. A leaf lock.
    objects: Mutex<HashMap<i32, Arc<Object>>>,
}

impl Descriptors {
    pub(crate) fn new() -> Result<Descriptors, KeeperError> {
        let inotify =
            inotify::init(CreateFlags::CLOEXEC).map_err(lacks("fs.inotify.max_user_instances"))?;
        Ok(Descriptors {
            inotify,
            objects: Mutex::default(),
        })
    }

    /// A new descriptor, which holds the object.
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
        let watch = watch.map_err(lacks("fs.inotify.max_user_watches"))?;
        self.objects.lock().insert(watch, object);
        Ok(open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Drops the object of each descriptor that is closed. Returns only after an error.
    pub(crate) fn follow(&self) -> io::Result<()> {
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

    /// Drops all objects, because no process is left.
    pub(crate) fn clear(&self) {
        let objects = std::mem::take(&mut *self.objects.lock());
        drop(objects);
    }
}

fn lacks(setting: &str) -> impl Fn(Errno) -> KeeperError {
    move |errno| {
        KeeperError::new(
            Errno::NFILE,
            format!("cannot watch a descriptor ({errno}): raise the sysctl {setting}"),
        )
    }
}
