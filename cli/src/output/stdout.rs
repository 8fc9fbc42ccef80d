//! Writes to stdout, allowing for its reader to close it at any time, as `head` does.

use std::fmt;
use std::io::{self, IsTerminal, StdoutLock, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use mcomp_wire::printable;
use serde::Serialize;

/// Whether [`suppress`] has turned stdout off. Relaxed ordering is enough, because the flag doesn't
/// guard any other data.
static SUPPRESSED: AtomicBool = AtomicBool::new(false);

/// Makes all writes to stdout fail as if it were closed, until this is called again with `false`.
/// The REPL uses this to abort a command's output on Ctrl-C.
pub(crate) fn suppress(yes: bool) {
    SUPPRESSED.store(yes, Ordering::Relaxed);
}

/// Whether `path` refers to stdout, either as `-` or as the file that stdout is redirected to.
/// Callers must not replace that file, because other output to it would be lost.
pub(crate) fn is_stdout(path: &Path) -> bool {
    if path.as_os_str() == "-" {
        return true;
    }
    match (rustix::fs::stat(path), rustix::fs::fstat(io::stdout())) {
        (Ok(file), Ok(stdout)) => file.st_dev == stdout.st_dev && file.st_ino == stdout.st_ino,
        _ => false,
    }
}

/// The error inside the [`io::Error`] that [`Stdout`] returns when its reader has closed the pipe,
/// as `| head` does.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReaderGone;

impl fmt::Display for ReaderGone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("stdout was closed by its reader")
    }
}

impl std::error::Error for ReaderGone {}

/// A locked stdout whose errors say that it was stdout that failed. It is unbuffered, so that an
/// interrupted command's leftover output can't appear after the REPL's next prompt.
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
        // Pass this error through unchanged, because callers such as `write_all` just retry.
        io::ErrorKind::Interrupted => error,
        kind => io::Error::new(kind, format!("cannot write to stdout: {error}")),
    }
}

/// The JSON output of a successful command: `"outcome": "ok"`, followed by the fields of `T`.
#[derive(Debug, Serialize)]
struct OkReply<T> {
    outcome: &'static str,
    #[serde(flatten)]
    fields: T,
}

/// Prints `text` and a newline, escaping all control characters except newlines. To keep untrusted
/// strings from faking extra lines, the caller must first pass them through [`printable::line`] or
/// a table.
pub(crate) fn line(text: impl fmt::Display) -> io::Result<()> {
    Stdout::lock().write_all(printable::lines(&format!("{text}\n")).as_bytes())
}

/// Prints a successful command's result as one line of JSON, adding `"outcome": "ok"`.
pub(crate) fn ok(reply: impl Serialize) -> io::Result<()> {
    json(&OkReply {
        outcome: "ok",
        fields: reply,
    })
}

/// Prints a command's result: `value` as with [`json`] if `is_json`, and otherwise the line `text`.
pub(crate) fn either(
    is_json: bool,
    value: &impl Serialize,
    text: impl fmt::Display,
) -> io::Result<()> {
    if is_json { json(value) } else { line(text) }
}

/// Like [`either`], but the JSON is that of [`ok`].
pub(crate) fn reply(
    is_json: bool,
    fields: impl Serialize,
    text: impl fmt::Display,
) -> io::Result<()> {
    if is_json { ok(fields) } else { line(text) }
}

/// Prints a value as one line of JSON.
pub(crate) fn json(value: &impl Serialize) -> io::Result<()> {
    let text = printable::json(&serde_json::to_string(value)?) + "\n";
    Stdout::lock().write_all(text.as_bytes())
}
