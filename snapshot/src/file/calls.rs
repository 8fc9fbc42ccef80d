//! Every system call of the snapshot file that reads or changes a disk, one function each.
//!
//! They are in one module so that a test can make each of them fail, write less, or kill the
//! process: see [`fault`](super::fault). Without the feature `faults`, these functions only make
//! the system call.
//!
//! Leaves out: looking up a path from the command line, because that changes nothing, and the file
//! is checked after it was opened. Also streams, which belong to the caller.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

use mcomp_shm::STEP_BYTES;
use rustix::fs::{Advice, AtFlags, FlockOperation, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::path::Arg;

use super::fault::{self, Call};

/// Opens `path` relative to `dir`. New files are accessible to their owner only.
pub(super) fn open(
    dir: BorrowedFd<'_>,
    path: impl Arg + Copy,
    flags: OFlags,
) -> Result<OwnedFd, Errno> {
    fault::check(Call::Open)?;
    retry_on_intr(|| {
        rustix::fs::openat(dir, path, flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)
    })
}

/// Creates a folder and its missing parents, accessible to their owner only.
pub(super) fn create_folders(path: &Path) -> io::Result<()> {
    fault::check(Call::Mkdir)?;
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Lists a folder.
pub(super) fn list(dir: BorrowedFd<'_>) -> Result<rustix::fs::Dir, Errno> {
    fault::check(Call::List)?;
    rustix::fs::Dir::read_from(dir)
}

pub(super) fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    fault::check(Call::Read)?;
    file.read_exact_at(buffer, offset)
}

/// Writes all bytes at the current position, in steps that are short enough for other threads on
/// the same core.
pub(super) fn write_all(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    write_in_pieces(bytes, |rest, _| {
        file.write(&rest[..rest.len().min(STEP_BYTES)])
    })
}

/// Writes all bytes at `offset`.
pub(super) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    write_in_pieces(bytes, |rest, done| {
        file.write_at(rest, offset + done as u64)
    })
}

/// Sets the length of a file, with a hole after its old end.
pub(super) fn set_len(file: &File, bytes: u64) -> io::Result<()> {
    fault::check(Call::Truncate)?;
    file.set_len(bytes)
}

/// Makes a file, or the names in a folder, survive a power failure.
pub(super) fn sync(file: impl AsFd) -> Result<(), Errno> {
    fault::check(Call::Sync)?;
    retry_on_intr(|| rustix::fs::fsync(&file))
}

/// Writes the data of a file to the disk.
pub(super) fn sync_data(file: &File) -> io::Result<()> {
    fault::check(Call::Sync)?;
    file.sync_data()
}

/// Removes a file from the page cache. This is only advice, which some file systems ignore.
pub(super) fn leave_cache(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

/// Renames a file within a folder, and replaces a file with the new name.
pub(super) fn rename_over(dir: BorrowedFd<'_>, from: &str, to: &str) -> Result<(), Errno> {
    fault::check(Call::Rename)?;
    rustix::fs::renameat(dir, from, dir, to)
}

/// Renames a file within a folder. Fails if the new name exists.
pub(super) fn rename_new(dir: BorrowedFd<'_>, from: &str, to: &str) -> Result<(), Errno> {
    fault::check(Call::Rename)?;
    match rustix::fs::renameat_with(dir, from, dir, to, RenameFlags::NOREPLACE) {
        // Some file systems, such as NFS, do not support this. A link never replaces a file either.
        Err(Errno::INVAL | Errno::NOSYS) => {
            fault::check(Call::Rename)?;
            rustix::fs::linkat(dir, from, dir, to, AtFlags::empty())?;
            // The old name is now a second name. If this fails, a sweep removes it.
            let _ = remove(dir, from);
            Ok(())
        }
        result => result,
    }
}

pub(super) fn remove(dir: BorrowedFd<'_>, name: &str) -> Result<(), Errno> {
    fault::check(Call::Unlink)?;
    rustix::fs::unlinkat(dir, name, AtFlags::empty())
}

/// Locks a file exclusively, without waiting.
pub(super) fn lock(file: &File) -> Result<(), Errno> {
    lock_as(file, FlockOperation::NonBlockingLockExclusive)
}

/// Locks a file with a non-blocking operation.
pub(super) fn lock_as(file: impl AsFd, how: FlockOperation) -> Result<(), Errno> {
    fault::check(Call::Lock)?;
    rustix::fs::flock(file, how)
}

/// Calls `write` with the remaining bytes and the number of written ones, until all are written.
fn write_in_pieces(
    bytes: &[u8],
    mut write: impl FnMut(&[u8], usize) -> io::Result<usize>,
) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        let max = fault::check_write(bytes.len() - done)?;
        match write(&bytes[done..done + max], done) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
