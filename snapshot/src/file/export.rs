//! Exports a snapshot as a flat image of the cluster's whole address space, in which each byte's
//! file offset equals its address.
//!
//! Image files are sparse where the memory is zero. Like a snapshot, an image appears under its
//! final name only once it is complete. Unlike a snapshot, it replaces an existing file, as users
//! expect from `-o`, and inherits that file's owner and mode.
//!
//! An image can't record which blocks are poisoned. To export a snapshot with poisoned blocks, call
//! [`Chain::accept_loss`] first.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use mcomp_net::private::{check_not_planted, inherit_access};
use rustix::fs::{CWD, OFlags};

use super::dir::parent_of;
use super::error::io_error;
use super::format::chunk::is_zero;
use super::merge::RangeContents;
use super::temp::{Publish, TempFile};
use super::{BLOCK_BYTES, Chain, Dir, FileError, ProgressFn, calls};

/// How error messages refer to the destination of an export.
const IMAGE: &str = "an image";

/// An image of on-demand memory is only streamed if it is at most this much larger than its data.
/// The unused addresses between two servers would take hours.
const MAX_STREAMED_ZEROS: u64 = 64 << 30;

impl Chain {
    /// Returns the size of the image. That of on-demand memory ends with the last byte in use.
    ///
    /// # Errors
    ///
    /// See [`Chain::non_zero_end`].
    pub fn image_bytes(&self) -> Result<u64, FileError> {
        if !self.meta().is_on_demand {
            return Ok(self.meta().space_bytes());
        }
        let end = self.non_zero_end()?.max(self.newest().allocations_end());
        Ok(end.next_multiple_of(BLOCK_BYTES))
    }

    /// Writes a flat image of the snapshot's memory to a sparse file at `path`. An existing file is
    /// replaced atomically once the image is complete. If `path` is a pipe or a device, we stream
    /// the image into it instead. Progress is measured against the size of the memory.
    ///
    /// # Errors
    ///
    /// Returns [`FileError::Poisoned`] if the snapshot has poisoned blocks, [`FileError::Bad`] if a
    /// chunk is damaged, and [`FileError::Io`] if the image can't be written.
    ///
    /// After an error, there is no new file at `path`, unless only the final sync of the folder
    /// failed. In that case the image exists, but might not survive a power failure.
    pub fn export(
        &self,
        path: impl AsRef<Path>,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        self.reject_poisoned(IMAGE)?;
        let path = path.as_ref();
        check_not_planted(path).map_err(io_error("export to", path))?;
        match path.metadata() {
            Ok(metadata) if !metadata.is_file() => {
                let out = calls::open(CWD, path, OFlags::WRONLY).map_err(io_error("open", path))?;
                self.export_stream(&mut File::from(out), path, progress)
            }
            // If `path` is a symlink, replace its target and keep the link.
            Ok(_) => self.export_to(
                &path.canonicalize().map_err(io_error("resolve", path))?,
                progress,
            ),
            Err(_) => self.export_to(path, progress),
        }
    }

    /// Writes a flat image of the snapshot's memory, including all zeros, to a stream such as a
    /// pipe. `path` is only used in error messages. Progress is measured against the size of the
    /// memory.
    ///
    /// # Errors
    ///
    /// See [`Chain::export`]. After an error, the stream can contain a partial image.
    pub fn export_stream(
        &self,
        out: &mut dyn Write,
        path: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        self.reject_poisoned(IMAGE)?;
        let total = self.image_bytes()?;
        if self.meta().is_on_demand && total > self.memory_bytes() + MAX_STREAMED_ZEROS {
            let reason = format!(
                "the image has {total} bytes, most of them unused addresses: export to a regular \
                 file, in which those take no space"
            );
            return Err(io_error("export to", path)(io::Error::other(reason)));
        }
        let mut at = 0;
        let mut cursor = self.cursor();
        cursor.select(0..total);
        while let Some(range) = cursor.next_range()? {
            write_zeros(out, range.address - at, path)?;
            at = range.end();
            match range.contents {
                RangeContents::Data(bytes) => {
                    out.write_all(bytes).map_err(io_error("write", path))?
                }
                RangeContents::Zero(bytes) => write_zeros(out, bytes, path)?,
            }
            progress(at, total);
        }
        write_zeros(out, total - at, path)?;
        out.flush().map_err(io_error("write", path))?;
        progress(total, total);
        Ok(())
    }

    fn export_to(&self, path: &Path, progress: ProgressFn<'_>) -> Result<(), FileError> {
        let name = path.file_name().and_then(|name| name.to_str());
        let no_name =
            || io_error("export to", path)(io::Error::from(io::ErrorKind::InvalidFilename));
        let name = name.ok_or_else(no_name)?;
        let temp = TempFile::create(&Dir::open(parent_of(path))?)?;
        inherit_access(temp.file(), path).map_err(io_error("replace", path))?;
        self.export_into(temp.file(), path, progress)?;
        temp.publish(name, Publish::Replace)
    }

    /// Writes the snapshot's memory into an empty file, leaving sparse holes where the memory is
    /// zero.
    fn export_into(
        &self,
        file: &File,
        path: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        let total = self.image_bytes()?;
        calls::set_len(file, total).map_err(io_error("extend", path))?;
        let mut cursor = self.cursor();
        cursor.select(0..total);
        while let Some(range) = cursor.next_range()? {
            if let RangeContents::Data(bytes) = &range.contents {
                write_non_zero(file, range.address, bytes).map_err(io_error("write", path))?;
            }
            progress(range.end(), total);
        }
        progress(total, total);
        Ok(())
    }
}

/// Writes `bytes` at file offset `address`, but skips all-zero blocks so that the file stays
/// sparse.
fn write_non_zero(file: &File, address: u64, bytes: &[u8]) -> io::Result<()> {
    let mut at = 0;
    let all_blocks: Vec<_> = bytes.chunks(BLOCK_BYTES as usize).collect();
    for blocks in all_blocks.chunk_by(|a, b| is_zero(a) == is_zero(b)) {
        let end = at + blocks.iter().map(|block| block.len()).sum::<usize>();
        if !is_zero(blocks[0]) {
            calls::write_all_at(file, &bytes[at..end], address + at as u64)?;
        }
        at = end;
    }
    Ok(())
}

fn write_zeros(out: &mut dyn Write, bytes: u64, path: &Path) -> Result<(), FileError> {
    let mut zeros = io::Read::take(io::repeat(0), bytes);
    io::copy(&mut zeros, out)
        .map(drop)
        .map_err(io_error("write", path))
}
