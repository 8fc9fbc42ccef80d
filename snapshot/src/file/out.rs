//! Buffered output to a snapshot's temporary file.
//!
//! Unlike a `BufWriter`, this doesn't flush when it is dropped, because the file is deleted in that
//! case anyway. We periodically sync the file on a background thread while the writer continues,
//! which keeps the final sync short.

use std::io;
use std::thread::{Builder, JoinHandle};

use super::error::io_error;
use super::temp::{Publish, TempFile};
use super::{Dir, FileError, calls, fault};

/// We write the buffer to the file once it contains this many bytes.
const BUFFER_BYTES: u64 = 1 << 20;

/// We start a background sync each time that this many bytes have been written, after waiting for
/// the previous sync. So roughly twice this amount can be unsynced at any time.
const WINDOW_BYTES: u64 = 32 << 20;

/// A buffered writer for a snapshot's temporary file.
///
/// The first `synced_bytes` bytes are durable once `background_sync` has finished without an error.
#[derive(Debug)]
pub(super) struct SnapshotOutput {
    /// Declared before `temp` so that it is dropped first. The sync thread has a duplicate of the
    /// file descriptor, which would otherwise keep the file's `flock` held after we are done with
    /// the file.
    background_sync: BackgroundSync,
    temp: TempFile,
    buffer: Vec<u8>,
    written_bytes: u64,
    synced_bytes: u64,
}

/// The thread that is syncing the file in the background, if any. Dropping this value joins the
/// thread.
#[derive(Debug, Default)]
struct BackgroundSync(Option<JoinHandle<io::Result<()>>>);

impl SnapshotOutput {
    pub(super) fn create(dir: &Dir) -> Result<SnapshotOutput, FileError> {
        let temp = TempFile::create(dir)?;
        Ok(SnapshotOutput {
            background_sync: BackgroundSync::default(),
            temp,
            buffer: Vec::new(),
            written_bytes: 0,
            synced_bytes: 0,
        })
    }

    /// Returns the file offset at which the next byte will be written.
    pub(super) fn position(&self) -> u64 {
        self.written_bytes + self.buffer.len() as u64
    }

    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<(), FileError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() as u64 >= fault::shrunk(BUFFER_BYTES) {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Flushes and syncs the file, and renames it to its final `name`. Fails if that name already
    /// exists.
    pub(super) fn publish(mut self, name: &str) -> Result<(), FileError> {
        self.flush()?;
        self.wait_for_sync()?;
        self.temp.publish(name, Publish::New)
    }

    fn flush(&mut self) -> Result<(), FileError> {
        calls::write_all(self.temp.file(), &self.buffer)
            .map_err(io_error("write", &self.temp.path()))?;
        self.written_bytes += self.buffer.len() as u64;
        self.buffer.clear();
        if self.written_bytes - self.synced_bytes >= fault::shrunk(WINDOW_BYTES) {
            self.start_sync()
        } else {
            Ok(())
        }
    }

    /// Waits for the previous background sync to finish, and starts a new one for everything
    /// written so far.
    fn start_sync(&mut self) -> Result<(), FileError> {
        self.wait_for_sync()?;
        let failed = |error| io_error("sync", &self.temp.path())(error);
        let file = self.temp.file().try_clone().map_err(failed)?;
        let thread = Builder::new().name("sync".into()).stack_size(128 << 10);
        self.background_sync.0 = Some(
            thread
                .spawn(move || calls::sync_data(&file))
                .map_err(failed)?,
        );
        self.synced_bytes = self.written_bytes;
        Ok(())
    }

    fn wait_for_sync(&mut self) -> Result<(), FileError> {
        self.background_sync
            .join()
            .map_err(io_error("sync", &self.temp.path()))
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
