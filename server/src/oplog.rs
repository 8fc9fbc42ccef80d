//! The optional operation log, which records one line per data request.
//!
//! Connection threads pass their lines to a single writer thread through a bounded queue, so
//! requests wait for the disk only when that queue is full. If writing fails, the writer reports
//! the error once, and drops all lines until the log is reopened.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mcomp_net::private::open_own;
use mcomp_wire::{Access, Request, Status};
use rustix::fs::OFlags;

use crate::memory;

/// The maximum number of queued lines. When the queue is full, requests block.
const QUEUE: usize = 64 << 10;

/// A message to the writer thread.
enum Entry {
    Line(String),
    /// The log was reopened, so all later lines go to this file.
    Reopened(File),
}

/// An open operation log. Dropping it waits until the queued lines have been written.
#[derive(Debug)]
pub(crate) struct OpLog {
    pub(crate) path: PathBuf,
    lines: Option<SyncSender<Entry>>,
    thread: Option<JoinHandle<()>>,
}

impl OpLog {
    /// Opens `path` for appending, and starts the writer thread.
    pub(crate) fn open(path: &Path) -> io::Result<OpLog> {
        let file = open_own(path, OFlags::APPEND)?;
        let (lines, received) = sync_channel(QUEUE);
        let name = path.to_owned();
        let write = move || write_lines(&name, file, &received);
        let thread = crate::threads::spawn("op-log", Box::new(write))?;
        Ok(OpLog {
            path: path.to_owned(),
            lines: Some(lines),
            thread: Some(thread),
        })
    }

    /// Reopens the log's path, for log rotation. No lines are lost.
    pub(crate) fn reopen(&self) -> io::Result<()> {
        self.send(Entry::Reopened(open_own(&self.path, OFlags::APPEND)?));
        Ok(())
    }

    /// Logs one request.
    pub(crate) fn log(
        &self,
        connection: u64,
        request: &Request<'_>,
        status: Status,
        took: Duration,
    ) {
        let (read, written) = memory::payload(request);
        let addr = first_address(request).map_or_else(|| "-".to_owned(), |addr| addr.to_string());
        let line = format!(
            "{} conn={connection} op={} addr={addr} len={} status={status} us={}\n",
            unix_micros(),
            request.kind(),
            read.max(written),
            took.as_micros()
        );
        self.send(Entry::Line(line));
    }

    fn send(&self, entry: Entry) {
        if let Some(lines) = &self.lines {
            // This can only fail if the writer thread has panicked.
            let _ = lines.send(entry);
        }
    }
}

impl Drop for OpLog {
    fn drop(&mut self) {
        self.lines = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns the first address that a request writes to, or if there is none, the first that it
/// reads. For a batch, only the first item is considered.
fn first_address(request: &Request<'_>) -> Option<u64> {
    let first = if let Request::Batch(batch) = request {
        batch.requests().next()?
    } else {
        *request
    };
    let Access { reads, writes } = first.access();
    writes
        .iter()
        .chain(reads.iter())
        .next()
        .map(|(addr, _)| addr)
}

fn write_lines(path: &Path, file: File, entries: &Receiver<Entry>) {
    let mut next = Some(file);
    while let Some(file) = next {
        next = match write_file(file, entries) {
            Ok(next) => next,
            Err(error) => {
                tracing::error!(
                    path = %path.display(),
                    %error,
                    "the operation log cannot be written and ends here"
                );
                // Discard all lines until the log is reopened.
                entries.iter().find_map(|entry| match entry {
                    Entry::Reopened(file) => Some(file),
                    Entry::Line(_) => None,
                })
            }
        };
    }
}

/// Writes lines to `file` until the log is closed or reopened. If it was reopened, returns the new
/// file.
fn write_file(file: File, entries: &Receiver<Entry>) -> io::Result<Option<File>> {
    let mut out = BufWriter::new(file);
    while let Ok(first) = entries.recv() {
        for entry in [first].into_iter().chain(entries.try_iter()) {
            match entry {
                Entry::Line(line) => out.write_all(line.as_bytes())?,
                // Dropping `out` flushes the remaining lines to the old file.
                Entry::Reopened(next) => return Ok(Some(next)),
            }
        }
        out.flush()?;
    }
    Ok(None)
}

/// Formats the current Unix time as seconds with six decimal places.
fn unix_micros() -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    format!("{}.{:06}", now.as_secs(), now.subsec_micros())
}
