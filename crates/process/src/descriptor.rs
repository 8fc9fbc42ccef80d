//! File descriptors that the program may close behind the library's back.
//!
//! A daemon begins with a fork, closes all descriptors, and opens its log. The log then has the
//! number of one of the library's sockets. So a [`Descriptor`] remembers its file, and compares it
//! with the file that has the number now.
//!
//! - No process closes a number that has another file.
//! - The child of a fork uses a descriptor of its parent only through [`Descriptor::shared`]. It
//!   compares before each use of its own ones, at the cost of a system call, or once for all uses
//!   between [`Descriptor::begin_call`] and [`Descriptor::end_call`]. A process is such a child
//!   until it calls exec, also if the fork came before its first use of the library.
//! - Any other process compares only in [`Descriptor::is_own`], because a system call would slow
//!   each request of each program. Owners call that after a pause and before the last use. After it
//!   has found another file, each use fails.
//! - The number is above 2, so a program without stdout prints nothing into a socket.
//!
//! Leaves out a program that replaces a descriptor while another thread uses it. Timers and event
//! counters share one inode, so the comparison does not tell them apart.

use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fs::fstat;
use rustix::io::fcntl_dupfd_cloexec;

use crate::per_process::{NOT_FORKED, is_forked, process_number};

/// First number after stdin, stdout and stderr.
const MIN_NUMBER: RawFd = 3;
/// A number above each limit of the kernel.
const NEVER_OPEN: RawFd = RawFd::MAX;
/// A number that no process has.
const NO_PROCESS: u32 = 0;

/// Owner of a socket or another file. If the descriptor is no longer its own, each use fails with
/// `EBADF`.
pub struct Descriptor<T: AsFd> {
    file: ManuallyDrop<T>,
    /// Stands in for a `file` that must not be used.
    closed: ManuallyDrop<T>,
    id: Option<FileId>,
    /// The process that has opened it.
    process: u32,
    /// The process that uses the file without a comparison. Relaxed: it orders nothing.
    trusted_by: AtomicU32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    /// `None` for a closed descriptor.
    fn of(file: impl AsFd) -> Option<FileId> {
        fstat(file).ok().map(|stat| FileId {
            device: stat.st_dev,
            inode: stat.st_ino,
        })
    }
}

impl<T: AsFd + From<OwnedFd>> From<T> for Descriptor<T> {
    fn from(mut file: T) -> Descriptor<T> {
        // Without a free number, the low one has to do.
        if file.as_fd().as_raw_fd() < MIN_NUMBER
            && let Ok(copy) = fcntl_dupfd_cloexec(&file, MIN_NUMBER)
        {
            file = copy.into();
        }
        // SAFETY: the contract asks for an open descriptor, so that no call reaches the file of
        // another owner. No file can have this number, and the value is never dropped.
        let closed = unsafe { OwnedFd::from_raw_fd(NEVER_OPEN) };
        Descriptor {
            id: FileId::of(&file),
            file: ManuallyDrop::new(file),
            closed: ManuallyDrop::new(closed.into()),
            process: process_number(),
            trusted_by: AtomicU32::new(NOT_FORKED),
        }
    }
}

impl<T: AsFd> Descriptor<T> {
    /// Whether this process has opened the file, and the number still has it. Costs a system call.
    #[cold]
    pub fn is_own(&self) -> bool {
        let is_own = self.process == process_number() && self.has_same_file();
        if !is_own {
            self.trusted_by.store(NO_PROCESS, Ordering::Relaxed);
        }
        is_own
    }

    /// The file, also in the child of a fork, if the number still has it. Costs a system call.
    ///
    /// This is for reads at explicit offsets, which do not disturb the parent.
    pub fn shared(&self) -> Option<&T> {
        self.has_same_file().then_some(&*self.file)
    }

    /// Compares once for all uses until [`Descriptor::end_call`], and returns whether they can
    /// succeed.
    ///
    /// The program must be inside a call of the library for all that time. So this is not for
    /// threads in the background.
    #[inline]
    pub fn begin_call(&self) -> bool {
        self.is_trusted() || self.trust_if_own()
    }

    /// From now on, the child of a fork compares before each use again.
    #[inline]
    pub fn end_call(&self) {
        if is_forked() {
            self.trusted_by.store(NO_PROCESS, Ordering::Relaxed);
        }
    }

    #[inline]
    fn is_trusted(&self) -> bool {
        self.trusted_by.load(Ordering::Relaxed) == process_number()
    }

    #[cold]
    fn trust_if_own(&self) -> bool {
        let is_own = self.is_own();
        if is_own {
            self.trusted_by.store(self.process, Ordering::Relaxed);
        }
        is_own
    }

    fn has_same_file(&self) -> bool {
        FileId::of(&*self.file).is_some_and(|id| self.id == Some(id))
    }
}

impl<T: AsFd> Deref for Descriptor<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        if self.is_trusted() || self.is_own() {
            &self.file
        } else {
            &self.closed
        }
    }
}

impl<T: AsFd> AsFd for Descriptor<T> {
    #[inline]
    fn as_fd(&self) -> BorrowedFd<'_> {
        (**self).as_fd()
    }
}

impl<T: AsFd> Drop for Descriptor<T> {
    /// The child of a fork closes its copy too. Otherwise the peer would not notice the end of the
    /// parent.
    fn drop(&mut self) {
        if self.has_same_file() {
            // SAFETY: dropped once, and not used afterwards.
            unsafe { ManuallyDrop::drop(&mut self.file) };
        }
    }
}

impl<T: AsFd> fmt::Debug for Descriptor<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Descriptor")
            .field(&self.file.as_fd().as_raw_fd())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_drop_closes_the_own_file() {
        let (near, mut far) = UnixStream::pair().unwrap();
        far.set_nonblocking(true).unwrap();
        drop(Descriptor::from(near));
        assert_eq!(far.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn a_drop_leaves_the_next_file_with_the_number_open() {
        let descriptor = Descriptor::from(UnixStream::pair().unwrap().0);
        let (near, mut far) = UnixStream::pair().unwrap();
        // SAFETY: the number is open, and this becomes its owner.
        let mut replaced = unsafe { OwnedFd::from_raw_fd(descriptor.as_raw_fd()) };
        rustix::io::dup2(near, &mut replaced).unwrap();
        assert!(!descriptor.is_own());
        assert!(!descriptor.begin_call() && (&*descriptor).write(b"y").is_err());
        drop(descriptor);
        UnixStream::from(replaced).write_all(b"x").unwrap();
        assert_eq!(far.read(&mut [0]).unwrap(), 1);
    }
}
