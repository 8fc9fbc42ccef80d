//! Standard output, which its reader may close at any time.

use std::fmt;
use std::io::{self, IsTerminal, StdoutLock, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_wire::printable;
use serde::Serialize;

/// Whether output is suppressed. Relaxed: it orders no other memory.
static SUPPRESSED: AtomicBool = AtomicBool::new(false);

/// Makes all writes to stdout fail as if it were closed, until this is called with `false`.
pub(crate) fn suppress(yes: bool) {
    SUPPRESSED.store(yes, Ordering::Relaxed);
}

/// Returns whether `path` is stdout: `-`, or the file to which stdout is redirected. Replacing that
/// file would lose other output.
pub(crate) fn is_stdout(path: &Path) -> bool {
    if path.as_os_str() == "-" {
        return true;
    }
    match (rustix::fs::stat(path), rustix::fs::fstat(io::stdout())) {
        (Ok(file), Ok(stdout)) => file.st_dev == stdout.st_dev && file.st_ino == stdout.st_ino,
        _ => false,
    }
}

/// Inner error of an [`io::Error`] of [`Stdout`] if the reader has closed stdout, as after
/// `| head`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReaderGone;

impl fmt::Display for ReaderGone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("stdout was closed by its reader")
    }
}

impl std::error::Error for ReaderGone {}

/// Locked standard output without a buffer, so that no old output follows the next prompt of the
/// REPL. Its errors name stdout.
#[derive(Debug)]
pub(crate) struct Stdout(StdoutLock<'static>);

impl Stdout {
    pub(crate) fn lock() -> Stdout {
        Stdout(io::stdout().lock())
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.0.is_terminal()
    }
}

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if SUPPRESSED.load(Ordering::Relaxed) {
            Err(describe(io::ErrorKind::BrokenPipe.into()))
        } else {
            rustix::io::write(&self.0, bytes).map_err(|errno| describe(errno.into()))
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn describe(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::BrokenPipe => io::Error::new(io::ErrorKind::BrokenPipe, ReaderGone),
        // The callers repeat an interrupted write.
        io::ErrorKind::Interrupted => error,
        kind => io::Error::new(kind, format!("cannot write to stdout: {error}")),
    }
}

/// JSON of a successful command: `"outcome": "ok"` and the fields of an object.
#[derive(Debug, Serialize)]
pub(crate) struct OkReply<T> {
    outcome: &'static str,
    #[serde(flatten)]
    fields: T,
}

impl<T: Serialize> OkReply<T> {
    pub(crate) fn with(fields: T) -> OkReply<T> {
        OkReply {
            outcome: "ok",
            fields,
        }
    }
}

/// Prints text and a newline. Its newlines stay, so foreign parts of it must come from
/// [`printable::line`] or a table.
pub(crate) fn line(text: impl fmt::Display) -> io::Result<()> {
    Stdout::lock().write_all(printable::lines(&format!("{text}\n")).as_bytes())
}

/// Prints the reply of a successful command as one line of JSON.
pub(crate) fn ok(reply: impl Serialize) -> io::Result<()> {
    json(&OkReply::with(reply))
}

/// Prints one line of JSON.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    let text = printable::json(&serde_json::to_string(value)?) + "\n";
    Stdout::lock().write_all(text.as_bytes())
}
