//! Copies of snapshots in another folder. A copy has the same bytes, so its signature stays valid.
//!
//! A copy is *verified* when the original has passed all its checksums, and each byte of the copy
//! was read back and found equal. An upload that fails this check is removed, because its header
//! and footer may look complete.

use std::io::{self, ErrorKind};

use uuid::Uuid;

use super::error::io_error;
use super::source::SnapshotSource;
use super::temp::{Publish, TempFile};
use super::{Dir, FileError, FilePart, SnapshotFile, calls};
use crate::s3::Location;

/// Bytes that are copied or compared at a time.
const STEP_BYTES: u64 = 8 << 20;

/// Number of times that a copy is written while it arrives with other bytes.
const MAX_WRITES: usize = 2;

/// The caller's part in a copy.
pub(crate) trait CopyObserver {
    /// Called before each step. An error aborts the copy.
    fn check_continue(&self) -> io::Result<()>;

    /// The folder has no valid copy with this name, so one will be written.
    fn on_missing_copy(&self, name: &str);

    /// The upload with this id has begun, or none is unfinished. After a failure, parts stay until
    /// [`Dir::abort_upload`].
    fn on_upload(&self, name: &str, id: Option<&str>);
}

impl SnapshotFile {
    /// Makes sure that `dir` has a verified copy. A copy that exists is only read.
    pub(crate) fn copy_to(&self, dir: &Dir, observer: &dyn CopyObserver) -> Result<(), FileError> {
        let name = self.meta().name();
        let name = name.as_str();
        if let Err(damage) = self.verify(&mut |_, _| drop(observer.check_continue())) {
            // A damaged original must not replace a good copy.
            if let Some(copy) = self.open_copy(dir)? {
                let verified = copy.verify(&mut |_, _| drop(observer.check_continue()));
                if unless_absent(verified)?.is_some() {
                    return Ok(());
                }
            }
            observer.on_missing_copy(name);
            return Err(damage);
        }
        match self.equals(dir, name, observer) {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            // With narrow permissions, a store denies the read of a missing object.
            Err(error) if error.is_denied() && !dir.has(name)? => {}
            Err(error) => return Err(error),
        }
        observer.on_missing_copy(name);
        for _ in 0..MAX_WRITES {
            let read = |buffer: &mut [u8], offset| {
                observer.check_continue()?;
                self.source
                    .read(FilePart::File, offset, buffer)
                    .map_err(io::Error::other)
            };
            dir.write(name, self.file_bytes(), read, |id| {
                observer.on_upload(name, Some(id))
            })?;
            observer.on_upload(name, None);
            if self.equals(dir, name, observer)? {
                return Ok(());
            }
        }
        // The credentials may allow no removal.
        let _ = dir.remove(name);
        Err(differs(dir, name))
    }

    /// The copy in `dir`, if it is valid outside its chunks.
    pub(crate) fn open_copy(&self, dir: &Dir) -> Result<Option<SnapshotFile>, FileError> {
        let copy = unless_absent(SnapshotFile::open_in(dir, self.meta().name().as_str()))?;
        Ok(
            copy.filter(|copy| {
                copy.meta() == self.meta() && copy.file_bytes() == self.file_bytes()
            }),
        )
    }

    fn equals(
        &self,
        dir: &Dir,
        name: &str,
        observer: &dyn CopyObserver,
    ) -> Result<bool, FileError> {
        let Some(copy) = unless_absent(SnapshotSource::open_in(dir, name))? else {
            return Ok(false);
        };
        if copy.file_bytes != self.file_bytes() {
            return Ok(false);
        }
        // The bytes must come from the disk or the file server.
        copy.leave_cache();
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for (offset, len) in steps(self.file_bytes()) {
            observer
                .check_continue()
                .map_err(io_error("read", &copy.path))?;
            ours.resize(len, 0);
            theirs.resize(len, 0);
            self.source.read(FilePart::File, offset, &mut ours)?;
            copy.read(FilePart::File, offset, &mut theirs)?;
            if ours != theirs {
                return Ok(false);
            }
        }
        copy.leave_cache();
        Ok(true)
    }
}

