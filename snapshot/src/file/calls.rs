//! Thin wrappers around the system calls with which we access snapshot files on disk.
//!
//! All disk access goes through this module, so that tests can make any call fail, write only part
//! of its data, or kill the process; see [`fault`](super::fault). Without the `faults` feature, the
//! wrappers just make the system call.
//!
//! There are three exceptions, into which tests can't inject faults: calls that only inspect a path
//! or file (such as `stat` and `realpath`), setting the owner and mode of an exported image, and
//! writing an image to a stream.

use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::Path;

use mcomp_shm::{FileLock, STEP_BYTES, lock_file};
use rustix::fs::{Advice, AtFlags, FlockOperation, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::path::Arg;

use super::fault::{self, Call};

/// Opens `path` relative to `dir`. If this creates a file, it gets mode 0600.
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

/// Creates a folder and any missing parents, with mode 0700.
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

/// Writes all bytes at the current file position. We keep each system call short, because a kernel
/// without preemption would otherwise delay the other threads on this core.
pub(super) fn write_all(mut file: &File, bytes: &[u8]) -> io::Result<()> {
    write_in_pieces(bytes, |rest, _| {
        file.write(&rest[..rest.len().min(STEP_BYTES)])
    })
}

/// Like [`write_all`], but writes at `offset`.
pub(super) fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    write_in_pieces(bytes, |rest, done| {
        file.write_at(&rest[..rest.len().min(STEP_BYTES)], offset + done as u64)
    })
}

/// Sets the length of a file. Extending a file this way creates a sparse hole.
pub(super) fn set_len(file: &File, bytes: u64) -> io::Result<()> {
    fault::check(Call::Truncate)?;
    file.set_len(bytes)
}

/// Calls `fsync` on a file or folder, so that its contents or entries survive a power failure.
pub(super) fn sync(file: impl AsFd) -> Result<(), Errno> {
    fault::check(Call::Sync)?;
    retry_on_intr(|| rustix::fs::fsync(&file))
}

/// Flushes a file's data to disk with `fdatasync`.
pub(super) fn sync_data(file: &File) -> io::Result<()> {
    fault::check(Call::Sync)?;
    file.sync_data()
}

/// Asks the kernel to evict a file from the page cache. This is only a hint, and some file systems
/// ignore it.
pub(super) fn evict_from_page_cache(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
}

/// Renames a file within a folder, replacing any existing file named `to`.
pub(super) fn rename_over(dir: BorrowedFd<'_>, from: &str, to: &str) -> Result<(), Errno> {
    fault::check(Call::Rename)?;
    rustix::fs::renameat(dir, from, dir, to)
}

/// Renames a file within a folder. Fails if `to` already exists, and with `EOPNOTSUPP` if the file
/// system has no way to guarantee that.
pub(super) fn rename_new(dir: BorrowedFd<'_>, from: &str, to: &str) -> Result<(), Errno> {
    fault::check(Call::Rename)?;
    match rustix::fs::renameat_with(dir, from, dir, to, RenameFlags::NOREPLACE) {
        // Some file systems, such as NFS, don't support `RENAME_NOREPLACE`. We fall back to a hard
        // link, which also fails if the target exists.
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => {
            fault::check(Call::Rename)?;
            match rustix::fs::linkat(dir, from, dir, to, AtFlags::empty()) {
                // These errors also mean that the file system has no hard links.
                Err(Errno::PERM | Errno::NOSYS) => return Err(Errno::OPNOTSUPP),
                linked => linked?,
            }
            // The file now has both names. If we fail to remove the temporary one, the next cleanup
            // of temporary files will do it.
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

/// Locks a file with [`lock_file`].
pub(super) fn lock(file: &File, how: FileLock) -> Result<(), Errno> {
    fault::check(Call::Lock)?;
    lock_file(file, how)
}

/// Takes an exclusive `flock` on a folder, without waiting. [`lock`] can't do that, because it
/// needs a descriptor that is open for writing.
pub(super) fn lock_folder(dir: BorrowedFd<'_>) -> Result<(), Errno> {
    fault::check(Call::Lock)?;
    rustix::fs::flock(dir, FlockOperation::NonBlockingLockExclusive)
}

/// Calls `write` until all bytes are written, retrying after short writes and interrupts. `write`
/// receives the bytes to write next, and the number of bytes written so far.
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
