//! Export of a chain as a flat image of the memory, which has N times k bytes.
//!
//! Zeros become holes if the target supports them. An image gets its final name when it is
//! complete, or never, like a snapshot. Unlike a snapshot, it replaces a file of the same name, as
//! users expect of `-o`, and keeps its owner and mode. An image has no place for marks, so a chain
//! with marks needs [`Chain::accept_loss`] first.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use mcomp_net::private::{check_not_planted, inherit_access};
use rustix::fs::{CWD, OFlags};

use super::dir::parent_of;
use super::error::io_error;
use super::format::chunk::is_zero;
use super::runs::RunContents;
use super::temp::{Publish, TempFile};
use super::{BLOCK_BYTES, Chain, Dir, FileError, ProgressFn, calls};

/// The target of an export, in errors.
const IMAGE: &str = "an image";

impl Chain {
    /// Writes the memory to a sparse file at `path`, and replaces an existing file when the image
    /// is complete. If `path` is a pipe or a device, the memory is written to it. Progress is in
    /// bytes of memory.
    ///
    /// # Errors
    ///
    /// [`FileError::Poisoned`] when blocks are poisoned, [`FileError::Bad`] when a chunk is
    /// damaged, [`FileError::Io`] when the image cannot be written. Then there is no new file at
    /// `path`, with one exception. If only the sync of the folder fails, the image exists, but may
    /// be lost in a power failure.
    pub fn export(
        &self,
        path: impl AsRef<Path>,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        self.reject_poisoned(IMAGE)?;
        let path = path.as_ref();
        check_not_planted(path).map_err(io_error("export to", path))?;
        match path.metadata() {
            Ok(facts) if !facts.is_file() => {
                let out = calls::open(CWD, path, OFlags::WRONLY).map_err(io_error("open", path))?;
                self.export_stream(&mut File::from(out), path, progress)
            }
            // The target of a link is replaced, and the link stays.
            Ok(_) => self.export_to(
                &path.canonicalize().map_err(io_error("resolve", path))?,
                progress,
            ),
            Err(_) => self.export_to(path, progress),
        }
    }

    /// Writes the memory to a stream such as a pipe, zeros included. `path` names the stream in
    /// errors. Progress is in bytes of memory.
    ///
    /// # Errors
    ///
    /// The errors of [`Chain::export`]. Bytes written before the error stay written.
    pub fn export_stream(
        &self,
        out: &mut dyn Write,
        path: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        self.reject_poisoned(IMAGE)?;
        let total = self.meta().space_bytes();
        let mut at = 0;
        let mut runs = self.runs();
        while let Some(run) = runs.next_run()? {
            write_zeros(out, run.address - at, path)?;
            at = run.end();
            match run.contents {
                RunContents::Data(bytes) => {
                    out.write_all(&bytes).map_err(io_error("write", path))?
                }
                RunContents::Zero(bytes) => write_zeros(out, bytes, path)?,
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

    /// Writes the memory into an empty file, with holes for zeros.
    fn export_into(
        &self,
        file: &File,
        path: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<(), FileError> {
        let total = self.meta().space_bytes();
        calls::set_len(file, total).map_err(io_error("extend", path))?;
        let mut runs = self.runs();
        while let Some(run) = runs.next_run()? {
            if let RunContents::Data(bytes) = &run.contents {
                write_non_zero(file, run.address, bytes).map_err(io_error("write", path))?;
            }
            progress(run.end(), total);
        }
        progress(total, total);
        Ok(())
    }
}

/// Writes the blocks that are not zero.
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
