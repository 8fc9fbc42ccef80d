//! Buffered output to the temporary file of a snapshot.
//!
//! Unlike a `BufWriter`, this writes nothing when it is dropped, because the file is removed then.
//! While the writer continues, a thread syncs the written bytes in windows. So the final sync is
//! short.

use std::io;
use std::thread::{Builder, JoinHandle};

use super::error::io_error;
use super::temp::{Publish, TempFile};
use super::{Dir, FileError, calls, fault};

/// Size of the buffer.
const BUFFER_BYTES: u64 = 1 << 20;

/// Size of one window. At most two windows are not synced yet.
const WINDOW_BYTES: u64 = 32 << 20;

/// A file that is being written.
///
/// Invariant: all bytes before `synced_bytes` are on the disk when `background_sync` has ended
/// without an error.
#[derive(Debug)]
pub(super) struct SnapshotOutput {
    /// Dropped before the file. The lock of the file ends with its last handle, which must not be
    /// that of the thread.
    background_sync: BackgroundSync,
    temp: TempFile,
    buffer: Vec<u8>,
    written_bytes: u64,
    synced_bytes: u64,
}

/// The thread that syncs a window, if there is one. Dropping this waits for it.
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

    /// Offset of the next byte.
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

    /// Makes the file durable, and gives it its final name.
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

    /// Starts to sync the current window, when the previous one is on the disk.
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
            .end()
            .map_err(io_error("sync", &self.temp.path()))
    }
}

impl BackgroundSync {
    fn end(&mut self) -> io::Result<()> {
        match self.0.take() {
            Some(thread) => thread.join().expect("syncing does not panic"),
            None => Ok(()),
        }
    }
}

impl Drop for BackgroundSync {
    fn drop(&mut self) {
        // An error no longer matters: the file is removed, or already published.
        let _ = self.end();
    }
}
