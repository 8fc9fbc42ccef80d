//! Copies of snapshots in another folder. A copy has the same bytes, so its signature stays valid.

use std::io;

use super::error::io_error;
use super::temp::{Publish, TempFile};
use super::{Chain, Dir, FileError, FilePart, MAX_CHUNK_BYTES, SnapshotFile, calls};
use crate::s3::Location;

impl Chain {
    /// Copies the files that are missing or broken in `dir`. Parents come first, so that each copy can be restored at
    /// once. An error of `go_on` aborts the copy in progress, which leaves no file.
    pub(crate) fn copy_to(&self, dir: &Dir, go_on: &dyn Fn() -> io::Result<()>) -> Result<(), FileError> {
        for file in self.files().iter().rev() {
            let name = file.meta().name();
            if !SnapshotFile::open_in(dir, name.as_str()).is_ok_and(|copy| copy.meta() == file.meta()) {
                copy(file, dir, name.as_str(), go_on)?;
            }
        }
        Ok(())
    }
}

fn copy(file: &SnapshotFile, dir: &Dir, name: &str, go_on: &dyn Fn() -> io::Result<()>) -> Result<(), FileError> {
    let (path, size) = (dir.path_of(name), file.file_bytes());
    let read = |buffer: &mut [u8], offset| {
        go_on()?;
        file.source.read(FilePart::File, offset, buffer).map_err(io::Error::other)
    };
    if dir.is_remote() {
        return Location::of(&path).and_then(|object| object.put(size, read)).map_err(io_error("write", &path));
    }
    let temp = TempFile::create(dir)?;
    let mut buffer = vec![0; MAX_CHUNK_BYTES as usize];
    for offset in (0..size).step_by(buffer.len()) {
        buffer.truncate((size - offset) as usize);
        let copied = read(&mut buffer, offset).and_then(|()| calls::write_all(temp.file(), &buffer));
        copied.map_err(io_error("write", &path))?;
    }
    temp.publish(name, Publish::Replace)
}
