//! Lines on stderr for which no thread waits.
//!
//! A reader of stderr may be stuck, for example a pipe to a frozen program. A thread that waits for
//! it would hold the lock of stderr, so every thread with a line would wait, and a server would not
//! even stop.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::log_file::LogFile;

/// Bytes that a pipe accepts without a wait if it accepts any (PIPE_BUF).
const PART_BYTES: usize = 4096;

/// Lines that were dropped since the last one that was written. Relaxed: it is a count.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Stderr for log events and messages of a server. Each write is one line. It is dropped if stderr
/// is full, and counted.
#[derive(Debug)]
pub(crate) struct LossyStderr;

impl Write for LossyStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(file) = LogFile::current() {
            return file.append(line).map(|()| line.len());
        }
        // Held, so that no other thread of this process fills the pipe in between.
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

/// Whether a write succeeds or fails at once.
fn is_ready(stderr: &io::StderrLock<'_>) -> bool {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    poll(&mut [PollFd::new(stderr, PollFlags::OUT)], Some(&now)).is_ok_and(|ready| ready > 0)
}
