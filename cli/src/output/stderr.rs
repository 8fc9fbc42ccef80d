//! Writes to stderr without blocking, dropping lines if necessary.
//!
//! Stderr can be a pipe whose reader is stuck. A thread that blocked on that pipe would hold the
//! stderr lock, so every other thread that logs would block too, and a server couldn't even shut
//! down.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::log_file::LogFile;

/// `PIPE_BUF`: once poll(2) reports a pipe as writable, we can write this many bytes without
/// blocking.
const PART_BYTES: usize = 4096;

/// The number of lines dropped since the last successful write. Relaxed ordering is enough for a
/// plain counter.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// A stderr writer for log events and server messages that doesn't block. Each write must be one
/// line. If stderr is full, the line is dropped, and the next successful write reports how many
/// lines are missing.
#[derive(Debug)]
pub(crate) struct LossyStderr;

impl Write for LossyStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(file) = LogFile::current() {
            return file.append(line).map(|()| line.len());
        }
        // Hold the lock throughout, so that another thread can't fill the pipe between our poll and
        // our write.
        let mut stderr = io::stderr().lock();
        let dropped = DROPPED.swap(0, Ordering::Relaxed);
        let note = format!("mcomp: {dropped} lines are missing here, because stderr was full\n");
        let note = (dropped > 0).then_some(note.as_bytes());
        for part in note.into_iter().chain(line.chunks(PART_BYTES)) {
            if !is_ready(&stderr) {
                DROPPED.fetch_add(dropped + 1, Ordering::Relaxed);
                break;
            }
            stderr.write_all(part)?;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a write to stderr would return immediately, either succeeding or failing.
fn is_ready(stderr: &io::StderrLock<'_>) -> bool {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    poll(&mut [PollFd::new(stderr, PollFlags::OUT)], Some(&now)).is_ok_and(|ready| ready > 0)
}
