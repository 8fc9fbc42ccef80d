//! Copies snapshot files to the backup, which is another folder or an object store. Copies are
//! byte-identical, so their signatures remain valid.
//!
//! A copy counts as *verified* once the original has passed all its checksums, and the copy has
//! been read back and compared with it in full. If the comparison keeps failing, we delete the
//! copy. Its header and footer might be intact, which would make it look complete in listings.

use std::io::{self, ErrorKind};

use uuid::Uuid;

use super::error::io_error;
use super::source::SnapshotSource;
use super::temp::{Publish, TempFile};
use super::{Dir, FileError, FilePart, SnapshotFile, calls};
use crate::s3::Location;

/// Number of bytes that we copy or compare at a time.
const STEP_BYTES: u64 = 8 << 20;

/// How many times we write a copy before giving up, if it keeps reading back with different
/// contents.
const MAX_WRITES: usize = 2;

/// Callbacks that let the caller track or cancel the copying of a snapshot file.
pub(crate) trait CopyObserver {
    /// Called periodically while we verify, copy or compare a file. Returning an error aborts a
    /// copy or comparison, but is ignored while we verify the file's checksums.
    fn check_continue(&self) -> io::Result<()>;

    /// Called when the destination turns out to have no valid copy of the file `name`.
    fn on_missing_copy(&self, name: &str);

    /// Called with an upload ID when a multipart upload to an object store starts, and with `None`
    /// once the file has been written. If an upload fails, its parts remain in the store until the
    /// caller passes the ID to [`Dir::abort_upload`].
    fn on_upload(&self, name: &str, id: Option<&str>);
}

impl SnapshotFile {
    /// Ensures that `dir` contains a verified copy of this snapshot file. If an identical copy
    /// already exists, we only read it for comparison.
    pub(crate) fn copy_to(&self, dir: &Dir, observer: &dyn CopyObserver) -> Result<(), FileError> {
        let name = self.meta().name();
        let name = name.as_str();
        if let Err(damage) = self.verify(&mut |_, _| drop(observer.check_continue())) {
            // The original is damaged, so we must not overwrite the copy with it. If there already
            // is an intact copy, we still count that as success.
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
            // With restrictive permissions, an object store reports a missing object as "access
            // denied". The listing tells us whether it really is missing.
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
        // Delete the bad copy if we can. Our credentials might not allow deletion.
        let _ = dir.remove(name);
        Err(differs(dir, name))
    }

    /// Opens this snapshot's copy in `dir`. Returns `None` if the copy is missing, is damaged, or
    /// differs in metadata or size. This doesn't verify the chunks of memory in the copy.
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
        // Evict the copy from the page cache, so that we compare what actually reached the disk or
        // file server.
        copy.evict_from_page_cache();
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
        copy.evict_from_page_cache();
        Ok(true)
    }
}

impl Dir {
    /// Aborts an unfinished multipart upload, so that the object store deletes its parts.
    pub(crate) fn abort_upload(&self, name: &str, id: &str) -> Result<(), FileError> {
        let path = self.locate(name);
        Location::of(&path)
            .and_then(|object| object.abort(id))
            .map_err(io_error("abort the upload of", &path))
    }

    /// Tests whether this folder is usable as a backup: lists it, writes a small file, reads the
    /// file back, finds it in a listing, and deletes it. The deletion's result is returned
    /// separately as the inner `Result`, because a backup also works without permission to delete.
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

    /// Whether listing the folder shows a file with this name.
    pub(crate) fn has(&self, name: &str) -> Result<bool, FileError> {
        Ok(self.names()?.iter().any(|listed| listed == name))
    }

    /// Atomically creates or replaces a small file.
    pub(super) fn write_bytes(&self, name: &str, bytes: &[u8]) -> Result<(), FileError> {
        let read = |buffer: &mut [u8], offset: u64| {
            buffer.copy_from_slice(&bytes[offset as usize..][..buffer.len()]);
            Ok(())
        };
        self.write(name, bytes.len() as u64, read, |_| ())
    }

    /// Reads a file into memory, truncated to `max` bytes.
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
        let path = self.locate(name);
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

/// Splits a file of `size` bytes into (offset, length) pieces of at most [`STEP_BYTES`].
fn steps(size: u64) -> impl Iterator<Item = (u64, usize)> {
    (0..size)
        .step_by(STEP_BYTES as usize)
        .map(move |offset| (offset, STEP_BYTES.min(size - offset) as usize))
}

/// Converts a "not found" or "damaged file" error into `Ok(None)`. Other errors are passed on,
/// because they leave open whether a valid file exists.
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