impl Dir {
    /// Removes the parts of an unfinished upload to an object store.
    pub(crate) fn abort_upload(&self, name: &str, id: &str) -> Result<(), FileError> {
        let path = self.path_of(name);
        Location::of(&path)
            .and_then(|object| object.abort(id))
            .map_err(io_error("abort the upload of", &path))
    }

    /// Lists the folder, writes a small file, reads it, finds it in a listing, and removes it. The
    /// inner result is that of the removal, without which a backup still works.
    pub(crate) fn probe(&self) -> Result<Result<(), FileError>, FileError> {
        self.names()?;
        let name = format!(".mcomp-probe-{}", Uuid::new_v4().simple());
        self.write_bytes(&name, name.as_bytes())?;
        let found = self.find_probe(&name);
        let removed = self.remove(&name);
        found.map(|()| removed)
    }

    fn find_probe(&self, name: &str) -> Result<(), FileError> {
        if self.read_bytes(name, STEP_BYTES)? != name.as_bytes() {
            return Err(differs(self, name));
        }
        if !self.has(name)? {
            return Err(io_error("list", self.path())(io::Error::other(
                "a new file is missing in the listing",
            )));
        }
        Ok(())
    }

    /// Whether the listing has this name.
    pub(crate) fn has(&self, name: &str) -> Result<bool, FileError> {
        Ok(self.names()?.iter().any(|listed| listed == name))
    }

    /// Replaces a small file as a whole.
    pub(super) fn write_bytes(&self, name: &str, bytes: &[u8]) -> Result<(), FileError> {
        let read = |buffer: &mut [u8], offset: u64| {
            buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
            Ok(())
        };
        self.write(name, bytes.len() as u64, read, |_| ())
    }

    /// The first `max` bytes of a file.
    pub(super) fn read_bytes(&self, name: &str, max: u64) -> Result<Vec<u8>, FileError> {
        let source = SnapshotSource::open_in(self, name)?;
        let mut bytes = vec![0; source.file_bytes.min(max) as usize];
        source.read(FilePart::File, 0, &mut bytes)?;
        Ok(bytes)
    }

    fn write(
        &self,
        name: &str,
        size: u64,
        read_at: impl Fn(&mut [u8], u64) -> io::Result<()>,
        on_upload: impl FnOnce(&str),
    ) -> Result<(), FileError> {
        let path = self.path_of(name);
        if self.is_remote() {
            let stored =
                Location::of(&path).and_then(|object| object.put(size, read_at, on_upload));
            return stored.map_err(io_error("write", &path));
        }
        let temp = TempFile::create(self)?;
        let mut buffer = Vec::new();
        for (offset, len) in steps(size) {
            buffer.resize(len, 0);
            let copied =
                read_at(&mut buffer, offset).and_then(|()| calls::write_all(temp.file(), &buffer));
            copied.map_err(io_error("write", &path))?;
        }
        temp.publish(name, Publish::Replace)
    }
}

/// Offsets and lengths of the steps through a file.
fn steps(size: u64) -> impl Iterator<Item = (u64, usize)> {
    (0..size)
        .step_by(STEP_BYTES as usize)
        .map(move |offset| (offset, STEP_BYTES.min(size - offset) as usize))
}

/// None if the file is missing or damaged. An error if that is unknown.
fn unless_absent<T>(opened: Result<T, FileError>) -> Result<Option<T>, FileError> {
    match opened {
        Err(FileError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(None),
        Err(FileError::Bad { .. }) => Ok(None),
        opened => opened.map(Some),
    }
}

fn differs(dir: &Dir, name: &str) -> FileError {
    let why =
        "it was accepted, but a read does not return its bytes: check the disk or the object store";
    io_error("verify", &dir.path_of(name))(io::Error::other(why))
}
