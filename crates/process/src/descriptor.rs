//! File descriptors that the host program might close behind the library's back.
//!
//! A typical daemon forks, closes all descriptors, and then opens its log file. The log can get the
//! descriptor number that belonged to one of our sockets, and we must neither write to it nor close
//! it. A [`Descriptor`] therefore remembers the device and inode of its file, and *verifies* with
//! fstat(2) that its number still refers to that file.
//!
//! - We never close a number that now refers to a different file.
//! - A forked child can use a descriptor that it inherited only through [`Descriptor::shared`]. It
//!   verifies its own descriptors before every use, which costs a system call, or once for all uses
//!   between [`Descriptor::begin_call`] and [`Descriptor::end_call`]. A process counts as a forked
//!   child until it calls exec, even if it forked before it first used the library.
//! - All other processes verify only in [`Descriptor::is_own`], because an extra system call would
//!   slow down every request of every program. The descriptor's owner calls that method after an
//!   idle period and before the final use. Once a verification has failed, every use fails.
//! - The number is above 2, so a program that has closed its stdout doesn't print into our socket.
//!
//! We don't protect against a program that replaces a descriptor while another thread is using it.
//! Also, all timerfds and eventfds share one inode, so verification can't tell them apart.

use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::fs::fstat;
use rustix::io::fcntl_dupfd_cloexec;

use crate::per_process::{NOT_FORKED, is_forked, process_identity};

/// The lowest descriptor number after stdin, stdout and stderr.
const MIN_NUMBER: RawFd = 3;
/// A descriptor number that exceeds every kernel limit, so using it always fails with `EBADF`.
const NEVER_OPEN: RawFd = RawFd::MAX;
/// A value that [`process_identity`] never returns.
const NO_PROCESS: u32 = 0;

/// Owns a socket or another file. If the program has closed or reused the descriptor number, using
/// it fails with `EBADF` instead of reaching the wrong file. The module documentation says when we
/// check for this.
pub struct Descriptor<T: AsFd> {
    file: ManuallyDrop<T>,
    /// An invalid descriptor, which we hand out in place of `file` after a failed verification.
    closed: ManuallyDrop<T>,
    id: Option<FileId>,
    /// The [`process_identity`] of the process that opened the file.
    process: u32,
    /// The [`process_identity`] of the process that is allowed to use `file` without verifying it
    /// first. Relaxed ordering suffices, because this value guards no other memory.
    trusted_by: AtomicU32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    /// Returns the file's device and inode, or `None` if the descriptor is closed.
    fn of(file: impl AsFd) -> Option<FileId> {
        fstat(file).ok().map(|stat| FileId {
            device: stat.st_dev,
            inode: stat.st_ino,
        })
    }
}

impl<T: AsFd + From<OwnedFd>> From<T> for Descriptor<T> {
    fn from(mut file: T) -> Descriptor<T> {
        // Move the descriptor out of the range of stdin, stdout and stderr. If no higher number is
        // free, we keep the low one.
        if file.as_fd().as_raw_fd() < MIN_NUMBER
            && let Ok(copy) = fcntl_dupfd_cloexec(&file, MIN_NUMBER)
        {
            file = copy.into();
        }
        // SAFETY: `from_raw_fd` requires an open descriptor so that calls can't reach somebody
        // else's file. No file can ever have this number, and we never drop the value.
        let closed = unsafe { OwnedFd::from_raw_fd(NEVER_OPEN) };
        Descriptor {
            id: FileId::of(&file),
            file: ManuallyDrop::new(file),
            closed: ManuallyDrop::new(closed.into()),
            process: process_identity(),
            trusted_by: AtomicU32::new(NOT_FORKED),
        }
    }
}

impl<T: AsFd> Descriptor<T> {
    /// Whether this process opened the file and the descriptor number still refers to it. Costs a
    /// system call.
    #[cold]
    pub fn is_own(&self) -> bool {
        let is_own = self.process == process_identity() && self.has_same_file();
        if !is_own {
            self.trusted_by.store(NO_PROCESS, Ordering::Relaxed);
        }
        is_own
    }

    /// Returns the file if the descriptor number still refers to it, even in a forked child that
    /// merely inherited it. Costs a system call.
    ///
    /// Use this for reads at explicit offsets, which don't move the file position that the child
    /// shares with its parent.
    pub fn shared(&self) -> Option<&T> {
        self.has_same_file().then_some(&*self.file)
    }

    /// Returns whether the descriptor is usable, and lets all uses until [`Descriptor::end_call`]
    /// skip verification. A forked child verifies here that the descriptor still refers to our
    /// file. Other processes do that only if an earlier verification has failed.
    ///
    /// The program must be blocked in a library call until `end_call`, so background threads must
    /// not use this.
    #[inline]
    pub fn begin_call(&self) -> bool {
        self.is_trusted() || self.trust_if_own()
    }

    /// Ends the effect of [`Descriptor::begin_call`]: a forked child goes back to verifying the
    /// descriptor before every use.
    #[inline]
    pub fn end_call(&self) {
        if is_forked() {
            self.trusted_by.store(NO_PROCESS, Ordering::Relaxed);
        }
    }

    #[inline]
    fn is_trusted(&self) -> bool {
        self.trusted_by.load(Ordering::Relaxed) == process_identity()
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
    /// Closes the descriptor, unless its number now refers to a different file. A forked child
    /// closes its inherited copy too, because otherwise the peer wouldn't notice when the parent
    /// exits.
    fn drop(&mut self) {
        if self.has_same_file() {
            // SAFETY: `file` is dropped only here, and never used afterwards.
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

    use mcomp_test_support::wait::TIMEOUT;

    use super::*;

    #[test]
    fn a_drop_closes_the_own_file() {
        let (near, mut far) = UnixStream::pair().unwrap();
        // A process that another test is starting can hold a copy of `near` for a moment.
        far.set_read_timeout(Some(TIMEOUT)).unwrap();
        drop(Descriptor::from(near));
        assert_eq!(far.read_to_end(&mut Vec::new()).unwrap(), 0);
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
