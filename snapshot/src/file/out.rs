//! Buffered output to a snapshot's temporary file.
//!
//! Unlike a `BufWriter`, this doesn't flush when it is dropped, because the file is deleted in that
//! case anyway. We periodically sync the file on a background thread while the writer continues,
//! which keeps the final sync short.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::dir::not_a_file;
use super::error::io_error;
use super::source::SnapshotSource;
use super::temp::{TempFile, is_temporary};
use super::{Dir, FileError, calls, fault};

/// We collect smaller writes than this in a buffer.
const BUFFER_BYTES: u64 = 256 << 10;

/// We start a background sync each time that a *window* of bytes has been written, after waiting
/// for the previous sync. So roughly two windows can be unsynced at any time.
const FIRST_WINDOW_BYTES: u64 = 4 << 20;
const MIN_WINDOW_BYTES: u64 = 1 << 20;
const MAX_WINDOW_BYTES: u64 = 32 << 20;

/// We halve the window if it takes longer than this, and double it otherwise. A snapshot shows no
/// progress while it waits for a sync, so with large windows, a slow disk would count as hung.
const WINDOW_TIME: Duration = Duration::from_secs(1);

/// One process's buffered writer for a snapshot's temporary file.
#[derive(Debug)]
pub(crate) struct SnapshotOutput {
    background_sync: BackgroundSync,
    file: File,
    path: PathBuf,
    buffer: Vec<u8>,
    /// The file offset at which the buffer belongs.
    offset: u64,
    /// How much we have written since we last started a sync.
    unsynced_bytes: u64,
    window_bytes: u64,
    window_began: Instant,
}

/// The thread that is syncing the file in the background, if any. Dropping this value joins the
/// thread.
#[derive(Debug, Default)]
struct BackgroundSync(Option<JoinHandle<io::Result<()>>>);

impl SnapshotOutput {
    /// Returns the output for our own temporary file.
    pub(super) fn of(temp: &TempFile) -> Result<SnapshotOutput, FileError> {
        let file = temp
            .file()
            .try_clone()
            .map_err(io_error("open", &temp.path()))?;
        Ok(SnapshotOutput::new(file, temp.path()))
    }

    /// Opens the temporary file `name`, in which the master has begun the snapshot `cut`. This
    /// fails if `dir` is not the master's folder.
    pub(crate) fn join(dir: &Dir, name: &str, cut: Uuid) -> Result<SnapshotOutput, FileError> {
        let path = dir.path_of(name);
        if !is_temporary(name) {
            return Err(not_a_file(&path, "it is not a temporary file"));
        }
        let file = dir.open_for_writing(name)?;
        let same_file = file.try_clone().map_err(io_error("open", &path))?;
        SnapshotSource::of(same_file, path.clone())?.header_of(cut)?;
        Ok(SnapshotOutput::new(file, path))
    }

    fn new(file: File, path: PathBuf) -> SnapshotOutput {
        SnapshotOutput {
            background_sync: BackgroundSync::default(),
            file,
            path,
            buffer: Vec::new(),
            offset: 0,
            unsynced_bytes: 0,
            window_bytes: FIRST_WINDOW_BYTES,
            window_began: Instant::now(),
        }
    }

    /// Returns the file offset at which the next byte will be written.
    pub(super) fn position(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Continues at `offset`. Bytes that nobody writes are a hole in the file, which reads as
    /// zeros.
    pub(crate) fn seek(&mut self, offset: u64) -> Result<(), FileError> {
        self.flush()?;
        self.offset = offset;
        Ok(())
    }

    pub(crate) fn put(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        if ((self.buffer.len() + bytes.len()) as u64) < fault::shrunk(BUFFER_BYTES) {
            self.buffer.extend_from_slice(bytes);
            return Ok(());
        }
        self.flush()?;
        self.write(bytes)
    }

    /// Makes all our writes durable, and visible to other machines that open the file afterwards.
    /// A network file system might only report a full disk now.
    pub(crate) fn sync(&mut self) -> Result<(), FileError> {
        self.flush()?;
        self.wait_for_sync()?;
        calls::sync_data(&self.file).map_err(io_error("sync", &self.path))
    }

    /// Hands all our writes to the kernel, and reports any failure of an earlier sync.
    pub(super) fn close(mut self) -> Result<(), FileError> {
        self.flush()?;
        self.wait_for_sync()
    }

    fn flush(&mut self) -> Result<(), FileError> {
        let mut buffer = std::mem::take(&mut self.buffer);
        self.write(&buffer)?;
        buffer.clear();
        self.buffer = buffer;
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        calls::write_all_at(&self.file, bytes, self.offset)
            .map_err(io_error("write", &self.path))?;
        self.offset += bytes.len() as u64;
        self.unsynced_bytes += bytes.len() as u64;
        if self.unsynced_bytes >= fault::shrunk(self.window_bytes) {
            self.start_sync()?;
        }
        Ok(())
    }

    /// Waits for the previous background sync to finish, and starts a new one for everything
    /// written so far.
    fn start_sync(&mut self) -> Result<(), FileError> {
        self.wait_for_sync()?;
        let failed = |error| io_error("sync", &self.path)(error);
        let file = self.file.try_clone().map_err(failed)?;
        let thread = Builder::new().name("sync".into()).stack_size(128 << 10);
        // Without a thread, a later sync covers these bytes too.
        self.background_sync.0 = thread.spawn(move || calls::sync_data(&file)).ok();
        self.unsynced_bytes = 0;
        self.window_bytes = if self.window_began.elapsed() > WINDOW_TIME {
            MIN_WINDOW_BYTES.max(self.window_bytes / 2)
        } else {
            MAX_WINDOW_BYTES.min(self.window_bytes * 2)
        };
        self.window_began = Instant::now();
        Ok(())
    }

    fn wait_for_sync(&mut self) -> Result<(), FileError> {
        self.background_sync
            .join()
            .map_err(io_error("sync", &self.path))
    }
}

impl BackgroundSync {
    fn join(&mut self) -> io::Result<()> {
        match self.0.take() {
            Some(thread) => thread.join().expect("syncing does not panic"),
            None => Ok(()),
        }
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        // A sync error no longer matters here. We are either discarding the file, or have already
        // checked the result before publishing it.
        let _ = self.join();
    }
}
